//! The format of a backup of the masters' state: encodes, decodes and verifies it.
//!
//! A backup begins with a magic number, whose last digit is the version. Then come records, each with its
//! length, a CRC-32C and its bytes: the description, the parts of the state (`image.rs`), and an empty record
//! at the end. Each CRC also covers the one before it, so the last one verifies the whole file.

use crate::Metadata;
use bincode::{Decode, Encode};
use common::checksum::crc32c;
use common::{ClusterId, Code};

pub(crate) const MAGIC: &[u8; 8] = b"CRNBACK1";

/// Says which state a backup contains.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct BackupHeader {
    pub cluster: ClusterId,
    /// When the backup was taken, nanoseconds since 1970.
    pub taken_ns: i64,
    /// Raft's term at that time.
    pub term: u64,
    /// The last entry of the Raft log that the state includes.
    pub log_index: u64,
    /// The masters at that time: ids and addresses.
    pub masters: Vec<(u64, String)>,
    /// The version of the build that wrote the backup.
    pub build: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InvalidBackup {
    NotABackup,
    /// Another version of Cairn wrote the backup.
    UnknownVersion,
    /// The file is truncated, or some of its bytes have changed.
    Damaged,
    Unreadable(String),
}

impl std::fmt::Display for InvalidBackup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            InvalidBackup::NotABackup => "this is no backup of masters",
            InvalidBackup::UnknownVersion => "a later version of Cairn made this backup: use that one",
            InvalidBackup::Damaged => "the backup is damaged or incomplete: use another one",
            InvalidBackup::Unreadable(why) => why,
        })
    }
}

impl std::error::Error for InvalidBackup {}

/// Reads the given number of bytes of a backup, or fewer at its end. The number may come from a damaged
/// record, so do not allocate that much in advance.
pub type ReadBytes<'a> = dyn FnMut(usize) -> Result<Vec<u8>, String> + 'a;

impl BackupHeader {
    /// Encodes a backup, record by record. Stops at the first error of `out`.
    pub fn encode<E>(&self, state: &Metadata, mut out: impl FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
        out(MAGIC)?;
        let mut chain = 0;
        let mut record = |bytes: &[u8]| {
            chain = chained_crc(chain, bytes);
            out(&(bytes.len() as u32).to_le_bytes())?;
            out(&chain.to_le_bytes())?;
            out(bytes)
        };
        record(&common::wire::to_vec(self))?;
        state.encode(|part| record(&part))?;
        record(&[])
    }
}

/// The checksum of a record, where `chain` is that of the record before it.
pub(crate) fn chained_crc(chain: u32, bytes: &[u8]) -> u32 {
    crc32c(&[chain.to_le_bytes(), crc32c(bytes).to_le_bytes()].concat())
}

/// The records of a backup after the magic number.
struct RecordReader<'a, 'b> {
    read: &'a mut ReadBytes<'b>,
    last_crc: u32,
    /// Set when no more records follow: whether the last one was read, or why not.
    outcome: Option<Result<(), InvalidBackup>>,
}

impl RecordReader<'_, '_> {
    fn read_exact(&mut self, len: usize) -> Result<Vec<u8>, InvalidBackup> {
        let bytes = (self.read)(len).map_err(InvalidBackup::Unreadable)?;
        if bytes.len() == len { Ok(bytes) } else { Err(InvalidBackup::Damaged) }
    }

    fn record(&mut self) -> Result<Vec<u8>, InvalidBackup> {
        let head = self.read_exact(8)?;
        let number = |at: usize| u32::from_le_bytes(head[at..at + 4].try_into().expect("4 bytes"));
        let bytes = self.read_exact(number(0) as usize)?;
        self.last_crc = chained_crc(self.last_crc, &bytes);
        if self.last_crc == number(4) { Ok(bytes) } else { Err(InvalidBackup::Damaged) }
    }
}

impl Iterator for RecordReader<'_, '_> {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        if self.outcome.is_some() {
            return None;
        }
        match self.record() {
            Ok(bytes) if !bytes.is_empty() => return Some(bytes),
            Ok(_) => self.outcome = Some(Ok(())),
            Err(why) => self.outcome = Some(Err(why)),
        }
        None
    }
}

fn read_header<'a, 'b>(
    read: &'a mut ReadBytes<'b>,
) -> Result<(BackupHeader, RecordReader<'a, 'b>), InvalidBackup> {
    let mut records = RecordReader { read, last_crc: 0, outcome: None };
    let magic = (records.read)(MAGIC.len()).map_err(InvalidBackup::Unreadable)?;
    if magic.len() != MAGIC.len() || magic[..7] != MAGIC[..7] {
        return Err(InvalidBackup::NotABackup);
    }
    if magic != MAGIC {
        return Err(InvalidBackup::UnknownVersion);
    }
    let description = records.record()?;
    let description = common::wire::from_slice(&description).map_err(|_| InvalidBackup::UnknownVersion)?;
    Ok((description, records))
}

pub fn decode(read: &mut ReadBytes) -> Result<(BackupHeader, Metadata), InvalidBackup> {
    let (description, mut records) = read_header(read)?;
    let state = Metadata::decode(&mut records);
    match (records.outcome, state) {
        (Some(Err(why)), _) => Err(why),
        (_, Err(Code::UnknownVersion)) => Err(InvalidBackup::UnknownVersion),
        (Some(Ok(())), Ok(state)) => Ok((description, state)),
        _ => Err(InvalidBackup::Damaged),
    }
}

/// Reads a whole backup to check it, without keeping the state.
pub fn verify(read: &mut ReadBytes) -> Result<BackupHeader, InvalidBackup> {
    let (description, mut records) = read_header(read)?;
    records.by_ref().for_each(drop);
    records.outcome.unwrap_or(Err(InvalidBackup::Damaged)).map(|()| description)
}
