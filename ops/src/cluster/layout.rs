//! The directory of a local cluster. It contains a directory for each server, with its configuration and
//! data, and `cluster.toml`, with which clients find the cluster.

use super::unfinished::{self, InterruptedStart};
use super::{ClientFile, Security, Spec, credentials, ports};
use crate::files;
use crate::net::Net;
use anyhow::{Context, bail};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

/// The port of masters that have a host of their own.
const MASTER_PORT: u16 = 4600;
/// The file with which clients find the cluster. It is written last, so the next start completes a directory
/// without it.
pub const CLIENT_FILE: &str = "cluster.toml";
/// The name of `CLIENT_FILE` while the cluster is being created.
pub(super) const TEMP_CLIENT_FILE: &str = "cluster.toml.tmp";
/// Exists until the new cluster's root directory has its owner and its number of replicas.
pub(super) const SETUP_PENDING_FILE: &str = "cluster.new";

/// Refuses a `Spec` if a server would refuse the resulting configuration.
pub(super) fn check(spec: &Spec) -> anyhow::Result<()> {
    let masters = (1..=spec.masters).map(|n| SocketAddr::new(spec.bind, n as u16).to_string()).collect();
    let client = without_certificate(format!("{:016x}", 1), masters);
    master::config::Config::parse(&master_config(spec, &client, 1)).map_err(anyhow::Error::msg)?;
    let text = chunkserver_config(spec, 1, 0, &client.masters, None);
    chunkserver::config::Config::parse(&text).map_err(anyhow::Error::msg)?;
    Ok(())
}

/// Creates the directories of all servers, or completes an interrupted creation.
pub(super) fn make(dir: &Path, spec: &Spec, binary: &Path, net: Option<&Net>) -> anyhow::Result<()> {
    let InterruptedStart { client: begun, configs } = unfinished::find(dir)?;
    let all_free = |addrs: &[String]| !addrs.iter().any(|addr| ports::is_taken(addr));
    let client = match begun {
        // No master has run yet, so their ports can be changed if other programs use them now.
        Some(client) if client.masters.len() == spec.masters as usize && all_free(&client.masters) => {
            without_certificate(client.cluster, client.masters)
        }
        begun => without_certificate(
            begun.map_or_else(|| format!("{:016x}", rand::random::<u64>().max(1)), |c| c.cluster),
            master_addrs(spec, net)?,
        ),
    };
    // A resumed start recognises its own configurations by comparing them with `TEMP_CLIENT_FILE`, so remove
    // them before rewriting that file.
    for config in configs {
        std::fs::remove_file(&config).with_context(|| format!("remove {}", config.display()))?;
    }
    files::replace(&dir.join(TEMP_CLIENT_FILE), &toml::to_string(&client)?)?;
    for id in 1..=spec.masters {
        let home = dir.join(format!("m{id}"));
        std::fs::create_dir_all(&home)?;
        let http = http_line(dir, spec, &format!("m{id}"), net)?;
        files::create_new(&home.join("config.toml"), &(http + &master_config(spec, &client, id)))?;
        init_master(binary, &home)?;
    }
    for n in 1..=spec.chunkservers {
        make_chunkserver(dir, spec, n, &client.masters, net)?;
    }
    if spec.security == Security::Closed {
        let administrator = credentials::make(dir, spec, &client)?;
        files::write_private(&dir.join(TEMP_CLIENT_FILE), &toml::to_string(&administrator)?)?;
    }
    std::fs::write(dir.join(SETUP_PENDING_FILE), "")?;
    std::fs::rename(dir.join(TEMP_CLIENT_FILE), dir.join(CLIENT_FILE))?;
    Ok(())
}

pub(super) fn without_certificate(cluster: String, masters: Vec<String>) -> ClientFile {
    ClientFile { cluster, masters, authority: vec![], certificate: None, key: None, path: None }
}

/// The names of all servers in a directory, masters first, such as `m1` and `cs2`. Other files are ignored.
pub fn names(dir: &Path) -> anyhow::Result<Vec<String>> {
    let mut names = server_directories(dir)?;
    names.retain(|name| dir.join(name).join("config.toml").exists());
    Ok(names)
}

