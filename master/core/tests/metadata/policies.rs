//! Which policy a file has, and which is asked of it.

mod adoption;
mod homes;
mod model;
mod originals;
mod together;
mod trash;

use crate::driver::{Driver, code};
use common::wire::client_master::{ExpectedKind, KEEP_ATTRIBUTES, MasterReply, Mutation, Owner, Policy};
use common::{ChunkHandle, FileId};
use master_core::{Command, ExpiryCutoffs};

/// The length of each file.
const FILE_BYTES: u64 = 1000;

/// `/keep` has three replicas and a trash. `/scratch` has one replica and no trash.
fn world(rules: u16) -> Driver {
    let mut d = Driver::at_rules(rules);
    d.servers(&["r1", "r2", "r3"], |_| 0);
    done(&mut d, mkdir("/keep"));
    set_policy(&mut d, "/scratch", Policy { trash: Some(false), ..replication(1) });
    d
}

#[track_caller]
fn done(d: &mut Driver, mutation: Mutation) -> MasterReply {
    let reply = d.mutate(mutation);
    assert_eq!(code(&reply), None, "{reply:?}");
    reply
}

fn replication(replicas: u8) -> Policy {
    Policy { replication: Some(replicas), ..Policy::default() }
}

fn set_policy(d: &mut Driver, path: &str, policy: Policy) {
    done(d, mkdir(path));
    done(d, Mutation::SetPolicy { path: path.into(), policy });
}

fn mkdir(path: &str) -> Mutation {
    Mutation::Mkdir { path: path.into(), parents: true, mode: 0o755, owner: Owner::default() }
}

fn link(from: &str, to: &str) -> Mutation {
    Mutation::Link { from: from.into(), to: to.into() }
}

fn rename(from: &str, to: &str) -> Mutation {
    Mutation::Rename { from: from.into(), to: to.into(), replace: true }
}

fn remove(path: impl Into<Vec<u8>>) -> Mutation {
    Mutation::Unlink { path: path.into(), recursive: true, only: ExpectedKind::Anything }
}

fn undelete(path: &str) -> Mutation {
    Mutation::Undelete { path: path.into(), to: path.into() }
}

/// Deletes what is not in the trash, and the trash from before this log time.
fn expire(d: &mut Driver, trash_ns: u64, budget: u32) {
    let before = ExpiryCutoffs { trash_ns, uploads_ns: u64::MAX, orphans_ns: u64::MAX, clients_ns: 0 };
    d.apply(Command::Expire { before, budget });
}

/// Begins a put. Returns its chunk, and the change that ends it.
fn begin_put(d: &mut Driver, path: &str) -> (ChunkHandle, Mutation) {
    let begin = Mutation::BeginPut { path: path.into(), length: 0, chunk: true, near: String::new() };
    let MasterReply::AttrAndChunk { attr, chunk: Some(chunk) } = done(d, begin) else { panic!() };
    let file = attr.file;
    let path = path.into();
    let mode = 0o644 | KEEP_ATTRIBUTES;
    let owner = Owner::default();
    let end = Mutation::Publish { file, path, length: FILE_BYTES, mode, owner, mtime_ns: 1, parents: true };
    (chunk.config.handle, end)
}

fn put(d: &mut Driver, path: &str) -> ChunkHandle {
    let (handle, end) = begin_put(d, path);
    done(d, end);
    handle
}

fn id(d: &Driver, path: &str) -> FileId {
    d.state.lookup().stat(path.as_bytes()).unwrap().file
}

fn bytes(d: &Driver, path: &str) -> u64 {
    d.state.trees().usage_of(path.as_bytes()).unwrap().bytes
}

/// The number of replicas that a chunk wants.
fn wish(d: &Driver, handle: ChunkHandle) -> u8 {
    d.state.storage().chunk(handle).unwrap().replication
}

/// The path by which messages name the file of a chunk.
fn shown_path(d: &Driver, handle: ChunkHandle) -> Option<String> {
    Some(String::from_utf8(d.state.contents().explain_chunk(handle).ok()?.path?).unwrap())
}
