//! Clients of the library that meet a stopped server, are refused, or give up halfway.

use crate::support::cairn;
use crate::support::files::seeded;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use client::{Client, Config, Policy};
use common::limits::SESSION_MS;
use common::wire::client_master::{MasterReply, MasterRequest, Mutation};
use common::wire::frame::{HEADER_BYTES, Header, Kind};
use common::wire::{self, Caller, Hello, StoreInfo};
use common::{ClientId, ClusterId, Code, RequestId};
use common_net::{Conn, Expected, Introduction, Masters, NetError, Wait};
use ops::cluster::Spec;
use ops::erasure::chunks;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// A client that opens a file again sees what others have changed meanwhile.
#[test]
fn a_file_that_is_opened_again_shows_changes_by_others() {
    let mut c = TestCluster::start(1, 3);
    let reader = c.runtime.block_on(Client::connect(c.cluster.client_config().unwrap())).unwrap();
    let looked = |c: &TestCluster| {
        let seen = c.runtime.block_on(reader.stat_with_layout(b"/f")).unwrap();
        assert!(seen.attr.open.is_some(), "the last chunk must be open, so that its primary is asked");
        seen.attr.file
    };
    let expect = |c: &TestCluster, file, bytes: &[u8]| {
        let read = async {
            let seen = reader
                .exact_stat(
                    reader
                        .open_lengths()
                        .lookup_with_length(&common::wire::path::inode_path(file), file)
                        .await?,
                )
                .await?;
            let length = seen.attr.length;
            let parts = client::OpenFile::new(&reader, &seen).read(0, 1 << 20).await?;
            client::Result::Ok((length, parts.concat()))
        };
        let (length, read) = c.runtime.block_on(read).unwrap();
        assert_eq!((length, &read[..]), (bytes.len() as u64, bytes));
    };
    let append = |c: &TestCluster, record: &[u8]| {
        let appended = async { c.client.appender(b"/f").await?.append(record).await };
        c.runtime.block_on(appended).unwrap();
    };
    append(&c, b"first");
    let file = looked(&c);
    expect(&c, file, b"first");
    looked(&c);
    append(&c, b" second");
    expect(&c, file, b"first second");
    looked(&c);
    c.runtime.block_on(c.client.truncate(b"/f", 3)).unwrap();
    expect(&c, file, b"fir");
    c.runtime.block_on(c.client.truncate(b"/f", 0)).unwrap();
    append(&c, b"another chunk");
    looked(&c);
    c.runtime.block_on(c.client.truncate(b"/f", 0)).unwrap();
    append(&c, b"and another");
    expect(&c, file, b"and another");
    looked(&c);
    let primary = c.runtime.block_on(c.client.layout(file)).unwrap().chunks()[0].config.primary;
    let name =
        (1..=3).map(|n| format!("cs{n}")).find(|n| c.cluster.store(n).unwrap() == Some(primary)).unwrap();
    c.stop(&name);
    append(&c, b", of another primary");
    expect(&c, file, b"and another, of another primary");
}

#[test]
fn clients_of_another_cluster_or_version_get_a_reason() {
    let c = TestCluster::start_open(1, 3);
    let file = c.cluster.client_file().unwrap();
    let stores = c.runtime.block_on(c.client.admin().stores()).unwrap();
    let cluster = ClusterId(u64::from_str_radix(&file.cluster, 16).unwrap());
    let ask = |addr: &str, cluster: ClusterId, hello: &Hello| {
        let mut stream = TcpStream::connect(addr).unwrap();
        stream.write_all(&wire::frame(cluster, 0, 0, hello, 0)).unwrap();
        let mut head = [0; HEADER_BYTES];
        stream.read_exact(&mut head).unwrap();
        let header = Header::decode(&head).unwrap();
        let mut body = vec![0; header.body_len as usize];
        stream.read_exact(&mut body).unwrap();
        assert_eq!(header.kind, Kind::Refused);
        wire::decode::<common::Refusal>(&body).unwrap().code
    };
    for addr in [file.masters[0].clone(), stores[0].addr.to_string()] {
        assert_eq!(ask(&addr, ClusterId(1), &Hello::new(Caller::Client)), Code::WrongCluster);
        let newer = Hello { caller: Caller::Client, version_min: 7, version_max: 9 };
        assert_eq!(ask(&addr, cluster, &newer), Code::UnknownVersion);
    }
    let wrong = Config {
        cluster: Some(ClusterId(99)),
        deadline: Duration::from_secs(2),
        ..Config::new(file.masters)
    };
    let error = c.runtime.block_on(Client::connect(wrong)).err().unwrap();
    assert_eq!(error.code(), Some(Code::WrongCluster), "{error}");
}

