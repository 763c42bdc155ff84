//! Serves directories of a cluster as S3 buckets. It keeps nothing itself, so there can be many gateways.
//!
//! A request passes `server` (connections), `dispatch` (signature, limits, route) and one module of `ops`.
//! The parsers and the rules of the protocol are modules without I/O.

mod auth;
mod body;
mod dispatch;
#[cfg(test)]
mod edit;
mod http;
mod model;
mod ops;
mod server;
mod sweep;
mod web;

use client::objects::Bucket;
use client::{Client, Code, RepeatedRequests};
use common::metrics::{CLIENT_HEDGED_READS, CLIENT_RETRIES, Page, S3_READY};
use futures::future::BoxFuture;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// Time limit of the gateway's client (`client::Config::deadline`). S3 clients wait for 30 s or longer.
pub const CLIENT_DEADLINE: Duration = Duration::from_secs(20);

/// The configuration of a gateway.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The directory whose subdirectories are the buckets. Empty means the client's own directory.
    pub root: Vec<u8>,
    /// Files with the certificate chain and its key, in PEM. Without them, the gateway speaks plain HTTP.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// Also accept `BUCKET.DOMAIN` as the host.
    pub domain: Option<String>,
    /// Whether deleted and replaced objects go into the trash.
    pub trash: bool,
    /// The origins whose pages may use the gateway, such as `https://app.example.org`. `*` stands for all.
    pub cors_origins: Vec<String>,
    /// Names or access key IDs of the S3 keys whose objects everybody may read.
    pub public_s3_keys: Vec<String>,
    /// Whether the operator declares that the disks of all servers are encrypted.
    pub encrypted_disks: bool,
}

/// Why a gateway cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The cluster refuses the gateway, or does not answer.
    #[error(transparent)]
    Cluster(#[from] client::Error),
    /// The directory of the buckets is missing.
    #[error("{0} is no directory, so it cannot contain buckets; create it with `cairn mkdir`")]
    NoRoot(String),
    /// The certificate or its key cannot be used.
    #[error("{0}")]
    Certificate(String),
    /// An S3 key that shall be public is unknown.
    #[error(
        "--public {0:?}: this gateway has no S3 key with this name or ID; `cairn admin client list` shows the S3 \
         keys, and a gateway has those within its directory"
    )]
    NoPublicKey(String),
}

/// A gateway. Clones are the same gateway.
#[derive(Clone)]
pub struct Gateway {
    shared: Arc<GatewayState>,
    /// The background tasks, which are aborted when the last clone is dropped.
    _tasks: Arc<JoinSet<()>>,
}

/// State shared by all requests of a gateway.
struct GatewayState {
    client: Client,
    /// The directory of the buckets, without `/` at its end.
    root: Vec<u8>,
    /// `Options::domain` in lower case.
    domain: Option<String>,
    trash: bool,
    encrypted_disks: bool,
    cors: web::cors::Cors,
    public: web::public::PublicAccess,
    keys: auth::keys::KeyCache,
    certificate: Option<http::tls::Certificate>,
    limits: http::limits::RequestLimits,
    unverified_forms: web::form::UnverifiedForms,
    metrics: Arc<http::record::Metrics>,
}

impl GatewayState {
    /// The directory whose keys are the buckets, with the gateway's own rights.
    fn root(&self) -> Bucket {
        self.client.bucket(if self.root.is_empty() { b"/" } else { &self.root })
    }

    /// A bucket, with the gateway's own rights.
    fn bucket(&self, name: &str) -> Bucket {
        self.client.bucket(&[&self.root[..], b"/", name.as_bytes()].concat())
    }
}

impl Gateway {
    /// Checks the masters' version, the root and the certificate, and fetches the S3 keys.
    pub fn start(client: Client, options: Options) -> BoxFuture<'static, Result<Gateway, StartError>> {
        Box::pin(async move {
            let certificate = match options.tls {
                Some((chain, key)) => {
                    Some(http::tls::Certificate::read(chain, key).await.map_err(StartError::Certificate)?)
                }
                None => None,
            };
            client.wait_for_objects().await?;
            let mut root = if options.root.is_empty() { client.directory().to_vec() } else { options.root };
            while root.pop_if(|byte| *byte == b'/').is_some() {}
            let keys = auth::keys::KeyCache::fetch(&client).await?;
            let shared = Arc::new(GatewayState {
                public: web::public::PublicAccess::resolve_keys(&keys, &options.public_s3_keys)
                    .map_err(StartError::NoPublicKey)?,
                keys,
                client,
                root,
                domain: options.domain.map(|domain| domain.trim_matches('.').to_ascii_lowercase()),
                trash: options.trash,
                encrypted_disks: options.encrypted_disks,
                cors: web::cors::Cors::new(options.cors_origins),
                certificate,
                unverified_forms: web::form::UnverifiedForms::default(),
                limits: http::limits::RequestLimits::default(),
                metrics: Arc::default(),
            });
            shared.root().stat(b"").await.map_err(|error| match error.code() {
                Some(Code::NoBucket) => {
                    StartError::NoRoot(String::from_utf8_lossy(&shared.root).into_owned())
                }
                _ => error.into(),
            })?;
            let mut tasks = JoinSet::new();
            let for_keys = shared.clone();
            let for_certificate = shared.clone();
            tasks.spawn(common_net::task::boxed(async move {
                for_keys.keys.refresh_forever(&for_keys.client).await
            }));
            tasks.spawn(common_net::task::boxed(async move {
                if let Some(certificate) = &for_certificate.certificate {
                    certificate.refresh_forever().await;
                }
            }));
            tasks.spawn(common_net::task::boxed(sweep::abort_old_uploads(shared.clone())));
            Ok(Gateway { shared, _tasks: Arc::new(tasks) })
        })
    }

    /// Answers requests until `stop` completes, and then waits up to 30 s for those that run.
    pub async fn serve(&self, listener: TcpListener, stop: impl Future<Output = ()> + Send) {
        self.serve_boxed(listener, Box::pin(stop)).await;
    }

    /// Without generics, so that the server is compiled in this crate and not in its caller.
    fn serve_boxed<'a>(&'a self, listener: TcpListener, stop: BoxFuture<'a, ()>) -> BoxFuture<'a, ()> {
        Box::pin(server::serve(&self.shared, listener, stop))
    }

    /// Why the gateway cannot answer requests now, if so.
    pub fn why_not_ready(&self) -> Option<String> {
        self.shared.keys.why_not_ready()
    }

    /// The gateway's metrics and those of its client, in the text format of Prometheus.
    pub fn metrics(&self) -> String {
        let mut page = Page::default();
        page.add(&S3_READY, &[], u8::from(self.why_not_ready().is_none()));
        self.shared.metrics.export(&mut page);
        let RepeatedRequests { retries, hedged_reads } = self.shared.client.repeated_requests();
        page.add(&CLIENT_RETRIES, &[], retries);
        page.add(&CLIENT_HEDGED_READS, &[], hedged_reads);
        page.text()
    }
}
