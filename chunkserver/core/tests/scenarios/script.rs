//! Runs the commands of a scenario. Stores are `s1`, `s2` and so on, chunks `c1`, `c2`, clients single
//! letters.
//!
//! The group:
//! - `start s1 s2 s3 "x"`: a chunk on these stores that contains "x" and is at rest. Only the result is
//!   printed.
//! - `fill 20`: 20 appends of 60,000 bytes to `c2` fill the logs of its stores. Only the result is printed.
//! - `flow control s1`: from now on, s1 holds the writes for which its window has no room.
//! - `crowd 5`: 5 appends of 60,000 bytes to `c2` arrive at once. Only the result is printed.
//! - `deliver`: delivers all messages, and what follows from them. `deliver s1 s2`: only those on their way
//!   from s1 to s2.
//! - `lose s1 s2`: loses the messages on their way from s1 to s2.
//! - `repeat s1 s2 3`: the last message on its way from s1 to s2 is sent 3 more times.
//! - `hold s1 s2`, `release s1 s2`: meanwhile `deliver` leaves out the messages between them.
//! - `hold disk s2`, `release disk s2`: meanwhile the disk of s2 completes nothing.
//! - `wait 20`: 20 ms pass. After `wait quietly 20`, only the result is printed.
//! - `kill s3`: the process of s3 ends. `restart s3`: and the next one starts.
//! - `checkpoint s3`: writes committed data from the log to its place on disk. `corrupt s3`: changes it
//!   there.
//!
//! The masters. Each of the first three commands also answers what stores have asked:
//! - `masters: replicas s1 s2 s3`: a new epoch with these replicas; the first is the primary. The first such
//!   command creates the chunk. With `wait 300` at its end, a removed store may serve reads for 300 ms more.
//! - `masters: seal 10`: the chunk is sealed at 10 bytes, or truncated to them.
//! - `masters: delete`: the file is emptied, and loses the chunk.
//! - `masters: answer`: nothing changes. `masters: answer late`: the answers stay on their way until
//!   `deliver masters`. `masters: silent`: the stores give up waiting. `masters: unknown`: the masters are of
//!   a build that does not know what was asked.
//! - `masters: snapshot c2`: a snapshot was taken. When the chunk is written to, `c2` is to become its copy.
//! - `masters: add s4`: s4 is to become a replica. `masters: remove s3`: s3 is none any more, and deletes its
//!   data.
//! - `masters: tell s2`: s2 is to delete the chunk.
//! - `masters: ignore s3`: the lease of s3 is not renewed any more. `masters: register s3`: s3 gets a new
//!   one.
//!
//! Clients. `A1` is request 1 of client A:
//! - `A1: append "x"`, `A1: write "x" at 5`. With `unreported` at its end, the client is of an earlier build.
//!   With `lowest 2`, it no longer waits for its requests before the second.
//! - `A1: push 100000 via s2 s1`: sends 100,000 bytes to the stores in this order. `A1: append 100000`
//!   then appends them.
//! - `A1: read`, `A1: seal`, `A1: settle`, `A1: truncate`, `A1: clone c2`
//!
//! Requests go to the primary that the masters know, in its epoch. `to s2`, `epoch 1` and `of c2` at their
//! end say otherwise.

use crate::group::Group;
use crate::print;
use chunkserver_core::io::{Input, MasterQuery};
use common::limits::PIECE_BYTES_MAX;
use common::wire::chunk_master::ReplicaRemoval;
use common::wire::client_chunk::ClientChunk;
use common::wire::{ChunkConfig, Piece};
use common::{ChunkHandle, ClientId, Epoch, RequestId, Span, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// The text with the output of its commands.
pub fn run(text: &str) -> String {
    let mut script = Script::default();
    let mut new = String::new();
    let mut is_output = false;
    for line in text.lines() {
        is_output &= line.starts_with("  ");
        if is_output {
            continue;
        }
        new += &format!("{line}\n");
        if let Some(command) = line.strip_prefix("> ") {
            script.command(command);
            for line in script.group.take_output() {
                new += &format!("{line}\n");
            }
            is_output = true;
        }
    }
    new
}

#[derive(Default)]
struct Script {
    group: Group,
    held: BTreeSet<(StoreId, StoreId)>,
    /// The configuration with which each chunk was created.
    first: BTreeMap<ChunkHandle, ChunkConfig>,
}

fn number(word: &str) -> u64 {
    word.parse().unwrap_or_else(|_| panic!("{word:?} is not a number"))
}

fn store(word: &str) -> StoreId {
    StoreId(number(word.strip_prefix('s').unwrap_or_else(|| panic!("{word:?} is not a store"))) as u32)
}

fn chunk(word: &str) -> ChunkHandle {
    ChunkHandle(number(word.strip_prefix('c').unwrap_or_else(|| panic!("{word:?} is not a chunk"))))
}

/// The word after this one.
fn after<'a>(words: &[&'a str], key: &str) -> Option<&'a str> {
    let at = words.iter().position(|word| *word == key)?;
    Some(words.get(at + 1).unwrap_or_else(|| panic!("nothing follows {key:?}")))
}

