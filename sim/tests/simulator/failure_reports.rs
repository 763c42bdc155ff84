//! Tests failure reports: a primary with a faulty replica, and masters that refuse to help.

use bytes::Bytes;
use chunkserver_core::Node;
use chunkserver_core::io::{Input, MasterQuery, Output, QueryKind};
use chunkserver_core::renewal::HeartbeatAnswer;
use common::limits::{APPLY_TIMEOUT_MS, BUSY_TIMEOUT_MS};
use common::wire::chunk_chunk::{Origin, Peer};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::{ChunkConfig, Piece};
use common::*;
use sim::world::{empty_disk, open, small_store};

const MEMBERS: [StoreId; 2] = [StoreId(2), StoreId(3)];
/// Simulated duration of a test in milliseconds.
const SPAN_MS: u64 = 3000;
/// Interval at which a primary repeats a refused request to the masters, in milliseconds.
const AGAIN_MS: u64 = 100;

fn config(handle: ChunkHandle, epoch: Epoch) -> ChunkConfig {
    let members = [StoreId(1)].into_iter().chain(MEMBERS).collect();
    ChunkConfig { handle, epoch, primary: StoreId(1), members, sealed: None, wait_ms: 0 }
}

fn write(seq: u64, handle: ChunkHandle) -> Input {
    let config = config(handle, Epoch::first(0));
    let data = vec![7; 512];
    let msg = ClientChunk::Write {
        request: RequestId { client: ClientId(9), seq },
        lowest: 1,
        handle,
        offset: None,
        len: data.len() as u32,
        inline: Some(Piece::of(&data)),
        create: Some(config),
    };
    Input::Client { conn: 1, request: seq, epoch: Epoch::first(0), snapshot: 0, msg, data: data.into() }
}

/// A request from a client that has this configuration of the chunk.
fn stat(config: &ChunkConfig) -> Input {
    let msg = ClientChunk::Stat { handle: config.handle };
    Input::Client { conn: 2, request: 1, epoch: config.epoch, snapshot: 0, msg, data: Bytes::new() }
}

/// Runs a primary that gets `writes` writes, one every 30 ms. `member` answers for the other replicas, and
/// the masters refuse everything. Returns each reported replica, and the number of answered writes.
fn run(writes: u64, member: impl FnMut(StoreId, Peer) -> Option<Peer>) -> (Vec<StoreId>, usize) {
    let (reports, written) = run_chunks(1, writes, member);
    (reports.into_iter().map(|(_, accused)| accused).collect(), written)
}

/// Like `run`, with writes to several chunks in turn. Also returns when each report was sent, in
/// milliseconds.
fn run_chunks(
    chunks: u64,
    writes: u64,
    member: impl FnMut(StoreId, Peer) -> Option<Peer>,
) -> (Vec<(u64, StoreId)>, usize) {
    run_reconfigured(chunks, writes, None, member)
}

/// At `at_ms`, a client comes with a newer configuration of a chunk, which the masters then have, too.
struct Reconfiguration {
    at_ms: u64,
    config: ChunkConfig,
}

