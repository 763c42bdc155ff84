//! Lifecycle rules, by which the masters delete old objects and unfinished uploads of a bucket.

use super::BucketRef;
use bincode::{Decode, Encode};

pub const LIFECYCLE_RULES_MAX: usize = 1000;
/// Maximum size of the encoded rules of one bucket.
pub const LIFECYCLE_BYTES_MAX: usize = 48 * 1024;
pub const SECONDS_PER_DAY: i64 = 24 * 3600;
const NS_PER_S: i64 = 1_000_000_000;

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

impl LifecycleRule {
    /// Whether an object has expired at `wall_ns`, provided that the rule is enabled and the object has its tags.
    pub fn expires(&self, key: &[u8], length: u64, mtime_ns: i64, wall_ns: i64) -> bool {
        let is_due = match self.expiration {
            Some(Expiration::AfterDays(days)) => are_days_over(days, mtime_ns, wall_ns),
            Some(Expiration::From(second)) => wall_ns / NS_PER_S >= second,
            Some(Expiration::DeleteMarkers(_)) | None => false,
        };
        is_due
            && self.covers(key)
            && self.filter.longer_than.is_none_or(|bound| length > bound)
            && self.filter.shorter_than.is_none_or(|bound| length < bound)
    }

    /// Whether an upload has expired at `wall_ns`, provided that the rule is enabled.
    pub fn ends_upload(&self, key: &[u8], begun_ns: i64, wall_ns: i64) -> bool {
        self.covers(key) && self.upload_days.is_some_and(|days| are_days_over(days, begun_ns, wall_ns))
    }

    fn covers(&self, key: &[u8]) -> bool {
        self.filter.prefix.as_ref().is_none_or(|prefix| key.starts_with(prefix.as_bytes()))
    }
}

/// Whether `since_ns` was more than so many days ago at the last midnight (UTC) before `wall_ns`.
fn are_days_over(days: u32, since_ns: i64, wall_ns: i64) -> bool {
    let day = |ns: i64| ns.div_euclid(SECONDS_PER_DAY * NS_PER_S);
    day(wall_ns) > day(since_ns) + i64::from(days)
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

/// How a client of S3 has written its rules. Tools such as Terraform wait until they read the same again.
/// Nothing here changes what expires.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct LifecycleForm {
    /// Whether the least size of objects for transitions is to depend on the storage class.
    pub varies_by_storage_class: bool,
    /// The form of each rule. Rules beyond the end of this list have the default form.
    pub rules: Vec<RuleForm>,
}

/// How a rule differs from its usual XML.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct RuleForm {
    /// Whether the filter has an `And`. With `None`, it has one if there are several conditions.
    pub has_and: Option<bool>,
    /// A bit for each tag, from the lowest on, that is set if its empty value was left out.
    pub tags_without_value: u16,
    /// Whether the expiration says that delete markers stay, beside its days or its date.
    pub keeps_markers: bool,
    pub has_empty_expiration: bool,
}
