//! Decides what a name on the command line means, for all commands, and on which host a part of the cluster is.
//!
//! Hosts are often called `cs02` or `m1`, but the masters number servers in the order in which they join. A name
//! that fits two different things is refused, since the wrong machine would be emptied or stopped.

use crate::args::{Part, TypedName};
use crate::support::output::{eprint_line, printable};
use anyhow::{bail, ensure};
use client::Client;
use common::{Principal, ServerId, StoreId};
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Where a master or a store runs.
struct Place {
    who: Principal,
    store: Option<StoreId>,
    is_declared_lost: bool,
    /// What the machine calls itself; empty if that is unknown.
    machine: String,
    /// The server's address without its port: a name or an IP address.
    addr_host: String,
    /// Empty if the address cannot be resolved.
    ips: BTreeSet<IpAddr>,
}

impl Place {
    fn is_named(&self, host: &str) -> bool {
        // A name that would otherwise pass for a number also fits without its domain.
        let fits = |name: &str| {
            name.eq_ignore_ascii_case(host)
                || Part::parse(host).is_some() && without_domain(name).eq_ignore_ascii_case(host)
        };
        fits(&self.machine)
            || fits(&self.addr_host)
            || host.parse::<IpAddr>().is_ok_and(|ip| self.ips.contains(&ip))
    }

    fn has(&self, part: Part) -> bool {
        part == Part::Member(self.who) || self.store.map(Part::Store) == Some(part)
    }
}

fn without_domain(host: &str) -> &str {
    host.split('.').next().unwrap_or(host)
}

/// The places of a cluster's stores, and perhaps of its masters.
pub struct Hosts {
    places: Vec<Place>,
    /// Places that a number can mean, but not the name of a host.
    former: Vec<Place>,
}

impl Hosts {
    pub async fn of_stores(client: &Client) -> client::Result<Hosts> {
        let details: BTreeMap<_, _> = client.admin().store_details().await?.into_iter().collect();
        let stores = client.admin().stores().await?;
        let places = stores.iter().map(|store| Place {
            who: Principal::Server(store.server),
            store: Some(store.store),
            is_declared_lost: store.given_up,
            machine: details.get(&store.store).map(|details| details.host.clone()).unwrap_or_default(),
            addr_host: store.addr.ip().to_string(),
            ips: [store.addr.ip()].into(),
        });
        Ok(Hosts { places: places.collect(), former: vec![] })
    }

    /// Also asks each master for the name of its machine.
    pub async fn of_all(client: &Client) -> client::Result<Hosts> {
        let mut hosts = Hosts::of_stores(client).await?;
        let masters = client.admin().status().await?.masters;
        hosts.places.extend(
            join_all(masters.into_iter().map(|(id, addr, _)| place_of_master(client, id, addr))).await,
        );
        Ok(hosts)
    }

    /// Leaves out the stores that are declared lost, so that their host's name means their successor.
    pub fn in_use(mut self) -> Hosts {
        self.former.extend(self.places.extract_if(.., |place| place.is_declared_lost));
        self
    }

    /// The name of a part's machine, or else its address.
    pub fn host_of(&self, part: Part) -> Option<String> {
        let place = self.places.iter().chain(&self.former).find(|place| place.has(part))?;
        let name = if place.machine.is_empty() { &place.addr_host } else { &place.machine };
        Some(printable(name.as_bytes()))
    }

    /// The words that follow a part in a verdict: ` on node2`. Empty if the part is unknown.
    pub fn on_host(&self, part: Part) -> String {
        self.host_of(part).map(|host| format!(" on {host}")).unwrap_or_default()
    }

