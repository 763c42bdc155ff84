//! S3 keys: clients that have a shared secret in place of a certificate. They reach the cluster only through
//! gateways, which check their signatures.

use crate::{ClientNumber, Code, FileId, Refusal, Secret};
use bincode::{Decode, Encode};

/// Maximum number of S3 keys. Each gateway fetches its keys every few seconds.
pub const S3_KEYS_MAX: usize = 10_000;

/// Maximum number of S3 keys in one answer. With the longest names, IDs and secrets, they fit into 1 MiB.
pub const S3_KEY_PAGE_MAX: usize = 1000;

/// Maximum length of an access key ID, and of a secret access key.
const TEXT_BYTES_MAX: usize = 128;

/// An S3 key that an administrator adds. If the request is repeated, the answer names the same client.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NewS3Key {
    /// Unique among all clients.
    pub name: String,
    /// The access key ID, which no other S3 key has.
    pub id: String,
    /// The secret access key, as text.
    pub secret: Secret,
    /// Access is limited to this directory; `FileId::ROOT` for the whole tree.
    pub root: FileId,
    /// Whether the key may change objects.
    pub write: bool,
    /// Time until access expires, in milliseconds of the masters' clock.
    pub ms: Option<u64>,
}

/// An S3 key, as administrators see it: without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct S3KeyItem {
    /// S3 keys share their numbering with clients that have certificates.
    pub client: ClientNumber,
    pub name: String,
    pub id: String,
    /// Access is limited to this directory; `FileId::ROOT` for the whole tree.
    pub root: FileId,
    /// Whether the key may change objects.
    pub write: bool,
    /// Time until the key expires, in milliseconds.
    pub ms: Option<u64>,
}

impl NewS3Key {
    /// Checks the form of ID and secret. The bounds are wide, so that keys of other S3 servers can be taken
    /// over.
    ///
    /// # Errors
    /// `BadArgument`. The text contains neither of them, since they may have been mixed up.
    pub fn check(&self) -> Result<(), Refusal> {
        let fits = |text: &[u8], min| {
            (min..=TEXT_BYTES_MAX).contains(&text.len()) && text.iter().all(u8::is_ascii_graphic)
        };
        // The forbidden characters separate the parts of an `Authorization` header.
        let why = if !fits(self.id.as_bytes(), 3) || self.id.contains(['/', ',', ':', '=']) {
            "an access key ID has 3 to 128 ASCII characters, without spaces and any of `/,:=`"
        } else if !fits(&self.secret.0, 8) {
            "a secret access key has 8 to 128 ASCII characters, without spaces"
        } else {
            return Ok(());
        };
        Err(Refusal::new(Code::BadArgument, why))
    }
}
