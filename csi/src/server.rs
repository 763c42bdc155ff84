//! The init container, startup probe and stop hook of a master's or chunkserver's pod.

mod capacity;
mod replicas;
mod stops;

use crate::credential::{self, CREDENTIAL_ENTRY, SECRET_TYPE, TOKEN_ENTRY};
use anyhow::{Context, bail, ensure};
use client::ClientFile;
use common::Principal;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::Api;
use kube::api::PostParams;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A master that takes longer to reply counts as down.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
const HTTP_PORT: u16 = 7200;
/// A master that belongs to no cluster says so by accepting connections here.
const UNINITIALIZED_PORT: u16 = 7001;

#[derive(clap::Subcommand)]
pub enum Step {
    /// Write the configuration, and found or join the cluster unless this server is a member
    Prepare(Prepare),
    /// Wait until the cluster can spare this server, and announce its maintenance
    Leave {
        #[command(flatten)]
        server: stops::Server,
        /// Length of the maintenance
        #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u32).range(1..=604_800))]
        away_for: u32,
    },
    /// End the maintenance of this server; fail if it is not back in service yet
    Return(stops::Server),
    /// Wait until all chunks have their replicas; fail if no master answers. Earlier charts use this in place
    /// of `leave`
    WaitForReplicas(stops::Server),
}

#[derive(clap::Args)]
pub struct Prepare {
    #[arg(value_parser = ["master", "chunkserver"])]
    kind: String,
    /// Text of the configuration, without directory and IP addresses
    #[arg(long)]
    settings: String,
    /// Where to write the configuration
    #[arg(long)]
    config: PathBuf,
    /// The server's directory
    #[arg(long)]
    dir: PathBuf,
    /// Most that a chunkserver stores, such as 100Gi, unless its settings have `capacity_bytes`
    #[arg(long)]
    capacity: Option<String>,
    /// Name of this pod
    #[arg(long)]
    pod: String,
    /// IP address of this pod
    #[arg(long)]
    address: IpAddr,
    /// Addresses of all masters
    #[arg(long, value_delimiter = ',', required = true)]
    masters: Vec<String>,
    /// Secret in which the controller puts a join token
    #[arg(long)]
    token_secret: String,
    /// Secret that gets the administrator's credential of a new cluster
    #[arg(long, required_if_eq("kind", "master"))]
    admin_secret: Option<String>,
}

pub async fn run(step: Step) -> anyhow::Result<()> {
    let prepare = match step {
        Step::Prepare(prepare) => prepare,
        Step::Leave { server, away_for } => {
            return server.prepare_stop(Duration::from_secs(away_for.into())).await;
        }
        Step::Return(server) => return server.end_maintenance().await,
        Step::WaitForReplicas(server) => return replicas::wait_until_replicated(&server).await,
    };
    prepare.write_config()?;
    let secrets = Api::default_namespaced(crate::api::connect().await?);
    if prepare.master_address().is_some() && !prepare.has_certificate() {
        let listener = TcpListener::bind((prepare.address, UNINITIALIZED_PORT))
            .await
            .context("listen for the first master")?;
        tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    }
    let mut reported = String::new();
    while let Err(error) = prepare.try_initialize(&secrets).await {
        if std::mem::replace(&mut reported, format!("{error:#}")) != reported {
            tracing::info!("waiting: {reported}");
        }
        sleep(RETRY_DELAY).await;
    }
    // Write the configuration again: an administrator may have restored the master meanwhile.
    prepare.write_config()
}

impl Prepare {
    fn master_address(&self) -> Option<&String> {
        self.masters.iter().find(|address| address.starts_with(&format!("{}.", self.pod)))
    }

    fn write_config(&self) -> anyhow::Result<()> {
        crate::records::private_directory(self.dir.clone())
            .with_context(|| format!("make {}", self.dir.display()))?;
        let mut config: toml::Table = self.settings.parse().context("the server's settings")?;
        let size = self.capacity.clone().filter(|_| !config.contains_key("capacity_bytes"));
        let mut set = |key: &str, value: toml::Value| config.insert(key.into(), value);
        // `kubectl port-forward` connects to the loopback address.
        let any: IpAddr =
            if self.address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        set("http", SocketAddr::new(any, HTTP_PORT).to_string().into());
        let dir = self.dir.display().to_string();
        if self.kind == "master" {
            set("listen", self.master_address().context("this pod is not among --masters")?.clone().into());
            set("dir", dir.into());
            if let Some((cluster, id)) = self.restored_identity() {
                set("cluster", cluster.into());
                set("id", i64::try_from(id)?.into());
            }
        } else {
            set("masters", self.masters.clone().into());
            set("data", vec![dir].into());
            set("bind", self.address.to_string().into());
        }
        if let Some(size) = size {
            let bytes = crate::quantity::bytes(&Quantity(size))?;
            if capacity::limit_applies(&self.dir, bytes).context("measure the chunkserver's directory")? {
                set("capacity_bytes", i64::try_from(bytes)?.into());
            }
        }
        std::fs::write(&self.config, toml::to_string(&config)?)
            .with_context(|| format!("write {}", self.config.display()))
    }