    /// The host that a name means, if the cluster has it.
    ///
    /// # Errors
    /// The name also fits a store, or a server that is not on that host.
    fn named_host<'a>(&self, name: &'a TypedName) -> anyhow::Result<Option<&'a str>> {
        let Some(host) = name.host.as_deref() else { return Ok(None) };
        let is_known = self.places.iter().any(|place| place.is_named(host));
        let Some((part, own_host)) = name.part.and_then(|part| Some((part, self.host_of(part)?))) else {
            return Ok(is_known.then_some(host));
        };
        let is_there = matches!(part, Part::Member(who) if select(&self.places, host).contains(&who));
        // A master that is down tells no name. But if m2 runs on the host m3, there will be a host m2, too.
        let is_likely = matches!(part, Part::Member(Principal::Master(_)))
            && Part::parse(without_domain(&own_host))
                .is_some_and(|other| other.kind() == part.kind() && other != part);
        let servers = Vec::from_iter(select(&self.places, host).iter().map(Principal::to_string));
        let with =
            if servers.is_empty() { String::new() } else { format!(", which has {}", servers.join(" and ")) };
        let word = part.kind().word;
        let typed = printable(host.as_bytes());
        ensure!(
            is_there || !is_known && !is_likely,
            "{typed} can mean a host or a {word}: write host:{typed} for the host{with}, or {word}:{part} for {part} on {own_host}"
        );
        Ok(is_known.then_some(host))
    }

    /// The store or chunkserver that a name means. A host stands for its only chunkserver.
    pub fn store_or_server(&self, name: &TypedName) -> anyhow::Result<Part> {
        let Some(host) = self.named_host(name)? else {
            let typed = printable(name.host.as_deref().unwrap_or_default().as_bytes());
            let Some(part) = name.part else {
                bail!(
                    "{typed}: no chunkserver has this name or host; `cairn admin servers` lists them, such as cs2"
                )
            };
            return Ok(part);
        };
        let there = self.places.iter().filter(|place| place.store.is_some() && place.is_named(host));
        let servers = Vec::from_iter(there.map(|place| place.who).collect::<BTreeSet<_>>());
        if let Some(part) = name.part.filter(|part| servers.iter().any(|who| *part == Part::Member(*who))) {
            return Ok(part);
        }
        let [server] = servers[..] else {
            let names = Vec::from_iter(servers.iter().map(|server| format!("server:{server}")));
            bail!(
                "{} has several chunkservers; name one of them: {}",
                printable(host.as_bytes()),
                names.join(", ")
            )
        };
        Ok(Part::Member(server))
    }

    pub fn stores_of(&self, server: ServerId) -> Vec<StoreId> {
        self.places
            .iter()
            .filter(|place| place.who == Principal::Server(server))
            .filter_map(|place| place.store)
            .collect()
    }

    /// The masters and chunkservers that a name means; at least one. A host stands for all of its own.
    pub fn servers(&self, name: &TypedName) -> anyhow::Result<BTreeSet<Principal>> {
        let host = match (self.named_host(name)?, name.part) {
            (Some(host), _) => host,
            (None, Some(Part::Member(who))) => return Ok([who].into()),
            (None, _) => bail!(
                "{}: no chunkserver has this name or host, and no master; `cairn admin servers` and `cairn admin status` list them",
                printable(name.host.as_deref().unwrap_or_default().as_bytes())
            ),
        };
        let servers = select(&self.places, host);
        for place in self.places.iter().filter(|place| !servers.contains(&place.who)) {
            let Place { who, addr_host, .. } = place;
            let doubt = match place.ips.is_empty() {
                true => format!("cannot resolve {addr_host}, the address of {who}"),
                false if is_unplaced_master(place, &self.places) => {
                    format!("{who} at {addr_host} does not tell the name of its machine")
                }
                false => continue,
            };
            eprint_line(format_args!("cairn: {doubt}. If it runs on this host, name it separately"));
        }
        Ok(servers)
    }
}

/// The part that a name means, for a command that takes no hosts.
pub async fn part(client: &Client, name: &TypedName) -> anyhow::Result<Part> {
    let part = name.part.expect("the parser demands one");
    let hosts = match part {
        _ if name.host.is_none() => return Ok(part),
        Part::Member(Principal::Client(_)) => return Ok(part),
        Part::Member(Principal::Master(_)) => Hosts::of_all(client).await?,
        _ => Hosts::of_stores(client).await?,
    };
    hosts.named_host(name).map(|_| part)
}

pub async fn store(client: &Client, name: &TypedName) -> anyhow::Result<StoreId> {
    let Part::Store(store) = part(client, name).await? else { unreachable!("the parser allows only stores") };
    Ok(store)
}

pub async fn member(client: &Client, name: &TypedName) -> anyhow::Result<Principal> {
    let Part::Member(who) = part(client, name).await? else { unreachable!("the parser allows only members") };
    Ok(who)
}

