//! Stories about the lease of a store. Times are milliseconds on its clock.

use crate::Node;
use crate::io::{DiskDone, FileRef, Input, MasterQuery, Output, QueryKind, Token};
use crate::server::renewal::{HeartbeatAnswer, Lease, RenewalStep, Renewed};
use crate::store::StoreConfig;
use crate::store::checkpoint::first_checkpoint;
use crate::store::recover::recover;
use bytes::Bytes;
use common::limits::{HEARTBEAT_COPYING_MS, LOG_BATCH_BYTES_MAX, SESSION_HELD_MS, SESSION_MS};
use common::wire::ChunkConfig;
use common::wire::chunk_master::{RepairInstruction, ReplicaRemoval, StoreReply, TruncationCursor};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::local::{Head, ValidityUpdate};
use common::{ChunkHandle, Code, Epoch, SessionId, Span, StoreId, Time};
use std::collections::VecDeque;
use std::num::NonZeroU32;

const FIRST: SessionId = SessionId(1);
const SECOND: SessionId = SessionId(2);

fn at(ms: u64) -> Time {
    Time(0) + Span::from_ms(ms)
}

/// The answer to a heartbeat that was sent at this time. It extends the lease.
fn answer(session: SessionId, sent: u64) -> HeartbeatAnswer {
    HeartbeatAnswer::extending(session, at(sent), SESSION_MS, ChunkHandle(100))
}

/// Like `answer`, with the instruction to delete these chunks.
fn answer_with_removals(session: SessionId, sent: u64, chunks: &[u64]) -> HeartbeatAnswer {
    let mut answer = answer(session, sent);
    answer.renewal.removals = chunks.iter().map(|chunk| deletion(*chunk)).collect();
    answer
}

fn deletion(chunk: u64) -> ReplicaRemoval {
    ReplicaRemoval { handle: ChunkHandle(chunk), epoch: Epoch::DELETED, discard: true }
}

fn repair() -> RepairInstruction {
    let handle = ChunkHandle(4);
    let epoch = Epoch::first(0);
    let primary = StoreId(2);
    let config = ChunkConfig { handle, epoch, primary, members: vec![primary], sealed: None, wait_ms: 0 };
    RepairInstruction { config, attempt: 1 }
}

/// A store with an empty disk, whose operations complete only when the test completes them.
struct Store {
    node: Node,
    disk: VecDeque<Token>,
    /// The lease in the validity table, which clients on the same host read.
    head: Head,
    outputs: Vec<Output>,
}

impl Store {
    /// A store that has registered and got its first lease.
    fn registered() -> Store {
        let config = StoreConfig {
            tag: 1,
            log_segment_bytes: 2 * LOG_BATCH_BYTES_MAX as u64,
            extent_segment_bytes: 16 << 20,
            ..StoreConfig::default()
        };
        let checkpoint = first_checkpoint(&config);
        let mut read = |file: FileRef, offset: u64, len: u32| {
            let mut bytes = vec![0; len as usize];
            if file == FileRef::Checkpoint(1) {
                let written = checkpoint.iter().skip(offset as usize);
                bytes.iter_mut().zip(written).for_each(|(to, from)| *to = *from);
            }
            Ok(Bytes::from(bytes))
        };
        let recovered = recover(config, &mut read, &|_| false).expect("an empty store is sound");
        let node = Node::new(StoreId(1), recovered);
        let mut store = Store { node, disk: VecDeque::new(), head: Head::default(), outputs: vec![] };
        store.step(1, Input::Registered { session: FIRST, next_chunk: ChunkHandle(100) });
        store
    }

    fn step(&mut self, ms: u64, input: Input) {
        let mut out = vec![];
        self.node.step(at(ms), input, &mut out);
        for output in out {
            match output {
                Output::Disk(op) => self.disk.push_back(op.token),
                Output::Validity(ValidityUpdate::Head(head)) => self.head = head,
                other => self.outputs.push(other),
            }
        }
    }

    fn hears(&mut self, ms: u64, answer: HeartbeatAnswer) {
        self.step(ms, Input::HeartbeatAnswered(answer));
    }

    fn disk_completes_everything(&mut self, ms: u64) {
        while let Some(token) = self.disk.pop_front() {
            self.step(ms, Input::Disk(DiskDone { token, result: Ok(Bytes::new()) }));
        }
    }

