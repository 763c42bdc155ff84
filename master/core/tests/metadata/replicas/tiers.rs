//! Labels of single stores, cold policies, and policies for files that exist already.

use crate::driver::{CAPACITY, Driver, Queries, code, create, register};
use common::wire::chunk_master::Register;
use common::wire::client_master::{ExpectedKind, MasterReply, MasterRequest, Mutation, Policy, SetTime};
use common::wire::space::{ADOPTED_CHUNKS_MAX, ADOPTING_FILES_MAX, ColdPolicy};
use common::*;
use master_core::planner::Plan;
use master_core::{Command, HealthCheck, LeaderView, RULES};

const DAY_NS: i64 = 86_400_000_000_000;

/// Three servers with an SSD and a hard disk each. Files begin on the SSDs, and are cold after 30 days.
fn tiered() -> Driver {
    let mut d = Driver::new();
    for n in 0..6 {
        let server = n as u128 / 2;
        d.apply(Command::Register(Register { server_uuid: server, ..register(n, &format!("r{server}"), 0) }));
        d.apply(Command::StoreLabel { store: StoreId(n as u32 + 1), label: ["ssd", "hdd"][n % 2].into() });
    }
    assert_eq!(set_policy(&mut d, "ssd", 3), None);
    assert_eq!(set_cold(&mut d, "/", "hdd"), None);
    d
}

fn set_policy(d: &mut Driver, label: &str, replication: u8) -> Option<Code> {
    let policy = Policy { label: Some(label.into()), replication: Some(replication), ..Policy::default() };
    code(&d.mutate(Mutation::SetPolicy { path: b"/".into(), policy }))
}

fn set_cold(d: &mut Driver, path: &str, label: &str) -> Option<Code> {
    let policy = Some(ColdPolicy { label: label.into(), unchanged_ms: 30 * DAY_NS as u64 / 1_000_000 });
    code(&d.mutate(Mutation::SetColdPolicy { path: path.into(), policy }))
}

fn add_file(d: &mut Driver, path: &str) -> (FileId, ChunkHandle) {
    let MasterReply::AttrAndChunk { attr, chunk: Some(chunk) } = d.mutate(create(path, true)) else {
        panic!()
    };
    d.apply(Command::Seal { handle: chunk.config.handle, epoch: chunk.config.epoch, length: 1 << 20 });
    (attr.file, chunk.config.handle)
}

/// Carries out the planner's steps, and returns the labels of the chunk's stores.
fn settle(d: &mut Driver, handle: ChunkHandle) -> String {
    for _ in 0..20 {
        if d.plan(handle) == Plan::NoFlaw {
            let members = d.state.storage().config(handle).unwrap().members;
            return members
                .iter()
                .map(|id| d.state.storage().stores().label(*id))
                .collect::<Vec<_>>()
                .join(" ");
        }
        d.apply(d.planned(handle));
        if let Some(repair) = d.state.storage().repair(handle) {
            d.apply(Command::Join {
                handle,
                epoch: repair.epoch,
                replica: repair.target,
                attempt: repair.attempt,
            });
        }
        for store in (1..=6).map(StoreId) {
            let session = d.state.storage().stores().session_of(store).unwrap();
            let (removals, _) = d.state.storage().removals_for(store, 100);
            d.apply(Command::Confirmed { store, session, removals });
        }
    }
    panic!("{handle} does not come to rest");
}

#[test]
fn a_file_moves_to_the_hard_disks_when_its_data_is_old_and_stays_there() {
    let mut d = tiered();
    let (file, handle) = add_file(&mut d, "/f");
    for day in 1..30 {
        d.wall_ns = day * DAY_NS;
        d.mutate(Mutation::Link { from: b"/f".into(), to: format!("/link{day}").into() });
    }
    assert_eq!(settle(&mut d, handle), "ssd ssd ssd");
    d.state = d.reread();
    d.wall_ns = 31 * DAY_NS;
    assert_eq!(settle(&mut d, handle), "hdd hdd hdd", "new names have warmed it");
    d.mutate(Mutation::Extend { file, length: 2 << 20 });
    assert_eq!(settle(&mut d, handle), "hdd hdd hdd");
    d.mutate(Mutation::SetColdPolicy { path: b"/".into(), policy: None });
    assert_eq!(settle(&mut d, handle), "ssd ssd ssd");
}

#[test]
fn neither_a_time_in_the_past_nor_an_old_link_makes_new_data_cold() {
    let mut d = tiered();
    let [(_, dated), (file, extended)] = ["/dated", "/extended"].map(|path| add_file(&mut d, path));
    d.wall_ns = 20 * DAY_NS;
    d.mutate(Mutation::Link { from: b"/extended".into(), to: b"/link".into() });
    d.mutate(Mutation::Extend { file, length: 2 << 20 });
    let atime = SetTime::Keep;
    let mtime = SetTime::At(0);
    d.mutate(Mutation::SetAttr { path: b"/dated".into(), mode: None, uid: None, gid: None, atime, mtime });
    d.wall_ns = 40 * DAY_NS;
    assert_eq!([dated, extended].map(|handle| settle(&mut d, handle)), ["ssd ssd ssd"; 2]);
}

