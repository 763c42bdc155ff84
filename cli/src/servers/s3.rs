//! `cairn s3`: runs an S3 gateway.

use crate::admin::s3_keys;
use crate::args::s3::S3;
use crate::support::background;
use crate::support::connect::with_client;
use crate::support::find_cluster;
use crate::support::output::print_line;
use anyhow::{anyhow, ensure};
use client::{Client, Config};
use common_net::http::{self, Routes};
use s3::{CLIENT_DEADLINE, Gateway, Options};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::net::{TcpListener, TcpSocket};
use tokio::signal::unix::SignalKind;

/// Length of the listen backlog. S3 clients open hundreds of connections at once.
const BACKLOG: u32 = 4096;

pub fn run(args: S3, cluster: &Option<String>) -> anyhow::Result<()> {
    if let Some(parent) = args.die_with_parent {
        chunkserver::parent::die_with_parent(parent);
    }
    ensure!(
        args.listen.ip().is_loopback() || args.cert.is_some() || args.plain,
        "--listen {}: other machines reach this address. Encrypt with --cert and --key, or say --plain",
        args.listen
    );
    let config = Config { deadline: CLIENT_DEADLINE, ..find_cluster::find(cluster)? };
    with_client(config, |client| serve(client, args))
}

async fn serve(client: Client, args: S3) -> anyhow::Result<()> {
    s3_keys::ensure_certificate(&client)?;
    let listener = listen(args.listen).map_err(|error| listen_error(args.listen, &error, "--listen"))?;
    let root =
        args.root.as_deref().map_or_else(|| client.directory().to_vec(), crate::support::paths::parse_path);
    let scheme = if args.cert.is_some() { "https" } else { "http" };
    let options = Options {
        root,
        tls: args.cert.zip(args.key),
        domain: args.domain,
        trash: args.trash,
        cors_origins: args.cors,
        public_s3_keys: args.public,
        encrypted_disks: args.encrypted_disks,
    };
    let gateway = Gateway::start(client, options).await?;
    if let Some(addr) = args.http {
        http::start(addr, routes(gateway.clone()))?;
    }
    let mut signals = ops::shutdown::service_signal()?;
    // `cairn up` takes the first line on standard output as the sign of readiness.
    print_line(format_args!("serving S3 on {scheme}://{}", listener.local_addr()?));
    if let Err(error) = background::notify_systemd() {
        tracing::warn!(%error, "cannot tell systemd that the gateway is ready");
    }
    let stop = async move {
        (&mut signals).await;
        // During the graceful shutdown, Ctrl-C exits without waiting for running requests.
        tokio::spawn(async move {
            while (&mut signals).await != SignalKind::interrupt() {}
            std::process::exit(1);
        });
    };
    gateway.serve(listener, stop).await;
    Ok(())
}

fn listen(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    // Lingering connections of the previous process must not block a restart.
    socket.set_reuseaddr(true)?;
    socket.bind(addr)?;
    socket.listen(BACKLOG)
}

/// Explains why an address cannot be bound. `option` is the flag that sets the address.
pub fn listen_error(addr: SocketAddr, error: &io::Error, option: &str) -> anyhow::Error {
    match error.kind() {
        io::ErrorKind::AddrInUse => anyhow!(
            "{addr} is in use by another process, which `ss -ltnp` shows: stop that, or name another address with {option}"
        ),
        io::ErrorKind::AddrNotAvailable => anyhow!("{option} {addr}: this machine has no such address"),
        _ => anyhow!("listen on {addr}: {error}"),
    }
}

fn routes(gateway: Gateway) -> Routes {
    Arc::new(move |request| {
        let ready = || gateway.why_not_ready().map_or(Ok(()), Err);
        let mut response = http::answer(request, ready, |_| ()).unwrap_or_else(http::not_found);
        if request.path == "/metrics" {
            response.body.extend(gateway.metrics().bytes());
        }
        response
    })
}
