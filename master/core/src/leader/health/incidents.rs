//! Finds the failures behind the problems, so that a dead host or disk is one incident with one remedy.
//!
//! A problem belongs to an incident only if that explains all of it. Problems that put data at risk never do, since
//! their own remedies come first.

use super::installation::Installation;
use super::sick_stores::is_explained;
use super::{Finding, HealthCheck, Item, LeaderView, name_of_store, short_list, sole_id_or};
use crate::leader::outlook::hosts::{self, Host};
use common::problem::{ProblemCode, Subject};
use common::wire::health::Incident;
use common::{Principal, ServerId, StoreId};
use std::collections::BTreeSet;

/// The leader can notice an effect this many milliseconds before its cause.
const NOTICED_EARLIER_MS_MAX: u64 = 10_000;

/// The hosts that are down, or the disks that have failed.
struct Cause {
    code: ProblemCode,
    title: String,
    remedy: String,
    stores: BTreeSet<StoreId>,
    masters: BTreeSet<u64>,
}

impl Cause {
    fn has_symptom(&self, problem: &Finding) -> bool {
        let is_own = |item: &Item| match item.subject {
            Some(Subject::Store(id)) => self.stores.contains(&id),
            Some(Subject::Server(Principal::Master(id))) => self.masters.contains(&id),
            _ => false,
        };
        problem.code.is_symptom_of(self.code)
            && problem.items.iter().all(is_own)
            // A long list is cut off.
            && problem.count as usize <= self.stores.len().max(self.masters.len())
    }

    fn has_consequence(&self, problem: &Finding, view: &LeaderView) -> bool {
        let age_ms = self.stores.iter().filter_map(|id| view.down_ms.get(id)).max();
        problem.code.follows_loss_of_store()
            && age_ms.is_some_and(|ms| problem.ms <= ms + NOTICED_EARLIER_MS_MAX)
    }
}

