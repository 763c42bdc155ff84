//! Lock delegations, called claims here: which client may lock which ranges of a file. A client, for example
//! a mount, then grants locks within its claims to its own programs. A client that claims a range of a file
//! of which nobody else has claimed anything gets the whole file, so that its further locks need no master.
//! When another client needs a part, the first one returns what it does not use.
//!
//! A client that does not return its claims itself is *fenced* first (`common::fence`). It can do nothing
//! with its claims from then on, but keeps them until the stores refuse its writes
//! (`Leadership::holders_to_evict`).

use crate::tree::Tree;
use crate::{Answer, require};
use bincode::{Decode, Encode};
use common::fence::Fences;
use common::limits::{CLAIM_RANGES_MAX, HOLDER_CLAIMS_MAX, HOLDERS_MAX};
use common::wire::client_master::{LockItem, MasterReply};
use common::{ClientId, Code, LockRange, LockRanges, Lockable, Refusal};
use imbl::OrdMap;
use std::ops::Bound;
use std::sync::Arc;

/// After a recall, no claim is widened to the whole file for this much log time. Otherwise clients that take
/// turns would keep recalling the file from each other.
const CONTENTION_BACKOFF_NS: u64 = 10_000_000_000;
/// Maximum number of files that are remembered as contended.
const CONTENDED_FILES_MAX: usize = 4096;
/// Maximum number of claims in a page. It is low because finding each file's path is slow.
const LOCKS_PAGE_MAX: u32 = 256;

/// A client that may have claims.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Holder {
    /// The client's name, for administrators.
    pub name: String,
    pub(crate) claim_count: u32,
}

/// One client's lock delegation for a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Claim {
    /// The claimed ranges; never empty.
    pub(crate) ranges: LockRanges,
    /// Whether the client got the whole file because nobody else had claimed anything.
    pub(crate) is_widened: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockConflict {
    pub holder: ClientId,
    pub range: LockRange,
    /// Whether the client got more than it asked for, and so may not need this range.
    pub is_widened: bool,
}

type ClaimKey = (Lockable, ClientId);

/// The lock tables, as they are saved in a Raft snapshot.
#[derive(Clone, Debug, Default)]
pub(crate) struct LockTables {
    pub holders: OrdMap<ClientId, Holder>,
    pub claims: OrdMap<ClaimKey, Claim>,
    /// Log time at which a client last had to return a claim.
    pub contended: OrdMap<Lockable, u64>,
    /// In an `Arc`, because the state is cloned often and fences rarely change.
    pub fences: Arc<Fences>,
}

/// All claims, and the clients that may have some.
#[derive(Clone, Debug, Default)]
pub struct Locks {
    tables: LockTables,
    by_holder: OrdMap<(ClientId, Lockable), ()>,
}

impl Locks {
    pub(crate) fn restore(tables: LockTables) -> Locks {
        Locks { by_holder: tables.claims.keys().map(|(of, holder)| ((*holder, *of), ())).collect(), tables }
    }

    pub(crate) fn tables(&self) -> &LockTables {
        &self.tables
    }

    /// The first claim of another client that conflicts with this range.
    pub fn conflict(&self, of: Lockable, holder: ClientId, range: &LockRange) -> Option<LockConflict> {
        self.claims_of(of).filter(|(other, _)| *other != holder).find_map(|(holder, claim)| {
            let range = claim.ranges.conflict(range)?;
            Some(LockConflict { holder, range, is_widened: claim.is_widened })
        })
    }

    pub(crate) fn has_range(&self, of: Lockable, holder: ClientId, range: &LockRange) -> bool {
        self.tables.claims.get(&(of, holder)).is_some_and(|claim| claim.ranges.covers(range))
    }

    /// Whether a client may have claims.
    pub fn is_holder(&self, holder: ClientId) -> bool {
        self.tables.holders.contains_key(&holder)
    }

    /// Refuses a client that has ended or is fenced.
    pub fn require_holder(&self, holder: ClientId) -> Answer<()> {
        self.holder(holder).map(drop)
    }

    /// The client ids whose writes the stores must refuse.
    pub fn fences(&self) -> &Fences {
        &self.tables.fences
    }