/// Like `run_chunks`, with an optional change of a chunk's configuration.
fn run_reconfigured(
    chunks: u64,
    writes: u64,
    reconfiguration: Option<Reconfiguration>,
    mut member: impl FnMut(StoreId, Peer) -> Option<Peer>,
) -> (Vec<(u64, StoreId)>, usize) {
    let config = small_store(77, 1);
    let mut disk = empty_disk(&config);
    let mut node = Node::new(StoreId(1), open(config, &mut disk).expect("an empty store opens"));
    let mut now = Time(1);
    let mut inputs = vec![];
    let lease = HeartbeatAnswer::extending(SessionId(1), now, u64::MAX, ChunkHandle(0));
    inputs.push(Input::HeartbeatAnswered(lease));
    let mut accused_of = vec![];
    let mut written = 0;
    let mut seq = 0;
    let mut to_come = reconfiguration;
    let mut known = None;
    while now < Time(Span::from_ms(SPAN_MS).0) {
        if seq < writes && seq * 30 < now.0 / 1_000_000 {
            seq += 1;
            inputs.push(write(seq, ChunkHandle(1 + seq % chunks)));
        }
        if let Some(Reconfiguration { config, .. }) = to_come.take_if(|next| now.0 / 1_000_000 >= next.at_ms)
        {
            inputs.push(stat(&config));
            known = Some(config);
        }
        let input = inputs.pop().unwrap_or(Input::Wake);
        let mut out = vec![];
        node.step(now, input, &mut out);
        node.check();
        for output in out {
            match output {
                Output::Disk(op) => inputs.push(Input::Disk(disk.perform(op))),
                Output::Master(ask) => {
                    match ask.kind {
                        QueryKind::Silent { suspect: accused, .. } => {
                            accused_of.push((now.0 / 1_000_000, accused))
                        }
                        QueryKind::Takeover { .. } => panic!("the primary asks for a takeover"),
                        _ => {}
                    }
                    let MasterQuery { handle, number, .. } = ask;
                    let answer = known.clone().filter(|config| config.handle == handle);
                    let answer = answer.ok_or(Code::Frozen.into());
                    inputs.push(Input::MasterAnswer { handle, number, answer });
                }
                Output::Peer { to, msg, .. } => {
                    let answer = member(to, msg).map(|msg| Input::Peer {
                        from: to,
                        snapshot: 0,
                        msg,
                        data: Bytes::new(),
                    });
                    inputs.extend(answer);
                }
                Output::Reply { msg: ClientChunkReply::Written { .. }, .. } => written += 1,
                _ => {}
            }
        }
        // Each step takes some time. If there is nothing to do, the next deadline follows.
        let soon = now + Span(100_000);
        let next = node.deadline().unwrap_or(Time::NEVER).max(soon);
        now = if inputs.is_empty() { next.min(now + Span::from_ms(10)) } else { soon };
    }
    (accused_of, written)
}

/// Number of writes for an endless stream.
const ALWAYS: u64 = u64::MAX;

fn acknowledged(msg: Peer) -> Option<Peer> {
    match msg {
        Peer::Apply { handle, epoch, op, .. } => Some(Peer::Applied { handle, epoch, serial: op.serial }),
        _ => None,
    }
}

#[test]
fn masters_that_refuse_are_not_asked_again_too_often() {
    let most = (2 * SPAN_MS / AGAIN_MS) as usize;
    let full = |_, msg| match msg {
        Peer::Apply { handle, epoch, .. } => {
            Some(Peer::ApplyRefused { handle, epoch, applied: Serial(0), code: Code::DiskFull })
        }
        _ => None,
    };
    let (asked, written) = run(ALWAYS, full);
    println!("full members: asked {} times", asked.len());
    assert!(asked.len() > 5 && asked.len() <= most && written == 0, "asked {asked:?}, {written} answers");
    let (asked, written) = run(ALWAYS, |_, _| None);
    println!("silent members: asked {} times", asked.len());
    assert!(asked.len() > 5 && asked.len() <= most && written == 0, "asked {asked:?}, {written} answers");
}

#[test]
fn masters_are_not_asked_while_all_replicas_answer() {
    let (asked, written) = run(ALWAYS, |_, msg| acknowledged(msg));
    assert!(asked.is_empty() && written > 50, "asked {asked:?}, {written} answers");
}

#[test]
fn a_silent_replica_is_reported_even_if_it_owes_nothing() {
    let mut answers = 0;
    let (asked, _) = run(1, |from, msg| {
        let answer = acknowledged(msg).filter(|_| from == MEMBERS[0] && answers == 0);
        answers += u32::from(answer.is_some());
        answer
    });
    assert!(MEMBERS.iter().all(|m| asked.contains(m)), "asked {asked:?}");
}

#[test]
fn a_replica_that_answers_is_not_reported() {
    let (asked, _) = run(1, |from, msg| acknowledged(msg).filter(|_| from == MEMBERS[0]));
    assert!(asked.len() > 5 && !asked.contains(&MEMBERS[0]), "asked {asked:?}");
}

/// Whether an apply is one to the second of two chunks.
fn is_second(msg: &Peer) -> bool {
    matches!(msg, Peer::Apply { handle: ChunkHandle(2), .. })
}

