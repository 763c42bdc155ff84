//! Recorded logs: entries, and checksums of the effect that they had in the build that recorded them.

use crate::driver::image;
use bincode::{Decode, Encode};
use common::checksum::crc32c;
use common::wire::chunk_master::StoreReply;
use common::wire::client_master::MasterReply;
use common::wire::{from_slice, to_vec};
use master_core::{AccessCommand, Command, LogCommand, Metadata, Reply};
use std::path::{Path, PathBuf};

/// The entries that one test has applied to an empty state.
#[derive(Encode, Decode)]
pub struct Log {
    pub test: String,
    pub steps: Vec<Step>,
}

#[derive(Encode, Decode)]
pub struct Step {
    /// An encoded `LogCommand`.
    pub entry: Vec<u8>,
    pub effect: Effect,
}

/// Checksums of the reply to an entry, and of the encoded state after it.
#[derive(Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Effect {
    pub reply: u32,
    pub state: u32,
}

/// What an entry has led to.
pub struct Applied {
    pub reply: Reply,
    /// The parts of the encoded state.
    pub parts: Vec<Vec<u8>>,
}

impl Applied {
    pub fn new(state: &mut Metadata, entry: &LogCommand) -> Applied {
        Applied { reply: state.apply(entry), parts: image(state) }
    }

    pub fn effect(&self) -> Effect {
        // A sum lets later builds encode their tables in another order.
        let state = self.parts.iter().map(|part| crc32c(part)).fold(0, u32::wrapping_add);
        Effect { reply: crc32c(&to_vec(&self.reply)), state }
    }
}

pub fn is_refusal(reply: &Reply) -> bool {
    matches!(reply, Reply::Client(MasterReply::Refused { .. }) | Reply::Store(StoreReply::Refused { .. }))
}

/// A variant of one of the enums of which entries consist, by its number in the encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Command(u8),
    Mutation(u8),
    Access(u8),
}

/// The variants that a command uses.
pub fn kinds(command: &Command) -> Vec<Kind> {
    let inner = match command {
        Command::Mutate { mutation, .. } => Some(Kind::Mutation(to_vec(mutation)[0])),
        Command::MutateFor { mutation, .. } => Some(Kind::Mutation(to_vec(mutation)[0])),
        Command::Access(access) => Some(Kind::Access(to_vec::<AccessCommand>(access)[0])),
        _ => None,
    };
    inner.into_iter().chain([Kind::Command(to_vec(command)[0])]).collect()
}

/// The file with the logs of a state machine version.
pub fn path(version: u16) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/metadata/rules/v{version}.bin"))
}

pub fn read(version: u16) -> Vec<Log> {
    let path = path(version);
    let bytes = std::fs::read(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    from_slice(&bytes).unwrap_or_else(|code| panic!("{} is damaged: {code:?}", path.display()))
}
