//! Decides what the faults, procedures and bursts of a soak explain. This has no I/O and no clock: all times
//! count from the beginning of the run.

use common::limits::SUSPECTED_MS;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

/// The limit for an operation while nothing is wrong.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// Each cause may add this much, as in the drills with partial failures.
const WAIT_PER_CAUSE: Duration = Duration::from_secs(10);
/// How long an outage outlasts its cause. Servers have to start, elect a leader and register.
const OUTAGE_TAIL: Duration = Duration::from_secs(10);
/// The masters notice a server that is down or was restarted within this time.
const NOTICED_WITHIN: Duration = Duration::from_secs(6);
/// A chunk with one live replica is copied after 20 s, and takes writes again after that.
const LAST_REPLICA_TAIL: Duration = Duration::from_secs(30);
/// A store that was found slow loses replicas for this long, even if it has recovered.
const SLOW_STORE_TAIL: Duration = Duration::from_millis(2 * SUSPECTED_MS);
/// A mount that is cut off for 15 s can lose its locks. This leaves time to connect again.
const LOCK_LOSS_AFTER: Duration = Duration::from_secs(8);
/// A cause that has healed is forgotten after this time. No check looks back further.
const MEMORY: Duration = Duration::from_secs(3600);

/// What a cause does to the cluster and its clients.
#[derive(Clone, Debug, Default)]
pub(super) struct Effect {
    /// The hosts whose masters may be unusable.
    pub masters: Vec<usize>,
    /// The hosts whose stores may be unusable or full.
    pub stores: Vec<usize>,
    /// Whether a disk of these hosts hangs or has failed. A server can end for that, or fail to start.
    pub fails_disk: bool,
    /// Whether these stores still answer, but have a very slow disk, link or processor.
    pub slows_stores: bool,
    /// The machines with mounts that may not reach the cluster.
    pub cut_clients: Vec<String>,
    /// Whether one of them has programs with locks.
    pub cuts_lock_holder: bool,
    /// Whether it fills links or disks, so that large transfers get only their share.
    pub is_load: bool,
    /// Whether a drain takes space away, so that deleted files may give up a replica.
    pub is_drain: bool,
    /// Whether too few servers have space.
    pub lacks_space: bool,
    /// Whether everything stands still.
    pub stops_all: bool,
}

impl Effect {
    pub fn on_masters(hosts: &[usize]) -> Effect {
        Effect { masters: hosts.into(), ..Effect::default() }
    }

    pub fn on_stores(hosts: &[usize]) -> Effect {
        Effect { stores: hosts.into(), ..Effect::default() }
    }

    fn harms_servers(&self) -> bool {
        !self.masters.is_empty()
            || !self.stores.is_empty()
            || self.is_drain
            || self.lacks_space
            || self.stops_all
    }
}

/// What an operation needs to make progress.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Needs {
    /// Whether it moves megabytes.
    pub is_large: bool,
    /// Whether its files have two replicas, so that a single host can make its writes wait.
    pub has_two_replicas: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CauseId(u64);

#[derive(Debug)]
struct Cause {
    id: CauseId,
    effect: Effect,
    began: Duration,
    ended: Option<Duration>,
    /// When the cluster was first seen whole after the end.
    healed: Option<Duration>,
    /// Whether health has named it.
    is_named: bool,
    /// The causes of which the masters knew when they called this one safe.
    is_safe_beside: Vec<CauseId>,
}

impl Cause {
    /// Its time, with a tail after its end.
    fn time(&self, tail: Duration) -> Range<Duration> {
        self.began..self.ended.map_or(Duration::MAX, |ended| ended + tail)
    }

    fn time_until_healed(&self) -> Range<Duration> {
        self.began..self.healed.unwrap_or(Duration::MAX)
    }
}

fn common_part(one: &Range<Duration>, other: &Range<Duration>) -> Option<Range<Duration>> {
    Some(one.start.max(other.start)..one.end.min(other.end)).filter(|time| time.start <= time.end)
}

fn are_several(one: &[usize], other: &[usize]) -> bool {
    !one.is_empty() && !other.is_empty() && BTreeSet::from_iter(one.iter().chain(other)).len() > 1
}

/// The causes of the last hour.
#[derive(Debug, Default)]
pub(super) struct Causes {
    all: Vec<Cause>,
    begun: u64,
}

