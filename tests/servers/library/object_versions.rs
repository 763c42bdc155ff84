//! Objects that others write to as files. An `OpenFile` that is dropped without a report is a mount that has
//! died.

use crate::support::shared_cluster::SharedClient;
use crate::support::test_cluster::TestCluster;
use crate::support::wait::until;
use cairn_store::CairnStore;
use client::objects::{Bucket, Condition, Content, ContentTag, Crc, Deletion, Listed, Put};
use client::{Changes, Client, Code, Config, Error, OpenFile, SetTime};
use futures::TryStreamExt;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, UpdateVersion};
use std::time::Duration;

const TAG: ContentTag = ContentTag { md5: [7; 16], parts: 0, crc: Crc::Crc32c(9) };

async fn open(client: &Client, path: &[u8]) -> OpenFile {
    OpenFile::new(client, &client.stat_with_layout(path).await.unwrap())
}

async fn write_and_die(client: &Client, path: &[u8], offset: u64, data: &[u8]) {
    open(client, path).await.write_through(offset, data).await.unwrap();
}

async fn list(bucket: &Bucket) -> Vec<Listed> {
    bucket.list(b"", b"", false).try_collect().await.unwrap()
}

async fn put_described(bucket: &Bucket, tag: Option<ContentTag>) {
    let mut writer = bucket.writer(b"k");
    writer.write("old".into()).await.unwrap();
    let put = Put { tag, attributes: vec![("user.s3.meta.a".into(), "old".into())], ..Put::default() };
    bucket.put(b"k", Content::Staged(&writer.finish().await.unwrap()), put).await.unwrap();
}

#[test]
fn listings_heads_and_conditions_agree_on_a_length_that_was_never_reported() {
    let c = SharedClient::new();
    c.runtime.block_on(async {
        let store = CairnStore::open(&c.client, &c.cluster.path("")).await.unwrap();
        let key = Path::from("k");
        c.client.create(&c.path("k"), true).await.unwrap();
        let mut heads = vec![];
        for end in [3, 6] {
            write_and_die(&c.client, &c.path("k"), end - 3, b"abc").await;
            let head = store.head(&key).await.unwrap();
            assert_eq!(head.size, end);
            assert_eq!(store.get(&key).await.unwrap().meta, head);
            assert_eq!(store.list(None).try_collect::<Vec<_>>().await.unwrap(), std::slice::from_ref(&head));
            heads.push(head);
        }
        let update = |e_tag: &Option<String>| {
            let mode = PutMode::Update(UpdateVersion { e_tag: e_tag.clone(), version: None });
            store.put_opts(&key, "new".into(), mode.into())
        };
        let refused = update(&heads[0].e_tag).await.unwrap_err();
        assert!(matches!(refused, object_store::Error::Precondition { .. }), "{refused}");
        update(&heads[1].e_tag).await.unwrap();

        let bucket = c.client.bucket(&c.path(""));
        write_and_die(&c.client, &c.path("k"), 3, b"abc").await;
        let condition = Condition::Is(list(&bucket).await[0].info.version);
        bucket.delete_one(Deletion::Key { key: "k".into(), condition }).await.unwrap();
    });
}

#[test]
fn a_client_that_may_only_read_one_directory_lists_whole_lengths() {
    let c = TestCluster::start(1, 3);
    c.ok(&["mkdir", "/b"]);
    c.done(c.scratch(), &["admin", "client", "add", "reader", "--path", "/b", "--read-only"]);
    let file = client::read_client_file(&c.scratch().join("reader.toml")).unwrap();
    c.runtime.block_on(async {
        c.client.create(b"/b/k", true).await.unwrap();
        write_and_die(&c.client, b"/b/k", 0, b"abc").await;
        c.client.admin().take_snapshot(b"/b", b"s").await.unwrap();
        let reader = Client::connect(Config::of_file(&file).unwrap()).await.unwrap();
        for path in ["/b", "/b/.snapshot/s"] {
            assert_eq!(list(&reader.bucket(path.as_bytes())).await[0].info.version.length, 3, "{path}");
        }
    });
}

#[test]
fn tag_and_metadata_go_before_the_data_changes() {
    let c = SharedClient::new();
    c.runtime.block_on(async {
        let bucket = c.client.bucket(&c.path(""));
        let path = c.path("k");
        for (tag, way) in [Some(TAG), None].into_iter().flat_map(|tag| (0..4).map(move |way| (tag, way))) {
            put_described(&bucket, tag).await;
            let (old, _reader) = bucket.get(b"k").await.unwrap();
            assert_eq!(bucket.describe_copy(b"k", old.clone()).await.unwrap().tag, tag);
            match way {
                0 => write_and_die(&c.client, &path, 0, b"new").await,
                1 => c.client.write_at(&path, 0, b"new").await.unwrap(),
                2 => _ = c.client.appender(&path).await.unwrap().append(b"new").await.unwrap(),
                _ => c.client.write(&path, "new").await.unwrap(),
            }
            let new = bucket.stat(b"k").await.unwrap();
            assert_eq!((new.info.tag, new.attributes), (None, vec![]), "{way}");
            assert_ne!(new.info.version, old.info.version, "{way}");
            // A file that was replaced as a whole keeps its data for a copy.
            let refusal = bucket.describe_copy(b"k", old).await.err().and_then(|error| error.code());
            assert_eq!(refusal, (way < 3).then_some(Code::Busy), "{way}");
        }
    });
}