impl Script {
    fn command(&mut self, command: &str) {
        let group = &mut self.group;
        if let Some((who, what)) = command.split_once(": ") {
            return if who == "masters" { self.masters(what) } else { self.client(who, what) };
        }
        if let Some(what) = command.strip_prefix("start ") {
            return self.start(what);
        }
        match *command.split(' ').collect::<Vec<_>>() {
            ["fill", count] => self.fill(number(count)),
            ["crowd", count] => self.crowd(number(count)),
            ["flow", "control", id] => group.step(store(id), Input::BeginFlowControl),
            ["deliver"] => group.deliver_all(&self.held),
            ["deliver", "masters"] => group.deliver_late_answers(),
            ["deliver", from, to] => group.deliver(store(from), store(to), false),
            ["lose", from, to] => group.deliver(store(from), store(to), true),
            ["repeat", from, to, count] => group.repeat(store(from), store(to), number(count)),
            ["hold", "disk", id] => group.hold_disk(store(id), true),
            ["release", "disk", id] => group.hold_disk(store(id), false),
            ["hold", a, b] => self.held.extend([(store(a), store(b)), (store(b), store(a))]),
            ["release", a, b] => {
                self.held.retain(|link| *link != (store(a), store(b)) && *link != (store(b), store(a)))
            }
            ["wait", ms] => group.wait(Span::from_ms(number(ms))),
            ["wait", "quietly", ms] => {
                group.wait(Span::from_ms(number(ms)));
                group.forget_output();
            }
            ["kill", id] => group.kill(store(id)),
            ["restart", id] => group.restart(store(id)),
            ["checkpoint", id] => group.step(store(id), Input::Checkpoint { defragments: false }),
            ["corrupt", id] => group.corrupt(store(id)),
            _ => panic!("unknown command {command:?}"),
        }
    }

    /// Brings a chunk to rest: written, committed everywhere, and confirmed by the masters.
    fn start(&mut self, what: &str) {
        let (stores, data) = what.split_once(" \"").expect("stores and data");
        self.masters(&format!("replicas {stores}"));
        self.client("Z1", &format!("append \"{data}"));
        self.group.deliver_all(&self.held);
        self.group.wait(Span::from_ms(1000));
        self.group.deliver_all(&self.held);
        for id in stores.split(' ') {
            self.client("Z2", &format!("read to {id}"));
            self.group.answer(ChunkHandle(1));
        }
        self.group.forget_output();
    }

    fn append_filler(&mut self, seq: u64) {
        self.client(&format!("Y{seq}"), &format!("append \"{}\" of c2", "x".repeat(60_000)));
    }

    fn fill(&mut self, count: u64) {
        for seq in 1..=count {
            self.append_filler(seq);
            self.group.deliver_all(&self.held);
        }
        self.group.forget_output();
    }

    fn crowd(&mut self, count: u64) {
        (1..=count).for_each(|seq| self.append_filler(seq));
        self.group.forget_output();
    }

