//! The JSON-lines node (`cairn node`): each line is an input or an output. Clients use the protocol of
//! [Maelstrom](https://github.com/jepsen-io/maelstrom), and nodes exchange the messages of the chunk
//! protocol. All decisions are made by the cores.
//!
//! The network between nodes may lose and delay lines, as Maelstrom does, but the cores expect connections.
//! Therefore lines between nodes are numbered, acknowledged and repeated, and delivered in order. If a node
//! acknowledges nothing for some time, its connection counts as broken.
//!
//! Each node keeps its data in memory. The first entry of `node_ids` acts as the master.
//!
//! | Request | Fields | Reply |
//! |---|---|---|
//! | `init` | `node_id`, `node_ids` | `init_ok` |
//! | `allocate_chunk` | `file`, `chunk_index` | `allocate_chunk_ok`: `chunk_handle`, `primary`, `secondaries`, `lease_expires_ms` |
//! | `chunk_write` | `chunk_handle`, `offset`, `data`, `primary`, `secondaries` | `chunk_write_ok`: `bytes_written`, `replicas_acked`, `serial_number` |
//!
//! An `error` has one of Maelstrom's codes: 0 (timeout, outcome unknown), 10 (unknown type), 11 (unavailable)
//! or 12 (malformed request). For example, these lines initialise a node and place a chunk:
//!
//! ```text
//! {"src": "c1", "dest": "n1", "body": {"type": "init", "msg_id": 1, "node_id": "n1", "node_ids": ["n1", "n2", "n3"]}}
//! {"src": "c1", "dest": "n1", "body": {"type": "allocate_chunk", "msg_id": 2, "file": "/a", "chunk_index": 0}}
//! ```

use crate::disk::MemDisk;
use crate::world::{empty_disk, open, register, small_store};
use bytes::Bytes;
use chunkserver_core::Node;
use chunkserver_core::io::{Input, Output};
use chunkserver_core::renewal::HeartbeatAnswer;
use client_core::push::{Fragment, Fragments};
use common::limits::{CHUNK_CLIENT_WINDOW, CHUNK_LEASE_MS, WRITE_BYTES_MAX};
use common::wire::chunk_chunk::Peer;
use common::wire::chunk_master::{Register, StoreReply};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::client_master::{MasterReply, Mutation, Owner};
use common::wire::{ChunkConfig, decode, encode};
use common::{ChunkHandle, ClientId, Code, Epoch, Refusal, RequestId, SessionId, StoreId, Time};
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use master_core::{Command, LogCommand, Metadata, RULES, Reply};
use serde_json::{Value, json};
use std::collections::{BTreeMap, VecDeque};
use std::io::{BufRead, Read, Write};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// A line to another node is repeated if it is not acknowledged within this time.
const RESEND_AFTER: Duration = Duration::from_millis(100);
/// A node that has acknowledged nothing for this time counts as lost.
const PEER_TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum time until a client gets an answer or an error.
const REPLY_TIMEOUT: Duration = Duration::from_millis(4000);
const LINE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Error codes of Maelstrom's protocol.
const CODE_TIMEOUT: u16 = 0;
const NOT_SUPPORTED: u16 = 10;
const UNAVAILABLE: u16 = 11;
const MALFORMED: u16 = 12;

/// A connection to another node.
#[derive(Default)]
struct Link {
    sent_count: u64,
    /// Lines without an acknowledgement, with their numbers.
    unacked: VecDeque<(u64, Value)>,
    sent_at: Option<Instant>,
    last_ack: Option<Instant>,
    is_broken: bool,
    /// All lines up to this number have arrived. Later ones wait in `out_of_order`.
    received_up_to: u64,
    out_of_order: BTreeMap<u64, Value>,
}

/// A client's write in progress.
struct ClientWrite {
    src: String,
    msg_id: Value,
    primary: StoreId,
    msg: ClientChunk,
    pieces_left: usize,
    replica_count: u8,
    deadline: Instant,
}

struct JsonNode<W> {
    out: W,
    name: String,
    node_names: Vec<String>,
    next_msg: u64,
    node: Option<Node>,
    disk: MemDisk,
    master: Metadata,
    allocated_chunks: BTreeMap<(String, u64), Value>,
    links: BTreeMap<String, Link>,
    writes: BTreeMap<u64, ClientWrite>,
    next_write: u64,
    began: Instant,
}

