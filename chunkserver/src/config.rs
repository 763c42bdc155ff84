//! The chunkserver's configuration: a TOML file, of which every field is checked.

use common::limits::{
    CHUNK_BYTES_MAX, EXTENT_SEGMENT_BYTES, LOG_BATCH_BYTES_MAX, LOG_SEGMENT_BYTES, NAME_BYTES_MAX,
    SCRUB_PERIOD_S,
};
use common_net::config;
use common_net::resolver::{self, FIRST_LOOKUP_TIMEOUT};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

/// A scrub period below this many seconds causes a warning, since it was probably meant in another unit.
const SCRUB_PERIOD_WARN_S: u64 = 3600;

/// The most lanes that a store can have.
const LANES_MAX: usize = 16;

/// The number of lanes that the environment forces on each store, for tests and benchmarks.
pub(crate) fn forced_lanes() -> Result<Option<usize>, String> {
    let Some(value) = std::env::var_os("CAIRN_LANES").filter(|value| !value.is_empty()) else {
        return Ok(None);
    };
    match value.to_string_lossy().parse::<usize>() {
        Ok(lanes) if lanes <= LANES_MAX => Ok(Some(lanes)),
        _ => Err(format!("CAIRN_LANES is {value:?}; give a number from 0 to {LANES_MAX}, or unset it")),
    }
}

/// How data is moved between disk, memory and network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EngineChoice {
    /// io_uring if the kernel allows it, otherwise threads.
    #[default]
    Auto,
    /// io_uring only. Without it, the chunkserver does not start.
    Uring,
    /// A thread pool with `pread` and `pwrite`.
    Threads,
}

/// The configuration of a chunkserver.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Addresses of masters. One that answers is enough to find the others.
    pub masters: Vec<String>,
    /// Data directories, each with one store. Relative paths start at the directory of the configuration
    /// file.
    pub data: Vec<PathBuf>,
    /// The failure domain of this server. Replicas of a chunk are placed in different racks.
    pub rack: String,
    /// Address on which the data ports listen. Other hosts must be able to reach it.
    #[serde(default = "default_bind")]
    pub bind: IpAddr,
    /// The first data port. Each further store takes the next one. 0 means any free port.
    #[serde(default)]
    pub port: u16,
    /// Maximum size of each store in bytes. 0 means 15/16 of what it uses and what is free.
    #[serde(default, deserialize_with = "config::bytes")]
    pub capacity_bytes: u64,
    /// Number of stores on the same disk, including this one. Each counts only its share of the free space.
    #[serde(default = "default_stores_on_disk")]
    pub stores_on_disk: u32,
    /// Bytes of an extent segment. Fixed when a directory is created.
    #[serde(default = "default_segment", deserialize_with = "config::bytes")]
    pub segment_bytes: u64,
    /// Bytes of a log segment. Fixed when a directory is created.
    #[serde(default = "default_log_segment", deserialize_with = "config::bytes")]
    pub log_segment_bytes: u64,
    /// The scrub reads and verifies all data once in this many seconds.
    #[serde(default = "default_scrub")]
    pub scrub_period_s: u64,
    /// How data is moved: "auto", "uring" or "threads".
    #[serde(default)]
    pub engine: EngineChoice,
    /// The number of further threads that each store uses under load. By default it follows from the cores.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lanes: Option<usize>,
    /// Address on which the chunkserver serves its metrics by HTTP: "address:port". By default it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<String>,
    /// The labels of data directories, such as `ssd`. Policies choose stores by them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<PathBuf, String>,
}

fn default_bind() -> IpAddr {
    IpAddr::from([127, 0, 0, 1])
}

fn default_stores_on_disk() -> u32 {
    1
}

fn default_segment() -> u64 {
    EXTENT_SEGMENT_BYTES
}

fn default_scrub() -> u64 {
    SCRUB_PERIOD_S
}

fn default_log_segment() -> u64 {
    LOG_SEGMENT_BYTES
}

impl Config {
    /// The label of the store at this position in `data`; empty if it has none.
    pub(crate) fn label_of(&self, store: usize) -> String {
        self.labels.get(&self.data[store]).cloned().unwrap_or_default()
    }

    /// Parses a configuration. The error names the line.
    pub fn parse(text: &str) -> Result<Config, String> {
        let config: Config = config::parse(text)?;
        config.invalid().map_or(Ok(config), Err)
    }

    /// Reads and checks a configuration file. Relative paths in it start at its directory.
    pub fn read(path: &Path) -> Result<Config, String> {
        let text = std::fs::read_to_string(path).map_err(|e| format!("read {}: {e}", path.display()))?;
        let mut config = Config::parse(&text).map_err(|why| format!("{}: {why}", path.display()))?;
        let mut labels = std::mem::take(&mut config.labels);
        for dir in &mut config.data {
            let resolved = common_net::paths::resolve_dir(path, dir, "meta.toml");
            config::check_path("data", dir, &resolved).map_err(|why| format!("{}: {why}", path.display()))?;
            config.labels.extend(labels.remove(dir).map(|label| (resolved.clone(), label)));
            *dir = resolved;
        }
        Ok(config)
    }

