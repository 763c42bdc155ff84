//! The audit of a coded chunk. Each store reads its own strip against the checksums, and the parity must match the data.

use super::{Compared, Comparison, Places, ReadThrottle};
use crate::admin::strips::strip_bytes;
use crate::support::output::{print_as, printable};
use chunkserver::strips_of;
use client::{Client, ErasureCode, Error};
use common::limits::PIECE_BYTES_MAX;
use common::wire::ChunkConfig;
use common::{ChunkHandle, Code, StoreId};
use futures::future::{join_all, select_ok};
use serde_json::json;

/// The first range in which parity does not match the data. Any of the chunk's strips may be the wrong one.
pub(super) struct WrongParity {
    /// Offset of the range in the strips, in bytes.
    at: u64,
    /// The stores with such parity.
    stores: Vec<StoreId>,
}

impl WrongParity {
    pub fn tell(&self, path: &[u8], handle: ChunkHandle, places: &Places, json: bool) {
        let (path, at) = (printable(path), self.at);
        let ids: Vec<_> = self.stores.iter().map(|store| store.0).collect();
        let text = format!(
            "{path}: the parity of {handle} on {} differs from its data, first at byte {at} of the strips\n  \
             the scrub finds the strip that has changed since its conversion, and Cairn then rebuilds it",
            places.list(&self.stores)
        );
        print_as(json, &json!({"path": path, "handle": handle.to_string(), "at": at, "parity": ids}), text);
    }
}

/// Reads the same range of all strips at a time. The first finding ends that: the rebuild of a damaged strip begins a new
/// epoch, in which the other stores refuse these reads.
pub(super) async fn check_once(
    client: &Client,
    (code, config): (ErasureCode, &ChunkConfig),
    pace: &ReadThrottle,
) -> Result<Comparison, Error> {
    // A store without its strip does not know the length.
    let views = config.members.iter().map(|store| Box::pin(client.replica(config, *store)));
    let (view, _) = select_ok(views).await?;
    let (strip_bytes, mut damaged) = (strip_bytes(code, &view), vec![]);
    for at in (0..strip_bytes).step_by(PIECE_BYTES_MAX) {
        let len = (strip_bytes - at).min(PIECE_BYTES_MAX as u64);
        pace.pass(len * code.strips() as u64).await;
        let reads = config.members.iter().map(|store| client.read_strip(config, *store, at, len as u32));
        let reads = join_all(reads).await;
        damaged = stores_where(config, |position| {
            reads[position].as_ref().is_err_and(|error| error.code() == Some(Code::Corrupt))
        });
        if !damaged.is_empty() {
            break;
        }
        let row: Vec<Vec<u8>> =
            reads.into_iter().map(|read| Ok(read?.concat())).collect::<Result<_, Error>>()?;
        if row.iter().any(|part| part.len() as u64 != len) {
            return Err(Error::Unexpected("read of a strip"));
        }
        // Each block is coded alone, so these ranges are the strips of a shorter chunk.
        let expected = strips_of(code, &row[..code.data()].concat());
        let stores = stores_where(config, |position| expected[position] != row[position]);
        if !stores.is_empty() {
            return Ok(Comparison::WrongParity(WrongParity { at, stores }));
        }
    }
    let (handle, sound) = (config.handle, code.strips() - damaged.len());
    let bytes = if damaged.is_empty() { view.length } else { 0 };
    Ok(Comparison::Done(Compared { handle, bytes, is_coded: true, damaged, sound, difference: None }))
}

/// The stores of the strips whose position meets a condition.
fn stores_where(config: &ChunkConfig, is_meant: impl Fn(usize) -> bool) -> Vec<StoreId> {
    (0..config.members.len()).filter(|position| is_meant(*position)).map(|at| config.members[at]).collect()
}
