//! The inventory compares a store with the masters' list of its replicas and strips. The scrub reads only
//! what the store has, so it cannot notice what a disk lacks that was set back to an older image.
//!
//! The list comes in pages, and each page is checked in *rounds*:
//!
//! - A strip must be here with the listed label.
//! - The masters do not know the records of a replica, so the other replicas are asked for their last one. If
//!   one of them is ahead, its record may just be on its way here, and the primary's commit point decides. If
//!   this store is the primary, its takeover does.
//!
//! The masters replace what is missing like a corrupt copy. They need repeated reports with the present epoch
//! for that, so each round requests the page again, until nothing is left open or the rounds stop making
//! progress.
//!
//! A page may be outdated when it arrives. A copy that was removed since has a later tombstone, and is left
//! out.

use crate::chunks::Chunks;
use crate::context::{Completeness, Context};
use crate::io::QueryKind;
use common::limits::SCRUB_PERIOD_S;
use common::wire::ChunkConfig;
use common::wire::chunk_chunk::{ASK_LAST_RECORD, LogPoint, Peer};
use common::wire::chunk_master::{CopyList, ListedCopy};
use common::{ChunkHandle, Code, Epoch, Serial, Span, StoreId, Time};
use std::collections::BTreeMap;

/// Length of a round, and the pause after a request that the masters have not answered.
const ROUND_TIME: Span = Span::from_ms(500);
/// Pause between two pages, which limits the load on the masters.
const PAGE_PAUSE: Span = Span::from_ms(100);
/// After this many rounds without progress, a page is left to the next inventory.
const IDLE_ROUNDS_MAX: u32 = 20;
/// Maximum delay before an incomplete inventory is repeated, in seconds. Also the retry interval for masters
/// too old to list replicas.
const RETRY_S: u64 = 60;
/// Maximum number of missing strips that a round reports. The masters rebuild only a few on a store at a
/// time.
const STRIPS_REPORTED_MAX: usize = 16;

/// The sender, chunk and nonce that match another store's reply to its request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyId {
    pub from: StoreId,
    pub handle: ChunkHandle,
    pub nonce: u64,
}

/// The state of a replica's comparison in the current round.
#[derive(Clone, Debug)]
enum ComparisonState {
    /// These replicas have not answered yet. None of the others is ahead.
    Awaiting(Vec<StoreId>),
    /// Another replica is ahead.
    Behind,
}

/// A replica that is not known to be complete.
#[derive(Clone, Debug)]
struct UnverifiedReplica {
    config: ChunkConfig,
    state: ComparisonState,
}

impl UnverifiedReplica {
    /// Whether the replica needs another round. Each replica has all acknowledged writes, so one reply is
    /// enough if the other stores are down.
    fn is_unresolved(&self) -> bool {
        !matches!(&self.state, ComparisonState::Awaiting(silent) if silent.len() + 1 < self.config.members.len())
    }
}

/// One check of a page.
#[derive(Clone, Debug)]
struct Round {
    nonce: u64,
    deadline: Time,
    next_page: Option<ChunkHandle>,
    unverified: BTreeMap<ChunkHandle, UnverifiedReplica>,
    missing_strips: usize,
}

#[derive(Clone, Debug, Default)]
enum Step {
    #[default]
    NotBegun,
    /// The page is requested at this time.
    RequestAt(Time),
    Requested,
    Checking(Round),
}

/// The page that is being checked.
#[derive(Clone, Copy, Debug, Default)]
struct Page {
    after_chunk: ChunkHandle,
    /// The lowest number of unresolved replicas and strips after any round, and the rounds since without
    /// progress.
    min_unresolved: Option<usize>,
    idle_rounds: u32,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Inventory {
    step: Step,
    page: Page,
    /// Whether an earlier page was left with unresolved replicas or strips.
    is_incomplete: bool,
}

impl Inventory {
    /// Begins the first inventory, if that has not happened yet.
    pub fn begin(&mut self, now: Time) {
        if matches!(self.step, Step::NotBegun) {
            self.step = Step::RequestAt(now);
        }
    }

