//! A hash of everything that the stores of a run send, write and report. Builds that differ only in names
//! have the same hash, since names are left out: messages are hashed as they are encoded, the rest as
//! numbers.

use chunkserver_core::io::{DiskKind, DiskOp, Output};
use common::wire::encode;
use foldhash::quality::FixedState;
use std::hash::{BuildHasher, Hasher};

/// Collects outputs in their order.
pub struct Fingerprint(<FixedState as BuildHasher>::Hasher);

impl Default for Fingerprint {
    fn default() -> Fingerprint {
        Fingerprint(FixedState::default().build_hasher())
    }
}

impl Fingerprint {
    /// Adds an output of a store.
    pub fn add(&mut self, store: usize, output: &Output) {
        self.0.write_usize(store);
        match output {
            Output::Peer { to, msg, data } => self.add_message(to.0.into(), 0, &encode(msg), data),
            Output::Reply { conn, request, msg, data } => {
                self.add_message(*conn, *request, &encode(msg), data)
            }
            Output::Disk(DiskOp { token, file, kind: DiskKind::Write { offset, data, durable } }) => {
                self.add_without_names(&(token, file, offset, durable));
                self.0.write(data);
            }
            _ => self.add_without_names(output),
        }
    }

    fn add_message(&mut self, to: u64, request: u64, encoded: &[u8], data: &[bytes::Bytes]) {
        self.add_without_names(&(to, request));
        self.0.write(encoded);
        data.iter().for_each(|part| self.0.write(part));
    }

    /// Hashes a value's `Debug` output without its letters, so that renames do not change the hash.
    fn add_without_names(&mut self, value: &dyn std::fmt::Debug) {
        let mut text = format!("{value:?}");
        text.retain(|c| !c.is_ascii_alphabetic() && c != '_');
        self.0.write(text.as_bytes());
    }

    /// The hash of all outputs so far.
    pub fn value(&self) -> u64 {
        self.0.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use chunkserver_core::io::{MasterQuery, QueryKind};
    use common::{ChunkHandle, Epoch};
    use std::num::NonZeroU32;

    #[test]
    fn every_output_and_its_order_count() {
        let ask = |handle| {
            Output::Master(MasterQuery {
                handle: ChunkHandle(handle),
                number: NonZeroU32::MIN,
                kind: QueryKind::Takeover { epoch: Epoch::default() },
            })
        };
        let of = |outputs: &[Output]| {
            let mut fingerprint = Fingerprint::default();
            outputs.iter().for_each(|output| fingerprint.add(0, output));
            fingerprint.value()
        };
        let all = [vec![], vec![ask(1)], vec![ask(2)], vec![ask(1), ask(2)], vec![ask(2), ask(1)]];
        let values: std::collections::BTreeSet<u64> = all.iter().map(|outputs| of(outputs)).collect();
        assert_eq!(values.len(), all.len());
    }
}
