//! What decides how long snapshots stay: holds, schedules and mirrors. Also the identities of snapshots.

use super::require_snapshot_name;
use crate::small_map::SmallMap;
use crate::tree::{or_not_found, require_at};
use crate::{Answer, ClientScope, Metadata, page, require};
use bincode::{Decode, Encode};
use common::limits::{NAME_BYTES_MAX, SNAPSHOTS_MAX};
use common::units::printable;
use common::wire::client_master::MasterReply;
use common::wire::client_master::snapshots::{
    Adoption, DirectorySchedule, DirectorySnapshots, HOLDS_MAX, Interval, MIRRORS_MAX, MirrorState,
    MirrorStatus, Schedule, SnapshotChange, SnapshotDetails, SnapshotId, UNCHECKED_SNAPSHOT,
};
use common::wire::path::inode_path;
use common::{ClientId, ClusterId, Code, FileId};
use imbl::{OrdMap, OrdSet};
use std::collections::BTreeMap;

/// The name under which the snapshots of mirrors and transfers appear to be held.
const MIRROR_HOLD: &str = "mirror";

/// The properties that only some snapshots have.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct SnapshotMarks {
    /// The identity of a received snapshot. That of others is derived.
    identity: Option<SnapshotId>,
    /// Each hold with its end, in nanoseconds since 1970.
    holds: BTreeMap<String, i64>,
    /// Set if a schedule has taken the snapshot, and may delete it.
    interval: Option<Interval>,
}

