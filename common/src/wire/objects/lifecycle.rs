//! Lifecycle rules, by which the masters delete old objects and unfinished uploads of a bucket.

use super::BucketRef;
use bincode::{Decode, Encode};

pub const LIFECYCLE_RULES_MAX: usize = 1000;
/// Maximum size of the encoded rules of one bucket.
pub const LIFECYCLE_BYTES_MAX: usize = 48 * 1024;
pub const SECONDS_PER_DAY: i64 = 24 * 3600;

/// Replaces the rules of a bucket. The sender and its S3 key must have the right to delete in all of it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SetLifecycle {
    pub bucket: BucketRef,
    /// An empty list removes the rules.
    pub rules: Vec<LifecycleRule>,
    /// Whether expired objects go into the trash.
    pub trash: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LifecycleRule {
    pub id: String,
    pub is_enabled: bool,
    pub filter: ObjectFilter,
    /// Whether the client has written the prefix without a filter around it. It expects the same form back.
    pub has_bare_prefix: bool,
    pub expiration: Option<Expiration>,
    /// An unfinished upload ends this many days after it has begun. Only the prefix of the filter applies.
    pub upload_days: Option<u32>,
}

/// Selects the objects that meet all of these conditions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ObjectFilter {
    pub prefix: Option<String>,
    /// Keys and values.
    pub tags: Vec<(String, String)>,
    /// An exclusive bound, in bytes, like the next one.
    pub longer_than: Option<u64>,
    pub shorter_than: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Expiration {
    /// An object expires at the first midnight (UTC) at which its modification time is this many days ago.
    AfterDays(u32),
    /// From this time on, in seconds since 1970, all objects are expired.
    From(i64),
    /// Whether delete markers expire. It has no effect, since only buckets with versions have any.
    DeleteMarkers(bool),
}
