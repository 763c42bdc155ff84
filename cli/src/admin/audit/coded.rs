//! The audit of a coded chunk. Its stores have different strips, so there is nothing to compare between them. Instead, each
//! store must have its strip, and reads its data strip against the checksums. Clients cannot read parity strips: the scrub
//! compares these with the checksums that two replicas have computed in the conversion.

use super::{Compared, Comparison, ReadThrottle};
use crate::admin::strips::strip_bytes;
use client::{Client, ErasureCode, Error};
use common::limits::PIECE_BYTES_MAX;
use common::wire::ChunkConfig;
use futures::future::try_join_all;

/// `None` if the chunk has got replicas meanwhile.
pub(super) async fn check_once(
    client: &Client,
    (code, config): (ErasureCode, &ChunkConfig),
    pace: &ReadThrottle,
) -> Result<Option<Comparison>, Error> {
    let read = read_data_strips(client, code, config, pace).await;
    // A store that finds its strip damaged decodes the data from the others, and tells only the masters.
    let after = client.explain(config.handle).await?;
    if after.config.code().is_none() {
        return Ok(None);
    }
    let damaged = Vec::from_iter(after.target.filter(|store| after.config.members.contains(store)));
    // The rebuild of a damaged strip begins a new epoch, which may have ended the reads.
    let bytes = match read {
        Err(error) if damaged.is_empty() => return Err(error),
        Err(_) => 0,
        Ok(bytes) => bytes,
    };
    let (handle, sound) = (config.handle, code.strips() - damaged.len());
    Ok(Some(Comparison::Done(Compared { handle, bytes, is_coded: true, damaged, sound, difference: None })))
}

/// Reads each data strip from its own store, and returns the number of bytes.
async fn read_data_strips(
    client: &Client,
    code: ErasureCode,
    config: &ChunkConfig,
    pace: &ReadThrottle,
) -> Result<u64, Error> {
    // A store without its strip refuses this, and has the strip rebuilt.
    let views = try_join_all(config.members.iter().map(|store| client.replica(config, *store))).await?;
    let (length, strip_bytes) = (views[0].length, strip_bytes(code, &views[0]));
    for (position, store) in (0..).zip(&config.members[..code.data()]) {
        let end = length.min((position + 1) * strip_bytes);
        for at in (position * strip_bytes..end).step_by(PIECE_BYTES_MAX) {
            let len = (end - at).min(PIECE_BYTES_MAX as u64);
            pace.pass(len).await;
            client.read_replica(config, *store, at, len as u32).await?;
        }
    }
    Ok(length)
}
