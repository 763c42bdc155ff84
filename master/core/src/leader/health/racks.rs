//! Finds the labels in use whose replicas have to share racks, because their racks are too few or too full.

use super::findings::problem;
use super::space::is_low_space;
use super::{Finding, HealthCheck, LeaderView, short_list};
use common::StoreId;
use common::limits::REPLICATION_DEFAULT;
use common::problem::ProblemCode;
use common::wire::health::Severity;
use std::collections::BTreeSet;

/// The items of a problem with these racks of a label.
fn rack_items<'a>(label: &str, racks: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    let racks: Vec<String> = racks.into_iter().map(String::from).collect();
    match label {
        "" => racks,
        _ if racks.is_empty() => vec![format!("label {label}")],
        _ => vec![format!("label {label}: {}", short_list(racks))],
    }
}

impl HealthCheck<'_> {
    fn racks_of(&self, label: &str, is_counted: impl Fn(StoreId) -> bool) -> BTreeSet<&str> {
        let counted =
            self.stores.all().filter(|(id, _)| is_counted(*id) && self.stores.is_in_label(*id, label));
        counted.map(|(_, store)| store.register.rack.as_str()).collect()
    }

    /// The racks in use within a label, if they are too few: drains or losses have left fewer than the
    /// replicas, or the label confines them to one rack of several. A cluster that never had enough racks is
    /// not reported.
    fn too_few_racks(&self, label: &str, wanted: usize) -> Option<BTreeSet<&str>> {
        let is_used = |id| !self.stores.is_declared_lost(id) && !self.stores.is_drained(id);
        let used = self.racks_of(label, is_used);
        let is_accepted = || {
            self.has_few_servers_on_purpose() && used.len() as u64 >= self.state.contents().servers_in_use()
        };
        let has_shrunk = used.len() < wanted.min(self.racks_of(label, |_| true).len()) && !is_accepted();
        let is_confined = used.len() == 1 && wanted > 1 && self.racks_of("", is_used).len() > 1;
        (has_shrunk || is_confined).then_some(used)
    }

    /// Whether replicas have to share racks, because the cluster or a label has too few.
    pub fn has_few_racks(&self) -> bool {
        self.few_racks_problem(&LeaderView::default()).is_some()
    }

    pub(super) fn few_racks_problem(&self, view: &LeaderView) -> Option<Finding> {
        let mut items: Vec<String> = vec![];
        let mut most_wanted = None;
        let mut has_label = false;
        for (label, policy) in self.state.contents().labels_in_use() {
            let wanted = policy.replication.unwrap_or(REPLICATION_DEFAULT);
            if let Some(racks) = self.too_few_racks(&label, wanted.into()) {
                items.extend(rack_items(&label, racks));
                most_wanted = most_wanted.max(Some(wanted));
                has_label |= !label.is_empty();
            }
        }

        let add = if has_label {
            "Add a store with the label in another rack, change the label with `cairn admin policy`"
        } else {
            "Add a server in another rack"
        };
        let remedy = format!(
            "Files want {} replicas, so replicas share racks, and one failure can hit several. {add}, or correct `rack` in the configurations.",
            most_wanted?
        );
        let count = items.len() as u64;
        let ms = view.few_racks_ms.unwrap_or(0);
        Some(problem(ProblemCode::RacksFew, Severity::Warning, count, ms, items, remedy))
    }

    /// Reports the labels whose servers have space for new chunks, but in too few racks.
    pub(super) fn full_racks(&self) -> Option<Finding> {
        // The free bytes across racks and across servers, of the label with the fewest.
        let mut items: Vec<String> = vec![];
        let mut least = None;
        for (label, policy) in self.state.contents().labels_in_use() {
            let replicas = self.stores.replicas_for(&policy);
            let Some(spread) = self.stores.space_across_racks(replicas, &policy).filter(is_low_space) else {
                continue;
            };
            let space = self.stores.space_for(replicas, &policy);
            if !is_low_space(&space) {
                // The bottleneck racks are those with no more free space than can be stored across racks.
                let racks = self.stores.space_of_racks(&policy).into_iter();
                let full = racks.filter(|(_, rack)| rack.free <= spread.free);
                items.extend(rack_items(&label, full.map(|(name, _)| name)));
                least = least.into_iter().chain([(spread.free, space.free)]).min();
            }
        }

        let (across_racks, across_servers) = least?;
        let when = if across_racks == 0 { "now" } else { "soon" };
        let mib = across_servers >> 20;
        let remedy = format!(
            "New chunks will {when} have several replicas in one rack, so the failure of that rack would make writes wait. In this way, {mib} MiB can still be stored. Add a server or a disk to the full racks, or delete files."
        );
        Some(problem(ProblemCode::RackFull, Severity::Warning, items.len().max(1) as u64, 0, items, remedy))
    }
}
