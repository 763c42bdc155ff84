//! Finds the times in which the masters had no majority.
//!
//! A master has *contact* while it leads a working majority, or reaches a master that does. A gap in its
//! contact proves nothing, since it may have been away alone. But any two majorities share a master, so a
//! time that lies within the gaps of a majority was an outage. Masters exchange ages, not times of day. The
//! time of day is only needed across a reboot.

use super::CLOCK_SKEW_NS_MAX;
use crate::state::journal::events::Events;
use bincode::{Decode, Encode};
use common::units::format_age;
use common::wire::client_master::{ContactGap, MajorityContact};
use common::wire::health::events::{EventKind, EventNote};
use common::{Span, Time, no_leader};

/// A shorter gap may be an election, since followers check their contact only every few seconds.
const GAP_MS_MIN: u64 = 5000;
/// A shorter outage is no event.
const OUTAGE_MS_MIN: u64 = 10_000;
/// For this long after the end of its gap, a leader tries to get the reports of a majority.
const JUDGEMENT_MS_MAX: u64 = 60_000;

/// A moment by both clocks of a master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Moment {
    /// Identifies the boot of the machine, if that is known.
    pub boot_id: Option<u128>,
    /// The monotonic time since that boot.
    pub since_boot_ns: u64,
    /// The time of day on which the masters agree, in nanoseconds since 1970.
    pub wall_ns: i64,
}

impl Moment {
    fn time(self) -> Time {
        Time(self.since_boot_ns)
    }
}

#[derive(Clone, Copy, Debug)]
enum LastContact {
    Never,
    BeforeStart(Moment),
    At(Moment),
}

/// One master's record of its contact with a majority.
#[derive(Debug)]
pub struct ContactWatch {
    gap_min: Span,
    started: Time,
    last: LastContact,
    /// The length and the end of the last gap.
    last_gap: Option<(Span, Time)>,
    is_gap_judged: bool,
    is_loss_reported: bool,
}

impl ContactWatch {
    /// `saved` is the last contact of the master's previous process.
    pub fn new(started: Time, saved: Option<Moment>, time_scale: u64) -> ContactWatch {
        ContactWatch {
            gap_min: Span::from_ms(GAP_MS_MIN * time_scale),
            started,
            last: saved.map_or(LastContact::Never, LastContact::BeforeStart),
            last_gap: None,
            is_gap_judged: false,
            is_loss_reported: false,
        }
    }

    fn silence(&self, now: Moment) -> Option<Span> {
        match self.last {
            LastContact::Never => None,
            LastContact::At(last) => Some(now.time().since(last.time())),
            LastContact::BeforeStart(last) => {
                let measured = if last.boot_id.is_some() && last.boot_id == now.boot_id {
                    now.time().since(last.time())
                } else {
                    Span(u64::try_from(now.wall_ns.saturating_sub(last.wall_ns)).unwrap_or(0))
                };
                Some(measured.max(now.time().since(self.started)))
            }
        }
    }

    /// Records a contact. Returns the length of the gap that it ends, if any.
    pub fn on_contact(&mut self, now: Moment) -> Option<Span> {
        let gap = self.silence(now).filter(|silence| *silence >= self.gap_min);
        if let Some(length) = gap {
            self.last_gap = Some((length, now.time()));
            self.is_gap_judged = false;
        }
        self.last = LastContact::At(now);
        self.is_loss_reported = false;
        gap
    }

    /// Returns the time without contact, once in each gap. A master that starts first gets time to connect.
    pub fn take_loss(&mut self, now: Moment) -> Option<Span> {
        let silence = self.silence(now)?;
        let is_lost = silence.min(now.time().since(self.started)) >= self.gap_min;
        (is_lost && !std::mem::replace(&mut self.is_loss_reported, true)).then_some(silence)
    }

    /// The last contact of this process.
    pub fn last_contact(&self) -> Option<Moment> {
        if let LastContact::At(last) = self.last { Some(last) } else { None }
    }

    /// What this master tells others; `None` if it knows of no contact.
    pub fn report(&self, now: Moment) -> Option<MajorityContact> {
        let silence = self.silence(now)?;
        let gap = if silence >= self.gap_min { Some((silence, now.time())) } else { self.last_gap };
        let last_gap = gap.map(|(length, end)| {
            let ended_ms_ago = now.time().since(end).ms_up();
            ContactGap { began_ms_ago: ended_ms_ago + length.ms_up(), ended_ms_ago }
        });
        Some(MajorityContact { silent_ms: silence.ms_up(), last_gap })
    }

    /// The end of the last gap, if this master must compare it with those of the others when it leads.
    pub fn gap_to_judge(&self, now: Moment) -> Option<Time> {
        let (_, end) = self.last_gap?;
        let is_recent = now.time().since(end).ms_up() < JUDGEMENT_MS_MAX;
        (is_recent && !self.is_gap_judged && self.silence(now)? < self.gap_min).then_some(end)
    }

    /// The gap with this end was no outage, or is recorded.
    pub fn on_judged(&mut self, end: Time) {
        self.is_gap_judged |= self.last_gap.is_some_and(|(_, last_end)| last_end == end);
    }
}

/// What the reports of the masters say about a gap of the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GapVerdict {
    TooFewReports,
    NoOutage,
    Outage(Outage),
}

