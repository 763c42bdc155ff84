//! Finds weaknesses that would make the next failure costly: the cluster is too small, a rack is full, or
//! servers have addresses that only their own machine reaches. An administrator can accept the size of a
//! small cluster.

use super::findings::problem;
use super::{Finding, HealthCheck, LeaderView, short_list};
use crate::ChunkStores;
use crate::leader::outlook::hosts::host_of;
use crate::state::storage::stores::AcceptedClusterSize;
use common::limits::MIN_REPLICAS;
use common::problem::ProblemCode;
use common::wire::health::Severity;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The last sentence of the remedies for a small cluster.
const ACCEPT_SIZE_HINT: &str =
    "If the cluster is small on purpose, `cairn admin accept-size` ends this warning.";

/// Whether a host is a loopback address. `None` for host names other than `localhost`.
pub(super) fn is_loopback(host: &str) -> Option<bool> {
    let ip = host.parse::<IpAddr>().ok();
    ip.map(|ip| ip.to_canonical().is_loopback()).or((host == "localhost").then_some(true))
}

impl HealthCheck<'_> {
    /// The problems that make the next failure cost more than a pause. Servers that are down count as present
    /// here, because they are problems of their own.
    pub fn cost_of_next_failure(&self, view: &LeaderView) -> Vec<Finding> {
        let all = [
            self.few_masters_problem(view),
            self.few_replicas_problem(),
            self.full_racks(),
            self.crowded_racks(),
            self.loopback_problem(view),
            self.merged_servers(),
        ];
        let with_age = |found: Finding| {
            let ms = view.next_failure_ms.get(&found.code).copied().unwrap_or(0);
            Finding { ms, ..found }
        };
        all.into_iter().flatten().map(with_age).collect()
    }

    /// Whether there are fewer servers than replicas, and an administrator has accepted that.
    pub(super) fn has_few_servers_on_purpose(&self) -> bool {
        self.state.contents().servers_in_use() < self.state.contents().highest_replication()
            && self.is_server_count_accepted()
    }

    fn is_server_count_accepted(&self) -> bool {
        let covers = |size: AcceptedClusterSize| {
            self.state.contents().servers_in_use() >= size.servers
                && self.state.contents().highest_replication() <= size.replicas
        };
        self.stores.tables().accepted_size.is_some_and(covers)
    }

    /// Reports if the failure of one master, or of one host with several, would leave no majority.
    fn few_masters_problem(&self, view: &LeaderView) -> Option<Finding> {
        let voters = view.masters.len();
        if voters == 0 || self.stores.tables().accepted_size.is_some_and(|size| voters as u64 >= size.voters)
        {
            return None;
        }

        let hosts: Vec<&str> = view.masters.values().map(|master| host_of(&master.addr)).collect();
        let on = |host: &str| hosts.iter().filter(|other| **other == host).count();
        let crowded = hosts.iter().copied().max_by_key(|host| on(host))?;
        // If all masters share one machine, the cluster is meant to survive only the end of a process.
        let shares_host = on(crowded) < voters && voters - on(crowded) <= voters / 2;
        let cost = match voters {
            1 => "Only this master votes. If it fails, the cluster stops, and if its disk is lost, so are all changes since the last backup. Add masters until there are three".into(),
            2 => "Only two masters vote, so the cluster stops if either fails. Add a third master".into(),
            _ if shares_host => format!(
                "The cluster stops if host {crowded} fails, because {} of {voters} masters run there. Add masters on other hosts",
                on(crowded)
            ),
            _ => return None,
        };

        let first = self
            .access
            .may_certify_masters()
            .err()
            .map_or(String::new(), |why| format!(" But {}.", why.about));
        let remedy = format!(
            "{cost}: `cairn admin token --master` prints the token with which they join.{first} {ACCEPT_SIZE_HINT}"
        );
        let items: Vec<String> =
            view.masters.iter().map(|(id, master)| format!("m{id} at {}", master.addr)).collect();
        Some(problem(ProblemCode::MastersFew, Severity::Warning, voters as u64, 0, items, remedy))
    }

    /// Chunks cannot get all their replicas, or writes would wait after the failure of one server. An
    /// administrator who asks for a single replica knows the cost.
    fn few_replicas_problem(&self) -> Option<Finding> {
        let servers = self.state.contents().servers_in_use();
        let wanted = self.state.contents().highest_replication();
        let least = MIN_REPLICAS as u64;
        let needed = if wanted < least { wanted } else { wanted.max(least + 1) };
        // With even fewer servers, `SERVERS_FEW` says that nothing can be stored.
        let can_store = servers >= self.state.contents().root_policy().1.min(least);
        if servers >= needed || !can_store || self.is_server_count_accepted() {
            return None;
        }

        let lack = if servers < wanted {
            format!("Files want {wanted} replicas, but each needs a server of its own. ")
        } else {
            String::new()
        };
        let cost = match servers {
            ..=1 => "If this server fails, no file can be read. ",
            _ if servers == least => "If one of these servers fails, writes wait until it returns. ",
            _ => "",
        };
        let remedy = format!(
            "{lack}{cost}Add a chunkserver: `cairn admin token` prints the token with which it joins. {ACCEPT_SIZE_HINT}"
        );
        let found = format!("{servers} of {needed} servers");
        Some(problem(ProblemCode::ReplicasFew, Severity::Warning, 1, 0, vec![found], remedy))
    }

    /// Reports racks that hold more strips of a chunk than its parity covers. That happens if a repair or
    /// drain found no other rack, or racks were renamed.
    fn crowded_racks(&self) -> Option<Finding> {
        let mut crowded = BTreeMap::<&str, u64>::new();
        for (holders, chunks) in self.chunks.sets() {
            let ChunkStores::Strips { stores, code } = holders else { continue };
            let kept = stores.iter().filter(|id| !self.stores.is_declared_lost(**id));
            let racks: Vec<&str> =
                kept.filter_map(|id| Some(self.stores.get(id)?.register.rack.as_str())).collect();
            // A chunk with all its strips in one rack is not reported. That only happens if the cluster, or
            // the chunk's label, has a single rack.
            let too_many = code.parity() + 1..racks.len();
            let is_crowded =
                |rack: &&&str| too_many.contains(&racks.iter().filter(|other| other == rack).count());
            if let Some(rack) = racks.iter().find(is_crowded) {
                *crowded.entry(rack).or_default() += chunks;
            }
        }
        let remedy = "Coded chunks have so many strips in these racks that they could not be read without one of them. \
            Start or add a server in another rack, and the strips move there.";
        let chunks = crowded.values().sum::<u64>();
        let racks = crowded.keys().map(|rack| rack.to_string()).collect::<Vec<_>>();
        (chunks > 0).then(|| problem(ProblemCode::RackCrowded, Severity::Warning, chunks, 0, racks, remedy))
    }

    /// Chunkservers that are in service at several IP addresses, since a host has started with a disk of another one.
    fn merged_servers(&self) -> Option<Finding> {
        let live = self.stores.values().filter(|store| store.session().is_some());
        let places =
            Vec::from_iter(BTreeSet::from_iter(live.map(|store| (store.server, store.register.addr.ip()))));
        let merged = places.chunk_by(|one, next| one.0 == next.0).filter(|own| own.len() > 1);
        let items = Vec::from_iter(
            merged.map(|own| format!("{} at {}", own[0].0, short_list(own.iter().map(|(_, ip)| ip)))),
        );
        let remedy = "Several hosts take themselves for one chunkserver, so together they get only one replica of a chunk. \
            On all but one, stop the chunkserver, delete credential.toml in its data directories, and let it join with a token \
            from `cairn admin token` (docs/replace.md).";
        let count = items.len() as u64;
        (count > 0).then(|| problem(ProblemCode::ServersMerged, Severity::Warning, count, 0, items, remedy))
    }

    /// Servers with a loopback address, in a cluster that other machines are meant to reach.
    fn loopback_problem(&self, view: &LeaderView) -> Option<Finding> {
        let stores = || self.stores.in_use().filter(|(_, store)| store.session().is_some());
        let of_stores =
            stores().map(|(_, store)| (store.server.to_string(), store.register.addr.to_string()));
        let of_masters = view.masters.iter().map(|(id, master)| (format!("m{id}"), master.addr.clone()));
        let all: BTreeSet<(String, String)> = of_stores.chain(of_masters).collect();
        let with = |wanted| all.iter().filter(move |(_, addr)| is_loopback(host_of(addr)) == Some(wanted));
        let machines: BTreeSet<_> = stores().map(|(_, store)| store.register.boot_id).collect();
        let severity = match (machines.len(), with(false).next()) {
            (2.., _) => Severity::Critical,
            (_, Some(_)) => Severity::Warning,
            _ => return None,
        };
        let items: Vec<String> = with(true).map(|(name, addr)| format!("{name} at {addr}")).collect();
        let servers: BTreeSet<&String> = with(true).map(|(name, _)| name).collect();
        let remedy = format!(
            "Other machines cannot reach a loopback address. On the hosts of {}, set `bind` (for a master, `listen`) to an address that they can reach, and restart the server.",
            short_list(servers)
        );
        let count = items.len() as u64;
        (count > 0).then(|| problem(ProblemCode::AddressLocal, severity, count, 0, items, remedy))
    }
}
