//! Segments of the Raft log, which are files of zeros that are overwritten batch by batch; and the encoding
//! of batches.

use super::direct::BLOCK;
use super::log_cache::LogCache;
use super::{LogId, RaftEntry, from_bytes, prefix_from_bytes};
use common::checksum::crc32c;
use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

pub(super) use master_core::disk_budget::SEGMENT_BYTES;

/// First bytes of a batch. The second version has commands with owners, links and inodes.
pub(super) const MAGIC: u32 = u32::from_le_bytes(*b"CRL2");
/// First bytes of a batch in the first version, which this build cannot read.
pub(super) const MAGIC_V1: u32 = u32::from_le_bytes(*b"CRNR");
pub(super) const HEADER_BYTES: usize = 32;

pub(super) const TAG_VOTE: u8 = 1;
pub(super) const TAG_ENTRY: u8 = 2;
pub(super) const TAG_TRUNCATE: u8 = 3;
pub(super) const TAG_PURGE: u8 = 4;
pub(super) const TAG_COMMITTED: u8 = 5;

pub(super) fn path(dir: &Path, sequence: u64) -> PathBuf {
    dir.join(format!("{sequence:012}.log"))
}

/// The entries of a segment, with their lengths in bytes. The result is incomplete if the segment is reused
/// during the read.
pub(super) fn entries(dir: &Path, sequence: u64) -> io::Result<BTreeMap<u64, (RaftEntry, usize)>> {
    let mut cache = LogCache::default();
    let path = path(dir, sequence);
    replay(&std::fs::read(&path)?, sequence, 0, ReplayMode::Entries, &mut cache)
        .map_err(|why| io::Error::other(damage_message(&path, &why)))?;
    Ok(cache.into_entries())
}

pub(super) fn damage_message(path: &Path, why: &str) -> String {
    format!("segment {} of the Raft log is damaged: {why}; {REPLACE_ADVICE}", path.display())
}

/// What to read of a segment's entries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplayMode {
    Entries,
    /// Only their indexes. Most entries of a long log are not decoded when it is opened.
    Indexes,
}

/// What an administrator does about a damaged log or Raft snapshot.
pub(super) const REPLACE_ADVICE: &str =
    "remove this master, and add a new one with another id (docs/replace.md)";

/// The header of a batch. It exists only if its checksum is right, so that nothing depends on damaged fields.
struct Header {
    batch: u64,
    body_bytes: usize,
    body_crc: u32,
}

impl Header {
    /// The header at the beginning of `bytes`, if a batch of this segment begins there.
    fn read(bytes: &[u8], sequence: u64) -> Option<Header> {
        let header = bytes.get(..HEADER_BYTES)?;
        let u32_at = |i: usize| u32::from_le_bytes(header[i..i + 4].try_into().expect("4 bytes"));
        let u64_at = |i: usize| u64::from_le_bytes(header[i..i + 8].try_into().expect("8 bytes"));
        let is_good = u32_at(0) == MAGIC && u32_at(28) == crc32c(&header[..28]) && u64_at(4) == sequence;
        is_good.then(|| Header { batch: u64_at(12), body_bytes: u32_at(20) as usize, body_crc: u32_at(24) })
    }

