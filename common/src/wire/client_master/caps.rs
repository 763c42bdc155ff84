//! Caps: the rates to which an administrator limits a client, an S3 key, or the background work of each
//! chunkserver. `MasterRequest::Caps` and `MasterReply::Caps` carry these messages.

use crate::units::format_bytes;
use crate::{ClientNumber, Code, Refusal, StoreId};
use bincode::{Decode, Encode};
use std::collections::BTreeMap;
use std::fmt;

/// Most caps in a cluster. With the longest names, their list fits into one answer.
pub const CAPS_MAX: usize = 10_000;
/// The lowest cap of a client's bytes per second. The largest write takes 16 s at this rate.
pub const CAP_BYTES_MIN: u64 = 64 << 10;
/// The lowest cap of requests per second. One call of a program can need several.
pub const CAP_REQUESTS_MIN: u64 = 10;
/// The lowest cap of background work, in bytes per second. The masters end copies that seem to stand still.
pub const BACKGROUND_CAP_BYTES_MIN: u64 = 1 << 20;

/// What a cap applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Capped {
    /// The copies and strips that each chunkserver fetches.
    Background,
    /// All processes of a client together, or all requests with an S3 key.
    Client(ClientNumber),
}

/// What a cap counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Meter {
    Bytes,
    Requests,
}

/// Rates per second; `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Cap {
    /// Bytes that are read and written, together.
    pub bytes: Option<u64>,
    /// A client's requests to the masters, or an S3 key's requests to gateways.
    pub requests: Option<u64>,
}

impl Cap {
    pub const NONE: Cap = Cap { bytes: None, requests: None };

    pub fn per_s(self, meter: Meter) -> Option<u64> {
        match meter {
            Meter::Bytes => self.bytes,
            Meter::Requests => self.requests,
        }
    }

    /// Checks that work can go on under this cap. Log entries are checked by it, so the bounds are fixed.
    ///
    /// # Errors
    /// `BadArgument`, with the remedy.
    pub fn check(self, of: Capped) -> Result<(), Refusal> {
        let is_background = of == Capped::Background;
        let bytes_min = if is_background { BACKGROUND_CAP_BYTES_MIN } else { CAP_BYTES_MIN };
        let why = match (self.bytes, self.requests) {
            (Some(bytes), _) if bytes < bytes_min => format!(
                "a cap of {}/s would all but stop the work; give at least {}, with a unit as in 50MB",
                format_bytes(bytes),
                format_bytes(bytes_min)
            ),
            (_, Some(_)) if is_background => "background work has no requests; cap its bytes".into(),
            (_, Some(requests)) if requests < CAP_REQUESTS_MIN => format!(
                "a cap of {requests} requests/s would all but stop the work; give at least {CAP_REQUESTS_MIN}"
            ),
            _ => return Ok(()),
        };
        Err(Refusal::new(Code::BadArgument, why))
    }
}

impl fmt::Display for Cap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.bytes.map(format_bytes), self.requests) {
            (Some(bytes), Some(requests)) => write!(f, "{bytes}/s and {requests} requests/s"),
            (Some(bytes), None) => write!(f, "{bytes}/s"),
            (None, Some(requests)) => write!(f, "{requests} requests/s"),
            (None, None) => f.write_str("no limit"),
        }
    }
}

/// A cap, as administrators see it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CapItem {
    pub of: Capped,
    /// The name of the client or S3 key; empty for background work.
    pub name: String,
    pub cap: Cap,
}

/// One rate of a cap, on which a process draws.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct Account {
    /// The S3 key for which a gateway works; `None` for the caller's own cap.
    pub s3_key: Option<ClientNumber>,
    pub meter: Meter,
}

/// The caps that a process has to obey.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct OwnCaps {
    /// The cap of its certificate.
    pub own: Cap,
    /// For a gateway: those of its S3 keys that have a cap.
    pub s3_keys: BTreeMap<ClientNumber, Cap>,
}

impl OwnCaps {
    pub fn per_s(&self, account: Account) -> Option<u64> {
        account.s3_key.map_or(Some(&self.own), |key| self.s3_keys.get(&key))?.per_s(account.meter)
    }
}

/// Requests to the leading master.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CapRequest {
    /// Replaces a cap; `Cap::NONE` removes it. Masters accept it with `Feature::Caps`.
    Set { of: Capped, cap: Cap },
    /// Asks for all caps.
    List,
    /// A process asks which caps it has to obey.
    Own,
    /// A process asks for a part of a rate, in bytes or requests.
    Draw { account: Account, amount: u64 },
    /// A store with background work asks for its part of the server's cap.
    BackgroundShare { store: StoreId },
}

/// Answers to `CapRequest`. That to `Set` is `MasterReply::Done`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CapReply {
    List(Vec<CapItem>),
    Own(OwnCaps),
    Drawn {
        /// At most what was asked for.
        amount: u64,
        /// The process may use the amount after this many milliseconds.
        wait_ms: u64,
    },
    /// Bytes per second; `None` is no limit.
    BackgroundShare(Option<u64>),
}
