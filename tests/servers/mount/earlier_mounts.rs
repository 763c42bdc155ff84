//! Mounts of builds 7d5ff7c and fc406fe beside those of this build. The tests send the requests of the
//! earlier ones.

use crate::HANG;
use crate::support::mounted_cluster::MountedDirectory;
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use bytes::Bytes;
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::client_master::{Attr, ChunkInfo, MasterReply, MasterRequest, OVERWRITING};
use common::wire::{Caller, Piece};
use common::{ClientId, RequestId};
use common_net::{Conn, Credential, Expected, Introduction, Masters, Wait};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::time::Instant;

/// An earlier mount of the same directory as this one.
struct EarlierMount<'a> {
    beside: &'a MountedDirectory,
    who: Introduction,
    masters: Vec<String>,
}

impl EarlierMount<'_> {
    fn beside(beside: &MountedDirectory) -> EarlierMount<'_> {
        let file = client::read_client_file(&beside.cluster.dir().join("cluster.toml")).unwrap();
        let credential = Credential::of(&file).unwrap().unwrap();
        let cluster = credential.cluster();
        let credentials = Some(credential).into();
        let who = Introduction { caller: Caller::Client, cluster, credentials, snapshot: Arc::default() };
        EarlierMount { beside, who, masters: file.masters }
    }

    /// An earlier mount keeps the pages of a sealed file if it gets the same modification time and length as
    /// before.
    fn open(&self, name: &str) -> (Attr, ChunkInfo) {
        let request = MasterRequest::Lookup { path: self.beside.path(name) };
        let reply = self.beside.runtime.block_on(async {
            let masters = Masters::new_as(self.who.clone(), self.masters.clone());
            masters.ask(&request, Wait::Short, Instant::now() + HANG).await.unwrap()
        });
        match reply {
            MasterReply::AttrAndChunk { attr, chunk: Some(chunk) } => (attr, chunk),
            other => panic!("{other:?}"),
        }
    }

    /// Overwrites the beginning of a sealed chunk. Its `fsync` tells the masters nothing.
    fn overwrite(&self, chunk: &ChunkInfo, data: &'static [u8]) {
        let config = &chunk.config;
        let runtime = &self.beside.runtime;
        let stores = runtime.block_on(self.beside.client.admin().stores()).unwrap();
        let primary = stores.iter().find(|info| info.store == config.primary).unwrap();
        let addr = primary.addr.to_string();
        let expected = Expected::Server(primary.server);
        let conn = runtime.block_on(Conn::dial_as(&addr, &self.who, expected, HANG)).unwrap();
        let write = ClientChunk::Write {
            request: RequestId { client: ClientId(1), seq: 1 },
            lowest: 1,
            handle: config.handle,
            offset: Some(0),
            len: data.len() as u32,
            inline: Some(Piece::of(data)),
            create: None,
        };
        until("the primary refuses the write", || {
            let call = conn.call(&write, config.epoch.0, vec![Bytes::from_static(data)], HANG);
            matches!(runtime.block_on(call).unwrap().0, ClientChunkReply::Written { .. })
        });
    }
}

/// Only the masters know that the chunks of these two files are sealed.
#[test]
fn a_mount_sees_what_an_earlier_one_has_overwritten_in_an_upload_or_a_file_of_write_behind() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&["--write-behind"]);
    let earlier = EarlierMount::beside(&m);
    m.runtime.block_on(m.client.write(m.path("uploaded"), "old")).unwrap();
    fs::create_dir(m.at("d")).unwrap();
    // The masters create the first files, until the mount has reserved some.
    (0..20).for_each(|n| fs::write(m.at(&format!("d/{n}")), "old").unwrap());
    fs::write(m.at("d/delayed"), "old").unwrap();
    let names = ["uploaded", "d/delayed"];
    let read = names.map(|name| {
        until("the file is not sealed", || earlier.open(name).0.open.is_none());
        assert_eq!(fs::read_to_string(m.at(name)).unwrap(), "old");
        earlier.overwrite(&earlier.open(name).1, b"new");
        fs::read_to_string(m.at(name)).unwrap()
    });
    assert_eq!(read, ["new", "new"], "{names:?}");
}

#[test]
fn an_earlier_mount_finds_another_time_after_each_synced_overwrite_and_this_build_a_steady_one() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let earlier = EarlierMount::beside(&m);
    let strict = m.again("strict", &["--strict"]);
    m.runtime.block_on(m.client.write(m.path("f"), "old")).unwrap();
    let writer = File::options().write(true).open(m.at("f")).unwrap();
    let mut before = earlier.open("f").0;
    // This ends when a write has changed nothing at the masters, which the change time shows.
    until("each write is reported", || {
        let shown = strict.point.join("f").metadata().unwrap();
        writer.write_all_at(b"new", 0).unwrap();
        writer.sync_all().unwrap();
        let looked_up = m.runtime.block_on(m.client.lookup_with_chunk(&m.path("f"))).unwrap().attr;
        let real = m.runtime.block_on(m.client.lookup(&m.path("f"))).unwrap();
        let after = earlier.open("f").0;
        assert_ne!(after.mtime_ns, before.mtime_ns, "an earlier mount keeps its pages");
        let is_unreported = after.ctime_ns == before.ctime_ns;
        if is_unreported {
            assert_eq!((looked_up, real.device), (real.clone(), OVERWRITING));
            assert_eq!(shown.mtime() * 1_000_000_000 + shown.mtime_nsec(), real.mtime_ns);
        }
        before = after;
        is_unreported
    });
}
