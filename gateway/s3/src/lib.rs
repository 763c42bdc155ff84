//! Serves directories of a cluster as S3 buckets. It keeps nothing itself, so there can be many gateways.

use client::Client;
use std::path::PathBuf;
use std::time::Duration;
use tokio::net::TcpListener;

/// Time limit of the gateway's client (`client::Config::deadline`). S3 clients wait for 30 s or longer.
pub const MASTERS_LIMIT: Duration = Duration::from_secs(20);

/// How to serve.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The directory whose directories are the buckets.
    pub root: Vec<u8>,
    /// Files with the certificate chain and its key, in PEM. Without them, the gateway speaks plain HTTP.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// Also accept `BUCKET.DOMAIN` as the host.
    pub domain: Option<String>,
    /// Whether deleted and replaced objects go into the trash.
    pub trash: bool,
}

/// Why a gateway cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The cluster refuses it, or does not answer.
    #[error(transparent)]
    Cluster(#[from] client::Error),
}

/// A gateway. Clones are the same gateway.
#[derive(Clone)]
pub struct Gateway {}

// SCAFFOLD: the signatures stay.
impl Gateway {
    /// Checks the masters' version, the root and the certificate, and fetches the S3 keys.
    pub async fn start(_client: Client, _options: Options) -> Result<Gateway, StartError> {
        Ok(Gateway {})
    }

    /// Answers requests until `stop` completes, and then waits up to 30 s for those that run.
    pub async fn serve(&self, _listener: TcpListener, _stop: impl Future<Output = ()>) {}

    /// Why it cannot answer requests now, if so.
    pub fn why_not_ready(&self) -> Option<String> {
        None
    }

    /// Its metrics and those of its client, in the text format of Prometheus.
    pub fn metrics(&self) -> String {
        String::new()
    }
}
