//! Writes and appends of programs that use the library.

use crate::support::files::seeded;
use crate::support::shared_cluster::SharedClient;
use client::OpenFile;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

#[test]
fn positional_writes_and_appends_agree_with_a_model() {
    let c = SharedClient::new();
    let path = c.path("f");
    c.runtime.block_on(async {
        let mut rng = StdRng::seed_from_u64(8);
        let mut model: Vec<u8> = vec![];
        c.client.create_with(&path, b"start").await.unwrap();
        model.extend_from_slice(b"start");
        for i in 0..60 {
            let data = seeded(rng.random_range(1..200_000), i);
            if rng.random_bool(0.5) {
                let at = rng.random_range(0..=model.len());
                c.client.write_at(&path, at as u64, &data).await.unwrap();
                if model.len() < at + data.len() {
                    model.resize(at + data.len(), 0);
                }
                model[at..at + data.len()].copy_from_slice(&data);
            } else {
                let mut appender = c.client.appender(&path).await.unwrap();
                let at = appender.append(&data).await.unwrap();
                assert_eq!(at, model.len() as u64);
                model.extend_from_slice(&data);
            }
            let file = c.client.open(&path).await.unwrap();
            assert_eq!(file.len(), model.len() as u64);
            let at = rng.random_range(0..model.len());
            let len = rng.random_range(0..=model.len() - at);
            assert!(file.read_at(at as u64, len as u64).await.unwrap() == model[at..at + len]);
        }
    });
}

#[test]
fn an_appender_continues_at_the_end_that_others_have_moved() {
    let c = SharedClient::new();
    let path = c.path("f");
    let length = 3_000_000;
    let done = async {
        let mut appender = c.client.appender(&path).await?;
        assert_eq!(appender.append(b"first").await?, 0);
        // A hole at the end, and then a hole with a chunk behind it.
        c.client.truncate(&path, 100).await?;
        assert_eq!(appender.append(b"second").await?, 100);
        c.client.write_at(&path, length, b"third").await?;
        assert_eq!(appender.append(b"fourth").await?, length + 5);
        c.client.write_at(&path, 50, b"in a hole").await?;
        let file = c.client.open(&path).await?;
        file.read_at(0, file.len()).await
    };
    let found = c.runtime.block_on(done).unwrap();
    let mut wanted = vec![0; length as usize];
    for (at, bytes) in [(0, &b"first"[..]), (50, b"in a hole"), (100, b"second")] {
        wanted[at..at + bytes.len()].copy_from_slice(bytes);
    }
    wanted.extend_from_slice(b"thirdfourth");
    assert!(found == wanted, "{} bytes, and {} were written", found.len(), wanted.len());
}

/// After holes were punched, the file has fewer chunks than the appender has counted.
#[test]
fn records_go_to_the_end_of_a_file_in_which_holes_were_made() {
    const CHUNK: u64 = 64 << 20;
    let c = SharedClient::new();
    let path = c.path("f");
    c.runtime.block_on(async {
        c.client.create(&path, true).await.unwrap();
        c.client.truncate(&path, 3 * CHUNK).await.unwrap();
        for n in 0..3 {
            c.client.write_at(&path, n * CHUNK, b"bytes").await.unwrap();
        }
        let mut appender = c.client.appender(&path).await.unwrap();
        let file = OpenFile::new(&c.client, &c.client.stat_with_layout(&path).await.unwrap());
        file.zero(0..3 * CHUNK).await.unwrap();
        assert!(c.client.lookup(&path).await.unwrap().count <= 1, "its chunks are not removed");
        assert_eq!(appender.append(b"record").await.unwrap(), 3 * CHUNK);
        let read = c.client.open(&path).await.unwrap().read_at(3 * CHUNK - 2, 100).await;
        assert_eq!(read.unwrap(), b"\0\0record");
    });
}

/// The masters forget a client that has changed nothing for an hour.
#[test]
fn a_client_that_the_masters_have_forgotten_continues() {
    let c = SharedClient::new();
    c.runtime.block_on(async {
        c.client.mkdir(&c.path("before"), false, 0o755).await.unwrap();
        // The client reports that it ends, but continues.
        c.client.clone().close().await;
        let many = (0..50).map(|n| c.client.mkdir(c.path(&n.to_string()).leak(), false, 0o755));
        futures::future::try_join_all(many).await.unwrap();
        assert_eq!(c.client.list(&c.path("")).await.unwrap().len(), 51);
    });
}
