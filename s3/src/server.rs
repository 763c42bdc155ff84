//! Accepts connections, speaks HTTP on them, and ends them.

use crate::GatewayState;
use crate::dispatch::{self, Connection};
use crate::http::connections::{Connections, IdleTracker};
use crate::http::socket::{IDLE_TIMEOUT, TimeoutSocket};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

const CONNECTIONS_MAX: usize = 4096;
const HEADERS_MAX: usize = 256;
const HEAD_BYTES_MAX: usize = 64 * 1024;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a shutdown waits for running requests.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);
/// Total and idle timeouts for discarding the body of a refused request.
const LINGER_MAX: Duration = Duration::from_secs(20);
const LINGER_IDLE_MAX: Duration = Duration::from_secs(2);

pub async fn serve(shared: &Arc<GatewayState>, listener: TcpListener, stop: impl Future<Output = ()>) {
    let mut stop = pin!(stop);
    let stopping = watch::Sender::new(());
    let mut connections = JoinSet::new();
    let mut places = Connections::new(CONNECTIONS_MAX);
    loop {
        tokio::select! {
            () = &mut stop => break,
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => match accepted {
                Ok((stream, peer)) => {
                    let shared = shared.clone();
                    let activity = IdleTracker::begin();
                    let connection =
                        Connection { shared, peer, activity: activity.clone(), has_unread_body: false.into() };
                    // `places` keeps finished tasks allocated. Boxing the future frees its memory as soon as
                    // the task ends.
                    let task = Box::pin(run(connection, stream, stopping.subscribe()));
                    places.add(connections.spawn(task), activity);
                }
                Err(error) => common_net::accept_failures::pause_after(error).await,
            },
        }
    }
    drop((listener, stopping));
    if timeout(SHUTDOWN_TIMEOUT, async { while connections.join_next().await.is_some() {} }).await.is_err() {
        tracing::warn!(connections = connections.len(), "stopping without waiting longer for requests");
    }
    connections.shutdown().await;
}

/// Serves one connection. Dropping the sender of `stopping` signals shutdown.
async fn run(connection: Connection, stream: TcpStream, mut stopping: watch::Receiver<()>) {
    // `set_nodelay` fails only if the connection has ended, which the first read notices.
    let _ = stream.set_nodelay(true);
    let socket = TimeoutSocket::new(stream, IDLE_TIMEOUT);
    let Some(certificate) = &connection.shared.certificate else {
        return serve_http(connection, socket, stopping).await;
    };
    let secured = tokio::select! {
        secured = timeout(HANDSHAKE_TIMEOUT, certificate.acceptor().accept(socket)) => secured,
        _ = stopping.changed() => return,
    };
    match secured.unwrap_or_else(|late| Err(late.into())) {
        Ok(stream) => serve_http(connection, stream, stopping).await,
        Err(error) => tracing::debug!(peer = %connection.peer, %error, "no TLS connection"),
    }
}

async fn serve_http<S>(connection: Connection, mut stream: S, mut stopping: watch::Receiver<()>)
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let connection = Arc::new(connection);
    let ended = {
        let service = service_fn(|request| Box::pin(dispatch::handle_request(connection.clone(), request)));
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
        builder.max_headers(HEADERS_MAX).max_header_size(HEAD_BYTES_MAX);
        let mut http = pin!(builder.serve_connection(TokioIo::new(&mut stream), service));
        tokio::select! {
            ended = &mut http => ended,
            _ = stopping.changed() => {
                http.as_mut().graceful_shutdown();
                http.await
            }
        }
    };
    match ended {
        Ok(()) if connection.has_unread_body.load(Ordering::Relaxed) => linger(stream).await,
        Ok(()) => {}
        Err(error) => tracing::debug!(peer = %connection.peer, %error, "a connection has ended"),
    }
}

/// Discards the rest of a refused request's body. Many clients read the response only after sending the body,
/// so closing at once would reset the connection before they see the error.
async fn linger(mut stream: impl AsyncRead + Unpin) {
    let mut buffer = vec![0; 64 * 1024];
    let discard =
        async { while let Ok(Ok(1..)) = timeout(LINGER_IDLE_MAX, stream.read(&mut buffer)).await {} };
    let _ = timeout(LINGER_MAX, discard).await;
}
