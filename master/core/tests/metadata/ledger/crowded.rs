//! A crowded store gives up only what it has.

use super::*;
use common::ClientId;
use common::wire::delegation::DelegationRequest;

#[test]
fn a_crowded_store_gives_up_its_own_oldest_trash_and_no_more() {
    let mut c = Cluster::new();
    for path in ["/home/thesis", "/ssd/1", "/ssd/tree/sub/2", "/ssd/3"] {
        c.write(path, 10 * MIB);
    }
    c.change(create("/ssd/empty", false));
    ["/home/thesis", "/ssd/empty", "/ssd/1", "/ssd/tree", "/ssd/3"]
        .into_iter()
        .for_each(|path| c.delete(path));
    c.crowd(SSD, 15 * MIB);
    assert_eq!(
        c.wait(GRACE_MS - 2),
        ReclaimFinding::default(),
        "programs may have them open, and writers wait"
    );
    c.wait(2);
    assert_eq!(c.trash(), ["/home/thesis", "/ssd/empty", "/ssd/3"]);
    assert_eq!(c.d.state.inode_and_chunk_counts().1, 2, "the chunks are deleted");
}

#[test]
fn one_full_store_costs_the_trash_a_replica_and_only_a_full_cluster_its_files() {
    let mut c = Cluster::new();
    let files = ["/old", "/new", "/kept"].map(|path| c.write(path, 10 * MIB));
    ["/old", "/new"].into_iter().for_each(|path| c.delete(path));
    let replicas = |c: &Cluster| {
        files.map(|file| match c.d.state.contents().layout(file, 0, 1) {
            Ok(MasterReply::Layout { chunks, .. }) => Some(chunks[0].config.members.len()),
            _ => None,
        })
    };
    c.crowd(StoreId(1), MIB);
    for command in c.wait(GRACE_MS).spared_replicas {
        c.d.apply(command);
    }
    assert_eq!(replicas(&c), [Some(2), Some(3), Some(3)]);
    c.crowd(StoreId(1), CAPACITY / 100 * 6);
    for command in c.wait(1).spared_replicas {
        c.d.apply(command);
    }
    assert_eq!(replicas(&c), [Some(2), Some(2), Some(3)]);
    assert!(c.free("/") > CAPACITY / 2, "two servers have space");

    c.crowd(StoreId(2), MIB);
    c.wait(1);
    assert_eq!(c.trash(), ["/new"]);
}

#[test]
fn a_directory_that_wants_more_replicas_than_its_label_has_servers_keeps_no_trash_there() {
    let mut c = Cluster::new();
    c.mkdir("/ssd/three");
    let policy = Policy { replication: Some(3), ..Policy::default() };
    c.change(Mutation::SetPolicy { path: "/ssd/three".into(), policy });
    c.write("/ssd/f", MIB);
    c.delete("/ssd/f");
    c.crowd(SSD, 1);
    c.wait(GRACE_MS);
    assert!(c.trash().is_empty());
}

#[test]
fn trash_whose_deletion_would_free_nothing_stays_and_writers_do_not_wait_for_it() {
    let mut c = Cluster::new();
    let [_, _, open, _] =
        ["/ssd/s/kept", "/ssd/tree/linked", "/ssd/open", "/home/f"].map(|path| c.write(path, MIB));
    c.change(Mutation::Snapshot { path: "/ssd/s".into(), name: "s".into() });
    c.change(Mutation::Link { from: "/ssd/tree/linked".into(), to: "/ssd/other".into() });
    let deleted = ["/ssd/s/kept", "/ssd/tree", "/ssd/open", "/home/f"];
    deleted.into_iter().for_each(|path| c.delete(path));
    c.report_open(open);
    c.crowd(SSD, 100 * MIB);
    let useless_until_ns = c.wait(GRACE_MS).exhausted_until_ns;
    assert_eq!(c.trash(), deleted);
    assert!(!c.d.state.contents().has_reclaimable_space_after(useless_until_ns));
    c.change(Mutation::DeleteSnapshot { path: "/ssd/s".into(), name: "s".into() });
    c.wait(1);
    assert_eq!(c.trash(), deleted[1..]);
    c.delete("/ssd/other");
    assert!(
        c.d.state.contents().has_reclaimable_space_after(useless_until_ns),
        "the leader has not seen this entry"
    );
}