    /// When `drive` has something to do.
    pub fn due(&self) -> Option<Time> {
        match &self.step {
            Step::RequestAt(at) | Step::Checking(Round { deadline: at, .. }) => Some(*at),
            Step::NotBegun | Step::Requested => None,
        }
    }

    /// Requests a page or ends a round, if that is due.
    pub fn drive(&mut self, cx: &mut Context) {
        match &self.step {
            Step::RequestAt(at) if cx.now < *at => {}
            Step::RequestAt(_) if cx.current_lease().is_none() => {
                self.step = Step::RequestAt(cx.now + ROUND_TIME)
            }
            Step::RequestAt(_) => {
                self.step = Step::Requested;
                cx.send_query(self.page.after_chunk, QueryKind::ListCopies);
            }
            Step::Checking(round)
                if cx.now >= round.deadline || round.unverified.len() + round.missing_strips == 0 =>
            {
                let open = round.missing_strips
                    + round.unverified.values().filter(|replica| replica.is_unresolved()).count();
                self.step = Step::RequestAt(cx.now + self.end_round(open, round.next_page, cx));
                self.drive(cx);
            }
            Step::NotBegun | Step::Requested | Step::Checking(_) => {}
        }
    }

    /// Chooses the page of the next round after one that has left this many replicas and strips unresolved.
    /// Returns the pause before it.
    fn end_round(&mut self, open: usize, next_page: Option<ChunkHandle>, cx: &Context) -> Span {
        let page = &mut self.page;
        if page.min_unresolved.is_none_or(|least| open < least) {
            page.min_unresolved = Some(open);
            page.idle_rounds = 0;
        } else {
            page.idle_rounds += 1
        }
        if open > 0 && page.idle_rounds < IDLE_ROUNDS_MAX {
            return Span(0);
        }
        self.is_incomplete |= open > 0;
        self.page = Page { after_chunk: next_page.unwrap_or(ChunkHandle::HOLE), ..Page::default() };
        if next_page.is_some() {
            return PAGE_PAUSE;
        }
        let longest = if std::mem::take(&mut self.is_incomplete) { RETRY_S } else { SCRUB_PERIOD_S };
        Span::from_ms(cx.store.config().scrub_period_s.clamp(1, longest) * 1000)
    }

    /// The masters have answered the request for the page after this chunk, which begins a round.
    pub fn on_list(
        &mut self,
        after: ChunkHandle,
        list: Result<CopyList, Code>,
        chunks: &Chunks,
        cx: &mut Context,
    ) {
        if !matches!(self.step, Step::Requested) || after != self.page.after_chunk {
            return;
        }
        let CopyList { copies, next: next_page } = match list {
            Ok(list) => list,
            Err(code) => {
                let pause = if code == Code::BadBody { Span::from_ms(RETRY_S * 1000) } else { ROUND_TIME };
                self.step = Step::RequestAt(cx.now + pause);
                return;
            }
        };

        let nonce = cx.store.next_nonce();
        let mut unverified = BTreeMap::new();
        let mut missing = vec![];
        for copy in copies {
            match copy {
                ListedCopy::Strip { strip, epoch, label } => {
                    let own = chunks.get(strip).and_then(|own| own.state.label.as_ref());
                    if own.is_none_or(|own| own.epoch < label) && !is_removed_since(strip, epoch, cx) {
                        missing.push(strip);
                    }
                }
                ListedCopy::Replica(config) if needs_comparison(&config, chunks, cx) => {
                    let handle = config.handle;
                    let others = others(&config, cx);
                    for to in &others {
                        cx.send(*to, Peer::AskCommit { handle, epoch: ASK_LAST_RECORD, nonce });
                    }
                    unverified.insert(
                        handle,
                        UnverifiedReplica { config, state: ComparisonState::Awaiting(others) },
                    );
                }
                ListedCopy::Replica(_) => {}
            }
        }

        // Rotate through the missing strips, so that those that cannot be rebuilt do not starve the rest.
        let skipped = self.page.idle_rounds as usize * STRIPS_REPORTED_MAX;
        for strip in missing.iter().cycle().skip(skipped).take(STRIPS_REPORTED_MAX.min(missing.len())) {
            cx.send_query(*strip, QueryKind::StripMissing);
        }

        let until = cx.now + ROUND_TIME;
        let missing_strips = missing.len();
        self.step = Step::Checking(Round { nonce, deadline: until, next_page, unverified, missing_strips });
    }

