//! Files of snapshots share chunks with live files. No way of writing to the first may reach the second.

use crate::support::mounted_cluster::MountedDirectory;
use crate::support::needs::{Need, require};
use client::OpenFile;
use common::Code;
use std::fs::{self, File};

#[test]
fn each_way_to_write_to_a_file_of_a_snapshot_is_refused() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedDirectory::new(&[]);
    let client = &m.client;
    let kept = m.path("d/.snapshot/monday/log");
    fs::create_dir(m.at("d")).unwrap();
    m.runtime.block_on(async {
        // The chunk of an appender stays open, so a write behind its end needs no master.
        client.appender(&m.path("d/log")).await.unwrap().append(b"one").await.unwrap();
        client.admin().take_snapshot(&m.path("d"), b"monday").await.unwrap();
    });

    for (appends, truncates) in [(false, false), (true, false), (false, true)] {
        let mut options = File::options();
        let opened =
            options.write(true).append(appends).truncate(truncates).open(m.at("d/.snapshot/monday/log"));
        assert_eq!(opened.unwrap_err().raw_os_error(), Some(libc::EROFS));
    }
    m.runtime.block_on(async {
        let seen = client.exact_stat(client.lookup_with_chunk(&kept).await.unwrap()).await.unwrap();
        let file = OpenFile::new(client, &seen);
        let results = [
            client.write_at(&kept, 0, b"two").await,
            client.write_at(&kept, 3, b"two").await,
            client.truncate(&kept, 1).await.map(drop),
            client.appender(&kept).await.map(drop),
            file.write(0, b"two").await,
            file.append(b"two").await.map(drop),
            file.zero(0..2).await,
            file.extend(9).await,
            file.truncate(0, true).await.map(drop),
        ];
        for (call, result) in results.into_iter().enumerate() {
            assert_eq!(result.map_err(|error| error.code()), Err(Some(Code::ReadOnly)), "call {call}");
        }
        assert_eq!(file.try_gather(0, b"two"), client::Gathered::Not);
        file.sync().await.unwrap();
        assert_eq!(client.read(m.path("d/log")).await.unwrap(), b"one");
        assert_eq!(client.read(&kept).await.unwrap(), b"one");
        client.admin().delete_snapshot(&m.path("d"), b"monday").await.unwrap();
    });
}