impl GapVerdict {
    /// `reports` has an item for each voter, which is `None` if that master is silent or knows nothing.
    pub fn of(reports: &[Option<MajorityContact>]) -> GapVerdict {
        let mut shared = ContactGap { began_ms_ago: u64::MAX, ended_ms_ago: 0 };
        for report in reports.iter().flatten() {
            let Some(gap) = report.last_gap else { return GapVerdict::NoOutage };
            shared.began_ms_ago = shared.began_ms_ago.min(gap.began_ms_ago);
            shared.ended_ms_ago = shared.ended_ms_ago.max(gap.ended_ms_ago);
        }
        let length_ms = shared.began_ms_ago.saturating_sub(shared.ended_ms_ago);
        if length_ms < OUTAGE_MS_MIN {
            GapVerdict::NoOutage
        } else if reports.iter().flatten().count() <= reports.len() / 2 {
            GapVerdict::TooFewReports
        } else {
            GapVerdict::Outage(Outage { length_ms, ended_ms_ago: shared.ended_ms_ago })
        }
    }
}

/// A time in which the masters had no majority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outage {
    length_ms: u64,
    ended_ms_ago: u64,
}

impl Outage {
    /// Whether a leader has recorded this outage already. The event of an earlier one is older than its middle.
    pub fn is_recorded(&self, events: &Events, wall_ns: i64) -> bool {
        let middle = Span::from_ms(self.ended_ms_ago + self.length_ms / 2);
        let since_middle =
            wall_ns.saturating_sub_unsigned(middle.0)..wall_ns.saturating_add(CLOCK_SKEW_NS_MAX);
        let last = events.after(0).rfind(|event| event.note.code == no_leader::CODE);
        last.is_some_and(|event| since_middle.contains(&event.wall_ns))
    }

    pub fn note(&self) -> EventNote {
        let exact = format!("{} s", self.length_ms / 1000);
        let rounded = format_age(self.length_ms);
        let length = if rounded == exact { exact } else { format!("{rounded} ({exact})") };
        let text = format!("an outage has ended: the masters had no majority for {length}");
        EventNote::new(EventKind::Cluster, no_leader::CODE, "", &text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000_000;

    fn at(second: u64) -> Moment {
        Moment { boot_id: Some(1), since_boot_ns: second * SECOND, wall_ns: (second * SECOND) as i64 }
    }

    /// The report in second 100 of a master that had no contact between two seconds.
    fn away(from: u64, to: u64) -> Option<MajorityContact> {
        let mut watch = ContactWatch::new(Time(0), None, 1);
        for second in (0..=from).chain(to..=100) {
            watch.on_contact(at(second));
        }
        watch.report(at(100))
    }

    #[test]
    fn an_outage_is_what_the_gaps_of_a_majority_share() {
        let outage = Outage { length_ms: 60_000, ended_ms_ago: 1000 };
        assert_eq!(GapVerdict::of(&[away(5, 99), away(39, 101), None]), GapVerdict::Outage(outage));
        assert_eq!(GapVerdict::of(&[away(39, 99)]), GapVerdict::Outage(outage));
        assert_eq!(GapVerdict::of(&[away(5, 99), None, None]), GapVerdict::TooFewReports);
        assert_eq!(GapVerdict::of(&[away(5, 99), away(96, 99), None]), GapVerdict::NoOutage, "an election");
        assert_eq!(GapVerdict::of(&[away(60, 99), away(5, 50), None]), GapVerdict::NoOutage, "in turn");
    }

    #[test]
    fn the_time_of_day_counts_only_across_a_reboot() {
        let gap =
            |saved: Option<Moment>, now: Moment| ContactWatch::new(now.time(), saved, 1).on_contact(now);
        assert_eq!(gap(None, at(500)), None, "a new master");
        assert_eq!(gap(Some(at(10)), Moment { wall_ns: i64::MAX, ..at(12) }), None);
        assert_eq!(gap(Some(at(10)), Moment { wall_ns: 0, ..at(70) }), Some(Span(60 * SECOND)));
        let rebooted = Moment { boot_id: Some(2), since_boot_ns: SECOND, ..at(70) };
        assert_eq!(gap(Some(at(10)), rebooted), Some(Span(60 * SECOND)));
        assert_eq!(gap(Some(at(900)), rebooted), None, "the clock went back");
    }

    #[test]
    fn a_gap_is_logged_judged_and_recorded_once() {
        let mut watch = ContactWatch::new(Time(0), None, 1);
        watch.on_contact(at(10));
        assert_eq!(
            [14, 15, 16].map(|second| watch.take_loss(at(second))),
            [None, Some(Span(5 * SECOND)), None]
        );
        watch.on_contact(at(70));
        let end = watch.gap_to_judge(at(70)).expect("a gap has ended");
        watch.on_judged(end);
        assert_eq!(watch.gap_to_judge(at(70)), None);

        let outage = Outage { length_ms: 60_000, ended_ms_ago: 1000 };
        let mut events = Events::default();
        events.add(&outage.note(), vec![], at(70).wall_ns, 0);
        assert!(outage.is_recorded(&events, at(71).wall_ns));
        assert!(!outage.is_recorded(&events, at(132).wall_ns), "the next outage");
    }
}