    /// Whether the store serves clients at this time: those that ask it, and those that read its disk.
    fn serves(&mut self, ms: u64) -> bool {
        let epoch = Epoch::first(0);
        let msg = ClientChunk::Stat { handle: ChunkHandle(1) };
        self.outputs.clear();
        self.step(ms, Input::Client { conn: 1, request: 1, epoch, snapshot: 0, msg, data: Bytes::new() });
        let is_refused = |output: &Output| match output {
            Output::Reply { msg: ClientChunkReply::Refused(refusal), .. } => {
                refusal.code == Code::NotInSession
            }
            _ => false,
        };
        let serves = !self.outputs.iter().any(is_refused);
        assert_eq!(serves, at(ms) < self.head.until, "direct reads at {ms}");
        serves
    }

    fn renewals(&mut self) -> Vec<Renewed> {
        let renewed = |output| match output {
            Output::Renewed(renewed) => Some(renewed),
            _ => None,
        };
        std::mem::take(&mut self.outputs).into_iter().filter_map(renewed).collect()
    }
}

#[test]
fn a_lease_counts_from_the_sending_of_the_heartbeat_and_not_from_the_receipt_of_the_answer() {
    let mut store = Store::registered();
    assert!(!store.serves(900), "no heartbeat was answered yet");
    store.hears(2500, answer(FIRST, 1000));
    assert!(store.serves(1000 + SESSION_HELD_MS - 1));
    assert!(!store.serves(1000 + SESSION_HELD_MS));
    // This answer took longer than the lease lasts.
    store.hears(6000, answer(FIRST, 4000));
    assert!(!store.serves(6001));
}

#[test]
fn a_removal_is_durable_before_the_lease_is_extended() {
    let mut store = Store::registered();
    store.hears(1001, answer(FIRST, 1000));
    store.disk_completes_everything(1002);
    store.renewals();

    store.hears(1251, answer_with_removals(FIRST, 1250, &[7, 8]));
    assert!(store.serves(2990), "the earlier renewal still holds");
    assert!(!store.serves(3000), "the disk has not written the removals");
    assert_eq!(store.renewals(), []);

    store.disk_completes_everything(3010);
    let renewals = store.renewals();
    assert_eq!(renewals.len(), 1);
    assert_eq!(renewals[0].until, at(1250 + SESSION_HELD_MS));
    assert_eq!(renewals[0].removals, [deletion(7), deletion(8)], "the next heartbeat confirms them");
    assert!(store.serves(3020));
}

#[test]
fn an_answer_to_a_heartbeat_of_an_earlier_lease_changes_nothing() {
    let mut store = Store::registered();
    store.disk_completes_everything(2);
    store.step(5000, Input::Registered { session: SECOND, next_chunk: ChunkHandle(100) });
    let mut late = answer_with_removals(FIRST, 4900, &[7]);
    late.renewal.snapshot = 3;
    store.hears(5001, late);
    assert!(!store.serves(5002));
    assert_eq!((store.node.snapshot(), store.node.stats().tombstones), (0, 0));
    store.hears(5011, answer(SECOND, 5010));
    assert!(store.serves(5012));
}

#[test]
fn a_store_with_a_stalled_disk_ends_its_lease_before_the_masters_do() {
    let mut store = Store::registered();
    store.hears(1001, answer(FIRST, 1000));
    assert!(store.serves(1100));
    store.step(1400, Input::EndSession);
    assert!(store.outputs.contains(&Output::SessionOver(FIRST)), "the masters may end it now");
    assert!(!store.serves(1401));
    // The heartbeat was sent before.
    store.hears(1402, answer(FIRST, 1399));
    assert!(!store.serves(1403), "the masters may have appointed other primaries");
    store.step(1404, Input::SelfFenced);
    store.step(1800, Input::Registered { session: SECOND, next_chunk: ChunkHandle(100) });
    store.hears(1802, answer(SECOND, 1801));
    assert!(store.serves(1803));
}

#[test]
fn no_answer_restores_the_lease_of_a_store_whose_disk_has_failed() {
    let mut store = Store::registered();
    store.hears(1001, answer(FIRST, 1000));
    store.disk_completes_everything(1002);
    store.hears(1251, answer_with_removals(FIRST, 1250, &[7]));
    let token = store.disk.pop_front().expect("the removal is written");
    store.step(1260, Input::Disk(DiskDone { token, result: Err("I/O error".into()) }));
    assert!(store.outputs.iter().any(|output| matches!(output, Output::Failed(_))));
    store.hears(1270, answer(FIRST, 1255));
    assert_eq!(store.head, Head::default(), "clients on this host could read outdated data");
}

