//! How the records of a mirror change on its two sides.
//!
//! | Step | The source | The copy |
//! |---|---|---|
//! | A transfer is prepared | Holds its goal | |
//! | It begins | | Becomes `Copy`, and holds the base |
//! | It ends | | Holds the goal as `latest` |
//! | It is confirmed | Becomes `Source`, holds the goal as `latest`, deletes older snapshots | Then deletes older snapshots |
//!
//! So after a crash at any point, both sides have a snapshot in common.

use crate::error::{Result, refused, require};
use bincode::{Decode, Encode};
use common::limits::NAME_BYTES_MAX;
use common::wire::client_master::snapshots::{
    DirectorySnapshots, Mirror, MirrorEvent, MirrorRole, MirrorState, SiteId, SnapshotId,
};

const UNFINISHED: &str = "a rollback or a transfer into it has not ended; if that was interrupted, type its command \
                          again, or undo it by `cairn snapshot rollback` to the snapshot from before it";

/// The other side of a mirror.
#[derive(Clone, Debug, Encode, Decode)]
pub struct Peer {
    pub site: SiteId,
    pub name: String,
    /// `None` for a single round, which leaves the period as it is.
    pub period_ms: Option<u64>,
}

/// The record of the mirror with a peer, and the event if it is new. Then it has this role.
fn record<'a>(
    state: &'a mut MirrorState,
    peer: &Peer,
    role: MirrorRole,
) -> (&'a mut Mirror, Option<MirrorEvent>) {
    state
        .mirrors
        .retain(|mirror| mirror.peer != SiteId::UNREACHED || mirror.peer_name != recorded_name(&peer.name));

    let known = state.mirrors.iter().position(|mirror| mirror.peer == peer.site);
    let index = known.unwrap_or(state.mirrors.len());
    if known.is_none() {
        let peer = peer.site;
        let peer_name = String::new();
        state.mirrors.push(Mirror {
            role,
            peer,
            peer_name,
            period_ms: 0,
            latest: None,
            goal: None,
            since_ns: 0,
        });
    }

    let mirror = &mut state.mirrors[index];
    mirror.peer_name = recorded_name(&peer.name).into();
    mirror.period_ms = peer.period_ms.unwrap_or(mirror.period_ms);
    (mirror, known.is_none().then_some(MirrorEvent::Began))
}

fn recorded_name(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES_MAX)]
}

/// Records the period of a process whose rounds fail, so that health warns.
pub fn record_period(
    state: &mut MirrorState,
    role: MirrorRole,
    name: &str,
    period_ms: u64,
) -> Option<MirrorEvent> {
    let is_meant = |mirror: &&mut Mirror| match (role, mirror.role) {
        (MirrorRole::Copy, _) | (_, MirrorRole::Copy) => role == mirror.role,
        _ => mirror.peer_name == recorded_name(name),
    };
    if let Some(mirror) = state.mirrors.iter_mut().find(is_meant) {
        mirror.period_ms = period_ms;
        return None;
    }
    let is_free = if role == MirrorRole::Copy { state.mirrors.is_empty() } else { !state.is_copy() };
    let peer = Peer { site: SiteId::UNREACHED, name: name.into(), period_ms: Some(period_ms) };
    if is_free { record(state, &peer, role).1 } else { None }
}

pub fn require_source(state: &MirrorState) -> Result<()> {
    require!(
        !state.is_copy(),
        "it is the copy of a mirror, so the sides may be exchanged: the source comes first. Only to switch over to \
         this site, type `cairn mirror promote` for it"
    );
    require!(state.transfer.is_none(), refused(UNFINISHED));
    Ok(())
}

/// Records at the source that the copy has `received`, and gets `goal` next. Without a goal, a transfer is
/// confirmed.
pub fn record_at_source(
    all: &mut DirectorySnapshots,
    peer: &Peer,
    received: Option<SnapshotId>,
    goal: Option<SnapshotId>,
) -> Result<Option<MirrorEvent>> {
    require_source(&all.state)?;
    let find = |identity| {
        all.identified(identity).ok_or_else(|| refused("a snapshot of the transfer was deleted; try again"))
    };
    let received = received.map(find).transpose()?;
    let goal = goal.map(find).transpose()?.map(|goal| goal.number);
    // A second process of the same mirror may have been faster.
    let known = all.state.mirrors.iter().find(|mirror| mirror.peer == peer.site);
    let known = known.and_then(|mirror| all.numbered(mirror.latest?));
    let latest = known.into_iter().chain(received).map(|snapshot| snapshot.number).max();
    let (mirror, event) = record(&mut all.state, peer, MirrorRole::Source);
    mirror.latest = latest;
    mirror.goal = goal.or(mirror.goal.filter(|goal| Some(*goal) > latest));
    if goal.is_none() {
        mirror.role = MirrorRole::Source;
    }
    Ok(event)
}

/// Records that a directory is the copy of this peer, and of no other. Its last complete copy stays held.
pub fn record_at_copy(state: &mut MirrorState, peer: &Peer, base: Option<u64>) -> Option<MirrorEvent> {
    state.mirrors.retain(|mirror| mirror.role != MirrorRole::Copy || mirror.peer == peer.site);
    let (mirror, event) = record(state, peer, MirrorRole::Copy);
    let has_turned = mirror.role != MirrorRole::Copy;
    let latest = mirror.latest.filter(|_| !has_turned).or(base);
    mirror.role = MirrorRole::Copy;
    mirror.latest = latest;
    mirror.goal = None;
    event.or(has_turned.then_some(MirrorEvent::Began))
}

/// Ends the role of a copy. Returns the number of its last complete snapshot.
pub fn record_promotion(all: &mut DirectorySnapshots) -> Result<Option<u64>> {
    let mirrors = &all.state.mirrors;
    let transfer = all.state.transfer;
    let with_role = |role| mirrors.iter().rposition(|mirror| mirror.role == role);
    let Some(index) = with_role(MirrorRole::Copy).or(with_role(MirrorRole::Promoted)) else {
        return Ok(transfer
            .ok_or_else(|| {
                refused("it is not the copy of a mirror; `cairn mirror status` lists the mirrors")
            })?
            .base);
    };
    let Mirror { role, latest, .. } = mirrors[index];
    // After a promotion, a rollback to another snapshot is that of a user.
    require!(
        role == MirrorRole::Copy || transfer.is_none_or(|transfer| transfer.base == latest),
        refused(UNFINISHED)
    );
    let latest = latest.filter(|number| all.numbered(*number).is_some()).or(transfer.and_then(|it| it.base));
    let mirror = &mut all.state.mirrors[index];
    mirror.role = MirrorRole::Promoted;
    mirror.period_ms = 0;
    mirror.latest = latest;
    Ok(latest)
}

/// The names of a mirror's own snapshots that are older than `newest`, and that nothing needs.
pub fn outdated<'a>(
    all: &'a DirectorySnapshots,
    prefix: &'a str,
    newest: SnapshotId,
    spared: Option<SnapshotId>,
) -> impl Iterator<Item = &'a [u8]> {
    let older = &all.snapshots[..all.snapshots.iter().position(|it| it.identity == newest).unwrap_or(0)];
    let own = older.iter().filter(|snapshot| snapshot.name.starts_with(prefix.as_bytes()));
    own.filter(move |it| it.holds.is_empty() && Some(it.identity) != spared)
        .map(|snapshot| &snapshot.name[..])
}