/// Handles input lines until the input ends.
pub fn run(mut input: impl BufRead + Send, output: impl Write) -> anyhow::Result<()> {
    let (send, lines) = mpsc::channel::<String>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let mut line = vec![];
            while input.by_ref().take(LINE_BYTES_MAX as u64).read_until(b'\n', &mut line).is_ok_and(|n| n > 0)
                && send.send(String::from_utf8_lossy(&line).into_owned()).is_ok()
            {
                line.clear();
            }
        });
        let mut node = JsonNode::new(output);
        loop {
            match lines.recv_timeout(Duration::from_millis(5)) {
                Ok(line) => node.on_line(&line)?,
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                Err(mpsc::RecvTimeoutError::Disconnected) => return Ok(()),
            }
            node.tick()?;
        }
    })
}

impl<W: Write> JsonNode<W> {
    fn new(out: W) -> JsonNode<W> {
        JsonNode {
            out,
            name: String::new(),
            node_names: vec![],
            next_msg: 0,
            node: None,
            disk: MemDisk::default(),
            master: Metadata::new(),
            allocated_chunks: BTreeMap::new(),
            links: BTreeMap::new(),
            writes: BTreeMap::new(),
            next_write: 1,
            began: Instant::now(),
        }
    }

    fn send_line(&mut self, dest: &str, mut body: Value) -> anyhow::Result<()> {
        if body.get("in_reply_to").is_some() {
            body["msg_id"] = json!(self.next_msg);
            self.next_msg += 1;
        }
        let src = json!(self.name);
        let dest = json!(dest);
        let body = format_json(&body);
        writeln!(self.out, "{{\"src\": {src}, \"dest\": {dest}, \"body\": {body}}}")?;
        self.out.flush()?;
        Ok(())
    }

    fn send_error(&mut self, dest: &str, msg_id: &Value, code: u16, text: &str) -> anyhow::Result<()> {
        self.send_line(dest, json!({"type": "error", "in_reply_to": msg_id, "code": code, "text": text}))
    }

    fn on_line(&mut self, line: &str) -> anyhow::Result<()> {
        if line.trim().is_empty() {
            return Ok(());
        }
        let Ok(message) = serde_json::from_str::<Value>(line) else {
            eprintln!("cairn node: not a line of JSON, left out");
            return Ok(());
        };
        let src = message["src"].as_str().unwrap_or_default().to_owned();
        let body = message["body"].clone();
        let msg_id = body["msg_id"].clone();
        match body["type"].as_str() {
            Some("init") => self.init(&src, &body, &msg_id),
            _ if self.node.is_none() => self.send_error(&src, &msg_id, UNAVAILABLE, "not initialised"),
            Some("allocate_chunk") => self.on_allocate_chunk(&src, body, &msg_id),
            Some("chunk_write") => self.chunk_write(&src, &body, &msg_id),
            Some("cairn") => self.on_link_line(&src, &body),
            Some("cairn_ack") => self.on_link_ack(&src, &body),
            _ => self.send_error(&src, &msg_id, NOT_SUPPORTED, "unknown type"),
        }
    }

    fn init(&mut self, src: &str, body: &Value, msg_id: &Value) -> anyhow::Result<()> {
        let name = body["node_id"].as_str().map(str::to_owned);
        let ids = body["node_ids"].as_array();
        let names: Option<Vec<String>> =
            ids.map(|ids| ids.iter().filter_map(|i| i.as_str().map(str::to_owned)).collect());
        let (Some(name), Some(names)) = (name, names) else {
            return self.send_error(src, msg_id, MALFORMED, "init needs node_id and node_ids");
        };
        let Some(me) = names.iter().position(|n| *n == name) else {
            return self.send_error(src, msg_id, MALFORMED, "node_ids must contain node_id");
        };

        let config = small_store(me as u64 + 1, 1);
        self.disk = empty_disk(&config);
        let id = StoreId(me as u32 + 1);
        self.node = Some(Node::new(id, open(config, &mut self.disk)?));
        self.name = name;
        self.node_names = names;

        self.apply(Command::Rules { number: RULES });
        for n in 0..self.node_names.len() {
            let uuid = n as u128 + 1;
            let rack = self.node_names[n].clone();
            let addr = ([127, 0, 0, 1], 1).into();
            let register = Register { uuid, server_uuid: uuid, rack, addr, ..register(n, None, 1) };
            let registered = self.apply(Command::Register(register));
            assert!(
                matches!(registered, Reply::Store(StoreReply::Registered { .. })),
                "an empty master takes every store"
            );
        }

        // The lease never ends.
        let lease = HeartbeatAnswer::extending(SessionId(1), Time(0), u64::MAX, ChunkHandle(0));
        self.step(Input::HeartbeatAnswered(lease))?;
        self.send_line(src, json!({"type": "init_ok", "in_reply_to": msg_id}))
    }

