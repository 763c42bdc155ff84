//! Limits the number of client ids per certificate. Each process has ids of its own, and the
//! masters remember an id for an hour, unless it ends before.

use common::{ClientId, Principal};
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

/// Maximum number of ids of one certificate.
const IDS_MAX: usize = 8192;
/// Minimum interval between scans for a certificate's expired ids.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The ids that each member has used since this master leads.
#[derive(Default)]
pub struct ClientIds(Mutex<BTreeMap<Principal, Ids>>);

#[derive(Default)]
struct Ids {
    used: HashSet<ClientId>,
    pruned_at: Option<Instant>,
}

impl ClientIds {
    /// Whether a member may use this id. `is_known` says whether the masters remember an id.
    pub fn may_use(&self, who: Principal, id: ClientId, is_known: impl Fn(ClientId) -> bool) -> bool {
        let mut all = self.0.lock();
        let Ids { used, pruned_at } = all.entry(who).or_default();
        if used.contains(&id) {
            return true;
        }
        if used.len() >= IDS_MAX && pruned_at.is_none_or(|at| at.elapsed() >= RECHECK_INTERVAL) {
            used.retain(|id| is_known(*id));
            *pruned_at = Some(Instant::now());
        }
        let may = used.len() < IDS_MAX;
        if may {
            used.insert(id);
        }
        may || is_known(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::ClientNumber;

    #[test]
    fn a_certificate_has_a_limited_number_of_ids_that_are_remembered() {
        let ids = ClientIds::default();
        let who = Principal::Client(ClientNumber(1));
        let all = 0..IDS_MAX as u128;
        // Commands end their id when they are done.
        assert!(all.clone().chain(all.clone()).all(|id| ids.may_use(who, ClientId(id), |_| false)));
        assert!(all.clone().all(|id| ids.may_use(who, ClientId(1_000_000 + id), |_| false)));

        let ids = ClientIds::default();
        assert!(all.clone().all(|id| ids.may_use(who, ClientId(id), |_| true)));
        let is_old = |id: ClientId| id.0 <= all.end;
        assert!(!ids.may_use(who, ClientId(all.end + 1), is_old), "one more");
        assert!(ids.may_use(who, ClientId(0), is_old) && ids.may_use(who, ClientId(all.end), is_old));
        assert!(ids.may_use(Principal::Client(ClientNumber(2)), ClientId(all.end + 1), is_old));
    }
}
