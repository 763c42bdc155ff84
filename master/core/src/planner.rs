//! Decides where each chunk should be. The planner compares a chunk's stores with its policy, and names the
//! most urgent step, or why none is possible. Steps cover repairs, drains, rack spread, labels and balance.
//! The planner runs only in the leader, outside `Metadata::apply`, so changing it needs no new state machine
//! version.
//!
//! Steps never form a cycle. Once all replicas are on stores that stay, each step reduces one of these
//! measures without raising an earlier one:
//!
//! 1. the replicas outside the chunk's label,
//! 2. the replicas that share a server or rack,
//! 3. the difference in utilization between two stores.

mod commands;
pub(crate) mod forms;
mod search;
mod spread;
mod steps;
mod targets;
mod traffic;
mod view;

pub use search::RepairCursor;
pub use traffic::Traffic;
pub use view::{KnownStores, StoreView};

use crate::state::storage::chunks::index::ReplicaSetKey;
use crate::{Chunk, ChunkStores, Metadata};
use common::wire::client_master::RepairItem;
use common::{ChunkHandle, Code, Feature, Mutant, StoreId};
use spread::Spread;

/// How a chunk differs from what it should be, most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flaw {
    /// Replicas or strips are missing or dead, or one is marked to be replaced.
    Missing {
        /// How many losses would make the chunk unreadable (`ChunkStores::redundancy`).
        live: u8,
    },
    /// The chunk has more replicas than its policy wants.
    Surplus,
    /// One of the chunk's stores is being drained.
    Draining,
    /// Too many of the chunk's stores share a server or a rack.
    Crowded,
    /// One of the chunk's stores does not match its placement label.
    WrongLabel,
    /// One of the chunk's stores is much fuller than another store in the cluster.
    Unbalanced,
    /// A store has an old copy for which the chunk has no use. This comes after the moves, which can build
    /// on such a copy.
    Leftover,
    /// Too few stores are left to read the chunk. This comes last, since nothing can be done until a store
    /// returns.
    Unreadable,
}

impl Flaw {
    /// Whether the flaw neither endangers the chunk nor blocks anybody.
    pub fn can_wait(self) -> bool {
        matches!(self, Flaw::WrongLabel | Flaw::Unbalanced | Flaw::Leftover)
    }
}

/// A change of the stores of a chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Remove these replicas.
    Remove(Vec<StoreId>),
    /// Begin a new epoch with the same stores, which deletes the needless old copies.
    DiscardOldCopies,
    /// Make this replica the primary, so that it can be the copy source, or the old primary can be replaced.
    MakePrimary(StoreId),
    Copy {
        target: StoreId,
        /// The replica that leaves when the new one joins.
        replaces: Option<StoreId>,
    },
    /// A store builds a strip, which replaces the present one.
    Rebuild { position: u8, target: StoreId },
    /// Replicas on these stores replace the strips.
    Decode(Vec<StoreId>),
}

/// Why a flaw cannot be repaired now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockReason {
    InProgress,
    /// Other copies have to end first.
    Busy,
    /// One of the chunk's stores is down, but not considered dead. After `DEAD_MS`, that means maintenance.
    ReplicaDown,
    /// A store with an old copy is down, but not yet considered dead.
    OldCopyDown,
    /// The chunk could move only to a server whose stop was promised, and would then depend on it.
    TargetInMaintenance,
    /// All replicas are down.
    NoReplica,
    /// Too many strips are down.
    FewStrips,
    RebuildFailed,
    /// No store can take a missing strip.
    NoServerForStrip,
    /// No store can take a replica or strip without becoming nearly full.
    NoSpace,
    /// No store within the chunk's label has enough space.
    NoSpaceInLabel,
    /// A replica that the chunk has never had would make a store nearly full.
    NoSpaceForWish,
    /// The only possible targets are in racks that already hold their share of the chunk.
    NoRack,
    /// The masters would refuse the step with this code.
    Refused(Code),
}

