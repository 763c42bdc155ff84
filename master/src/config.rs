//! The master's configuration: a TOML file, every field checked.

use common::Principal;
use common_net::{Credential, CredentialFile, config};
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};

/// The credential file in a master's directory.
pub const CREDENTIAL_FILE: &str = "credential.toml";
/// The file in a master's directory with the log entry that gives the cluster its authority.
pub const FOUNDING_FILE: &str = "founding";

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The id of this master: 1 or more, unique in the cluster, never reused with an empty disk. A cluster
    /// with certificates assigns the id; `id` and `cluster` are then omitted.
    #[serde(default, skip_serializing_if = "is_unset")]
    pub id: u64,
    /// The cluster: 16 hexadecimal digits, the same on all masters.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub cluster: String,
    /// The address to listen on, which must be the one at which others reach this master: "host:port".
    pub listen: String,
    /// Directory of the Raft log and snapshots. A relative path starts at the directory of this file.
    pub dir: PathBuf,
    /// Address on which the master serves its metrics by HTTP: "address:port". By default it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http: Option<String>,
    /// A file with the password of the dashboard, which is served at `http`. By default the dashboard answers
    /// only this machine. A relative path starts at the directory of this file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http_token_file: Option<PathBuf>,
    /// The masters of a new cluster: id and address of each, this one among them. Empty for a
    /// master that is added to a running cluster.
    #[serde(default)]
    pub initial: Vec<ConfiguredMaster>,
    /// The latest state machine version that the masters may use. While one of them has a lower number here,
    /// a build that knows no later version can be installed again. By default, the masters use the latest
    /// version that all of them know.
    #[serde(default)]
    pub rules: Option<u16>,
    /// Multiplies the timeouts of elections, for slow machines. It must be the same on all masters. Leases of
    /// stores keep their length, because clients rely on it: with more than 1, reads and writes may pause
    /// during an election.
    #[serde(default = "one")]
    pub time_scale: u64,
}

/// A master of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConfiguredMaster {
    pub id: u64,
    pub addr: String,
}

fn one() -> u64 {
    1
}

fn is_unset(id: &u64) -> bool {
    *id == 0
}

impl Config {
    /// Parses a configuration. An error names the line.
    pub fn parse(text: &str) -> Result<Config, String> {
        let config: Config = config::parse(text)?;
        config.why_invalid().map_or(Ok(config), Err)
    }

    /// Reads and checks a configuration file. Relative paths in it start at its directory.
    pub fn read(path: &Path) -> Result<Config, String> {
        let text = std::fs::read_to_string(path).map_err(|e| format!("read {}: {e}", path.display()))?;
        let mut config = Config::parse(&text).map_err(|why| format!("{}: {why}", path.display()))?;
        let dir = common_net::paths::resolve_dir(path, &config.dir, "identity");
        config::check_path("dir", &config.dir, &dir).map_err(|why| format!("{}: {why}", path.display()))?;
        config.dir = dir;
        let beside = |file: PathBuf| path.parent().unwrap_or(Path::new("")).join(file);
        config.http_token_file = config.http_token_file.take().map(beside);
        if config.is_without_identity() {
            config.take_identity()?;
        }
        Ok(config)
    }

    /// Whether the configuration does not say which master this is, because it has not joined a cluster yet.
    pub fn is_without_identity(&self) -> bool {
        self.id == 0 && self.cluster.is_empty()
    }

    /// Takes the id and the cluster from the certificate, if there is one.
    fn take_identity(&mut self) -> Result<(), String> {
        let path = self.dir.join(CREDENTIAL_FILE);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(format!("read {}: {error}", path.display())),
        };

        let named = |why: &str| format!("{}: {why}", path.display());
        let file = CredentialFile::parse(&text).map_err(|why| named(&why))?;
        if file.certificate.is_none() {
            return Ok(());
        }
        let credential = Credential::of(&file).map_err(|why| named(&why))?;
        let Some(Principal::Master(id)) = credential.and_then(|credential| credential.principal()) else {
            return Err(named("it is no master's"));
        };

