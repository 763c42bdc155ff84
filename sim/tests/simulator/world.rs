//! Runs the simulator with many seeds in each scenario.

use crate::seeds::seeds;
use sim::run::{RunStats, run};
use sim::world::World;
use sim::world::plan::Plan;
use sim::world::scenarios::scenarios;

fn check(scenario: &str, default: u64) {
    let scenarios = scenarios();
    let (_, options) = scenarios.iter().find(|(name, _)| *name == scenario).expect("it is in the list");
    let mut all = RunStats::default();
    let seeds = seeds(default);
    // Rare events need not happen if only a few seeds were requested.
    let many = seeds.end - seeds.start >= default;
    for seed in seeds {
        match run(&Plan::new(scenario, options.clone(), seed)) {
            Ok(done) => all = all + done,
            Err(failure) => {
                for line in &failure.trace[failure.trace.len().saturating_sub(60)..] {
                    eprintln!("{line}");
                }
                panic!("SEED={seed} in {scenario}: {}", failure.message);
            }
        }
    }
    let RunStats {
        repairs,
        lost_chunks: lost,
        direct_reads: here,
        defragmented_bytes: gathered,
        compacted_bytes,
        ..
    } = all;
    println!(
        "{repairs} attempts to make a replica, {lost} chunks lost and said to be, {here} reads off disks, \
         {gathered} bytes gathered, {compacted_bytes} compacted"
    );
    // In these scenarios, direct reads succeed only by chance, because data moves all the time.
    let is_calm = options.replicas > 1 && scenario != "checkpoints";
    let loses_more = options.losses > 1 || options.recovery_losses > 0;
    assert!(lost == 0 || loses_more, "{lost} chunks were lost within the fault model");
    if many {
        assert!(here > 0 || !is_calm, "no client has read a store's disk directly");
        assert!(
            all.intra_server_moves > 0 || options.second_disks == 0,
            "no replica has moved within its server"
        );
        assert!(all.uploads > 0 || options.uploads == 0, "no upload was ever completed");
        assert!(all.primary_moves > 0 || options.client_cuts == 0, "no writer ever got another primary");
        assert!(all.unfinished_copies > 0 || options.puts == 0, "no unfinished chunk was ever copied");
        assert!(all.coded_put_chunks > 0 || options.puts == 0, "no chunk of a put was ever coded");
        let refuses = options.set_backs > 0 && !options.positions_unreported;
        assert!(all.refused_stores > 0 || !refuses, "no store was ever refused");
        assert!(repairs > 0 || !options.positions_unreported, "no incomplete replica was ever replaced");
        assert!(all.degraded_streams > 0 || !options.degraded_streams, "no client ever decoded a chunk");
        let jobs = [all.coded_chunks, all.decoded_chunks, all.rebuilt_strips];
        assert!(!jobs.contains(&0) || options.policies == 0, "a kind of job never succeeded: {jobs:?}");
        assert!(gathered > 0 || !options.small, "nothing was ever defragmented");
        assert!(compacted_bytes > 0 || options.checkpoints < 60, "nothing was ever compacted");
        assert!(options.kills == 0 || options.replicas == 1 || repairs > 0, "nothing was ever repaired");
    }
}

macro_rules! worlds {
    ($($test:ident: $scenario:literal, $seeds:literal;)*) => {
        $(#[test]
        fn $test() {
            check($scenario, $seeds);
        })*

        #[test]
        fn every_scenario_is_run_here() {
            let names: Vec<&str> = scenarios().into_iter().map(|(name, _)| name).collect();
            assert_eq!(names, [$($scenario),*]);
        }
    };
}

