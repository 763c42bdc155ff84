//! Refusals: the numbered reasons for which a server does not do what was requested. The numbers are part of
//! the protocol and are never reused.

use crate::frozen_text::{FrozenText, Subcode};
use bincode::{Decode, Encode};
use std::fmt;

macro_rules! codes {
    ($($name:ident = $number:literal, $text:literal;)*) => {
        /// The reason of a refusal.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u16)]
        pub enum Code { $(#[doc = $text] $name = $number,)* }

        impl Code {
            /// All codes, in the order of the table below.
            pub const ALL: &'static [Code] = &[$(Code::$name,)*];

            /// The code with this number, if there is one.
            pub fn from_number(number: u16) -> Option<Code> {
                match number { $($number => Some(Code::$name),)* _ => None }
            }

            /// The text from the table below.
            pub fn text(self) -> &'static str {
                match self { $(Code::$name => $text,)* }
            }

            /// The name from the table below.
            pub fn name(self) -> &'static str {
                match self { $(Code::$name => stringify!($name),)* }
            }
        }
    };
}

codes! {
    // Wire format.
    BadFrame = 1, "the frame is not well-formed";
    WrongCluster = 2, "the frame belongs to another cluster";
    UnknownVersion = 3, "the version of the protocol is not supported";
    BadBody = 4, "the message cannot be decoded";
    TooLong = 5, "the message is longer than its kind allows";
    BadChecksum = 6, "the data does not match its checksum";
    Unexpected = 7, "this server does not accept this kind of message";
    // Names and files.
    NotFound = 20, "no such file or directory";
    Exists = 21, "it already exists";
    NotADirectory = 22, "a part of the path is not a directory";
    IsADirectory = 23, "it is a directory";
    NotEmpty = 24, "the directory is not empty";
    BadName = 25, "the name or path is not allowed";
    BadArgument = 26, "an argument is out of range";
    NoSuchFileId = 27, "no file has this id";
    WrongChunkIndex = 28, "the file's last chunk is a different one, or not sealed";
    NotInTrash = 29, "nothing in the trash matches";
    QuotaExceeded = 30, "the quota is used up";
    ReadOnly = 31, "snapshots are read-only, and so is a copy until `cairn mirror promote`";
    HasSnapshots = 32, "it has snapshots (`cairn snapshot list`), whose data may be nowhere else; save each to a new file with `cairn send` before `cairn snapshot delete`, which is final";
    TooManySnapshots = 33, "the cluster has the maximum number of snapshots";
    TooManyLinks = 34, "the file has the maximum number of hard links";
    NoSuchAttribute = 35, "it has no extended attribute of this name";
    AttributesTooBig = 36, "its extended attributes would exceed the size limit";
    Locked = 37, "another client has locked it";
    Recalled = 38, "another client holds this lock and has been asked to release it; try again";
    TooManyLocks = 39, "the file has the maximum number of locks";
    // Raft and requests of clients.
    NotLeader = 40, "this master is not the leader";
    Unavailable = 41, "no majority of the masters answers";
    ClientEnded = 42, "the client's session has ended";
    OutsideWindow = 43, "the request is older than those that the masters remember of this client";
    NoServers = 44, "too few chunkservers are up and have space for a chunk; `cairn admin servers` shows which are down or full: start them, free space on them, or add one";
    Deadline = 45, "the deadline has passed";
    MasterFull = 46, "the disk of a master is full; free some space on it";
    Forgotten = 47, "the masters have forgotten this client, because it changed nothing for an hour";
    Delegated = 48, "another client is changing names there, and has been asked to send its changes; try again";
    // Users.
    NotYours = 50, "it belongs to another user, and the directory has the sticky bit";
    // Certificates.
    NoRight = 51, "the credential file does not allow this";
    CredentialRemoved = 52, "the credential file is not valid any more; ask an administrator for another one";
    NoCapability = 53, "the store needs a newer capability of the masters for this chunk";
    // Chunks.
    NoSuchChunk = 60, "this store does not have the chunk";
    StaleEpoch = 61, "the epoch is older than the chunk's";
    UnknownEpoch = 62, "the epoch is newer than the chunk's";
    NotPrimary = 63, "this store is not the chunk's primary";
    NotInSession = 64, "the store has no valid lease from the masters";
    Busy = 65, "a queue or buffer is full; try again";
    PieceMissing = 66, "a fragment of the write is missing on this store";
    ChunkFull = 67, "the record does not fit into the chunk";
    Sealed = 68, "the chunk is sealed";
    BeyondEnd = 69, "the range lies beyond the chunk's sealed length, or the end of the file";
    Corrupt = 70, "the data on disk does not match its checksum";
    DiskFull = 71, "the store has no space left";
    DiskFailed = 72, "the store's disk has failed; the store is out of service";
    Frozen = 73, "too few replicas of the chunk are live";
    ChainBroken = 74, "the next chunkserver of the write chain does not answer";
    Reconfiguring = 75, "the replicas of the chunk are being changed; try again";
    Gap = 76, "an earlier record is missing";
    Shutdown = 77, "the server is stopping";
    RepairVoid = 78, "this attempt to create a replica has ended";
    Doubted = 79, "the store is suspected to be faulty, and is avoided";
    // Administration.
    NoSuchStore = 90, "no such store or server";
    StoreInUse = 91, "the store is in use";
    WrongStore = 92, "the data directory belongs to another store or cluster";
    NotForProduction = 93, "refused without an explicit confirmation";
    GivenUp = 94, "the store was declared lost; start its server with an empty directory";
    Lost = 95, "all stores of the chunk were declared lost, and its data with them";
    MastersUnchanged = 96, "the group of masters was not changed";
    WrongMaster = 97, "it is not a member of the group of masters";
    // Objects.
    NoBucket = 100, "there is no directory for this bucket";
    ConditionFailed = 101, "the object is not the one that the request expects";
    NoUpload = 102, "there is no such upload; it was completed or aborted";
    PartsChanged = 103, "the parts of the upload have changed since they were listed";
    PartsShared = 104, "the parts of the upload cannot be moved, and must be copied";
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}