impl HealthCheck<'_> {
    /// The incidents that explain some of these problems, and an item for each host that is down.
    pub(super) fn incidents(&self, problems: &[Finding], view: &LeaderView) -> (Vec<Incident>, Vec<Item>) {
        let is_failure = |problem: &Finding| {
            matches!(problem.code, ProblemCode::StoreDown | ProblemCode::MasterDown | ProblemCode::DiskFailed)
        };
        if !problems.iter().any(is_failure) {
            return Default::default();
        }

        let hosts = hosts::of(self.stores, view);
        let has_failed_disk = self.has_failed_disk(view);
        let is_missed = |id: &StoreId| {
            view.down_ms.contains_key(id)
                && !view.refusing_ms.contains_key(id)
                && !is_explained(*id, view)
                && !self.stores.is_in_maintenance(*id, view.now_ns)
                && !self.is_revoked(self.stores[id].server)
        };
        let is_down = |host: &&Host| {
            let stores = &host.parts.stores;
            stores.iter().all(is_missed)
                && (stores.is_empty()
                    || stores.iter().any(|id| !has_failed_disk(*id) && !self.stores.is_drained(*id)))
                && host.parts.masters.iter().all(|id| view.masters[id].silent_ms.is_some())
        };
        let down: Vec<&Host> = hosts.iter().filter(is_down).collect();
        let mut disks =
            Vec::from_iter(hosts.iter().flat_map(|host| host.parts.stores.iter().map(move |id| (host, *id))));
        disks.retain(|(host, id)| is_missed(id) && has_failed_disk(*id) && !is_down(host));

        let mut free: BTreeSet<u32> = (0..problems.len() as u32).collect();
        let mut incidents = vec![];
        for cause in [self.dead_hosts(&down, view), self.failed_disks(&disks, view)].into_iter().flatten() {
            let mut own =
                Vec::from_iter(free.extract_if(.., |at| cause.has_symptom(&problems[*at as usize])));
            if !own.is_empty() {
                own.extend(free.extract_if(.., |at| cause.has_consequence(&problems[*at as usize], view)));
                incidents.push(Incident { title: cause.title, problems: own, remedy: cause.remedy });
            }
        }

        let item = |host: &&Host| {
            let server = self.servers_of(&[host]).into_iter().map(Principal::Server);
            let first = server.chain(host.parts.masters.iter().copied().map(Principal::Master)).next()?;
            Some(Item::of(Subject::Server(first), self.title_of(&[host])))
        };
        (incidents, down.iter().filter_map(item).collect())
    }

    fn servers_of(&self, hosts: &[&Host]) -> BTreeSet<ServerId> {
        hosts.iter().flat_map(|host| &host.parts.stores).map(|id| self.stores[id].server).collect()
    }

    /// The silence of a host's only server may also be the end of that process.
    fn title_of(&self, hosts: &[&Host]) -> String {
        let names = short_list(hosts.iter().map(|host| &host.name));
        let [host] = hosts else { return format!("{names} are down") };
        match (self.servers_of(hosts).len(), host.parts.masters.len()) {
            (1, 0) => format!("{names} is down, or its chunkserver has ended"),
            (0, 1) => format!("{names} is down, or its master has ended"),
            _ => format!("{names} is down"),
        }
    }

    fn dead_hosts(&self, hosts: &[&Host], view: &LeaderView) -> Option<Cause> {
        hosts.first()?;
        let servers = self.servers_of(hosts);
        let masters: BTreeSet<u64> =
            hosts.iter().flat_map(|host| host.parts.masters.iter().copied()).collect();
        let kinds =
            [(!masters.is_empty()).then_some("master"), (!servers.is_empty()).then_some("chunkserver")];
        let start =
            view.installation.how_to_start(&Vec::from_iter(kinds.into_iter().flatten()), "there", true);

        let server = sole_id_or(&servers, "SERVER");
        let steps = [
            (!masters.is_empty())
                .then(|| format!("`cairn admin master remove {}`", sole_id_or(&masters, "ID"))),
            (!servers.is_empty()).then(|| format!("`cairn admin certs revoke {server}`")),
        ];
        let remove = Vec::from_iter(steps.into_iter().flatten()).join(" and ");
        let token = if masters.is_empty() { "cairn admin token" } else { "cairn admin token --master" };
        let forget = match servers.len() {
            0 => String::new(),
            _ => format!(
                " After `cairn admin repair --wait`, `cairn admin forget {server}` removes the old stores."
            ),
        };
        let remedy = match view.installation {
            Installation::Kubernetes => format!("{start} Stop no other server meanwhile."),
            _ => format!(
                "Stop no other server. Check the power and the network of the machine. If it runs: {} If it is lost for \
                 good, type {remove}, and let a new one join with `{token}` (docs/replace.md).{forget}",
                lowercased(&start)
            ),
        };
        let stores = hosts.iter().flat_map(|host| host.parts.stores.iter().copied()).collect();
        Some(Cause { code: ProblemCode::HostDown, title: self.title_of(hosts), remedy, stores, masters })
    }

    fn failed_disks(&self, disks: &[(&Host, StoreId)], view: &LeaderView) -> Option<Cause> {
        let stores: BTreeSet<StoreId> = disks.iter().map(|(_, id)| *id).collect();
        let (title, dir) = match disks {
            [] => return None,
            [(host, id)] => (
                format!("A disk of {} has failed", host.name),
                self.stores.details(*id).map_or("", |details| &details.dir),
            ),
            _ => {
                let names = short_list(stores.iter().map(|id| name_of_store(self.stores, *id)));
                (format!("{} disks have failed: {names}", stores.len()), "")
            }
        };
        let remedy = format!(
            "The chunkserver's log, `dmesg` and `smartctl` name the cause. If only a cable or a mount is at fault, mount the \
             disk again. Otherwise mount a new one in its place, and type {} there; the chunkserver then uses it \
             (docs/replace.md). After `cairn admin repair --wait`, `cairn admin forget {}` removes the old store.",
            view.installation.how_to_make(dir),
            sole_id_or(&stores, "STORE")
        );
        Some(Cause { code: ProblemCode::DiskFailed, title, remedy, stores, masters: BTreeSet::new() })
    }
}

fn lowercased(text: &str) -> String {
    let (first, rest) = text.split_at(text.len().min(1));
    first.to_ascii_lowercase() + rest
}