    /// Refuses a loopback address if the name of a master leads to another machine. This may wait for a name
    /// server.
    pub fn check_bind_address(&self) -> Result<(), String> {
        if !self.bind.is_loopback() {
            return Ok(());
        }
        let is_elsewhere = |addr: SocketAddr| {
            let bound = UdpSocket::bind((addr.ip(), 0));
            !addr.ip().is_loopback() && bound.is_err_and(|e| e.kind() == std::io::ErrorKind::AddrNotAvailable)
        };
        resolver::prefetch(&self.masters);
        let is_remote = |master: &String| {
            let addrs = resolver::resolve_blocking(master, FIRST_LOOKUP_TIMEOUT).unwrap_or_default();
            !addrs.is_empty() && addrs.into_iter().all(is_elsewhere)
        };
        if self.masters.iter().any(is_remote) { Err(self.bind_error()) } else { Ok(()) }
    }

    fn bind_error(&self) -> String {
        format!(
            "bind: others cannot reach this machine at {}. Set `bind` to an address that other machines can reach, such as 10.0.0.1",
            self.bind
        )
    }

    fn has_data_port(&self, port: u16) -> bool {
        let stores = u16::try_from(self.data.len()).unwrap_or(u16::MAX);
        self.port != 0 && (self.port..self.port.saturating_add(stores)).contains(&port)
    }

    /// Values that are probably mistakes. Earlier builds accepted them, so a server starts with them.
    pub fn mistakes(&self) -> Vec<String> {
        let addrs = self.masters.iter().filter_map(|addr| common_net::address::check(addr).err());
        let mut all: Vec<String> =
            addrs.map(|why| format!("masters: {why}; correct or delete this entry")).collect();
        if self.rack != self.rack.trim() {
            let rack = &self.rack;
            let meant = self.rack.trim();
            all.push(format!("rack: {rack:?} is another rack than {meant:?}; delete the spaces around it"));
        }
        let real = |dir: &PathBuf| dir.canonicalize().unwrap_or_else(|_| dir.clone());
        for (n, dir) in self.data.iter().enumerate() {
            if let Some(same) = self.data[..n].iter().find(|other| real(other) == real(dir)) {
                all.push(format!(
                    "data: {same:?} and {dir:?} are the same directory; delete one of these entries"
                ));
            }
        }
        if (1..SCRUB_PERIOD_WARN_S).contains(&self.scrub_period_s) {
            all.push(format!(
                "scrub_period_s: all data would be read every {} seconds; 14 days are {SCRUB_PERIOD_S}",
                self.scrub_period_s
            ));
        }
        all
    }

