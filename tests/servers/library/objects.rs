//! Objects on real servers: beside mounts, in parts under snapshots, and for a limited client.

use crate::support::cairn;
use crate::support::mounted_cluster::MountedCluster;
use crate::support::needs::{Need, require};
use crate::support::wait::until;
use client::objects::{Bucket, Condition, Content, Deletion, Listed, Put, UPLOADS};
use client::{Client, Config};
use futures::TryStreamExt;
use std::fs;
use std::process::Command;

async fn put(bucket: &Bucket, key: &str, data: &[u8]) {
    let mut writer = bucket.writer(key.as_bytes());
    writer.write(data.to_vec().into()).await.unwrap();
    let staged = writer.finish().await.unwrap();
    bucket.put(key.as_bytes(), Content::Staged(&staged), Put::default()).await.unwrap();
}

async fn get(bucket: &Bucket, key: &str) -> Vec<u8> {
    let reader = bucket.open(&bucket.stat(key.as_bytes()).await.unwrap()).await.unwrap();
    reader.stream(0, reader.len()).try_collect::<Vec<_>>().await.unwrap().concat()
}

async fn list(bucket: &Bucket) -> Vec<Listed> {
    bucket.list(b"", b"", false).try_collect().await.unwrap()
}

#[test]
fn objects_and_mounts_use_the_same_files() {
    if !require(&[Need::Fuse]) {
        return;
    }
    let m = MountedCluster::start(1, 3, &[]);
    m.runtime.block_on(m.client.wait_for_objects()).unwrap();
    fs::create_dir(m.at("b")).unwrap();
    let bucket = m.client.bucket(b"/b");
    a_mount_sees_directories_come_and_go(&m, &bucket);
    m.runtime.block_on(parts_become_an_object_with_and_without_a_snapshot(&m.client, &bucket));
    a_limited_client_reads_and_writes(&m);

    let delaying = m.again("delaying", &["--write-behind"]);
    fs::create_dir_all(delaying.point.join("late/x/y")).unwrap();
    fs::write(delaying.point.join("late/x/y/k"), "delayed").unwrap();
    m.runtime.block_on(async {
        let late = m.client.bucket(b"/late");
        assert_eq!(Vec::from_iter(list(&late).await.into_iter().map(|item| item.key)), ["x/y/k"]);
        assert_eq!(get(&late, "x/y/k").await, b"delayed");
    });
}

fn a_mount_sees_directories_come_and_go(m: &MountedCluster, bucket: &Bucket) {
    let keys = ["x/y/1", "x/y/2", "x/z/3"];
    assert!(!m.at("b/x").exists());
    keys.iter().for_each(|key| m.runtime.block_on(put(bucket, key, key.as_bytes())));
    until("the mount lacks an object", || fs::read(m.at("b/x/y/2")).is_ok_and(|data| data == b"x/y/2"));
    let delete = |key: &str| bucket.delete_one(Deletion::Key { key: key.into(), condition: Condition::Any });
    m.runtime.block_on(futures::future::try_join_all(keys.map(delete))).unwrap();
    until("the mount keeps a directory", || !m.at("b/x").exists());
}

async fn parts_become_an_object_with_and_without_a_snapshot(client: &Client, bucket: &Bucket) {
    let data = [vec![1; 3 << 20], vec![2; 5000]];
    for upload in ["moved", "copied"] {
        let directory = format!("{UPLOADS}/{upload}/");
        let parts = bucket.upload(upload);
        bucket.put(directory.as_bytes(), Content::Empty, Put::default()).await.unwrap();
        put(&parts, "1", &data[0]).await;
        put(&parts, "2", &data[1]).await;
        if upload == "copied" {
            client.admin().take_snapshot(b"/b", b"s").await.unwrap();
        }
        let used = list(&parts).await;
        bucket.put_parts(upload.as_bytes(), upload, (&used, vec![]), Put::default()).await.unwrap();
        assert!(get(bucket, upload).await == data.concat(), "{upload}");
    }
    assert!(get(bucket, &format!(".snapshot/s/{UPLOADS}/copied/1")).await == data[0]);
}

fn a_limited_client_reads_and_writes(m: &MountedCluster) {
    let home = tempfile::tempdir().unwrap();
    let mut command = Command::new(cairn());
    command.current_dir(&home).arg("--cluster").arg(m.cluster.dir());
    let out = command.args(["admin", "client", "add", "own", "--path", "/b"]).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    let file = client::read_client_file(&home.path().join("own.toml")).unwrap();
    m.runtime.block_on(async {
        put(&m.client.bucket(b"/b"), "by others", b"text").await;
        let bucket = Client::connect(Config::of_file(&file).unwrap()).await.unwrap().bucket(b"/");
        assert_eq!(get(&bucket, "b/by others").await, b"text");
        put(&bucket, "b/d/own", b"data").await;
        assert_eq!(get(&bucket, "b/d/own").await, b"data");
        assert_eq!(bucket.stat(b"outside").await.unwrap_err().code(), Some(common::Code::NoRight));
    });
}
