//! The replication progress that a primary tracks for each replica of its chunk, including its own.

use common::limits::APPLY_TIMEOUT_MS;
use common::{Serial, Span, StoreId, Time};

/// A broken connection or a moment without space makes a healthy replica fetch a fragment again.
const REPEATED_FETCHES_MAX: u8 = 2;

/// One replica, as the primary sees it.
#[derive(Clone, Debug, Default)]
pub(super) struct Follower {
    pub store: StoreId,
    /// All records up to this one are durable on the replica.
    pub acked: Serial,
    /// The furthest fragment that the replica has fetched from this store, and when it last asked for one.
    pub fetched_fragment: (Serial, u16),
    pub fetched_at: Time,
    /// How often it has since asked for that fragment again, or for an earlier one.
    pub repeated_fetches: u8,
    /// The last sign of progress that was no acknowledgement.
    pub heard_at: Time,
    /// When a backlog to or from the replica last explained its silence.
    pub queued_at: Time,
    /// When the replica last said that its answer may be on its way.
    pub answer_queued_at: Time,
    /// The last review at which the replica owed nothing or had acknowledged more, and `acked` then.
    pub kept_up: (Time, Serial),
    /// When the replica was probed for liveness because another replica is late (`probe_other_replicas`).
    pub probed_at: Option<Time>,
    /// The replica had no space for a record, and gets it again after `RETRANSMIT_MS`.
    pub was_out_of_space: bool,
}

impl Follower {
    /// Whether its fetches get further. A replica that cannot store the data asks for it again and again.
    pub fn is_fetch_moving(&self) -> bool {
        self.repeated_fetches <= REPEATED_FETCHES_MAX
    }

    /// Whether messages to or from the replica are on their way, so that more would only lengthen their queue.
    pub fn is_behind_backlog(&self, now: Time) -> bool {
        self.queued_at > Time(0) && now.since(self.queued_at) < Span::from_ms(APPLY_TIMEOUT_MS)
    }
}

/// Writes wait for a single replica that lags behind all others (`stragglers.rs`).
#[derive(Clone, Copy, Debug)]
struct StragglerWait {
    store: StoreId,
    acked: Serial,
    since: Time,
}

/// All replicas of an epoch.
#[derive(Clone, Debug, Default)]
pub(super) struct Followers {
    /// Sorted by store.
    all: Box<[Follower]>,
    straggler: Option<StragglerWait>,
    /// The last replica that alone delayed writes, and since when.
    pub last_straggler: Option<(StoreId, Time)>,
}

impl Followers {
    pub fn new(members: &[StoreId]) -> Followers {
        let new = |&store| Follower { store, ..Follower::default() };
        let mut all: Box<[Follower]> = members.iter().map(new).collect();
        all.sort_unstable_by_key(|follower| follower.store);
        Followers { all, ..Followers::default() }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Follower> {
        self.all.iter()
    }

    pub fn get(&self, store: StoreId) -> Option<&Follower> {
        self.iter().find(|follower| follower.store == store)
    }

    pub fn get_mut(&mut self, store: StoreId) -> Option<&mut Follower> {
        self.all.iter_mut().find(|follower| follower.store == store)
    }

    pub fn acked(&self, store: StoreId) -> Serial {
        self.get(store).map_or(Serial(0), |follower| follower.acked)
    }

    pub fn set_acked(&mut self, store: StoreId, serial: Serial) {
        if let Some(follower) = self.get_mut(store) {
            follower.acked = serial;
        }
    }

    /// Notes which replicas keep up with the records up to `last`.
    pub fn review(&mut self, now: Time, last: Serial) {
        for follower in self.all.iter_mut().filter(|f| f.acked >= last || f.acked > f.kept_up.1) {
            follower.kept_up = (now, follower.acked);
        }
    }

    /// Writes were committed, so all replicas have answered.
    pub fn on_commit(&mut self) {
        for follower in &mut self.all {
            follower.fetched_fragment = (Serial(0), 0);
            follower.heard_at = Time(0);
            follower.kept_up = (Time(0), follower.acked);
            follower.probed_at = None;
        }
    }

    /// The replicas that had no space for a record since the last call.
    pub fn take_out_of_space(&mut self) -> Vec<StoreId> {
        self.all
            .iter_mut()
            .filter_map(|f| std::mem::take(&mut f.was_out_of_space).then_some(f.store))
            .collect()
    }

    /// A replica has acknowledged a write. If that ends a wait for one replica alone, returns that replica
    /// and when the wait began.
    pub fn end_straggler_wait(&mut self, now: Time) -> Option<(StoreId, Time)> {
        let least = self.iter().min_by_key(|follower| follower.acked)?;
        let is_alone = self.all.len() > 1 && self.iter().filter(|f| f.acked == least.acked).count() == 1;
        let behind = is_alone.then_some((least.store, least.acked));
        if self.straggler.map(|wait| (wait.store, wait.acked)) == behind {
            return None;
        }
        let next = behind.map(|(store, acked)| StragglerWait { store, acked, since: now });
        let StragglerWait { store, since, .. } = std::mem::replace(&mut self.straggler, next)?;
        self.last_straggler = Some((store, since));
        self.last_straggler
    }
}
