//! Undoes the changes since a snapshot. That is a transfer from a snapshot of the present state to the older one,
//! in which whole chunks are cloned.

use super::apply::apply;
use super::receiver::{Receiver, first_paths};
use super::restored_data;
use super::steps::Target;
use crate::decisions::start::{Keep, UNDONE_GOAL, UNDONE_SNAPSHOT};
use crate::directory::Directory;
use crate::error::{At, Error, Result, require};
use crate::record::{Record, shown};
use crate::send::{FILES_AHEAD, LIVE, Versions};
use common::Code;
use common::wire::client_master::differences::{Difference, Step, TreeVersion};
use common::wire::client_master::snapshots::{
    Adoption, MirrorEvent, MirrorState, SnapshotDetails, SnapshotId, StreamPosition,
};
use common::wire::path::inode_path;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, future};
use std::time::{Duration, Instant};

const NOT_BEGUN: &str = "the rollback cannot succeed, so it has changed nothing";
/// How long a rollback waits until the stores have freed what it has given up.
const FREEING_TIMEOUT: Duration = Duration::from_secs(60);
const FREEING_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A rollback whose data can be read, and for which there is space.
pub(super) struct Rollback {
    /// `None` stands for an empty directory.
    base: Option<SnapshotDetails>,
    keeps_state: bool,
    /// The data that cannot be cloned.
    copied_bytes: u64,
}

impl Rollback {
    /// Goes through a rollback without changing anything, since that removes names before it reads any data.
    pub async fn prepare(
        directory: &Directory,
        base: Option<SnapshotDetails>,
        keep: Keep,
    ) -> Result<Rollback> {
        let mut rollback = Rollback { base, keeps_state: keep != Keep::Never, copied_bytes: 0 };
        rollback.refuse_inner_snapshots(directory).await.at(|| NOT_BEGUN)?;
        let Some(number) = rollback.number() else { return Ok(rollback) };
        let mut records = Versions { base: Some(LIVE), goal: Some(number) }.records_with_clones(directory);
        while let Some(record) = records.try_next().await.at(|| NOT_BEGUN)? {
            if let Record::Extent(extent) = record {
                rollback.copied_bytes += extent.data_len() as u64;
            }
        }
        let mut room = rollback.check_room(directory, 0).await;
        if keep != Keep::Always && is_full(&room) {
            let lengths = rollback.added_files(directory).map_ok(|(_, length)| length);
            let added_bytes =
                lengths.try_fold(0u64, |sum, more| future::ok(sum.saturating_add(more))).await?;
            rollback.keeps_state = false;
            room = rollback.check_room(directory, added_bytes).await;
        }
        tracing::debug!(rollback.copied_bytes, rollback.keeps_state, "the rollback is checked");
        room.at(|| NOT_BEGUN).map(|()| rollback)
    }

    pub fn keeps_state(&self) -> bool {
        self.keeps_state
    }

    /// The goal of the transfer meanwhile, by which the next receiver knows whether to keep the state.
    pub fn recorded_goal(&self) -> Option<SnapshotId> {
        (!self.keeps_state).then_some(UNDONE_GOAL)
    }

    fn number(&self) -> Option<u64> {
        self.base.as_ref().map(|base| base.number)
    }

    /// A directory with snapshots cannot be removed, and the snapshot of the present state would not keep those.
    async fn refuse_inner_snapshots(&self, directory: &Directory) -> Result<()> {
        let check = |Difference { change, file, .. }| async move {
            require!(
                change.step != (Step::Remove { is_directory: true })
                    || directory.client().admin().snapshots_of(file).await?.snapshots.is_empty(),
                "it would remove {}, which has snapshots (`cairn snapshot list`) that nothing else keeps; if the command is \
                 right, save each to a new file with `cairn send` before `cairn snapshot delete`, which is final",
                shown(&change.path)
            );
            Ok(())
        };
        let all = directory.differences(TreeVersion::Live, self.number().into());
        all.try_for_each_concurrent(FILES_AHEAD, check).await
    }

    async fn check_room(&self, directory: &Directory, freed_bytes: u64) -> Result<()> {
        let Some(number) = self.number() else { return Ok(()) };
        let needed = self.copied_bytes.saturating_sub(freed_bytes);
        Ok(directory.client().admin().check_room_to_roll_back(number, needed).await?)
    }