#[test]
fn cancelled_writes_do_not_block_later_ones() {
    let c = TestCluster::start(1, 3);
    c.runtime.block_on(async {
        let block = bytes::Bytes::from(vec![5; common::limits::WRITE_BYTES_MAX]);
        // More than the client allows at a time, of writes to chunks and of metadata operations.
        for n in 0..600 {
            let path = format!("/left-{n}");
            let gone = async {
                let mut file = c.client.put(path.as_bytes());
                file.write_block(block.clone()).await?;
                std::future::pending::<client::Result<()>>().await
            };
            let _ = tokio::time::timeout(Duration::from_millis(n % 8), gone).await;
        }
        let after = c.client.create_with(b"/after", b"after");
        tokio::time::timeout(Duration::from_secs(20), after).await.expect("the client is stuck").unwrap();
    });
    assert_eq!(c.ok(&["cat", "/after"]), b"after");
}

/// A client truncates a file, and ends before it has informed the primaries. Then the masters do that.
#[test]
fn primaries_learn_of_a_truncation_whose_client_has_ended() {
    let c = TestCluster::start(1, 3);
    let all = seeded(2_500_000, 9);
    c.ok(&["mkdir", "/d"]);
    c.ok(&["admin", "policy", "/d", "--chunk-mib", "1"]);
    let done = async {
        let config = c.cluster.client_config().unwrap();
        let introduction = Introduction {
            caller: Caller::Client,
            cluster: config.cluster.expect("the file names it"),
            credentials: config.credentials,
            snapshot: Default::default(),
        };
        let ended = Masters::new_as(introduction, config.masters);
        let cuts = [10, 1_200_000, 0];
        let mut seq = 0;
        for has_snapshots in [false, true] {
            let mut files = vec![];
            for (n, cut) in cuts.into_iter().enumerate() {
                let path = format!("/d/f{n}-{has_snapshots}").into_bytes();
                c.client.create(&path, true).await?;
                let seen = c.client.exact_stat(c.client.lookup_with_chunk(&path).await?).await?;
                let file = client::OpenFile::new(&c.client, &seen);
                file.write(0, &all[..1_500_000]).await?;
                file.sync().await?;
                // Seals the last chunk without truncating anything.
                c.client.truncate(&path, 1_500_000).await?;
                if has_snapshots {
                    c.client.admin().take_snapshot(b"/d", format!("s{n}").as_bytes()).await?;
                }
                let mutation = Mutation::Truncate { file: seen.attr.file, length: cut };
                seq += 1;
                let request = RequestId { client: ClientId(1), seq };
                let ask = MasterRequest::Mutate { request, lowest: seq, mutation };
                let answer = ended.ask(&ask, Wait::Short, Instant::now() + Duration::from_secs(10)).await;
                assert!(matches!(answer, Ok(MasterReply::Attr(_))), "{answer:?}");
                files.push((path, file, cut));
            }
            // A small file is emptied while its chunk is open.
            if !has_snapshots {
                c.client.create(b"/d/small", true).await?;
                c.client.write_at(b"/d/small", 0, &all[..100]).await?;
                let seen = c.client.exact_stat(c.client.lookup_with_chunk(b"/d/small").await?).await?;
                let file = client::OpenFile::new(&c.client, &seen);
                let layout = c.client.layout(seen.attr.file).await?;
                let [chunk] = layout.chunks() else { panic!("a small file has one chunk: {layout:?}") };
                let id = seen.attr.file;
                let only = Some(chunk.config.handle);
                seq += 1;
                let mutation = Mutation::Empty { file: id, only, chunk: false, near: String::new() };
                let request = RequestId { client: ClientId(1), seq };
                let ask = MasterRequest::Mutate { request, lowest: seq, mutation };
                let answer = ended.ask(&ask, Wait::Short, Instant::now() + Duration::from_secs(10)).await;
                assert!(matches!(answer, Ok(MasterReply::AttrAndChunk { .. })), "{answer:?}");
                files.push((b"/d/small".to_vec(), file, 0));
            }
            // By then each primary knows of the truncation, or its lease has ended.
            tokio::time::sleep(Duration::from_millis(SESSION_MS)).await;
            for (path, file, cut) in files {
                let at = 1_300_000;
                file.write(at, &all[7..5007]).await?;
                file.sync().await?;
                let mut wanted = all[..cut as usize].to_vec();
                wanted.resize(at as usize, 0);
                wanted.extend_from_slice(&all[7..5007]);
                let found = c.client.open(&path).await?;
                let found = found.read_at(0, found.len()).await?;
                assert!(found == wanted, "cut to {cut}, then written to: {} bytes", found.len());
            }
        }
        let kept = c.client.open(b"/d/.snapshot/s2/f2-true").await?;
        assert!(
            kept.read_at(0, kept.len()).await? == all[..1_500_000],
            "the snapshot has {} bytes",
            kept.len()
        );
        client::Result::Ok(())
    };
    c.runtime.block_on(done).unwrap();
}

