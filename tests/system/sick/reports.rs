//! What clients with few rights achieve by false reports about primaries.

use crate::HANG;
use crate::certificates::limited_clients::introduction;
use crate::faults::health::problems;
use crate::support::files::seeded;
use crate::support::test_cluster::TestCluster;
use client::{Client, ClientFile, Config};
use common::Code;
use common::wire::ChunkConfig;
use common::wire::client_master::{MasterReply, MasterRequest};
use common_net::{Masters, Wait};
use std::time::Instant;

const ROUNDS: u64 = 30;

async fn first_chunk(client: &Client, path: &[u8]) -> ChunkConfig {
    let file = client.lookup(path).await.unwrap().file;
    let handle = client.layout(file).await.unwrap().chunks()[0].config.handle;
    client.admin().config(handle).await.unwrap()
}

/// Sends both kinds of report for each secondary, and returns the codes of the refusals.
async fn report_falsely(masters: &Masters, config: &ChunkConfig) -> Vec<Code> {
    let ChunkConfig { handle, epoch, primary, .. } = *config;
    let mut refusals = vec![];
    for to in config.members.iter().copied().filter(|store| *store != primary) {
        let silent = MasterRequest::PrimarySilent { handle, epoch };
        for request in [silent, MasterRequest::PrimaryUnreachable { handle, epoch, to }] {
            let reply: MasterReply = masters.ask(&request, Wait::Short, Instant::now() + HANG).await.unwrap();
            if let MasterReply::Refused { code, .. } = reply {
                refusals.push(code);
            }
        }
    }
    refusals
}

/// Appends to a new file while `liar` reports its primary, and checks the bytes. Returns how often the primary
/// has moved, and the refusals of the last round.
async fn write_beside(client: &Client, liar: &ClientFile, path: &[u8]) -> (usize, Vec<Code>) {
    let masters = Masters::new_as(introduction(liar), liar.masters.clone());
    let mut appender = client.appender(path).await.unwrap();
    let mut written = b"first".to_vec();
    appender.append(&written).await.unwrap();

    let mut moves = 0;
    let mut refusals = vec![];
    for round in 0..ROUNDS {
        let before = first_chunk(client, path).await;
        let record = seeded(1000, round);
        let (offset, codes) = tokio::join!(appender.append(&record), report_falsely(&masters, &before));
        assert_eq!(offset.unwrap(), written.len() as u64);
        written.extend(record);
        assert!(client.read(path).await.unwrap() == written, "other bytes in round {round}");

        let after = first_chunk(client, path).await;
        assert_eq!(after.members.len(), 3, "{after:?}");
        moves += usize::from(after.primary != before.primary);
        refusals = codes;
    }
    (moves, refusals)
}

#[test]
fn false_reports_move_only_writable_chunks_and_harm_no_data() {
    let c = TestCluster::start(1, 3);
    c.runtime.block_on(c.client.mkdir(b"/own", false, 0o755)).unwrap();
    c.done(c.scratch(), &["admin", "client", "add", "tenant", "--path", "/own"]);
    c.done(c.scratch(), &["admin", "client", "add", "reader", "--path", "/own", "--read-only"]);
    let [tenant, reader] =
        ["tenant.toml", "reader.toml"].map(|name| client::read_client_file(&c.scratch().join(name)).unwrap());
    let run =
        |liar: &ClientFile, path: &str| c.runtime.block_on(write_beside(&c.client, liar, path.as_bytes()));
    let warning = |viewer: &Client| {
        let report = c.runtime.block_on(viewer.admin().health_report()).unwrap();
        report.problems.into_iter().find(|problem| problem.code == "STORE_UNREACHABLE")
    };

    assert_eq!(run(&tenant, "/foreign1"), (0, vec![Code::NoSuchChunk; 4]));
    assert_eq!(run(&reader, "/foreign2"), (0, vec![Code::NoSuchChunk; 4]));
    assert!(warning(&c.client).is_none());

    assert_eq!(run(&reader, "/own/read"), (0, vec![Code::NoRight; 2]));
    assert_eq!(run(&tenant, "/own/written"), (2, vec![Code::Frozen; 2]));
    let stores = c.runtime.block_on(c.client.admin().stores()).unwrap();
    assert!(stores.iter().all(|store| store.up && !store.doubted), "{stores:?}");

    // The administrator learns who has reported, but a limited client does not.
    problems(&c, |found| {
        let items = found.get("STORE_UNREACHABLE").map(|problem| problem["items"].to_string());
        items.is_some_and(|items| items.contains("tenant") && items.contains("reader"))
    });
    let limited = c.runtime.block_on(Client::connect(Config::of_file(&tenant).unwrap())).unwrap();
    assert!(warning(&limited).unwrap().items.is_empty());
}
