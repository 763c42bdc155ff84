//! Records for an owner that has millions of them. The owner keeps four bytes for each instead of a `Record`,
//! and reads the contents from the journal instead of keeping a copy.

use super::{InheritedRecords, Journal, RecordKind, Segments, SlotHeader};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, Release};

/// The number of a record's first slot. It is valid until `CompactRecords::remove`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordId(NonZeroU32);

impl RecordId {
    fn new(slot: u32) -> RecordId {
        RecordId(NonZeroU32::new(slot).expect("slot 0 is never used"))
    }
}

/// Gives one owner access to its records. Unlike a `Record`, these stay in the journal until it removes them.
pub struct CompactRecords {
    journal: Arc<Journal>,
    /// Includes the slots of all of these records, so that access to them needs no lock.
    segments: Segments,
}

impl CompactRecords {
    pub fn new(journal: Arc<Journal>) -> CompactRecords {
        CompactRecords { journal, segments: Segments::default() }
    }

    /// Takes over the earlier workers' records of a kind.
    pub fn inherit(
        &mut self,
        inherited: &mut InheritedRecords,
        kind: RecordKind,
    ) -> impl ExactSizeIterator<Item = RecordId> + use<> {
        self.segments.catch_up(&inherited.segments);
        inherited.take_slots(kind).into_iter().map(RecordId::new)
    }

    pub fn add(&mut self, kind: RecordKind, words: &[u64], text: &[u8]) -> RecordId {
        self.journal.with_slots(|slots| {
            let first = self.journal.write_record(slots, kind, words, text);
            self.segments.catch_up(&slots.segments);
            RecordId::new(first)
        })
    }

    pub fn remove(&mut self, record: RecordId) {
        self.journal.with_slots(|slots| slots.remove(record.0.get()));
    }

    /// One of the first seven words.
    pub fn word(&self, record: RecordId, at: usize) -> u64 {
        self.segments.get(record.0.get())[1 + at].load(Relaxed)
    }

    /// Changes one of the first seven words.
    pub fn set_word(&self, record: RecordId, at: usize, word: u64) {
        self.segments.get(record.0.get())[1 + at].store(word, Release);
    }

    /// The first `N` words, of which there are at most seven.
    pub fn words<const N: usize>(&self, record: RecordId) -> [u64; N] {
        std::array::from_fn(|at| self.word(record, at))
    }

    /// The text of a record that has `word_count` words.
    pub fn text(&self, record: RecordId, word_count: usize) -> Vec<u8> {
        self.segments.text(record.0.get(), word_count)
    }

    /// Like `text`, but in the form of `padded_words`, which needs no allocation.
    pub fn padded_text(&self, record: RecordId, word_count: usize) -> impl Iterator<Item = u64> {
        self.segments.words(record.0.get()).skip(word_count)
    }

    /// Whether a record that has `word_count` words has this text.
    pub fn has_text(&self, record: RecordId, word_count: usize, text: &[u8]) -> bool {
        SlotHeader::of(self.segments.get(record.0.get())).record_bytes == 8 * word_count + text.len()
            && self.padded_text(record, word_count).eq(super::padded_words(text))
    }
}

impl Segments {
    /// Adds the segments that the journal has mapped since this copy was made.
    fn catch_up(&mut self, current: &Segments) {
        self.0.extend_from_slice(current.0.get(self.0.len()..).unwrap_or_default());
    }
}
