//! Answers that the fake servers of several unit tests give: a file in a chunk on a single store.

use common::wire::client_master::{Attr, FileKind, MasterReply};
use common::wire::{ChunkConfig, StoreInfo};
use common::{ChunkHandle, Epoch, FileId, ServerId, StoreId};
use std::net::SocketAddr;

pub(crate) fn attr(length: u64, count: u64, chunk_bytes: u64) -> Attr {
    Attr {
        file: FileId(3),
        kind: FileKind::File,
        mode: 0o644,
        uid: 0,
        gid: 0,
        mtime_ns: 0,
        length,
        count,
        open: None,
        target: vec![],
        chunk_bytes,
        atime_ns: 0,
        ctime_ns: 0,
        links: 1,
        device: 0,
    }
}

pub(crate) fn config(handle: u64) -> ChunkConfig {
    let handle = ChunkHandle(handle);
    let epoch = Epoch(2);
    let primary = StoreId(1);
    ChunkConfig { handle, epoch, primary, members: vec![primary], sealed: None, wait_ms: 0 }
}

pub(crate) fn stores(addr: SocketAddr) -> MasterReply {
    let store = StoreId(1);
    let server = ServerId(1);
    let rack = "r".to_owned();
    let up = true;
    let capacity = 1 << 40;
    let used = 0;
    let doubted = false;
    let given_up = false;
    let info = StoreInfo { store, server, rack, addr, up, capacity, used, doubted, given_up };
    MasterReply::Stores { version: 1, stores: vec![info] }
}
