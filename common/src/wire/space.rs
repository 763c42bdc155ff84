//! Space accounting and storage tiers: reports and policies for administrators.

use super::client_master::{Mutation, Policy};
use super::erasure::ErasurePolicy;
use super::objects::BucketRef;
use super::objects::lifecycle::SetLifecycle;
use super::path::PathBytes;
use super::reply_types::{Quota, Usage};
use crate::{FileId, ServerId, StoreId};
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

/// Maximum number of settings in one `Mutation::SetPolicies`.
pub const POLICY_SETTINGS_MAX: usize = 4;

/// One of the settings of a directory that can be changed together.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum PolicySetting {
    /// Changes the fields that are set. With an empty policy, the directory inherits its parent's.
    NewFiles(Policy),
    /// With `None`, the directory inherits its parent's cold policy.
    Cold(Option<ColdPolicy>),
    /// With `None`, the directory inherits its parent's erasure policy.
    Erasure(Option<ErasurePolicy>),
    /// Removes the lifecycle rules.
    NoLifecycle,
}

impl PolicySetting {
    /// The change of only this setting, which defines its checks, its effect and its event.
    pub fn mutation(&self, path: &[u8]) -> Mutation {
        let path = path.to_vec();
        match self.clone() {
            PolicySetting::NewFiles(policy) => Mutation::SetPolicy { path, policy },
            PolicySetting::Cold(policy) => Mutation::SetColdPolicy { path, policy },
            PolicySetting::Erasure(policy) => Mutation::SetErasure { path, policy },
            PolicySetting::NoLifecycle => {
                let bucket = BucketRef { path, s3_key: None };
                Mutation::SetLifecycle(SetLifecycle { bucket, rules: vec![], trash: false })
            }
        }
    }
}

/// Maximum number of files in one `Mutation::AdoptPolicy`.
pub const ADOPTING_FILES_MAX: usize = 256;
/// One `Mutation::AdoptPolicy` changes at most this many chunks of each file.
pub const ADOPTED_CHUNKS_MAX: u32 = 64;

/// The fields of `MasterRequest::Survey`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PolicySurvey {
    /// The survey covers the files that have a name below this directory.
    pub directory: FileId,
    /// The masters answer as if `Mutation::SetPolicy` had given the directory this policy.
    pub proposed: Option<Policy>,
    /// The first inode of the page: 0, or `next` of the page before.
    pub from: FileId,
}

/// An answer to `MasterRequest::Survey`. All fields are about the inodes of this page.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct SurveyPage {
    /// The number of file names below the directory.
    pub names: u64,
    /// The files that `Mutation::AdoptPolicy` would change.
    pub files: Vec<FileId>,
    /// The space that these files would need in each label.
    pub growth: Vec<Growth>,
    /// `None` in the last page.
    pub next: Option<FileId>,
}

/// The new replicas that the stores of a label would get.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Growth {
    pub label: String,
    /// The length of all these replicas.
    pub needed_bytes: u64,
    pub servers: Vec<ServerRoom>,
}

/// The two limits on a server's share of a `Growth`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ServerRoom {
    pub server: ServerId,
    /// What the server's stores in the label can take before they are nearly full.
    pub free_bytes: u64,
    /// The length of the chunks that need a replica, and have none on these stores.
    pub eligible_bytes: u64,
}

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

/// Whether a policy's `label` allows a store in `rack` whose own label is `own`.
#[inline]
pub fn label_allows(label: &str, rack: &str, own: &str) -> bool {
    rack.starts_with(label) || own == label
}
