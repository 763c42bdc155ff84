//! The journal: what the next worker of a mount must know, in memory that the keeper holds. It survives the
//! process that writes it, but not the machine. It imports no other folder.
//!
//! The owner of a fact keeps a `Record` of it, which leaves the journal when it is dropped. **Write a record
//! before the kernel gets the answer that depends on it.** A worker can be killed between any two stores, so
//! a record appears, changes one of its words, or disappears by a single store.
//!
//! The file begins with `HEADER_BYTES` for the version and the origin of the mount; in their last two words,
//! the keeper stores the identity of the serving worker. Slots of eight words follow. The first word of a
//! slot has the kind (8 bits), the length of the record in bytes (24 bits), and the number of its next slot
//! (32 bits). A record consists of words, and then a text.

mod compact;
mod memory;

pub use compact::{CompactRecords, RecordId};
use memory::Slot;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// A worker takes over only a journal of this version. Increment it when the layout of a `RecordKind`
/// changes. New kinds need no increment, since workers ignore unknown kinds.
const VERSION: u64 = 1;
/// A multiple of every page size.
const HEADER_BYTES: u64 = 64 * 1024;
const LAST_WORKER_OFFSET: u64 = HEADER_BYTES - 16;
/// The journal grows by this many slots (1 MiB), and never shrinks.
const SEGMENT_SLOTS: usize = 16 * 1024;
const SEGMENT_BYTES: u64 = (SEGMENT_SLOTS * size_of::<Slot>()) as u64;
/// Payload words per slot.
const SLOT_WORDS: usize = 7;
/// The kind of a continuation slot. Such a slot is free unless a record's chain includes it.
const CONTINUATION_KIND: u64 = 1;

/// What a record is about.
///
/// | Kind | Words | Text |
/// |---|---|---|
/// | `Client` | The two halves of the id under which the worker changes metadata | |
/// | `Inode` | File, lookup count, flags, length, mode without set-id bits, access control lists | |
/// | `Name` | Directory, file | The name |
/// | `Handle` | File, handle, why it fails (`LossKind`) or 0, size of a chunk, an error that it has not returned yet | |
/// | `DirtyMark` | File, whether data or only a time is unsaved | |
/// | `StartedRequest` | Id of a request that must not be carried out twice | |
/// | `Lease` | The two halves of the holder of locks, the end of its lease | |
/// | `LockClaim` | File, whether it is for `flock` | |
/// | `Lock` | File, whether it is of `flock`, owner, process | For each range: handle, first and last byte, whether it is exclusive |
/// | `DelayedChanges` | Whether write-behind has unsent or lost changes | |
/// | `SeekPoint` | Handle of a directory, position | The name before it |
/// | `ListingPage` | Handle, directory, position of the first entry, whether more follow | Names and attributes, as on the wire |
/// | `Loss` | File, error number, flags, id and time of start of a forking server that has missed the error | |
/// | `UnreportedError` | Handle, error number of a loss that it has to return | |
/// | `ListedNames` | Handle, directory, position | The name before it and the names from there on, with zero bytes between them |
/// | `Attributes` | Inode, type and mode and device, owner and group, length, three times | |
/// | `WriterId` | The two halves of an id under which the worker writes to stores | |
/// | `LostLock` | File, handle, process | |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordKind {
    Client = 2,
    Inode = 3,
    Name = 4,
    Handle = 5,
    DirtyMark = 6,
    StartedRequest = 7,
    Lease = 8,
    LockClaim = 9,
    Lock = 10,
    DelayedChanges = 11,
    SeekPoint = 12,
    ListingPage = 13,
    Loss = 14,
    UnreportedError = 15,
    ListedNames = 16,
    Attributes = 17,
    WriterId = 20,
    LostLock = 21,
}

pub struct Journal {
    file: File,
    /// `None` until this worker takes the journal over: another one may still write to it.
    slots: Mutex<Option<Slots>>,
}

#[derive(Default)]
struct Slots {
    segments: Segments,
    free: Vec<u32>,
}

