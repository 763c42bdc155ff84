//! Writes the fragments of a copy or a strip. They arrive one at a time, and a disk that seeks would pay for
//! each. So they are collected until they make a run.

use super::alloc::Blocks;
use super::format::Run;
use super::queue::Class;
use super::{OnWritten, Store};
use crate::io::Outbox;
use bytes::Bytes;
use common::limits::{PIECE_BYTES_MAX, RUN_BYTES};

const RUN_FRAGMENTS: usize = RUN_BYTES as usize / PIECE_BYTES_MAX;

#[derive(Clone, Debug, Default)]
pub(crate) struct RunWriter {
    collected: Vec<(Run, Bytes)>,
    /// Fragments in the disk's queue or at the disk.
    writing: Vec<Run>,
}

impl RunWriter {
    /// Adds a fragment whose blocks are allocated.
    pub fn add(&mut self, run: Run, data: Bytes) {
        self.collected.push((run, data));
    }

    /// Whether the collected fragments should wait for further ones.
    pub fn wants_more(&self, store: &Store) -> bool {
        store.queue.is_seeking() && self.collected.len() < RUN_FRAGMENTS
    }

    pub fn is_writing(&self) -> bool {
        !self.writing.is_empty()
    }

    /// Whether all fragments are written, so that a record may refer to them.
    pub fn is_idle(&self) -> bool {
        self.collected.is_empty() && self.writing.is_empty()
    }

    /// Starts to write the collected fragments.
    pub fn write(
        &mut self,
        class: Class,
        ticket: impl Fn(Blocks) -> OnWritten,
        store: &mut Store,
        out: &mut Outbox,
    ) {
        for (run, data) in self.collected.drain(..) {
            store.write_piece_as(class, run.to_blocks(), data, ticket(run.to_blocks()), out);
            self.writing.push(run);
        }
    }

    /// A write has ended. Returns false if it is one of an abandoned writer: the caller frees those blocks.
    pub fn on_written(&mut self, blocks: Blocks, store: &mut Store) -> bool {
        let Some(index) = self.writing.iter().position(|run| run.to_blocks() == blocks) else { return false };
        let run = self.writing.swap_remove(index);
        store.crcs.set(run.segment, run.block, &run.crcs);
        true
    }

    /// Frees the blocks of all fragments, which `runs` lists, except those that are being written.
    pub fn abandon(self, runs: &[Run], store: &mut Store) {
        let landing: Vec<Blocks> = self.writing.iter().map(Run::to_blocks).collect();
        store.free(runs.iter().map(Run::to_blocks).filter(|blocks| !landing.contains(blocks)).collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::SpaceClass;
    use crate::store::tests::{settle, store};
    use common::Time;

    #[test]
    fn an_abandoned_writer_keeps_only_the_blocks_of_unfinished_writes() {
        let mut store = store(1);
        settle(&mut store, Time(0), true);
        let mut writer = RunWriter::default();
        let mut runs = vec![];
        for number in 0..3 {
            let Blocks { segment, block, .. } = store.allocate(1, SpaceClass::Normal).unwrap();
            let run = Run { segment, block, len: 1, crcs: vec![0] };
            runs.push(run.clone());
            writer.add(run, Bytes::from_static(b"x"));
            if number == 1 {
                writer.write(Class::Copy, |_| OnWritten::Moved, &mut store, &mut vec![]);
            }
        }

        assert!(writer.on_written(runs[1].to_blocks(), &mut store));
        writer.abandon(&runs, &mut store);
        let is_free: Vec<bool> = runs.iter().map(|run| store.alloc.allocate_at(run.to_blocks())).collect();
        assert_eq!(is_free, [false, true, true]);
    }
}