        self.id = id;
        self.cluster = file.cluster;
        if self.dir.join(FOUNDING_FILE).exists() {
            self.initial = vec![ConfiguredMaster { id, addr: self.listen.clone() }];
        }
        Ok(())
    }

    /// Values that are probably mistakes. Earlier builds accepted them, so a server starts with them. This
    /// may wait for a name server.
    pub fn mistakes(&self) -> Vec<String> {
        let mut all = self.impossible_addresses();
        let is_name = self.listen.parse::<SocketAddr>().is_err() && !self.listen.starts_with("localhost");
        if is_name
            && let Some(addr) = self.listen.to_socket_addrs().into_iter().flatten().next()
            && addr.ip().is_loopback()
        {
            all.push(format!(
                "listen: {:?} is {addr} here, which other machines cannot reach; write an address, or correct /etc/hosts",
                self.listen
            ));
        }
        if let Some(file) = &self.http_token_file
            && let Err(error) = std::fs::File::open(file)
        {
            all.push(format!(
                "http_token_file: the dashboard answers nobody until {} can be read: {error}",
                file.display()
            ));
        }
        all
    }

    /// Addresses at which no master can ever answer.
    pub fn impossible_addresses(&self) -> Vec<String> {
        let own = common_net::address::check(&self.listen).err().map(|why| format!("listen: {why}"));
        let others = self.initial.iter().filter(|master| master.addr != self.listen);
        let others = others.filter_map(|master| common_net::address::check(&master.addr).err());
        own.into_iter().chain(others.map(|why| format!("initial: {why}"))).collect()
    }

    /// Why the configuration is invalid, if it is.
    pub fn why_invalid(&self) -> Option<String> {
        if self.is_without_identity() {
            if !self.initial.is_empty() {
                return Some("initial: needs id and cluster; leave it out to create or join a cluster with certificates".into());
            }
        } else if self.id == 0 {
            return Some("id: 1 or more".into());
        } else if u64::from_str_radix(&self.cluster, 16).is_err() || self.cluster.len() != 16 {
            return Some("cluster: 16 hexadecimal digits".into());
        }

        if self.listen.parse::<SocketAddr>().is_ok_and(|addr| addr.ip().is_unspecified()) {
            return Some(format!(
                "listen: others cannot reach this machine at {}. Set `listen` to an address that other machines can reach, such as 10.0.0.1:7000",
                self.listen
            ));
        }
        if let Some(Err(why)) = self.http.as_deref().map(common_net::http::parse_address) {
            return Some(why);
        }
        if self.http.as_ref() == Some(&self.listen) {
            return Some("http: needs another port than `listen`".into());
        }

        if !self.initial.is_empty() && !self.initial.iter().any(|m| m.id == self.id && m.addr == self.listen)
        {
            return Some("initial: this master (id and listen) must be among the masters".into());
        }
        for (n, member) in self.initial.iter().enumerate() {
            let before = &self.initial[..n];
            if before.iter().any(|other| other.id == member.id) {
                return Some(format!("initial: id {} is there twice", member.id));
            }
            if let Some(other) = before.iter().find(|other| other.addr == member.addr) {
                let addr = &member.addr;
                let first = other.id;
                let second = member.id;
                return Some(format!("initial: masters {first} and {second} have the same address, {addr}"));
            }
        }

        if !(1..=100).contains(&self.time_scale) {
            return Some("time_scale: 1-100".into());
        }
        None
    }

    pub fn cluster_id(&self) -> common::ClusterId {
        common::ClusterId(u64::from_str_radix(&self.cluster, 16).expect("checked"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_need_an_address_with_a_port_of_its_own() {
        let with = |line: &str| {
            let head = "id = 1\ncluster = \"00000000000000aa\"\nlisten = \"10.0.0.1:7000\"\ndir = \"d\"\n";
            Config::parse(&format!("{head}{line}\n"))
        };
        assert_eq!(with("").unwrap().http, None);
        let config = with("http = \"10.0.0.1:7200\"").unwrap();
        assert_eq!(Config::parse(&toml::to_string(&config).unwrap()).unwrap().http, config.http);
        for bad in ["10.0.0.1", "7200", "10.0.0.1:7000"] {
            let said = with(&format!("http = \"{bad}\"")).unwrap_err();
            assert!(said.starts_with("http: "), "{said}");
        }
    }

    #[test]
    fn a_missing_password_file_is_named_but_prevents_no_new_cluster() {
        let text = "listen = '127.0.0.1:7000'\ndir = 'd'\nhttp_token_file = '/no/such/file'";
        let config = Config::parse(text).unwrap();
        assert!(matches!(&config.mistakes()[..], [one] if one.starts_with("http_token_file: ")));
        assert!(config.impossible_addresses().is_empty());
    }

    #[test]
    fn each_initial_master_has_an_id_and_an_address_of_its_own() {
        let with = |second: &str| {
            let first = r#"{ id = 1, addr = "a:1" }"#;
            let head = "id = 1\ncluster = \"00000000000000aa\"\nlisten = \"a:1\"\ndir = \"d\"\n";
            Config::parse(&format!("{head}initial = [{first}, {second}]\n"))
        };
        assert!(with(r#"{ id = 2, addr = "b:1" }"#).is_ok());
        assert_eq!(with(r#"{ id = 1, addr = "b:1" }"#).unwrap_err(), "initial: id 1 is there twice");
        let said = with(r#"{ id = 2, addr = "a:1" }"#).unwrap_err();
        assert_eq!(said, "initial: masters 1 and 2 have the same address, a:1");
    }
}
