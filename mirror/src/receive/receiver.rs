//! The one process that may change a directory, and its record of the unfinished transfer.

use super::apply::{OtherStream, apply};
use super::steps::{Disturbed, Target};
use super::{CONCURRENT_CHANGE, interruption, restored_data};
use crate::decisions::start::DIVERGED_PREFIX;
use crate::decisions::tally::Tally;
use crate::directory::{Directory, name_with_time};
use crate::record::{digest, shown};
use crate::send::Versions;
use crate::stream::Stream;
use anyhow::{Context, Result, anyhow, ensure};
use common::wire::client_master::differences::Change;
use common::wire::client_master::snapshots::{
    Adoption, MirrorEvent, MirrorRole, MirrorState, SnapshotChange, SnapshotDetails, StreamPosition,
    UNCHECKED_SNAPSHOT, UnfinishedTransfer,
};
use common::{ClientId, Code};
use futures::TryStreamExt;

const TAKEN_OVER: &str = "another process has taken over, or the copy was promoted";
/// How many paths a message names.
const NAMED_PATHS_MAX: usize = 10;

pub(super) struct Receiver {
    /// The directory, through a client that `fence` stops.
    directory: Directory,
    fence: ClientId,
}

/// The first paths of the changes that are chosen, for a message. `None` if there is none.
pub(super) async fn first_paths(
    mut changes: impl futures::Stream<Item = Result<Change>> + Unpin,
    is_chosen: impl Fn(&Change) -> bool,
) -> Result<Option<String>> {
    let mut paths = vec![];
    while let Some(change) = changes.try_next().await? {
        if is_chosen(&change) && !paths.contains(&shown(&change.path)) {
            if paths.len() == NAMED_PATHS_MAX {
                return Ok(Some(paths.join(", ") + " and more"));
            }
            paths.push(shown(&change.path));
        }
    }
    Ok((!paths.is_empty()).then(|| paths.join(", ")))
}

impl Receiver {
    /// Becomes the receiver of a directory whose last one is stopped, and does `work`. `state` must be the
    /// latest version, and `plan` fills in the record of the transfer.
    pub async fn run<T>(
        directory: &Directory,
        mut state: MirrorState,
        event: Option<MirrorEvent>,
        plan: impl FnOnce(&mut UnfinishedTransfer),
        work: impl AsyncFnOnce(&Receiver) -> Result<T>,
    ) -> Result<T> {
        let (client, fence) = directory.client().revocable()?;
        let position = StreamPosition::default();
        plan(state.transfer.insert(UnfinishedTransfer {
            receiver: fence,
            base: None,
            goal: None,
            position,
            is_disturbed: false,
        }));
        ensure!(directory.try_update(state, None, event).await?, CONCURRENT_CHANGE);
        let receiver = Receiver { directory: directory.through(client.clone()), fence };
        interruption::forget_all(&receiver.directory).await?;
        let mut done = Box::pin(work(&receiver)).await;
        if let Err(error) = &done {
            // If these notes fail, the next attempt finds the same.
            if error.is::<Disturbed>() {
                let _ = receiver.update(|transfer| transfer.is_disturbed = true).await;
            } else if error.is::<OtherStream>() {
                let _ = receiver.update(|transfer| transfer.goal = None).await;
            } else if error.downcast_ref().and_then(client::Error::code) == Some(Code::ClientEnded) {
                done = Err(anyhow!(TAKEN_OVER));
            }
        }
        client.close().await;
        if done.is_err()
            && let Err(error) = interruption::record(directory, fence).await
        {
            tracing::warn!(%error, "cannot record where the transfer has stopped; do not write to the copy, since the next transfer could overwrite that");
        }
        done
    }

    async fn update_state(
        &self,
        adoption: Option<Adoption>,
        event: Option<MirrorEvent>,
        change: impl Fn(&mut MirrorState),
    ) -> Result<()> {
        let updated = self.directory.update(adoption, |all| {
            ensure!(all.state.transfer.is_some_and(|transfer| transfer.receiver == self.fence), TAKEN_OVER);
            change(&mut all.state);
            Ok(event)
        });
        updated.await
    }

    pub async fn update(&self, change: impl Fn(&mut UnfinishedTransfer)) -> Result<()> {
        self.update_state(None, None, |state| state.transfer.iter_mut().for_each(&change)).await
    }

