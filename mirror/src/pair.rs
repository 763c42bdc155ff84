//! The two sides of a mirror: a round that brings the copy up to date, and a comparison.

use crate::decisions::order::{children_first, is_within};
use crate::decisions::roles::Peer;
use crate::decisions::start::{
    diverged_notice, is_diverged, is_interruption, lost_history, names_diverged_snapshot, next_transfer,
    refuse_if_promoted,
};
use crate::directory::Tell;
use crate::error::{At, Error, FrameError, Result, refused, require};
use crate::receive::{ReceiveOptions, Received};
use crate::record::ResumePoint;
use crate::sites::{Description, NEEDS_NO_CHECK, Request, Site};
use crate::stream::Progress;
use common::wire::client_master::snapshots::{SnapshotDetails, SnapshotId};
use futures::{TryStreamExt, future};
use std::cmp::Ordering;

/// How often a verification looks for the latest snapshot, while a mirror deletes the one that it has found.
const HOLD_ATTEMPTS: usize = 5;

/// After an error, a pair can only be closed.
pub struct Pair {
    pub source: Site,
    pub copy: Site,
    pub tell: Tell,
}

pub struct Round {
    pub received: Received,
    /// Whether the round has ended an earlier transfer, so that the copy may still be old.
    pub was_resumed: bool,
}

/// How a name differs between the two sides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mismatch {
    OnlyAtSource,
    OnlyAtCopy,
    Attributes,
    Data,
}

pub struct Verified {
    pub snapshot: Vec<u8>,
    /// The number of names that were compared.
    pub names: u64,
}

/// Whether a side has refused because of its state or the caller's rights.
fn is_lasting_refusal(error: &Error) -> bool {
    error.code() == Some(client::Code::NoRight) || matches!(error.reason(), Error::Refused(_))
}

impl Pair {
    /// Ends an unfinished transfer, or else takes a snapshot and sends it. Health warns on both sides if three
    /// times `period_ms` pass without a newer copy.
    pub async fn round(
        &mut self,
        period_ms: Option<u64>,
        discards_changes: bool,
        progress: &Progress,
    ) -> Result<Round> {
        let source = self.source.open(false).await?;
        // A directory is not made where it would be refused.
        self.refuse_overlap(self.copy.cluster() == Some(source.site.cluster))?;
        // A mirror with a period keeps its new directory, so that health can warn of it.
        let is_tentative = period_ms.is_none() && self.copy.is_missing().await;
        let mut copy = self.copy.open(true).await?;
        self.refuse_overlap(copy.site.cluster == source.site.cluster)?;
        require!(source.site != copy.site, "the two sides are the same directory");
        let copy_name = self.copy.name().to_owned();
        refuse_if_promoted(&copy.all, source.site).at(|| &copy_name)?;

        if copy.all.state.transfer.is_some() {
            copy = self.check_interruption(discards_changes).await?;
            // The notice of the interrupted round may have been lost with its link.
            for kept in copy.all.snapshots.iter().filter(|it| discards_changes && is_diverged(&it.name)) {
                (self.tell)(&diverged_notice(&kept.name));
            }
        }
        let (base, resumed) = next_transfer(&source.all, &copy.all);
        tracing::debug!(source = %source.site, copy = %copy.site, ?base, ?resumed, "beginning a round");
        let begins_anew = base.is_none() && copy.all.state.transfer.is_none_or(|it| it.base.is_some());
        // A first round that is refused leaves nothing at the source.
        if begins_anew
            && !discards_changes
            && let Err(error) = self.copy.ask(Request::RequireEmpty).await
        {
            return lost_history(&copy.all).map_or(Err(error), |lost| Err(lost).at(|| copy_name));
        }

        let peer = Peer { site: copy.site, name: copy_name.clone(), period_ms };
        let prepare = Request::Prepare { peer: peer.clone(), base, goal: resumed.map(|point| point.goal) };
        let prepared = self.source.ask(prepare).await;
        if is_tentative && prepared.as_ref().is_err_and(is_lasting_refusal) {
            self.copy.remove_new_directory().await;
        }

        let Description { all, .. } = prepared?;
        let mirror = all.state.mirrors.iter().find(|mirror| mirror.peer == copy.site);
        let goal = mirror
            .and_then(|mirror| all.numbered(mirror.goal?))
            .ok_or_else(|| refused("another process runs this mirror"))?;
        let from = resumed.unwrap_or(ResumePoint { base, goal: goal.identity, position: Default::default() });

        if begins_anew && discards_changes {
            self.require_readable(from.goal).await?;
        }

        let source_peer = Peer { site: source.site, name: self.source.name().into(), period_ms };
        let stream = self.source.send(from).await?.counted(progress);
        let header = &stream.header;
        let is_wanted = (header.source, header.base, header.goal) == (source.site, from.base, from.goal)
            && (resumed.is_some()
                || header.goal_name.starts_with(source.site.snapshot_prefix(copy.site).as_bytes()));
        require!(is_wanted, "{} sends another stream than it was asked for", source_peer.name);
        let options = ReceiveOptions { discards_changes, peer: Some(source_peer) };
        let received = self.copy.receive(stream, options).await.at(|| &copy_name)?;
        if let Some(name) = received.diverged.as_ref().filter(|_| self.copy.is_remote()) {
            (self.tell)(&diverged_notice(name));
        }
        tracing::debug!("confirming the round, and deleting the older snapshots");

        self.source.ask(Request::Confirm { peer, snapshot: from.goal }).await?;
        self.copy.ask(Request::Prune { peer: source.site, snapshot: from.goal }).await?;
        Ok(Round { received, was_resumed: resumed.is_some() })
    }

