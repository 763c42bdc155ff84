//! Objects that others write to as files. An `OpenFile` that is dropped without a report is a mount that has died.

use crate::support::shared_cluster::SharedClient;
use crate::support::test_cluster::{TestCluster, wait_for_latest_rules};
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
        let (store, key) = (CairnStore::open(&c.client, &c.cluster.path("")).await.unwrap(), Path::from("k"));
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
        c.client.take_snapshot(b"/b", b"s").await.unwrap();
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
        let (bucket, path) = (c.client.bucket(&c.path("")), c.path("k"));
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

#[test]
fn a_write_that_finds_no_space_leaves_the_metadata() {
    let c = SharedClient::new();
    c.runtime.block_on(async {
        let (bucket, path) = (c.client.bucket(&c.path("")), c.path("k"));
        put_described(&bucket, Some(TAG)).await;
        c.client
            .set_quota(&c.path(""), client::Quota { bytes: Some(3), ..Default::default() })
            .await
            .unwrap();
        for way in 0..4 {
            let written = match way {
                0 => open(&c.client, &path).await.write(3, b"new").await,
                1 => open(&c.client, &path).await.append(b"new").await.map(drop),
                2 => c.client.write_at(&path, 3, b"new").await,
                _ => async { c.client.appender(&path).await?.append(b"new").await.map(drop) }.await,
            };
            assert_eq!(written.unwrap_err().code(), Some(Code::QuotaExceeded), "{way}");
            let found = bucket.stat(b"k").await.unwrap();
            assert_eq!((found.info.tag, found.attributes.len()), (Some(TAG), 1), "{way}");
        }
    });
}

#[test]
fn data_that_is_sent_after_its_time_was_set_makes_another_version() {
    let c = SharedClient::new();
    c.runtime.block_on(async {
        let (bucket, path) = (c.client.bucket(&c.path("")), c.path("k"));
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
    wait_for_latest_rules(&c.runtime, &c.client);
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
