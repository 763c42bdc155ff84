//! Simulates snapshots. They are taken at any moment, stores learn of them when their leases are renewed, and
//! they are checked at the end.

use super::World;
use super::parts::oracle::AckedWrite;
use common::Time;
use common::wire::client_master::{MasterReply, Mutation};
use master_core::{Command, ExpiryCutoffs};
use std::collections::BTreeMap;

/// A snapshot of the root directory.
#[derive(Clone, Debug)]
pub(super) struct SnapshotRecord {
    pub(super) number: u64,
    name: Vec<u8>,
    /// When the snapshot was requested.
    pub(super) requested_at: Time,
    /// When all stores knew of the snapshot, and the client got the answer.
    pub(super) finished_at: Option<Time>,
}

impl World {
    /// Takes a snapshot of the root directory. Does nothing if the masters have no leader.
    pub(super) fn take_snapshot(&mut self) {
        if !self.masters.has_leader(self.now) {
            return;
        }
        let name = format!("s{}", self.masters.state.history().last_snapshot() + 1).into_bytes();
        let mutation = Mutation::Snapshot { path: b"/".to_vec(), name: name.clone() };
        let MasterReply::Snapshots(list) = self.mutate(mutation) else { panic!("no snapshot") };
        let number = list[0].number;
        self.snapshots.push(SnapshotRecord { number, name, requested_at: self.now, finished_at: None });
    }

    /// Deletes the oldest snapshot. Does nothing if the masters have no leader.
    pub(super) fn delete_snapshot(&mut self) {
        if self.masters.has_leader(self.now) && !self.snapshots.is_empty() {
            let name = self.snapshots.remove(0).name;
            let deleted = self.mutate(Mutation::DeleteSnapshot { path: b"/".to_vec(), name });
            assert_eq!(deleted, MasterReply::Done);
        }
    }

    /// Records which snapshots all stores know by now.
    pub(super) fn finish_snapshots(&mut self) {
        let now = self.now;
        let masters = &self.masters;
        for taken in self.snapshots.iter_mut().filter(|taken| taken.finished_at.is_none()) {
            if masters.leader.leases.all_know_snapshot(&masters.state, taken.number) {
                taken.finished_at = Some(now);
                self.trace.push(format!("{} snapshot {} is taken", now.0, taken.number));
            }
        }
    }

    /// Checks that each snapshot contains everything that was acknowledged before it was requested, and
    /// nothing that was begun after it was taken. If it contains a write, it must also contain all earlier
    /// writes of the same client.
    pub fn check_snapshots(&mut self) {
        for taken in self.snapshots.clone() {
            let mut upto = BTreeMap::new();
            for handle in self.handles.clone() {
                let left = self.truncations.length_in_file(handle, taken.requested_at);
                if left == 0 {
                    continue;
                }
                let fork = self.masters.state.history().chunk_as_of(taken.number, handle);
                if self.masters.is_lost(fork) {
                    continue;
                }
                let bytes = self.read_replicas(fork, left);
                let serials = self
                    .oracle
                    .serials_matching(handle, &bytes, left, &self.uncertain_ranges(handle))
                    .unwrap_or_else(|| {
                        panic!("snapshot {}: {handle} never had these {} bytes", taken.number, bytes.len())
                    });
                upto.insert(handle, serials);
            }

            // Writes beyond the end of a truncated file may be in the snapshot or not.
            let within = |a: &AckedWrite| a.serial <= upto[&a.handle].last;
            let surely = |a: &AckedWrite| a.serial <= upto[&a.handle].first;
            for a in self.oracle.acked().iter().filter(|a| upto.contains_key(&a.handle)) {
                let what = format!("snapshot {} and the write {} of {}", taken.number, a.serial, a.handle);
                if a.acked_at < taken.requested_at {
                    assert!(within(a), "{what}: it was acknowledged before the request, and is missing");
                }
                if a.known_snapshot >= taken.number || taken.finished_at.is_some_and(|told| a.begun_at > told)
                {
                    assert!(!surely(a), "{what}: it was begun after the snapshot, and is included");
                }
                let same = self
                    .oracle
                    .acked()
                    .iter()
                    .filter(|b| b.writer_index == a.writer_index && b.acked_at < a.begun_at);
                let mut before = same.filter(|b| upto.contains_key(&b.handle));
                assert!(
                    !surely(a) || before.all(within),
                    "{what}: it is included, but an earlier write of its client is not"
                );
            }
        }
    }

    /// Deletes unused data at the masters, in steps.
    pub(super) fn expire_unused(&mut self) {
        self.apply(Command::Expire { before: ExpiryCutoffs::default(), budget: 1000 });
    }

    /// Deletes all snapshots, and checks that the stores also delete the chunks that only snapshots needed.
    pub fn delete_snapshots(&mut self) {
        while !self.snapshots.is_empty() {
            self.delete_snapshot();
        }
        self.expire_unused();
        let live = self.handles.iter().filter(|h| !self.truncations.is_truncated_away(**h, self.now)).count()
            + self.clones.chunks().len();
        let live = (live + self.puts.chunks().len()) as u64;
        // Stop the readers by hiding the acknowledged writes. A store without tombstones keeps a placeholder
        // for each read of a deleted chunk until the masters reply, so with late replies its chunk count
        // would never drop.
        let acked = self.oracle.hide_acked();
        self.run_until("chunks of deleted snapshots stay", |world| {
            let mut there = world.servers.iter().filter(|s| !s.lost);
            there.all(|s| s.node.as_ref().is_some_and(|n| n.stats().chunks <= live))
                || world.plan.options.may_keep_strips()
        });
        self.oracle.restore_acked(acked);
    }
}
