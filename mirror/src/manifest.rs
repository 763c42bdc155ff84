//! Digests of all names in a snapshot, which each side computes in its own cluster.

use crate::decisions::extents::{Action, FilePlan, is_zeros};
use crate::directory::Directory;
use crate::error::{At, Result};
use crate::pipeline::map_ahead;
use crate::record::{EXTENT_BYTES_MAX, digest};
use crate::send::{Versions, parts_of, reading};
use bincode::{Decode, Encode};
use client::{Client, SettledFile};
use common::checksum::crc32c;
use common::wire::client_master::differences::{Change, Difference, Step, TreeVersion};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, future};

const CONCURRENT_FILES: usize = 32;

#[derive(Debug, Encode, Decode)]
pub struct ManifestEntry {
    pub path: Vec<u8>,
    pub attributes: u64,
    pub data: u64,
}

/// The entries of a snapshot, in the order of `children_first`.
pub type Manifest<'a> = BoxStream<'a, Result<ManifestEntry>>;

pub fn manifest(directory: &Directory, snapshot: u64) -> Manifest<'static> {
    let client = directory.client().clone();
    let all = directory.differences(TreeVersion::Empty, TreeVersion::Snapshot(snapshot));
    let names = all.try_filter(|difference| future::ready(difference.change.step != Step::MakeDirectory));
    let entries = map_ahead(names.boxed(), CONCURRENT_FILES, move |difference| {
        entry(client.clone(), snapshot, difference)
    });
    Versions { base: None, goal: Some(snapshot) }.confirmed(directory, entries)
}

async fn entry(client: Client, snapshot: u64, mut difference: Difference) -> Result<ManifestEntry> {
    let file = Versions { base: None, goal: Some(snapshot) }.open(&client, &mut difference, true).await?;
    let Change { path, step } = difference.change;
    let data = match file {
        Some(file) => data_digest(file).await.at(|| reading(&path))?,
        None => 0,
    };
    Ok(ManifestEntry { path, attributes: digest(&step), data })
}

/// A digest of the CRC-32C of each MiB. Holes count like zeros, and take no time.
async fn data_digest(file: SettledFile) -> Result<u64> {
    let mut all = 0u64;
    let mut read_until = 0;
    for (range, action) in FilePlan::new(&[], &parts_of(&file)).pieces(0) {
        if action != Action::Hole && range.start >= read_until {
            let start = range.start - range.start % EXTENT_BYTES_MAX;
            read_until = file.length().min(start + EXTENT_BYTES_MAX);
            let bytes = file.read(start..read_until).await?;
            if !is_zeros(&bytes) {
                all = digest(&(all, start, crc32c(&bytes)));
            }
        }
    }
    Ok(all)
}