    fn apply(&mut self, command: Command) -> Reply {
        let stamp_ns = self.began.elapsed().as_nanos() as u64;
        self.master.apply(&LogCommand { log_time_ns: stamp_ns, wall_ns: 0, salt: stamp_ns, command })
    }

    // --- allocate_chunk: the first node is the master -----------------------------------------

    fn on_allocate_chunk(&mut self, src: &str, body: Value, msg_id: &Value) -> anyhow::Result<()> {
        let (Some(_), Some(_)) = (body["file"].as_str(), body["chunk_index"].as_u64()) else {
            return self.send_error(src, msg_id, MALFORMED, "allocate_chunk needs file and chunk_index");
        };
        let master = self.node_names[0].clone();
        if self.name == master {
            let answer = self.allocate(&body);
            return self.send_allocation(src, msg_id, answer);
        }
        let ask = json!({"allocate": body, "for": src, "msg_id": msg_id});
        self.link_send(&master, ask)
    }

    fn allocate(&mut self, body: &Value) -> Value {
        let file = body["file"].as_str().unwrap_or_default().to_owned();
        let index = body["chunk_index"].as_u64().unwrap_or_default();
        if let Some(known) = self.allocated_chunks.get(&(file.clone(), index)) {
            return known.clone();
        }

        // Each chunk gets its own file, because clients of this protocol may request any index first.
        self.next_write += 1;
        // The first request registers the client.
        let seq = if self.next_write == 2 { 1 } else { self.next_write };
        let request = RequestId { client: ClientId(1), seq };

        let path = format!("/{:016x}/{index}", hash(file.as_bytes())).into_bytes();
        let mode = 0o644;
        let owner = Owner::default();
        let near = self.name.clone();
        let mutation =
            Mutation::Create { path, mode, owner, exclusive: true, parents: true, chunk: true, near };
        let reply = self.apply(Command::Mutate { request, lowest: seq, mutation });
        let Reply::Client(MasterReply::AttrAndChunk { chunk: Some(chunk), .. }) = reply else {
            return json!({"error": format!("{reply:?}")});
        };

        let config = chunk.config;
        let name = |id: &StoreId| self.node_names[id.0 as usize - 1].clone();
        let secondaries: Vec<String> =
            config.members.iter().filter(|m| **m != config.primary).map(name).collect();
        let answer = json!({"chunk_handle": config.handle.to_string(), "primary": name(&config.primary),
            "secondaries": secondaries, "lease_expires_ms": CHUNK_LEASE_MS});
        self.allocated_chunks.insert((file, index), answer.clone());
        answer
    }

    fn send_allocation(&mut self, src: &str, msg_id: &Value, answer: Value) -> anyhow::Result<()> {
        if answer.get("error").is_some() {
            return self.send_error(src, msg_id, UNAVAILABLE, "the chunk could not be placed");
        }
        self.send_line(src, json!({"type": "allocate_chunk_ok", "in_reply_to": msg_id, "chunk_handle": answer["chunk_handle"],
            "primary": answer["primary"], "secondaries": answer["secondaries"], "lease_expires_ms": answer["lease_expires_ms"]}))
    }

    // --- chunk_write: this node is the client ------------------------------------------------------

