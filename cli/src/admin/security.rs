//! `cairn admin security`: introduces certificates in a running open cluster, and then enforces them.

use crate::args::SecurityCommand;
use crate::support::find_cluster::{self, DEFAULT_DIR, cluster_dir, is_listening, read_client_file};
use crate::support::output::{eprint_line, print_as, print_json, wait_notifier};
use crate::support::own_clusters::{self, ADMINISTRATOR_FILE};
use anyhow::{Context, bail, ensure};
use client::{Client, ClientFile, Config, Security};
use common::wire::access::PlainCaller;
use common::{ClientNumber, Code, Feature, Principal, ServerId};
use master::credential::CREDENTIAL_FILE;
use master::founding::{FOUNDING_FILE, Founding};
use ops::cluster::CLIENT_FILE;
use serde_json::json;
use std::collections::BTreeSet;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The name of the first administrator.
const ADMIN_NAME: &str = "admin";
/// How often to check whether all servers have certificates.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for a request over TLS. Masters that have no certificates yet refuse TLS at once.
const TLS_REPLY_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn run(command: SecurityCommand, cluster: &Option<String>, json: bool) -> anyhow::Result<()> {
    match command {
        SecurityCommand::Permissive { config } => make_permissive(cluster, config.as_deref(), json).await,
        SecurityCommand::Required { yes } => require_certificates(cluster, yes, json).await,
    }
}

pub fn mode_name(security: Security) -> &'static str {
    match security {
        Security::Open => "open",
        Security::Permissive => "permissive",
        Security::Closed => "closed",
    }
}

pub fn mode_advice(security: Security) -> Option<&'static str> {
    match security {
        Security::Open => Some(
            "this cluster is open to everybody who reaches its ports; `cairn admin security permissive` begins to close it",
        ),
        Security::Permissive => {
            Some("callers without a certificate are served, too; `cairn admin security required` ends that")
        }
        Security::Closed => None,
    }
}

/// A master on this machine, and where the administrator's file goes.
struct LocalMaster {
    master: master::config::Config,
    admin_file: PathBuf,
}

impl LocalMaster {
    /// Finds the master from its configuration file, or else in a directory that `cairn up` made.
    fn find(cluster: &Option<String>, config: Option<&Path>) -> anyhow::Result<LocalMaster> {
        let read = |path: &Path| master::config::Config::read(path).map_err(anyhow::Error::msg);
        if let Some(config) = config {
            let administrator = std::path::absolute(ADMINISTRATOR_FILE)?;
            return Ok(LocalMaster { master: read(config)?, admin_file: administrator });
        }
        let dir = cluster_dir(cluster).with_context(|| {
            format!(
                "{} is not the directory of a cluster. Run this on the machine of a master, and name the master's \
                 configuration with --config",
                cluster.as_deref().unwrap_or(DEFAULT_DIR)
            )
        })?;
        let dir = dir.canonicalize().with_context(|| format!("find {}", dir.display()))?;
        let names = ops::cluster::names(&dir)?;
        let masters = names.iter().filter(|name| name.starts_with('m'));
        let masters = masters.map(|name| read(&dir.join(name).join("config.toml")));
        let masters = masters.collect::<anyhow::Result<Vec<_>>>()?;
        let master = masters.into_iter().find(|master| is_listening(&master.listen));
        let master = master.with_context(|| format!("no master in {} is running", dir.display()))?;
        Ok(LocalMaster { master, admin_file: dir.join(ADMINISTRATOR_FILE) })
    }

    /// Whether a new certificate authority is in the master's directory, and the master has yet to adopt it.
    fn has_pending_authority(&self) -> bool {
        self.master.dir.join(FOUNDING_FILE).exists()
    }

