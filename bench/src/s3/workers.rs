//! What the clients of `cairn bench s3` do, through a gateway or with the client library.

use super::endpoint::Connection;
use crate::load::{FinishedOp, Worker};
use anyhow::ensure;
use bytes::Bytes;
use client::Client;
use client::objects::{Bucket, Content, OBJECT_PAGE_MAX, Put};
use futures::TryStreamExt;
use std::ops::Range;

/// Key prefix of the objects in the listing benchmark.
const LISTING_PREFIX: &str = "work/listed/";
/// Number of listed keys in one directory.
const KEYS_PER_DIRECTORY: u64 = 10_000;

/// The key at a position of the listing.
fn listed_key(n: u64) -> String {
    format!("{LISTING_PREFIX}{:05}/{n:09}", n / KEYS_PER_DIRECTORY)
}

/// The interface through which a worker accesses the bucket.
pub(super) enum BucketAccess {
    Library(Bucket),
    Gateway(Connection),
}

impl BucketAccess {
    async fn put(&mut self, key: &str, block: &Bytes, count: u64) -> anyhow::Result<()> {
        let bucket = match self {
            BucketAccess::Gateway(connection) => return connection.put(key, block, count).await,
            BucketAccess::Library(bucket) => bucket,
        };
        let mut writer = bucket.writer(key.as_bytes());
        for _ in 0..count {
            writer.write(block.clone()).await?;
        }
        bucket.put(key.as_bytes(), Content::Staged(&writer.finish().await?), Put::default()).await?;
        Ok(())
    }

    async fn get(&mut self, key: &str) -> anyhow::Result<u64> {
        let bucket = match self {
            BucketAccess::Gateway(connection) => return connection.get(key).await,
            BucketAccess::Library(bucket) => bucket,
        };
        let object = bucket.open(&bucket.stat(key.as_bytes()).await?).await?;
        let add = |sum, data: Bytes| std::future::ready(Ok(sum + data.len() as u64));
        Ok(object.stream(0, object.len()).try_fold(0, add).await?)
    }

    /// The keys of one page of the listing, and where the next one begins.
    async fn list(&mut self, from: Option<Vec<u8>>) -> anyhow::Result<(Vec<String>, Option<Vec<u8>>)> {
        match self {
            BucketAccess::Gateway(connection) => {
                let token = from.map(String::from_utf8).transpose()?;
                let (keys, next) = connection.list(LISTING_PREFIX, token.as_deref()).await?;
                Ok((keys, next.map(String::into_bytes)))
            }
            BucketAccess::Library(bucket) => {
                let after = from.unwrap_or_default();
                let page =
                    bucket.list_page(LISTING_PREFIX.as_bytes(), &after, false, OBJECT_PAGE_MAX).await?;
                Ok((page.items.into_iter().map(|item| item.key).collect(), page.next))
            }
        }
    }
}

/// Objects of one size, whose keys are a prefix and a number.
#[derive(Clone)]
pub(super) struct ObjectSet {
    pub prefix: String,
    /// Each object consists of `blocks` copies of this data.
    pub block: Bytes,
    pub blocks: u64,
}

impl ObjectSet {
    pub fn key(&self, n: u64) -> String {
        format!("{}{n}", self.prefix)
    }
}

/// Puts or gets one object after another.
pub(super) struct TransferWorker {
    pub access: BucketAccess,
    pub objects: ObjectSet,
    pub is_put: bool,
    pub key_numbers: Box<dyn Iterator<Item = u64> + Send>,
}

impl Worker for TransferWorker {
    async fn step(&mut self) -> anyhow::Result<Option<FinishedOp>> {
        let Some(key) = self.key_numbers.next().map(|n| self.objects.key(n)) else { return Ok(None) };
        let ObjectSet { block, blocks, .. } = &self.objects;
        let bytes = block.len() as u64 * blocks;
        if self.is_put {
            self.access.put(&key, block, *blocks).await?;
        } else {
            let got = self.access.get(&key).await?;
            ensure!(got == bytes, "{key} has {bytes} bytes, but {got} have come");
        }
        Ok(Some(FinishedOp { kind: 0, bytes }))
    }
}

/// Puts empty objects for the listing.
pub(super) struct EmptyPutWorker {
    pub bucket: Bucket,
    pub key_numbers: std::iter::StepBy<Range<u64>>,
}

impl Worker for EmptyPutWorker {
    async fn step(&mut self) -> anyhow::Result<Option<FinishedOp>> {
        let Some(key) = self.key_numbers.next().map(listed_key) else { return Ok(None) };
        self.bucket.put(key.as_bytes(), Content::Empty, Put::default()).await?;
        Ok(Some(FinishedOp { kind: 0, bytes: 0 }))
    }
}

/// Lists all keys once, a page in each step. Fails unless each key is at its position.
pub(super) struct Lister {
    access: BucketAccess,
    key_count: u64,
    keys_seen: u64,
    next_token: Option<Vec<u8>>,
}

impl Lister {
    pub fn new(access: BucketAccess, keys: u64) -> Lister {
        Lister { access, key_count: keys, keys_seen: 0, next_token: None }
    }

    /// Lists all keys again and again, until that fails.
    pub async fn repeat(mut self) -> anyhow::Result<()> {
        loop {
            while self.step().await?.is_some() {}
            self.keys_seen = 0;
        }
    }
}

impl Worker for Lister {
    async fn step(&mut self) -> anyhow::Result<Option<FinishedOp>> {
        if self.keys_seen == self.key_count && self.next_token.is_none() {
            return Ok(None);
        }
        let (keys, next) = self.access.list(self.next_token.take()).await?;
        for key in keys {
            ensure!(self.keys_seen < self.key_count, "the listing has {key:?} after its last key");
            let due = listed_key(self.keys_seen);
            ensure!(key == due, "the listing has {key:?} in place of {due:?}");
            self.keys_seen += 1;
        }
        ensure!(
            next.is_some() || self.keys_seen == self.key_count,
            "the listing ends after {} keys",
            self.keys_seen
        );
        self.next_token = next;
        Ok(Some(FinishedOp { kind: 0, bytes: 0 }))
    }
}

/// Creates an empty file, looks it up and removes it, again and again.
pub(super) struct MetadataWorker {
    pub client: Client,
    pub dir: Vec<u8>,
    pub ops_done: u64,
}

impl Worker for MetadataWorker {
    async fn step(&mut self) -> anyhow::Result<Option<FinishedOp>> {
        let path = [&self.dir[..], b"/file"].concat();
        match self.ops_done % 3 {
            0 => drop(self.client.create(&path, false).await?),
            1 => drop(self.client.lookup(&path).await?),
            _ => self.client.unlink(&path, false).await?,
        }
        self.ops_done += 1;
        Ok(Some(FinishedOp { kind: 0, bytes: 0 }))
    }
}
