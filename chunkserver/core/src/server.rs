//! Decisions of a chunkserver that are independent of chunks: its identity, which stores are out of service,
//! and the registration and lease of each store. This folder imports nothing else of the crate.

pub mod backlog;
pub mod health;
pub mod identity;
pub mod lanes;
pub mod master_state;
pub mod position;
pub mod registration;
pub mod renewal;

use common::{Span, Time};

/// Delay before a failed store is opened again, in milliseconds. It doubles with each further failure.
const REOPEN_MS: u64 = 2_000;
/// Maximum delay before a failed store is reopened, in milliseconds.
const REOPEN_MS_MAX: u64 = 60_000;
/// After a store has served for this long, in milliseconds, its next failure starts with `REOPEN_MS` again.
const BACKOFF_RESET_MS: u64 = 600_000;

/// How long a starting server waits for unresponsive directories if another directory has recorded the
/// server's uuid, in milliseconds.
const DIR_TIMEOUT_WITH_UUID_MS: u64 = 2_000;
/// The timeout for directories if none has recorded the server's uuid. A disk that has not answered by then
/// counts as absent, so that the server's other stores can start.
const DIR_TIMEOUT_MS: u64 = 120_000;

/// The server that a data directory belongs to, as recorded in the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirOwner {
    pub uuid: u128,
    /// Whether the masters have assigned the directory a store id.
    pub has_store_id: bool,
    /// The server's uuid, if the directory has recorded it.
    pub server: Option<u128>,
}

/// Determines the server's uuid: the one that most directories have recorded, and on a tie the first in the
/// configuration. Earlier builds recorded none, so the fallback is their rule: the lowest uuid among the
/// registered directories. `None` means that the server is new.
pub fn server_uuid(dirs: &[DirOwner]) -> Option<u128> {
    let named: Vec<u128> = dirs.iter().filter_map(|dir| dir.server).collect();
    let votes = |uuid: &u128| named.iter().filter(|other| *other == uuid).count();
    let most = named.iter().map(votes).max();
    let chosen = named.iter().copied().find(|uuid| Some(votes(uuid)) == most);
    chosen.or_else(|| dirs.iter().filter(|dir| dir.has_store_id).map(|dir| dir.uuid).min())
}

/// How much longer a starting server waits for `unanswered` directories. The limit is long if no other
/// directory has recorded the server's uuid. With a new uuid, the masters would take the late disk for that
/// of another server, and could place two replicas of a chunk on this machine.
pub fn wait_for_directories(answered: &[DirOwner], unanswered: usize, waited: Span) -> Option<Span> {
    let is_named = answered.iter().any(|dir| dir.server.is_some());
    let limit = Span::from_ms(if is_named { DIR_TIMEOUT_WITH_UUID_MS } else { DIR_TIMEOUT_MS });
    (unanswered > 0 && waited < limit).then(|| Span(limit.0 - waited.0))
}

#[derive(Clone, Debug)]
enum StoreStatus {
    Opening,
    /// The store was opened at this time.
    Serving(Time),
    /// The store has failed, for this reason.
    Failed(String),
}

/// What the chunkserver must do after a store has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AfterFailure {
    /// The other stores continue, and the failed store is reopened after this delay.
    Reopen(Span),
    /// All stores of the server have failed, for these reasons, so the process ends.
    Exit(Vec<String>),
}

/// The stores of a chunkserver. Each can fail without the others.
#[derive(Clone, Debug)]
pub struct StoreStatuses(Vec<(StoreStatus, Span)>);

impl StoreStatuses {
    /// The state of this many stores, none of which is open yet.
    pub fn new(stores: usize) -> StoreStatuses {
        StoreStatuses(vec![(StoreStatus::Opening, Span(0)); stores])
    }

    pub fn on_opened(&mut self, store: usize, now: Time) {
        self.0[store].0 = StoreStatus::Serving(now);
    }

    /// A store could not be opened, or has failed.
    pub fn on_failed(&mut self, store: usize, why: String, now: Time) -> AfterFailure {
        let (status, pause) = &mut self.0[store];
        let was_sound = matches!(status, StoreStatus::Serving(since) if now.since(*since) >= Span::from_ms(BACKOFF_RESET_MS));
        let longer = if was_sound { Span(0) } else { Span(pause.0 * 2) };
        *pause = longer.clamp(Span::from_ms(REOPEN_MS), Span::from_ms(REOPEN_MS_MAX));
        *status = StoreStatus::Failed(why);
        let again = AfterFailure::Reopen(*pause);
        let out = |(status, _): &(StoreStatus, Span)| match status {
            StoreStatus::Failed(why) => Some(why.clone()),
            _ => None,
        };
        self.0.iter().map(out).collect::<Option<Vec<String>>>().map_or(again, AfterFailure::Exit)
    }
}

/// Limits how often a lasting condition is logged.
#[derive(Clone, Copy, Debug, Default)]
pub struct LogThrottle(Option<(Time, Span)>);