    /// Why the configuration is invalid, if it is.
    pub fn invalid(&self) -> Option<String> {
        let mib = 1024 * 1024;
        if self.masters.is_empty() {
            return Some("masters: give at least one master's address, as [\"host:port\"]".into());
        }
        let ips = || self.masters.iter().filter_map(|m| m.parse::<SocketAddr>().ok()).map(|addr| addr.ip());
        if self.bind.is_unspecified() || self.bind.is_loopback() && ips().any(|ip| !ip.is_loopback()) {
            return Some(self.bind_error());
        }
        if self.data.is_empty() {
            return Some("data: give at least one data directory".into());
        }
        if usize::from(self.port) + self.data.len() > 65_536 {
            return Some(
                "port: each data directory takes the next port, up to 65535; choose a lower one".into(),
            );
        }
        if self.rack.is_empty() || self.rack.len() > 255 {
            return Some("rack: 1-255 bytes".into());
        }
        if let Some(dir) = self.labels.keys().find(|dir| !self.data.contains(dir)) {
            return Some(format!("labels: {dir:?} is not in `data`; write it as there, or delete its label"));
        }
        let is_label = |label: &str| (1..=NAME_BYTES_MAX).contains(&label.len()) && label == label.trim();
        if let Some((dir, _)) = self.labels.iter().find(|(_, label)| !is_label(label)) {
            return Some(format!(
                "labels: that of {dir:?} must have 1-255 bytes, without spaces around them"
            ));
        }
        if self.stores_on_disk == 0 {
            return Some("stores_on_disk: 1, or as many as lie on one disk".into());
        }
        if self.lanes.is_some_and(|lanes| lanes > LANES_MAX) {
            return Some(format!("lanes: from 0 to {LANES_MAX}, which counts for each store"));
        }
        let segments = 16 * mib..=4096 * mib;
        if !segments.contains(&self.segment_bytes) || !self.segment_bytes.is_multiple_of(mib) {
            return Some("segment_bytes: a multiple of 1 MiB from 16 MiB to 4 GiB".into());
        }
        let log_min = 4 * (LOG_BATCH_BYTES_MAX as u64);
        if !(log_min..=1024 * mib).contains(&self.log_segment_bytes)
            || !self.log_segment_bytes.is_multiple_of(mib)
        {
            return Some(format!(
                "log_segment_bytes: a multiple of 1 MiB from {} MiB to 1 GiB",
                log_min / mib
            ));
        }
        match self.http.as_deref().map(common_net::http::parse_address) {
            Some(Err(why)) => return Some(why),
            Some(Ok(http)) if self.has_data_port(http.port()) => {
                return Some(format!("http: {} is the data port of a store", http.port()));
            }
            _ => {}
        }
        if self.capacity_bytes > 0 && self.capacity_bytes < 2 * CHUNK_BYTES_MAX {
            return Some("capacity_bytes: 0, or at least 128 MiB".into());
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn likely_mistakes_are_named_and_accepted() {
        let mistakes = |masters: &str, rack: &str| {
            let text = format!("masters = [{masters}]\ndata = [\"a\"]\nrack = \"{rack}\"\n");
            Config::parse(&text).unwrap().mistakes()
        };
        assert!(mistakes("\"127.0.0.1:7000\", \"m2:7000\"", "R 2").is_empty());
        let found = mistakes("\"127.0.0.1:7000\", \"10,7.0.3:7000\"", "R2 ");
        assert!(found.len() == 2 && found[0].starts_with("masters: \"10,7.0.3:7000\" "), "{found:?}");
        assert!(found[1].starts_with("rack: \"R2 \" is another rack than \"R2\""), "{found:?}");
    }

    #[test]
    fn sizes_have_units_and_doubtful_values_are_named() {
        let with = |lines: &str| Config::parse(&format!("masters = [\"m1:7000\"]\nrack = \"r\"\n{lines}"));
        let sized = with("data = ['a']\ncapacity_bytes = '100GiB'\nsegment_bytes = 33554432").unwrap();
        assert_eq!((sized.capacity_bytes, sized.segment_bytes), (100 << 30, 32 << 20));
        assert!(with("data = ['a']\ncapacity_bytes = '100 cows'").unwrap_err().contains("1.5GiB"));
        assert!(with("data = ['a']\nlanes = 17").unwrap_err().starts_with("lanes: "));
        let found = with("data = ['d1', 'd1/']\nscrub_period_s = 14").unwrap().mistakes();
        assert!(found.len() == 2 && found[0].contains("the same directory"), "{found:?}");
        assert!(found[1].contains("every 14 seconds"), "{found:?}");
    }

    #[test]
    fn the_ports_of_all_stores_exist() {
        let with = |port| {
            Config::parse(&format!("masters = ['m1:7000']\nrack = 'r'\ndata = ['a', 'b']\nport = {port}"))
        };
        assert!(with(65534).is_ok());
        assert!(with(65535).unwrap_err().starts_with("port: "));
    }

    #[test]
    fn labels_belong_to_data_directories() {
        let dir = tempfile::tempdir().unwrap();
        let with = |labels: &str| {
            let text =
                format!("masters = ['m1:7000']\nrack = 'r'\ndata = ['a', 'b']\nlabels = {{ {labels} }}");
            std::fs::write(dir.path().join("config.toml"), text).unwrap();
            Config::read(&dir.path().join("config.toml"))
        };
        let config = with("'b/' = 'ssd'").unwrap();
        assert_eq!(config.labels, BTreeMap::from([(config.data[1].clone(), "ssd".to_owned())]));
        assert_eq!(Config::parse(&toml::to_string(&config).unwrap()).unwrap().labels, config.labels);
        assert!(with("c = 'ssd'").unwrap_err().contains("\"c\" is not in `data`"));
        assert!(with("a = ''").unwrap_err().contains("1-255 bytes"));
    }

    #[test]
    fn a_loopback_address_needs_masters_on_this_machine() {
        let config = Config::parse("masters = ['localhost:7000']\ndata = ['a']\nrack = 'r'").unwrap();
        assert_eq!(config.check_bind_address(), Ok(()));
        // An address for documentation, which no host has. Nothing is sent to it.
        let remote = Config { masters: vec!["192.0.2.1:7000".into()], ..config };
        assert!(remote.check_bind_address().unwrap_err().contains("Set `bind`"));
    }

    #[test]
    fn metrics_need_an_address_with_a_port_of_its_own() {
        let with = |line: &str| {
            let head = "masters = [\"127.0.0.1:7000\"]\ndata = [\"a\", \"b\"]\nrack = \"r\"\nport = 7100\n";
            Config::parse(&format!("{head}{line}\n"))
        };
        assert_eq!(with("").unwrap().http, None);
        let config = with("http = \"127.0.0.1:7102\"").unwrap();
        assert_eq!(Config::parse(&toml::to_string(&config).unwrap()).unwrap().http, config.http);
        for bad in ["127.0.0.1", "7200", "127.0.0.1:7101"] {
            let said = with(&format!("http = \"{bad}\"")).unwrap_err();
            assert!(said.starts_with("http: "), "{said}");
        }
    }
}
