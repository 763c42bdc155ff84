//! The one process that may change a directory, and its record of the unfinished transfer.

use super::apply::apply;
use super::steps::Target;
use crate::decisions::start::{UNDONE_SNAPSHOT, diverged_notice, is_interruption};
use crate::decisions::tally::Tally;
use crate::directory::{Directory, name_with_time};
use crate::error::{Error, Result, require};
use crate::pipeline::with_reminder;
use crate::record::{digest, shown};
use crate::send::Versions;
use crate::stream::Stream;
use common::wire::client_master::differences::Change;
use common::wire::client_master::snapshots::{
    Adoption, DIVERGED_PREFIX, MirrorEvent, MirrorRole, MirrorState, SnapshotChange, StreamPosition,
    TRANSFER_SILENCE_MS, UNCHECKED_SNAPSHOT, UnfinishedTransfer,
};
use common::{ClientId, Code};
use futures::TryStreamExt;
use std::time::Duration;

/// A receiver shows the masters at this interval that it is alive.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(TRANSFER_SILENCE_MS / 4);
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

/// Deletes the snapshots that stopped receivers have taken for their own use.
pub(super) async fn drop_leftovers(directory: &Directory) -> Result<()> {
    for snapshot in directory.snapshots().await?.snapshots {
        if is_interruption(&snapshot.name)
            || [UNCHECKED_SNAPSHOT, UNDONE_SNAPSHOT].contains(&&snapshot.name[..])
        {
            directory.drop_snapshot(&snapshot.name).await?;
        }
    }
    Ok(())
}

fn require_undisturbed(state: &MirrorState) -> Result<()> {
    let is_disturbed = state.transfer.is_some_and(|transfer| transfer.is_disturbed);
    require!(!is_disturbed, Error::Disturbed("the masters have seen a change of another client".into()));
    Ok(())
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
        let (client, fence) = directory.client().admin().revocable()?;
        let position = StreamPosition::default();
        plan(state.transfer.insert(UnfinishedTransfer {
            receiver: fence,
            base: None,
            goal: None,
            position,
            is_disturbed: false,
        }));
        tracing::debug!(base = state.transfer.and_then(|it| it.base), "taking over as the receiver");

        let receiver = Receiver { directory: directory.through(client.clone()), fence };
        let all = async {
            require!(receiver.directory.try_update(state, None, event).await?, Error::ConcurrentChange);
            drop_leftovers(&receiver.directory).await?;
            work(&receiver).await
        };

        let done = match with_reminder(all, HEARTBEAT_INTERVAL, || receiver.send_heartbeat()).await {
            Err(error) => Err(receiver.record_failure(error).await),
            done => done,
        };
        client.close().await;
        done
    }

    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    async fn send_heartbeat(&self) {
        if let Err(error) = self.update(|_| ()).await {
            tracing::debug!(%error, "cannot tell the masters that the receiver is alive");
        }
    }

    /// Keeps the next receiver from continuing a transfer that cannot succeed. Returns the error for the user.
    async fn record_failure(&self, error: Error) -> Error {
        tracing::debug!(%error, "the receiver has failed");
        let recorded = match error.reason() {
            Error::Disturbed(_) => self.update(|transfer| transfer.is_disturbed = true).await,
            Error::OtherStream => self.update(|transfer| transfer.goal = None).await,
            _ if error.code() == Some(Code::ClientEnded) => return Error::TakenOver,
            _ => Ok(()),
        };
        if let Err(why) = recorded {
            self.directory
                .tell(&format!("cannot record why the transfer has failed, so it may fail once more: {why}"));
        }
        error
    }

    pub async fn update_state(
        &self,
        adoption: Option<Adoption>,
        event: Option<MirrorEvent>,
        change: impl Fn(&mut MirrorState) -> Result<()>,
    ) -> Result<()> {
        let updated = self.directory.update(adoption, |all| {
            require!(
                all.state.transfer.is_some_and(|transfer| transfer.receiver == self.fence),
                Error::TakenOver
            );
            change(&mut all.state).map(|()| event)
        });
        updated.await
    }

    pub async fn update(&self, change: impl Fn(&mut UnfinishedTransfer)) -> Result<()> {
        let change = |state: &mut MirrorState| {
            state.transfer.iter_mut().for_each(&change);
            Ok(())
        };
        self.update_state(None, None, change).await
    }

    /// Like `update`, but fails if others have written. The transfer must stop before it overwrites that.
    pub async fn advance(&self, change: impl Fn(&mut UnfinishedTransfer)) -> Result<()> {
        let change = |state: &mut MirrorState| {
            require_undisturbed(state).map(|()| state.transfer.iter_mut().for_each(&change))
        };
        self.update_state(None, None, change).await
    }

    pub async fn end(&self) -> Result<()> {
        self.directory.drop_snapshot(UNCHECKED_SNAPSHOT).await?;
        self.update_state(None, None, |state| require_undisturbed(state).map(|()| state.transfer = None))
            .await
    }

    /// Applies a stream, and ends the transfer with its snapshot. `resumed` is the position of an earlier attempt.
    pub async fn receive(
        &self,
        stream: Stream<'_>,
        base: Option<u64>,
        resumed: Option<StreamPosition>,
    ) -> Result<()> {
        let Stream { header, records } = stream;
        tracing::debug!(snapshot = shown(&header.goal_name), ?resumed, "applying the stream");
        let save = async |position| self.advance(|transfer| transfer.position = position).await;
        let reuses_files = resumed.is_some() && self.directory.is_guarded().await?;
        let target = Target::new(&self.directory, digest(&header.goal), reuses_files).await?;
        let tally = apply(target, records, resumed.unwrap_or_default(), save).await?;

        let number = self.take_checked_snapshot(base, tally).await?;
        let adoption = Adoption {
            name: header.goal_name,
            identity: header.goal,
            taken_ns: header.taken_ns,
            replaces: false,
        };

        let end = |state: &mut MirrorState| {
            require_undisturbed(state)?;
            state.transfer = None;
            let copies = state.mirrors.iter_mut().filter(|mirror| mirror.role == MirrorRole::Copy);
            copies.for_each(|mirror| mirror.latest = Some(number));
            Ok(())
        };
        tracing::debug!(number, "naming the snapshot, which ends the transfer");
        self.update_state(Some(adoption), None, end).await
    }

    /// Takes a held snapshot `diverged-TIME`, and tells the user. Returns its name and its number.
    pub async fn keep_state(&self) -> Result<(Vec<u8>, u64)> {
        let name = name_with_time(DIVERGED_PREFIX);
        let number = self.directory.take_snapshot(&name).await?;
        self.directory.tell(&diverged_notice(&name));
        self.directory
            .manage(SnapshotChange::Hold { snapshot: name.clone(), hold: "diverged".into(), ms: None })
            .await?;
        Ok((name, number))
    }

    /// Takes `UNCHECKED_SNAPSHOT`, and checks that it differs from the base by the changes in the tally alone.
    pub async fn take_checked_snapshot(&self, base: Option<u64>, mut tally: Tally) -> Result<u64> {
        tracing::debug!(base, "comparing the result with the changes that were applied");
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
        Err(Error::Disturbed(paths.unwrap_or("a change is missing".into())))
    }
}