pub async fn master(client: &Client, name: &TypedName) -> anyhow::Result<u64> {
    let Principal::Master(id) = member(client, name).await? else {
        unreachable!("the parser allows only masters")
    };
    Ok(id)
}

/// Whether neither a name nor an address links a master to other servers. An earlier build tells no name.
fn is_unplaced_master(place: &Place, places: &[Place]) -> bool {
    matches!(place.who, Principal::Master(_))
        && place.machine.is_empty()
        && !place.ips.is_empty()
        && places.iter().all(|other| other.who == place.who || other.ips.is_disjoint(&place.ips))
}

async fn place_of_master(client: &Client, id: u64, addr: String) -> Place {
    let resolved = common_net::resolver::resolve(&addr).await;
    let ips = resolved.map(|found| found.iter().map(|found| found.ip()).collect()).unwrap_or_default();
    let machine = client.admin().host_of_master(&addr).await.unwrap_or_default();
    let addr_host = addr.rsplit_once(':').map_or(addr.as_str(), |(host, _)| host).to_owned();
    Place { who: Principal::Master(id), store: None, is_declared_lost: false, machine, addr_host, ips }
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

    /// A chunkserver has the store with its own number.
    fn place(who: Principal, machine: &str, ip: u8) -> Place {
        Place {
            who,
            store: if let Principal::Server(id) = who { Some(StoreId(id.0)) } else { None },
            is_declared_lost: false,
            machine: machine.into(),
            addr_host: format!("h{ip}.example"),
            ips: [IpAddr::from([10, 0, 0, ip])].into(),
        }
    }

    fn typed(text: &str) -> TypedName {
        TypedName { part: Part::parse(text), host: Some(text.into()) }
    }

    #[test]
    fn a_name_with_two_meanings_is_refused_with_both_spellings() {
        let servers = [(1, "cs01"), (2, "cs03"), (3, "cs02"), (4, "s1"), (5, "cs09")];
        let hosts = Hosts {
            places: servers.map(|(id, host)| place(Principal::Server(ServerId(id)), host, id as u8)).into(),
            former: vec![],
        };
        let meant =
            |name| hosts.store_or_server(&name).map_or_else(|why| why.to_string(), |part| part.to_string());
        assert_eq!(["cs01", "cs09", "cs4", "s2"].map(typed).map(meant), ["cs1", "cs5", "cs4", "s2"]);
        assert_eq!(
            meant(typed("cs02")),
            "cs02 can mean a host or a server: write host:cs02 for the host, which has cs3, or server:cs2 for cs2 on cs03"
        );
        assert!(meant(typed("s1")).contains("or store:s1 for s1 on cs01"));
        assert_eq!(meant(TypedName { part: None, ..typed("cs02") }), "cs3");
        assert_eq!(meant(TypedName { host: None, ..typed("cs02") }), "cs2");
    }

    #[test]
    fn neither_a_domain_nor_a_lost_server_hides_a_second_meaning() {
        let server = |id, host, ip| place(Principal::Server(ServerId(id)), host, ip);
        let lost = Place { is_declared_lost: true, ..server(4, "gone", 4) };
        let places = vec![server(1, "cs02.example", 1), server(2, "two", 2), server(3, "cs4", 3), lost];
        let mut hosts = Hosts { places, former: vec![] }.in_use();
        hosts.places.extend([server(5, "cs5", 5), server(6, "cs5", 5)]);
        let meant = ["cs02", "cs4", "cs5"].map(|text| hosts.store_or_server(&typed(text)).ok());
        assert_eq!(meant, [None, None, Part::parse("cs5")]);
    }

    #[test]
    fn the_name_of_a_silent_masters_host_is_not_taken_for_another_master() {
        let masters = [(1, "m1"), (2, "m3"), (3, "")];
        let hosts = Hosts {
            places: masters.map(|(id, host)| place(Principal::Master(id), host, id as u8)).into(),
            former: vec![],
        };
        assert_eq!(
            ["m1", "m2", "m3"].map(|text| hosts.named_host(&typed(text)).is_ok()),
            [true, false, false]
        );
    }

    #[test]
    fn a_host_stands_for_all_its_servers_by_any_of_its_names() {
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
