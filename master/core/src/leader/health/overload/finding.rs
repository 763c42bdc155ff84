//! Puts overloads into words.

use super::{Consumer, Overload, Resource};
use crate::leader::health::{Finding, HealthCheck, Item, LeaderView, name_of_store, problem_of, short_list};
use common::problem::{ProblemCode, Subject};
use common::wire::health::Severity;
use std::collections::BTreeSet;

const LIMIT_REMEDY: &str = "`cairn admin client limit NAME --bytes RATE --requests N` slows a client down, and `cairn admin top --clients` shows the programs.";

/// This names the resource, since some callers may not see the items.
fn remedy_for(resource: Resource) -> &'static str {
    match resource {
        Resource::Leader => "The leader is full: give the masters more processor time, or limit a client.",
        Resource::Link => {
            "A link is full, or a host at its end lacks processor time: use faster links or more hosts, or limit a client."
        }
        Resource::Disk(_) => "A disk is full of work: add disks, or limit a client.",
    }
}

impl HealthCheck<'_> {
    /// Stores that are down by now are left out, since they have a problem of their own.
    pub(in crate::leader::health) fn overload_problem(&self, view: &LeaderView) -> Option<Finding> {
        let is_down = |resource| matches!(resource, Resource::Disk(id) if view.down_ms.contains_key(&id));
        let overloads = || view.overloads.iter().filter(|overload| !is_down(overload.resource));
        let items = overloads().map(|overload| (self.overload_item(overload), overload.age_ms)).collect();
        let mut remedies: Vec<&str> = overloads().map(|overload| remedy_for(overload.resource)).collect();
        remedies.dedup();
        remedies.push(LIMIT_REMEDY);
        problem_of(ProblemCode::Overloaded, Severity::Warning, items, remedies.join(" "))
    }

    fn overload_item(&self, overload: &Overload) -> Item {
        let (subject, name) = match overload.resource {
            Resource::Leader => (Subject::AllMasters, "the leader".into()),
            Resource::Link => {
                let stores = overload.stores.iter().filter_map(|id| self.stores.get(id));
                let servers: BTreeSet<_> = stores.map(|store| store.server).collect();
                (Subject::Network, format!("a link between clients and {}", short_list(servers)))
            }
            Resource::Disk(id) => {
                (Subject::Store(id), format!("the disk of {}", name_of_store(self.stores, id)))
            }
        };
        let share = |(Consumer { who, host }, percent): &(Consumer, u64)| {
            let name = who.map_or("clients without a certificate".into(), |who| self.access.name_of(who));
            format!("{name} at {host} with {percent} %")
        };
        let clients = match overload.heaviest.as_slice() {
            [] => String::new(),
            heaviest => format!(" (used most by {})", short_list(heaviest.iter().map(share))),
        };
        let seconds = overload.wait_ms as f64 / 1e3;
        Item::of(subject, format!("{name} is overloaded, with waits of {seconds:.1} s{clients}"))
    }
}
