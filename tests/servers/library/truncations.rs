//! Tests of files that one machine has open while another one truncates them.

use crate::rounds;
use crate::support::files::seeded;
use crate::support::shared_cluster::SharedClient;
use crate::support::wait::until;

/// A directory whose files have small chunks.
fn start() -> SharedClient {
    let c = SharedClient::new();
    let policy = client::Policy { chunk_bytes: Some(1 << 20), ..Default::default() };
    c.runtime.block_on(c.client.admin().set_policy(&c.path(""), policy)).unwrap();
    c
}

/// A lookup from a moment ago leads to a chunk that no longer exists.
#[test]
fn an_outdated_lookup_of_an_emptied_file_gives_its_current_length() {
    let c = start();
    let done = async {
        let other = c.other_client().await;
        c.client.create_with(&c.path("f"), &[7; 5000]).await?;
        let known = c.client.lookup_with_chunk(&c.path("f")).await?;
        assert!(known.lacks_length(), "its last chunk must be open");
        other.truncate(&c.path("f"), 0).await?;
        other.write_at(&c.path("f"), 0, &[1; 7]).await?;
        client::Result::Ok(known)
    };
    let known = c.runtime.block_on(done).unwrap();
    // The store may not have heard yet that the chunk was deleted.
    until("the length is outdated", || {
        c.runtime.block_on(c.client.exact_stat(known.clone())).unwrap().attr.length == 7
    });
}

#[test]
fn writes_to_an_open_file_respect_truncations_by_others() {
    let c = start();
    let mib = 1 << 20;
    let all = seeded(2_500_000, 7);
    let done = async {
        let other = c.other_client().await;
        // Another client truncates the file and writes to it, while its last chunk is open here, or when that
        // is full. Then this client writes: where nothing was, where data is left, and where data was
        // truncated.
        let cuts = [(0, 0), (10, 5), (1_200_000, 0), (1_200_000, 700_000)];
        let lengths = [1_500_000, 2 * mib as usize];
        for (n, (cut, rest)) in cuts.into_iter().cycle().take(64).enumerate().step_by(64 / rounds(64)) {
            let length = lengths[n / 4 % 2];
            let at = [2 * mib, 0, 12, 1_300_000][n / 8 % 4];
            let has_snapshot = n >= 32;
            c.client.create(&c.path("f"), true).await?;
            let seen = c.client.exact_stat(c.client.lookup_with_chunk(&c.path("f")).await?).await?;
            let file = client::OpenFile::new(&c.client, &seen);
            file.write(0, &all[..length]).await?;
            file.sync().await?;
            if has_snapshot {
                c.client.admin().take_snapshot(&c.path(""), b"s").await?;
            }
            other.truncate(&c.path("f"), cut).await?;
            if rest > 0 {
                other.write_at(&c.path("f"), cut, &all[..rest]).await?;
            }
            file.write(at, &all[7..5007]).await?;
            file.sync().await?;
            let mut wanted = all[..cut as usize].to_vec();
            wanted.extend_from_slice(&all[..rest]);
            let at = at as usize;
            wanted.resize(wanted.len().max(at + 5000), 0);
            wanted[at..at + 5000].copy_from_slice(&all[7..5007]);
            let found = c.client.open(&c.path("f")).await?;
            let found = found.read_at(0, found.len()).await?;
            let what = format!("{length} bytes cut to {cut}, {rest} more, then written to at {at}");
            assert!(found == wanted, "{what}: {} bytes; a snapshot: {has_snapshot}", found.len());
            if has_snapshot {
                let kept = c.client.open(&c.path(".snapshot/s/f")).await?;
                let kept = kept.read_at(0, kept.len()).await?;
                assert!(kept == all[..length], "{what}: the snapshot has {} bytes", kept.len());
                c.client.admin().delete_snapshot(&c.path(""), b"s").await?;
            }
            c.client.unlink(&c.path("f"), false).await?;
        }
        // Another client writes into a hole, which adds a chunk. Then this client writes behind the end.
        c.client.create(&c.path("h"), true).await?;
        let seen = c.client.exact_stat(c.client.lookup_with_chunk(&c.path("h")).await?).await?;
        let file = client::OpenFile::new(&c.client, &seen);
        file.write(0, &all[..1000]).await?;
        file.truncate(1_181_433, false).await?;
        file.write(0, &all[..10]).await?;
        file.sync().await?;
        other.write_at(&c.path("h"), 1_109_574, &all[..5]).await?;
        file.write(1_181_433, &all[7..8_521]).await?;
        file.sync().await?;
        let mut wanted = all[..1000].to_vec();
        wanted.resize(1_181_433, 0);
        wanted[1_109_574..1_109_579].copy_from_slice(&all[..5]);
        wanted.extend_from_slice(&all[7..8_521]);
        let found = c.client.open(&c.path("h")).await?;
        let found = found.read_at(0, found.len()).await?;
        assert!(found == wanted, "{} bytes, and not {}", found.len(), wanted.len());
        // A chunk that was created with the file, and deleted before this client writes to it.
        for n in 0..20 {
            let path = c.path(&format!("new{n}"));
            let new = c.client.make_file(path.clone(), 0o644, Default::default(), true).await?;
            let file = client::OpenFile::new(&c.client, &new);
            other.truncate(&path, 0).await?;
            file.write(0, &all[..10]).await?;
            file.sync().await?;
            let found = other.open(&path).await?;
            assert!(found.read_at(0, 20).await? == all[..10], "{n}: {} bytes", found.len());
        }
        // One write to several chunks: one that was truncated, and one that was deleted.
        c.client.create(&c.path("g"), true).await?;
        let seen = c.client.exact_stat(c.client.lookup_with_chunk(&c.path("g")).await?).await?;
        let file = client::OpenFile::new(&c.client, &seen);
        file.write(0, &all[..1_273_018]).await?;
        file.sync().await?;
        other.truncate(&c.path("g"), 939_586).await?;
        file.write(574_164, &all[7..1_736_407]).await?;
        file.sync().await?;
        let found = c.client.open(&c.path("g")).await?;
        let found = found.read_at(0, found.len()).await?;
        assert!(found == [&all[..574_164], &all[7..1_736_407]].concat(), "{} bytes", found.len());
        client::Result::Ok(())
    };
    c.runtime.block_on(done).unwrap();
}
