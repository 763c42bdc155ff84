//! Programs that use the traits of tokio for files.

use crate::support::shared_cluster::SharedClient;
use crate::support::wait::until;
use client::{Client, File, Quota};
use std::io::{ErrorKind, SeekFrom};
use tokio::io::{AsyncReadExt, AsyncSeekExt, AsyncWriteExt, copy};

fn bytes(len: u32) -> Vec<u8> {
    (0..len).map(|n| (n % 251) as u8).collect()
}

#[test]
fn streams_are_copied_in_both_directions() {
    let c = SharedClient::new();
    let other = c.runtime.block_on(Client::open_cluster(c.cluster.dir())).unwrap();
    c.runtime.block_on(async {
        let data = bytes(9_000_001);
        let mut file = File::create(&c.client, c.path("f")).await.unwrap();
        assert_eq!(copy(&mut &data[..], &mut file).await.unwrap(), data.len() as u64);
        file.shutdown().await.unwrap();
        assert!(other.read(c.path("f")).await.unwrap() == data, "others have the data after `shutdown`");

        let mut file = File::open(&other, c.path("f")).await.unwrap();
        let mut read = vec![];
        copy(&mut file, &mut read).await.unwrap();
        assert!(read == data, "{} bytes", read.len());

        // One position for reads and writes, as in a local file.
        assert_eq!(file.seek(SeekFrom::End(-5)).await.unwrap(), 8_999_996);
        file.write_all(b"the end").await.unwrap();
        assert_eq!(file.stream_position().await.unwrap(), 9_000_003);
        assert_eq!(file.seek(SeekFrom::Current(-9)).await.unwrap(), 8_999_994);
        let mut end = String::new();
        file.read_to_string(&mut end).await.unwrap_err();
        let mut end = vec![];
        file.seek(SeekFrom::Start(8_999_996)).await.unwrap();
        file.read_to_end(&mut end).await.unwrap();
        assert_eq!(end, b"the end");
        assert_eq!(file.seek(SeekFrom::End(-9_000_004)).await.unwrap_err().kind(), ErrorKind::InvalidInput);
        file.sync_all().await.unwrap();
        assert_eq!(c.client.open(&c.path("f")).await.unwrap().read_at(9_000_000, 9).await.unwrap(), b"end");

        File::create(&c.client, c.path("f")).await.unwrap();
        assert_eq!(other.read(c.path("f")).await.unwrap(), b"");
        let missing = File::open(&c.client, c.path("none")).await.err().unwrap();
        assert_eq!(std::io::Error::from(missing).kind(), ErrorKind::NotFound);
    });
    c.runtime.block_on(async {
        File::create(&c.client, c.path("dropped")).await.unwrap().write_all(b"sent").await.unwrap();
    });
    until("a dropped file does not get its data", || {
        c.runtime.block_on(other.read(c.path("dropped"))).unwrap() == b"sent"
    });
}

#[test]
fn errors_of_writes_are_reported_by_shutdown_and_flush() {
    let c = SharedClient::new();
    c.runtime.block_on(async {
        c.client.mkdir(&c.path("small"), false, 0o755).await.unwrap();
        c.client
            .admin()
            .set_quota(&c.path("small"), Quota { bytes: Some(0), ..Default::default() })
            .await
            .unwrap();
        let mut file = File::create(&c.client, c.path("small/f")).await.unwrap();
        // It is taken before anything is sent.
        file.write_all(b"too much").await.unwrap();
        assert_eq!(file.shutdown().await.unwrap_err().kind(), ErrorKind::QuotaExceeded);
        assert_eq!(file.flush().await.unwrap_err().kind(), ErrorKind::QuotaExceeded);
        assert_eq!(file.write(b"more").await.unwrap_err().kind(), ErrorKind::QuotaExceeded);
    });
}
