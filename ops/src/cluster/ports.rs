//! The ports of new servers.

use super::layout::names;
use crate::net::Net;
use anyhow::{anyhow, bail, ensure};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::ops::Range;
use std::path::Path;
use std::sync::Mutex;

/// Ports of masters, for a cluster that other hosts reach.
const MASTER_PORTS: Range<u16> = 7000..7100;
/// Ports of chunkservers, for a cluster that other hosts reach.
const CHUNKSERVER_PORTS: Range<u16> = 7100..7200;

/// Ports of the servers' metrics, for a cluster that other hosts reach, or whose servers each have a host.
const HTTP_PORTS: Range<u16> = 7200..7300;

/// The lowest port that [`Ports::Any`] chooses.
const RANDOM_PORT_MIN: u16 = 10000;
/// The ports that [`Ports::Any`] has tried in this process. None is chosen twice, since a port looks free
/// whenever its server is down.
static TRIED_PORTS: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// How new servers get their ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ports {
    /// Random free ports below the ephemeral range, so that a restarting server finds its port still free.
    Any,
    /// 7000 for the master and 7100 for the chunkserver, so that firewalls can name them.
    Fixed,
    /// The next free ports from 7000 for masters, and from 7100 for chunkservers.
    NextFree,
}

impl Ports {
    /// Checks that the ports of a new cluster are free, before anything is written.
    ///
    /// # Errors
    /// The text names the port that is in use.
    pub fn check(self, bind: IpAddr) -> anyhow::Result<()> {
        if self == Ports::Fixed {
            self.master_addresses(bind, 1)?;
            self.chunkserver_port(bind, &[])?;
        }
        Ok(())
    }

    /// An address with a port as [`Ports::Any`] chooses it.
    pub fn any_free(bind: IpAddr) -> anyhow::Result<SocketAddr> {
        Ok(Ports::Any.bind_free(bind, RANDOM_PORT_MIN..u16::MAX, &[])?.local_addr()?)
    }

    /// Addresses for new masters.
    pub(super) fn master_addresses(self, bind: IpAddr, masters: u32) -> anyhow::Result<Vec<String>> {
        // All ports are bound at the same time, so that none is used twice.
        let mut held = vec![];
        for _ in 0..masters {
            held.push(self.bind_free(bind, MASTER_PORTS, &[])?);
        }
        held.iter().map(|port| Ok(port.local_addr()?.to_string())).collect()
    }

    /// The port of a new chunkserver, or 0 to let the system choose. `used` lists the ports of existing
    /// chunkservers, which may be stopped.
    pub(super) fn chunkserver_port(self, bind: IpAddr, used: &[u16]) -> anyhow::Result<u16> {
        match self {
            Ports::Any => Ok(0),
            _ => Ok(self.bind_free(bind, CHUNKSERVER_PORTS, used)?.local_addr()?.port()),
        }
    }

    /// The address for a new server's metrics. Avoids the ports of the other servers in `dir`.
    pub(super) fn metrics_address(
        self,
        bind: IpAddr,
        dir: &Path,
        name: &str,
        net: Option<&Net>,
    ) -> anyhow::Result<SocketAddr> {
        if let Some(net) = net {
            return Ok(SocketAddr::new(net.addr(name), HTTP_PORTS.start));
        }
        let used = used_metrics_ports(dir);
        // Every server on a host needs its own metrics port, even with `Ports::Fixed`.
        let ports = if self == Ports::Fixed { Ports::NextFree } else { self };
        Ok(ports.bind_free(bind, HTTP_PORTS, &used)?.local_addr()?)
    }

    /// Binds a free port.
    fn bind_free(self, bind: IpAddr, ports: Range<u16>, used: &[u16]) -> anyhow::Result<TcpListener> {
        let candidates: Vec<u16> = match self {
            Ports::Any => random_ports(),
            Ports::Fixed => vec![ports.start],
            Ports::NextFree => ports.clone().collect(),
        };
        let is_new =
            |port: &u16| self != Ports::Any || TRIED_PORTS.lock().expect("never poisoned").insert(*port);
        for port in candidates.into_iter().filter(|port| !used.contains(port)).filter(is_new) {
            match TcpListener::bind(SocketAddr::new(bind, port)) {
                Ok(held) => return Ok(held),
                Err(error) if error.kind() == ErrorKind::AddrInUse => {}
                Err(error) => {
                    return Err(anyhow!("listen on {bind}: {error}; is it an address of this machine?"));
                }
            }
        }
        let first = SocketAddr::new(bind, ports.start);
        ensure!(
            self != Ports::Fixed,
            "{first} is in use by another process, which `ss -ltnp` shows: stop that, or use another address of this machine \
             with --bind"
        );
        bail!("{first} and the {} ports after it are in use", ports.len() - 1)
    }
}