    /// `discards_changes` promises to keep the changes of others. A copy of version 0.5 can rule them out only if
    /// its snapshot of the interruption passes this check.
    async fn check_interruption(&mut self, discards_changes: bool) -> Result<Description> {
        let mut copy = self.copy.ask(Request::CheckInterruption { discards_changes }).await?;
        let has_snapshot = copy.all.snapshots.iter().any(|it| is_interruption(&it.name));
        if let Some(transfer) = &mut copy.all.state.transfer {
            transfer.is_disturbed |= discards_changes && !has_snapshot && transfer.receiver != NEEDS_NO_CHECK;
        }
        Ok(copy)
    }

    /// Has the source read a whole snapshot, before the copy is emptied for it.
    async fn require_readable(&mut self, snapshot: SnapshotId) -> Result<()> {
        tracing::debug!("reading the source, since the copy will be emptied");
        let read = self.source.manifest(snapshot).await?.try_for_each(|_| future::ok(())).await;
        read.at(|| "the copy is unchanged, since the source cannot be read")
    }

    fn refuse_overlap(&self, is_one_cluster: bool) -> Result<()> {
        let [a, b] =
            [&self.source, &self.copy].map(|site| site.path().strip_prefix(b"/").unwrap_or(site.path()));
        let overlap = is_one_cluster && (is_within(a, b) || is_within(b, a));
        require!(!overlap, "in one cluster, neither directory of a mirror may lie within the other");
        Ok(())
    }

    /// Compares the latest snapshot that both sides have, and reports each name that differs.
    pub async fn verify(&mut self, report: &mut dyn FnMut(&[u8], Mismatch)) -> Result<Verified> {
        let SnapshotDetails { identity, name, .. } = self.hold_latest().await?;
        let names = self.compare(identity, report).await?;
        self.hold(identity, false).await?;
        Ok(Verified { snapshot: name, names })
    }

    async fn hold_latest(&mut self) -> Result<SnapshotDetails> {
        for _ in 0..HOLD_ATTEMPTS {
            let copy = self.copy.open(false).await?.all;
            let source = self.source.open(false).await?.all;
            if let Some(latest) =
                copy.snapshots.into_iter().rfind(|it| source.identified(it.identity).is_some())
            {
                if self.hold(latest.identity, true).await? {
                    return Ok(latest);
                }
                self.hold(latest.identity, false).await?;
            }
        }
        Err(refused(format!(
            "{} and {} have no snapshot in common; run `cairn mirror` first, or mount both and use `diff -r`",
            self.source.name(),
            self.copy.name()
        )))
    }

    /// Begins or ends the hold of a snapshot on both sides. Returns whether both have it.
    async fn hold(&mut self, snapshot: SnapshotId, is_running: bool) -> Result<bool> {
        let request = || Request::Verify { snapshot, is_running };
        let (source, copy) = tokio::try_join!(self.source.ask(request()), self.copy.ask(request()))?;
        Ok([source, copy].iter().all(|side| side.all.identified(snapshot).is_some()))
    }

    async fn compare(
        &mut self,
        snapshot: SnapshotId,
        report: &mut dyn FnMut(&[u8], Mismatch),
    ) -> Result<u64> {
        let mut source = self.source.manifest(snapshot).await?;
        let mut copy = self.copy.manifest(snapshot).await?;
        let mut at_source = source.try_next().await?;
        let mut at_copy = copy.try_next().await?;

        let mut names = 0;
        loop {
            let order = match (&at_source, &at_copy) {
                (Some(a), Some(b)) => children_first(&a.path, &b.path),
                (a, b) => a.is_none().cmp(&b.is_none()),
            };
            match (order, &at_source, &at_copy) {
                (_, None, None) => return Ok(names),
                (Ordering::Less, Some(a), _) => report(&a.path, Mismatch::OnlyAtSource),
                (Ordering::Greater, _, Some(b)) => report(&b.path, Mismatch::OnlyAtCopy),
                (_, Some(a), Some(b)) if a.data != b.data => report(&a.path, Mismatch::Data),
                (_, Some(a), Some(b)) if a.attributes != b.attributes => {
                    report(&a.path, Mismatch::Attributes)
                }
                _ => {}
            }

            names += 1;
            if order.is_le() {
                at_source = source.try_next().await?;
            }
            if order.is_ge() {
                at_copy = copy.try_next().await?;
            }
        }
    }

    /// Disconnects, and passes on a result. If a connection has broken, the error says why.
    pub async fn close<T>(self, result: Result<T>) -> Result<T> {
        let (source, copy) = tokio::join!(self.source.close(), self.copy.close());
        let said = Vec::from_iter(source.into_iter().chain(copy)).join("; ");
        result.map_err(|error| match error.reason() {
            Error::Frame(FrameError::Foreign(first)) => Error::Remote(format!(
                "the other host prints \"{}...\" before `cairn mirror serve` answers; its login shell must print \
                 nothing without a terminal, so look into .bashrc and the like",
                first.escape_ascii()
            )),
            Error::Frame(_) if !said.is_empty() => Error::Remote(said),
            _ if names_diverged_snapshot(&said) => Error::Remote(format!("{error}; {said}")),
            _ => error,
        })
    }
}
