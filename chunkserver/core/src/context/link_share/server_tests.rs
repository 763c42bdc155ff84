//! The stores of a server and one writer on a link that TCP shares: each transfer gets an equal part of it.

use super::*;

const FRAGMENT: u64 = PIECE_BYTES_MAX as u64;
/// The link carries a fragment in this many ticks.
const TICKS: u64 = 16;
/// The copies run alone for the time of this many fragments. The shares are those of the time that follows.
const WARM_UP_FRAGMENTS: u64 = 400;
const FRAGMENTS: u64 = 1000;
const RATES_MBIT: [u64; 3] = [100, 1000, 10_000];

#[derive(Clone, Copy, PartialEq)]
enum Sender {
    Writer,
    Source { store: usize, pull: Pull },
}

#[derive(Clone, Copy, Debug)]
struct Load {
    mbit: u64,
    stores: usize,
    /// The writer offers this many percent of the link to the first store.
    offered_percent: u64,
    /// A source reads ahead in runs of 16 fragments, and needs this long for each.
    seek: Span,
}

/// The parts of the link in percent.
#[derive(Debug)]
struct Shares {
    writer: f64,
    stores: Vec<f64>,
}

impl Shares {
    fn copies(&self) -> f64 {
        self.stores.iter().sum()
    }
}

/// Each store has sixteen copies to make.
fn shares(Load { mbit, stores, offered_percent, seek }: Load) -> Shares {
    let mut shares = vec![LinkShare::default(); stores];
    let pulls = || (0..16).map(|n| Pull::Copy(ChunkHandle(n)));
    let mut ready: Vec<Vec<Pull>> = vec![pulls().collect(); stores];
    // Each transfer has its beginning, and the part of a fragment that it has yet to send.
    let mut transfers: Vec<(Sender, Time, f64)> = vec![];
    let mut requests: BTreeMap<(usize, Pull), u64> = BTreeMap::new();
    let mut copied = vec![0; stores];
    let mut written = 0;
    let mut now = Time(0);
    let warm_up = WARM_UP_FRAGMENTS * TICKS;

    for tick in 0..warm_up + FRAGMENTS * TICKS {
        for (store, share) in shares.iter_mut().enumerate() {
            let mut sent = std::mem::take(&mut ready[store]);
            sent.retain(|pull| share.take_turn(now, *pull, 64 << 20));
            sent.extend(std::iter::from_fn(|| share.next_turn(now)));
            for pull in sent {
                // The copies begin at different places of a run, so their seeks do not all come at once.
                let place = requests.len() as u64;
                let count = requests.entry((store, pull)).or_insert(place);
                let begins = if count.is_multiple_of(16) { now + seek } else { now };
                *count += 1;
                transfers.push((Sender::Source { store, pull }, begins, 1.0));
            }
        }
        let is_due = written * TICKS * 100 < tick.saturating_sub(warm_up) * offered_percent;
        if is_due && transfers.iter().all(|(sender, ..)| *sender != Sender::Writer) {
            transfers.push((Sender::Writer, now, 1.0));
        }

        let under_way = Vec::from_iter(transfers.iter_mut().filter(|(_, begins, _)| *begins <= now));
        let part = 1.0 / (TICKS * under_way.len() as u64) as f64;
        under_way.into_iter().for_each(|(_, _, left)| *left -= part);
        now = now + Span(FRAGMENT * 8000 / mbit / TICKS);

        for (sender, ..) in transfers.extract_if(.., |(_, _, left)| *left < 1e-9) {
            let mut news = LinkUse { pulling_stores: stores as u32 - 1, ..LinkUse::default() };
            let receiver = if let Sender::Source { store, pull } = sender {
                shares[store].on_pulled(now, pull, FRAGMENT);
                news.pulled_bytes = FRAGMENT;
                copied[store] += u64::from(tick >= warm_up);
                ready[store].push(pull);
                store
            } else {
                shares[0].on_written(now, FRAGMENT);
                news.written_bytes = FRAGMENT;
                written += 1;
                0
            };
            (0..stores)
                .filter(|store| *store != receiver)
                .for_each(|store| shares[store].on_siblings(now, news));
        }
    }
    let percent = |fragments: u64| 100.0 * fragments as f64 / FRAGMENTS as f64;
    Shares { writer: percent(written), stores: copied.into_iter().map(percent).collect() }
}

fn loads(offered_percent: u64) -> impl Iterator<Item = Load> {
    let load = move |mbit| [1, 3, 12].map(|stores| Load { mbit, stores, offered_percent, seek: Span(0) });
    RATES_MBIT.into_iter().flat_map(load)
}

#[test]
fn one_busy_writer_gets_most_of_the_link_and_each_store_a_part_of_the_rest() {
    for load in loads(100) {
        let shares = shares(load);
        let each_min = 10.0 / load.stores as f64;
        let is_fair = shares.stores.iter().all(|share| *share >= each_min);
        assert!(shares.writer >= 70.0 && is_fair, "{load:?}: {shares:?}");
    }
}

#[test]
fn the_stores_fill_a_link_without_writers() {
    for load in loads(0) {
        let shares = shares(load);
        assert!(shares.copies() >= 95.0, "{load:?}: {shares:?}");
    }
}

#[test]
fn a_light_writer_costs_the_copies_little() {
    for load in loads(5) {
        let shares = shares(load);
        assert!(shares.writer >= 4.5 && shares.copies() >= 75.0, "{load:?}: {shares:?}");
    }
}

#[test]
fn the_seeks_of_sources_do_not_pass_for_a_queue_on_the_link() {
    let copies = |offered_percent| {
        shares(Load { mbit: 10_000, stores: 1, offered_percent, seek: Span::from_ms(90) }).copies()
    };
    let [alone, beside_writer] = [0, 5].map(copies);
    assert!(
        alone < 90.0 && beside_writer >= 0.8 * alone,
        "{alone} % alone, {beside_writer} % beside a writer"
    );
}
