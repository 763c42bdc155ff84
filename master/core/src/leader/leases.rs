//! Leases of stores, as the leading master counts them. The masters' state says which store has which lease.
//! When each was last renewed is known only to the leader that has renewed it.

use super::Heartbeat;
use crate::{Answer, Metadata, StoreLiveness};
use common::fence::{EnforcedFences, Fence, fence_covers};
use common::limits::{HEARTBEAT_WAIT_MS, SESSION_MS, WHOLE_TABLE_STORES_MAX};
use common::wire::chunk_master::StoreReply;
use common::{ChunkHandle, Code, Refusal, SessionId, Span, StoreId, Time};
use std::collections::{BTreeMap, BTreeSet};

/// A store with a heartbeat within this time counts as live.
const HEARTBEAT_TIMEOUT: Span = Span::from_ms(600);
/// A store may be late by this much more before a failure report removes its replica. That hardly delays writes, which
/// wait for the end of its lease anyway. The rest of the lease is for the next report and the takeover.
const LATENESS_MAX: Span = Span::from_ms(900);
/// Lateness adds up, or a store could stall writes again and again. It is forgiven at 1/n of the time that passes.
const FORGIVENESS_DIVISOR: u64 = 10;
/// Reports count a store as up without waiting for it if it has missed three heartbeats at most.
const STORE_LIVE_WITHIN: Span = Span::from_ms(900);
/// For this time after a change of leader, or a start of the whole cluster, replicas on stores without a
/// lease are not removed. The stores are probably about to register.
const REGISTRATION_GRACE: Span = Span::from_ms(3000);

/// Identifies the access list that a store enforces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AccessListVersion {
    pub version: u64,
    /// The latest format of access lists that the store supports.
    pub format: u16,
}

/// The contents of a store's last heartbeat.
#[derive(Clone, Debug)]
struct ReportedState {
    session: SessionId,
    /// The latest snapshot that the store knows.
    snapshot: u64,
    /// `None` for older builds, which have no access list.
    access: Option<AccessListVersion>,
    supports_strips: bool,
    /// `None` for older builds, which do not support fences.
    fences: Option<EnforcedFences>,
    /// Whether the store's build needs the whole store table after each change.
    needs_whole_table: bool,
}

/// A store's latest wait for an answer of this leader.
#[derive(Clone, Copy, Debug)]
struct StoreWait {
    session: SessionId,
    received: Time,
    /// For how long the store had been silent before.
    earlier_silence: Span,
    /// From when its silence counts. That lies ahead while it waits.
    silent_since: Time,
}

/// By how much the past silences of a store have exceeded `HEARTBEAT_TIMEOUT`.
#[derive(Clone, Copy, Debug, Default)]
struct Lateness {
    forgiven_at: Time,
}

impl Lateness {
    /// The lateness that is not forgiven yet, with that of one more silence.
    fn with(self, now: Time, silence: Span) -> Span {
        let past = self.forgiven_at.since(now).0 / FORGIVENESS_DIVISOR;
        Span(past + silence.0.saturating_sub(HEARTBEAT_TIMEOUT.0)).min(LATENESS_MAX)
    }

    fn add(&mut self, now: Time, silence: Span) {
        self.forgiven_at = now + Span(self.with(now, silence).0 * FORGIVENESS_DIVISOR);
    }
}

#[derive(Clone, Debug)]
pub struct StoreLeases {
    /// When this master began to lead. All leases count as renewed then.
    term_start: Time,
    /// Whether this leader has examined all leases before.
    has_checked_expiry: bool,
    /// The lease and the time of each store's last heartbeat.
    last_contact: BTreeMap<StoreId, (SessionId, Time)>,
    waits: BTreeMap<StoreId, StoreWait>,
    lateness: BTreeMap<StoreId, Lateness>,
    /// The leases that this leader has found expired, until the log has ended them.
    ending: BTreeSet<(StoreId, SessionId)>,
    reported: BTreeMap<StoreId, ReportedState>,
}

