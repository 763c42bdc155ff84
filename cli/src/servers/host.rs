//! Reads the configurations and credentials of the servers in a directory of `cairn up`.

use crate::support::find_cluster::is_listening;
use client::{Client, ClientFile, Config};
use common::StoreId;
use ops::cluster::{CLIENT_FILE, names};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

pub fn master_configs(dir: &Path) -> Vec<master::config::Config> {
    let names = names(dir).unwrap_or_default().into_iter().filter(|name| name.starts_with('m'));
    names.filter_map(|name| master::config::Config::read(&dir.join(name).join("config.toml")).ok()).collect()
}

/// The stores of a chunkserver that the masters have registered.
pub fn store_ids(dir: &Path, name: &str) -> BTreeSet<StoreId> {
    let config = chunkserver::config::Config::read(&dir.join(name).join("config.toml"));
    let data = config.map(|config| config.data).unwrap_or_default();
    let metas = data.iter().filter_map(|data| chunkserver::dir::read_meta(data).ok());
    metas.filter(|meta| meta.store != 0).map(|meta| StoreId(meta.store)).collect()
}

/// A client with the certificate of this host's administrator. A host that has joined without a master has
/// none.
pub fn admin_client(dir: &Path) -> Option<Client> {
    let file = client::read_client_file(&dir.join(CLIENT_FILE)).ok()?;
    if file.certificate.is_none() && !file.authority.is_empty() {
        return None;
    }
    Client::new(Config::of_file(&file).ok()?).ok()
}

/// The credential of a chunkserver in this directory, with the masters of its configuration.
pub fn chunkserver_credential(dir: &Path) -> Option<ClientFile> {
    let config = chunkserver_config(dir)?;
    let own = client::read_client_file(&config.data.first()?.join(chunkserver::credential::FILE)).ok()?;
    Some(ClientFile { masters: config.masters, ..own })
}

/// Returns advice if the cluster lists a master on this host, other than `own`, that is not running.
/// Authenticates with a chunkserver's `credential`, since every host has a chunkserver.
pub async fn lost_master_advice(credential: &ClientFile, host: IpAddr, own: Option<u64>) -> Option<String> {
    let config = Config::of_file(credential).ok()?;
    let masters = chunkserver::credential::masters(config.cluster?, config.credentials, config.masters);
    let answers = masters.statuses(&credential.masters).await;
    let status = common::no_leader::latest(&answers)?;
    let is_here =
        |addr: &str| !host.is_loopback() && addr.parse::<SocketAddr>().is_ok_and(|at| at.ip() == host);
    let is_lost =
        |(id, addr, _): &&(u64, String, bool)| own != Some(*id) && is_here(addr) && !is_listening(addr);
    let (id, addr, _) = status.masters.iter().find(is_lost)?;
    Some(format!(
        "the cluster still lists master {id} at {addr}, but this host lacks its directory, and gets no other master in \
         its place. If that directory is lost, run `cairn admin master remove {id}` and `cairn admin token --master` on \
         another host, and then `cairn up --join TOKEN` on this one"
    ))
}

/// The configuration of a chunkserver that an existing cluster has in this directory.
pub fn chunkserver_config(dir: &Path) -> Option<chunkserver::config::Config> {
    if !dir.join(CLIENT_FILE).exists() {
        return None;
    }
    let name = names(dir).ok()?.into_iter().find(|name| name.starts_with("cs"))?;
    chunkserver::config::Config::read(&dir.join(name).join("config.toml")).ok()
}

/// Whether other hosts reach the servers in this directory.
pub fn has_external_address(dir: &Path) -> bool {
    chunkserver_config(dir).is_some_and(|config| !config.bind.is_loopback())
}