impl Causes {
    pub fn begin(&mut self, effect: Effect, now: Duration) -> CauseId {
        self.all.retain(|cause| cause.healed.is_none_or(|healed| now < healed + MEMORY));
        self.begun += 1;
        let id = CauseId(self.begun);
        let is_safe_beside = vec![];
        self.all.push(Cause {
            id,
            effect,
            began: now,
            ended: None,
            healed: None,
            is_named: false,
            is_safe_beside,
        });
        id
    }

    fn get(&mut self, id: CauseId) -> &mut Cause {
        self.all.iter_mut().find(|cause| cause.id == id).expect("a cause is kept until it has healed")
    }

    pub fn end(&mut self, id: CauseId, now: Duration) {
        let cause = self.get(id);
        cause.ended = Some(now);
        cause.healed = (!cause.effect.harms_servers()).then_some(now);
    }

    /// Records that health has named a cause.
    pub fn set_named(&mut self, id: CauseId) {
        self.get(id).is_named = true;
    }

    /// The causes that an answer of the masters has to take into account.
    pub fn known_to_masters(&self) -> Vec<CauseId> {
        self.all.iter().filter(|cause| cause.is_named).map(|cause| cause.id).collect()
    }

    /// Records that the masters have called a cause safe, although they knew of others.
    pub fn set_safe_beside(&mut self, id: CauseId, known: Vec<CauseId>) {
        self.get(id).is_safe_beside = known;
    }

    /// Records that all servers were up, and all chunks had their replicas, at some moment of this time. The
    /// masters need a while to notice a fault, so that says nothing about one that has just ended.
    pub fn set_whole(&mut self, time: Range<Duration>) {
        for cause in self.all.iter_mut().filter(|cause| cause.time(NOTICED_WITHIN).end <= time.start) {
            cause.healed.get_or_insert(time.end);
        }
    }

    fn unhealed_in(&self, time: &Range<Duration>) -> impl Iterator<Item = &Cause> {
        self.all.iter().filter(move |cause| common_part(&cause.time_until_healed(), time).is_some())
    }

    /// Whether anything was wrong with a server at some moment of this time.
    pub fn is_server_harmed(&self, time: Range<Duration>) -> bool {
        self.unhealed_in(&time).any(|cause| cause.effect.harms_servers())
    }

    /// Whether the stores of a host may have been out of service in this time. Their leases need the masters.
    pub fn may_stop_stores(&self, host: usize, time: Range<Duration>) -> bool {
        let mut effects = self.unhealed_in(&time).map(|cause| &cause.effect);
        effects.any(|effect| effect.stores.contains(&host) || !effect.masters.is_empty() || effect.stops_all)
    }

    /// Whether a cause has ended, and has not healed yet.
    pub fn is_unsettled(&self) -> bool {
        self.all.iter().any(|cause| cause.ended.is_some() && cause.healed.is_none())
    }

    /// Whether another host than this one was away for long enough to lose the replicas of idle chunks.
    pub fn is_other_host_given_up(&self, host: usize, time: Range<Duration>) -> bool {
        self.unhealed_in(&time).any(|cause| {
            let length = cause.ended.unwrap_or(time.end).saturating_sub(cause.began);
            cause.effect.stores.iter().any(|other| *other != host) && length >= OUTAGE_TAIL
        })
    }

    /// Whether nothing else has changed the state of a cause's hosts or of the masters in this time.
    pub fn is_undisturbed(&self, id: CauseId, time: Range<Duration>) -> bool {
        let hosts = |cause: &Cause| [&cause.effect.masters[..], &cause.effect.stores].concat();
        let own = self.all.iter().find(|cause| cause.id == id).map(hosts).unwrap_or_default();
        let others = self.all.iter().filter(|cause| cause.id != id);
        let mut others = others.filter(|cause| common_part(&cause.time(OUTAGE_TAIL), &time).is_some());
        !others.any(|cause| {
            cause.effect.stops_all
                || !cause.effect.masters.is_empty()
                || hosts(cause).iter().any(|host| own.contains(host))
        })
    }

    fn has(&self, time: &Range<Duration>, tail: Duration, is_wanted: impl Fn(&Cause) -> bool) -> bool {
        self.all.iter().any(|cause| is_wanted(cause) && common_part(&cause.time(tail), time).is_some())
    }

    pub fn has_disk_fault(&self, host: usize, time: Range<Duration>) -> bool {
        self.has(&time, OUTAGE_TAIL, |Cause { effect, .. }| {
            effect.fails_disk && (effect.stores.contains(&host) || effect.masters.contains(&host))
        })
    }

