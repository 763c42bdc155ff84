//! A disk in memory. It knows which data is durable. A crash loses, tears or reorders the rest. Reads can
//! fail.

use bytes::Bytes;
use chunkserver_core::io::{DiskDone, DiskKind, DiskOp, FileRef, Token};
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

/// Size of a sector in bytes, which the disk writes atomically.
const SECTOR: usize = 512;

/// Size of a page of a file in memory, in bytes.
const PAGE: usize = 4096;

/// Probability that a read fails once.
const READ_ERROR_CHANCE: f64 = 0.02;

const ZEROS: [u8; PAGE] = [0; PAGE];

/// The content of a file. Pages that were never written are zeros and take no memory.
#[derive(Clone, Debug, Default, Hash)]
struct SparseFile {
    pages: BTreeMap<u64, Arc<[u8]>>,
    len: u64,
}

impl SparseFile {
    fn put(&mut self, offset: u64, data: &[u8]) {
        self.len = self.len.max(offset + data.len() as u64);
        let mut data = data;
        let mut at = offset;
        while !data.is_empty() {
            let skip = at as usize % PAGE;
            let (part, rest) = data.split_at(data.len().min(PAGE - skip));
            let number = at / PAGE as u64;
            let zeros = part == &ZEROS[..part.len()];
            at += part.len() as u64;
            data = rest;
            if zeros && !self.pages.contains_key(&number) {
                continue;
            }
            let page = self.pages.entry(number).or_insert_with(|| vec![0; PAGE].into());
            Arc::make_mut(page)[skip..skip + part.len()].copy_from_slice(part);
        }
    }

    fn get(&self, offset: u64, len: usize) -> Vec<u8> {
        let mut out = vec![0; len];
        let end = offset + len as u64;
        for (number, page) in self.pages.range(offset / PAGE as u64..end.div_ceil(PAGE as u64)) {
            let start = number * PAGE as u64;
            let from = offset.max(start);
            let to = end.min(start + PAGE as u64);
            out[(from - offset) as usize..(to - offset) as usize]
                .copy_from_slice(&page[(from - start) as usize..(to - start) as usize]);
        }
        out
    }
}

#[derive(Clone, Debug, Default, Hash)]
struct FileBytes {
    /// The content that reads return.
    visible: SparseFile,
    /// The content that survives any power failure.
    durable: SparseFile,
}

#[derive(Clone, Debug, Default)]
pub struct MemDisk {
    files: BTreeMap<FileRef, FileBytes>,
    /// Writes that were submitted, but are not durable yet: file, offset, data.
    unflushed: Vec<(FileRef, u64, Bytes)>,
    /// Writes in progress (`begin_write`).
    writes_in_flight: BTreeMap<Token, DiskOp>,
    /// Pages that have had a transient read error. A page fails at most once.
    pages_failed_once: BTreeSet<(FileRef, u64)>,
    /// Pages that cannot be read until they are written again.
    bad_pages: BTreeSet<(FileRef, u64)>,
    /// Files that were truncated to zero since they were last made durable.
    emptied_files: BTreeSet<FileRef>,
    /// Maximum number of extent segments. The disk refuses further ones like a full disk.
    pub segments_max: Option<u32>,
    /// Number of flushes and durable writes so far.
    pub flushes: u64,
}

/// Two disks are equal if they have the same content, and the same part of it is durable.
impl Hash for MemDisk {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.files, &self.unflushed, &self.emptied_files).hash(state);
    }
}

impl MemDisk {
    /// Adds a durable file: `bytes`, followed by zeros up to `len`.
    pub fn with_file(mut self, file: FileRef, bytes: &[u8], len: u64) -> MemDisk {
        let mut visible = SparseFile { len, ..SparseFile::default() };
        visible.put(0, bytes);
        self.files.insert(file, FileBytes { durable: visible.clone(), visible });
        self
    }

    /// Notes that a write is in progress. A crash before `perform` can leave a part of it.
    pub fn begin_write(&mut self, op: &DiskOp) {
        if let DiskKind::Write { .. } = op.kind {
            self.writes_in_flight.insert(op.token, op.clone());
        }
    }

    /// Performs an operation, and may inject a transient read error.
    pub fn try_perform(&mut self, op: DiskOp, rng: &mut StdRng) -> DiskDone {
        if let DiskKind::Read { offset, len } | DiskKind::ReadDirect { offset, len } = op.kind {
            let file = op.file;
            let pages = || pages(offset, len as usize).map(move |page| (file, page));
            if rng.random_bool(READ_ERROR_CHANCE)
                && !pages().any(|page| self.pages_failed_once.contains(&page))
            {
                self.pages_failed_once.extend(pages());
                return DiskDone { token: op.token, result: Err("input/output error, once".into()) };
            }
        }
        self.perform(op)
    }

    pub fn perform(&mut self, op: DiskOp) -> DiskDone {
        let DiskOp { token, file, kind } = op;
        self.writes_in_flight.remove(&token);
        let result = match kind {
            DiskKind::Read { offset, len }
            | DiskKind::ReadCached { offset, len }
            | DiskKind::ReadDirect { offset, len } => self.try_read(file, offset, len),
            DiskKind::Prefetch { .. } | DiskKind::Probe { .. } => Ok(Bytes::new()),
            DiskKind::Write { offset, data, durable } => {
                self.write(file, offset, data, durable);
                Ok(Bytes::new())
            }
            DiskKind::Sync => {
                self.sync(file);
                Ok(Bytes::new())
            }
            DiskKind::Allocate { len } => match (file, self.segments_max) {
                (FileRef::Extents(n), Some(max)) if n >= max => Err("no space left on device".into()),
                _ => {
                    let zeros = SparseFile { len, ..SparseFile::default() };
                    self.files.insert(file, FileBytes { visible: zeros.clone(), durable: zeros });
                    self.unflushed.retain(|(of, ..)| *of != file);
                    self.emptied_files.remove(&file);
                    Ok(Bytes::new())
                }
            },
            DiskKind::Release => {
                self.files.entry(file).or_default().visible = SparseFile::default();
                self.unflushed.retain(|(of, ..)| *of != file);
                self.emptied_files.insert(file);
                Ok(Bytes::new())
            }
        };
        DiskDone { token, result }
    }