#[test]
fn a_replica_that_acknowledges_other_chunks_gets_more_time() {
    let (reports, _) = run_chunks(2, ALWAYS, |from, msg| {
        acknowledged(msg.clone()).filter(|_| from == MEMBERS[0] || !is_second(&msg))
    });
    let first = reports.first().expect("the replica is reported in the end").0;
    let within = BUSY_TIMEOUT_MS..BUSY_TIMEOUT_MS + 100;
    assert!(within.contains(&first) && reports.iter().all(|(_, who)| *who == MEMBERS[1]), "{reports:?}");
    // If it falls silent altogether, the shorter timeout applies from then on.
    let mut acknowledgements = 0;
    let (reports, _) = run_chunks(2, ALWAYS, |from, msg| {
        let answers = from == MEMBERS[0] || !is_second(&msg) && acknowledgements < 20;
        let answer = acknowledged(msg).filter(|_| answers);
        acknowledgements += u64::from(answer.is_some() && from == MEMBERS[1]);
        answer
    });
    let first = reports.first().expect("the replica is reported").0;
    // A write to this chunk comes every 60 ms.
    let within = 20 * 60 + APPLY_TIMEOUT_MS - 200..20 * 60 + APPLY_TIMEOUT_MS + 200;
    assert!(within.contains(&first), "reported after {first} ms, not within {within:?}");
}

#[test]
fn a_write_is_repeated_until_the_replica_has_space() {
    // Together, the refusals take longer than the timeout for a silent replica.
    const REFUSALS: u32 = 50;
    let mut refused = 0;
    let (reports, written) = run(10, |to, msg| match msg {
        Peer::Apply { handle, epoch, .. } if to == MEMBERS[1] && refused < REFUSALS => {
            refused += 1;
            Some(Peer::ApplyRefused { handle, epoch, applied: Serial(0), code: Code::Busy })
        }
        msg => acknowledged(msg),
    });
    assert!(reports.is_empty(), "{reports:?} were reported");
    assert_eq!((refused, written), (REFUSALS, 10));
}

/// The replica acknowledges writes to other chunks, so it counts as busy, not as silent. It must get the new
/// epoch repeatedly.
#[test]
fn a_new_epoch_without_an_answer_is_sent_again_soon() {
    let handle = ChunkHandle(1);
    let next = config(handle, Epoch::first(0).next());
    let reconfiguration = Some(Reconfiguration { at_ms: SPAN_MS / 2, config: next });
    let mut asked = 0;
    let (accused, _) = run_reconfigured(2, ALWAYS, reconfiguration, |to, msg| {
        asked += u64::from(to == MEMBERS[1] && matches!(msg, Peer::NewEpoch { .. }));
        acknowledged(msg)
    });
    assert!(accused.is_empty(), "{accused:?} were reported");
    let least = SPAN_MS / 2 / AGAIN_MS - 3;
    let most = SPAN_MS / 2 / AGAIN_MS + 1;
    assert!((least..=most).contains(&asked), "asked {asked} times");
}

/// The first write creates a chunk on its replicas. If a snapshot is taken before, a replica is asked for a
/// fork of a chunk that it does not have.
#[test]
fn a_replica_without_the_chunk_refuses_to_fork_it() {
    let disk_config = small_store(78, 1);
    let mut disk = empty_disk(&disk_config);
    let mut node = Node::new(MEMBERS[0], open(disk_config, &mut disk).expect("an empty store opens"));
    let handle = ChunkHandle(1);
    let to = ChunkConfig { sealed: Some(0), ..config(ChunkHandle(2), Epoch::first(0)) };
    let msg =
        Peer::Fork { handle, epoch: Epoch::first(0), point: (Origin::default(), Serial(0)), config: to };
    let asked = Input::Peer { from: StoreId(1), snapshot: 1, msg, data: Bytes::new() };
    let mut out = vec![];
    node.step(Time(1), asked, &mut out);
    let refused = |output: &Output| match output {
        Output::Peer { to: StoreId(1), msg: Peer::ApplyRefused { code, .. }, .. } => Some(*code),
        _ => None,
    };
    assert!(out.iter().any(|output| refused(output) == Some(Code::NoSuchChunk)), "{out:?}");
}