    /// Whether the hosts with suspected stores explain a missing replica: each was slow a moment ago. Any
    /// other host among them may have been blamed wrongly, and takes the excuse away.
    pub fn may_seem_slow(&self, suspected: &[usize], time: Range<Duration>) -> bool {
        let was_slow = |host| {
            self.has(&time, NOTICED_WITHIN + SLOW_STORE_TAIL, |Cause { effect, .. }| {
                effect.slows_stores && effect.stores.contains(host)
            })
        };
        !suspected.is_empty() && suspected.iter().all(was_slow)
    }

    pub fn lacks_space(&self, time: Range<Duration>) -> bool {
        self.has(&time, OUTAGE_TAIL, |cause| cause.effect.lacks_space)
    }

    /// Whether a mount may have lost its locks to another one.
    pub fn may_lose_locks(&self, time: Range<Duration>) -> bool {
        self.has(&time, LAST_REPLICA_TAIL, |cause| {
            let length = cause.ended.unwrap_or(time.end).saturating_sub(cause.began);
            cause.effect.cuts_lock_holder && length >= LOCK_LOSS_AFTER
        })
    }

    /// Whether the masters may have had no majority.
    pub fn lacks_majority(&self, time: Range<Duration>) -> bool {
        let mut outages = self.pairs().filter_map(|(one, other)| Causes::without_majority(one, other));
        outages.any(|outage| common_part(&outage, &time).is_some())
            || self.has(&time, OUTAGE_TAIL, |cause| cause.effect.stops_all)
    }

    /// Whether a machine with mounts may have got no answer from the masters.
    pub fn may_miss_masters(&self, machine: &str, time: Range<Duration>) -> bool {
        self.has(&time, OUTAGE_TAIL, |cause| cause.effect.cut_clients.iter().any(|cut| cut == machine))
            || self.lacks_majority(time)
    }

    /// Each two causes that the masters have not called safe together, and each cause with itself.
    fn pairs(&self) -> impl Iterator<Item = (&Cause, &Cause)> {
        let all = self.all.iter().enumerate();
        let pairs = all.flat_map(|(n, later)| self.all[..=n].iter().map(move |earlier| (earlier, later)));
        pairs.filter(|(earlier, later)| !later.is_safe_beside.contains(&earlier.id))
    }

    fn without_majority(one: &Cause, other: &Cause) -> Option<Range<Duration>> {
        common_part(&one.time(OUTAGE_TAIL), &other.time(OUTAGE_TAIL))
            .filter(|_| are_several(&one.effect.masters, &other.effect.masters))
    }

    /// While one host has not caught up, the fault of another can leave a chunk with one live replica.
    fn with_last_replica(one: &Cause, other: &Cause) -> Option<Range<Duration>> {
        let both = common_part(&one.time_until_healed(), &other.time_until_healed())?;
        let end = one.time(LAST_REPLICA_TAIL).end.max(other.time(LAST_REPLICA_TAIL).end);
        common_part(&both, &(both.start..end))
            .filter(|_| are_several(&one.effect.stores, &other.effect.stores))
    }

    /// The times in which Cairn does not promise that such an operation makes progress.
    fn outages(&self, needs: Needs) -> impl Iterator<Item = Range<Duration>> {
        let single = self.all.iter().filter_map(move |cause| match &cause.effect {
            Effect { stores, .. } if needs.has_two_replicas && !stores.is_empty() => {
                Some(cause.time_until_healed())
            }
            Effect { stops_all: true, .. } | Effect { lacks_space: true, .. } => {
                Some(cause.time(OUTAGE_TAIL))
            }
            Effect { cut_clients, .. } if !cut_clients.is_empty() => Some(cause.time(OUTAGE_TAIL)),
            Effect { is_load: true, .. } if needs.is_large => Some(cause.time(Duration::ZERO)),
            _ => None,
        });
        let double =
            |(one, other)| [Causes::without_majority(one, other), Causes::with_last_replica(one, other)];
        single.chain(self.pairs().flat_map(double).flatten())
    }

    pub fn has_outage(&self, needs: Needs, time: Range<Duration>) -> bool {
        self.outages(needs).any(|outage| common_part(&outage, &time).is_some())
    }

