//! Finds the masters and chunkservers of a host.

use crate::support::output::eprint_line;
use client::Client;
use common::Principal;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Where a master or a store runs.
struct Place {
    who: Principal,
    /// What the machine calls itself; empty if that is unknown.
    machine: String,
    /// The server's address without its port: a name or an IP address.
    addr_host: String,
    ips: BTreeSet<IpAddr>,
}

impl Place {
    fn is_named(&self, host: &str) -> bool {
        self.machine.eq_ignore_ascii_case(host)
            || self.addr_host.eq_ignore_ascii_case(host)
            || host.parse::<IpAddr>().is_ok_and(|ip| self.ips.contains(&ip))
    }
}

/// The servers of a host. A name such as `m2` means only that master, unless a chunkserver's host has it.
pub async fn servers_of(client: &Client, host: &str) -> anyhow::Result<BTreeSet<Principal>> {
    let mut places = places_of_stores(client).await?;
    if let Some(id) = host.strip_prefix('m').and_then(|id| id.parse().ok())
        && !places.iter().any(|place| place.is_named(host))
    {
        return Ok([Principal::Master(id)].into());
    }
    let masters = client.status().await?.masters;
    places.extend(join_all(masters.into_iter().map(|(id, addr, _)| place_of_master(client, id, addr))).await);
    let servers = select(&places, host);
    for place in places.iter().filter(|place| !servers.contains(&place.who)) {
        if is_unplaced_master(place, &places) {
            eprint_line(format_args!(
                "cairn: {} at {} does not tell the name of its machine. If it runs on this host, name it separately",
                place.who, place.addr_host
            ));
        }
    }
    Ok(servers)
}

/// Whether neither a name nor an address links a master to other servers. An earlier build tells no name.
fn is_unplaced_master(place: &Place, places: &[Place]) -> bool {
    matches!(place.who, Principal::Master(_))
        && place.machine.is_empty()
        && !place.ips.is_empty()
        && places.iter().all(|other| other.who == place.who || other.ips.is_disjoint(&place.ips))
}

async fn places_of_stores(client: &Client) -> client::Result<Vec<Place>> {
    let details: BTreeMap<_, _> = client.store_details().await?.into_iter().collect();
    let stores = client.stores().await?;
    let places = stores.iter().filter(|store| !store.given_up).map(|store| Place {
        who: Principal::Server(store.server),
        machine: details.get(&store.store).map(|details| details.host.clone()).unwrap_or_default(),
        addr_host: store.addr.ip().to_string(),
        ips: [store.addr.ip()].into(),
    });
    Ok(places.collect())
}

async fn place_of_master(client: &Client, id: u64, addr: String) -> Place {
    let ips = match common_net::resolver::resolve(&addr).await {
        Ok(found) => found.iter().map(|found| found.ip()).collect(),
        Err(error) => {
            eprint_line(format_args!(
                "cairn: cannot resolve {addr}, the address of m{id}: {error}. If it runs on this host, name it separately"
            ));
            BTreeSet::new()
        }
    };
    let machine = client.admin().host_of_master(&addr).await.unwrap_or_default();
    let addr_host = addr.rsplit_once(':').map_or(addr.as_str(), |(host, _)| host).to_owned();
    Place { who: Principal::Master(id), machine, addr_host, ips }
}

/// The servers that have this name or address, and those that share a host with them.
fn select(places: &[Place], host: &str) -> BTreeSet<Principal> {
    let mut servers = BTreeSet::new();
    for named in places.iter().filter(|place| place.is_named(host)) {
        servers.insert(named.who);
        servers
            .extend(places.iter().filter(|place| !place.ips.is_disjoint(&named.ips)).map(|place| place.who));

        // A master and a chunkserver may use different networks of one machine. But cloned machines and
        // network namespaces share their name, so it links only one server of each kind.
        let namesakes =
            places.iter().filter(|place| !place.machine.is_empty() && place.machine == named.machine);
        let namesakes: BTreeSet<Principal> = namesakes.map(|place| place.who).collect();
        let masters = namesakes.iter().filter(|who| matches!(who, Principal::Master(_))).count();
        if masters == 1 && namesakes.len() == 2 {
            servers.extend(namesakes);
        }
    }
    servers
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::ServerId;

    #[test]
    fn a_host_stands_for_all_its_servers_by_any_of_its_names() {
        let place = |who: Principal, machine: &str, ip: u8| Place {
            who,
            machine: machine.into(),
            addr_host: format!("h{ip}.example"),
            ips: [IpAddr::from([10, 0, 0, ip])].into(),
        };
        let [m1, m2, m3] = [1, 2, 3].map(Principal::Master);
        let [cs1, cs2, cs3, cs4] = [1, 2, 3, 4].map(|id| Principal::Server(ServerId(id)));
        let places = [
            place(m1, "", 1),
            place(cs1, "one", 1),
            place(m2, "two", 2),
            place(cs2, "two", 102),
            place(m3, "clone", 3),
            place(cs3, "clone", 3),
            place(cs4, "clone", 4),
        ];
        for host in ["ONE", "10.0.0.1", "h1.example"] {
            assert_eq!(select(&places, host), BTreeSet::from([m1, cs1]), "{host}");
        }
        assert_eq!(select(&places, "10.0.0.102"), BTreeSet::from([m2, cs2]));
        assert_eq!(select(&places, "10.0.0.3"), BTreeSet::from([m3, cs3]));
        assert_eq!(select(&places, "10.0.0.4"), BTreeSet::from([cs4]));
        assert!(select(&places, "other").is_empty());
    }
}