#[test]
fn metadata_that_is_set_after_the_last_write_stays() {
    let c = SharedClient::new();
    c.runtime.block_on(async {
        let bucket = c.client.bucket(&c.path(""));
        put_described(&bucket, Some(TAG)).await;
        let file = open(&c.client, &c.path("k")).await;
        file.write(0, b"longer").await.unwrap();
        c.client.set_xattr(c.path("k"), b"user.s3.meta.b", Some(b"new"), None).await.unwrap();
        file.report().await.unwrap();
        assert_eq!(bucket.stat(b"k").await.unwrap().attributes, [("user.s3.meta.b".into(), "new".into())]);
    });
}

async fn limit_bytes(client: &Client, directory: &[u8], bytes: u64) {
    client
        .admin()
        .set_quota(directory, client::Quota { bytes: Some(bytes), ..Default::default() })
        .await
        .unwrap();
}

#[test]
fn a_write_that_finds_no_space_leaves_the_data_and_the_metadata() {
    let c = SharedClient::new();
    c.runtime.block_on(async {
        let bucket = c.client.bucket(&c.path(""));
        let path = c.path("k");
        put_described(&bucket, Some(TAG)).await;
        let before = bucket.stat(b"k").await.unwrap().info.version;
        // The writes begin at the end, before it, and behind a hole for which the quota is just enough.
        for (offset, way) in [(3, 0), (3, 1), (3, 2), (3, 3), (1, 0), (1, 1), (10, 0), (10, 1)] {
            limit_bytes(&c.client, &c.path(""), offset.max(3)).await;
            let written = match way {
                0 => open(&c.client, &path).await.write_through(offset, b"new").await,
                1 => c.client.write_at(&path, offset, b"new").await,
                2 => open(&c.client, &path).await.append(b"new").await.map(drop),
                _ => async { c.client.appender(&path).await?.append(b"new").await.map(drop) }.await,
            };
            assert_eq!(written.unwrap_err().code(), Some(Code::QuotaExceeded), "{offset}, {way}");
            let found = bucket.stat(b"k").await.unwrap();
            let found = (found.info.version, found.info.tag, found.attributes.len());
            assert_eq!(found, (before, Some(TAG), 1), "{offset}, {way}");
            assert_eq!(c.client.read(&path).await.unwrap(), b"old", "{offset}, {way}");
        }
    });
}

#[test]
fn an_overwrite_of_an_open_chunk_changes_time_and_version_although_its_writer_dies() {
    let c = SharedClient::new();
    c.runtime.block_on(async {
        let bucket = c.client.bucket(&c.path(""));
        let path = c.path("k");
        c.client.create(&path, true).await.unwrap();
        write_and_die(&c.client, &path, 0, b"old").await;
        let file = open(&c.client, &path).await;
        // The writer learns of this data only by a lookup.
        write_and_die(&c.client, &path, 3, b"old").await;
        let asked = std::time::Instant::now();
        file.exact_stat(c.client.lookup_with_chunk(&path).await.unwrap(), asked).await.unwrap();
        let old = bucket.stat(b"k").await.unwrap().info;
        file.write_through(3, b"new").await.unwrap();
        drop(file);
        let new = bucket.stat(b"k").await.unwrap().info;
        assert!(new.version != old.version && new.mtime_ns != old.mtime_ns);
    });
}

#[test]
fn a_write_gets_its_time_although_a_later_change_is_refused() {
    let c = SharedClient::new();
    c.runtime.block_on(async {
        let path = c.path("k");
        limit_bytes(&c.client, &c.path(""), 1000).await;
        c.client.create(&path, true).await.unwrap();
        for (offset, truncates) in [(0, true), (1, false)] {
            c.client.set_attr(&path, None, Some(7)).await.unwrap();
            let file = open(&c.client, &path).await;
            file.write(offset, b"x").await.unwrap();
            if truncates {
                _ = file.truncate(2000, false).await.unwrap_err()
            } else {
                file.set_time_by(async { Err::<(), ()>(()) }).await.unwrap_err()
            }
            file.report().await.unwrap();
            assert_ne!(c.client.lookup(&path).await.unwrap().mtime_ns, 7, "{truncates}");
        }
    });
}

