//! Lists snapshots, schedules and mirrors, and checks whether they allow a change.

use super::Trees;
use crate::state::history::retention::{DirectoryPlan, is_receiver};
use crate::state::history::snapshots::{Snapshot, SnapshotHead};
use crate::tree::refuse;
use crate::{Answer, ClientScope, page, require};
use common::limits::NAME_BYTES_MAX;
use common::wire::client_master::SnapshotInfo;
use common::wire::client_master::snapshots::{
    DirectorySchedule, DirectorySnapshots, Interval, MIRRORS_MAX, MirrorState, MirrorStatus, Schedule,
    SnapshotDetails, SnapshotId,
};
use common::{ClientId, ClusterId, Code, Feature, FileId, Refusal};
use std::collections::BTreeMap;

impl Trees<'_> {
    /// Refuses to remove a directory with snapshots below it: nobody could find them any more.
    pub(crate) fn refuse_with_snapshots(self, id: FileId, path: &[u8]) -> Answer<()> {
        let within = |snapshot: &Snapshot| self.namespace.tree().encloses(id, snapshot.head.root);
        if self.history.snapshots().values().any(within) { refuse(Code::HasSnapshots, path) } else { Ok(()) }
    }

    /// A page of the snapshots, oldest first. A limited client gets only those within its root.
    pub(crate) fn snapshots_for(
        self,
        by: Option<&ClientScope>,
        after: u64,
        limit: usize,
    ) -> Vec<SnapshotInfo> {
        let rest = self.history.snapshots().range(after.saturating_add(1)..);
        let info = |(number, snapshot): (&u64, &Snapshot)| match by {
            None => Some(self.snapshot_info(*number)),
            // How many chunks only a snapshot needs also depends on files that have left the directory since.
            Some(by) => self.is_within(by.root, snapshot.head.root).then(|| SnapshotInfo {
                chunks: 0,
                bytes: 0,
                ..self.snapshot_info(*number)
            }),
        };
        page(rest.filter_map(info), limit, |s| s.path.len() + s.name.len())
    }

    pub(crate) fn snapshot_info(self, number: u64) -> SnapshotInfo {
        let SnapshotHead { root, name, taken_ns, kept_chunks, kept_bytes, .. } =
            &self.history.snapshots()[&number].head;
        let path = self.namespace.tree().path_of(*root).expect("a directory with snapshots stays");
        let chunks = *kept_chunks;
        let bytes = *kept_bytes;
        SnapshotInfo { number, path, name: name.clone(), taken_ns: *taken_ns, chunks, bytes }
    }

    /// Checks the state that a client wants, and fills in its version and times.
    pub(crate) fn next_mirror_state(
        self,
        directory: FileId,
        wanted: &MirrorState,
        now: i64,
    ) -> Answer<MirrorState> {
        let old = self
            .history
            .retention()
            .plans()
            .get(&directory)
            .map(|plan| plan.state.clone())
            .unwrap_or_default();

        require(old.version == wanted.version, Code::ConditionFailed, "the state of the mirrors")?;
        self.refuse_nested_copies(directory, &old, wanted)?;
        let fits = wanted.mirrors.len() <= MIRRORS_MAX
            && wanted.mirrors.iter().all(|mirror| mirror.peer_name.len() <= NAME_BYTES_MAX);
        require(fits, Code::BadArgument, format_args!("a directory has at most {MIRRORS_MAX} mirrors"))?;
        for number in wanted.held().filter(|number| old.held().all(|held| held != *number)) {
            self.history.require_snapshot_of(directory, number)?;
        }

        let mut state = MirrorState { version: old.version + 1, ..wanted.clone() };
        for mirror in &mut state.mirrors {
            let same = old.mirrors.iter().find(|old| (old.peer, old.latest) == (mirror.peer, mirror.latest));
            mirror.since_ns = same.map_or(now, |old| old.since_ns);
        }
        Ok(state)
    }

    /// The scheduled snapshots that are due at this time, in nanoseconds since 1970.
    pub fn due_snapshots(self, now: i64) -> Vec<(FileId, Interval)> {
        let all = self
            .history
            .retention()
            .plans()
            .keys()
            .flat_map(|directory| Interval::ALL.map(|of| (*directory, of)));
        // If the clock returns to a period, a second snapshot of it would push an older one out.
        let exists = |directory, of: Interval| {
            self.history.retention().marks().iter().any(|(number, marks)| {
                let head = &self.history.snapshots()[number].head;
                marks.interval == Some(of)
                    && head.root == directory
                    && of.number_at(head.taken_ns) == of.number_at(now)
            })
        };
        all.filter(|(directory, of)| self.is_snapshot_due(*directory, *of, now) && !exists(*directory, *of))
            .collect()
    }

    pub(crate) fn is_snapshot_due(self, directory: FileId, interval: Interval, now: i64) -> bool {
        self.history.retention().plans().get(&directory).is_some_and(
            |DirectoryPlan { schedule, last_taken, state }| {
                // During a transfer, a copy is in a state that its source never had.
                let is_receiving = state.transfer.is_some() && state.is_copy();
                schedule.0[interval as usize] > 0
                    && last_taken[interval as usize] != Some(interval.number_at(now))
                    && !is_receiving
                    && self.history.snapshots().has_room()
                    && self.namespace.tree().is_live(directory)
            },
        )
    }

    /// The snapshots of a directory in the cluster with this id, and their holds at the time `now`.
    pub fn snapshots_of(
        self,
        by: Option<&ClientScope>,
        cluster: ClusterId,
        directory: FileId,
        now: i64,
    ) -> Answer<DirectorySnapshots> {
        self.require_visible_directory(by, directory)?;
        let own = self.history.snapshots().iter().filter(|(_, snapshot)| snapshot.head.root == directory);
        let snapshots = own.map(|(&number, snapshot)| {
            let taken_ns = snapshot.head.taken_ns;
            // The time tells apart the snapshots of clusters that were cloned with their id.
            let place = cluster.0 ^ (u64::from(self.step.generation) << 32 | number);
            let derived = SnapshotId(u128::from(place) << 64 | u128::from(taken_ns as u64));
            let identity = self
                .history
                .retention()
                .marks()
                .get(&number)
                .and_then(|marks| marks.identity)
                .unwrap_or(derived);
            let holds = self.history.retention().holds(directory, number, now);
            SnapshotDetails { number, name: snapshot.head.name.clone(), identity, taken_ns, holds }
        });

        let DirectoryPlan { schedule, mut state, .. } =
            self.history.retention().plans().get(&directory).cloned().unwrap_or_default();
        if let Some(transfer) = state.transfer.as_mut().filter(|_| by.is_some()) {
            transfer.receiver = ClientId(0);
        }
        Ok(DirectorySnapshots { snapshots: snapshots.collect(), schedule, state })
    }

    pub(crate) fn require_visible_directory(self, by: Option<&ClientScope>, directory: FileId) -> Answer<()> {
        by.map_or(Ok(()), |by| self.limit_inode(by, directory))?;
        require(self.namespace.tree().inodes().contains_key(&directory), Code::NoSuchFileId, directory)?;
        require(self.namespace.tree().is_directory(directory), Code::NotADirectory, directory)
    }

    /// A page of the schedules that a client may see.
    pub(crate) fn schedules_for(self, by: Option<&ClientScope>, after: FileId) -> Vec<DirectorySchedule> {
        let plans = self.history.retention().plans();
        let is_listed = |at: &FileId| {
            *at > after
                && plans[at].schedule != Schedule::default()
                && by.is_none_or(|by| self.is_within(by.root, *at))
        };
        let directories: Vec<FileId> = plans.keys().copied().filter(is_listed).collect();
        let entry =
            |(directory, path)| DirectorySchedule { directory, path, schedule: plans[&directory].schedule };
        page(self.namespace.tree().paths_of(&directories).map(entry), usize::MAX, |entry| entry.path.len())
    }

    /// All mirrors at the time `now`, without their paths, for which whole directories are searched.
    pub fn mirrors_without_paths(self, now: i64) -> impl Iterator<Item = MirrorStatus> {
        let live = self
            .history
            .retention()
            .plans()
            .iter()
            .filter(|(directory, _)| self.namespace.tree().is_live(**directory));
        live.flat_map(move |(&directory, plan)| {
            plan.state.mirrors.iter().map(move |mirror| {
                let latest =
                    mirror.latest.and_then(|number| self.history.snapshots().get(&number)).map(|it| &it.head);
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

    pub(crate) fn add_paths(self, mirrors: &mut [MirrorStatus]) {
        let directories: Vec<FileId> = mirrors.iter().map(|status| status.directory).collect();
        let paths: BTreeMap<FileId, Vec<u8>> = self.namespace.tree().paths_of(&directories).collect();
        for status in mirrors {
            status.path = paths.get(&status.directory).cloned().unwrap_or_default();
        }
    }

    /// The mirrors that a client may see, as far as they fit into a reply.
    pub fn mirrors(self, by: Option<&ClientScope>, now: i64) -> Vec<MirrorStatus> {
        let is_visible =
            |status: &MirrorStatus| by.is_none_or(|by| self.is_within(by.root, status.directory));
        let mut all: Vec<MirrorStatus> = self.mirrors_without_paths(now).filter(is_visible).collect();
        self.add_paths(&mut all);
        page(all.into_iter(), usize::MAX, |status| status.path.len() + 2 * NAME_BYTES_MAX)
    }

    /// Refuses the snapshot of a mirror's source while a directory above or below it is half rolled back or
    /// restored.
    pub(crate) fn refuse_beside_rollback(self, source: FileId) -> Answer<()> {
        let tree = self.namespace.tree();
        let receiving = self.history.retention().receiving();
        if !self.step.has(Feature::GuardedTransfers) || receiving.contains(&source) {
            return Ok(());
        }

        // The first stream into an empty directory only adds files, and a copy has a transfer most of the
        // time.
        let was_whole = |at| self.history.snapshots().values().any(|snapshot| snapshot.head.root == at);
        let rolls_back = |at| {
            let Some(mirrors @ MirrorState { transfer: Some(transfer), .. }) =
                self.history.retention().mirrors_of(at)
            else {
                return false;
            };
            transfer.goal.is_none() || !mirrors.is_copy() && was_whole(at)
        };

        let overlaps = |at| tree.encloses(source, at) || tree.encloses(at, source);
        let Some(found) = receiving.iter().find(|at| overlaps(**at) && rolls_back(**at)) else {
            return Ok(());
        };
        let path = tree.path_of(*found).unwrap_or_default();
        Err(Refusal::new(Code::ConditionFailed, String::from_utf8_lossy(&path)))
    }

    /// Refuses a new receiver within a copy, and a new copy around one. Each would refuse the other's
    /// changes.
    fn refuse_nested_copies(self, directory: FileId, old: &MirrorState, new: &MirrorState) -> Answer<()> {
        let is_in_the_way = |other: &FileId| {
            let overlaps =
                new.receives() && !old.receives() && self.namespace.tree().encloses(*other, directory)
                    || new.is_copy() && !old.is_copy() && self.namespace.tree().encloses(directory, *other);
            overlaps && self.history.retention().mirrors_of(*other).is_some_and(MirrorState::is_copy)
        };
        let is_nested = self.step.has(Feature::GuardedTransfers)
            && self.history.retention().receiving().iter().any(is_in_the_way);
        crate::require(!is_nested, Code::ReadOnly, "the copy of a mirror lies above or below it")
    }

    /// Checks a `SnapshotChange::Inherit`. Settings are for administrators, so a writer can only pass
    /// them on within the directory of the snapshot, and replaces none.
    pub(crate) fn may_inherit_settings(
        self,
        sender: Option<ClientId>,
        directory: FileId,
        from: FileId,
    ) -> Answer<()> {
        let tree = self.namespace.tree();
        let (number, old) = from.snapshot_and_file();
        let snapshot = self.history.snapshots().get(&number).ok_or(Code::NotFound)?;
        let root = snapshot.head.root;
        let is_rollback =
            self.history.retention().mirrors_of(root).is_some_and(|mirrors| is_receiver(mirrors, sender))
                && !tree.encloses(root, old);
        let is_allowed = (is_rollback || self.step.has(Feature::FaithfulRestores))
            && tree.encloses(root, directory)
            && snapshot.tree.encloses(root, old)
            && !snapshot.tree.inodes().contains_key(&directory);
        require(
            is_allowed,
            Code::NoRight,
            "only a rollback passes on settings, from a removed directory to a new one",
        )
    }
}
