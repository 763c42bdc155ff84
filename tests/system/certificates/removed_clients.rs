//! A client is removed while it and another one read.

use crate::support::test_cluster::TestCluster;
use client::{Client, Config};
use common::FileId;
use common::wire::access::{Rights, Role};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const PIECE: usize = 1 << 20;

#[test]
fn a_removed_client_reads_no_more_and_others_notice_nothing() {
    let c = TestCluster::start(1, 3);
    let content: Vec<u8> = (0..3 * PIECE).map(|n| (n / 5) as u8).collect();
    c.runtime.block_on(async {
        c.client.create_with(b"/file", &content).await.unwrap();
        let connect = async |name: &str| {
            let rights = Rights { root: FileId::ROOT, write: false, admin: false };
            let (who, file) = c.client.admin().admit(name, Role::Client { rights, ms: None }).await.unwrap();
            // A client on the host of a store may go on reading the files that it has open.
            let config = Config {
                reads_here: false,
                deadline: Duration::from_secs(5),
                ..Config::of_file(&file).unwrap()
            };
            let client = Client::connect(config).await.unwrap();
            (who, client.open(b"/file").await.unwrap())
        };
        let (_, kept) = connect("kept").await;
        let (who, removed) = connect("removed").await;
        let is_over = AtomicBool::new(false);
        let others = async {
            let mut reads = 0;
            while !is_over.load(Ordering::Relaxed) {
                let at = reads % 3 * PIECE;
                let part = kept.read_at(at as u64, PIECE as u64).await.unwrap();
                assert!(part[..] == content[at..at + PIECE]);
                reads += 1;
            }
            reads
        };
        let removal = async {
            for at in 0..3 {
                removed.read_at((at * PIECE) as u64, PIECE as u64).await.unwrap();
            }
            c.client.admin().remove_member(who).await.unwrap();
            // When this has returned, no server serves the client.
            let late = removed.read_at(0, PIECE as u64).await;
            is_over.store(true, Ordering::Relaxed);
            late
        };
        let (reads, late) = tokio::join!(others, removal);
        assert!(reads > 0);
        let error = late.map(|part| part.len()).expect_err("a removed client still reads").to_string();
        assert!(error.contains("not valid any more"), "{error}");
    });
}