/// A listing reports the lengths that the masters lack, in one request with the times of writes.
#[test]
fn listings_do_not_cost_a_write_its_time() {
    let c = SharedClient::new();
    c.runtime.block_on(async {
        let path = c.path("k");
        c.client.create(&path, true).await.unwrap();
        write_and_die(&c.client, &path, 0, b"old").await;
        c.client.admin().take_snapshot(&c.path(""), b"s").await.unwrap();
        let mut appender = c.client.appender(&path).await.unwrap();
        for listed in [".snapshot/s", ""] {
            c.client.set_attr(&path, None, Some(7)).await.unwrap();
            appender.append(b"more").await.unwrap();
            c.client.list_exact(&c.path(listed)).await.unwrap();
            c.client.write_reports().send().await.unwrap();
            assert_ne!(c.client.lookup(&path).await.unwrap().mtime_ns, 7, "{listed:?}");
        }
        c.client.admin().delete_snapshot(&c.path(""), b"s").await.unwrap();
    });
}

#[test]
fn a_limited_client_learns_that_it_cannot_change_the_time_of_a_file_that_has_left_its_directory() {
    let c = TestCluster::start(1, 1);
    c.ok(&["admin", "policy", "/", "--replication", "1"]);
    c.ok(&["mkdir", "/in"]);
    c.done(c.scratch(), &["admin", "client", "add", "limited", "--path", "/in"]);
    let credential = client::read_client_file(&c.scratch().join("limited.toml")).unwrap();
    c.runtime.block_on(async {
        let limited = Client::connect(Config::of_file(&credential).unwrap()).await.unwrap();
        let mut staying = limited.appender(b"/in/stays").await.unwrap();
        limited.create(b"/in/leaves", true).await.unwrap();
        let leaving = open(&limited, b"/in/leaves").await;
        leaving.write_through(0, b"old").await.unwrap();
        c.client.rename(b"/in/leaves", b"/left", false).await.unwrap();
        c.client.set_attr(b"/in/stays", None, Some(7)).await.unwrap();

        staying.append(b"record").await.unwrap();
        assert_eq!(leaving.report().await.unwrap_err().code(), Some(Code::NoSuchFileId));
        leaving.sync().await.unwrap_err();
        assert_ne!(c.client.lookup(b"/in/stays").await.unwrap().mtime_ns, 7);
        staying.close().await.unwrap();

        assert_eq!(leaving.write_through(0, b"new").await.unwrap_err().code(), Some(Code::NoSuchFileId));
        assert_eq!(c.client.read(b"/left").await.unwrap(), b"old");
    });
}

#[test]
fn data_that_is_sent_after_its_time_was_set_makes_another_version() {
    let c = SharedClient::new();
    c.runtime.block_on(async {
        let bucket = c.client.bucket(&c.path(""));
        let path = c.path("k");
        c.client.create(&path, true).await.unwrap();
        write_and_die(&c.client, &path, 0, b"old").await;
        let file = open(&c.client, &path).await;
        file.write(0, b"new").await.unwrap();
        file.forget_time().await;
        c.client.change(path, Changes { mtime: SetTime::At(7), ..Changes::default() }).await.unwrap();
        let (old, reader) = bucket.get(b"k").await.unwrap();
        let data = reader.stream(0, 3).try_collect::<Vec<_>>().await.unwrap().concat();
        file.report().await.unwrap();
        let new = bucket.stat(b"k").await.unwrap().info;
        assert!(data == b"new" || new.version != old.info.version);
        assert_eq!(new.mtime_ns, 7);
    });
}

#[test]
fn a_change_that_reaches_the_masters_after_it_was_given_up_has_no_effect() {
    let c = TestCluster::start(1, 3);
    c.ok(&["mkdir", "/b"]);
    c.ok(&["touch", "/b/k"]);
    let config = Config { deadline: Duration::from_secs(2), ..c.cluster.client_config().unwrap() };
    let hasty = Client::new(config).unwrap();
    let bucket = hasty.bucket(b"/b");
    let delete = |key: &str| {
        c.runtime.block_on(bucket.delete_one(Deletion::Key { key: key.into(), condition: Condition::Any }))
    };
    until("the client has no connection to the master", || delete("missing").is_ok());
    let master = c.cluster.pid("m1").unwrap();
    ops::cluster::signal(master, "STOP").unwrap();
    let given_up = delete("k");
    ops::cluster::signal(master, "CONT").unwrap();
    assert!(matches!(given_up, Err(Error::Unknown { .. })), "{given_up:?}");
    until("the master does not answer again", || delete("missing").is_ok());
    c.runtime.block_on(c.client.lookup(b"/b/k")).unwrap();
}
