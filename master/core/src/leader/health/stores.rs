//! Stores that are down, slow, late with their scrub, or of another version than most.

use super::findings::{Finding, Item, problem_of};
use super::flapping::FlappingServers;
use super::sick_stores::is_explained;
use super::{HealthCheck, LeaderView, how_to_start, name_of_store, sole_id_or};
use common::StoreId;
use common::problem::ProblemCode;
use common::wire::health::Severity;
use std::collections::BTreeMap;

/// A store that is down for less than this many milliseconds may just be restarting, so its version still
/// counts.
const RESTART_GRACE_MS: u64 = 60_000;
/// Mixed versions are reported after this many milliseconds, by which an upgrade should be complete.
const MIXED_VERSIONS_MS: u64 = 24 * 3_600_000;
/// A scrub is late after one and a half periods, but at least this many milliseconds. A very short period
/// only asks for continuous scrubbing.
const SCRUB_LATE_MIN_MS: u64 = 7 * 24 * 3_600_000;

impl HealthCheck<'_> {
    /// Stores that are down or slow, except those that an administrator expects to be: in maintenance,
    /// declared lost, or fully drained.
    pub(super) fn store_problems(&self, view: &LeaderView) -> impl Iterator<Item = Finding> {
        let holds_chunks =
            |id: StoreId| self.chunks.sets().any(|(holders, _)| holders.stores().contains(&id));
        let is_expected = |id: StoreId| {
            self.stores.is_declared_lost(id)
                || self.stores.is_in_maintenance(id, view.now_ns)
                || self.stores.is_drained(id) && !holds_chunks(id)
        };

        let missed =
            view.down_ms.iter().filter(|(id, _)| !is_expected(**id) && !view.refusing_ms.contains_key(id));
        let has_failed_disk = self.has_failed_disk(view);
        let (explained, missed): (Vec<_>, Vec<_>) =
            missed.map(|(id, ms)| (*id, *ms)).partition(|(id, _)| is_explained(*id, view));
        let (failed, down): (Vec<_>, Vec<_>) = missed.into_iter().partition(|(id, _)| has_failed_disk(*id));
        let is_revoked =
            |id: StoreId| self.stores.get(&id).is_some_and(|store| self.is_revoked(store.server));
        let (revoked, down): (Vec<_>, Vec<_>) = down.into_iter().partition(|(id, _)| is_revoked(*id));

        let slow = view
            .suspected_ms
            .iter()
            .filter(|(id, _)| view.is_slow_for_long(**id) && !view.down_ms.contains_key(*id));
        // Each outage of a server makes its stores suspected, which says nothing about their disks.
        let flapping = FlappingServers::find(self.state, view);
        let slow = slow.filter(|(id, _)| !flapping.has_store(**id, self.state));
        let slow: Vec<_> = slow.map(|(id, ms)| (*id, *ms)).collect();

        let only_store = |stores: &[(StoreId, u64)]| sole_id_or(stores.iter().map(|(id, _)| *id), "STORE");
        let replace = format!(
            "The chunkserver's log names the cause, which can also be a missing mount or a lack of file descriptors. Check the disk with `dmesg` and `smartctl`, and replace it if it is broken. Its chunks get new replicas on other disks: after `cairn admin repair --wait`, `cairn admin forget {}` removes the store.",
            only_store(&failed)
        );
        let hosts =
            down.iter().filter_map(|(id, _)| Some(self.stores.get(id)?.register.addr.ip().to_string()));
        let start = format!(
            "{} Its log says why it ended. If its process is running, check whether it hangs or is cut off. If it will not return, `cairn admin repair --wait` waits for new replicas, and `cairn admin forget {}` then removes the store.",
            how_to_start("chunkserver", &hosts.collect(), self.stores, view),
            only_store(&down)
        );
        let forget = format!(
            "The certificate of this chunkserver was revoked, so it cannot start. `cairn admin repair --wait` waits for new replicas, and `cairn admin forget {}` then removes the store. To use the server again, let it join with a token from `cairn admin token`.",
            only_store(&revoked)
        );
        let check = format!(
            "Check the disk and the network of the server. If it stays slow, `cairn admin drain {}` moves its data away.",
            self.server_argument(slow.iter().map(|(id, _)| *id))
        );

        let problems = [
            problem_of(
                ProblemCode::DiskFailed,
                Severity::Warning,
                self.with_store_names(failed.into_iter()),
                replace,
            ),
            problem_of(
                ProblemCode::StoreDown,
                Severity::Warning,
                self.with_store_names(down.into_iter()),
                start,
            ),
            problem_of(
                ProblemCode::StoreDown,
                Severity::Warning,
                self.with_store_names(revoked.into_iter()),
                forget,
            ),
            problem_of(
                ProblemCode::DiskSlow,
                Severity::Warning,
                self.with_store_names(slow.into_iter()),
                check,
            ),
            flapping.problem(self.state, view),
        ];
        self.explained_outages(explained, view).into_iter().chain(problems.into_iter().flatten())
    }

    pub(super) fn late_scrubs(&self, view: &LeaderView) -> Option<Finding> {
        let limit = |period_ms: u64| (period_ms / 2).saturating_add(period_ms).max(SCRUB_LATE_MIN_MS);
        let late = view.scrubs.iter().filter(|(_, (ms, period_ms))| *ms >= limit(*period_ms));
        let items = self.with_store_names(late.map(|(id, (ms, _))| (*id, *ms)));
        let remedy = "These stores have not checked all their data in time. Look whether the disk is overloaded, or the chunkserver was down for long.";
        problem_of(ProblemCode::ScrubLate, Severity::Warning, items, remedy)
    }

    /// The stores in service, by chunkserver version. `down` says how long stores have been down. Restarting
    /// stores count, too, so that a restart does not hide an unfinished upgrade.
    fn stores_by_version(&self, down: &BTreeMap<StoreId, u64>) -> BTreeMap<&str, Vec<StoreId>> {
        let is_used = |id: &StoreId| down.get(id).is_none_or(|ms| *ms < RESTART_GRACE_MS);
        let mut versions: BTreeMap<&str, Vec<StoreId>> = BTreeMap::new();
        for (id, details) in self.stores.tables().details.iter().filter(|(id, _)| is_used(id)) {
            versions.entry(&details.version).or_default().push(*id);
        }
        versions
    }

    /// Whether the stores in service have different builds. `down` says for how many milliseconds each
    /// store that is not live has been down.
    pub fn has_mixed_versions(&self, down: &BTreeMap<StoreId, u64>) -> bool {
        self.stores_by_version(down).len() > 1
    }

    pub(super) fn mixed_versions(&self, view: &LeaderView) -> Option<Finding> {
        let ms = view.mixed_versions_ms.filter(|ms| *ms >= MIXED_VERSIONS_MS)?;
        let versions = self.stores_by_version(&view.down_ms);
        let (most, _) = versions.iter().max_by_key(|(_, stores)| stores.len())?;
        let others = versions.iter().filter(|(version, _)| *version != most);
        let item = |version: &str, id: StoreId| {
            (Item::from(format!("{}: {version}", name_of_store(self.stores, id))), ms)
        };
        let items = others.flat_map(|(version, ids)| ids.iter().map(move |id| item(version, *id))).collect();
        let remedy = format!("Most chunkservers have version {most}. Install one version on all servers.");
        problem_of(ProblemCode::VersionsMixed, Severity::Warning, items, remedy)
    }
}