#[test]
fn a_directory_can_opt_out_and_the_trash_does_not_return_to_the_fast_stores() {
    let mut d = tiered();
    let [(_, hot), (_, deleted)] = ["/hot/f", "/f"].map(|path| add_file(&mut d, path));
    assert_eq!(
        [set_cold(&mut d, "/hot", "tape"), set_cold(&mut d, "/hot", "")],
        [Some(Code::BadArgument), None]
    );
    d.wall_ns = 31 * DAY_NS;
    assert_eq!([hot, deleted].map(|handle| settle(&mut d, handle)), ["ssd ssd ssd", "hdd hdd hdd"]);
    d.mutate(Mutation::Unlink { path: b"/f".into(), recursive: false, only: ExpectedKind::Anything });
    assert_eq!(settle(&mut d, deleted), "hdd hdd hdd");
    let Ok(MasterReply::Tiers(report)) = d.state.ask(MasterRequest::Tiers { path: b"/hot".into() }) else {
        panic!()
    };
    assert_eq!((report.cold_policy.unwrap().label.as_str(), report.labels.len()), ("", 6));
}

#[test]
fn existing_files_adopt_a_policy_in_bounded_steps() {
    let mut d = tiered();
    let (file, first) = add_file(&mut d, "/f");
    let add = |index| {
        let declare = (index > 1).then_some(1);
        let MasterReply::Chunk(chunk) =
            d.mutate(Mutation::AddChunk { file, index, declare, near: String::new() })
        else {
            panic!()
        };
        chunk.config.handle
    };
    let last = *(1..=ADOPTED_CHUNKS_MAX).map(add).collect::<Vec<_>>().last().unwrap();
    set_policy(&mut d, "hdd", 2);
    assert_eq!(settle(&mut d, first), "ssd ssd ssd");
    let files = vec![FileId::ROOT, file, FileId(999)];
    assert_eq!(d.mutate(Mutation::AdoptPolicy { files, first: 0 }), MasterReply::Unfinished(vec![file]));
    assert_eq!([first, last].map(|handle| settle(&mut d, handle)), ["hdd hdd", "hdd hdd hdd"]);
    let rest = Mutation::AdoptPolicy { files: vec![file], first: ADOPTED_CHUNKS_MAX };
    assert_eq!(d.mutate(rest), MasterReply::Unfinished(vec![]));
    assert_eq!(settle(&mut d, last), "hdd hdd");
    let too_many = Mutation::AdoptPolicy { files: vec![file; ADOPTING_FILES_MAX + 1], first: 0 };
    assert_eq!(code(&d.mutate(too_many)), Some(Code::BadArgument));
    d.reread();
}

#[test]
fn a_new_server_among_full_ones_does_not_get_a_replica_of_each_chunk() {
    for (rules, expected) in [(RULES, 10..=25), (Feature::ManyRecent.version() - 1, 90..=100)] {
        let mut d = Driver::at_rules(rules);
        d.servers(&["r"; 60], |n| if n == 0 { 0 } else { CAPACITY / 2 });
        let chunks: Vec<_> = (0..100).map(|n| add_file(&mut d, &format!("/{n}")).1).collect();
        let on_new = chunks
            .iter()
            .filter(|handle| d.state.storage().config(**handle).unwrap().members.contains(&StoreId(1)));
        let count = on_new.count();
        assert!(expected.contains(&count), "{count} of 100 in version {rules}");
    }
}

#[test]
fn existing_chunks_keep_two_replicas_and_those_of_linked_files_all() {
    let mut d = tiered();
    let [(single, alone), (linked, shared)] = ["/f", "/g"].map(|path| add_file(&mut d, path));
    d.mutate(Mutation::Link { from: b"/g".into(), to: b"/link".into() });
    set_policy(&mut d, "ssd", 1);
    d.mutate(Mutation::AdoptPolicy { files: vec![single, linked], first: 0 });
    assert_eq!([alone, shared].map(|handle| settle(&mut d, handle)), ["ssd ssd", "ssd ssd ssd"]);
}

#[test]
fn health_warns_of_a_full_cold_label() {
    let mut d = tiered();
    let codes = |d: &Driver| -> Vec<String> {
        HealthCheck::new(&d.state)
            .report(&LeaderView::default())
            .problems
            .into_iter()
            .map(|problem| problem.code)
            .collect()
    };
    assert!(!codes(&d).contains(&"SPACE_LOW".into()));
    d.apply(Command::Usage { stores: [2, 4, 6].map(|id| (StoreId(id), CAPACITY, CAPACITY)).into() });
    assert!(
        codes(&d).contains(&"SPACE_LOW".into()) && !codes(&d).contains(&"SPACE_FULL".into()),
        "{:?}",
        codes(&d)
    );
}