    /// Data of a file, or an error if a part of it is unreadable.
    pub fn try_read(&self, file: FileRef, offset: u64, len: u32) -> Result<Bytes, String> {
        if pages(offset, len as usize).any(|page| self.bad_pages.contains(&(file, page))) {
            Err("input/output error".into())
        } else {
            Ok(self.read(file, offset, len))
        }
    }

    /// Makes the page with this byte unreadable.
    pub fn make_unreadable(&mut self, file: FileRef, byte: u64) {
        self.bad_pages.insert((file, byte / PAGE as u64));
    }

    /// Data of a file, with zeros beyond its end.
    pub fn read(&self, file: FileRef, offset: u64, len: u32) -> Bytes {
        let bytes = self.files.get(&file).map(|f| f.visible.get(offset, len as usize));
        bytes.unwrap_or_else(|| vec![0; len as usize]).into()
    }

    fn write(&mut self, file: FileRef, offset: u64, data: Bytes, durable: bool) {
        let bytes = self.files.entry(file).or_default();
        // Writes must stay within the preallocated segment, which could not grow on a full disk.
        let has_free_space = offset + data.len() as u64 <= bytes.visible.len;
        assert!(
            has_free_space || !matches!(file, FileRef::Extents(_)),
            "{file:?} has no room for bytes at {offset}"
        );
        bytes.visible.put(offset, &data);
        // Disks replace a bad sector when it is written.
        for page in pages(offset, data.len()) {
            self.bad_pages.remove(&(file, page));
        }
        if durable {
            // A durable write does not flush earlier writes to the file.
            bytes.durable.put(offset, &data);
            self.flushes += 1;
        } else {
            self.unflushed.push((file, offset, data));
        }
    }

    /// Makes the writes to one file durable, and not those to others.
    fn sync(&mut self, file: FileRef) {
        let FileBytes { durable, .. } = self.files.entry(file).or_default();
        if self.emptied_files.remove(&file) {
            *durable = SparseFile::default();
        }
        for (_, offset, data) in self.unflushed.extract_if(.., |(of, ..)| *of == file) {
            durable.put(offset, &data);
        }
        self.flushes += 1;
    }

    /// Makes all files durable.
    pub fn sync_all(&mut self) {
        for file in std::mem::take(&mut self.emptied_files) {
            self.files.entry(file).or_default().durable = SparseFile::default();
        }
        for (file, offset, data) in std::mem::take(&mut self.unflushed) {
            self.files.entry(file).or_default().durable.put(offset, &data);
        }
        self.flushes += 1;
    }

    /// Simulates a power failure that loses everything that was not flushed.
    pub fn lose_unflushed(&mut self) {
        for file in std::mem::take(&mut self.emptied_files) {
            let bytes = self.files.entry(file).or_default();
            bytes.visible = bytes.durable.clone();
        }
        for (file, offset, data) in std::mem::take(&mut self.unflushed) {
            let bytes = self.files.entry(file).or_default();
            bytes.visible.put(offset, &bytes.durable.get(offset, data.len()));
        }
    }

    /// Simulates the death of a process. The kernel carries out some of the writes in progress.
    pub fn process_lost(&mut self, rng: &mut StdRng) {
        for op in std::mem::take(&mut self.writes_in_flight).into_values() {
            if rng.random() {
                self.perform(op);
            }
        }
    }

    /// Simulates a power failure. Of each write that was not flushed, all, nothing or some sectors survive.
    pub fn power_lost(&mut self, rng: &mut StdRng) {
        let mut unflushed = std::mem::take(&mut self.unflushed);
        unflushed.extend(std::mem::take(&mut self.writes_in_flight).into_values().filter_map(|op| {
            match op.kind {
                DiskKind::Write { offset, data, .. } => Some((op.file, offset, data)),
                _ => None,
            }
        }));
        for (file, offset, data) in &unflushed {
            let bytes = &mut self.files.entry(*file).or_default().durable;
            match rng.random_range(0..3) {
                0 => {}
                1 => bytes.put(*offset, data),
                _ => {
                    for (i, sector) in data.chunks(SECTOR).enumerate() {
                        if rng.random_bool(0.5) {
                            bytes.put(offset + (i * SECTOR) as u64, sector);
                        }
                    }
                }
            }
        }
        self.unflushed = unflushed;
        self.lose_unflushed();
    }

    /// Flips a bit of a file permanently.
    pub fn flip_bit(&mut self, file: FileRef, byte: u64, bit: u8) {
        let bytes = self.files.get_mut(&file).expect("the file is there");
        for image in [&mut bytes.visible, &mut bytes.durable] {
            let flipped = image.get(byte, 1)[0] ^ (1 << bit);
            image.put(byte, &[flipped]);
        }
    }

    pub fn len(&self, file: FileRef) -> u64 {
        self.files.get(&file).map_or(0, |f| f.visible.len)
    }

    pub fn files(&self) -> Vec<FileRef> {
        self.files.keys().copied().collect()
    }
}

/// Numbers of the pages that contain this range.
fn pages(offset: u64, len: usize) -> std::ops::Range<u64> {
    offset / PAGE as u64..(offset + len as u64).div_ceil(PAGE as u64)
}
