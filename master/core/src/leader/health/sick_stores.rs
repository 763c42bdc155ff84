//! Problems of stores whose chunkserver runs, so that starting it is no remedy.

use super::conditions::DISK_ERRORS_MAX;
use super::{Finding, HealthCheck, Item, LeaderView, problem_of, short_list};
use common::StoreId;
use common::problem::ProblemCode;
use common::wire::chunk_master::condition::OutageCause;
use common::wire::health::Severity;
use std::collections::{BTreeMap, BTreeSet};

/// What health says of one cause of outages.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Advice {
    code: ProblemCode,
    remedy: &'static str,
    /// The remedy as a clause that the names of servers complete.
    step: &'static str,
}

/// The advice for a store that is down. `None` unless its chunkserver is known to run.
fn advice_for(store: StoreId, view: &LeaderView) -> Option<Advice> {
    match view.outage_causes.get(&store)? {
        OutageCause::DiskStalled => Some(Advice {
            code: ProblemCode::DiskFailed,
            remedy: "Check the disk with `dmesg`, `iostat -x` and `smartctl`: the chunkserver runs, but the disk hangs. The store returns by itself when the disk answers. If it does not, replace the disk (docs/replace.md).",
            step: "check the hung disk of",
        }),
        OutageCause::NoDescriptors => Some(Advice {
            code: ProblemCode::StoreNoDescriptors,
            remedy: "The chunkserver runs, but has no file descriptors left. Raise its limit on open files: at once with `prlimit`, and for good with `LimitNOFILE`. If the whole host has none left, raise `fs.file-max`. The store then returns by itself.",
            step: "raise the limit on open files of",
        }),
        OutageCause::ThreadStuck => Some(Advice {
            code: ProblemCode::StoreDown,
            remedy: "The chunkserver runs, but the thread of this store, or one of its lanes, does not answer. Check the load and the memory of its host, and look for blocked tasks with `dmesg`.",
            step: "check the load and the memory of",
        }),
        OutageCause::DiskFailed | OutageCause::Stopped => None,
    }
}

/// Whether the chunkserver of a store that is down runs, and has said what the store waits for.
pub(super) fn is_explained(store: StoreId, view: &LeaderView) -> bool {
    advice_for(store, view).is_some()
}

impl HealthCheck<'_> {
    /// One problem for each cause that chunkservers have given for these stores, which come with their ages.
    pub(super) fn explained_outages(&self, down: Vec<(StoreId, u64)>, view: &LeaderView) -> Vec<Finding> {
        let mut items: BTreeMap<Advice, Vec<(Item, u64)>> = BTreeMap::new();
        for (id, ms) in down {
            if let Some(advice) = advice_for(id, view) {
                items.entry(advice).or_default().push((self.store_item(id), ms));
            }
        }
        items
            .into_iter()
            .filter_map(|(advice, items)| problem_of(advice.code, Severity::Warning, items, advice.remedy))
            .collect()
    }

    /// How to bring back those of these stores whose outage is explained: `check the hung disk of cs1, cs2`.
    pub(super) fn steps_for_running(&self, down: &BTreeSet<StoreId>, view: &LeaderView) -> Vec<String> {
        let mut servers: BTreeMap<&str, BTreeSet<_>> = BTreeMap::new();
        for id in down.iter().filter(|id| !self.stores.is_declared_lost(**id)) {
            if let Some((advice, store)) = advice_for(*id, view).zip(self.stores.get(id)) {
                servers.entry(advice.step).or_default().insert(store.server);
            }
        }
        servers.into_iter().map(|(step, servers)| format!("{step} {}", short_list(servers))).collect()
    }

    /// Disks that fail repeatedly. Their stores are opened again each time, so `DISK_FAILED` is too short for
    /// an alert.
    pub(super) fn repeated_disk_errors(&self, view: &LeaderView) -> Option<Finding> {
        let bad = view.disk_error_counts.iter().filter(|(_, (errors, _))| *errors >= DISK_ERRORS_MAX);
        let items = self.with_store_names(bad.map(|(id, (_, ms))| (*id, *ms)));
        let remedy = "Errors of the disk have taken the store out of service several times within a day. The chunkserver's log names them. Check the cable, and the disk with `dmesg` and `smartctl`, and replace it (docs/replace.md).";
        problem_of(ProblemCode::DiskErrors, Severity::Warning, items, remedy)
    }
}
