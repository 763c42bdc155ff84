//! Space that is low or used up, and too few servers for a new chunk.

use super::findings::{Finding, Item, problem, problem_of};
use super::sick_stores::is_explained;
use super::{HealthCheck, LeaderView};
use common::limits::{MIN_REPLICAS, REPLICATION_DEFAULT};
use common::problem::ProblemCode;
use common::wire::client_master::{Policy, Space};
use common::wire::health::Severity;
use std::collections::BTreeSet;

/// Space is low if less than this part of it is free, in percent.
const SPACE_LOW_PERCENT: u128 = 15;

/// A shortage of servers that prevents placing any new chunk.
pub(super) struct ServerShortage {
    /// The minimum number of replicas of a new chunk.
    needed: u64,
    /// The number of servers that could take a replica.
    usable: u64,
    /// The placement label that the servers must match.
    label: String,
}

impl HealthCheck<'_> {
    /// The space for fully replicated files, and whether the cluster is too full even for a chunk with the
    /// minimum of replicas.
    pub(super) fn space_for_files(&self) -> (Space, bool) {
        let (policy, wanted) = self.state.contents().root_policy();
        let least = wanted.min(MIN_REPLICAS as u64);
        let space = self.stores.space_for(self.stores.replicas_for(&policy), &policy);
        (space, self.stores.space_for(least, &policy).free == 0)
    }

    /// The shortage of servers, if there are too few for any new chunk.
    pub(super) fn too_few_servers(&self) -> Option<ServerShortage> {
        let (policy, wanted) = self.state.contents().root_policy();
        let needed = wanted.min(MIN_REPLICAS as u64);
        let usable = self.stores.servers_for(&policy);
        (usable < needed).then(|| ServerShortage { needed, usable, label: policy.label.unwrap_or_default() })
    }

    /// Whether little space is left, or none, or no new chunk can be placed because there are too few
    /// servers.
    pub fn is_space_low(&self) -> bool {
        self.too_few_servers().is_some()
            || is_low_space(&self.space_for_files().0)
            || self.labels_low_on_space().next().is_some()
    }

    /// The policies for new or cold files whose label is low on space, each with that space. The root
    /// directory's label is left out.
    fn labels_low_on_space(&self) -> impl Iterator<Item = (Policy, Space)> {
        let labelled =
            self.tree.policies().iter().filter(|(at, own)| own.label.is_some() && self.tree.is_live(**at));
        let main_label = self.state.contents().root_policy().0.label;
        let cold =
            self.cold_policies.iter().filter(|(at, cold)| !cold.label.is_empty() && self.tree.is_live(**at));
        let cold =
            cold.map(|(at, cold)| Policy { label: Some(cold.label.clone()), ..self.tree.policy_of(*at) });
        let policies: BTreeSet<Policy> =
            labelled.map(|(directory, _)| self.tree.policy_of(*directory)).chain(cold).collect();
        let with_space = |policy: Policy| {
            let space = self.stores.space_for(self.stores.replicas_for(&policy), &policy);
            (policy, space)
        };
        let differs = move |policy: &Policy| {
            policy.label.as_deref().unwrap_or("") != main_label.as_deref().unwrap_or("")
        };
        policies.into_iter().filter(differs).map(with_space).filter(|(_, space)| is_low_space(space))
    }

    /// Directories whose label has little or no space left.
    pub(super) fn label_space_problem(&self, view: &LeaderView) -> Option<Finding> {
        let mut items = vec![];
        let mut is_full = false;
        for (policy, Space { free, total }) in self.labels_low_on_space() {
            let least = policy.replication.unwrap_or(REPLICATION_DEFAULT).min(MIN_REPLICAS as u8);
            // Cold files stay where they are if their label is full.
            let is_for_new_files = self.tree.policies().values().any(|own| own.label == policy.label);
            is_full |= is_for_new_files && self.stores.space_for(least.into(), &policy).free == 0;
            let label = policy.label.unwrap_or_default();
            let item = format!("label {label}: {} of {} MiB free", free >> 20, total >> 20);
            items.push((Item::from(item), view.low_space_ms.unwrap_or(0)));
        }

        let (code, severity, cost) = if is_full {
            (
                ProblemCode::SpaceFull,
                Severity::Critical,
                "No new chunk can be stored in directories with these labels. ",
            )
        } else {
            (ProblemCode::SpaceLow, Severity::Warning, "")
        };
        let remedy = "Start or add servers within the labels, delete files there, or change the label with `cairn admin policy`.";
        problem_of(code, severity, items, format!("{cost}{remedy}"))
    }
}

pub(super) fn is_low_space(space: &Space) -> bool {
    space.free == 0 || u128::from(space.free) * 100 < u128::from(space.total) * SPACE_LOW_PERCENT
}

pub(super) fn few_servers_problem(few: ServerShortage, view: &LeaderView) -> Option<Finding> {
    let ms = view.low_space_ms.unwrap_or(0);
    let ServerShortage { needed, usable, label } = few;
    let (racks, or_change) = if label.is_empty() {
        (String::new(), "")
    } else {
        (
            format!(" within the label {label}"),
            ", or change the label with `cairn admin policy / --label PREFIX`",
        )
    };
    let servers = if needed == 1 { "server" } else { "servers" };
    let found = format!("{usable} of {needed} {servers}{racks}");
    let has_running = view.down_ms.keys().any(|id| is_explained(*id, view));
    let bring_back = if has_running { "Bring the stores back into service," } else { "Start" };
    let remedy = format!(
        "No new chunk can be placed: that takes {needed} {servers}{racks}, up and not drained. {bring_back} or add servers{or_change}."
    );
    Some(problem(ProblemCode::ServersFew, Severity::Critical, 1, ms, vec![found], remedy))
}

pub(super) fn space_problem(space: &Space, is_full: bool, view: &LeaderView) -> Option<Finding> {
    if !is_low_space(space) {
        return None;
    }
    let (code, severity) = if is_full {
        (ProblemCode::SpaceFull, Severity::Critical)
    } else {
        (ProblemCode::SpaceLow, Severity::Warning)
    };
    let free = format!("{} of {} MiB free", space.free >> 20, space.total >> 20);
    let cost = match (is_full, space.free, space.total) {
        (true, _, 0) => "The stores are too small for any chunk. ",
        (true, ..) => "No new chunk can be stored. ",
        (false, 0, _) => "New chunks get fewer replicas than they want. ",
        _ => "",
    };
    let remedy = format!(
        "{cost}Add a server or a disk, delete files or snapshots, or empty the trash: `cairn admin empty-trash`."
    );
    Some(problem(code, severity, 1, view.low_space_ms.unwrap_or(0), vec![free], remedy))
}
