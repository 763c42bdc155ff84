//! The masters' metadata: a deterministic state machine without I/O.
//!
//! All changes go through `Metadata::apply`. The result depends only on the state and the entry, which
//! contains the time and a random number, so all masters that apply the same log have the same state. Cloning
//! takes constant time, because all large maps share their structure.
//!
//! The state has six owners (`state`). A read that needs several of them is a method of a view (`views`), and
//! a change of several is a method of an operation (`ops`). `leader` and `planner` only read the state, and
//! propose entries.
//!
//! This crate does not know Raft, sockets, clocks or files.

pub mod events;
mod image;
pub mod leader;
pub mod legacy;
mod metadata;
mod ops;
pub mod planner;
mod requests;
mod small_map;
mod state;
mod tree;
mod views;

pub use image::pages::Page;
pub use image::saved_pages::{CommitStep, PageList, PageLocation, SavedPages};
pub use image::{backup, disk_budget};
pub use leader::failure_detector::{FailureDetector, FailureKind, StoreLiveness, Verdict};
pub use leader::health::conditions::StoreConditions;
pub use leader::health::installation::Installation;
pub use leader::health::quotas::{QuotaUse, WATCHED_QUOTAS_MAX};
pub use leader::health::{CORRUPTION_WINDOW_MS, HealthCheck, LeaderView, MasterView, findings, overload};
pub use leader::members;
pub use metadata::Metadata;
pub use ops::recovery;
pub use requests::command::{
    AccessCommand, AuthorityKey, Command, ExpiryCutoffs, InitialMember, JobPlan, LogCommand, NewEvent,
    Reclaim, Reply,
};
pub use requests::{
    Answerer, ClientScope, DelegationConflict, Description, Need, Requester, command, describe,
    describe_mutation,
};
pub use state::Step;
pub use state::access::recovery::RecoveredMaster;
pub use state::access::{Access, ClientRecord, MemberRecord};
pub use state::history::History;
pub use state::journal::{DIGEST_EVERY_ENTRIES, Journal};
pub use state::namespace::Namespace;
pub use state::namespace::unnamed::{orphan_cutoff_ns, report_cutoff_ns};
pub use state::parts::{PART_BYTES_MAX, bounded_parts};
pub use state::sharing::Sharing;
pub use state::sharing::locks::{LockConflict, Locks};
pub use state::sharing::truncations::RecentTruncations;
pub use state::storage::chunks::attempts::RepairAttempt;
pub use state::storage::chunks::holders::ChunkStores;
pub use state::storage::chunks::jobs::CodingJob;
pub use state::storage::chunks::record::Chunk;
pub use state::storage::chunks::removals::Removals;
pub use state::storage::stores::fullness::{CROWDED_PER_MILLE, TRASH_PER_MILLE};
pub use state::storage::stores::{StoreRecord, StoreState, Stores};
pub use state::storage::{Storage, placement};
pub use tree::inode::{Body, Inode};
pub use views::caches::{AffectedEntry, CacheEffect, CacheableLookup, Caches};
pub use views::callers::Callers;
pub use views::conflicts::Conflicts;
pub use views::contents::Contents;
pub use views::contents::comparison::Comparison;
pub use views::contents::crowded::{ReclaimFinding, ReclaimSearch};
pub use views::contents::decisions::Decision;
pub use views::contents::survey::survey_policies;
pub use views::contents::tiers::erasure_report;
pub use views::keys::Keys;
pub use views::limits::Limits;
pub use views::lookup::Lookup;
pub use views::trees::Trees;
pub use views::trees::sizes::{largest_entries, paths_of_directories};

use common::limits::PAGE_BYTES_MAX;
use common::{ChunkHandle, Code, Feature, FileId, Refusal, Rules};
use tree::packed::Number;

/// The latest state machine version that this build knows. `common::rules` says what each version is.
pub const RULES: u16 = Rules::LATEST.0;

pub type Answer<T> = Result<T, Refusal>;

pub const ROOT: FileId = FileId::ROOT;

impl Number for FileId {
    fn number(self) -> u64 {
        self.0
    }
    fn of(number: u64) -> FileId {
        FileId(number)
    }
}

impl Number for ChunkHandle {
    fn number(self) -> u64 {
        self.0
    }
    fn of(number: u64) -> ChunkHandle {
        ChunkHandle(number)
    }
}

/// Returns a refusal with this code unless the condition holds.
pub fn require(holds: bool, code: Code, about: impl std::fmt::Display) -> Answer<()> {
    if holds { Ok(()) } else { Err(Refusal::new(code, about)) }
}

/// Refuses `what` unless the state machine version in effect has the feature.
fn require_rules(rules: Rules, feature: Feature, what: &str) -> Answer<()> {
    require(rules.has(feature), Code::UnknownVersion, format_args!("not all masters know {what} yet"))
}

/// The entries that fit on a page: at most `limit`, and none that begins beyond `PAGE_BYTES_MAX`.
pub(crate) fn page<T>(all: impl Iterator<Item = T>, limit: usize, bytes: impl Fn(&T) -> usize) -> Vec<T> {
    /// Upper bound for the fields of fixed length in an entry.
    const ENTRY_BYTES: usize = 128;
    let mut taken = 0;
    let fits = |entry: &T| {
        let before = taken;
        taken += bytes(entry) + ENTRY_BYTES;
        before <= PAGE_BYTES_MAX
    };
    all.take(limit).take_while(fits).collect()
}
