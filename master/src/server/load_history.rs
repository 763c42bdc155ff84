//! The load of each store within the last hour. Not replicated, so a new leader starts empty. Only the
//! per-minute sums are replicated (`master_core::events::LoadHistory`).

use common::StoreId;
use common::wire::figures::{
    FIGURES_KEPT_MS, FIGURES_MS, FIGURES_SAMPLES_MAX, StoreFigures, StoreHistory, StoreScrub,
};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::{Duration, Instant};

/// Of older samples, only one in `DOWNSAMPLING_FACTOR` is kept. An hour then takes 80 KB per store, not 260
/// KB.
const FULL_RESOLUTION_FOR: Duration = Duration::from_secs(600);
const DOWNSAMPLING_FACTOR: u64 = 6;
/// Maximum age of a sample.
const RETENTION: Duration = Duration::from_millis(FIGURES_KEPT_MS);

struct Sample {
    /// The sample's sequence number.
    number: u64,
    at: Instant,
    figures: StoreFigures,
    /// How much of the scrub's present pass was done. Stores of earlier builds do not report that.
    scrub_per_mille: Option<u16>,
}

/// The reports of each store, oldest first.
#[derive(Default)]
pub struct LoadHistories(Mutex<BTreeMap<StoreId, VecDeque<Sample>>>);

impl LoadHistories {
    pub fn add(&self, store: StoreId, figures: StoreFigures, scrub_per_mille: Option<u16>, now: Instant) {
        let mut stores = self.0.lock();
        let samples = stores.entry(store).or_default();
        // A store that reports more often must not take more memory.
        let is_early = |last: &Sample| now.duration_since(last.at) < Duration::from_millis(FIGURES_MS / 2);
        if samples.back().is_some_and(is_early) {
            return;
        }
        let number = samples.back().map_or(0, |last| last.number + 1);
        samples.push_back(Sample { number, at: now, figures, scrub_per_mille });
        samples.retain(|sample| {
            let age = now.duration_since(sample.at);
            age < FULL_RESOLUTION_FOR || age < RETENTION && sample.number.is_multiple_of(DOWNSAMPLING_FACTOR)
        });
    }

    /// The last reports of these stores on their scrub.
    pub fn scrubs(&self, now: Instant, is_selected: impl Fn(StoreId) -> bool) -> Vec<StoreScrub> {
        let stores = self.0.lock();
        let last = stores
            .iter()
            .filter(|(id, _)| is_selected(**id))
            .filter_map(|(id, all)| Some((*id, all.back()?)));
        let scrub = |(store, Sample { at, figures, scrub_per_mille, .. }): (StoreId, &Sample)| StoreScrub {
            store,
            scrubbed_ms: figures.scrubbed_ms.saturating_add(now.duration_since(*at).as_millis() as u64),
            period_ms: figures.scrub_period_ms,
            per_mille: *scrub_per_mille,
        };
        last.map(scrub).collect()
    }

    /// The reports of the last minute, and the one before. Stores that are not listed any more are forgotten.
    pub fn last_minute(&self, now: Instant, is_listed: impl Fn(StoreId) -> bool) -> Vec<StoreHistory> {
        let mut stores = self.0.lock();
        stores.retain(|store, _| is_listed(*store));
        let recent = |samples| {
            let recent =
                samples_older_than(samples, 0, now).take_while(|(age, _)| *age < 60_000 + FIGURES_MS);
            recent.map(|(age, sample)| (age, sample.figures)).collect()
        };
        stores.iter().map(|(&store, samples)| StoreHistory { store, samples: recent(samples) }).collect()
    }

    /// The bytes for new replicas that stores have reported in a period. Reports from before `term_began` are no
    /// base for a difference, since another leader may have counted what followed them.
    pub fn copied_bytes(&self, period: Range<Instant>, term_began: Instant) -> u64 {
        let stores = self.0.lock();
        let pairs = stores.values().flat_map(|samples| samples.iter().zip(samples.iter().skip(1)));
        pairs
            .filter(|(earlier, later)| earlier.at >= term_began && period.contains(&later.at))
            .map(|(earlier, later)| later.figures.copied_bytes.saturating_sub(earlier.figures.copied_bytes))
            .fold(0, u64::saturating_add)
    }

    /// The reports of these stores, which share `FIGURES_SAMPLES_MAX` equally.
    pub fn of_stores(&self, selected: &[StoreId], now: Instant) -> Vec<StoreHistory> {
        let stores = self.0.lock();
        let history = |store: &StoreId| {
            let kept =
                samples_older_than(stores.get(store)?, 0, now).take(FIGURES_SAMPLES_MAX / selected.len());
            let samples = kept.map(|(age, sample)| (age, sample.figures)).collect();
            Some(StoreHistory { store: *store, samples })
        };
        selected.iter().filter_map(history).collect()
    }

