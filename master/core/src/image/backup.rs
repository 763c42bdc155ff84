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
pub struct Description {
    pub cluster: ClusterId,
    /// When the backup was taken, nanoseconds since 1970.
    pub wall_ns: i64,
    /// Raft's term at that time.
    pub term: u64,
    /// The last entry of the Raft log that the state includes.
    pub index: u64,
    /// The masters at that time: ids and addresses.
    pub masters: Vec<(u64, String)>,
    /// The version of the build that wrote the backup.
    pub build: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Invalid {
    NoBackup,
    /// Another version of Cairn wrote the backup.
    Version,
    /// The file is truncated, or some of its bytes have changed.
    Damaged,
    Unreadable(String),
}

impl std::fmt::Display for Invalid {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Invalid::NoBackup => "this is no backup of masters",
            Invalid::Version => "a later version of Cairn made this backup: use that one",
            Invalid::Damaged => "the backup is damaged or incomplete: use another one",
            Invalid::Unreadable(why) => why,
        })
    }
}

impl std::error::Error for Invalid {}

/// Reads the given number of bytes of a backup, or fewer at its end. The number may come from a damaged
/// record, so do not allocate that much in advance.
pub type Read<'a> = dyn FnMut(usize) -> Result<Vec<u8>, String> + 'a;

impl Description {
    /// Encodes a backup, record by record. Stops at the first error of `out`.
    pub fn encode<E>(&self, state: &Metadata, mut out: impl FnMut(&[u8]) -> Result<(), E>) -> Result<(), E> {
        out(MAGIC)?;
        let mut chain = 0;
        let mut record = |bytes: &[u8]| {
            chain = next(chain, bytes);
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
pub(crate) fn next(chain: u32, bytes: &[u8]) -> u32 {
    crc32c(&[chain.to_le_bytes(), crc32c(bytes).to_le_bytes()].concat())
}

/// The records of a backup after the magic number.
struct Records<'a, 'b> {
    read: &'a mut Read<'b>,
    chain: u32,
    /// Set when no more records follow: whether the last one was read, or why not.
    end: Option<Result<(), Invalid>>,
}

impl Records<'_, '_> {
    fn read_exact(&mut self, len: usize) -> Result<Vec<u8>, Invalid> {
        let bytes = (self.read)(len).map_err(Invalid::Unreadable)?;
        if bytes.len() == len { Ok(bytes) } else { Err(Invalid::Damaged) }
    }

    fn record(&mut self) -> Result<Vec<u8>, Invalid> {
        let head = self.read_exact(8)?;
        let number = |at: usize| u32::from_le_bytes(head[at..at + 4].try_into().expect("4 bytes"));
        let bytes = self.read_exact(number(0) as usize)?;
        self.chain = next(self.chain, &bytes);
        if self.chain == number(4) { Ok(bytes) } else { Err(Invalid::Damaged) }
    }
}

impl Iterator for Records<'_, '_> {
    type Item = Vec<u8>;

    fn next(&mut self) -> Option<Vec<u8>> {
        if self.end.is_some() {
            return None;
        }
        match self.record() {
            Ok(bytes) if !bytes.is_empty() => return Some(bytes),
            Ok(_) => self.end = Some(Ok(())),
            Err(why) => self.end = Some(Err(why)),
        }
        None
    }
}

fn read_header<'a, 'b>(read: &'a mut Read<'b>) -> Result<(Description, Records<'a, 'b>), Invalid> {
    let mut records = Records { read, chain: 0, end: None };
    let magic = (records.read)(MAGIC.len()).map_err(Invalid::Unreadable)?;
    if magic.len() != MAGIC.len() || magic[..7] != MAGIC[..7] {
        return Err(Invalid::NoBackup);
    }
    if magic != MAGIC {
        return Err(Invalid::Version);
    }
    let description = records.record()?;
    let description = common::wire::from_slice(&description).map_err(|_| Invalid::Version)?;
    Ok((description, records))
}

pub fn decode(read: &mut Read) -> Result<(Description, Metadata), Invalid> {
    let (description, mut records) = read_header(read)?;
    let state = Metadata::decode(&mut records);
    match (records.end, state) {
        (Some(Err(why)), _) => Err(why),
        (_, Err(Code::UnknownVersion)) => Err(Invalid::Version),
        (Some(Ok(())), Ok(state)) => Ok((description, state)),
        _ => Err(Invalid::Damaged),
    }
}

/// Reads a whole backup to check it, without keeping the state.
pub fn verify(read: &mut Read) -> Result<Description, Invalid> {
    let (description, mut records) = read_header(read)?;
    records.by_ref().for_each(drop);
    records.end.unwrap_or(Err(Invalid::Damaged)).map(|()| description)
}