    /// The error message for a cluster that has a certificate authority, but whose administrator's file is
    /// not here.
    fn missing_admin_message(&self) -> String {
        let administrator = self.admin_file.display();
        format!(
            "this cluster has an authority already, but {administrator} is not the file of its administrator. Repeat this in \
             the directory where it was first given: it has written {ADMINISTRATOR_FILE} there. If that file is lost, make \
             another administrator: cairn --cluster {} admin client add NAME --admin",
            ops::shell::shell_quote(self.master.dir.join(CREDENTIAL_FILE))
        )
    }

    /// Creates the certificate authority and the first administrator. The master adopts the authority when it
    /// finds `FOUNDING_FILE` in its directory.
    fn create_authority(&self, masters: Vec<String>) -> anyhow::Result<ClientFile> {
        let mut founding = Founding::new(self.master.cluster_id(), masters);
        let file = founding.admit(Principal::Client(ClientNumber(1)), ADMIN_NAME);
        // The administrator's file comes first: without it, a closed cluster could not be administered.
        ops::files::write_private(&self.admin_file, &toml::to_string(&file)?)?;
        founding.write(&self.master.dir)?;
        Ok(file)
    }
}

async fn make_permissive(cluster: &Option<String>, config: Option<&Path>, json: bool) -> anyhow::Result<()> {
    let local = match LocalMaster::find(cluster, config) {
        Ok(local) => Some(local),
        Err(error) if config.is_some() => return Err(error),
        // A client with a certificate needs no local master to make the cluster permissive.
        Err(error) => match find_cluster::find(cluster).and_then(|config| Ok(Client::new(config)?)) {
            Ok(client) if client.admin().has_certificate() => None,
            _ => return Err(error),
        },
    };
    let reached = match &local {
        Some(LocalMaster { master, .. }) if config.is_some() => {
            Config { cluster: Some(master.cluster_id()), ..Config::new(vec![master.listen.clone()]) }
        }
        _ => find_cluster::find(cluster)?,
    };
    let on_wait = wait_notifier(&reached);
    let client = Client::connect_telling(reached, on_wait).await?;
    let Some(local) = local.filter(|_| !client.admin().has_certificate()) else {
        client.admin().require_certificates(false).await?;
        print_as(
            json,
            &json!({"security": "permissive"}),
            mode_advice(Security::Permissive).unwrap_or_default(),
        );
        return Ok(());
    };

    let waits = |wanting: &str| eprint_line(format_args!("cairn: waiting for {wanting}"));
    let masters = client.wait_for_feature(Feature::Certificates, waits).await?;
    let file = match resumable_admin_file(&local).await? {
        Some(file) => file,
        None => {
            // The master would discard a second certificate authority.
            ensure!(!has_authority(&client).await?, "{}", local.missing_admin_message());
            local.create_authority(masters.clone())?
        }
    };
    let administrator = admin_client(&file)?;
    wait_for_certificates(&client, &administrator, &masters).await?;
    own_clusters::link(&local.admin_file, &file)?;
    let shown = local.admin_file.display();
    if json {
        print_json(&json!({"security": "permissive", "file": local.admin_file}))
    } else {
        println!(
            "all servers have certificates, and callers without one are still served. {shown} is the file of the \
             administrator: keep it secret.\nNext: `cairn admin client add NAME` for each other client, then `cairn \
             admin security required`"
        )
    }
    Ok(())
}