/// The mapped parts of the journal. Mappings are never removed, so a copy stays valid for the slots it has.
#[derive(Clone, Default)]
struct Segments(Vec<&'static [Slot]>);

/// The first word of a slot.
#[derive(Clone, Copy)]
struct SlotHeader {
    kind: u64,
    record_bytes: usize,
    /// The record's next slot, or 0 at its end. Slot 0 is never used.
    next: u32,
}

impl SlotHeader {
    fn of(slot: &Slot) -> SlotHeader {
        let word = slot[0].load(Acquire);
        SlotHeader {
            kind: word & 0xff,
            record_bytes: (word >> 8 & 0xff_ffff) as usize,
            next: (word >> 32) as u32,
        }
    }

    fn store(self, slot: &Slot) {
        slot[0].store(self.kind | (self.record_bytes as u64) << 8 | u64::from(self.next) << 32, Release);
    }
}

impl Segments {
    fn get(&self, number: u32) -> &'static Slot {
        &self.0[number as usize / SEGMENT_SLOTS][number as usize % SEGMENT_SLOTS]
    }

    /// The numbers of the slots of a record.
    fn chain(&self, first: u32) -> impl Iterator<Item = u32> {
        std::iter::successors(Some(first), |number| {
            Some(SlotHeader::of(self.get(*number)).next).filter(|next| *next != 0)
        })
    }

    /// The words of a record, followed by its text as in `padded_words`.
    fn words(&self, first: u32) -> impl Iterator<Item = u64> {
        let words = self.chain(first).flat_map(|number| &self.get(number)[1..]);
        words.map(|word| word.load(Relaxed)).take(SlotHeader::of(self.get(first)).record_bytes.div_ceil(8))
    }

    fn first_words<const N: usize>(&self, first: u32) -> [u64; N] {
        let mut words = self.words(first);
        std::array::from_fn(|_| words.next().expect("each kind has its number of words"))
    }

    /// The text of a record that has `word_count` words.
    fn text(&self, first: u32, word_count: usize) -> Vec<u8> {
        let length = SlotHeader::of(self.get(first)).record_bytes - 8 * word_count;
        let mut text = Vec::with_capacity(length.next_multiple_of(8));
        self.words(first).skip(word_count).for_each(|word| text.extend_from_slice(&word.to_le_bytes()));
        text.truncate(length);
        text
    }
}

impl Slots {
    fn map_next_segment(&mut self, file: &File) -> io::Result<()> {
        let offset = HEADER_BYTES + self.segments.0.len() as u64 * SEGMENT_BYTES;
        if file.metadata()?.len() < offset + SEGMENT_BYTES {
            file.set_len(offset + SEGMENT_BYTES)?;
        }
        self.segments.0.push(memory::map(file, offset, SEGMENT_SLOTS)?);
        Ok(())
    }

    fn take_free(&mut self, file: &File) -> u32 {
        if self.free.is_empty() {
            let first = (self.segments.0.len() * SEGMENT_SLOTS) as u32;
            self.map_next_segment(file).expect("the journal of the mount needs more memory");
            self.free.extend((first.max(1)..first + SEGMENT_SLOTS as u32).rev());
        }
        self.free.pop().expect("it has just grown")
    }

    /// Deletes the record that begins with this slot.
    fn remove(&mut self, first: u32) {
        self.free.extend(self.segments.chain(first));
        self.segments.get(first)[0].store(0, Release);
    }
}

/// An empty journal, for a keeper to hold.
pub fn new_file() -> io::Result<File> {
    Ok(rustix::fs::memfd_create("cairn-journal", rustix::fs::MemfdFlags::CLOEXEC)?.into())
}

/// A worker's pid in `/proc` and its start time, which together are unique.
#[derive(Clone, Copy)]
pub struct WorkerIdentity {
    pub pid: u64,
    pub start_ticks: u64,
}

/// Stores the pid and start time of the worker that is about to take the journal over.
pub fn set_last_worker(file: &File, identity: WorkerIdentity) -> io::Result<()> {
    let words = [identity.pid, identity.start_ticks];
    file.write_all_at(words.map(u64::to_le_bytes).as_flattened(), LAST_WORKER_OFFSET)
}

/// The last process that was allowed to take the journal over.
pub fn last_worker(file: &File) -> Option<WorkerIdentity> {
    let mut words = [[0; 8]; 2];
    file.read_exact_at(words.as_flattened_mut(), LAST_WORKER_OFFSET).ok()?;
    let [pid, start_ticks] = words.map(u64::from_le_bytes);
    Some(WorkerIdentity { pid, start_ticks })
}

/// Decodes bytes as little-endian 64-bit words.
pub fn words_of(text: &[u8]) -> impl Iterator<Item = u64> {
    text.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word))
}

/// A text as the journal stores it: in little-endian words, the last of which is padded with zeros.
pub fn padded_words(text: &[u8]) -> impl Iterator<Item = u64> {
    text.chunks(8).map(|bytes| {
        let mut word = [0; 8];
        word[..bytes.len()].copy_from_slice(bytes);
        u64::from_le_bytes(word)
    })
}

impl Journal {
    pub fn new(file: File) -> Arc<Journal> {
        Arc::new(Journal { file, slots: Mutex::default() })
    }

