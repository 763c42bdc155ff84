//! Finds quotas that are nearly used up.

use super::{Finding, Item, LeaderView, problem};
use crate::Metadata;
use common::FileId;
use common::problem::{ProblemCode, Subject};
use common::units::format_bytes;
use common::wire::client_master::Quota;
use common::wire::health::{PROBLEM_ITEMS_MAX, Severity};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A quota is nearly used up from this share on, in percent.
const WARN_USED_PERCENT: u128 = 90;

/// For the fuller of a quota's two limits: the percentage used, the limit, and whether it counts bytes. A
/// limit of 0 is meant to stop writes, and is ignored.
fn use_of_quota(state: &Metadata, directory: FileId, quota: &Quota) -> Option<(u128, u64, bool)> {
    let counted = state.namespace().quota_usage(state.step(), directory);
    let share = |used: u128, max: Option<u64>, is_bytes| {
        max.filter(|max| *max > 0).map(|max| (used.saturating_mul(100) / u128::from(max), max, is_bytes))
    };
    share(counted.bytes, quota.bytes, true).max(share(counted.entries.into(), quota.entries, false))
}

pub(super) fn low_quotas(state: &Metadata, view: &LeaderView) -> Option<Finding> {
    let namespace = state.namespace();
    let used =
        namespace.quotas().iter().filter_map(|(id, quota)| Some((*id, use_of_quota(state, *id, quota)?)));
    let mut low: Vec<_> = used
        .filter(|(id, (percent, ..))| *percent >= WARN_USED_PERCENT && namespace.tree().is_live(*id))
        .collect();
    if low.is_empty() {
        return None;
    }

    let count = low.len() as u64;
    common::cold::sort_by_key(&mut low, |(_, (percent, ..))| Reverse(*percent));
    low.truncate(PROBLEM_ITEMS_MAX);

    let directories: Vec<FileId> = low.iter().map(|(id, _)| *id).collect();
    let paths: BTreeMap<FileId, Vec<u8>> = namespace.tree().paths_of(&directories).collect();
    let items = low.iter().filter_map(|(id, (percent, max, is_bytes))| {
        let max = if *is_bytes { format_bytes(*max) } else { format!("{max} entries") };
        let path = String::from_utf8_lossy(paths.get(id)?);
        let text = format!("{path} ({id}): {percent} % of the quota of {max} is used");
        Some(Item::of(Subject::Directory(*id), text))
    });

    let ms = state
        .journal()
        .events()
        .problem_since(ProblemCode::QuotaLow)
        .map_or(0, |since_ns| view.now_ns.saturating_sub(since_ns) / 1_000_000);
    let remedy = "Programs get errors when a quota is used up. Delete files there, or raise it with `cairn admin quota DIRECTORY`.";
    Some(problem(ProblemCode::QuotaLow, Severity::Warning, count, ms, Vec::from_iter(items), remedy))
}