fn stores_with_lease(state: &Metadata) -> impl Iterator<Item = (StoreId, SessionId)> {
    state.storage().all_stores().filter_map(|(id, store)| Some((id, store.session()?)))
}

impl StoreLeases {
    pub(super) fn new(began: Time) -> StoreLeases {
        StoreLeases {
            term_start: began,
            has_checked_expiry: false,
            last_contact: BTreeMap::new(),
            waits: BTreeMap::new(),
            lateness: BTreeMap::new(),
            ending: BTreeSet::new(),
            reported: BTreeMap::new(),
        }
    }

    /// How long this master has led in its term.
    pub fn term_age(&self, now: Time) -> Span {
        now.since(self.term_start)
    }

    /// Clamps a time of last contact to the start of this term, because the previous leader may have had
    /// contact until then.
    pub(super) fn not_before_election(&self, last_contact: Time) -> Time {
        self.term_start.max(last_contact)
    }

    /// Records a message from a store, unless it is a late one from an earlier lease. Returns whether the
    /// store has this lease.
    pub fn on_store_contact(
        &mut self,
        state: &Metadata,
        store: StoreId,
        session: SessionId,
        received: Time,
    ) -> bool {
        let has_lease = state.storage().store(store).is_some_and(|s| s.session() == Some(session));
        if has_lease {
            let received = self.not_before_election(received);
            let last = self.last_contact.entry(store).or_insert((session, received));
            *last = (session, if last.0 == session { last.1.max(received) } else { received });
        }
        has_lease
    }

    /// Records a request that holds up the store's next heartbeat until it is answered. A busy leader must not count
    /// its own delay as the silence of a store.
    pub fn on_store_waiting(&mut self, state: &Metadata, store: StoreId, session: SessionId, received: Time) {
        let is_latest = self.waits.get(&store).is_none_or(|last| last.received <= received);
        if is_latest && state.storage().stores().session_of(store) == Some(session) {
            let earlier_silence = self.silent_for(received, store, session);
            let silent_since = received + Span::from_ms(HEARTBEAT_WAIT_MS);
            self.waits.insert(store, StoreWait { session, received, earlier_silence, silent_since });
        }
    }

    /// Ends the wait that began at `received`, unless the store has given that request up, and sent another.
    pub fn on_store_answered(&mut self, now: Time, store: StoreId, received: Time, reply: &StoreReply) {
        use StoreReply::{Refused, Renewed, RenewedAccess, RenewedSince};
        let Some(wait) = self.waits.get_mut(&store).filter(|wait| wait.received == received) else { return };
        // Otherwise a store that only complains of its disk, or is always refused, would never lose its lease.
        let ends_silence = match reply {
            Renewed(_) | RenewedSince { .. } | RenewedAccess { .. } => true,
            Refused { refusal, .. } => refusal.code.is_of_no_leader(),
            _ => false,
        };
        if ends_silence && wait.earlier_silence > HEARTBEAT_TIMEOUT {
            self.lateness.entry(store).or_default().add(now, wait.earlier_silence);
        }
        let kept = if ends_silence { Span(0) } else { wait.earlier_silence };
        wait.silent_since = Time(now.min(wait.silent_since).0.saturating_sub(kept.0));
    }

    /// Records the snapshot, access list, fences and capabilities that a heartbeat reports.
    pub(super) fn record_reported_state(&mut self, heartbeat: &Heartbeat) {
        let Heartbeat { beat, access, supports_strips: knows_strips, fences, .. } = heartbeat;
        let known = ReportedState {
            session: beat.session,
            snapshot: beat.snapshot,
            access: *access,
            supports_strips: *knows_strips,
            fences: fences.clone(),
            needs_whole_table: heartbeat.table.is_none(),
        };
        self.reported.insert(beat.store, known);
    }

