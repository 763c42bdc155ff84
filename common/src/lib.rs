//! Definitions shared by all of Cairn's programs: ids, units, limits, refusal codes, checksums and wire
//! formats.
//!
//! This crate has no access to sockets, files, clocks or threads, and knows nothing of how servers work.

pub mod acl;
pub mod checksum;
pub mod code;
#[doc(hidden)]
pub mod cold;
pub mod erasure;
pub mod fence;
#[doc(hidden)]
pub mod flow;
pub mod frozen_text;
pub mod id;
pub mod limits;
pub mod link_pace;
pub mod load;
pub mod lock;
pub mod metrics;
pub mod mutant;
pub mod no_leader;
mod principal;
pub mod problem;
mod released;
pub mod round_trip;
pub mod rules;
pub mod time;
pub mod units;
#[cfg(target_arch = "x86_64")]
mod wide_crc;
pub mod wire;

/// The version number. Packages set `CAIRN_VERSION` to their own.
pub const VERSION: &str = match option_env!("CAIRN_VERSION") {
    Some(version) if !version.is_empty() => version,
    _ => env!("CARGO_PKG_VERSION"),
};

static VERSION_WITH_COMMIT: std::sync::OnceLock<String> = std::sync::OnceLock::new();

/// Adds the commit of the program to [`version`]. Only the first call has an effect.
pub fn set_commit(commit: &str) {
    let separator = if VERSION.contains('+') { '.' } else { '+' };
    VERSION_WITH_COMMIT.get_or_init(|| format!("{VERSION}{separator}{commit}"));
}

/// The version that this process shows and reports, such as `0.5.0+1a2b3c4d`.
pub fn version() -> &'static str {
    VERSION_WITH_COMMIT.get().map_or(VERSION, String::as_str)
}

pub use code::{Code, Refusal};
pub use erasure::ErasureCode;
pub use id::*;
pub use lock::{LockRange, LockRanges, Lockable};
pub use mutant::Mutant;
pub use principal::{PeerIdentity, Principal, PublicKey, Secret};
pub use rules::{Feature, Rules};
pub use time::{Span, Time};
