//! Full links and busy disks. With `--nocapture`, each run prints its plan and its figures, and one that fails
//! prints its trace.

use crate::seeds::seeds;
use common::limits::DEAD_MS;
use sim::load::{Fault, Plan, run};

const SEEDS: u64 = 20;

const SLOW_LINKS: Plan = Plan {
    seed: 0,
    link_mbit_per_s: 10,
    disk_mb_per_s: 60,
    stores: 3,
    clients: 32,
    streams: 32,
    stream_mib: 1,
    depth: 4,
    reads_together: true,
    fault: None,
};
const SLOW_DISKS: Plan =
    Plan { link_mbit_per_s: 10_000, disk_mb_per_s: 30, clients: 400, streams: 400, ..SLOW_LINKS };

fn assert_all_pass(plans: impl IntoIterator<Item = Plan>) {
    let mut failures = vec![];
    for plan in plans {
        match run(plan, false) {
            Ok(done) => println!(
                "{plan:?}: {} ms, of which the writes need {}; {} % on the wire",
                done.stats.duration_ms,
                plan.ideal_ms(),
                done.wire_percent
            ),
            Err(failure) => {
                failure.trace.iter().for_each(|line| println!("{line}"));
                failures.push(format!("SEED={}: {}", plan.seed, failure.message));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn load_alone_costs_no_replica_no_lease_and_no_call() {
    assert_all_pass(seeds(SEEDS).map(Plan::healthy));
}

#[test]
fn a_failed_store_is_left_behind_under_load() {
    assert_all_pass(seeds(SEEDS).map(Plan::faulty));
}

#[test]
fn each_kind_of_failure_is_noticed_while_all_links_are_full() {
    for fault in Fault::STOPS {
        let plan = Plan { link_mbit_per_s: 50, fault: Some(fault), ..SLOW_LINKS };
        let done = run(plan, false).unwrap_or_else(|failure| panic!("{}", failure.message));
        assert!(done.stats.duration_ms < DEAD_MS, "{fault:?}: calls have waited for the repair: {done:?}");
    }
}

#[test]
fn a_slow_store_does_not_set_the_pace_while_all_links_are_full() {
    let full = Plan { link_mbit_per_s: 100, clients: 4, streams: 64, stream_mib: 4, ..SLOW_LINKS };
    for plan in
        seeds(6).flat_map(|seed| Fault::SLOWDOWNS.map(|fault| Plan { seed, fault: Some(fault), ..full }))
    {
        let done = run(plan, false).unwrap_or_else(|failure| panic!("{}", failure.message));
        println!("{plan:?}: {} ms", done.stats.duration_ms);
        // At the slow store's pace, the writes alone would take 20 times as long as they need.
        assert!(done.stats.duration_ms < 5 * plan.ideal_ms(), "{plan:?}: {done:?}");
    }
}

#[test]
fn a_thousand_clients_are_served_on_the_slowest_and_the_fastest_links() {
    let crowd = Plan { clients: 1000, streams: 16, ..SLOW_LINKS };
    assert_all_pass([crowd, Plan { link_mbit_per_s: 25_000, disk_mb_per_s: 3000, stream_mib: 8, ..crowd }]);
}

#[test]
#[ignore = "second tier: it takes half a minute"]
fn plans_that_failed_once() {
    // New clients hedged all their reads, fetches swamped the disks, and one attempt used up a deadline.
    let long_queue = Plan { streams: 256, ..Plan::faulty(6080) };
    assert_all_pass([Plan::healthy(5011), Plan::faulty(6059), long_queue]);
    // Small writes were refused for their age until they could not be repeated.
    assert_all_pass([Plan::healthy(6022)]);
}

#[test]
fn a_seed_determines_its_run() {
    let plan = Plan { clients: 2, streams: 4, ..SLOW_LINKS };
    let [first, second] = [plan; 2].map(|plan| run(plan, true).unwrap().stats.fingerprint);
    assert_eq!(first, second);
}

#[test]
fn bursts_on_slow_links_and_slow_disks_only_take_longer() {
    assert_all_pass([SLOW_LINKS, SLOW_DISKS]);
}

#[test]
#[cfg(debug_assertions)]
fn the_same_bursts_fail_if_waiting_is_taken_for_failure() {
    use common::Mutant::{AdmitsAllWrites, NoProgressNotices, WaitEndsByAge};
    use common::mutant::switch;

    for (mutant, plan) in
        [(WaitEndsByAge, SLOW_LINKS), (NoProgressNotices, SLOW_LINKS), (AdmitsAllWrites, SLOW_DISKS)]
    {
        switch::set(Some(mutant));
        let outcome = run(plan, false);
        switch::set(None);
        let Err(failure) = outcome else { panic!("{mutant:?} is not found: {outcome:?}") };
        println!("{mutant:?} is found: {}", failure.message);
    }
}
