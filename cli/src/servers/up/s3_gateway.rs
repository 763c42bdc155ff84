//! The S3 gateway of `cairn up`: a child process, with its files in the directory `gateway` of the cluster.

use super::start_notice::StartNotice::NoGateway;
use crate::admin::s3_keys::env_file::{self, KeyPair};
use crate::admin::s3_keys::{ensure_certificate, unrestricted_key};
use crate::args::s3::DEFAULT_ADDRESS;
use crate::servers::s3::listen_error;
use crate::support::output::{eprint_line, print_line};
use anyhow::{Context, bail};
use client::Client;
use common::wire::access::Role;
use common::{FileId, Principal};
use common_net::Credential;
use ops::cluster::{self, Ports};
use ops::files::write_private;
use ops::shell::shell_quote;
use std::fs::{DirBuilder, OpenOptions};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

/// The file with environment variables for S3 clients. Later starts read the gateway's address from it.
const ENV_FILE: &str = "gateway/env";
const CREDENTIAL_FILE: &str = "gateway/credential.toml";
/// The gateway's log contains object names, so it is not called `log.txt`, which `cairn admin diag` collects.
pub const LOG_FILE: &str = "gateway/s3.log";
const ENDPOINT_VAR: &str = "AWS_ENDPOINT_URL";
/// Gateways accept any region, but many clients need one.
const REGION: &str = "us-east-1";
/// Time limit for the process to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(45);
/// How long running requests may take when the cluster stops.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The value of `--s3`: whether it is given, and its address.
pub type S3Arg = Option<Option<SocketAddr>>;

/// The gateway's process, which is killed on drop.
pub struct Gateway {
    child: Child,
    log: PathBuf,
}

/// The address that the gateway of this cluster had before.
fn saved_address(dir: &Path) -> Option<SocketAddr> {
    let endpoint = env_file::shell_variable(&env_file::read(&dir.join(ENV_FILE)).ok()?, ENDPOINT_VAR)?;
    endpoint.strip_prefix("http://")?.parse().ok()
}

/// The gateway's address; `None` if no gateway is wanted. Port 0 reuses the port of the previous start.
fn listen_address(dir: &Path, arg: S3Arg) -> Option<SocketAddr> {
    match (arg, saved_address(dir)) {
        (Some(Some(addr)), Some(earlier)) if addr.port() == 0 && addr.ip() == earlier.ip() => Some(earlier),
        (Some(Some(addr)), _) => Some(addr),
        (Some(None), earlier) => earlier.or(Some(DEFAULT_ADDRESS)),
        (None, earlier) => earlier,
    }
}

fn check_port_free(addr: SocketAddr) -> anyhow::Result<()> {
    TcpListener::bind(addr).map(drop).map_err(|error| listen_error(addr, &error, "--s3"))
}

/// Refuses `--s3` with an address that cannot be used, before anything is started.
pub fn check_address(dir: &Path, arg: S3Arg) -> anyhow::Result<()> {
    listen_address(dir, arg).filter(|_| arg.is_some()).map_or(Ok(()), check_port_free)
}

/// Prints how to use the gateway, if the cluster has one.
pub fn print_usage(dir: &Path) {
    if let Some(addr) = saved_address(dir) {
        let env = shell_quote(dir.join(ENV_FILE));
        let endpoint = shell_quote(format!("http://{addr}"));
        print_line(format_args!(
            "  S3 on http://{addr}: . {env} && aws --endpoint-url {endpoint} s3 mb s3://data"
        ));
    }
}

impl Gateway {
    /// Starts the gateway if `--s3` is given or the cluster had one before. A failure is fatal only with
    /// `--s3`. `client` is the administrator, or `None` if the masters do not answer.
    ///
    /// The gateway dies with the calling thread, so that thread must live as long as the cluster.
    pub async fn start(dir: &Path, arg: S3Arg, client: Option<&Client>) -> anyhow::Result<Option<Gateway>> {
        let Some(addr) = listen_address(dir, arg) else { return Ok(None) };
        let started = async {
            let client = client.context("a gateway needs a master on this host, and a cluster that is up")?;
            Gateway::spawn(dir, prepare_files(dir, addr, client).await?).await
        };
        match started.await {
            Ok(gateway) => Ok(Some(gateway)),
            Err(error) if arg.is_some() => Err(error.context("--s3")),
            Err(error) => {
                NoGateway.report(dir, &format!("{error:#}"));
                Ok(None)
            }
        }
    }