/// Whether the cluster has a certificate authority. The masters refuse `members` to any caller without a
/// certificate, but the error code is `Unexpected` only if they have no authority.
async fn has_authority(client: &Client) -> anyhow::Result<bool> {
    match client.admin().members().await {
        Err(client::Error::Refused(refusal)) if refusal.code == Code::Unexpected => Ok(false),
        Ok(_) | Err(client::Error::Refused(_)) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

fn admin_client(file: &ClientFile) -> anyhow::Result<Client> {
    let config = Config::of_file(file).map_err(anyhow::Error::msg)?;
    Ok(Client::new(Config { deadline: TLS_REPLY_TIMEOUT, ..config })?)
}

/// The administrator's file from an interrupted run, if the masters have adopted its CA or are about to.
async fn resumable_admin_file(local: &LocalMaster) -> anyhow::Result<Option<ClientFile>> {
    if !local.admin_file.exists() {
        ensure!(
            !local.has_pending_authority(),
            "{} is missing. If you cannot find it, delete {}, and repeat this",
            local.admin_file.display(),
            local.master.dir.join(FOUNDING_FILE).display()
        );
        return Ok(None);
    }
    let file = read_client_file(&local.admin_file)?;
    ensure!(
        file.cluster == local.master.cluster_id().to_string(),
        "{} belongs to cluster {}: give this command in another directory",
        local.admin_file.display(),
        file.cluster
    );
    if local.has_pending_authority() {
        return Ok(Some(file));
    }
    match admin_client(&file)?.admin().members().await {
        Ok(_) => Ok(Some(file)),
        // The earlier run ended before it passed the certificate authority to the master.
        Err(client::Error::Refused(_)) => Ok(None),
        Err(error) => Err(error).with_context(|| {
            format!(
                "the masters do not answer; repeat this when they do. If you have deleted `{FOUNDING_FILE}` to begin again, \
                 delete {}, too",
                local.admin_file.display()
            )
        }),
    }
}

/// Waits until the masters and all chunkservers in use have certificates, and tells the user who has none
/// yet.
async fn wait_for_certificates(
    client: &Client,
    administrator: &Client,
    masters: &[String],
) -> anyhow::Result<()> {
    let mut printed = String::new();
    loop {
        let found = async {
            client::Result::Ok((
                administrator.admin().members().await?,
                administrator.admin().stores().await?,
            ))
        };
        let wanting = match found.await {
            Ok((members, stores)) => {
                let have: BTreeSet<Principal> = members.iter().map(|member| member.who).collect();
                let used = stores.iter().filter(|store| store.up).map(|store| store.server);
                let lack: BTreeSet<_> =
                    used.filter(|server| !have.contains(&Principal::Server(*server))).collect();
                if lack.is_empty() {
                    return Ok(());
                }
                let names: Vec<String> = lack.iter().map(ToString::to_string).collect();
                format!(
                    "the certificates of {}. A chunkserver of an earlier version needs an upgrade",
                    names.join(", ")
                )
            }
            Err(_) => match find_unresponsive(client, masters).await {
                Some(addr) => format!("the master at {addr}, which does not answer: start it, or remove it"),
                None => {
                    "the certificates of the masters. The log of the leading master names problems".into()
                }
            },
        };
        if wanting != printed {
            eprint_line(format_args!("cairn: waiting for {wanting}"));
            printed = wanting;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The address of a master that does not answer.
async fn find_unresponsive<'a>(client: &Client, masters: &'a [String]) -> Option<&'a str> {
    for addr in masters {
        if client.admin().identity_of(addr).await.is_none() {
            return Some(addr);
        }
    }
    None
}

async fn require_certificates(cluster: &Option<String>, cut_off: bool, json: bool) -> anyhow::Result<()> {
    let config = find_cluster::find(cluster)?;
    let on_wait = wait_notifier(&config);
    let client = Client::connect_telling(config, on_wait).await?;
    ensure!(
        client.admin().has_certificate(),
        "this needs the credential file of an administrator. In an open cluster, begin with `cairn admin security \
         permissive`; it makes one"
    );
    let callers = client.admin().callers_without_certificate().await?;
    for PlainCaller { addr, caller, idle_ms, .. } in &callers {
        let text = format!("{addr:<22} {caller:?}, last request {} s ago", idle_ms / 1000);
        print_as(json, &json!({"addr": addr, "kind": format!("{caller:?}"), "idle_ms": idle_ms}), text);
    }
    let away = chunkservers_without_certificate(&client).await?;
    for server in away.iter().map(ServerId::to_string) {
        let text = format!("{server:<22} Server, does not run");
        print_as(json, &json!({"server": server, "kind": "Server"}), text);
    }
    if !callers.is_empty() && !cut_off {
        bail!(
            "{} callers have no certificate. `cairn admin client add` makes a file for each machine; --yes cuts them \
             off",
            callers.len()
        );
    }
    if !away.is_empty() && !cut_off {
        bail!(
            "{} chunkservers have no certificate. Start them, and repeat this. With --yes, they can only come back with \
             a token (`cairn admin token`)",
            away.len()
        );
    }
    client.admin().require_certificates(true).await?;
    if let Some(dir) = cluster_dir(cluster) {
        let dir = dir.canonicalize()?;
        if let Some(file) = install_admin_file(&dir)? {
            own_clusters::link(&dir.join(CLIENT_FILE), &file)?;
        }
    }
    let text = "the cluster is closed: it serves only members with a certificate";
    print_as(json, &json!({"security": "required"}), text);
    Ok(())
}

/// The chunkservers that are down and have missed the issuing of certificates. Running chunkservers without a
/// certificate appear in `callers_without_certificate` instead.
async fn chunkservers_without_certificate(client: &Client) -> anyhow::Result<BTreeSet<ServerId>> {
    let members: BTreeSet<Principal> =
        client.admin().members().await?.iter().map(|member| member.who).collect();
    let stores = client.admin().stores().await?;
    let away = stores.iter().filter(|store| !store.up && !store.given_up).map(|store| store.server);
    Ok(away.filter(|server| !members.contains(&Principal::Server(*server))).collect())
}

/// Moves the administrator's file to `cluster.toml` in a directory of `cairn up`, and returns it if anything
/// changed. Called only once the cluster is closed, because older builds cannot read the new file.
fn install_admin_file(dir: &Path) -> anyhow::Result<Option<ClientFile>> {
    let administrator = dir.join(ADMINISTRATOR_FILE);
    let cluster = dir.join(CLIENT_FILE);
    if administrator.symlink_metadata().is_ok_and(|found| found.is_symlink()) {
        return Ok(None);
    }
    let file = if administrator.exists() {
        let file = read_client_file(&administrator)?;
        std::fs::rename(&administrator, &cluster)
            .with_context(|| format!("replace {}", cluster.display()))?;
        file
    } else {
        // An earlier run may have been interrupted after the rename.
        read_client_file(&cluster)?
    };
    if file.certificate.is_none() {
        return Ok(None);
    }
    // Keep the old path valid, since running mounts may use it.
    symlink(CLIENT_FILE, &administrator).with_context(|| format!("make {}", administrator.display()))?;
    Ok(Some(file))
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::ClusterId;

    #[test]
    fn a_closed_cluster_has_one_copy_of_the_administrators_key() {
        let dir = tempfile::tempdir().unwrap();
        let administrator = dir.path().join(ADMINISTRATOR_FILE);
        let cluster = dir.path().join(CLIENT_FILE);
        let open = "cluster = \"00000000000000aa\"\nmasters = [\"127.0.0.1:7000\"]\n";
        std::fs::write(&cluster, open).unwrap();
        assert!(install_admin_file(dir.path()).unwrap().is_none());
        assert_eq!(std::fs::read_to_string(&cluster).unwrap(), open, "there is no administrator");
        assert!(!administrator.exists());
        let mut founding = Founding::new(ClusterId(0xaa), vec!["127.0.0.1:7000".into()]);
        let file = founding.admit(Principal::Client(ClientNumber(1)), ADMIN_NAME);
        std::fs::write(&administrator, toml::to_string(&file).unwrap()).unwrap();
        for is_new in [true, false, true, false] {
            let completed = install_admin_file(dir.path()).unwrap();
            assert_eq!(completed.map(|completed| completed.key), is_new.then(|| file.key.clone()));
            assert_eq!(read_client_file(&cluster).unwrap().key, file.key);
            assert_eq!(std::fs::read_link(&administrator).unwrap(), Path::new(CLIENT_FILE));
            if !is_new {
                // As after a crash before the link was made.
                std::fs::remove_file(&administrator).unwrap();
            }
        }
    }
}
