//! Random changes of a tree.

use crate::listing::walk;
use crate::support::files::random;
use client::objects::{Content, Put};
use client::{Attr, Changes, Client, FileKind, OpenFile, SetTime};
use common::wire::client_master::ACL_XATTRS;
use common::wire::objects::{ContentTag, Crc};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;

const MIB: u64 = 1 << 20;
/// A tree with more names than this only shrinks.
const NAMES_MAX: usize = 50;

/// Makes changes within and between these directories. Some are refused, which does no harm.
pub async fn change(client: &Client, tops: &[&str], count: usize, rng: &mut StdRng) {
    let mut all = vec![];
    for step in 0..count {
        if step % 4 == 0 {
            all.clear();
            for top in tops {
                all.extend(
                    walk(client, top).await.into_iter().map(|(path, attr)| (format!("{top}{path}"), attr)),
                );
            }
        }
        let mut pick = |fits: &dyn Fn(&str, &Attr) -> bool| {
            let found = all.iter().filter(|(path, attr)| fits(path, attr)).choose(rng);
            found.map_or(format!("{}/none", tops[0]), |(path, _)| path.clone()).into_bytes()
        };
        let is_inner = |path: &str, _: &Attr| !tops.contains(&path);
        let is_inner_directory =
            |path: &str, attr: &Attr| is_inner(path, attr) && attr.kind == FileKind::Directory;
        let any = pick(&is_inner);
        let other = pick(&is_inner);
        let file = pick(&|_, attr| attr.kind == FileKind::File);
        let directories = [pick(&is_inner_directory), pick(&is_inner_directory)];
        let parent = pick(&|_, attr| attr.kind == FileKind::Directory);
        let new = [&parent[..], format!("/{}", rng.random_range('a'..='h')).as_bytes()].concat();
        let paths = Paths { any, other, file, directories, parent, new };
        let kind = if all.len() > NAMES_MAX { 0 } else { rng.random_range(0..28) };
        let _ = Box::pin(change_names(client, kind, paths, rng)).await;
    }
}

struct Paths {
    any: Vec<u8>,
    other: Vec<u8>,
    file: Vec<u8>,
    directories: [Vec<u8>; 2],
    /// A directory, and a name in it that may be free.
    parent: Vec<u8>,
    new: Vec<u8>,
}

/// A length or an offset; most are small.
fn size(rng: &mut StdRng) -> u64 {
    let max = [1, 100, 100, 5000, 5000, 5000, 5000, 200_000, 200_000, 2 * MIB][rng.random_range(0..10)];
    rng.random_range(0..max)
}

fn data(rng: &mut StdRng) -> Vec<u8> {
    let len = size(rng) as usize;
    if rng.random_bool(0.1) { vec![0; len] } else { random(len, rng) }
}

/// An access control list with an entry for one user.
fn acl(user: u32) -> Vec<u8> {
    let entries = [(1u32, 7, u32::MAX), (2, 6, user), (4, 4, u32::MAX), (16, 6, u32::MAX), (32, 0, u32::MAX)];
    let words = entries.into_iter().flat_map(|(tag, rights, id)| [tag | rights << 16, id]);
    [2].into_iter().chain(words).flat_map(u32::to_le_bytes).collect()
}

async fn change_names(client: &Client, kind: u32, paths: Paths, rng: &mut StdRng) -> client::Result<()> {
    let Paths { any, other, file, directories: [one, two], parent, new } = paths;
    match kind {
        0 => client.unlink(&any, true).await,
        1 | 2 => client.mkdir(&new, false, 0o2755).await,
        3..=5 => client.write(&new, data(rng)).await,
        6 => client.create_with(&new, &data(rng)).await,
        7 | 8 => client.rename(&any, &new, true).await,
        9 => client.rename(&one, &new, true).await,
        10 => client.exchange(any, other, None).await,
        11 => client.exchange(one, two, None).await,
        12 | 13 => client.link(any, new).await.map(drop),
        14 if rng.random() => client.symlink(&new, &other).await,
        14 => client
            .make_special(new, FileKind::CharacterDevice, rng.random(), 0o640, client.owner())
            .await
            .map(drop),
        15 => {
            let [mode, uid, gid] =
                [0o10000, 9, 9].map(|end| rng.random::<bool>().then(|| rng.random_range(0..end)));
            let [atime, mtime] = [(); 2]
                .map(|()| if rng.random() { SetTime::At(rng.random_range(-9..9)) } else { SetTime::Keep });
            let path = if rng.random() { any } else { parent };
            client.change(path, Changes { mode, uid, gid, atime, mtime }).await.map(drop)
        }
        16 => {
            let value = rng.random_bool(0.8).then(|| random(size(rng).min(32_000) as usize, rng));
            client
                .set_xattr(any, format!("user.{}", rng.random_range(0..3)).as_bytes(), value.as_deref(), None)
                .await
        }
        17 if rng.random() => {
            client.set_xattr(file, ACL_XATTRS[0], Some(&acl(rng.random_range(0..9))), None).await
        }
        17 => client.set_xattr(parent, ACL_XATTRS[1], Some(&acl(rng.random_range(0..9))), None).await,
        18 | 19 => put_object(client, &parent, rng).await,
        _ => {
            let before = client.stat(&file).await?;
            change_data(client, kind, &file, before.length, rng).await?;
            if rng.random() { client.set_attr(&file, None, Some(before.mtime_ns)).await } else { Ok(()) }
        }
    }
}

pub async fn put_object(client: &Client, bucket: &[u8], rng: &mut StdRng) -> client::Result<()> {
    let bucket = client.bucket(bucket);
    let key = ["a", "b/c", "d/"][rng.random_range(0..3)].as_bytes();
    let tag = ContentTag { md5: rng.random(), parts: 0, crc: Crc::Crc32c(rng.random()) };
    let put =
        Put { tag: Some(tag), attributes: vec![(b"user.s3.meta".into(), random(5, rng))], ..Put::default() };
    if key.ends_with(b"/") {
        return bucket.put(key, Content::Empty, put).await.map(drop);
    }
    let mut writer = bucket.writer(key);
    writer.write(data(rng).into()).await?;
    bucket.put(key, Content::Staged(&writer.finish().await?), put).await.map(drop)
}

async fn change_data(
    client: &Client,
    kind: u32,
    path: &[u8],
    length: u64,
    rng: &mut StdRng,
) -> client::Result<()> {
    match kind {
        20 | 21 => {
            client.write_at(path, rng.random_range(0..=length.saturating_sub(3)), &random(3, rng)).await
        }
        22 | 23 => client.write_at(path, size(rng), &data(rng)).await,
        24 | 25 => client.truncate(path, size(rng)).await.map(drop),
        26 => client.appender(path).await?.append(&random(50, rng)).await.map(drop),
        _ => {
            let file = OpenFile::new(client, &client.stat_with_layout(path).await?);
            file.zero(0..rng.random_range(0..=2 * length).min(length)).await?;
            file.sync().await?;
            file.report().await
        }
    }
}