#[test]
fn what_a_tenant_deletes_beyond_its_quota_costs_others_no_trash() {
    let mut c = Cluster::new();
    c.limit("/ssd/q", None, Some(10 * MIB));
    c.write("/ssd/thesis", MIB);
    c.delete("/ssd/thesis");
    c.wait(GRACE_MS);
    for _ in 0..3 {
        c.write("/ssd/q/f", 5 * MIB);
        c.write("/ssd/q/new", 5 * MIB);
        c.change(rename("/ssd/q/new", "/ssd/q/f"));
        c.delete("/ssd/q/f");
    }
    // Three files were replaced, and one is too much for the trash.
    c.crowd(SSD, 20 * MIB);
    assert_eq!(c.wait(1), ReclaimFinding::default());
    c.crowd(SSD, 20 * MIB + 1);
    c.wait(1);
    assert_eq!(c.trash(), ["/ssd/q/f"; 3]);
}

#[test]
fn the_search_gets_past_more_useless_trash_than_one_round_reads() {
    let mut c = Cluster::new();
    // Each hole is a step of the search.
    for n in 0..120 {
        let file =
            file_of(c.change(create(&format!("/{}/{n}", if n < 60 { "tree" } else { "single" }), false)));
        (0..900).for_each(|index| _ = c.change(Mutation::AddHole { file, index, length: 1 }));
    }
    c.delete("/tree");
    (60..120).for_each(|n| c.delete(&format!("/single/{n}")));
    c.write("/ssd/f", MIB);
    c.delete("/ssd/f");
    c.crowd(SSD, 1);
    assert_eq!([GRACE_MS, 1].map(|ms| c.wait(ms)), [ReclaimFinding::default(), ReclaimFinding::default()]);
    assert_eq!(c.wait(1).reclaim.map(|reclaim| reclaim.trash.len()), Some(1));
    assert_eq!(c.trash().len(), 61);
}

#[test]
fn a_crowded_store_ends_only_silent_puts_that_have_data_on_it() {
    let mut c = Cluster::new();
    let [killed, alive, elsewhere] =
        ["/ssd/a", "/ssd/b", "/c"].map(|path| file_of(c.change(begin_put(path, 0))));
    let released = Mutation::CreateUnnamed { like: "/ssd/d".into(), chunk: true, near: String::new() };
    let released = file_of(c.change(released));
    let left = |c: &Cluster| [killed, alive, elsewhere, released].map(|file| c.attr(file).is_some());
    c.crowd(SSD, 100 * MIB);
    c.wait(GRACE_MS / 2);
    c.report_open(alive);
    c.wait(GRACE_MS / 2 + 1);
    assert_eq!(left(&c), [false, true, true, true]);
    c.crowd(SSD, 0);
    c.wait(ORPHAN_MS);
    assert_eq!(left(&c), [false, false, false, true], "writers of released builds do not renew their puts");
}

#[test]
fn what_was_restored_or_renewed_after_the_leader_chose_it_stays() {
    let mut c = Cluster::new();
    c.write("/ssd/f", MIB);
    c.delete("/ssd/f");
    let put = file_of(c.change(begin_put("/ssd/g", 0)));
    c.crowd(SSD, 100 * MIB);
    let chosen = c.search.run_round(c.d.state.contents(), c.d.state.clock_ns()).reclaim.unwrap();
    assert_eq!((chosen.trash.len(), chosen.puts.len()), (1, 1));
    c.crowd(SSD, 0);
    c.d.apply(Command::Reclaim(chosen.clone()));
    c.wait(GRACE_MS);
    c.change(undelete("/ssd/f"));
    c.delete("/ssd/f");
    c.report_open(put);
    c.d.apply(Command::Reclaim(chosen));
    c.wait(1);
    assert_eq!((c.trash(), c.attr(put).is_some()), (vec!["/ssd/f".to_owned()], true));
}

#[test]
fn a_crowded_store_switches_write_behind_off_only_where_it_is_used() {
    for (rules, elsewhere) in [(RULES, None), (Feature::Erasure.version(), Some(Code::Locked))] {
        let mut c = Cluster::at_rules(rules);
        c.mkdir("/home");
        c.crowd(SSD, 1);
        let holder = ClientId(9);
        c.change(Mutation::Delegation(DelegationRequest::Begin { holder, name: String::new() }));
        let refusals = ["/ssd", "/home"].map(|path| {
            let directory = c.d.state.lookup().stat(path.as_bytes()).unwrap().file;
            c.refusal(Mutation::Delegation(DelegationRequest::Delegate { holder, directory }))
        });
        assert_eq!(refusals, [Some(Code::Locked), elsewhere]);
    }
}
