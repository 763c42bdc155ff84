//! Finds quotas that are used up, or nearly so.

use super::{Finding, Item, LeaderView};
use crate::Metadata;
use common::FileId;
use common::problem::{ProblemCode, Subject};
use common::units::{format_bytes, printable};
use common::wire::client_master::Quota;
use common::wire::health::Severity;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A quota is nearly used up from this share on, in percent.
const WARN_USED_PERCENT: u128 = 90;
/// A quota counts as full for this long after a refusal, in milliseconds. An event takes two reports in a
/// row, which can be five seconds apart.
const FULL_AFTER_REFUSAL_MS: u64 = 15_000;
/// At most this many quotas at a time have events and metrics of their own.
pub const WATCHED_QUOTAS_MAX: usize = 100;

/// How much of a quota is used.
#[derive(Clone, Copy, Debug)]
pub struct QuotaUse {
    pub directory: FileId,
    pub limits: Quota,
    pub bytes: u128,
    pub entries: u64,
    /// The refused changes that this master has counted.
    pub refusals: u64,
    has_just_refused: bool,
}

impl QuotaUse {
    /// The quotas of all directories that are not deleted: first those that have just refused a change, and
    /// then the fullest. `now_ns` is the log's time.
    pub fn of_all(state: &Metadata, now_ns: u64) -> Vec<QuotaUse> {
        let namespace = state.namespace();
        let now_ns = now_ns.max(state.clock_ns());
        let live = namespace.quotas().limits().iter().filter(|(id, _)| namespace.tree().is_live(**id));
        let mut all = Vec::from_iter(live.map(|(id, limits)| {
            let used = namespace.quotas().usage(state.step(), *id);
            let refused = namespace.quota_refusals().of(*id);
            let age_ms = refused.map(|refused| now_ns.saturating_sub(refused.last_ns) / 1_000_000);
            let stops_writes = limits.bytes == Some(0) || limits.entries == Some(0);
            QuotaUse {
                directory: *id,
                limits: *limits,
                bytes: used.bytes,
                entries: used.entries,
                refusals: refused.map_or(0, |refused| refused.count),
                has_just_refused: !stops_writes && age_ms.is_some_and(|ms| ms < FULL_AFTER_REFUSAL_MS),
            }
        }));
        common::cold::sort_by_key(&mut all, |quota| Reverse((quota.has_just_refused, quota.percent())));
        all
    }

    /// Whether the quota is used up, or has just refused a change, which a large file causes at any level.
    pub fn is_full(&self) -> bool {
        self.has_just_refused || self.percent() >= 100
    }

    /// Whether little of the quota is left, or nothing.
    pub fn is_low(&self) -> bool {
        self.percent() >= WARN_USED_PERCENT
    }

    fn percent(&self) -> u128 {
        self.fuller_limit().map_or(0, |(percent, ..)| percent)
    }

    /// For the fuller of the two limits: the percentage used, the limit, and whether it counts bytes. A limit
    /// of 0 is meant to stop writes, and is ignored.
    fn fuller_limit(&self) -> Option<(u128, u64, bool)> {
        let share = |used: u128, max: Option<u64>, is_bytes| {
            max.filter(|max| *max > 0).map(|max| (used.saturating_mul(100) / u128::from(max), max, is_bytes))
        };
        share(self.bytes, self.limits.bytes, true).max(share(self.entries.into(), self.limits.entries, false))
    }

    fn item(&self, code: ProblemCode, path: &[u8]) -> Option<Item> {
        let (percent, max, is_bytes) = self.fuller_limit()?;
        let max = if is_bytes { format_bytes(max) } else { format!("{max} entries") };
        let what = match (code == ProblemCode::QuotaFull, self.has_just_refused) {
            (false, _) => format!("{percent} % of the quota of {max} is used"),
            (true, false) => format!("the quota of {max} is used up"),
            (true, true) => format!("its quota has refused writes, and {percent} % of {max} is used"),
        };
        let text = format!("{} ({}): {what}", printable(path), self.directory);
        Some(Item::of(Subject::Directory(self.directory), text))
    }
}

/// A quota that is used up has both problems, so that an alert on the warning does not end just then.
pub(super) fn quota_problems(state: &Metadata, view: &LeaderView) -> Vec<Finding> {
    let all = QuotaUse::of_all(state, view.now_ns);
    let finding = |code: ProblemCode, is_affected: fn(&QuotaUse) -> bool, consequence: &str| {
        let mut affected: Vec<QuotaUse> = all.iter().copied().filter(is_affected).collect();
        let count = affected.len() as u64;
        if count == 0 {
            return None;
        }

        affected.truncate(WATCHED_QUOTAS_MAX);
        let directories: Vec<FileId> = affected.iter().map(|quota| quota.directory).collect();
        let paths: BTreeMap<FileId, Vec<u8>> = state.namespace().tree().paths_of(&directories).collect();
        let items =
            affected.iter().filter_map(|quota| quota.item(code, paths.get(&quota.directory)?)).collect();

        let since_ns = state.journal().events().problem_since(code);
        let ms = since_ns.map_or(0, |since_ns| view.now_ns.saturating_sub(since_ns) / 1_000_000);
        let remedy =
            format!("{consequence} Delete files there, or raise it with `cairn admin quota DIRECTORY`.");
        Some(Finding { code, severity: Severity::Warning, items, count, ms, remedy })
    };

    let full = finding(ProblemCode::QuotaFull, QuotaUse::is_full, "Writes that exceed the quota fail.");
    let low =
        finding(ProblemCode::QuotaLow, QuotaUse::is_low, "Programs get errors when a quota is used up.");
    full.into_iter().chain(low).collect()
}