    fn masters(&mut self, command: &str) {
        let group = &mut self.group;
        let words: Vec<&str> = command.split(' ').collect();
        let handle = after(&words, "of").map_or(ChunkHandle(1), chunk);
        let known = group.masters.chunks.get(&handle).cloned();
        let known_now = || known.clone().expect("there is a chunk");
        match *words {
            ["replicas", ..] => {
                let members = words[1..].iter().take_while(|word| word.starts_with('s'));
                let members: Vec<StoreId> = members.map(|word| store(word)).collect();
                members.iter().for_each(|id| group.start(*id));
                let epoch = known.as_ref().map_or(Epoch::first(0), |known| known.epoch.next());
                let sealed = known.as_ref().and_then(|known| known.sealed);
                let wait_ms = after(&words, "wait").map_or(0, number);
                let config = ChunkConfig { handle, epoch, primary: members[0], members, sealed, wait_ms };
                group.masters.forks.remove(&handle);
                self.first.entry(handle).or_insert_with(|| config.clone());
                self.decide(config);
            }
            ["seal", length, ..] => self.decide(ChunkConfig { sealed: Some(number(length)), ..known_now() }),
            ["delete", ..] => {
                group.masters.deleted.insert(handle);
                group.decide("the chunk is deleted");
            }
            ["snapshot", copy] => {
                let copy = ChunkConfig { handle: chunk(copy), epoch: Epoch::first(0), ..known_now() };
                group.masters.snapshot += 1;
                group.masters.chunks.insert(copy.handle, copy.clone());
                group.masters.forks.insert(handle, copy);
                for id in known_now().members {
                    let news = format!("snapshot {} was taken", group.masters.snapshot);
                    group.renew_with(id, news, vec![]);
                }
            }
            ["silent"] => group.fail_queries(MasterQuery::unanswered),
            ["unknown"] => group.fail_queries(MasterQuery::unsupported),
            ["answer", "late"] => group.answer_late(),
            ["answer", ..] => {
                if !group.answer(handle) {
                    group.decide("nobody has asked");
                }
            }
            ["add", id] => {
                group.start(store(id));
                group.masters.repairs.insert(store(id), handle);
                let news = format!("become a replica; {}", print::config(&known_now()));
                group.renew_with(store(id), news, vec![]);
            }
            ["remove", id] => {
                let order = ReplicaRemoval { handle, epoch: known_now().epoch, discard: true };
                group.renew_with(store(id), print::removal(&order), vec![order]);
            }
            ["tell", id] => {
                let order = ReplicaRemoval { handle, epoch: Epoch::DELETED, discard: true };
                group.renew_with(store(id), print::removal(&order), vec![order]);
            }
            ["register", id] => group.register_again(store(id)),
            ["ignore", id] => group.renew_no_more(store(id)),
            _ => panic!("unknown command {command:?} of the masters"),
        }
    }

    /// The masters change a chunk's configuration, and send it to the stores that have requested it.
    fn decide(&mut self, config: ChunkConfig) {
        let handle = config.handle;
        let text = print::config(&config);
        self.group.masters.chunks.insert(handle, config);
        if !self.group.answer(handle) {
            self.group.decide(text);
        }
    }

    fn client(&mut self, who: &str, command: &str) {
        let mut letters = who.chars();
        let client = letters.next().expect("a client has a name");
        let request = RequestId { client: ClientId(client as u128), seq: number(letters.as_str()) };
        // Bytes may contain spaces.
        let (before, mut data, rest) = match *command.splitn(3, '"').collect::<Vec<_>>() {
            [before, data, rest] => (before.trim(), data.as_bytes().to_vec(), rest),
            _ => ("", vec![], command),
        };
        let words: Vec<&str> = rest.split_whitespace().collect();
        let handle = after(&words, "of").map_or(ChunkHandle(1), chunk);
        let config = self.group.masters.chunks[&handle].clone();
        let mut to = after(&words, "to").map_or(config.primary, store);
        let epoch = after(&words, "epoch").map_or(config.epoch, |word| Epoch(number(word)));
        let msg = match (before, words.first().copied()) {
            ("append" | "write", _) | (_, Some("append")) => {
                // Bytes that are not in the request were pushed.
                let inline = (!data.is_empty()).then(|| Piece::of(&data));
                let len = inline.as_ref().map_or_else(|| number(words[1]) as u32, |piece| piece.len);
                let at = || number(after(&words, "at").expect("a write has an offset"));
                let offset = (before == "write").then(at);
                let first = self.first.get(&handle).filter(|_| config.epoch != epoch).cloned();
                let known = first.filter(|_| epoch == Epoch::first(0)).unwrap_or(config);
                let create = (!words.contains(&"unreported")).then_some(known);
                let lowest = after(&words, "lowest").map_or(1, number);
                ClientChunk::Write { request, lowest, handle, offset, len, inline, create }
            }
            (_, Some("push")) => {
                let len = number(words[1]) as usize;
                assert!(len <= PIECE_BYTES_MAX, "more than one message");
                data = vec![b'x'; len];
                let chain: Vec<StoreId> = words[3..].iter().map(|word| store(word)).collect();
                to = chain[0];
                let total = len as u32;
                let chain = chain[1..].to_vec();
                let piece = Piece::of(&data);
                ClientChunk::Push { request, handle, index: 0, total, chain, piece }
            }
            (_, Some("read")) => ClientChunk::Read {
                handle,
                offset: 0,
                len: 1000,
                stale: false,
                from_disk: Default::default(),
            },
            (_, Some("settle")) => ClientChunk::Settle { handle },
            (_, Some("seal")) => ClientChunk::Seal { handle },
            (_, Some("truncate")) => ClientChunk::Truncated { handle, within: true },
            (_, Some("clone")) => {
                let to = ChunkConfig { handle: chunk(words[1]), epoch: Epoch::first(0), ..config };
                ClientChunk::Fork { handle, to }
            }
            _ => panic!("unknown request {command:?}"),
        };
        self.group.ask(who, to, epoch, msg, data.into());
    }
}