impl Encode for Code {
    fn encode<E: bincode::enc::Encoder>(&self, e: &mut E) -> Result<(), bincode::error::EncodeError> {
        (*self as u16).encode(e)
    }
}

impl<C> Decode<C> for Code {
    fn decode<D: bincode::de::Decoder<Context = C>>(d: &mut D) -> Result<Self, bincode::error::DecodeError> {
        let number = u16::decode(d)?;
        Code::from_number(number).ok_or(bincode::error::DecodeError::Other("unknown refusal code"))
    }
}
bincode::impl_borrow_decode!(Code);

impl Code {
    /// Whether the master refused because it does not lead. Another master leads, or will be elected.
    pub fn is_of_no_leader(self) -> bool {
        matches!(self, Code::NotLeader | Code::Unavailable)
    }
}

/// A refusal: the code, and the object that it is about.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Refusal {
    pub code: Code,
    /// The object: a path, a chunk or a store. At most `TEXT_BYTES_MAX` bytes.
    pub about: String,
}

impl Refusal {
    pub fn new(code: Code, about: impl fmt::Display) -> Refusal {
        let mut about = about.to_string();
        about.truncate(about.floor_char_boundary(crate::limits::TEXT_BYTES_MAX));
        Refusal { code, about }
    }

    /// The refusal for a hard link that would put a file under two quotas: a file can count towards only one.
    /// It reuses `QuotaExceeded`, since earlier builds could not decode a new code.
    pub fn of_separate_quotas() -> Refusal {
        Refusal::new(Code::QuotaExceeded, FrozenText::SeparateQuotas)
    }

    /// Whether `about` is a sentence that explains the cause, rather than the name of an object. Only codes
    /// with several possible causes carry such a sentence.
    fn explains_cause(&self) -> bool {
        let is_sentence = self.about.contains(' ') && !self.about.starts_with('/');
        let has_several = matches!(
            self.code,
            Code::WrongCluster | Code::UnknownVersion | Code::NoRight | Code::Unavailable
        );
        is_sentence && has_several || self.subcode() == Some(Subcode::SeparateQuotas)
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // `about` can be a file name chosen by another user, so escape line breaks and terminal control
        // codes.
        let escaped = |c: char| if c.is_control() { c.escape_debug().to_string() } else { c.to_string() };
        match self.about.chars().map(escaped).collect::<String>().as_str() {
            "" => write!(f, "{} [{}]", self.code, self.code as u16),
            // Omit the code's general text, which could contradict the specific cause or trail after its
            // advice.
            cause if self.explains_cause() => write!(f, "{cause} [{}]", self.code as u16),
            about => write!(f, "{about}: {} [{}]", self.code, self.code as u16),
        }
    }
}

impl std::error::Error for Refusal {}

impl From<Code> for Refusal {
    fn from(code: Code) -> Refusal {
        Refusal { code, about: String::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_one_line_of_plain_text() {
        let text = Refusal::new(Code::Exists, "/é\n\x1b[31m\u{9b}").to_string();
        assert!(text.starts_with(r"/é\n\u{1b}[31m\u{9b}: "), "{text:?}");
    }

    #[test]
    fn a_cause_replaces_the_general_text_of_a_code_with_several_causes() {
        let shown = |about: &str| Refusal::new(Code::UnknownVersion, about).to_string();
        assert_eq!(shown("this cluster needs a credential file"), "this cluster needs a credential file [3]");
        assert_eq!(shown("7"), format!("7: {} [3]", Code::UnknownVersion));
        let refused = |about: &str| Refusal::new(Code::NoRight, about).to_string();
        assert_eq!(refused("client1 may only read; do this"), "client1 may only read; do this [51]");
        let waits = Refusal::new(Code::Unavailable, "another client has not returned f7 yet").to_string();
        assert_eq!(waits, "another client has not returned f7 yet [41]");
        assert_eq!(refused("/my files"), format!("/my files: {} [51]", Code::NoRight));
        assert_eq!(
            Refusal::new(Code::NotFound, "/a b").to_string(),
            format!("/a b: {} [20]", Code::NotFound)
        );
    }

    #[test]
    fn numbers_and_codes_agree() {
        for code in Code::ALL {
            assert_eq!(Code::from_number(*code as u16), Some(*code));
            assert!(!code.text().is_empty());
        }
        assert_eq!(Code::from_number(0), None);
    }
}
