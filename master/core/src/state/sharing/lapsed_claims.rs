//! The claims of clients that were silent for too long. They block nobody. Their client can have each of them
//! back until another client claims the file. A claim that is forgotten is lost, so forgetting is always safe.

use super::locks::{Claim, ClaimKey, keys_of_file, keys_of_holder};
use bincode::{Decode, Encode};
use common::limits::LAPSED_RANGES_MAX;
use common::{ClientId, Lockable};
use imbl::OrdMap;

/// A client with at least one lapsed claim.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct LapsedHolder {
    pub name: String,
    /// Log time at which its claims were released.
    pub since_ns: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct LapsedClaims {
    holders: OrdMap<ClientId, LapsedHolder>,
    claims: OrdMap<ClaimKey, Claim>,
    by_holder: OrdMap<(ClientId, Lockable), ()>,
    by_age: OrdMap<(u64, ClientId), ()>,
    range_count: usize,
}

impl LapsedClaims {
    pub fn holders(&self) -> &OrdMap<ClientId, LapsedHolder> {
        &self.holders
    }

    pub fn claims(&self) -> &OrdMap<ClaimKey, Claim> {
        &self.claims
    }

    pub fn put_holder(&mut self, id: ClientId, holder: LapsedHolder) {
        self.by_age.insert((holder.since_ns, id), ());
        self.holders.insert(id, holder);
    }

    pub fn put_claim(&mut self, of: Lockable, holder: ClientId, claim: Claim) {
        self.range_count += claim.ranges.len();
        self.by_holder.insert((holder, of), ());
        self.claims.insert((of, holder), claim);
    }

    /// Remembers the claims of a client. The clients that have been away longest make room for them.
    pub fn add(&mut self, id: ClientId, holder: LapsedHolder, claims: Vec<(Lockable, Claim)>) {
        self.take(id);
        let ranges: usize = claims.iter().map(|(_, claim)| claim.ranges.len()).sum();
        if !(1..=LAPSED_RANGES_MAX).contains(&ranges) {
            return;
        }
        while self.range_count + ranges > LAPSED_RANGES_MAX
            && let Some(&((_, oldest), ())) = self.by_age.get_min()
        {
            self.take(oldest);
        }
        self.put_holder(id, holder);
        claims.into_iter().for_each(|(of, claim)| self.put_claim(of, id, claim));
    }

    /// Forgets a client, and returns the claims that were left of it.
    pub fn take(&mut self, id: ClientId) -> Vec<(Lockable, Claim)> {
        let files: Vec<Lockable> =
            self.by_holder.range(keys_of_holder(id)).map(|((_, of), ())| *of).collect();
        files.into_iter().filter_map(|of| Some((of, self.remove(of, id)?))).collect()
    }

    /// Forgets all claims of a file, which another client wants. That includes those without a conflict:
    /// a program such as QEMU takes only shared locks, and tests which ones others have.
    pub fn forget_file(&mut self, of: Lockable) {
        let keys: Vec<ClaimKey> = self.claims.range(keys_of_file(of)).map(|(key, _)| *key).collect();
        keys.into_iter().for_each(|(of, id)| drop(self.remove(of, id)));
    }

    fn remove(&mut self, of: Lockable, id: ClientId) -> Option<Claim> {
        let claim = self.claims.remove(&(of, id))?;
        self.range_count -= claim.ranges.len();
        self.by_holder.remove(&(id, of));
        if self.by_holder.range(keys_of_holder(id)).next().is_none()
            && let Some(holder) = self.holders.remove(&id)
        {
            self.by_age.remove(&(holder.since_ns, id));
        }
        Some(claim)
    }

    pub fn check(&self) {
        let ranges: usize = self.claims.values().map(|claim| claim.ranges.len()).sum();
        assert!(ranges == self.range_count && ranges <= LAPSED_RANGES_MAX, "{ranges} lapsed ranges");
        assert_eq!((self.claims.len(), self.holders.len()), (self.by_holder.len(), self.by_age.len()));
        let mut with_claims: Vec<ClientId> = self.by_holder.keys().map(|(id, _)| *id).collect();
        with_claims.dedup();
        assert!(self.holders.keys().eq(&with_claims), "each lapsed holder has claims, and the reverse");
    }
}