worlds! {
    each_seed_draws_its_own_rates: "varied", 200;
    appends: "appends", 20;
    overwrites: "overwrites", 20;
    appends_under_kills: "appends-kills", 40;
    appends_under_power_failures: "appends-power", 40;
    overwrites_under_power_failures: "overwrites-power", 60;
    a_single_replica_under_power_failures: "single-power", 40;
    replicas_are_made_while_stores_die: "repair-kills", 40;
    replicas_are_made_while_stores_lose_power: "repair-power", 40;
    processes_stand_still: "pauses", 20;
    connections_are_cut: "cuts", 20;
    stores_become_islands: "islands", 20;
    everything_at_once: "net", 20;
    everything_at_once_with_power: "net-power", 20;
    fenced_writers_overwrite_nobody: "fences", 10;
    locks_are_released_after_the_writes_under_them: "fences-slow", 4;
    chunks_come_into_being: "births", 40;
    chunks_are_lost_where_they_were_made: "cradles", 40;
    ten_seconds_of_it: "long", 5;
    checkpoints_follow_each_other_while_stores_lose_power: "checkpoints", 100;
    snapshots_are_taken_while_stores_die: "snapshots", 30;
    snapshots_are_taken_while_all_goes_wrong: "snapshots-power", 20;
    chunks_are_cloned_while_stores_die: "clones", 30;
    chunks_are_cloned_while_all_goes_wrong: "clones-power", 20;
    scattered_chunks_are_gathered_while_stores_lose_power: "scattered", 30;
    files_are_cut_while_stores_die: "truncations", 30;
    files_are_cut_while_all_goes_wrong: "truncations-power", 20;
    files_are_cut_while_others_clone_them: "truncations-clones", 30;
    files_are_emptied_while_records_are_appended: "emptyings", 30;
    files_are_emptied_while_all_goes_wrong: "emptyings-power", 20;
    disks_hang: "hangs", 30;
    data_changes_on_disks: "damage", 60;
    links_are_busy: "busy", 30;
    hundreds_append_to_one_chunk: "crowd", 5;
    a_store_is_lost_for_good: "loss", 20;
    more_is_lost_than_anything_survives: "beyond", 20;
    the_last_live_member_is_copied: "survivor", 20;
    the_last_live_member_is_copied_for_snapshots: "survivor-snapshots", 15;
    one_of_three_members_is_left: "survivor-of-three", 10;
    the_masters_are_recovered: "recovery", 20;
    the_masters_are_lost_with_most_replicas: "recovery-losses", 40;
    uploads_are_completed_while_snapshots_are_taken_and_stores_die: "uploads-snapshots", 20;
    a_store_is_set_back_to_an_earlier_image: "images", 40;
    a_store_is_set_back_and_the_masters_do_not_notice: "recent-images", 40;
    coded_files_are_used_in_every_way: "coded", 40;
    chunks_are_coded_while_stores_lose_power_and_data: "coded-power", 30;
    chunks_are_coded_while_the_network_fails: "coded-net", 30;
    stores_with_strips_are_lost: "coded-losses", 30;
    clients_decode_chunks_that_change: "coded-streams", 15;
    the_masters_of_coded_chunks_are_recovered: "coded-recovery", 30;
    stores_that_were_set_back_find_what_they_lack: "inventories", 20;
    complete_stores_miss_nothing_in_their_inventories: "coded-inventories", 30;
    disks_seek_and_stores_guess_their_kind: "hard-disks", 400;
    disks_seek_while_stores_lose_power: "hard-disks-power", 30;
    chunks_are_coded_on_disks_that_seek: "hard-disks-coded", 30;
    no_reader_sees_zeros_of_an_unfinished_put: "puts", 20;
    replicas_move_between_the_disks_of_a_server: "disks", 120;
    clients_miss_stores_and_report_at_random: "client-links", 40;
}

#[test]
fn runs_with_the_same_seed_are_equal() {
    let (name, options) = scenarios().into_iter().find(|(name, _)| *name == "net-power").unwrap();
    let trace = || {
        let mut world = World::new(Plan::new(name, options.clone(), 42));
        world.run();
        world.trace
    };
    assert_eq!(trace(), trace());
}

