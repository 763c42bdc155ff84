//! What all of Cairn's programs share: ids, units, limits, refusal codes, checksums and wire formats.
//!
//! This crate has no access to sockets, files, clocks or threads, and knows nothing of how servers work.

pub mod acl;
pub mod checksum;
pub mod code;
pub mod erasure;
pub mod fence;
pub mod id;
pub mod limits;
pub mod load;
pub mod lock;
pub mod metrics;
pub mod mutant;
pub mod no_leader;
mod principal;
mod released;
pub mod round_trip;
pub mod rules;
pub mod time;
pub mod units;
#[cfg(target_arch = "x86_64")]
mod wide_crc;
pub mod wire;

/// The version of this build. Packages set `CAIRN_VERSION`, so that builds of different commits can be told apart.
pub const VERSION: &str = match option_env!("CAIRN_VERSION") {
    Some(version) if !version.is_empty() => version,
    _ => env!("CARGO_PKG_VERSION"),
};

pub use code::{Code, Refusal};
pub use erasure::ErasureCode;
pub use id::*;
pub use lock::{LockRange, LockRanges, Lockable};
pub use mutant::Mutant;
pub use principal::{PeerIdentity, Principal, PublicKey, Secret};
pub use rules::{Feature, Rules};
pub use time::{Span, Time};