    /// The files that the base lacks, each with a path for requests and its length.
    fn added_files(&self, directory: &Directory) -> BoxStream<'static, Result<(Vec<u8>, u64)>> {
        let all = directory.differences(self.number().into(), TreeVersion::Live);
        let added = all.try_filter_map(|Difference { change, file, .. }| {
            future::ok(match change.step {
                Step::Inode(inode) if inode.is_new && inode.has_new_data => {
                    Some((inode_path(file), inode.length))
                }
                _ => None,
            })
        });
        added.boxed()
    }

    /// Empties the added files, before a snapshot or the trash can keep their data.
    async fn free_space(&self, directory: &Directory) -> Result<()> {
        let empty = |(path, _): (Vec<u8>, u64)| async move {
            Ok(directory.client().truncate(&path, 0).await.map(drop)?)
        };
        self.added_files(directory).try_for_each_concurrent(FILES_AHEAD, empty).await?;
        let began = Instant::now();
        loop {
            let room = self.check_room(directory, 0).await;
            if !is_full(&room) || began.elapsed() >= FREEING_TIMEOUT {
                return room;
            }
            tokio::time::sleep(FREEING_POLL_INTERVAL).await;
        }
    }

    /// Returns the name of the snapshot that keeps the present state, and the number of the base afterwards.
    /// Some files get new ids and chunks, which a comparison with the base would show as changes. So with
    /// `replaces`, a new snapshot takes its place.
    pub async fn run(&self, receiver: &Receiver, replaces: bool) -> Result<(Option<Vec<u8>>, Option<u64>)> {
        let directory = receiver.directory();
        receiver.update_state(None, Some(MirrorEvent::RollsBack), |_| Ok(())).await?;
        if !self.keeps_state {
            self.free_space(directory).await?;
            let present = directory.take_snapshot(UNDONE_SNAPSHOT).await?;
            let number = self.undo(receiver, present, replaces).await.at(|| "the rollback has stopped")?;
            return directory.drop_snapshot(UNDONE_SNAPSHOT).await.map(|()| (None, number));
        }
        let (name, present) = receiver.keep_state().await?;
        let stopped =
            || format!("the rollback has stopped; `cairn snapshot rollback` to {} undoes it", shown(&name));
        let number = self.undo(receiver, present, replaces).await.at(stopped)?;
        Ok((Some(name), number))
    }

    async fn undo(&self, receiver: &Receiver, present: u64, replaces: bool) -> Result<Option<u64>> {
        let directory = receiver.directory();
        let old = self.number();
        let versions = Versions { base: Some(present), goal: old };
        tracing::debug!(present, ?old, "rolling back");

        let target = Target::of_rollback(directory, old).await?;
        let records = versions.records_with_clones(directory);
        let tally = apply(target, records, StreamPosition::default(), async |_| Ok(())).await?;

        // The transfer that follows notices what is left in a directory that should be empty.
        let Some(SnapshotDetails { number, name, identity, taken_ns, .. }) = self.base.clone() else {
            return Ok(None);
        };
        if let Some(paths) =
            first_paths(versions.changes(directory), |it| it.step == Step::MakeDirectory).await?
        {
            directory.tell(&format!(
                "the rollback has recreated these directories: {paths}; check their quotas and policies, and set their \
                 lifecycle rules, schedules and limited clients again"
            ));
        }

        let new = receiver.take_checked_snapshot(Some(present), tally).await?;
        if !replaces {
            return Ok(old);
        }

        restored_data::require_equal(directory, number, new).await?;
        let renumber = |state: &mut MirrorState| {
            let of_mirrors =
                state.mirrors.iter_mut().flat_map(|mirror| [&mut mirror.latest, &mut mirror.goal]);
            let held = of_mirrors.chain(state.transfer.as_mut().map(|transfer| &mut transfer.base));
            held.filter(|number| **number == old).for_each(|number| *number = Some(new));
            Ok(())
        };
        receiver.update_state(Some(Adoption { name, identity, taken_ns, replaces }), None, renumber).await?;
        Ok(Some(new))
    }
}

fn is_full(room: &Result<()>) -> bool {
    room.as_ref().err().and_then(Error::code) == Some(Code::DiskFull)
}
