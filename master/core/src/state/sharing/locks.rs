//! Lock delegations, called claims here: which client may lock which ranges of a file. A client, for example
//! a mount, then grants locks within its claims to its own programs. A client that claims a range of a file
//! of which nobody else has claimed anything gets the whole file, so that its further locks need no master.
//! When another client needs a part, the first one returns what it does not use.
//!
//! A client that does not return its claims itself is *fenced* first (`common::fence`). It can do nothing
//! with its claims from then on, but keeps them until the stores refuse its writes
//! (`Leadership::holders_to_evict`). If it was only silent, and not evicted, they *lapse* then
//! (`lapsed_claims`).

use super::lapsed_claims::{LapsedClaims, LapsedHolder};
use crate::tree::Tree;
use crate::{Answer, require};
use bincode::{Decode, Encode};
use common::fence::{Fences, next_holder};
use common::limits::{CLAIM_RANGES_MAX, HOLDER_CLAIMS_MAX, HOLDERS_MAX};
use common::wire::client_master::{LockItem, MasterReply};
use common::{ClientId, Code, LockRange, LockRanges, Lockable, Mutant, Refusal};
use imbl::OrdMap;
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;

/// After a recall, no claim is widened to the whole file for this much log time. Otherwise clients that take
/// turns would keep recalling the file from each other.
const CONTENTION_BACKOFF_NS: u64 = 10_000_000_000;
/// Maximum number of files that are remembered as contended.
const CONTENDED_FILES_MAX: usize = 4096;
/// Maximum number of claims in a page. It is low because finding each file's path is slow.
const LOCKS_PAGE_MAX: u32 = 256;
/// A client is found by this many of its latest ids.
const KNOWN_IDS_MAX: usize = 16;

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

pub(crate) type ClaimKey = (Lockable, ClientId);

/// The lock tables, as they are saved in a Raft snapshot.
#[derive(Clone, Debug, Default)]
pub(crate) struct LockTables {
    pub holders: OrdMap<ClientId, Holder>,
    pub claims: OrdMap<ClaimKey, Claim>,
    /// Log time at which a client last had to return a claim.
    pub contended: OrdMap<Lockable, u64>,
    /// In an `Arc`, because the state is cloned often and fences rarely change.
    pub fences: Arc<Fences>,
    /// The holders that are fenced only for their silence, so that their claims will lapse.
    pub silent: OrdMap<ClientId, ()>,
    pub lapsed: LapsedClaims,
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

    /// Whether a silent client could get a claim back that conflicts with this range.
    pub fn has_lapsed_conflict(&self, of: Lockable, range: &LockRange) -> bool {
        let mut lapsed = self.tables.lapsed.claims().range(keys_of_file(of));
        lapsed.any(|(_, claim)| claim.ranges.conflict(range).is_some())
    }

