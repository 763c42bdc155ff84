//! What decides how long snapshots stay: holds, schedules and mirrors. Also the identities of snapshots.

use super::History;
use crate::small_map::SmallMap;
use crate::{Answer, Journal, Namespace, require};
use bincode::{Decode, Encode};
use common::fence::{WriterIds, fence_covers};
use common::limits::{NAME_BYTES_MAX, SNAPSHOTS_MAX};
use common::units::printable;
use common::wire::client_master::snapshots::{
    HOLDS_MAX, Interval, MirrorState, Schedule, SnapshotId, TRANSFER_SILENCE_MS,
};
use common::{ClientId, Code, FileId};
use imbl::{OrdMap, OrdSet};
use std::collections::BTreeMap;

/// The name under which the snapshots of mirrors and transfers appear to be held.
const MIRROR_HOLD: &str = "mirror";

/// The properties that only some snapshots have.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct SnapshotMarks {
    /// The identity of a received snapshot. That of others is derived.
    pub identity: Option<SnapshotId>,
    /// Each hold with its end, in nanoseconds since 1970.
    pub holds: BTreeMap<String, i64>,
    /// Set if a schedule has taken the snapshot, and may delete it.
    pub interval: Option<Interval>,
}

#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct DirectoryPlan {
    pub schedule: Schedule,
    /// `Interval::number_at` of the last scheduled snapshot of each interval.
    pub last_taken: [Option<i64>; 3],
    pub state: MirrorState,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Retention {
    marks: SmallMap<u64, SnapshotMarks>,
    /// A plan stays as long as its directory, so that `MirrorState::version` never repeats.
    plans: OrdMap<FileId, DirectoryPlan>,
    /// The directories for which `MirrorState::receives` holds.
    receiving: OrdSet<FileId>,
}

pub(crate) fn is_receiver(mirrors: &MirrorState, sender: Option<ClientId>) -> bool {
    mirrors.transfer.zip(sender).is_some_and(|(transfer, sender)| fence_covers(transfer.receiver, sender))
}

impl Retention {
    pub fn marks(&self) -> &SmallMap<u64, SnapshotMarks> {
        &self.marks
    }

    pub fn plans(&self) -> &OrdMap<FileId, DirectoryPlan> {
        &self.plans
    }

    pub fn restore_marks(&mut self, rows: Vec<(u64, SnapshotMarks)>) {
        self.marks.extend(rows);
    }

    pub fn restore_plans(&mut self, rows: Vec<(FileId, DirectoryPlan)>) {
        self.receiving.extend(rows.iter().filter(|(_, plan)| plan.state.receives()).map(|(at, _)| *at));
        self.plans.extend(rows);
    }

    pub fn forget_snapshot(&mut self, number: u64) {
        self.marks.remove(&number);
    }

    pub fn forget_directory(&mut self, directory: FileId) {
        self.plans.remove(&directory);
        self.receiving.remove(&directory);
    }

    pub fn receiving(&self) -> &OrdSet<FileId> {
        &self.receiving
    }

    pub fn mirrors_of(&self, directory: FileId) -> Option<&MirrorState> {
        self.plans.get(&directory).map(|plan| &plan.state)
    }

    /// Whether a client is the receiver of a rollback to a snapshot.
    pub(crate) fn is_rolling_back(&self, sender: ClientId) -> bool {
        self.receiving.iter().filter_map(|at| self.mirrors_of(*at)).any(|mirrors| {
            is_receiver(mirrors, Some(sender))
                && mirrors.transfer.is_some_and(|transfer| transfer.rolls_back_to().is_some())
        })
    }

    pub(crate) fn set_mirrors(&mut self, directory: FileId, state: MirrorState) {
        if state.receives() {
            self.receiving.insert(directory);
        } else {
            self.receiving.remove(&directory);
        }
        self.plans.entry(directory).or_default().state = state;
    }

    /// Records that another client than the receiver has changed a directory. The new version keeps the
    /// receiver from overwriting that.
    pub fn disturb(&mut self, directory: FileId) {
        if let Some(DirectoryPlan { state, .. }) = self.plans.get_mut(&directory)
            && let Some(transfer) = state.transfer.as_mut().filter(|transfer| !transfer.is_disturbed)
        {
            transfer.is_disturbed = true;
            state.version += 1;
        }
    }

    /// A recovery can change the data of snapshots and files. So no snapshot counts as the copy of another
    /// one any more, and no transfer can be resumed.
    pub fn begin_generation(&mut self) {
        let marks = self.marks.iter();
        self.marks = marks
            .map(|(number, marks)| (*number, SnapshotMarks { identity: None, ..marks.clone() }))
            .collect();
        self.forbid_resuming();
    }

