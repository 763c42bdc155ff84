//! Describes a tree by ordinary lookups and reads, without any code of mirrors.

use client::{Attr, Client, FileKind};
use common::checksum::crc32c;
use common::wire::path::inode_path;
use std::collections::BTreeMap;

/// All paths below a directory, with a leading slash, and the empty one for the directory itself.
pub async fn walk(client: &Client, top: &str) -> BTreeMap<String, Attr> {
    let mut all = BTreeMap::new();
    let mut unseen = vec![(String::new(), client.lookup(top.as_bytes()).await.unwrap())];
    while let Some((path, attr)) = unseen.pop() {
        if attr.kind == FileKind::Directory && attr.count > 0 {
            let entries = client.list(&inode_path(attr.file)).await.unwrap().into_iter();
            unseen.extend(entries.map(|entry| (format!("{path}/{}", entry.name.escape_ascii()), entry.attr)));
        }
        all.insert(path, attr);
    }
    all
}

/// One line for each name, with all that a copy must keep.
pub async fn listing(client: &Client, top: &str) -> Vec<String> {
    let mut first_names = BTreeMap::new();
    let mut lines = vec![];
    for (path, attr) in walk(client, top).await {
        let first: String = first_names.entry(attr.file).or_insert(path.clone()).clone();
        lines.push(async move {
            if first == path { describe(client, top, &path, attr).await } else { format!("{path} = {first}") }
        });
    }
    futures::future::join_all(lines).await
}

async fn describe(client: &Client, top: &str, path: &str, attr: Attr) -> String {
    let Attr { kind, mode, uid, gid, mtime_ns, atime_ns, .. } = attr;
    let mut line = format!("{path} {kind:?} {mode:o} {uid}:{gid} {mtime_ns} {atime_ns}");
    for (name, value) in client.xattrs(inode_path(attr.file)).await.unwrap() {
        line += &format!(" {}={:x}", name.escape_ascii(), crc32c(&value));
    }
    let key = format!("{top}{path}{}", if kind == FileKind::Directory { "/" } else { "" });
    let bucket = client.bucket(b"/");
    if key.len() < 1000
        && let Ok(object) = bucket.stat(&key.as_bytes()[1..]).await
    {
        line += &format!(
            " object {:x?}",
            object.info.tag.map(|tag| (u128::from_be_bytes(tag.md5), tag.parts, tag.crc))
        );
    }
    match kind {
        FileKind::File => {
            let file = client.open_file(attr).await.unwrap();
            line += &format!(" {} bytes", file.len());
            for range in file.data_ranges().into_iter().filter(|range| !range.is_empty()) {
                let data = file.read_at(range.start, range.end - range.start).await.unwrap();
                line += &format!(" {range:?}={:x}", crc32c(&data));
            }
        }
        FileKind::Directory => {}
        FileKind::Symlink => line += &format!(" -> {}", attr.target.escape_ascii()),
        _ => line += &format!(" device {}", attr.device),
    }
    line
}

#[track_caller]
pub fn assert_equal(source: &[String], copy: &[String], what: &str) {
    let only = |own: &[String], other: &[String]| {
        Vec::from_iter(own.iter().filter(|it| !other.contains(it)).cloned())
    };
    assert!(
        source == copy,
        "{what}: the source has {:#?}, the copy {:#?}",
        only(source, copy),
        only(copy, source)
    );
}