/// Random ports below the system's ephemeral range.
fn random_ports() -> Vec<u16> {
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let first = range.split_whitespace().next().and_then(|first| first.parse().ok());
    // If the ephemeral range covers nearly all ports, it cannot be avoided.
    let end = first.filter(|end| *end > 2 * RANDOM_PORT_MIN).unwrap_or(u16::MAX);
    (0..1000).map(|_| rand::random_range(RANDOM_PORT_MIN..end)).collect()
}

/// The ports in the configurations of the chunkservers in a directory.
pub(super) fn used_chunkserver_ports(dir: &Path) -> Vec<u16> {
    let names = names(dir).unwrap_or_default().into_iter().filter(|name| name.starts_with("cs"));
    let configs = names.map(|name| chunkserver::config::Config::read(&dir.join(name).join("config.toml")));
    configs.flatten().map(|config| config.port).collect()
}

/// The ports of the metrics of all servers in a directory.
fn used_metrics_ports(dir: &Path) -> Vec<u16> {
    let port = |name: String| {
        let config = std::fs::read_to_string(dir.join(name).join("config.toml")).ok()?;
        let config: toml::Table = config.parse().ok()?;
        Some(config.get("http")?.as_str()?.parse::<SocketAddr>().ok()?.port())
    };
    names(dir).unwrap_or_default().into_iter().filter_map(port).collect()
}

/// Whether a process on this host listens on an address.
pub(super) fn is_taken(addr: &str) -> bool {
    matches!(TcpListener::bind(addr), Err(error) if error.kind() == std::io::ErrorKind::AddrInUse)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An address of this machine that other tests do not use.
    fn own() -> IpAddr {
        [127, rand::random_range(1..255), rand::random_range(0..255), 1].into()
    }

    #[test]
    fn each_server_has_another_port_for_its_metrics() {
        let bind = own();
        let dir = tempfile::tempdir().unwrap();
        for (name, port) in [("m1", 7200), ("cs1", 7201), ("cs2", 7202)] {
            let addr = Ports::Fixed.metrics_address(bind, dir.path(), name, None).unwrap();
            assert_eq!(addr, SocketAddr::new(bind, port));
            std::fs::create_dir(dir.path().join(name)).unwrap();
            std::fs::write(dir.path().join(name).join("config.toml"), format!("http = \"{addr}\"\n"))
                .unwrap();
        }
        let any = Ports::Any.metrics_address(bind, dir.path(), "cs3", None).unwrap();
        assert!(any.port() != 0 && !(7200..7203).contains(&any.port()));
    }

    #[test]
    fn no_port_is_chosen_twice_although_its_server_does_not_run() {
        let bind = own();
        let chosen: BTreeSet<SocketAddr> = (0..500).map(|_| Ports::any_free(bind).unwrap()).collect();
        assert_eq!(chosen.len(), 500);
    }

    #[test]
    fn a_server_that_restarts_finds_its_port_free() {
        let bind = own();
        let mut given = vec![];
        let chosen = Ports::Any.master_addresses(bind, 3).unwrap();
        for _ in 0..1000 {
            given.push(TcpListener::bind((bind, 0)).unwrap());
        }
        for addr in chosen {
            let port = addr.parse::<SocketAddr>().unwrap().port();
            assert!(
                port >= RANDOM_PORT_MIN && given.iter().all(|one| one.local_addr().unwrap().port() > port),
                "{addr}"
            );
        }
    }

    #[test]
    fn known_ports_are_used_and_one_that_is_taken_is_named() {
        let bind = own();
        assert_eq!(Ports::Fixed.master_addresses(bind, 1).unwrap(), [format!("{bind}:7000")]);
        assert_eq!(Ports::Fixed.chunkserver_port(bind, &[]).unwrap(), 7100);
        Ports::Fixed.check(bind).unwrap();
        let _other = TcpListener::bind((bind, 7100)).unwrap();
        let said = Ports::Fixed.check(bind).unwrap_err().to_string();
        assert!(said.contains(&format!("{bind}:7100")) && said.contains("--bind"), "{said}");
        assert_eq!(Ports::NextFree.chunkserver_port(bind, &[7101]).unwrap(), 7102);
        let two = [7000, 7001].map(|port| format!("{bind}:{port}"));
        assert_eq!(Ports::NextFree.master_addresses(bind, 2).unwrap(), two);
        let foreign = Ports::NextFree.master_addresses([192, 0, 2, 1].into(), 1).unwrap_err().to_string();
        assert!(foreign.contains("address of this machine"), "{foreign}");
    }
}