    /// Makes the next receiver of each unfinished transfer keep the present state, and begin anew.
    pub fn forbid_resuming(&mut self) {
        for (directory, mut plan) in std::mem::take(&mut self.plans) {
            plan.state.transfer.iter_mut().for_each(|transfer| transfer.goal = None);
            self.plans.insert(directory, plan);
        }
    }

    pub(crate) fn holds(&self, directory: FileId, number: u64, now: i64) -> Vec<String> {
        let named = self.marks.get(&number).into_iter().flat_map(|marks| &marks.holds);
        let is_mirrored =
            self.plans.get(&directory).is_some_and(|plan| plan.state.held().any(|n| n == number));
        let named = named.filter(|(_, end)| now < **end).map(|(name, _)| name.clone());
        named.chain(is_mirrored.then(|| MIRROR_HOLD.into())).collect()
    }

    pub(crate) fn hold(&mut self, number: u64, name: &str, ms: Option<u32>, now: i64) -> Answer<()> {
        let is_name = (1..=NAME_BYTES_MAX).contains(&name.len()) && name != MIRROR_HOLD;
        require(is_name, Code::BadName, "a hold has a name of 1 to 255 bytes, other than `mirror`")?;
        let mut marks = self.marks.get(&number).cloned().unwrap_or_default();
        let end = ms.map_or(i64::MAX, |ms| now.saturating_add(i64::from(ms) * 1_000_000));
        // Only a release ends a hold without a time limit.
        if marks.holds.get(name) != Some(&i64::MAX) {
            marks.holds.insert(name.into(), end);
        }
        marks.holds.retain(|_, end| now < *end);
        let about = format_args!("a snapshot has at most {HOLDS_MAX} holds");
        require(marks.holds.len() <= HOLDS_MAX, Code::BadArgument, about)?;
        self.marks.insert(number, marks);
        Ok(())
    }

    pub(crate) fn release(&mut self, number: u64, hold: &str) -> Answer<()> {
        let marks = self.marks.get_mut(&number);
        let was_held = marks.is_some_and(|marks| marks.holds.remove(hold).is_some());
        require(was_held, Code::NoSuchAttribute, hold)
    }

    pub(crate) fn set_schedule(&mut self, directory: FileId, schedule: &Schedule) -> Answer<()> {
        let count: usize = schedule.0.into_iter().map(usize::from).sum();
        require(count < SNAPSHOTS_MAX, Code::TooManySnapshots, SNAPSHOTS_MAX)?;
        self.plans.entry(directory).or_default().schedule = *schedule;
        Ok(())
    }

    /// Records that a schedule has taken this snapshot.
    pub(crate) fn on_scheduled(&mut self, directory: FileId, number: u64, interval: Interval, now: i64) {
        self.marks.insert(number, SnapshotMarks { interval: Some(interval), ..Default::default() });
        let plan = self.plans.get_mut(&directory).expect("it has a schedule");
        plan.last_taken[interval as usize] = Some(interval.number_at(now));
    }

    pub(crate) fn set_marks(&mut self, number: u64, marks: SnapshotMarks) {
        self.marks.insert(number, marks);
    }
}

impl History {
    pub(crate) fn refuse_if_held(&self, directory: FileId, number: u64, now: i64) -> Answer<()> {
        let holds = self.retention.holds(directory, number, now);
        let name = &self.snapshots[&number].head.name;
        let about = format!("the snapshot {} is held by {}", printable(name), holds.join(", "));
        require(holds.is_empty(), Code::NotForProduction, about)
    }

    pub(crate) fn require_snapshot_of(&self, directory: FileId, number: u64) -> Answer<()> {
        let exists = self.snapshots.get(&number).is_some_and(|snapshot| snapshot.head.root == directory);
        require(exists, Code::NotFound, format_args!("snapshot number {number}"))
    }

    /// The live directories with an unfinished transfer or rollback whose receiver is silent at this log
    /// time.
    pub(crate) fn abandoned_transfers(
        &self,
        namespace: &Namespace,
        journal: &Journal,
        now_ns: u64,
    ) -> Vec<FileId> {
        let is_silent = |fence: ClientId| {
            let mut ids = journal.clients().all().range(WriterIds::of(fence).id(0)..=fence);
            ids.all(|(_, known)| {
                now_ns.saturating_sub(known.last_request_ns) > TRANSFER_SILENCE_MS * 1_000_000
            })
        };
        let is_abandoned = |at: &FileId| {
            let transfer = self.retention.mirrors_of(*at).and_then(|it| it.transfer);
            transfer.is_some_and(|it| is_silent(it.receiver)) && namespace.tree().is_live(*at)
        };
        self.retention.receiving().iter().copied().filter(is_abandoned).collect()
    }
}