    /// For how long a store could have sent a heartbeat under this lease, and has not.
    pub fn silent_for(&self, now: Time, store: StoreId, session: SessionId) -> Span {
        let since_heartbeat = self.since_heartbeat(now, store, session);
        let wait = self.waits.get(&store).filter(|wait| wait.session == session);
        wait.map_or(since_heartbeat, |wait| now.since(wait.silent_since).min(since_heartbeat))
    }

    /// The time since the last heartbeat that may have renewed this lease.
    fn since_heartbeat(&self, now: Time, store: StoreId, session: SessionId) -> Span {
        let last_contact = self.last_contact.get(&store).filter(|(of, _)| *of == session).map(|(_, at)| *at);
        now.since(last_contact.unwrap_or(self.term_start))
    }

    /// Whether a store can be expected to answer.
    pub fn liveness(&self, now: Time, state: &Metadata, store: StoreId) -> StoreLiveness {
        let session = state.storage().store(store).and_then(|s| s.session());
        let lateness = self.lateness.get(&store).copied().unwrap_or_default();
        match session.map(|session| self.silent_for(now, store, session)) {
            Some(silent) if silent < HEARTBEAT_TIMEOUT => StoreLiveness::Live,
            Some(silent) if lateness.with(now, silent) < LATENESS_MAX => StoreLiveness::Late,
            None if self.term_age(now) <= REGISTRATION_GRACE => StoreLiveness::AwaitingLease,
            _ => StoreLiveness::Unreachable,
        }
    }

    /// The stores that are up, for a question that arrived at `asked`: those with a heartbeat shortly before that, or
    /// later. `None` while another store is silent, but still has its lease. Its link may only be full.
    pub fn live_stores(&self, now: Time, state: &Metadata, asked: Time) -> Option<BTreeSet<StoreId>> {
        // This leader does not know which heartbeats the previous one received.
        let recent = Span(now.since(asked).0 + STORE_LIVE_WITHIN.0).min(self.term_age(now));
        let mut live = BTreeSet::new();
        for (store, session) in stores_with_lease(state) {
            let silent = self.silent_for(now, store, session);
            if silent < recent {
                live.insert(store);
            } else if silent <= Span::from_ms(SESSION_MS) {
                return None;
            }
        }
        Some(live)
    }

    /// The leases that have ended because their stores were silent for too long. No later heartbeat saves them: once
    /// their end is proposed, it can be applied at any time, and then the masters no longer wait for these stores.
    pub fn expired(&mut self, now: Time, state: &Metadata) -> Vec<(StoreId, SessionId)> {
        // A lease that appears after the first check starts now: its store has just registered, and may not
        // have the reply yet.
        let since = if self.has_checked_expiry { now } else { self.term_start };
        for (store, session) in stores_with_lease(state) {
            if self.last_contact.get(&store).is_none_or(|(of, _)| *of != session) {
                self.last_contact.insert(store, (session, since));
            }
        }
        self.has_checked_expiry = true;
        let is_over = |&(store, session): &(StoreId, SessionId)| {
            self.is_ending(store, session) || self.silent_for(now, store, session) > Span::from_ms(SESSION_MS)
        };
        self.ending = stores_with_lease(state).filter(is_over).collect();
        self.ending.iter().copied().collect()
    }

    pub(super) fn is_ending(&self, store: StoreId, session: SessionId) -> bool {
        self.ending.contains(&(store, session))
    }

    /// For how long stores that were removed from a chunk may still serve it, in milliseconds.
    pub fn removal_wait_ms(&self, now: Time, state: &Metadata, handle: ChunkHandle) -> u64 {
        let removed = state.storage().removals().unconfirmed_stores(handle).into_iter();
        let left = removed.map(|(store, session)| {
            let passed = self.since_heartbeat(now, store, session);
            Span(Span::from_ms(SESSION_MS).0.saturating_sub(passed.0)).ms_up()
        });
        left.max().unwrap_or(0)
    }

    fn reported(&self, store: StoreId, session: SessionId) -> Option<&ReportedState> {
        self.reported.get(&store).filter(|known| known.session == session)
    }