/// All entries of a directory that have the name of a server, masters first.
pub(super) fn server_directories(dir: &Path) -> anyhow::Result<Vec<String>> {
    let mut found = vec![];
    for entry in std::fs::read_dir(dir).with_context(|| format!("list {}", dir.display()))? {
        found.extend(entry?.file_name().to_str().and_then(parse_server_name));
    }
    found.sort_unstable();
    Ok(found.into_iter().map(|(is_chunkserver, n)| name_of(is_chunkserver, n)).collect())
}

/// Parses the name of a server: whether it is a chunkserver, and its number.
fn parse_server_name(name: &str) -> Option<(bool, u32)> {
    let is_chunkserver = name.starts_with("cs");
    let n = name.trim_start_matches(char::is_alphabetic).parse().ok()?;
    (name_of(is_chunkserver, n) == name).then_some((is_chunkserver, n))
}

fn name_of(is_chunkserver: bool, n: u32) -> String {
    format!("{}{n}", if is_chunkserver { "cs" } else { "m" })
}

/// Whether a directory contains no cluster, or one that has not got its first settings because its first
/// start was interrupted.
pub fn is_new(dir: &Path) -> bool {
    dir.join(SETUP_PENDING_FILE).exists() || !dir.join(CLIENT_FILE).exists()
}

/// Creates the data directory of a new master. `home` contains its configuration.
pub fn init_master(binary: &Path, home: &Path) -> anyhow::Result<()> {
    let mut init = Command::new(binary);
    init.args(["master", "--init", "--config"]).arg(home.join("config.toml"));
    let done = init.output().with_context(|| format!("start {}", binary.display()))?;
    if done.status.success() {
        Ok(())
    } else {
        bail!("{}", String::from_utf8_lossy(&done.stderr).trim().trim_start_matches("cairn: "))
    }
}

/// Replaces the masters in a chunkserver's configuration, unless the user has made the list multi-line.
pub(super) fn set_masters(config: &Path, masters: &[String]) -> anyhow::Result<()> {
    let text = std::fs::read_to_string(config).with_context(|| format!("read {}", config.display()))?;
    let is_list = |line: &&str| line.starts_with("masters = [") && line.ends_with(']');
    match text.lines().find(is_list) {
        Some(old) if old != masters_line(masters) => {
            files::replace(config, &text.replacen(old, &masters_line(masters), 1))
        }
        _ => Ok(()),
    }
}

fn masters_line(masters: &[String]) -> String {
    let masters: Vec<String> = masters.iter().map(|addr| format!("\"{addr}\"")).collect();
    format!("masters = [{}]", masters.join(", "))
}

/// The line of a chunkserver's configuration with the number of stores on its disk.
pub(super) fn stores_on_disk_line(chunkservers: u32) -> String {
    format!("stores_on_disk = {chunkservers}\n")
}

pub(super) fn make_chunkserver(
    dir: &Path,
    spec: &Spec,
    n: u32,
    masters: &[String],
    net: Option<&Net>,
) -> anyhow::Result<()> {
    let home = dir.join(format!("cs{n}"));
    let port = spec.ports.chunkserver_port(spec.bind, &ports::used_chunkserver_ports(dir))?;
    std::fs::create_dir_all(home.join("data"))?;
    let http = http_line(dir, spec, &format!("cs{n}"), net)?;
    files::create_new(&home.join("config.toml"), &(http + &chunkserver_config(spec, n, port, masters, net)))
}

/// Creates the directory of a master that joins an existing cluster. Can be repeated.
pub(super) fn make_joined_master(
    dir: &Path,
    spec: &Spec,
    cluster: &str,
    id: u64,
    listen: &str,
    binary: &Path,
) -> anyhow::Result<()> {
    let home = dir.join(format!("m{id}"));
    std::fs::create_dir_all(&home).with_context(|| format!("make {}", home.display()))?;
    let scale = spec.time_scale;
    let http = http_line(dir, spec, &format!("m{id}"), None)?;
    let config = format!(
        "{http}id = {id}\ncluster = \"{cluster}\"\nlisten = \"{listen}\"\ndir = \"data\"\ntime_scale = {scale}\n"
    );
    files::replace(&home.join("config.toml"), &config)?;
    init_master(binary, &home)
}