/// The client waits for a dead primary until its lease has ended, and not that long for each of its chunks.
#[test]
fn a_truncation_of_many_chunks_waits_only_once_for_a_dead_primary() {
    const CHUNKS: u64 = 600;
    let mut c = TestCluster::start(1, 3);
    c.ok(&["mkdir", "/d"]);
    c.ok(&["admin", "policy", "/d", "--chunk-mib", "1"]);
    let deadline = Duration::from_millis(3 * SESSION_MS);
    let made = async {
        c.client.create(b"/d/f", true).await?;
        c.client.truncate(b"/d/f", CHUNKS << 20).await?;
        let file = client::OpenFile::new(&c.client, &c.client.stat_with_layout(b"/d/f").await?);
        for chunk in 0..CHUNKS {
            file.write(chunk << 20, b"x").await?;
        }
        file.sync().await?;
        Client::connect(Config { deadline, ..c.cluster.client_config().unwrap() }).await
    };
    let impatient = c.runtime.block_on(made).unwrap();
    c.cluster.kill("cs1").unwrap();
    c.runtime.block_on(impatient.truncate(b"/d/f", 0)).unwrap();
}

/// The certificate at an address names only the server, which is still the same.
#[test]
fn a_client_finds_a_store_whose_port_now_belongs_to_another_disk_of_its_server() {
    let spec = Spec::small(1, 1);
    let mut c = TestCluster::start_prepared(&cairn(), spec, |cluster| {
        std::fs::create_dir(cluster.dir().join("cs1/data2")).unwrap();
        cluster.configure("cs1", "data", r#"["data", "data2"]"#).unwrap();
        cluster.configure("cs1", "port", "7100").unwrap();
    });
    let stores = |c: &TestCluster| c.runtime.block_on(c.client.admin().stores()).unwrap();
    until("the second disk is not up", || stores(&c).iter().filter(|store| store.up).count() == 2);
    let before = stores(&c);

    let config = Config { reads_here: false, ..c.cluster.client_config().unwrap() };
    let mut files = BTreeMap::new();
    let client = c.runtime.block_on(async {
        c.client
            .admin()
            .set_policy(b"/", Policy { replication: Some(1), ..Policy::default() })
            .await
            .unwrap();
        for path in (0..64).map(|number| format!("/{number}")) {
            c.client.create_with(path.as_bytes(), b"old").await.unwrap();
            files.insert(chunks(&c.client, path.as_bytes()).await.unwrap()[0].primary, path);
        }
        // This client learns both addresses, and connects to only one.
        let client = Client::connect(config).await.unwrap();
        client.write_at(files[&before[0].store].as_bytes(), 0, b"new").await.unwrap();
        client
    });

    c.cluster.stop_server("cs1").unwrap();
    c.cluster.configure("cs1", "data", r#"["data2", "data"]"#).unwrap();
    c.cluster.start("cs1").unwrap();
    until("the ports are not swapped", || {
        stores(&c).iter().zip(before.iter().rev()).all(|(now, other)| now.up && now.addr == other.addr)
    });
    // A store would answer a read of a strip with its own strip, so no request may reach the wrong one.
    let credentials = c.cluster.client_config().unwrap().credentials;
    let who = Introduction {
        caller: Caller::Client,
        cluster: ClusterId(0),
        credentials,
        snapshot: Default::default(),
    };
    let dial = |store: &StoreInfo| {
        let addr = before[1].addr.to_string();
        c.runtime.block_on(Conn::dial_as(
            &addr,
            &who,
            Expected::Store(store.server, store.store),
            crate::HANG,
        ))
    };
    assert!(dial(&before[0]).is_ok());
    assert!(
        matches!(dial(&before[1]), Err(NetError::Refused { refusal, .. }) if refusal.code == Code::NoSuchStore)
    );

    let path = &files[&before[1].store];
    c.runtime.block_on(client.write_at(path.as_bytes(), 0, b"new")).unwrap();
    assert_eq!(c.runtime.block_on(client.read(path)).unwrap(), b"new");
}