#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct DirectoryPlan {
    schedule: Schedule,
    /// `Interval::number_at` of the last scheduled snapshot of each interval.
    last_taken: [Option<i64>; 3],
    state: MirrorState,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Retention {
    marks: SmallMap<u64, SnapshotMarks>,
    /// A plan stays as long as its directory, so that `MirrorState::version` never repeats.
    plans: OrdMap<FileId, DirectoryPlan>,
    /// The directories for which `MirrorState::receives` holds.
    receiving: OrdSet<FileId>,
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

    fn set_mirrors(&mut self, directory: FileId, state: MirrorState) {
        if state.receives() {
            self.receiving.insert(directory);
        } else {
            self.receiving.remove(&directory);
        }
        self.plans.entry(directory).or_default().state = state;
    }

    /// Records that another client than the receiver has changed a directory. The new version keeps the receiver
    /// from overwriting that.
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

    fn holds(&self, directory: FileId, number: u64, now: i64) -> Vec<String> {
        let named = self.marks.get(&number).into_iter().flat_map(|marks| &marks.holds);
        let is_mirrored =
            self.plans.get(&directory).is_some_and(|plan| plan.state.held().any(|n| n == number));
        let named = named.filter(|(_, end)| now < **end).map(|(name, _)| name.clone());
        named.chain(is_mirrored.then(|| MIRROR_HOLD.into())).collect()
    }

    fn hold(&mut self, number: u64, name: &str, ms: Option<u32>, now: i64) -> Answer<()> {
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
}

impl Metadata {
    pub(super) fn refuse_if_held(&self, directory: FileId, number: u64, now: i64) -> Answer<()> {
        let holds = self.retention.holds(directory, number, now);
        let name = &self.snapshots[&number].head.name;
        let about = format!("the snapshot {} is held by {}", printable(name), holds.join(", "));
        require(holds.is_empty(), Code::NotForProduction, about)
    }

    pub(crate) fn manage_snapshots(
        &mut self,
        path: &[u8],
        change: &SnapshotChange,
        sender: Option<ClientId>,
        now: i64,
    ) -> Answer<MasterReply> {
        let directory = self.tree.directory_at(path)?;
        require_at(self.tree.is_live(directory), Code::NotFound, path)?;
        let find = |name: &[u8]| or_not_found(self.snapshots.find(directory, name), name);
        match change {
            SnapshotChange::Hold { snapshot, hold, ms } => {
                self.retention.hold(find(snapshot)?, hold, *ms, now)?
            }
            SnapshotChange::Release { snapshot, hold } => {
                let marks = self.retention.marks.get_mut(&find(snapshot)?);
                let was_held = marks.is_some_and(|marks| marks.holds.remove(hold).is_some());
                require(was_held, Code::NoSuchAttribute, hold)?;
            }
            SnapshotChange::DeleteByForce { snapshot } => {
                let number = find(snapshot)?;
                self.remove_snapshot(number);
            }
            SnapshotChange::Schedule(schedule) => {
                let count: usize = schedule.0.into_iter().map(usize::from).sum();
                require(count < SNAPSHOTS_MAX, Code::TooManySnapshots, SNAPSHOTS_MAX)?;
                self.retention.plans.entry(directory).or_default().schedule = *schedule;
            }
            SnapshotChange::Mirrors { state, adoption, event: _ } => {
                let state = self.next_mirror_state(directory, state, now)?;
                adoption.iter().try_for_each(|adoption| self.adopt_snapshot(directory, adoption))?;
                self.retention.set_mirrors(directory, state);
            }
            SnapshotChange::Inherit { from, is_filled } => {
                super::rollbacks::inherit(self, sender, directory, *from, *is_filled)?
            }
        }
        Ok(MasterReply::Done)
    }

    /// Checks the state that a client wants, and fills in its version and times.
    fn next_mirror_state(&self, directory: FileId, wanted: &MirrorState, now: i64) -> Answer<MirrorState> {
        let old = self.retention.plans.get(&directory).map(|plan| plan.state.clone()).unwrap_or_default();
        require(old.version == wanted.version, Code::ConditionFailed, "the state of the mirrors")?;
        super::transfers::refuse_nested_copies(self, directory, &old, wanted)?;
        let fits = wanted.mirrors.len() <= MIRRORS_MAX
            && wanted.mirrors.iter().all(|mirror| mirror.peer_name.len() <= NAME_BYTES_MAX);
        require(fits, Code::BadArgument, format_args!("a directory has at most {MIRRORS_MAX} mirrors"))?;
        for number in wanted.held().filter(|number| old.held().all(|held| held != *number)) {
            self.require_snapshot_of(directory, number)?;
        }
        let mut state = MirrorState { version: old.version + 1, ..wanted.clone() };
        for mirror in &mut state.mirrors {
            let same = old.mirrors.iter().find(|old| (old.peer, old.latest) == (mirror.peer, mirror.latest));
            mirror.since_ns = same.map_or(now, |old| old.since_ns);
        }
        Ok(state)
    }

    pub(super) fn require_snapshot_of(&self, directory: FileId, number: u64) -> Answer<()> {
        let exists = self.snapshots.get(&number).is_some_and(|snapshot| snapshot.head.root == directory);
        require(exists, Code::NotFound, format_args!("snapshot number {number}"))
    }

    fn adopt_snapshot(&mut self, directory: FileId, adoption: &Adoption) -> Answer<()> {
        let Adoption { name, identity, taken_ns, replaces } = adoption;
        require_snapshot_name(name)?;
        let number = or_not_found(self.snapshots.find(directory, UNCHECKED_SNAPSHOT), UNCHECKED_SNAPSHOT)?;
        let mut marks = SnapshotMarks::default();
        if let Some(old) = self.snapshots.find(directory, name) {
            require_at(*replaces && old != number, Code::Exists, name)?;
            marks = self.retention.marks.get(&old).cloned().unwrap_or_default();
            self.remove_snapshot(old);
        }
        self.snapshots.rename(number, name, *taken_ns);
        self.retention.marks.insert(number, SnapshotMarks { identity: Some(*identity), ..marks });
        Ok(())
    }

    /// The scheduled snapshots that are due at this time, in nanoseconds since 1970.
    pub fn due_snapshots(&self, now: i64) -> Vec<(FileId, Interval)> {
        let all = self.retention.plans.keys().flat_map(|directory| Interval::ALL.map(|of| (*directory, of)));
        // If the clock returns to a period, a second snapshot of it would push an older one out.
        let exists = |directory, of: Interval| {
            self.retention.marks.iter().any(|(number, marks)| {
                let head = &self.snapshots[number].head;
                marks.interval == Some(of)
                    && head.root == directory
                    && of.number_at(head.taken_ns) == of.number_at(now)
            })
        };
        all.filter(|(directory, of)| self.is_snapshot_due(*directory, *of, now) && !exists(*directory, *of))
            .collect()
    }

    fn is_snapshot_due(&self, directory: FileId, interval: Interval, now: i64) -> bool {
        self.retention.plans.get(&directory).is_some_and(|DirectoryPlan { schedule, last_taken, state }| {
            // During a transfer, a copy is in a state that its source never had.
            let is_receiving = state.transfer.is_some() && state.is_copy();
            schedule.0[interval as usize] > 0
                && last_taken[interval as usize] != Some(interval.number_at(now))
                && !is_receiving
                && self.snapshots.has_room()
                && self.tree.is_live(directory)
        })
    }

    /// Takes a snapshot if it is still due. Then deletes the surplus ones of its interval that are not held.
    pub(crate) fn take_scheduled_snapshot(
        &mut self,
        directory: FileId,
        interval: Interval,
        name: &[u8],
        now: i64,
    ) {
        if !self.is_snapshot_due(directory, interval, now)
            || self.take_snapshot(&inode_path(directory), name, now).is_err()
        {
            return;
        }
        let number = self.last_snapshot();
        self.retention.marks.insert(number, SnapshotMarks { interval: Some(interval), ..Default::default() });
        let plan = self.retention.plans.get_mut(&directory).expect("it has a schedule");
        plan.last_taken[interval as usize] = Some(interval.number_at(now));
        let kept = plan.schedule.0[interval as usize];
        let scheduled = self.retention.marks.iter().rev().filter(|(number, marks)| {
            marks.interval == Some(interval) && self.snapshots[*number].head.root == directory
        });
        for number in scheduled.skip(kept.into()).map(|(number, _)| *number).collect::<Vec<_>>() {
            if self.retention.holds(directory, number, now).is_empty() {
                self.remove_snapshot(number);
            }
        }
    }

    /// The snapshots of a directory in the cluster with this id, and their holds at the time `now`.
    pub fn snapshots_of(
        &self,
        by: Option<&ClientScope>,
        cluster: ClusterId,
        directory: FileId,
        now: i64,
    ) -> Answer<DirectorySnapshots> {
        self.require_visible_directory(by, directory)?;
        let own = self.snapshots.iter().filter(|(_, snapshot)| snapshot.head.root == directory);
        let snapshots = own.map(|(&number, snapshot)| {
            let taken_ns = snapshot.head.taken_ns;
            // The time tells apart the snapshots of clusters that were cloned with their id.
            let place = cluster.0 ^ (u64::from(self.generation) << 32 | number);
            let derived = SnapshotId(u128::from(place) << 64 | u128::from(taken_ns as u64));
            let identity =
                self.retention.marks.get(&number).and_then(|marks| marks.identity).unwrap_or(derived);
            let holds = self.retention.holds(directory, number, now);
            SnapshotDetails { number, name: snapshot.head.name.clone(), identity, taken_ns, holds }
        });
        let DirectoryPlan { schedule, mut state, .. } =
            self.retention.plans.get(&directory).cloned().unwrap_or_default();
        if let Some(transfer) = state.transfer.as_mut().filter(|_| by.is_some()) {
            transfer.receiver = ClientId(0);
        }
        Ok(DirectorySnapshots { snapshots: snapshots.collect(), schedule, state })
    }

    pub(super) fn require_visible_directory(
        &self,
        by: Option<&ClientScope>,
        directory: FileId,
    ) -> Answer<()> {
        by.map_or(Ok(()), |by| self.limit_inode(by, directory))?;
        require(self.tree.inodes().contains_key(&directory), Code::NoSuchFileId, directory)?;
        require(self.tree.is_directory(directory), Code::NotADirectory, directory)
    }

    /// A page of the schedules that a client may see.
    pub(crate) fn schedules_for(&self, by: Option<&ClientScope>, after: FileId) -> Vec<DirectorySchedule> {
        let plans = &self.retention.plans;
        let is_listed = |at: &FileId| {
            *at > after
                && plans[at].schedule != Schedule::default()
                && by.is_none_or(|by| self.is_within(by.root, *at))
        };
        let directories: Vec<FileId> = plans.keys().copied().filter(is_listed).collect();
        let entry =
            |(directory, path)| DirectorySchedule { directory, path, schedule: plans[&directory].schedule };
        page(self.tree.paths_of(&directories).map(entry), usize::MAX, |entry| entry.path.len())
    }

    /// All mirrors at the time `now`, without their paths, for which whole directories are searched.
    pub fn mirrors_without_paths(&self, now: i64) -> impl Iterator<Item = MirrorStatus> {
        let live = self.retention.plans.iter().filter(|(directory, _)| self.tree.is_live(**directory));
        live.flat_map(move |(&directory, plan)| {
            plan.state.mirrors.iter().map(move |mirror| {
                let latest = mirror.latest.and_then(|number| self.snapshots.get(&number)).map(|it| &it.head);
                // The clock of the source may be ahead.
                let since_ns = latest.map_or(mirror.since_ns, |head| head.taken_ns.min(mirror.since_ns));
                MirrorStatus {
                    directory,
                    path: vec![],
                    mirror: mirror.clone(),
                    latest: latest.map(|head| head.name.clone()),
                    age_ms: now.saturating_sub(since_ns).max(0) as u64 / 1_000_000,
                    is_unfinished: mirror.goal.is_some() || plan.state.transfer.is_some(),
                }
            })
        })
    }

    pub(crate) fn add_paths(&self, mirrors: &mut [MirrorStatus]) {
        let directories: Vec<FileId> = mirrors.iter().map(|status| status.directory).collect();
        let paths: BTreeMap<FileId, Vec<u8>> = self.tree.paths_of(&directories).collect();
        for status in mirrors {
            status.path = paths.get(&status.directory).cloned().unwrap_or_default();
        }
    }

    /// The mirrors that a client may see, as far as they fit into a reply.
    pub fn mirrors(&self, by: Option<&ClientScope>, now: i64) -> Vec<MirrorStatus> {
        let is_visible =
            |status: &MirrorStatus| by.is_none_or(|by| self.is_within(by.root, status.directory));
        let mut all: Vec<MirrorStatus> = self.mirrors_without_paths(now).filter(is_visible).collect();
        self.add_paths(&mut all);
        page(all.into_iter(), usize::MAX, |status| status.path.len() + 2 * NAME_BYTES_MAX)
    }
}