/// Pause before a lasting condition is logged again, in milliseconds. It doubles each time.
const LOG_INTERVAL_MS: u64 = 10_000;
/// Maximum interval between log messages about a lasting condition, in milliseconds.
const LOG_INTERVAL_MS_MAX: u64 = 600_000;

impl LogThrottle {
    /// Called while the condition holds. Returns whether to log it now.
    pub fn is_due(&mut self, now: Time) -> bool {
        let pause = match self.0 {
            Some((at, _)) if now < at => return false,
            Some((_, pause)) => Span(pause.0 * 2).min(Span::from_ms(LOG_INTERVAL_MS_MAX)),
            None => Span::from_ms(LOG_INTERVAL_MS),
        };
        self.0 = Some((now + pause, pause));
        true
    }

    /// Resets the backoff once the condition has ended.
    pub fn reset(&mut self) {
        self.0 = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dir(uuid: u128, is_known: bool, server: Option<u128>) -> DirOwner {
        DirOwner { uuid, has_store_id: is_known, server }
    }

    #[test]
    fn a_server_keeps_its_uuid_when_a_disk_is_added_or_replaced() {
        assert_eq!(server_uuid(&[]), None);
        assert_eq!(server_uuid(&[dir(5, false, None)]), None, "a new server");
        // Two directories of an earlier build that did not record the uuid, and a new disk with a lower uuid.
        let before = [dir(5, true, None), dir(7, true, None)];
        assert_eq!(server_uuid(&before), Some(5));
        assert_eq!(server_uuid(&[before[0], before[1], dir(3, false, None)]), Some(5));
        // The disk with the lowest uuid was replaced.
        assert_eq!(server_uuid(&[dir(2, false, None), dir(7, true, Some(5))]), Some(5));
        // A disk of another server was added.
        let mixed = [dir(1, true, Some(9)), dir(7, true, Some(5)), dir(8, true, Some(5))];
        assert_eq!(server_uuid(&mixed), Some(5));
        assert_eq!(server_uuid(&mixed[..2]), Some(9));
    }

    #[test]
    fn a_server_takes_another_uuid_only_when_all_disks_have_answered_or_are_away() {
        let after = |answered: &[DirOwner], unanswered, s: u64| {
            wait_for_directories(answered, unanswered, Span::from_ms(s * 1000))
                .map(|left| left.0 / 1_000_000_000)
        };
        let named = dir(7, true, Some(5));
        let known = dir(7, true, None);
        let new = dir(7, false, None);
        for answered in [&[known][..], &[new], &[]] {
            assert_eq!(after(answered, 1, 3), Some(117), "the late disk may have the uuid");
            assert_eq!(after(answered, 1, 120), None, "it counts as absent");
            assert_eq!(after(answered, 0, 0), None);
        }
        assert_eq!(after(&[named, new], 1, 1), Some(1));
        assert_eq!(after(&[named, new], 1, 2), None, "the uuid is known");
    }

    #[test]
    fn a_failed_store_is_opened_again_at_growing_intervals() {
        let mut stores = StoreStatuses::new(3);
        let at = |s: u64| Time(s * 1_000_000_000);
        (0..3).for_each(|n| stores.on_opened(n, at(0)));

        let mut fails = |s, store: usize| stores.on_failed(store, format!("disk {store}"), at(s));
        let pauses: Vec<AfterFailure> = (1..8).map(|s| fails(s, 1)).collect();
        let again = |s: u64| AfterFailure::Reopen(Span::from_ms(s * 1000));
        assert_eq!(pauses, [2, 4, 8, 16, 32, 60, 60].map(again));

        stores.on_opened(1, at(100));
        assert_eq!(stores.on_failed(1, "again".into(), at(110)), again(60), "it did not last");
        stores.on_opened(1, at(200));
        assert_eq!(stores.on_failed(1, "disk 1".into(), at(900)), again(2), "it served for long");

        assert_eq!(stores.on_failed(0, "disk 0".into(), at(900)), again(2));
        let end = ["disk 0", "disk 1", "disk 2"].map(String::from).to_vec();
        assert_eq!(stores.on_failed(2, "disk 2".into(), at(900)), AfterFailure::Exit(end));
    }

    #[test]
    fn a_lasting_condition_is_logged_at_once_and_then_ever_more_rarely() {
        let mut reminder = LogThrottle::default();
        let at = |s: u64| Time(s * 1_000_000_000);
        let logged: Vec<u64> = (0..2000).filter(|s| reminder.is_due(at(*s))).collect();
        assert_eq!(logged, [0, 10, 30, 70, 150, 310, 630, 1230, 1830]);
        reminder.reset();
        assert!(reminder.is_due(at(2000)));
    }

    #[test]
    fn a_server_whose_only_store_cannot_be_opened_ends_at_once() {
        let mut stores = StoreStatuses::new(1);
        assert_eq!(
            stores.on_failed(0, "no such directory".into(), Time(0)),
            AfterFailure::Exit(vec!["no such directory".into()])
        );
        let mut stores = StoreStatuses::new(2);
        assert!(
            matches!(stores.on_failed(0, "not mounted".into(), Time(0)), AfterFailure::Reopen(_)),
            "the other one may open"
        );
    }
}