    pub(crate) fn fence(&mut self, last: ClientId) {
        Arc::make_mut(&mut self.tables.fences).add(last);
    }

    fn is_fenced(&self, holder: ClientId) -> bool {
        self.fences().covering(holder).is_some()
    }

    /// Releases all claims of a client at its request. A fenced client may still have writes in flight, so
    /// its claims stay.
    pub(crate) fn release_unless_fenced(&mut self, holder: ClientId) {
        if !self.is_fenced(holder) {
            self.remove_holder(holder);
        }
    }

    pub fn holders(&self) -> impl Iterator<Item = ClientId> + '_ {
        self.tables.holders.keys().copied()
    }

    /// The files of which a client has claimed something.
    pub fn claimed_by(&self, holder: ClientId) -> Vec<Lockable> {
        self.by_holder.range(keys_of_holder(holder)).map(|((_, of), ())| *of).collect()
    }

    /// Whether a client has claimed something of a file.
    pub(crate) fn has_claimed(&self, holder: ClientId, file: common::FileId) -> bool {
        [false, true]
            .into_iter()
            .any(|flock| self.by_holder.contains_key(&(holder, Lockable { file, flock })))
    }

    fn holder(&self, holder: ClientId) -> Answer<&Holder> {
        let ended = || Refusal::new(Code::ClientEnded, format!("holder {holder} of locks"));
        self.tables.holders.get(&holder).filter(|_| !self.is_fenced(holder)).ok_or_else(ended)
    }

    fn claims_of(&self, of: Lockable) -> impl Iterator<Item = (ClientId, &Claim)> {
        let range = (of, ClientId(0))..=(of, ClientId(u128::MAX));
        self.tables.claims.range(range).map(|((_, holder), claim)| (*holder, claim))
    }

    pub(crate) fn list(&self, tree: &Tree, after: Option<ClaimKey>, limit: u32) -> MasterReply {
        let limit = limit.clamp(1, LOCKS_PAGE_MAX) as usize;
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let claims = self.tables.claims.range((from, Bound::Unbounded));

        let item = |((of, holder), claim): (&ClaimKey, &Claim)| LockItem {
            of: *of,
            path: tree.path_of(of.file),
            holder: *holder,
            name: self.tables.holders.get(holder).map_or(String::new(), |h| h.name.clone()),
            ranges: claim.ranges.clone(),
            wide: claim.is_widened,
        };
        let bytes = |item: &LockItem| {
            let path = item.path.as_ref().map_or(0, Vec::len);
            path + item.name.len() + item.ranges.len() * size_of::<LockRange>()
        };

        let items = crate::page(claims.map(item), limit, bytes);
        let last = items.last().map(|item| (item.of, item.holder));
        let more = last.is_some_and(|last| {
            self.tables.claims.range((Bound::Excluded(last), Bound::Unbounded)).next().is_some()
        });
        MasterReply::Locks { items, more }
    }

    pub(crate) fn add_holder(&mut self, holder: ClientId, name: &str) -> Answer<MasterReply> {
        require(!self.is_holder(holder), Code::Exists, format_args!("holder {holder} of locks"))?;
        if self.tables.holders.len() >= HOLDERS_MAX {
            return Err(Refusal::new(Code::TooManyLocks, format!("{HOLDERS_MAX} hold some")));
        }
        self.tables.holders.insert(holder, Holder { name: name.to_owned(), claim_count: 0 });
        Ok(MasterReply::Done)
    }

    pub(crate) fn claim(
        &mut self,
        holder: ClientId,
        of: Lockable,
        range: LockRange,
        clock_ns: u64,
    ) -> Answer<MasterReply> {
        let Holder { claim_count: claims, .. } = self.holder(holder)?;
        if let Some(other) = self.conflict(of, holder, &range) {
            return Err(if other.is_widened { Code::Recalled } else { Code::Locked }.into());
        }

        let alone = self.claims_of(of).all(|(other, _)| other == holder);
        let contended = self
            .tables
            .contended
            .get(&of)
            .is_some_and(|since| clock_ns < since.saturating_add(CONTENTION_BACKOFF_NS));
        let before = self.tables.claims.get(&(of, holder)).cloned();
        if before.is_none() && *claims >= HOLDER_CLAIMS_MAX {
            return Err(Refusal::new(Code::TooManyLocks, format!("in {HOLDER_CLAIMS_MAX} files")));
        }

        let mut claim = before.unwrap_or_default();
        if alone && !contended {
            claim = Claim { ranges: [LockRange::ALL].into_iter().collect(), is_widened: true };
        } else {
            claim.ranges.add(range);
        }
        if claim.ranges.len() > CLAIM_RANGES_MAX {
            return Err(Refusal::new(Code::TooManyLocks, format!("{CLAIM_RANGES_MAX} ranges of a file")));
        }

        let reply = MasterReply::Claimed { ranges: claim.ranges.clone(), wide: claim.is_widened };
        self.put_claim(of, holder, Some(claim));
        Ok(reply)
    }

    /// Releases a claim, except for the ranges in `keep`. `recalled_ns` is the log time if the claim was
    /// recalled for another client.
    pub(crate) fn unclaim(
        &mut self,
        holder: ClientId,
        of: Lockable,
        keep: &LockRanges,
        recalled_ns: Option<u64>,
    ) -> Answer<MasterReply> {
        self.holder(holder)?;
        let none = LockRanges::default();
        let claimed = self.tables.claims.get(&(of, holder)).map_or(&none, |claim| &claim.ranges);
        require(claimed.cover(keep), Code::BadArgument, "it keeps what it has not claimed")?;
        let kept = (!keep.is_empty()).then(|| Claim { ranges: keep.clone(), is_widened: false });
        self.put_claim(of, holder, kept);
        if let Some(clock_ns) = recalled_ns {
            if self.tables.contended.len() >= CONTENDED_FILES_MAX {
                // Forgetting is harmless: the next recall marks a contended file again.
                self.tables.contended.clear();
            }
            self.tables.contended.insert(of, clock_ns);
        }
        Ok(MasterReply::Done)
    }

    /// Removes a client and its claims: it has ended, or was silent for too long.
    pub(crate) fn remove_holder(&mut self, holder: ClientId) {
        for of in self.claimed_by(holder) {
            self.put_claim(of, holder, None);
        }
        self.tables.holders.remove(&holder);
    }

    fn put_claim(&mut self, of: Lockable, holder: ClientId, claim: Option<Claim>) {
        let is_there = claim.is_some();
        let before = match claim {
            Some(claim) => self.tables.claims.insert((of, holder), claim),
            None => self.tables.claims.remove(&(of, holder)),
        };
        if before.is_some() == is_there {
            return;
        }
        let of_holder = self.tables.holders.get_mut(&holder).expect("only registered clients have claims");
        if is_there {
            of_holder.claim_count += 1;
            self.by_holder.insert((holder, of), ());
        } else {
            of_holder.claim_count -= 1;
            self.by_holder.remove(&(holder, of));
        }
    }

    pub(crate) fn check(&self) {
        for ((of, holder), claim) in &self.tables.claims {
            assert!(claim.ranges.is_sound() && !claim.ranges.is_empty(), "{of:?}: {:?}", claim.ranges);
            assert!(
                self.by_holder.contains_key(&(*holder, *of)),
                "the claim of {holder} to {of:?} is missing in `claimed`"
            );
            for (other, claims) in self.claims_of(*of).filter(|(other, _)| other != holder) {
                let conflict = claim.ranges.iter().find_map(|range| claims.ranges.conflict(range));
                assert_eq!(conflict, None, "{of:?} is claimed by {holder} and {other}");
            }
        }
        assert_eq!(self.tables.claims.len(), self.by_holder.len(), "`claimed` has claims that do not exist");
        for (holder, Holder { claim_count: claims, .. }) in &self.tables.holders {
            assert_eq!(self.claimed_by(*holder).len(), *claims as usize, "{holder}: wrong number of claims");
        }
    }
}

fn keys_of_holder(holder: ClientId) -> std::ops::RangeInclusive<(ClientId, Lockable)> {
    let of = |file, flock| Lockable { file: common::FileId(file), flock };
    (holder, of(0, false))..=(holder, of(u64::MAX, true))
}
