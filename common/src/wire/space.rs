//! Space accounting and storage tiers: reports and policies for administrators.

use super::path::PathBytes;
use super::reply_types::{Quota, Usage};
use crate::{FileId, StoreId};
use bincode::{Decode, Encode};

/// Space usage in bytes, by category. Each byte counts in the first category that applies. Holes and extended
/// attributes count; replication does not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Accounts {
    /// Puts in progress, and the parts of uploads.
    pub unfinished_puts: u64,
    /// Files with a name.
    pub files: u64,
    /// Deleted files that a client has reported as open.
    pub open_deleted: u64,
    /// The trash, and other deleted files whose data is still there.
    pub trash: u64,
    /// Data that only snapshots keep.
    pub snapshots: u64,
}

/// The accounts of a directory with a quota. They include those of the quotas below it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct QuotaAccounts {
    /// The directory.
    pub directory: FileId,
    /// The directory's current path.
    pub path: PathBytes,
    /// The directory's limits.
    pub quota: Quota,
    /// `snapshots` covers the snapshots of this directory and below, and is 0 for a limited client.
    pub accounts: Accounts,
}

/// An answer to `MasterRequest::Accounts`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct AccountsPage {
    /// The whole cluster. Only the first page has it, and limited clients do not get it.
    pub cluster: Option<Accounts>,
    /// Empty after the last page.
    pub quotas: Vec<QuotaAccounts>,
}

/// An answer to `MasterRequest::Largest`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SizedEntry {
    pub name: Vec<u8>,
    pub is_directory: bool,
    /// The entry's size, including everything below it.
    pub usage: Usage,
}

/// Maximum number of files in one `Mutation::AdoptPolicy`.
pub const ADOPTING_FILES_MAX: usize = 256;
/// One `Mutation::AdoptPolicy` changes at most this many chunks of each file.
pub const ADOPTED_CHUNKS_MAX: u32 = 64;

/// Where the files below a directory go when their data has not changed for some time.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ColdPolicy {
    /// The label of the stores for cold files. An empty label overrides any inherited policy, and files stay
    /// where they are.
    pub label: String,
    /// How long a file's data must be unchanged, in milliseconds.
    pub unchanged_ms: u64,
}

/// The cold policy of a path, and the labels of stores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TierReport {
    /// The policy of the path, which it may inherit. Its label can be empty.
    pub cold_policy: Option<ColdPolicy>,
    /// The stores that have a label of their own.
    pub labels: Vec<(StoreId, String)>,
}