    fn chunk_write(&mut self, src: &str, body: &Value, msg_id: &Value) -> anyhow::Result<()> {
        let store = |name: &Value| self.store_named(name.as_str()?);
        let parsed = (|| {
            let handle = handle_of(body["chunk_handle"].as_str()?);
            let offset = body["offset"].as_u64()?;
            let data = body["data"].as_str()?.as_bytes().to_vec();
            let primary = store(&body["primary"])?;
            let mut members = vec![primary];
            for s in body["secondaries"].as_array()? {
                members.push(store(s)?);
            }
            let config =
                ChunkConfig { handle, epoch: Epoch::first(0), primary, members, sealed: None, wait_ms: 0 };
            let fits = !data.is_empty() && data.len() <= WRITE_BYTES_MAX;
            (config.invalid().is_none() && fits).then_some((config, offset, Bytes::from(data)))
        })();
        let Some((config, offset, data)) = parsed else {
            let text = "chunk_write needs chunk_handle, offset, data (1 byte to 1 MiB), primary and secondaries, all of them known nodes";
            return self.send_error(src, msg_id, MALFORMED, text);
        };

        // The sender is the client id and `msg_id` the request number, so retries are recognised.
        let seq = msg_id.as_u64().unwrap_or(self.next_write) + 1;
        let request = RequestId { client: ClientId(hash(src.as_bytes()) as u128), seq };
        let lowest = seq.saturating_sub(CHUNK_CLIENT_WINDOW).max(1);
        let conn = self.next_write;
        self.next_write += 1;

        let me = self.store_named(&self.name).expect("init checked");
        // If this node has a replica, it is the first in the chain.
        let mut chain = config.members.clone();
        common::cold::sort_by_key(&mut chain, |m| *m != me);

        let handle = config.handle;
        let primary = config.primary;
        let members = config.members.len() as u8;
        let msg = ClientChunk::Write {
            request,
            lowest,
            handle,
            offset: Some(offset),
            len: data.len() as u32,
            inline: None,
            create: Some(config),
        };

        let fragments = Fragments::new(request, handle, &chain, &data);
        let pieces_left = fragments.len();
        let until = Instant::now() + REPLY_TIMEOUT;
        let write = ClientWrite {
            src: src.into(),
            msg_id: msg_id.clone(),
            primary,
            msg,
            pieces_left,
            replica_count: members,
            deadline: until,
        };
        self.writes.insert(conn, write);

        for Fragment { message, payload } in fragments {
            self.send_to_store(chain[0], conn, message, payload)?;
        }
        Ok(())
    }

    fn send_to_store(&mut self, to: StoreId, conn: u64, msg: ClientChunk, data: Bytes) -> anyhow::Result<()> {
        let name = self.node_names[to.0 as usize - 1].clone();
        if name == self.name {
            return self.on_request(conn, msg, data);
        }
        let msg = HEXLOWER.encode(&encode(&msg));
        let data = HEXLOWER.encode(&data);
        self.link_send(&name, json!({"client": conn, "msg": msg, "data": data}))
    }

    fn on_request(&mut self, conn: u64, msg: ClientChunk, data: Bytes) -> anyhow::Result<()> {
        self.step(Input::Client { conn, request: 0, epoch: Epoch::first(0), snapshot: 0, msg, data })
    }

    fn store_named(&self, name: &str) -> Option<StoreId> {
        self.node_names.iter().position(|n| n == name).map(|at| StoreId(at as u32 + 1))
    }

    fn on_write_reply(&mut self, conn: u64, reply: ClientChunkReply) -> anyhow::Result<()> {
        let Some(write) = self.writes.get_mut(&conn) else { return Ok(()) };
        match reply {
            ClientChunkReply::Staged => {
                write.pieces_left -= 1;
                if write.pieces_left == 0 {
                    let to = write.primary;
                    let msg = write.msg.clone();
                    return self.send_to_store(to, conn, msg, Bytes::new());
                }
                Ok(())
            }
            ClientChunkReply::Written { len, serial, .. } => {
                let write = self.writes.remove(&conn).expect("found above");
                self.send_line(
                    &write.src,
                    json!({"type": "chunk_write_ok", "in_reply_to": write.msg_id, "bytes_written": len,
                    "replicas_acked": write.replica_count, "serial_number": serial.0}),
                )
            }
            ClientChunkReply::Refused(refusal) => {
                let write = self.writes.remove(&conn).expect("found above");
                self.send_error(&write.src, &write.msg_id, UNAVAILABLE, &refusal.to_string())
            }
            _ => Ok(()),
        }
    }