impl BlockReason {
    /// The explanation that `cairn admin repair` shows.
    pub fn text(self) -> &'static str {
        match self {
            BlockReason::InProgress => "",
            BlockReason::Busy => "the stores it could go to have enough to do",
            BlockReason::ReplicaDown => "a member is down, and may be back soon",
            BlockReason::OldCopyDown => "a store that holds an old copy is down, and may be back soon",
            BlockReason::TargetInMaintenance => "the servers it could go to are in maintenance",
            BlockReason::NoReplica => "no replica is live: a server that has one must be started",
            BlockReason::FewStrips => "too few strips are live: a server that has one must be started",
            BlockReason::RebuildFailed => "its last rebuild found too many strips damaged, or a full disk",
            BlockReason::NoServerForStrip => "no server without a strip of this chunk is up and has space",
            BlockReason::NoSpace => {
                "no other server is up and could take it without becoming nearly full; add a server or a disk"
            }
            BlockReason::NoSpaceInLabel => {
                "no other server within its label is up and could take it without becoming nearly full; add one, or change the label with `cairn admin policy`"
            }
            BlockReason::NoSpaceForWish => {
                "it wants more replicas than it ever had, and no server could take one without becoming nearly full; add a disk, or lower the replication with `cairn admin policy --existing`"
            }
            BlockReason::NoRack => {
                "it would no longer survive the loss of a rack; add a server in a rack that has less of this chunk"
            }
            BlockReason::Refused(code) => code.text(),
        }
    }

    /// Whether the step will be possible as soon as copies in progress have ended.
    pub fn is_transient(self) -> bool {
        matches!(self, BlockReason::InProgress | BlockReason::Busy)
    }

    /// Whether the wait needs no remedy: copies end, and a store that is down returns or is considered dead.
    pub fn ends_by_itself(self) -> bool {
        self.is_transient()
            || matches!(
                self,
                BlockReason::ReplicaDown | BlockReason::OldCopyDown | BlockReason::TargetInMaintenance
            )
    }
}

/// A chunk that waits for its repair.
#[derive(Clone, Debug)]
pub struct PendingRepair {
    /// What administrators are shown.
    pub item: RepairItem,
    /// The reason that `item.why` puts into words.
    pub blocked_by: Option<BlockReason>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Plan {
    NoFlaw,
    /// The next step, for the most urgent flaw that can be repaired now.
    Step(Flaw, Step),
    /// The chunk has this flaw, but its repair has to wait.
    Blocked(Flaw, BlockReason),
}

#[derive(Clone, Copy)]
pub struct Planner<'a> {
    state: &'a Metadata,
    stores: &'a StoreView,
}

/// A chunk under examination, with its stores and the label that its policy demands.
#[derive(Clone, Copy)]
struct ChunkPlanner<'a> {
    state: &'a Metadata,
    stores: &'a StoreView,
    handle: ChunkHandle,
    chunk: &'a Chunk,
    holders: ChunkStores<'a>,
    label: &'a str,
}

impl<'a> Planner<'a> {
    /// `stores` must have been made from this state, or a slightly older one.
    pub fn new(state: &'a Metadata, stores: &'a StoreView) -> Planner<'a> {
        Planner { state, stores }
    }

    fn for_chunk(self, handle: ChunkHandle) -> Option<ChunkPlanner<'a>> {
        let Planner { state, stores } = self;
        let chunk = state.storage().chunk(handle)?;
        let holders = state.storage().chunks().holders(chunk);
        let label = state.contents().wanted_label(handle, chunk, stores.now_wall_ns());
        Some(ChunkPlanner { state, stores, handle, chunk, holders, label })
    }

    /// The most urgent flaw of a chunk. Unlike `plan`, this does not search the stores, so a chunk can be
    /// `Unbalanced` although no store may take it.
    pub fn flaw(self, handle: ChunkHandle) -> Option<Flaw> {
        self.for_chunk(handle)?.flaws().next()
    }

    /// False if the chunks of a set are lost, or no store has space for them.
    pub(crate) fn can_repair(self, set: ReplicaSetKey) -> bool {
        use BlockReason::{FewStrips, NoRack, NoServerForStrip, NoSpace, Refused};
        !matches!(
            self.first_chunk_of(set).map(|first| self.plan(first, 0)),
            Some(Plan::Blocked(
                _,
                FewStrips | NoServerForStrip | NoSpace | NoRack | Refused(Code::NoServers | Code::Lost)
            ))
        )
    }

    /// Plans the next step for a chunk. `salt` decides between equally good stores.
    pub fn plan(self, handle: ChunkHandle, salt: u64) -> Plan {
        let Some(case) = self.for_chunk(handle) else { return Plan::NoFlaw };
        let mut plan = Plan::NoFlaw;
        for flaw in case.flaws() {
            match case.step(flaw, salt) {
                Ok(step) => return Plan::Step(flaw, step),
                Err(reason) if reason.is_transient() => return Plan::Blocked(flaw, reason),
                // The stores are as even as the rules for this chunk allow, and an old copy can wait.
                Err(_) if matches!(flaw, Flaw::Unbalanced | Flaw::Leftover) => {}
                // The health report shows crowded racks anyway, so a blocked label move is the more useful
                // reason.
                Err(reason) if matches!(plan, Plan::NoFlaw | Plan::Blocked(Flaw::Crowded, _)) => {
                    plan = Plan::Blocked(flaw, reason)
                }
                // Keep the reason of the more urgent flaw.
                Err(_) => {}
            }
        }
        plan
    }
}