    async fn spawn(dir: &Path, addr: SocketAddr) -> anyhow::Result<Gateway> {
        let log = dir.join(LOG_FILE);
        let file = OpenOptions::new().create(true).append(true).mode(0o600).open(&log);
        let mut child = Command::new(std::env::current_exe()?)
            .arg("--cluster")
            .arg(dir.join(CREDENTIAL_FILE))
            .args(["s3", "--listen", &addr.to_string(), "--die-with-parent", &std::process::id().to_string()])
            // The gateway must not report readiness to systemd on behalf of `cairn up`.
            .env_remove("NOTIFY_SOCKET")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(file.with_context(|| format!("open {}", log.display()))?)
            .kill_on_drop(true)
            .spawn()
            .context("start the gateway")?;
        let mut lines = BufReader::new(child.stdout.take().expect("it is piped")).lines();
        match tokio::time::timeout(START_TIMEOUT, lines.next_line()).await {
            Ok(Ok(Some(_))) => Ok(Gateway { child, log }),
            Ok(_) => bail!("the gateway has ended at once; see {}", log.display()),
            Err(_) => {
                bail!("the gateway is not ready after {} s; see {}", START_TIMEOUT.as_secs(), log.display())
            }
        }
    }

    /// Whether the gateway's process has exited. Prints a message if so.
    pub fn has_ended(&mut self) -> bool {
        let has_ended = matches!(self.child.try_wait(), Ok(Some(_)));
        if has_ended {
            print_line(format_args!("the S3 gateway has ended; see {}", self.log.display()));
        }
        has_ended
    }

    /// Lets running requests end, and kills the process if that takes too long.
    pub async fn stop(mut self) -> anyhow::Result<()> {
        if let Some(pid) = self.child.id() {
            cluster::signal(pid, "TERM")?;
        }
        if tokio::time::timeout(STOP_TIMEOUT, self.child.wait()).await.is_err() {
            self.child.kill().await.context("end the gateway")?;
        }
        Ok(())
    }
}

/// Writes the gateway's files, and returns its address. Refused credentials are replaced by new ones, so that
/// a removed S3 key does not return with the same secret.
async fn prepare_files(dir: &Path, mut addr: SocketAddr, client: &Client) -> anyhow::Result<SocketAddr> {
    ensure_certificate(client)?;
    if addr.port() == 0 {
        addr = Ports::any_free(addr.ip())?;
    }
    check_port_free(addr)?;
    let env = dir.join(ENV_FILE);
    let credential = dir.join(CREDENTIAL_FILE);
    let home = env.parent().expect("it is in a directory");
    let made = DirBuilder::new().recursive(true).mode(0o700).create(home);
    made.with_context(|| format!("make {}", home.display()))?;

    if !is_accepted(&credential, client).await? {
        let role = Role::Gateway { root: FileId::ROOT, ms: None };
        let (_, file) = client.admin().admit(&unique_name("gateway"), role).await?;
        write_private(&credential, &toml::to_string(&file)?)?;
    }
    let earlier = KeyPair::read(&env).ok();
    let keys = client.admin().list_s3_keys(None).await?;
    let pair = match earlier {
        Some(pair) if keys.iter().any(|key| key.id == pair.id) => pair,
        earlier => {
            let pair = KeyPair::random();
            client.admin().add_s3_key(unrestricted_key(unique_name("s3"), &pair)).await?;
            if earlier.is_some() {
                let env = env.display();
                eprint_line(format_args!("cairn: {env} has a new S3 key, since its last one is gone"));
            }
            pair
        }
    };
    let endpoint = format!("http://{addr}");
    let others = [(ENDPOINT_VAR, endpoint.as_str()), ("AWS_REGION", REGION), ("AWS_DEFAULT_REGION", REGION)];
    let text = others.map(|(name, value)| env_file::export_line(name, value)).concat() + &pair.to_exports();
    // Write only after a change, so that the cluster can start on a full disk.
    if env_file::read(&env).ok().as_ref() != Some(&text) {
        write_private(&env, &text)?;
    }
    Ok(addr)
}

/// Whether the masters accept a credential file. Removes a client that has missed a rotation of the
/// certificate authority.
async fn is_accepted(credential: &Path, client: &Client) -> anyhow::Result<bool> {
    let Ok(file) = client::read_client_file(credential) else { return Ok(false) };
    let Ok(Some(own)) = Credential::of(&file) else { return Ok(false) };
    let members = client.admin().members().await?;
    let Some(member) = members.iter().find(|member| Some(member.key) == own.key()) else { return Ok(false) };
    if !member.is_outdated || !matches!(member.who, Principal::Client(_)) {
        return Ok(true);
    }
    // Until the rotation ends, the old certificate is valid, and the gateway renews it. A test connection
    // would be unreliable: masters that have just started briefly accept a retired certificate authority.
    let trusted = client.admin().trusted_authorities().await?;
    if own.signer().is_some_and(|signer| trusted.contains(&signer)) {
        return Ok(true);
    }
    client.admin().remove_member(member.who).await?;
    Ok(false)
}

/// A client name with a random suffix, since each host can have a gateway, and an interrupted start can leave
/// a client behind.
fn unique_name(kind: &str) -> String {
    format!("up-{kind}-{:08x}", rand::random::<u32>())
}
