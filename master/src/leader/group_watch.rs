//! Which masters make progress, and when this one last had contact with a majority. `master_core::members`
//! decides both; this passes it the clocks and Raft's metrics.

use super::Leader;
use crate::raft::network::SinceBoot;
use common::Time;
use common::wire::client_master::{MajorityContact, MasterVitals};
use master_core::members::{ContactWatch, Moment, ProgressWatch, Replication};
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

pub struct GroupWatch {
    boot_id: Option<u128>,
    /// Borrow Raft's metrics first if both are needed.
    pub(super) progress: Mutex<ProgressWatch>,
    contact: Mutex<ContactWatch>,
}

impl GroupWatch {
    /// `saved` is the last contact with a majority before this process started.
    pub fn new(saved: Option<Moment>, time_scale: u64) -> GroupWatch {
        GroupWatch {
            boot_id: common_net::boot_id(),
            progress: Mutex::new(ProgressWatch::new(time_scale)),
            contact: Mutex::new(ContactWatch::new(SinceBoot::now().time(), saved, time_scale)),
        }
    }

    /// The processes of these masters have just answered.
    pub fn on_probes(&self, answering: BTreeSet<u64>) {
        self.progress.lock().on_probes(SinceBoot::now().time(), answering);
    }

    pub fn last_contact(&self) -> Option<Moment> {
        self.contact.lock().last_contact()
    }

    /// The gap that `Leader::gap_to_judge` has returned was no outage, or is recorded.
    pub fn on_judged(&self, end: Time) {
        self.contact.lock().on_judged(end);
    }
}

impl Leader {
    fn moment(&self) -> Moment {
        Moment {
            boot_id: self.group.boot_id,
            since_boot_ns: SinceBoot::now().time().0,
            wall_ns: self.wall_ns(),
        }
    }

    /// Samples the progress of the masters and this master's contact. Every master calls this periodically.
    pub fn observe_group(&self) {
        self.observe_progress();
        // After a reboot, the length of a gap depends on the time of day on which the masters agree.
        if self.clock.is_set() && self.leads_working_majority() {
            self.on_majority_contact();
        }
        let now = self.moment();
        let loss = self.group.contact.lock().take_loss(now);
        if let Some(silence) = loss {
            tracing::warn!(
                since_s = silence.ms_up() / 1000,
                "this master has lost the majority: it reaches no leader that most masters follow; `cairn admin health` says what to do"
            );
        }
    }

    fn observe_progress(&self) {
        let Some(members) = self.members() else { return };
        let unfit = members.all.keys().copied().filter(|id| !members.all[id].has_caught_up());
        self.followers.set_unfit(unfit.collect());

        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let Some(replication) = &metrics.replication else { return };
        let mut logs = BTreeMap::new();
        for (id, member) in &members.all {
            if let Some(log_id) = replication.get(id) {
                let matched = log_id.as_ref().map_or(0, |log_id| log_id.index);
                logs.insert(*id, Replication { is_live: member.live, matched });
            }
        }
        let last = metrics.last_log_index.unwrap_or(0);
        self.group.progress.lock().observe(SinceBoot::now().time(), metrics.current_term, last, &logs);
    }

    /// Whether this master leads, and can commit. Masters that cannot take entries still vote and answer.
    pub fn leads_working_majority(&self) -> bool {
        let applied = self.raft.metrics().borrow_watched().last_applied;
        applied.is_some_and(|id| Some(id.leader_id.term) == self.leading_term())
            && self.members().is_some_and(|members| members.has_working_majority())
    }

    /// This master leads a working majority, or has just reached one that does.
    pub fn on_majority_contact(&self) {
        let now = self.moment();
        let gap = self.group.contact.lock().on_contact(now);
        if let Some(length) = gap {
            tracing::info!(after_s = length.ms_up() / 1000, "this master has regained the majority");
        }
    }

    pub fn majority_contact(&self) -> Option<MajorityContact> {
        let now = self.moment();
        self.group.contact.lock().report(now)
    }

    /// The end of a gap in this master's contact that may have been an outage, if this master leads.
    pub fn gap_to_judge(&self) -> Option<Time> {
        let now = self.moment();
        let end = self.group.contact.lock().gap_to_judge(now)?;
        self.leads_working_majority().then_some(end)
    }

    /// The answer to `MasterRequest::Vitals`. A client that is limited to a directory learns no host names.
    pub fn vitals(&self, is_limited: bool) -> MasterVitals {
        MasterVitals {
            host: if is_limited { String::new() } else { common_net::host_name() },
            leads_majority: self.leads_working_majority(),
            contact: self.majority_contact(),
        }
    }
}