    /// Writes the immutable header: the version and the encoded `MountParameters`. The first worker does this
    /// before the keeper gets the mount.
    pub fn write_parameters(&self, origin: &[u8]) -> io::Result<()> {
        let header = [&VERSION.to_le_bytes(), &(origin.len() as u64).to_le_bytes(), origin].concat();
        if header.len() as u64 > LAST_WORKER_OFFSET {
            return Err(io::Error::other("the credential file and the mounted path are longer than 64 KiB"));
        }
        self.file.write_all_at(&header, 0)
    }

    /// # Errors
    /// The journal is of another version.
    pub fn read_parameters(&self) -> io::Result<Vec<u8>> {
        let word = |offset| {
            let mut word = [0; 8];
            self.file.read_exact_at(&mut word, offset).map(|()| u64::from_le_bytes(word))
        };
        let version = word(0)?;
        if version != VERSION {
            return Err(io::Error::other(format!(
                "the mount has a journal of version {version}, and this build needs {VERSION}: unmount and mount again"
            )));
        }
        let mut origin = vec![0; word(8)? as usize];
        self.file.read_exact_at(&mut origin, 16).map(|()| origin)
    }

    /// Loads the records of earlier workers, all of which must have exited.
    pub fn take_over(self: &Arc<Self>) -> io::Result<InheritedRecords> {
        let mut slots = Slots::default();
        for _ in 0..self.file.metadata()?.len().saturating_sub(HEADER_BYTES) / SEGMENT_BYTES {
            slots.map_next_segment(&self.file)?;
        }
        let count = (slots.segments.0.len() * SEGMENT_SLOTS) as u32;
        let mut is_used = vec![false; count as usize];
        let mut by_kind = HashMap::<_, Vec<_>>::new();
        for number in 1..count {
            let kind = SlotHeader::of(slots.segments.get(number)).kind;
            if kind > CONTINUATION_KIND {
                slots.segments.chain(number).for_each(|part| is_used[part as usize] = true);
                by_kind.entry(kind).or_default().push(number);
            }
        }
        let inherited = InheritedRecords { journal: self.clone(), segments: slots.segments.clone(), by_kind };
        slots.free = (1..count).rev().filter(|number| !is_used[*number as usize]).collect();
        *self.slots.lock() = Some(slots);
        Ok(inherited)
    }

    /// Call `take_over` first.
    pub fn add(self: &Arc<Self>, kind: RecordKind, words: &[u64], text: &[u8]) -> Record {
        self.with_slots(|slots| {
            let slot_number = self.write_record(slots, kind, words, text);
            Record { journal: self.clone(), first_slot: slots.segments.get(slot_number), slot_number }
        })
    }

    fn with_slots<T>(&self, action: impl FnOnce(&mut Slots) -> T) -> T {
        action(self.slots.lock().as_mut().expect("the journal was taken over"))
    }

    /// Returns the number of the record's first slot.
    fn write_record(&self, slots: &mut Slots, kind: RecordKind, words: &[u64], text: &[u8]) -> u32 {
        let bytes = 8 * words.len() + text.len();
        assert!((1..1 << 24).contains(&bytes), "a record of {bytes} bytes");
        let word_at = |at: usize| match at.checked_sub(words.len()) {
            None => words[at],
            Some(at) => padded_words(text.get(8 * at..).unwrap_or_default()).next().unwrap_or(0),
        };

        let mut next = 0;
        // Write the first slot last: storing its head commits the record.
        for part in (0..bytes.div_ceil(8 * SLOT_WORDS)).rev() {
            let number = slots.take_free(&self.file);
            let slot = slots.segments.get(number);
            (0..SLOT_WORDS).for_each(|at| slot[1 + at].store(word_at(part * SLOT_WORDS + at), Relaxed));
            SlotHeader {
                kind: if part == 0 { kind as u64 } else { CONTINUATION_KIND },
                record_bytes: bytes,
                next,
            }
            .store(slot);
            next = number;
        }
        next
    }

    /// A journal that no other worker will read.
    #[cfg(test)]
    pub fn empty() -> Arc<Journal> {
        let journal = Journal::new(new_file().unwrap());
        journal.take_over().unwrap();
        journal
    }

    /// The bytes of all slots that belong to records.
    #[cfg(test)]
    pub fn used_bytes(&self) -> usize {
        let slots = self.with_slots(|slots| slots.segments.0.len() * SEGMENT_SLOTS - slots.free.len());
        slots.saturating_sub(1) * size_of::<Slot>()
    }