    /// Refuses a new store if the table would become too long for a store of an earlier build.
    pub fn may_add_store(&self, state: &Metadata) -> Answer<()> {
        if state.storage().stores().len() < WHOLE_TABLE_STORES_MAX {
            return Ok(());
        }
        let is_earlier = |(id, session): &(StoreId, SessionId)| {
            self.reported(*id, *session).is_some_and(|known| known.needs_whole_table)
        };
        let Some((id, _)) = stores_with_lease(state).find(is_earlier) else { return Ok(()) };
        let why = format!("{id} supports only {WHOLE_TABLE_STORES_MAX} stores; upgrade its chunkserver");
        Err(Refusal::new(Code::Busy, why))
    }

    /// The stores with a lease that support erasure coding.
    pub fn stores_supporting_strips(&self, state: &Metadata) -> BTreeSet<StoreId> {
        let knows = |(id, session): &(StoreId, SessionId)| {
            self.reported(*id, *session).is_some_and(|known| known.supports_strips)
        };
        stores_with_lease(state).filter(knows).map(|(id, _)| id).collect()
    }

    /// The stores with a lease whose build does not trim truncated chunks. Such a build knows no fences
    /// either.
    pub fn stores_keeping_truncated_data(&self, state: &Metadata) -> BTreeSet<StoreId> {
        let is_earlier = |(id, session): &(StoreId, SessionId)| {
            self.reported(*id, *session).is_some_and(|known| known.fences.is_none())
        };
        stores_with_lease(state).filter(is_earlier).map(|(id, _)| id).collect()
    }

    /// Whether every store with a lease has confirmed a snapshot.
    pub fn all_know_snapshot(&self, state: &Metadata, number: u64) -> bool {
        stores_with_lease(state)
            .all(|(id, session)| self.reported(id, session).is_some_and(|k| k.snapshot >= number))
    }

    /// Whether every store with a lease enforces a fence. Other stores learn of the fence before they serve
    /// again. Builds without fences are not waited for.
    pub fn all_enforce_fence(&self, state: &Metadata, fence: Fence) -> bool {
        let enforces =
            |known: &ReportedState| known.fences.as_ref().is_none_or(|own| own.last_number >= fence.number);
        stores_with_lease(state).all(|(id, session)| self.reported(id, session).is_some_and(enforces))
    }

    /// The chunks with writes that a store with a lease has admitted before this fence, and has not committed
    /// yet.
    pub(super) fn uncommitted_chunks<'a>(
        &'a self,
        state: &'a Metadata,
        fence: Fence,
    ) -> impl Iterator<Item = ChunkHandle> + 'a {
        let reports =
            stores_with_lease(state).filter_map(|(id, session)| self.reported(id, session)?.fences.as_ref());
        let writes = reports.flat_map(|report| &report.uncommitted_writes);
        writes.filter(move |(id, _)| fence_covers(fence.last_id, *id)).map(|(_, handle)| *handle)
    }

    /// The stores with a lease whose access list is older than `version`. The flag marks older builds, which
    /// never get a list.
    pub fn stores_lacking_access_list(&self, state: &Metadata, version: u64) -> Vec<(StoreId, bool)> {
        let lacking = |(id, session)| match self.reported(id, session).map(|known| known.access) {
            Some(Some(known)) if known.version >= version => None,
            Some(None) => Some((id, true)),
            _ => Some((id, false)),
        };
        stores_with_lease(state).filter_map(lacking).collect()
    }

    /// The stores with a lease that are not known to support this format of the access list.
    pub fn stores_lacking_access_format(&self, state: &Metadata, form: u16) -> Vec<StoreId> {
        let enforces = |id, session| {
            let access = self.reported(id, session).and_then(|known| known.access);
            access.is_some_and(|known| known.format >= form)
        };
        stores_with_lease(state).filter(|(id, session)| !enforces(*id, *session)).map(|(id, _)| id).collect()
    }
}