    /// Applies a reply of the current round to its unverified replica. `resolve` returns whether the replica
    /// is now known to be complete.
    fn on_answer(
        &mut self,
        answer: ReplyId,
        cx: &mut Context,
        resolve: impl FnOnce(&mut UnverifiedReplica, &mut Context) -> bool,
    ) {
        if let Step::Checking(round) = &mut self.step
            && round.nonce == answer.nonce
            && let Some(replica) = round.unverified.get_mut(&answer.handle)
            && (is_removed_since(answer.handle, replica.config.epoch, cx) || resolve(replica, cx))
        {
            round.unverified.remove(&answer.handle);
        }
    }

    /// Compares another replica's last record with the local one.
    pub fn on_last_record(
        &mut self,
        answer: ReplyId,
        last: Option<LogPoint>,
        chunks: &mut Chunks,
        cx: &mut Context,
    ) {
        self.on_answer(answer, cx, |replica, cx| {
            let ComparisonState::Awaiting(silent) = &mut replica.state else { return false };
            let ChunkConfig { handle, epoch, primary, .. } = replica.config;
            if last.unwrap_or_default() <= own_last_record(handle, chunks) {
                silent.retain(|store| *store != answer.from);
                return silent.is_empty();
            }
            replica.state = ComparisonState::Behind;
            if primary != cx.id {
                cx.send(primary, Peer::AskCommit { handle, epoch, nonce: answer.nonce });
            } else if cx.current_lease().is_some() {
                chunks.open_or_placeholder(handle).ensure_primary(epoch, cx);
            }
            false
        });
    }

    /// Checks the local replica against the primary's commit point, which every replica of the epoch must
    /// have reached.
    pub fn on_commit(&mut self, answer: ReplyId, committed: Serial, chunks: &Chunks, cx: &mut Context) {
        self.on_answer(answer, cx, |replica, cx| {
            let is_complete = committed <= own_last_record(answer.handle, chunks).1;
            if !is_complete {
                cx.send_query(answer.handle, QueryKind::ReplicaMissing { epoch: replica.config.epoch });
            }
            is_complete
        });
    }
}

fn is_removed_since(copy: ChunkHandle, epoch: Epoch, cx: &Context) -> bool {
    cx.tombstones.min_epoch(copy) > epoch
}

fn others(config: &ChunkConfig, cx: &Context) -> Vec<StoreId> {
    config.members.iter().copied().filter(|member| *member != cx.id).collect()
}

fn own_last_record(handle: ChunkHandle, chunks: &Chunks) -> LogPoint {
    chunks.get(handle).map(|own| own.state.last_point()).unwrap_or_default()
}

/// Whether a listed replica may lack writes that other replicas have.
fn needs_comparison(config: &ChunkConfig, chunks: &Chunks, cx: &Context) -> bool {
    let own = chunks.get(config.handle).filter(|own| own.epoch() >= config.epoch);
    let is_complete = own.is_some_and(|own| {
        !cx.predates_process(config.handle)
            || own.completeness() == Completeness::Complete
            || own.primary().is_some_and(|primary| primary.is_authoritative(own))
    });
    !is_complete && config.members.len() > 1 && !is_removed_since(config.handle, config.epoch, cx)
}