    // --- the core ----------------------------------------------------------------------------

    fn step(&mut self, input: Input) -> anyhow::Result<()> {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let now = Time(self.began.elapsed().as_nanos() as u64 + 1);
            let mut out = vec![];
            self.node.as_mut().expect("initialised").step(now, input, &mut out);

            for output in out {
                match output {
                    Output::Disk(op) => inputs.push_back(Input::Disk(self.disk.perform(op))),
                    Output::Peer { to, msg, data } => {
                        let name = self.node_names[to.0 as usize - 1].clone();
                        let line = json!({"peer": HEXLOWER.encode(&encode(&msg)), "data": HEXLOWER.encode(&data.concat())});
                        self.link_send(&name, line)?;
                    }
                    // The upper 32 bits of a connection number identify the requesting node; 0 is this node.
                    Output::Reply { conn, msg, .. } => match conn >> 32 {
                        0 => self.on_write_reply(conn, msg)?,
                        asker => {
                            let name = self.node_names[asker as usize - 1].clone();
                            let line =
                                json!({"reply": conn & 0xffff_ffff, "msg": HEXLOWER.encode(&encode(&msg))});
                            self.link_send(&name, line)?;
                        }
                    },
                    // The client's request names the replicas, and no master can replace them.
                    Output::Master(ask) => inputs.push_back(Input::MasterAnswer {
                        handle: ask.handle,
                        number: ask.number,
                        answer: Err(Refusal::new(Code::Unavailable, "a replica does not answer")),
                    }),
                    Output::Renewed(_) | Output::SessionOver(_) | Output::Validity(_) => {}
                    Output::Working { .. } | Output::ReadOn(_) => {}
                    Output::Failed(why) => anyhow::bail!("the disk in memory has failed: {why}"),
                }
            }
        }
        Ok(())
    }

    fn tick(&mut self) -> anyhow::Result<()> {
        let now = Instant::now();
        for (_, write) in self.writes.extract_if(.., |_, write| write.deadline <= now).collect::<Vec<_>>() {
            let text = "a replica does not answer; whether it was written is not known";
            self.send_error(&write.src, &write.msg_id, CODE_TIMEOUT, text)?;
        }

        let mut again = vec![];
        let mut lost = vec![];
        for (name, link) in &mut self.links {
            let Some((number, line)) = link.unacked.front() else { continue };
            let last_ack = *link.last_ack.get_or_insert(now);
            if now.duration_since(last_ack) > PEER_TIMEOUT && !link.is_broken {
                link.is_broken = true;
                lost.push(name.clone());
            }
            if link.sent_at.is_none_or(|at| now.duration_since(at) >= RESEND_AFTER) {
                link.sent_at = Some(now);
                again.push((name.clone(), json!({"type": "cairn", "number": number, "line": line})));
            }
        }

        for (name, body) in again {
            self.send_line(&name, body)?;
        }
        for name in lost {
            if let Some(peer) = self.store_named(&name) {
                self.step(Input::PeerUnreachable { peer })?;
            }
        }

        let due = self.node.as_ref().and_then(|n| n.deadline());
        if due.is_some_and(|at| at.0 <= self.began.elapsed().as_nanos() as u64) {
            self.step(Input::Wake)?;
        }
        Ok(())
    }

    // --- links: numbered, acknowledged, in order ----------------------------------------------

    fn link_send(&mut self, to: &str, line: Value) -> anyhow::Result<()> {
        let link = self.links.entry(to.into()).or_default();
        link.sent_count += 1;
        let number = link.sent_count;
        if link.unacked.is_empty() {
            link.sent_at = Some(Instant::now());
            link.last_ack = Some(Instant::now());
        }
        link.unacked.push_back((number, line.clone()));
        self.send_line(to, json!({"type": "cairn", "number": number, "line": line}))
    }

    fn on_link_ack(&mut self, src: &str, body: &Value) -> anyhow::Result<()> {
        let upto = body["upto"].as_u64().unwrap_or(0);
        let link = self.links.entry(src.into()).or_default();
        link.unacked.retain(|(number, _)| *number > upto);
        link.last_ack = Some(Instant::now());
        link.sent_at = None;
        link.is_broken = false;
        Ok(())
    }

    fn on_link_line(&mut self, src: &str, body: &Value) -> anyhow::Result<()> {
        let Some(from) = self.store_named(src) else { return Ok(()) };
        let link = self.links.entry(src.into()).or_default();
        let number = body["number"].as_u64().unwrap_or(0);
        /// Size of the reordering window, in lines.
        const EARLY_MAX: u64 = 4096;
        if number > link.received_up_to && number < link.received_up_to + EARLY_MAX {
            link.out_of_order.insert(number, body["line"].clone());
        }
        let mut ready = vec![];
        while let Some(line) = link.out_of_order.remove(&(link.received_up_to + 1)) {
            link.received_up_to += 1;
            ready.push(line);
        }
        let upto = link.received_up_to;
        self.send_line(src, json!({"type": "cairn_ack", "upto": upto}))?;
        for line in ready {
            self.on_peer_line(src, from, &line)?;
        }
        Ok(())
    }

    fn on_peer_line(&mut self, src: &str, from: StoreId, line: &Value) -> anyhow::Result<()> {
        let bytes = |key: &str| line[key].as_str().and_then(unhex).unwrap_or_default();
        let data = Bytes::from(bytes("data"));

        if line.get("peer").is_some() {
            let Ok(msg) = decode::<Peer>(&bytes("peer")) else { return Ok(()) };
            return self.step(Input::Peer { from, snapshot: 0, msg, data });
        }
        if let Some(conn) = line["client"].as_u64() {
            let Ok(msg) = decode::<ClientChunk>(&bytes("msg")) else { return Ok(()) };
            return self.on_request((from.0 as u64) << 32 | (conn & 0xffff_ffff), msg, data);
        }
        if let Some(conn) = line["reply"].as_u64() {
            let Ok(msg) = decode::<ClientChunkReply>(&bytes("msg")) else { return Ok(()) };
            return self.on_write_reply(conn, msg);
        }

        if line.get("allocate").is_some() {
            let answer = self.allocate(&line["allocate"]);
            let reply = json!({"allocated": answer, "for": line["for"], "msg_id": line["msg_id"]});
            return self.link_send(src, reply);
        }
        if line.get("allocated").is_some() {
            let to = line["for"].as_str().unwrap_or_default().to_owned();
            return self.send_allocation(&to, &line["msg_id"], line["allocated"].clone());
        }
        Ok(())
    }
}

