//! Finds the cluster: by `--cluster` or `CAIRN_CLUSTER`, otherwise in `./cairn-data`.

use crate::support::output::eprint_line;
use anyhow::{Context, bail};
use client::resolver::{self, FIRST_LOOKUP_TIMEOUT};
use client::{Config, Owner};
use ops::cluster;
use ops::shell::shell_quote;
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The cluster's directory if none is named.
pub const DEFAULT_DIR: &str = "./cairn-data";
/// A running master on this machine accepts a connection within this time.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(300);

/// How to connect to the chosen cluster. New files belong to the user of this process.
pub fn find(cluster: &Option<String>) -> anyhow::Result<Config> {
    let (config, warning) = locate(cluster)?;
    if let Some(warning) = warning {
        eprint_line(format_args!("{warning}"));
    }
    // Commands with a short time limit would take a slow name server for an outage of the masters.
    resolver::wait_for_any_blocking(&config.masters);
    Ok(Config { owner: process_owner()?, ..config })
}

/// Like `find`, but prints no warning about the credential file's permissions.
pub fn find_silently(cluster: &Option<String>) -> anyhow::Result<Config> {
    Ok(Config { owner: process_owner()?, ..locate(cluster)?.0 })
}

/// Reads the file that names a cluster, and may contain a credential.
pub fn read_client_file(path: &Path) -> anyhow::Result<client::ClientFile> {
    client::read_client_file(path).map_err(anyhow::Error::msg)
}

pub fn process_owner() -> anyhow::Result<Owner> {
    let own = std::fs::metadata("/proc/self").context("look at /proc/self")?;
    Ok(Owner { uid: own.uid(), gid: own.gid() })
}

/// The client configuration, and a warning if its credential file is world-readable.
fn locate(cluster: &Option<String>) -> anyhow::Result<(Config, Option<String>)> {
    let named = cluster.as_deref().unwrap_or(DEFAULT_DIR);
    let path = Path::new(named);
    if path.is_dir() {
        return load_config(path, &path.join("cluster.toml"));
    }
    if path.is_file() {
        return load_config(path.parent().unwrap_or(Path::new("")), path);
    }
    if cluster.is_none() {
        bail!(
            "no cluster: {DEFAULT_DIR} does not exist. Name one with --cluster or CAIRN_CLUSTER: a credential file, such as \
             admin.toml in the directory of the first master; the directory of a local cluster; or addresses of masters. Or start \
             one with `cairn up`"
        );
    }
    let addrs: Vec<String> = named.split(',').map(|addr| addr.trim().to_owned()).collect();
    for addr in &addrs {
        if !addr.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        {
            bail!(
                "{}{named}: there is no such file or directory, and {addr:?} is not the address of a master, HOST:PORT",
                cluster_option_name()
            );
        }
    }
    Ok((Config::new(addrs), None))
}

/// The option or environment variable that named the cluster, as a prefix for error messages.
fn cluster_option_name() -> &'static str {
    let is_option = |arg: std::ffi::OsString| arg.as_encoded_bytes().starts_with(b"--cluster");
    if std::env::args_os().any(is_option) { "--cluster " } else { "CAIRN_CLUSTER=" }
}

/// The configuration of a cluster made by `cairn up`. Fails at once if the cluster is not running, since
/// nothing else would start it while a command waits.
fn load_config(dir: &Path, file: &Path) -> anyhow::Result<(Config, Option<String>)> {
    if !file.exists() && dir.join("up.lock").exists() {
        bail!(
            "the cluster in {} is not complete; `cairn up --dir {}` completes it",
            dir.display(),
            shell_quote(dir)
        );
    }
    let path = file;
    let file = read_client_file(path)?;
    resolver::prefetch(&file.masters);
    // The servers may also have been started one by one, without `cairn up`.
    if matches!(cluster::running_pid(dir), Ok(None)) && !file.masters.iter().any(|addr| is_listening(addr)) {
        bail!(
            "the cluster in {} is not running; `cairn up --detach --dir {}` starts it",
            dir.display(),
            shell_quote(dir)
        );
    }
    let config = Config::of_file(&file).map_err(anyhow::Error::msg)?;
    Ok((Config { credential_file: Some(path.into()), ..config }, warning_of_readable_key(path, &file)))
}

/// A warning if the private key is world-readable, as copies of a credential file often are.
fn warning_of_readable_key(path: &Path, file: &client::ClientFile) -> Option<String> {
    let mode = std::fs::metadata(path).ok()?.mode();
    (file.key.is_some() && mode & 0o004 != 0).then(|| {
        let shown = path.display();
        let word = shell_quote(path);
        format!("warning: all users of this machine can read the private key in {shown}: `chmod o= {word}`")
    })
}

/// Whether a program on this machine listens at an address.
pub fn is_listening(addr: &str) -> bool {
    let mut addrs = resolver::resolve_blocking(addr, FIRST_LOOKUP_TIMEOUT).into_iter().flatten();
    addrs.any(|addr| TcpStream::connect_timeout(&addr, CONNECT_TIMEOUT).is_ok())
}

/// Whether connections to `addr` definitely fail. A timeout does not count, since the host may just be far
/// away.
pub fn refuses_connections(addr: &str) -> bool {
    let is_certain = |error: std::io::Error| error.kind() != std::io::ErrorKind::TimedOut;
    match resolver::resolve_blocking(addr, CONNECT_TIMEOUT) {
        Ok(addrs) => {
            addrs.iter().all(|addr| TcpStream::connect_timeout(addr, CONNECT_TIMEOUT).is_err_and(is_certain))
        }
        Err(error) => is_certain(error),
    }
}

/// The absolute directory of a running `cairn up`, if `cluster` names that directory or a file in it.
pub fn running_cluster_dir(cluster: &Option<String>) -> Option<PathBuf> {
    let named = Path::new(cluster.as_deref().unwrap_or(DEFAULT_DIR)).canonicalize().ok()?;
    let dir = if named.is_dir() { named } else { named.parent()?.to_owned() };
    matches!(cluster::running_pid(&dir), Ok(Some(_))).then_some(dir)
}

/// The directory of the local cluster, if a directory was named.
pub fn cluster_dir(cluster: &Option<String>) -> Option<PathBuf> {
    let path = PathBuf::from(cluster.as_deref().unwrap_or(DEFAULT_DIR));
    path.is_dir().then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_private_key_that_others_can_read_is_reported() {
        let path = tempfile::NamedTempFile::new().unwrap();
        let path = path.path();
        let mut file = client::ClientFile::parse("cluster = \"0000000000000001\"\nmasters = []\n").unwrap();
        let mut is_reported = |mode, key: Option<&str>| {
            std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap();
            file.key = key.map(String::from);
            warning_of_readable_key(path, &file).is_some()
        };
        assert!(is_reported(0o644, Some("00")));
        assert!(!is_reported(0o640, Some("00")) && !is_reported(0o644, None));
    }
}