/// The flaws that follow from the stores of a chunk alone, so that all chunks of a set have them.
fn flaws_of_set(holders: ChunkStores, stores: &StoreView) -> impl Iterator<Item = Flaw> {
    let live = holders.redundancy(|id| !stores[id].is_dead);
    let lacks_some =
        live < holders.full_redundancy() || holders.stores().iter().any(|id| stores[*id].is_dead);
    let missing = if live == 0 { Flaw::Unreadable } else { Flaw::Missing { live: live as u8 } };
    let is_draining = live > 0 && holders.stores().iter().any(|id| stores[*id].is_drained);
    let has_surplus = live > 0 && holders.replicas().len() > holders.full_redundancy();
    [(lacks_some, missing), (has_surplus, Flaw::Surplus), (is_draining, Flaw::Draining)]
        .into_iter()
        .filter_map(|(has_it, flaw)| has_it.then_some(flaw))
}

impl ChunkPlanner<'_> {
    /// All flaws, the most urgent first.
    fn flaws(self) -> impl Iterator<Item = Flaw> {
        // A marked replica may be corrupt, so it counts as missing.
        let marked = self.store_to_leave().filter(|_| self.state.storage().repair(self.handle).is_none());
        let marked = marked.map(|_| Flaw::Missing { live: self.holders.redundancy(|_| true) as u8 - 1 });
        let has = move |flaw: &Flaw| match flaw {
            Flaw::Crowded => self.is_crowded(),
            Flaw::WrongLabel => {
                !self.members().all(|id| self.is_in_label(id)) && !Mutant::LabelForgotten.on()
            }
            Flaw::Leftover => {
                self.state.has(Feature::NeedlessCopies)
                    && !self.state.storage().needless_copies(self.state.step(), self.handle, None).is_empty()
            }
            _ => self.chunk.length > 0 && self.members().any(|id| self.needs_rebalance(id)),
        };
        let of_chunk =
            [Flaw::Crowded, Flaw::WrongLabel, Flaw::Unbalanced, Flaw::Leftover].into_iter().filter(has);
        marked.into_iter().chain(flaws_of_set(self.holders, self.stores)).chain(of_chunk)
    }

    fn members(self) -> impl Iterator<Item = StoreId> {
        self.holders.stores().iter().copied()
    }

    /// The store that the chunk has to leave (`Command::Move`).
    fn store_to_leave(self) -> Option<StoreId> {
        self.state.storage().attempts().tables().moves.get(&self.handle).copied()
    }

    fn is_in_label(self, id: StoreId) -> bool {
        self.stores.is_in_label(id, self.label)
    }

    fn needs_rebalance(self, id: StoreId) -> bool {
        self.stores.needs_rebalance(id, self.label)
    }

    fn spread(self, stores: impl IntoIterator<Item = StoreId>) -> Spread {
        Spread::of(self.holders, stores.into_iter().map(|id| &self.stores[id]))
    }

    fn is_crowded(self) -> bool {
        let spread = self.spread(self.members());
        let filled = if self.holders.replicas().is_empty() { 1 } else { spread.racks };
        spread.can_improve(|| self.stores.racks_in_use(self.label) > filled)
    }

    fn bytes_per_store(self) -> u64 {
        traffic::bytes_per_store(self.state, self.handle, self.chunk)
    }
}
