//! What runs in the pod of a master or chunkserver before the server starts, and before it stops.

mod replicas;

use crate::credential::{self, ENTRY, KIND, TOKEN};
use anyhow::{Context, bail, ensure};
use client::ClientFile;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use kube::api::PostParams;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

const AGAIN: Duration = Duration::from_secs(1);
/// A master that takes longer counts as down.
const ANSWERED_WITHIN: Duration = Duration::from_secs(3);
const HTTP_PORT: u16 = 7200;
/// A master that belongs to no cluster says so by accepting connections here.
const EMPTY_PORT: u16 = 7001;

#[derive(clap::Subcommand)]
pub enum Step {
    /// Write the configuration, and found or join the cluster unless this server is a member
    Prepare(Prepare),
    /// Wait until all chunks have their replicas; fail if no master answers
    WaitForReplicas {
        /// The chunkserver's credential file
        credential: PathBuf,
        /// Addresses of all masters
        #[arg(long, value_delimiter = ',', required = true)]
        masters: Vec<String>,
    },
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
        Step::WaitForReplicas { credential, masters } => return replicas::wait(&credential, &masters).await,
    };
    prepare.write_config()?;
    let secrets = Api::default_namespaced(kube::Client::try_default().await.context("find the API server")?);
    if prepare.listen().is_some() && !prepare.has_certificate() {
        let listener =
            TcpListener::bind((prepare.address, EMPTY_PORT)).await.context("listen for the first master")?;
        tokio::spawn(async move { while listener.accept().await.is_ok() {} });
    }
    let mut reported = String::new();
    while let Err(error) = prepare.advance(&secrets).await {
        if std::mem::replace(&mut reported, format!("{error:#}")) != reported {
            tracing::info!("waiting: {reported}");
        }
        sleep(AGAIN).await;
    }
    Ok(())
}

impl Prepare {
    /// The address of this pod's master.
    fn listen(&self) -> Option<&String> {
        self.masters.iter().find(|address| address.starts_with(&format!("{}.", self.pod)))
    }

    fn write_config(&self) -> anyhow::Result<()> {
        let mut config: toml::Table = self.settings.parse().context("the server's settings")?;
        let mut set = |key: &str, value: toml::Value| config.insert(key.into(), value);
        set("http", SocketAddr::new(self.address, HTTP_PORT).to_string().into());
        let dir = self.dir.display().to_string();
        if self.kind == "master" {
            set("listen", self.listen().context("this pod is not among --masters")?.clone().into());
            set("dir", dir.into());
        } else {
            set("masters", self.masters.clone().into());
            set("data", vec![dir].into());
            set("bind", self.address.to_string().into());
        }
        crate::records::private_directory(self.dir.clone())
            .with_context(|| format!("make {}", self.dir.display()))?;
        std::fs::write(&self.config, toml::to_string(&config)?)
            .with_context(|| format!("write {}", self.config.display()))
    }

    /// Returns `Ok` when the server can start. Each step can be interrupted and repeated.
    async fn advance(&self, secrets: &Api<Secret>) -> anyhow::Result<()> {
        let has_certificate = self.has_certificate();
        let Some((listen, admin_secret)) = self.listen().zip(self.admin_secret.as_ref()) else {
            return if has_certificate { Ok(()) } else { self.join(secrets).await };
        };
        // The name can still lead to the last pod's address.
        UdpSocket::bind(listen).await.with_context(|| format!("{listen} does not lead to this pod yet"))?;
        match has_certificate {
            true if self.dir.join("identity").exists() => {}
            true => self.init(None).await?,
            false if self.may_found(secrets, admin_secret).await? => self.init(None).await?,
            false => self.join(secrets).await?,
        }
        self.publish_administrator(secrets, admin_secret).await
    }

    /// Only the first master founds a cluster, and only if all others say that they are empty, too: it may have lost its volume.
    async fn may_found(&self, secrets: &Api<Secret>, admin_secret: &str) -> anyhow::Result<bool> {
        if self.listen() != self.masters.first() || secrets.get_opt(admin_secret).await?.is_some() {
            return Ok(false);
        }
        for other in &self.masters[1..] {
            let host = other.rsplit_once(':').map_or(other.as_str(), |(host, _)| host);
            if !matches!(timeout(ANSWERED_WITHIN, TcpStream::connect((host, EMPTY_PORT))).await, Ok(Ok(_))) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn has_certificate(&self) -> bool {
        client::read_client_file(&self.dir.join(ENTRY)).is_ok_and(|file| file.certificate.is_some())
    }

    async fn join(&self, secrets: &Api<Secret>) -> anyhow::Result<()> {
        let secret = secrets.get_opt(&self.token_secret).await?;
        match (secret.as_ref().and_then(|secret| credential::entry(secret, TOKEN)), &self.admin_secret) {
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
        // If it does not read the token, its status says why.
        let _ = child.stdin.take().expect("it is piped").write_all(token.unwrap_or_default()).await;
        let output = child.wait_with_output().await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        tracing::info!("this {} is a member of the cluster now", self.kind);
        Ok(())
    }

    /// Moves the file that founding has left into its Secret.
    async fn publish_administrator(&self, secrets: &Api<Secret>, name: &str) -> anyhow::Result<()> {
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
                let secret = credential::secret(name, KIND, ENTRY, toml::to_string(&file)?.into());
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
