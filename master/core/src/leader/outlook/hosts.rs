//! Which masters and stores fail together. Servers with one IP address share a host. A master whose address is a name
//! belongs to the host that calls itself so.

use crate::Stores;
use crate::leader::health::{LeaderView, name_of_store, short_list};
use common::StoreId;
use common::wire::health::outlook::Absence;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

pub(crate) struct Host {
    /// What the machine calls itself. If another one does so too, or it is unknown, this is the address.
    pub name: String,
    /// The stores that are not declared lost, and the voting masters.
    pub parts: Absence,
}

/// The host in an address of the form `host:port`.
pub(crate) fn host_of(addr: &str) -> &str {
    addr.rsplit_once(':').map_or(addr, |(host, _)| host).trim_matches(['[', ']'])
}

fn short_name(host: &str) -> String {
    host.split('.').next().unwrap_or(host).to_ascii_lowercase()
}

pub(crate) fn of(stores: &Stores, view: &LeaderView) -> Vec<Host> {
    let mut by_addr = BTreeMap::<String, Host>::new();
    let new_host = || Host { name: String::new(), parts: Absence::default() };
    for (id, store) in stores.all().filter(|(id, _)| !stores.is_declared_lost(*id)) {
        let host = by_addr.entry(store.register.addr.ip().to_string()).or_insert_with(new_host);
        host.parts.stores.push(id);
        if let Some(details) = stores.details(id) {
            host.name.clone_from(&details.host);
        }
    }

    let mut addrs_by_name = BTreeMap::<String, Vec<String>>::new();
    for (addr, host) in &by_addr {
        addrs_by_name.entry(short_name(&host.name)).or_default().push(addr.clone());
    }
    let sole_addr =
        |name: &str| addrs_by_name.get(&short_name(name)).filter(|all| all.len() == 1).map(|all| &all[0]);
    for (id, master) in &view.masters {
        let named = host_of(&master.addr);
        let addr = named.parse::<IpAddr>().map(|ip| ip.to_string());
        let addr = addr.unwrap_or_else(|_| sole_addr(named).map_or(named, String::as_str).into());
        by_addr.entry(addr).or_insert_with(new_host).parts.masters.push(*id);
    }

    let named = |(addr, host): (String, Host)| {
        if !host.name.is_empty() && sole_addr(&host.name).is_some() {
            host
        } else {
            Host { name: addr, ..host }
        }
    };
    by_addr.into_iter().map(named).collect()
}

/// The stores of each disk. Those of one host on the same block device fail together.
pub(super) fn disks(stores: &Stores, hosts: &[Host]) -> Vec<(String, Absence)> {
    let mut disks = BTreeMap::<_, Vec<StoreId>>::new();
    for (at, host) in hosts.iter().enumerate() {
        for id in &host.parts.stores {
            let device =
                stores.details(*id).map(|details| &details.disk).filter(|disk| disk.starts_with("/dev/"));
            disks.entry((at, device.ok_or(*id))).or_default().push(*id);
        }
    }
    let part = |own: Vec<StoreId>| {
        (
            short_list(own.iter().map(|id| name_of_store(stores, *id))),
            Absence { stores: own, masters: vec![] },
        )
    };
    disks.into_values().map(part).collect()
}

/// The parts of each rack. A master is in a rack if all stores of its host are.
pub(super) fn racks(stores: &Stores, hosts: &[Host]) -> Vec<(String, Absence)> {
    let mut racks = BTreeMap::<&str, Absence>::new();
    for Absence { stores: own, masters } in hosts.iter().map(|host| &host.parts) {
        let rack_of = |id| stores[id].register.rack.as_str();
        own.iter().for_each(|id| racks.entry(rack_of(id)).or_default().stores.push(*id));
        if let [rack] = Vec::from_iter(own.iter().map(rack_of).collect::<BTreeSet<_>>())[..] {
            racks.entry(rack).or_default().masters.extend(masters);
        }
    }
    racks.into_iter().map(|(name, parts)| (name.into(), parts)).collect()
}