#[test]
fn the_store_learns_of_snapshots_and_truncations_first_and_of_the_extension_last() {
    let mut lease = Lease::default();
    let mut all = answer_with_removals(FIRST, 1000, &[7]);
    all.truncated = Some(vec![ChunkHandle(3)]);
    all.renewal.snapshot = 5;
    let truncation_cursor = TruncationCursor { term: 2, number: 9 };
    all.truncation_cursor = truncation_cursor;
    let repairs = vec![repair()];
    all.renewal.repairs = repairs.clone();

    let begun = lease.on_answer(all);
    assert_eq!(
        begun,
        [
            RenewalStep::Snapshot(5),
            RenewalStep::Truncate(Some(vec![ChunkHandle(3)])),
            RenewalStep::Remove(vec![deletion(7)]),
        ]
    );
    assert_eq!(lease.held_at(at(1001)), None);

    let renewed = Renewed {
        session: FIRST,
        until: at(1000 + SESSION_HELD_MS),
        removals: vec![deletion(7)],
        truncation_cursor,
        fences: Default::default(),
        next_heartbeat: Some(Span(0)),
    };
    let done = lease.on_removal_durable(deletion(7));
    assert_eq!(
        done,
        [RenewalStep::RepairsAndJobs(repairs, vec![]), RenewalStep::Extend(renewed, ChunkHandle(100))]
    );
    assert_eq!(lease.held_at(at(1001)), Some(FIRST));
}

/// The masters repeat a removal until it is confirmed, so two answers can name it.
#[test]
fn a_removal_that_is_carried_out_twice_does_not_count_for_another_one() {
    let mut lease = Lease::default();
    lease.on_answer(answer_with_removals(FIRST, 1000, &[7]));
    lease.on_answer(answer_with_removals(FIRST, 1250, &[7, 8]));
    assert_eq!(lease.on_removal_durable(deletion(7)), []);
    assert_eq!(lease.on_removal_durable(deletion(7)), []);
    assert_eq!(lease.held_at(at(1300)), None, "the removal of c8 is not durable");
    assert_ne!(lease.on_removal_durable(deletion(8)), []);
    assert_eq!(lease.held_at(at(1250 + SESSION_HELD_MS - 1)), Some(FIRST));
}

/// With more removals than fit into one answer, the masters extend the lease only with the last ones.
#[test]
fn many_removals_neither_shorten_the_lease_nor_use_it_up() {
    let mut store = Store::registered();
    store.hears(1001, answer(FIRST, 1000));
    store.disk_completes_everything(1002);
    store.renewals();

    let mut first = answer_with_removals(FIRST, 1250, &[7]);
    first.renewal.session_ms = 0;
    store.hears(1251, first);
    store.disk_completes_everything(1252);

    let renewals = store.renewals();
    assert_eq!(renewals.len(), 1);
    assert_eq!(renewals[0].until, at(1000 + SESSION_HELD_MS), "what was granted before remains valid");
    assert_eq!(renewals[0].next_heartbeat, Some(Span(0)), "the store gets the other removals at once");
    assert!(store.serves(1300));
}

#[test]
fn the_next_heartbeat_comes_early_if_somebody_waits_for_it() {
    let next = |change: fn(&mut HeartbeatAnswer)| {
        let mut lease = Lease::default();
        let mut answer = answer(FIRST, 1000);
        change(&mut answer);
        let mut steps = lease.on_answer(answer.clone());
        for removal in answer.renewal.removals {
            steps.extend(lease.on_removal_durable(removal));
        }
        match steps.pop() {
            Some(RenewalStep::Extend(renewed, _)) => renewed.next_heartbeat,
            other => panic!("the lease is not extended: {other:?}"),
        }
    };
    let at_once = Some(Span(0));
    assert_eq!(next(|_| {}), None);
    assert_eq!(next(|answer| answer.renewal.removals = vec![deletion(7)]), None);
    let no_replica = |answer: &mut HeartbeatAnswer| {
        let epoch = Epoch::first(0).next();
        answer.renewal.removals = vec![ReplicaRemoval { epoch, discard: false, ..deletion(7) }];
    };
    assert_eq!(next(no_replica), at_once, "the primary may wait for the confirmation");
    assert_eq!(next(|answer| answer.renewal.snapshot = 1), at_once, "a client waits for the snapshot");
    let copies = next(|answer| answer.renewal.repairs = vec![repair()]);
    assert_eq!(copies, Some(Span::from_ms(HEARTBEAT_COPYING_MS)));
}

/// The masters say how long the leases of removed replicas still hold.
#[test]
fn a_primary_waits_longer_for_removed_replicas_if_the_answer_took_long() {
    let ask = MasterQuery { handle: ChunkHandle(4), number: NonZeroU32::MIN, kind: QueryKind::Confirm };
    let config = ChunkConfig { wait_ms: 300, ..repair().config };
    match ask.answer(StoreReply::Config(config), Span::from_ms(1000)) {
        Input::MasterAnswer { answer: Ok(config), .. } => assert_eq!(config.wait_ms, 350),
        other => panic!("the answer is a configuration: {other:?}"),
    }
}
