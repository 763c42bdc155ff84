//! The records of which an image consists: each has its length, a CRC-32C and its bytes.

use crate::raft::direct::DirectWriter;
use crate::raft::segment::REPLACE_ADVICE;
use common::checksum::crc32c;
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// The bytes of a record's length and checksum.
pub const HEAD_BYTES: u64 = 8;
/// Bytes of a file that are read at a time.
const READ_BYTES: usize = 1024 * 1024;

pub fn corrupt(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{what}; {REPLACE_ADVICE}"))
}

/// An image that ends before the bytes that it announces is damaged.
fn explain_early_end(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => corrupt("it is incomplete"),
        _ => error,
    }
}

/// Fills a buffer with the bytes at an offset, which the file must have.
pub fn fill_from(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
    file.read_exact_at(buffer, offset).map_err(explain_early_end)
}

pub fn write(out: &mut DirectWriter, record: &[u8]) -> io::Result<()> {
    out.write_all(&(record.len() as u32).to_le_bytes())?;
    out.write_all(&crc32c(record).to_le_bytes())?;
    out.write_all(record)
}

/// Reads a file without moving its cursor, since others may read it, too.
struct PositionalReader {
    file: Arc<File>,
    at: u64,
}

impl Read for PositionalReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buffer, self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}

/// The records in a section of a file, up to the first error. An empty record must end the section exactly,
/// since any eight zeros look like one.
pub struct Records {
    file: BufReader<PositionalReader>,
    /// The bytes of the section that are not read yet.
    left: u64,
    ended: bool,
}

impl Records {
    pub fn within(file: &Arc<File>, section: Range<u64>) -> Records {
        let reader =
            BufReader::with_capacity(READ_BYTES, PositionalReader { file: file.clone(), at: section.start });
        Records { file: reader, left: section.end.saturating_sub(section.start), ended: false }
    }

    fn read(&mut self) -> io::Result<Vec<u8>> {
        let mut head = [0; HEAD_BYTES as usize];
        self.file.read_exact(&mut head).map_err(explain_early_end)?;
        let len = u32::from_le_bytes(head[..4].try_into().expect("4 bytes"));
        let crc = u32::from_le_bytes(head[4..].try_into().expect("4 bytes"));
        // Earlier builds have saved parts of any length, so only the section limits a damaged one.
        let left = self.left.checked_sub(HEAD_BYTES + u64::from(len));
        self.left = left.ok_or_else(|| corrupt("it is incomplete, or a part is too long"))?;
        if len == 0 && self.left > 0 {
            return Err(corrupt(&format!("{} bytes follow its last part", self.left)));
        }
        let mut record = vec![0; len as usize];
        self.file.read_exact(&mut record).map_err(explain_early_end)?;
        if crc32c(&record) == crc { Ok(record) } else { Err(corrupt("a part does not match its checksum")) }
    }
}

impl Iterator for Records {
    type Item = io::Result<Vec<u8>>;

    fn next(&mut self) -> Option<io::Result<Vec<u8>>> {
        if self.ended {
            return None;
        }
        let record = self.read();
        self.ended = record.as_ref().map_or(true, |record| record.is_empty());
        record.map(|record| (!record.is_empty()).then_some(record)).transpose()
    }
}
