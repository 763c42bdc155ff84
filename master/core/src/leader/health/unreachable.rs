//! The problem of stores that send heartbeats, but that clients cannot reach.

use super::{Finding, HealthCheck, Item, LeaderView, name_of_store, problem_of};
use crate::leader::UnreachableStore;
use common::problem::{ProblemCode, Subject};
use common::wire::health::Severity;

impl HealthCheck<'_> {
    /// Stores that are down by now are left out, since they have a problem of their own.
    pub(super) fn unreachable_stores(&self, view: &LeaderView) -> Option<Finding> {
        let item = |found: &UnreachableStore| {
            let store = self.stores.get(&found.store).filter(|_| !view.down_ms.contains_key(&found.store))?;
            let refused = match found.refused_moves {
                0 => String::new(),
                count => format!(" (refused moves of a primary: {count})"),
            };
            let text = format!(
                "{} cannot be reached at {} from {}{refused}",
                name_of_store(self.stores, found.store),
                store.register.addr,
                found.clients.join(", ")
            );
            Some((Item::of(Subject::Store(found.store), text), found.age_ms))
        };
        let items = view.unreachable_stores.iter().filter_map(item).collect();
        let remedy = "These stores send heartbeats, but do not answer these clients. Check the firewalls, the routes and the MTU between both hosts. Other replicas become the primaries meanwhile; where that is refused, the client waits. The warning ends ten minutes after the last report.";
        problem_of(ProblemCode::StoreUnreachable, Severity::Warning, items, remedy)
    }
}