    pub async fn end(&self) -> Result<()> {
        self.directory.drop_snapshot(UNCHECKED_SNAPSHOT).await?;
        self.update_state(None, None, |state| state.transfer = None).await
    }

    /// Applies a stream from a position on, and ends the transfer with its snapshot.
    pub async fn receive(
        &self,
        stream: Stream<'_>,
        base: Option<u64>,
        position: StreamPosition,
    ) -> Result<()> {
        let Stream { header, records } = stream;
        let save = async |position| self.update(|transfer| transfer.position = position).await;
        let tally =
            apply(Target::new(&self.directory, digest(&header.goal)), records, position, save).await?;
        let number = self.take_checked_snapshot(base, tally).await?;
        let adoption = Adoption {
            name: header.goal_name,
            identity: header.goal,
            taken_ns: header.taken_ns,
            replaces: false,
        };
        let end = |state: &mut MirrorState| {
            state.transfer = None;
            let copies = state.mirrors.iter_mut().filter(|mirror| mirror.role == MirrorRole::Copy);
            copies.for_each(|mirror| mirror.latest = Some(number));
        };
        self.update_state(Some(adoption), None, end).await
    }

    /// Keeps the present state in a snapshot, and undoes all changes since `base`. That gives some files new
    /// ids and chunks, which a comparison with the base would show as changes. So with `replaces`, a new
    /// snapshot takes its place. Returns the name of the first snapshot, and the number of the base afterwards.
    pub async fn roll_back(
        &self,
        base: Option<&SnapshotDetails>,
        replaces: bool,
    ) -> Result<(Vec<u8>, Option<u64>)> {
        let name = name_with_time(DIVERGED_PREFIX);
        let diverged = self.directory.take_snapshot(&name).await?;
        self.directory
            .manage(SnapshotChange::Hold { snapshot: name.clone(), hold: "diverged".into(), ms: None })
            .await?;
        self.update_state(None, Some(MirrorEvent::RollsBack), |_| ()).await?;
        let undone = self.undo(diverged, base, replaces).await;
        let number = undone.with_context(|| {
            format!("the rollback has stopped, and the snapshot {} has the state before it", shown(&name))
        })?;
        Ok((name, number))
    }

    async fn undo(
        &self,
        diverged: u64,
        base: Option<&SnapshotDetails>,
        replaces: bool,
    ) -> Result<Option<u64>> {
        let (start, old) = (StreamPosition::default(), base.map(|base| base.number));
        let records = Versions { base: Some(diverged), goal: old }.records(&self.directory, start);
        let tally =
            apply(Target::new(&self.directory, rand::random()), records, start, async |_| Ok(())).await?;
        // The transfer that follows notices what is left in a directory that should be empty.
        let Some(SnapshotDetails { number, name, identity, taken_ns, .. }) = base.cloned() else {
            return Ok(None);
        };
        let new = self.take_checked_snapshot(Some(diverged), tally).await?;
        if !replaces {
            return Ok(old);
        }
        restored_data::require_equal(&self.directory, number, new).await?;
        let renumber = |state: &mut MirrorState| {
            let of_mirrors =
                state.mirrors.iter_mut().flat_map(|mirror| [&mut mirror.latest, &mut mirror.goal]);
            let held = of_mirrors.chain(state.transfer.as_mut().map(|transfer| &mut transfer.base));
            held.filter(|number| **number == old).for_each(|number| *number = Some(new));
        };
        self.update_state(Some(Adoption { name, identity, taken_ns, replaces }), None, renumber).await?;
        Ok(Some(new))
    }

    /// Takes `UNCHECKED_SNAPSHOT`, and checks that it differs from the base by the changes in the tally alone.
    async fn take_checked_snapshot(&self, base: Option<u64>, mut tally: Tally) -> Result<u64> {
        self.directory.drop_snapshot(UNCHECKED_SNAPSHOT).await?;
        let number = self.directory.take_snapshot(UNCHECKED_SNAPSHOT).await?;
        let versions = Versions { base, goal: Some(number) };
        let mut changes = versions.changes(&self.directory);
        while let Some(change) = changes.try_next().await? {
            tally.find(&change);
        }
        if tally.is_balanced() {
            return Ok(number);
        }
        let paths = first_paths(versions.changes(&self.directory), |change| tally.is_suspect(change)).await?;
        self.directory.drop_snapshot(UNCHECKED_SNAPSHOT).await?;
        Err(Disturbed(paths.unwrap_or("a change is missing".into())).into())
    }
}