/// The handle of a chunk: 42 for "ch_00042", and a hash for any other name.
fn handle_of(name: &str) -> ChunkHandle {
    let number = name.strip_prefix("ch_").and_then(|n| n.parse::<u64>().ok());
    let number = number.filter(|n| *n > 0 && *n < 1 << 47);
    ChunkHandle(number.unwrap_or((hash(name.as_bytes()) >> 17) | 1 << 47))
}

/// FNV-1a.
fn hash(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |h, b| (h ^ *b as u64).wrapping_mul(0x100_0000_01b3))
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok()
}

/// Formats JSON with a space after each colon and comma, and with `type` first, like the examples at the top
/// of this file.
fn format_json(value: &Value) -> String {
    match value {
        Value::Object(map) => {
            const FIRST: [&str; 3] = ["type", "in_reply_to", "msg_id"];
            let first = FIRST.iter().filter_map(|k| map.get_key_value(*k)).map(|(k, v)| (k.as_str(), v));
            let rest = map.iter().filter(|(k, _)| !FIRST.contains(&k.as_str())).map(|(k, v)| (k.as_str(), v));
            let parts: Vec<String> =
                first.chain(rest).map(|(k, v)| format!("{}: {}", json!(k), format_json(v))).collect();
            format!("{{{}}}", parts.join(", "))
        }
        Value::Array(list) => format!("[{}]", list.iter().map(format_json).collect::<Vec<_>>().join(", ")),
        other => other.to_string(),
    }
}