    /// What the next worker would find if this one were killed now.
    #[cfg(test)]
    pub fn after_crash(&self) -> (Arc<Journal>, InheritedRecords) {
        let file = new_file().unwrap();
        let mut bytes = vec![0; self.file.metadata().unwrap().len() as usize];
        self.file.read_exact_at(&mut bytes, 0).and_then(|()| file.write_all_at(&bytes, 0)).unwrap();
        let journal = Journal::new(file);
        let inherited = journal.take_over().unwrap();
        (journal, inherited)
    }
}

/// An entry in the journal. Dropping this value deletes the entry.
pub struct Record {
    journal: Arc<Journal>,
    first_slot: &'static Slot,
    slot_number: u32,
}

impl Record {
    /// Changes one of the first seven words.
    pub fn set_word(&self, at: usize, word: u64) {
        self.first_slot[1 + at].store(word, Release);
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        self.journal.with_slots(|slots| slots.remove(self.slot_number));
    }
}

/// The records of earlier workers, by their kinds. Those that nobody takes stay in the journal.
pub struct InheritedRecords {
    journal: Arc<Journal>,
    segments: Segments,
    /// The first slot of each record. A copy of the contents would double the memory of a new worker.
    by_kind: HashMap<u64, Vec<u32>>,
}

impl InheritedRecords {
    /// The first `N` words of each record of a kind, without taking the records.
    pub fn peek<const N: usize>(&self, kind: RecordKind) -> Vec<[u64; N]> {
        let records = self.by_kind.get(&(kind as u64)).into_iter().flatten();
        records.map(|first| self.segments.first_words(*first)).collect()
    }

    /// The records of a kind, each with its words and its text.
    pub fn take<const N: usize>(
        &mut self,
        kind: RecordKind,
    ) -> impl Iterator<Item = (Record, [u64; N], Vec<u8>)> + use<N> {
        let journal = self.journal.clone();
        let segments = self.segments.clone();
        self.take_slots(kind).into_iter().map(move |first| {
            let record =
                Record { journal: journal.clone(), first_slot: segments.get(first), slot_number: first };
            (record, segments.first_words(first), segments.text(first, N))
        })
    }

    fn take_slots(&mut self, kind: RecordKind) -> Vec<u32> {
        self.by_kind.remove(&(kind as u64)).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(journal: &Journal) -> Vec<([u64; 2], Vec<u8>)> {
        let mut names: Vec<_> =
            journal.after_crash().1.take(RecordKind::Name).map(|(_, words, text)| (words, text)).collect();
        names.sort();
        names
    }

    #[test]
    fn the_next_worker_finds_the_records_that_were_not_dropped() {
        let journal = Journal::empty();
        let text = |n: u64| (0..n % 256).map(|byte| byte as u8).collect::<Vec<u8>>();
        let mut records: Vec<_> =
            (0..20_000).map(|n| (n, journal.add(RecordKind::Name, &[n, 0], &text(n)))).collect();
        let length = journal.file.metadata().unwrap().len();
        records.retain(|(n, _)| n % 3 == 0);
        records.extend((30_000..40_000).map(|n| (n, journal.add(RecordKind::Name, &[n, 0], &text(n)))));
        records.iter().for_each(|(n, record)| record.set_word(1, !n));
        let expected: Vec<_> = records.iter().map(|(n, _)| ([*n, !n], text(*n))).collect();
        assert!(names(&journal) == expected);
        assert_eq!(journal.file.metadata().unwrap().len(), length, "free slots are used again");

        // Records survive a worker that fails before taking them, and its new records overwrite none of them.
        let (next, inherited) = journal.after_crash();
        drop(inherited);
        let _others: Vec<_> = (0..50_000).map(|n| next.add(RecordKind::StartedRequest, &[n], &[])).collect();
        assert!(names(&next) == expected);
    }

    #[test]
    fn the_journal_keeps_its_format() {
        let journal = Journal::empty();
        journal.write_parameters(b"origin").unwrap();
        let _record = journal.add(RecordKind::Name, &[7, 9], &[b'a'; 41]);
        let words_at = |offset| {
            let mut bytes = [0; 128];
            journal.file.read_exact_at(&mut bytes, offset).unwrap();
            words_of(&bytes).collect::<Vec<u64>>()
        };
        assert_eq!(words_at(0)[..3], [1, 6, u64::from_le_bytes(*b"origin\0\0")]);
        let a = u64::from_le_bytes([b'a'; 8]);
        let slots = [[0x3901, 0x61, 0, 0, 0, 0, 0, 0], [0x1_0000_3904, 7, 9, a, a, a, a, a]];
        assert_eq!(words_at(HEADER_BYTES + 64), slots.concat());

        assert_eq!(journal.read_parameters().unwrap(), b"origin");
        journal.file.write_all_at(&[2], 0).unwrap();
        assert!(journal.read_parameters().unwrap_err().to_string().contains("version 2"));
    }
}