    /// The cluster and id of a master restored from a backup. Such a master temporarily uses a lost master's
    /// certificate, which names the wrong id.
    fn restored_identity(&self) -> Option<(String, u64)> {
        let identity = std::fs::read_to_string(self.dir.join("identity")).ok()?;
        let id = identity.lines().find_map(|line| line.strip_prefix("master "))?.parse().ok()?;
        let file = client::read_client_file(&self.dir.join(CREDENTIAL_ENTRY)).ok()?;
        let named = common_net::Credential::of(&file).ok()??.principal()?;
        (named != Principal::Master(id)).then_some((file.cluster, id))
    }

    /// Returns `Ok` when the server can start. Each step can be interrupted and repeated.
    async fn try_initialize(&self, secrets: &Api<Secret>) -> anyhow::Result<()> {
        let has_certificate = self.has_certificate();
        let Some((listen, admin_secret)) = self.master_address().zip(self.admin_secret.as_ref()) else {
            return if has_certificate { Ok(()) } else { self.join(secrets).await };
        };
        // The DNS name can still resolve to the previous pod's address.
        UdpSocket::bind(listen).await.with_context(|| format!("{listen} does not lead to this pod yet"))?;
        match has_certificate {
            true if self.dir.join("identity").exists() => {}
            true => self.init(None).await?,
            false if self.may_create_cluster(secrets, admin_secret).await? => self.init(None).await?,
            false => self.join(secrets).await?,
        }
        self.store_admin_credential(secrets, admin_secret).await
    }

    /// Only the first master creates a cluster, and only if all other masters are uninitialized. Otherwise it
    /// may just have lost its volume.
    async fn may_create_cluster(&self, secrets: &Api<Secret>, admin_secret: &str) -> anyhow::Result<bool> {
        if self.master_address() != self.masters.first() || secrets.get_opt(admin_secret).await?.is_some() {
            return Ok(false);
        }
        for other in &self.masters[1..] {
            let host = other.rsplit_once(':').map_or(other.as_str(), |(host, _)| host);
            // An earlier address could lead to another pod, so wait for the name server, however slow it is.
            let found = tokio::net::lookup_host((host, UNINITIALIZED_PORT)).await;
            let addrs: Vec<_> = found.into_iter().flatten().collect();
            if !matches!(timeout(REPLY_TIMEOUT, TcpStream::connect(&addrs[..])).await, Ok(Ok(_))) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn has_certificate(&self) -> bool {
        client::read_client_file(&self.dir.join(CREDENTIAL_ENTRY))
            .is_ok_and(|file| file.certificate.is_some())
    }

    async fn join(&self, secrets: &Api<Secret>) -> anyhow::Result<()> {
        let secret = secrets.get_opt(&self.token_secret).await?;
        match (secret.as_ref().and_then(|secret| credential::entry(secret, TOKEN_ENTRY)), &self.admin_secret)
        {
            (Some(token), _) => self.init(Some(token)).await,
            (None, None) => bail!("the controller has made no join token yet"),
            (None, Some(admin)) => bail!(
                "the controller has made no join token yet. A new cluster needs the pods of all masters. If this master has lost its volume, remove it with `cairn admin \
                 master remove`. If the whole cluster is gone, delete Secret {admin} to found a new one"
            ),
        }
    }

    async fn init(&self, token: Option<&[u8]>) -> anyhow::Result<()> {
        let mut command = tokio::process::Command::new(crate::cairn_program()?);
        command
            .args([&self.kind, "--init", "--config"])
            .arg(&self.config)
            .args(token.iter().flat_map(|_| ["--join", "-"]));
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .context("run cairn")?;
        // If the child does not read the token, its exit status says why.
        let _ = child.stdin.take().expect("it is piped").write_all(token.unwrap_or_default()).await;
        let output = child.wait_with_output().await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        tracing::info!("this {} is a member of the cluster now", self.kind);
        Ok(())
    }

    /// Moves the administrator's credential file, created when the cluster was founded, into its Secret.
    async fn store_admin_credential(&self, secrets: &Api<Secret>, name: &str) -> anyhow::Result<()> {
        let path = self.dir.join("admin.toml");
        if !path.exists() {
            return Ok(());
        }
        let file = ClientFile {
            masters: self.masters.clone(),
            ..client::read_client_file(&path).map_err(anyhow::Error::msg)?
        };
        let stored = match secrets.get_opt(name).await? {
            Some(stored) => stored,
            None => {
                let secret = credential::new_secret(
                    name,
                    SECRET_TYPE,
                    CREDENTIAL_ENTRY,
                    toml::to_string(&file)?.into(),
                );
                secrets
                    .create(&PostParams::default(), &secret)
                    .await
                    .with_context(|| format!("create Secret {name}"))?
            }
        };
        ensure!(
            credential::of_secret(&stored)?.cluster == file.cluster,
            "Secret {name} is for another cluster than this master"
        );
        Ok(std::fs::remove_file(path)?)
    }
}