    fn write(&self, sequence: u64, out: &mut [u8]) {
        out[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        out[4..12].copy_from_slice(&sequence.to_le_bytes());
        out[12..20].copy_from_slice(&self.batch.to_le_bytes());
        out[20..24].copy_from_slice(&(self.body_bytes as u32).to_le_bytes());
        out[24..28].copy_from_slice(&self.body_crc.to_le_bytes());
        let crc = crc32c(&out[..28]);
        out[28..32].copy_from_slice(&crc.to_le_bytes());
    }
}

/// Writes a batch to the beginning of `out`, and zeros behind it.
pub(super) fn put_batch(out: &mut [u8], sequence: u64, batch: u64, body: &[u8]) {
    Header { batch, body_bytes: body.len(), body_crc: crc32c(body) }.write(sequence, out);
    out[HEADER_BYTES..HEADER_BYTES + body.len()].copy_from_slice(body);
    out[HEADER_BYTES + body.len()..].fill(0);
}

/// Applies the batches of a segment. `batch` is the number of the first one, or 0 if it is unknown, because
/// the segments before this one were reused. Returns the number of the next batch, and its offset.
///
/// # Errors
/// A batch is damaged that is not the last one.
pub(super) fn replay(
    bytes: &[u8],
    sequence: u64,
    mut batch: u64,
    mode: ReplayMode,
    cache: &mut LogCache,
) -> Result<(u64, u64), String> {
    let mut at = 0;
    loop {
        let rest = bytes.get(at..).unwrap_or_default();
        let header = Header::read(rest, sequence);
        if at == 0 && batch == 0 {
            batch = header.as_ref().map_or(0, |header| header.batch);
        }

        let body = header.filter(|header| header.batch == batch).and_then(|header| {
            let body = rest.get(HEADER_BYTES..)?.get(..header.body_bytes)?;
            (crc32c(body) == header.body_crc).then_some(body)
        });
        let Some(body) = body else {
            return if has_later_batch(rest, sequence, batch) {
                Err(format!("group {batch} is damaged or missing, and later ones follow, so it was durable"))
            } else {
                Ok((batch, at as u64))
            };
        };

        apply_records(body, mode, cache).ok_or("it has a record that cannot be decoded")?;
        batch += 1;
        at += (HEADER_BYTES + body.len()).next_multiple_of(BLOCK);
    }
}

/// Whether the rest of a segment contains a batch that was written after the expected one.
fn has_later_batch(bytes: &[u8], sequence: u64, batch: u64) -> bool {
    bytes.chunks(BLOCK).any(|block| Header::read(block, sequence).is_some_and(|found| found.batch > batch))
}

fn apply_records(mut body: &[u8], mode: ReplayMode, cache: &mut LogCache) -> Option<()> {
    while !body.is_empty() {
        let (tag, rest) = body.split_first()?;
        let (len, rest) = rest.split_first_chunk::<4>()?;
        let len = u32::from_le_bytes(*len) as usize;
        let record = rest.get(..len)?;
        body = &rest[len..];

        match *tag {
            TAG_VOTE => cache.vote = Some(from_bytes(record)?),
            TAG_COMMITTED => cache.committed = from_bytes(record)?,
            TAG_ENTRY => {
                let LogId { index, .. } = prefix_from_bytes(record)?;
                cache.record_durable(index..=index);
                if mode == ReplayMode::Entries {
                    cache.insert(from_bytes(record)?, len);
                }
            }
            TAG_TRUNCATE => {
                let first: u64 = from_bytes(record)?;
                cache.truncate(first);
                cache.record_truncation(first);
            }
            TAG_PURGE => cache.purge(from_bytes(record)?),
            _ => return None,
        }
    }
    Some(())
}

pub(super) fn open_segment(path: &Path) -> io::Result<File> {
    common_net::disk::open_direct(&mut OpenOptions::new(), libc::O_DSYNC, path)
}

pub(super) fn push_record(body: &mut Vec<u8>, tag: u8, record: &[u8]) {
    body.push(tag);
    body.extend_from_slice(&(record.len() as u32).to_le_bytes());
    body.extend_from_slice(record);
}

#[cfg(test)]
mod tests {
    use super::super::{Vote, to_bytes};
    use super::*;
    use openraft::entry::RaftEntry as _;
    use openraft::vote::RaftLeaderId;

    fn log_id(index: u64) -> LogId {
        let leader = openraft::impls::leader_id_std::LeaderId::new(1, 1);
        LogId::new(leader.to_committed(), index)
    }

    /// A segment that contains batches with these entries, after the one with which each segment begins.
    fn segment(sequence: u64, first: u64, entries: &[std::ops::Range<u64>]) -> Vec<u8> {
        let mut bodies = vec![vec![]];
        push_record(&mut bodies[0], TAG_VOTE, &to_bytes(&Vote::new(3, 2)));
        for entries in entries {
            let mut body = vec![];
            for index in entries.clone() {
                push_record(&mut body, TAG_ENTRY, &to_bytes(&RaftEntry::new_blank(log_id(index))));
            }
            bodies.push(body);
        }
        let mut bytes = vec![0; (bodies.len() + 1) * BLOCK];
        for (n, body) in bodies.iter().enumerate() {
            put_batch(&mut bytes[n * BLOCK..(n + 1) * BLOCK], sequence, first + n as u64, body);
        }
        bytes
    }

    /// The last entry, and whether the vote is known.
    fn replay_both(segments: &[Vec<u8>]) -> Result<(Option<u64>, bool), String> {
        let mut cache = LogCache::default();
        let mut batch = 0;
        for (bytes, sequence) in segments.iter().zip(1..) {
            cache.begin_segment(sequence);
            (batch, _) = replay(bytes, sequence, batch, ReplayMode::Entries, &mut cache)?;
        }
        Ok((cache.state().last_log_id.map(|id| id.index), cache.vote.is_some()))
    }

    #[test]
    #[ignore = "second tier: it takes long"]
    fn a_changed_bit_hides_nothing_but_the_last_batch() {
        // The first segment may be the oldest one that is left. The second one may have a single batch.
        for (first, last) in [(0, &[6..9, 9..10][..]), (57, &[6..9, 9..10]), (57, &[])] {
            let good = [segment(1, first, &[0..2, 2..4, 4..6]), segment(2, first + 4, last)];
            let all = last.last().map_or(5, |entries| entries.end - 1);
            assert_eq!(replay_both(&good), Ok((Some(all), true)));
            for (n, bytes) in good.iter().enumerate() {
                let last_batch = if n == 1 { last.len() * BLOCK } else { usize::MAX };
                // Behind the last byte that is not zero, a batch has only padding.
                let used = |at: &usize| bytes[at / BLOCK * BLOCK..][..BLOCK].iter().rposition(|b| *b > 0);
                let places = (0..bytes.len()).filter(|at| used(at).is_some_and(|end| at % BLOCK <= end + 8));
                for (at, bit) in places.flat_map(|at| (0..8).map(move |bit| (at, bit))) {
                    let mut damaged = good.clone();
                    damaged[n][at] ^= 1 << bit;
                    match replay_both(&damaged) {
                        Ok((found, true)) if found == Some(all) => {}
                        Ok((_, true)) if at >= last_batch => {}
                        Err(_) if at < last_batch => {}
                        other => panic!("bit {bit} of byte {at} in segment {n}: {other:?} instead of {all}"),
                    }
                }
            }
        }
    }
}