/// Creates the directory of a chunkserver that joins an existing cluster. Can be repeated.
pub(super) fn make_joined_chunkserver(
    dir: &Path,
    spec: &Spec,
    n: u32,
    masters: &[String],
) -> anyhow::Result<()> {
    let home = dir.join(format!("cs{n}"));
    std::fs::create_dir_all(home.join("data")).with_context(|| format!("make {}", home.display()))?;
    let port = spec.ports.chunkserver_port(spec.bind, &[])?;
    let http = http_line(dir, spec, &format!("cs{n}"), None)?;
    files::replace(&home.join("config.toml"), &(http + &chunkserver_config(spec, n, port, masters, None)))
}

/// The line of a new server's configuration with the address of its metrics.
fn http_line(dir: &Path, spec: &Spec, name: &str, net: Option<&Net>) -> anyhow::Result<String> {
    Ok(format!("http = \"{}\"\n", spec.ports.metrics_address(spec.bind, dir, name, net)?))
}

fn master_config(spec: &Spec, client: &ClientFile, id: u32) -> String {
    let member = |(addr, id): (&String, u32)| format!("{{ id = {id}, addr = \"{addr}\" }}");
    let members: Vec<String> = client.masters.iter().zip(1..).map(member).collect();
    format!(
        "id = {id}\ncluster = \"{}\"\nlisten = \"{}\"\ndir = \"data\"\ntime_scale = {}\ninitial = [{}]\n",
        client.cluster,
        client.masters[id as usize - 1],
        spec.time_scale,
        members.join(", ")
    )
}

fn chunkserver_config(spec: &Spec, n: u32, port: u16, masters: &[String], net: Option<&Net>) -> String {
    let rack = match spec.racks {
        0 => spec.bind.to_string(),
        racks => format!("r{}", (n - 1) % racks + 1),
    };
    let port = if port == 0 { String::new() } else { format!("port = {port}\n") };
    format!(
        "{}\ndata = [\"data\"]\n{}rack = \"{rack}\"\nbind = \"{}\"\n{port}{}",
        masters_line(masters),
        stores_on_disk_line(spec.chunkservers.max(1)),
        net.map_or(spec.bind, |net| net.addr(&format!("cs{n}"))),
        spec.chunkserver_extra
    )
}

fn master_addrs(spec: &Spec, net: Option<&Net>) -> anyhow::Result<Vec<String>> {
    if let Some(net) = net {
        let addr = |n| format!("{}:{MASTER_PORT}", net.name_or_addr(&format!("m{n}")));
        return Ok((1..=spec.masters).map(addr).collect());
    }
    spec.ports.master_addresses(spec.bind, spec.masters)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_servers_are_listed_and_in_the_order_of_their_numbers() {
        let dir = tempfile::tempdir().unwrap();
        for name in
            ["cs10", "cs2", "m2", "m1", ".cargo", "app", "m", "cs", "m01", "mcs1", "csm1", "x1", "m-1"]
        {
            std::fs::create_dir(dir.path().join(name)).unwrap();
            std::fs::write(dir.path().join(name).join("config.toml"), "").unwrap();
        }
        std::fs::create_dir(dir.path().join("cs3")).unwrap();
        assert_eq!(names(dir.path()).unwrap(), ["m1", "m2", "cs2", "cs10"]);
    }

    #[test]
    fn new_masters_replace_the_old_ones_in_a_configuration_and_nothing_else() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        std::fs::write(&path, "# mine\nmasters = [\"a:1\"]\nrack = \"r1\"\n").unwrap();
        set_masters(&path, &["a:1".into(), "b:1".into()]).unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        assert_eq!(text, "# mine\nmasters = [\"a:1\", \"b:1\"]\nrack = \"r1\"\n");
        let by_hand = "masters = [\n  \"a:1\",\n]\n";
        std::fs::write(&path, by_hand).unwrap();
        set_masters(&path, &["b:1".into()]).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), by_hand);
    }
}
