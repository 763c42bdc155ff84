//! Finds a cluster by the values that `cairn --cluster` takes.

use crate::errors::os_error;
use client::{Config, Owner, read_client_file, resolver};
use pyo3::PyResult;
use rustix::process::{getgid, getuid};
use std::ffi::OsStr;
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

/// A running master on this machine accepts a connection within this time.
const ACCEPTS_WITHIN: Duration = Duration::from_secs(1);

/// The configuration for a directory of `cairn up`, a credential file, or addresses of masters. New
/// directories belong to the user of this process.
///
/// No error is a `FileNotFoundError`, which callers would take for an answer about their path.
pub fn config_of(named: &OsStr) -> PyResult<Config> {
    let path = Path::new(named);
    let config = match (path.is_dir(), path.exists()) {
        (true, _) => of_local_cluster(path)?,
        (false, true) => of_file(path)?,
        (false, false) => of_addresses(named)?,
    };
    Ok(Config { owner: Owner { uid: getuid().as_raw(), gid: getgid().as_raw() }, ..config })
}

fn of_file(path: &Path) -> PyResult<Config> {
    let config = read_client_file(path).and_then(|file| Config::of_file(&file));
    let config = config.map_err(|why| os_error(libc::EINVAL, why, path.as_os_str()))?;
    Ok(Config { credential_file: Some(path.into()), ..config })
}

/// Fails at once if the cluster is not running, since nothing would start it while a program waits.
fn of_local_cluster(dir: &Path) -> PyResult<Config> {
    let config = of_file(&dir.join("cluster.toml"))?;
    resolver::prefetch(&config.masters);
    let is_refused = |addr| {
        let connection = TcpStream::connect_timeout(&addr, ACCEPTS_WITHIN);
        connection.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
    };
    let is_down = |master: &String| {
        resolver::resolve_blocking(master, ACCEPTS_WITHIN)
            .is_ok_and(|addrs| addrs.into_iter().all(is_refused))
    };
    if config.masters.iter().all(is_down) {
        let why = "the cluster is not running; `cairn up --detach --dir DIRECTORY` starts it";
        return Err(os_error(libc::ECONNREFUSED, why, dir.as_os_str()));
    }
    Ok(config)
}

fn of_addresses(named: &OsStr) -> PyResult<Config> {
    let addrs: Vec<String> = named.to_string_lossy().split(',').map(|addr| addr.trim().into()).collect();
    let is_address = |addr: &String| {
        addr.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
    };
    if !addrs.iter().all(is_address) {
        let why = "no cluster; start one with `cairn up`, or name one with the option `cluster` or CAIRN_CLUSTER \
                   (a credential file, the directory of a local cluster, or addresses of masters, HOST:PORT)";
        return Err(os_error(libc::EINVAL, why, named));
    }
    Ok(Config::new(addrs))
}