    /// The latest reports that are older than this, at most `limit` of each store, and `FIGURES_SAMPLES_MAX`
    /// in all. Stores that are not listed any more are forgotten.
    pub fn older_than(
        &self,
        after_ms: u64,
        limit: u32,
        now: Instant,
        is_listed: impl Fn(StoreId) -> bool,
    ) -> Vec<StoreHistory> {
        let mut stores = self.0.lock();
        stores.retain(|store, _| is_listed(*store));
        let due = |samples| samples_older_than(samples, after_ms, now).take(limit as usize);
        let mut ages: Vec<u64> =
            stores.values().flat_map(|samples| due(samples).map(|(age, _)| age)).collect();
        // All stores end at the same age, so that the next request can continue there.
        let end = if ages.len() > FIGURES_SAMPLES_MAX {
            *ages.select_nth_unstable(FIGURES_SAMPLES_MAX).1
        } else {
            u64::MAX
        };
        let sent = |samples| {
            let sent = due(samples).take_while(|(age, _)| *age < end);
            sent.map(|(age, sample)| (age, sample.figures)).collect()
        };
        let histories = stores.iter().map(|(&store, samples)| StoreHistory { store, samples: sent(samples) });
        let mut histories: Vec<StoreHistory> = histories.collect();
        histories.retain(|history| !history.samples.is_empty());
        histories
    }
}

/// The samples that are older than `after_ms`, with their ages in milliseconds, the latest first.
fn samples_older_than(
    samples: &VecDeque<Sample>,
    after_ms: u64,
    now: Instant,
) -> impl Iterator<Item = (u64, &Sample)> {
    let aged =
        samples.iter().rev().map(move |sample| (now.duration_since(sample.at).as_millis() as u64, sample));
    aged.filter(move |(age, _)| *age > after_ms && *age < FIGURES_KEPT_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn figures(reads: u64) -> StoreFigures {
        StoreFigures { reads, ..StoreFigures::default() }
    }

    #[test]
    fn an_hour_is_kept_and_the_last_minutes_in_full() {
        let histories = LoadHistories::default();
        let began = Instant::now();
        let every = Duration::from_millis(FIGURES_MS);
        let store = StoreId(1);
        let now = began + every * 1500;
        for n in 0..=1500 {
            histories.add(store, figures(n), None, began + every * n as u32);
            // It is too early for this one.
            histories.add(store, figures(u64::MAX), None, began + every * n as u32 + every / 4);
        }

        let found = histories.older_than(0, u32::MAX, now + every / 2, |_| true);
        let samples = &found[0].samples;
        assert_eq!(samples[0], (FIGURES_MS / 2, figures(1500)));
        assert!(samples.iter().is_sorted_by_key(|(age, _)| *age));
        let recent = samples.iter().filter(|(age, _)| *age < FULL_RESOLUTION_FOR.as_millis() as u64).count();
        assert_eq!((recent, samples.len()), (120, 120 + 100));
        assert!(samples.iter().all(|(age, figures)| age / FIGURES_MS == 1500 - figures.reads));

        let later = histories.older_than(samples[9].0, u32::MAX, now + every / 2, |_| true);
        assert_eq!(later[0].samples, samples[10..]);
        let latest = histories.older_than(0, 2, now + every / 2, |_| true);
        assert_eq!(latest[0].samples, samples[..2], "the present load needs two reports");
        assert!(histories.older_than(0, u32::MAX, now, |_| false).is_empty(), "the store was removed");
    }

    #[test]
    fn the_time_since_a_scrub_goes_on_after_the_report() {
        let histories = LoadHistories::default();
        let began = Instant::now();
        for (store, scrubbed_ms) in [(1, 500), (2, 7)] {
            let figures = StoreFigures { scrubbed_ms, scrub_period_ms: 9, ..StoreFigures::default() };
            histories.add(StoreId(store), figures, Some(40), began);
        }
        let found = histories.scrubs(began + Duration::from_secs(2), |id| id == StoreId(1));
        assert_eq!(
            found,
            [StoreScrub { store: StoreId(1), scrubbed_ms: 2500, period_ms: 9, per_mille: Some(40) }]
        );
    }

    #[test]
    fn a_long_answer_ends_at_the_same_age_for_all_stores() {
        let histories = LoadHistories::default();
        let began = Instant::now();
        let every = Duration::from_millis(FIGURES_MS);
        let stores = 1 + FIGURES_SAMPLES_MAX as u32 / 100;
        for n in 0..110 {
            (0..stores).for_each(|store| histories.add(StoreId(store), figures(1), None, began + every * n));
        }
        let now = began + every * 110;
        let mut samples = 0;
        let mut after = 0;
        loop {
            let page = histories.older_than(after, u32::MAX, now, |_| true);
            let Some(first) = page.first() else { break };
            assert!(page.iter().all(|history| history.samples.len() == first.samples.len()));
            let len: usize = page.iter().map(|history| history.samples.len()).sum();
            assert!(len <= FIGURES_SAMPLES_MAX);
            samples += len;
            after = first.samples.last().expect("it is not empty").0;
        }
        assert_eq!(samples, 110 * stores as usize);
    }

    #[test]
    fn copies_count_once_even_if_the_store_has_fallen_silent() {
        let histories = LoadHistories::default();
        let began = Instant::now();
        let at = |seconds: u64| began + Duration::from_secs(seconds);
        for (seconds, copied_bytes) in [(0, 100), (5, 102), (10, 120), (70, 127), (75, 0)] {
            let figures = StoreFigures { copied_bytes, ..StoreFigures::default() };
            histories.add(StoreId(1), figures, None, at(seconds));
        }
        assert_eq!(histories.copied_bytes(began..at(60), began), 20);
        assert_eq!(histories.copied_bytes(at(60)..at(120), began), 7);
        assert_eq!(histories.copied_bytes(at(60)..at(120), at(60)), 0, "another master has led in between");
    }
}