    pub(crate) fn forget_lapsed(&mut self, of: Lockable) {
        self.tables.lapsed.forget_file(of);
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

    /// Fences a silent client, whose claims will lapse unless it is evicted.
    pub(crate) fn fence_silent(&mut self, holder: ClientId) {
        if self.require_holder(holder).is_ok() {
            self.tables.silent.insert(holder, ());
        }
        self.fence(holder);
    }

    /// Fences a client, which gets no claim back.
    pub(crate) fn evict(&mut self, holder: ClientId) {
        let holder = self.present_id(holder);
        self.forget_silence(holder);
        self.fence(holder);
    }

    fn forget_silence(&mut self, holder: ClientId) {
        self.tables.silent.remove(&holder);
        self.tables.lapsed.take(holder);
    }

    /// The id that a client has now, after any number of `reclaim`. An unknown client keeps its id.
    pub fn present_id(&self, holder: ClientId) -> ClientId {
        let is_known = |id: &ClientId| self.is_holder(*id) || self.tables.lapsed.holders().contains_key(id);
        let ids = std::iter::successors(Some(holder), |id| Some(next_holder(*id)));
        ids.take(KNOWN_IDS_MAX).find(is_known).unwrap_or(holder)
    }

    /// Gives a client its lapsed claims under its next id, since the stores refuse the present one for good.
    pub(crate) fn reclaim(&mut self, holder: ClientId) -> Answer<MasterReply> {
        let holder = self.present_id(holder);
        let Some(LapsedHolder { name, .. }) = self.tables.lapsed.holders().get(&holder).cloned() else {
            let will_lapse = self.is_fenced(holder) && self.tables.silent.contains_key(&holder);
            require(!will_lapse, Code::Busy, "earlier writes of this client can still take effect")?;
            return self.require_holder(holder).map(|()| MasterReply::Done);
        };
        let next = next_holder(holder);
        self.add_holder(next, &name)?;
        for (of, claim) in self.tables.lapsed.take(holder) {
            self.put_claim(of, next, Some(claim));
        }
        Ok(MasterReply::Done)
    }

    /// Answers `MasterRequest::Claims`.
    pub(crate) fn present_claims(&self, holder: ClientId) -> Answer<MasterReply> {
        let holder = self.present_id(holder);
        self.require_holder(holder)?;
        Ok(MasterReply::Claims { holder, files: self.claimed_by(holder) })
    }

    fn is_fenced(&self, holder: ClientId) -> bool {
        self.fences().covering(holder).is_some()
    }

    /// Releases all claims of a client at its request. A fenced client may still have writes in flight, so
    /// its claims stay.
    pub(crate) fn release_unless_fenced(&mut self, holder: ClientId) {
        self.forget_silence(holder);
        if !self.is_fenced(holder) {
            self.remove_holder(holder);
        }
    }

    /// Releases all claims of a client that was silent or evicted.
    pub(crate) fn release(&mut self, holder: ClientId, clock_ns: u64) {
        if self.tables.silent.remove(&holder).is_some() {
            let name = self.tables.holders[&holder].name.clone();
            let claim = |of| (of, self.tables.claims[&(of, holder)].clone());
            let claims = self.claimed_by(holder).into_iter().map(claim).collect();
            self.tables.lapsed.add(holder, LapsedHolder { name, since_ns: clock_ns }, claims);
        }
        self.remove_holder(holder);
    }

    /// Ends all claims, also the lapsed ones: a recovered state may lack the claim that took one of them.
    pub(crate) fn end_all(&mut self) {
        self.holders().collect::<Vec<_>>().into_iter().for_each(|holder| self.remove_holder(holder));
        self.tables.silent.clear();
        self.tables.lapsed = LapsedClaims::default();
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
        self.tables.claims.range(keys_of_file(of)).map(|((_, holder), claim)| (*holder, claim))
    }

    pub(crate) fn list(&self, tree: &Tree, after: Option<ClaimKey>, limit: u32) -> MasterReply {
        let name_of = |holder| self.tables.holders.get(&holder).map(|holder| holder.name.clone());
        page_of_claims(&self.tables.claims, &name_of, tree, after, limit)
    }

    pub(crate) fn list_lapsed(&self, tree: &Tree, after: Option<ClaimKey>, limit: u32) -> MasterReply {
        let lapsed = &self.tables.lapsed;
        let name_of = |holder| lapsed.holders().get(&holder).map(|holder| holder.name.clone());
        page_of_claims(lapsed.claims(), &name_of, tree, after, limit)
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
        if !Mutant::TakenLockReturned.on() {
            self.forget_lapsed(of);
        }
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

    fn remove_holder(&mut self, holder: ClientId) {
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
        self.tables.lapsed.check();
        assert!(self.tables.silent.keys().all(|id| self.is_holder(*id)), "only holders are silent");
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

fn page_of_claims(
    claims: &OrdMap<ClaimKey, Claim>,
    name_of: &dyn Fn(ClientId) -> Option<String>,
    tree: &Tree,
    after: Option<ClaimKey>,
    limit: u32,
) -> MasterReply {
    let limit = limit.clamp(1, LOCKS_PAGE_MAX) as usize;
    let following = |key: Option<ClaimKey>| {
        claims.range((key.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded))
    };

    let item = |((of, holder), claim): (&ClaimKey, &Claim)| LockItem {
        of: *of,
        path: tree.path_of(of.file),
        holder: *holder,
        name: name_of(*holder).unwrap_or_default(),
        ranges: claim.ranges.clone(),
        wide: claim.is_widened,
    };
    let bytes = |item: &LockItem| {
        let path = item.path.as_ref().map_or(0, Vec::len);
        path + item.name.len() + item.ranges.len() * size_of::<LockRange>()
    };

    let items = crate::page(following(after).map(item), limit, bytes);
    let more = items.last().is_some_and(|last| following(Some((last.of, last.holder))).next().is_some());
    MasterReply::Locks { items, more }
}

pub(super) fn keys_of_file(of: Lockable) -> RangeInclusive<ClaimKey> {
    (of, ClientId(0))..=(of, ClientId(u128::MAX))
}

pub(super) fn keys_of_holder(holder: ClientId) -> RangeInclusive<(ClientId, Lockable)> {
    let of = |file, flock| Lockable { file: common::FileId(file), flock };
    (holder, of(0, false))..=(holder, of(u64::MAX, true))
}
