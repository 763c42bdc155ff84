//! Audits an erasure-coded chunk: the checksums of each strip, and whether the parity matches the data.

use super::{ChunkVerdict, ComparedChunk, ReadThrottle, StoreLocations};
use crate::admin::strips::strip_bytes;
use crate::support::output::{print_as, printable};
use bytes::Bytes;
use chunkserver::{strips_of, wrong_strips};
use client::{Client, ErasureCode, Error};
use common::limits::PIECE_BYTES_MAX;
use common::wire::ChunkConfig;
use common::{Code, StoreId};
use futures::future::{join_all, select_ok};
use serde_json::json;

/// The first range in which parity does not match the data.
pub(super) struct WrongParity {
    config: ChunkConfig,
    /// Offset of the range in the strips, in bytes.
    strip_offset: u64,
    /// The stores whose parity strips do not match the data strips.
    parity_stores: Vec<StoreId>,
    /// The stores whose strips (data or parity) are wrong. Empty if too many are wrong to identify them.
    corrupt_stores: Vec<StoreId>,
}

/// Whether the rebuild of a wrong strip has started.
#[derive(Clone, Copy)]
pub(super) enum RebuildStatus {
    NotRequested,
    /// The masters are busy with other rebuilds.
    Postponed,
    /// The masters are rebuilding the strip on this store.
    Begun(StoreId),
}

impl WrongParity {
    /// Requests the rebuild of one wrong strip. This changes the chunk's epoch, so further strips must wait
    /// for the next audit. The rebuilt strip must match the checksum recorded when the chunk was encoded.
    pub async fn request_rebuild(&self, client: &Client) -> Result<RebuildStatus, Error> {
        let Some(store) = self.corrupt_stores.first().copied() else {
            return Ok(RebuildStatus::NotRequested);
        };
        match client.admin().condemn(self.config.handle, self.config.epoch, store).await {
            Err(error) if error.code() == Some(Code::Busy) => Ok(RebuildStatus::Postponed),
            done => done.map(|()| RebuildStatus::Begun(store)),
        }
    }

    pub fn print(&self, path: &[u8], places: &StoreLocations, rebuild: RebuildStatus, json: bool) {
        let path = printable(path);
        let handle = self.config.handle;
        let at = self.strip_offset;
        let wrong = places.format_stores(&self.corrupt_stores);
        let verdict = match rebuild {
            RebuildStatus::Begun(store) => {
                format!("the strip on {} is wrong, and is rebuilt", places.format_stores(&[store]))
            }
            RebuildStatus::Postponed => format!(
                "the strip on {wrong} is wrong, but other rebuilds come first: audit this file again with --repair"
            ),
            RebuildStatus::NotRequested if self.corrupt_stores.is_empty() => {
                "several strips are wrong in one block: the scrub finds them, and Cairn then rebuilds them"
                    .into()
            }
            RebuildStatus::NotRequested => format!("the strip on {wrong} is wrong: --repair rebuilds it"),
        };
        let text =
            format!("{path}: the strips of {handle} disagree, first at byte {at} of the strips\n  {verdict}");
        let ids = |stores: &[StoreId]| stores.iter().map(|store| store.0).collect::<Vec<_>>();
        let made_anew = if let RebuildStatus::Begun(store) = rebuild { Some(store.0) } else { None };
        let object = json!({"path": path, "handle": handle.to_string(), "at": at, "parity": ids(&self.parity_stores),
            "wrong": ids(&self.corrupt_stores), "made_anew": made_anew});
        print_as(json, &object, text);
    }
}

/// Checks all strips, range by range. Stops at the first error, because the rebuild of a damaged strip begins
/// a new epoch, in which the other stores refuse these reads.
pub(super) async fn check_strips(
    client: &Client,
    code: ErasureCode,
    config: &ChunkConfig,
    throttle: &ReadThrottle,
) -> Result<ChunkVerdict, Error> {
    // Query all stores, because a store that has lost its strip does not know the chunk's length.
    let views = config.members.iter().map(|store| Box::pin(client.admin().replica(config, *store)));
    let (view, _) = select_ok(views).await?;
    let strip_bytes = strip_bytes(code, &view);
    let mut damaged = vec![];
    for at in (0..strip_bytes).step_by(PIECE_BYTES_MAX) {
        let len = (strip_bytes - at).min(PIECE_BYTES_MAX as u64);
        throttle.acquire(len * code.strips() as u64).await;
        let reads =
            config.members.iter().map(|store| client.admin().read_strip(config, *store, at, len as u32));
        let reads = join_all(reads).await;
        damaged = stores_where(config, |position| {
            reads[position].as_ref().is_err_and(|error| error.code() == Some(Code::Corrupt))
        });
        if !damaged.is_empty() {
            break;
        }
        let row: Vec<Bytes> =
            reads.into_iter().map(|read| Ok(read?.concat().into())).collect::<Result<_, Error>>()?;
        if row.iter().any(|part| part.len() as u64 != len) {
            return Err(Error::Unexpected("read of a strip"));
        }
        // Blocks are encoded independently, so these ranges can be treated as the strips of a shorter chunk.
        let expected = strips_of(code, &row[..code.data()].concat());
        let stores = stores_where(config, |position| expected[position] != row[position]);
        if !stores.is_empty() {
            let positions = wrong_strips(code, &row).unwrap_or_default();
            let wrong = stores_where(config, |position| positions.contains(&position));
            return Ok(ChunkVerdict::WrongParity(WrongParity {
                config: config.clone(),
                strip_offset: at,
                parity_stores: stores,
                corrupt_stores: wrong,
            }));
        }
    }
    let handle = config.handle;
    let intact_count = code.strips() - damaged.len();
    let bytes = if damaged.is_empty() { view.length } else { 0 };
    let chunk = ComparedChunk { handle, bytes, is_coded: true, damaged, intact_count, difference: None };
    Ok(ChunkVerdict::Compared(chunk))
}

fn stores_where(config: &ChunkConfig, is_meant: impl Fn(usize) -> bool) -> Vec<StoreId> {
    (0..config.members.len()).filter(|position| is_meant(*position)).map(|at| config.members[at]).collect()
}