/// Reduced plans (`cairn sim`) that once broke a guarantee. Each bug was too rare for the seeds above.
///
/// - A primary lost power, and with it a chunk that it had just created. It treated the chunk as a new one,
///   although another replica had a record of it.
/// - A restarted store accepted the answer to a request from before its restart, because both had the same
///   number. Its copy of a chunk then lacked the beginning.
/// - A chunk without any write never got new replicas.
/// - A primary did not know of a snapshot for which its predecessor had forked the chunk, and wrote without a
///   fork.
/// - A restarted replica had no space for some data, and never fetched it again.
/// - A joining replica became the only replica without learning of it, and refused all requests.
/// - A chunk belonged only to a snapshot of which its new primary did not know. The primary accepted writes
///   to it.
/// - A chunk was copied to a store twice in the same epoch, since the masters had begun another attempt.
///   After a restart, the store had the uncommitted records of the first copy, whose blocks belonged to
///   others.
/// - A store got a configuration late, when it had a new lease and was no replica any more. It served the
///   chunk as empty.
/// - A new primary that had not taken over yet confirmed a truncation. The old one acknowledged another
///   write.
/// - An old primary that took a chunk for deleted did not let the new one take over, although a snapshot
///   needed it.
/// - A snapshot was deleted while one of its chunks was cloned. The clone got a later write to the live file.
/// - A primary stayed busy after a fork that was not needed, and so never reported that its replica was
///   corrupt.
/// - A coded chunk was truncated while a snapshot needed it. The next primary missed the answer with the new
///   length.
/// - The end of a way back made the masters forget the copy of a repair in progress, which was then never
///   deleted.
/// - A store is set back to a strip of an earlier conversion. Only its label keeps it from being read.
/// - A late refusal of a fork told the reader of a snapshot that the chunk does not exist.
/// - A checkpoint had the deletion of a chunk whose seal and last write followed it in the log. The store did
///   not open.
/// - An old copy was brought up to date from a trimmed replica, and served outdated bytes behind the end of
///   the file.
#[test]
fn plans_that_failed_once() {
    for text in [
        include_str!("../plans/lost-birth.json"),
        include_str!("../plans/lost-birth-unnoticed.json"),
        include_str!("../plans/answer-to-an-earlier-life.json"),
        include_str!("../plans/nobody-has-it.json"),
        include_str!("../plans/snapshot-unheard-of.json"),
        include_str!("../plans/no-room-once.json"),
        include_str!("../plans/member-unknowing.json"),
        include_str!("../plans/gone-taken-over.json"),
        include_str!("../plans/copied-twice.json"),
        include_str!("../plans/fork-of-a-restarted-primary.json"),
        include_str!("../plans/fork-of-a-replaced-primary.json"),
        include_str!("../plans/fork-of-an-earlier-epoch.json"),
        include_str!("../plans/read-behind-a-late-fork.json"),
        include_str!("../plans/read-behind-a-refused-fork.json"),
        include_str!("../plans/read-behind-a-refused-join.json"),
        include_str!("../plans/read-behind-a-late-join.json"),
        include_str!("../plans/read-behind-a-refused-report.json"),
        include_str!("../plans/clone-of-a-lost-chunk.json"),
        include_str!("../plans/answer-to-an-earlier-lease.json"),
        include_str!("../plans/truncation-at-a-new-primary.json"),
        include_str!("../plans/dropped-batch-in-the-next-segment.json"),
        include_str!("../plans/truncation-at-a-former-replica.json"),
        include_str!("../plans/truncation-at-a-primary-that-was-down.json"),
        include_str!("../plans/takeover-for-a-snapshot.json"),
        include_str!("../plans/placeholders-of-readers.json"),
        include_str!("../plans/refusal-of-an-old-primary.json"),
        include_str!("../plans/old-copy-ahead-of-its-primary.json"),
        include_str!("../plans/clone-of-a-deleted-snapshot.json"),
        include_str!("../plans/corrupt-after-a-needless-fork.json"),
        include_str!("../plans/truncation-of-strips-in-a-snapshot.json"),
        include_str!("../plans/copy-begun-before-a-takeover.json"),
        include_str!("../plans/strip-of-an-earlier-conversion.json"),
        include_str!("../plans/deleted-before-its-records-were-written.json"),
        include_str!("../plans/old-copy-of-a-trimmed-chunk.json"),
    ] {
        let plan: Plan = serde_json::from_str(text).unwrap();
        plan.check().unwrap();
        if let Err(failure) = run(&plan) {
            panic!("{} {}: {}", plan.scenario, plan.seed, failure.message);
        }
    }
}