    /// If an operation has waited for too long: the part of its wait that no outage explains, and its limit.
    pub fn excess(&self, needs: Needs, wait: Range<Duration>) -> Option<(Duration, Duration)> {
        if wait.end - wait.start <= WAIT_MAX {
            return None;
        }
        let explained = self.outages(needs).filter_map(|outage| common_part(&outage, &wait));
        let start = explained.map(|outage| outage.end).max().unwrap_or(wait.start);
        let limit = WAIT_MAX + WAIT_PER_CAUSE * self.unhealed_in(&wait).count() as u32;
        Some((wait.end - start, limit)).filter(|(unexplained, limit)| unexplained > limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: Needs = Needs { is_large: false, has_two_replicas: false };

    fn s(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn add(causes: &mut Causes, effect: Effect, time: Range<u64>) -> CauseId {
        let id = causes.begin(effect, s(time.start));
        causes.end(id, s(time.end));
        id
    }

    fn is_too_long(causes: &Causes, needs: Needs, wait: Range<u64>) -> bool {
        causes.excess(needs, s(wait.start)..s(wait.end)).is_some()
    }

    #[test]
    fn one_host_explains_only_a_short_wait_and_none_after_it_has_healed() {
        let mut causes = Causes::default();
        assert!(!is_too_long(&causes, SMALL, 0..5) && is_too_long(&causes, SMALL, 0..6));
        add(&mut causes, Effect::on_stores(&[1]), 100..140);
        causes.set_whole(s(141)..s(142));
        assert!(causes.is_server_harmed(s(149)..s(149)), "the masters may not have noticed it yet");

        causes.set_whole(s(150)..s(151));
        assert!(!is_too_long(&causes, SMALL, 100..115) && is_too_long(&causes, SMALL, 100..116));
        assert!(!is_too_long(&causes, Needs { has_two_replicas: true, ..SMALL }, 100..150));
        assert!(is_too_long(&causes, SMALL, 152..158) && !causes.is_server_harmed(s(152)..s(158)));
    }

    #[test]
    fn only_a_host_that_was_slow_may_lose_replicas_after_its_fault_and_not_for_long() {
        let mut causes = Causes::default();
        add(&mut causes, Effect { slows_stores: true, ..Effect::on_stores(&[1]) }, 100..120);
        add(&mut causes, Effect::on_stores(&[2]), 100..120);
        causes.set_whole(s(126)..s(126));
        assert!(causes.may_seem_slow(&[1], s(127)..s(127)) && !causes.is_server_harmed(s(127)..s(127)));
        assert!(!causes.may_seem_slow(&[1], s(147)..s(147)));
        for suspected in [&[][..], &[2], &[1, 2], &[1, 3]] {
            assert!(!causes.may_seem_slow(suspected, s(127)..s(127)), "{suspected:?}");
        }
    }

    #[test]
    fn two_servers_of_one_kind_explain_a_wait_until_both_are_back() {
        for (other, is_outage) in [
            (Effect::on_masters(&[2]), true),
            (Effect::on_masters(&[1]), false),
            (Effect::on_stores(&[2]), false),
        ] {
            let mut causes = Causes::default();
            add(&mut causes, Effect::on_masters(&[1]), 0..60);
            add(&mut causes, other, 5..50);
            assert_eq!(is_too_long(&causes, SMALL, 5..70), !is_outage);
            assert_eq!(causes.lacks_majority(s(20)..s(21)), is_outage);
            assert!(is_too_long(&causes, SMALL, 5..100));
        }
    }

    #[test]
    fn a_stop_that_was_called_safe_beside_a_known_fault_explains_no_outage() {
        for is_named in [false, true] {
            let mut causes = Causes::default();
            let fault = add(&mut causes, Effect::on_stores(&[1]), 0..100);
            if is_named {
                causes.set_named(fault);
            }
            let known = causes.known_to_masters();
            let stop = add(&mut causes, Effect::on_stores(&[2]), 30..90);
            causes.set_safe_beside(stop, known);
            assert_eq!(is_too_long(&causes, SMALL, 30..90), is_named);
        }
    }

    #[test]
    fn a_burst_delays_large_transfers_but_not_small_calls() {
        let mut causes = Causes::default();
        add(&mut causes, Effect { is_load: true, ..Effect::default() }, 0..60);
        assert!(!is_too_long(&causes, Needs { is_large: true, ..SMALL }, 0..60));
        assert!(is_too_long(&causes, SMALL, 0..16));
        assert!(!causes.is_server_harmed(s(0)..s(60)), "so it may cost no replica");
    }
}
