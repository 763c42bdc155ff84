//! A small HTTP server for monitoring. It runs on its own thread, so it responds while the process is busy,
//! and slow clients block nothing else. It supports only GET and HEAD, with one request per connection. It
//! sees the process only through its routes, and imports only `host`.

pub mod process;

use bytes::Bytes;
use common::metrics::Page;
use futures::FutureExt;
use http_body_util::Full;
use hyper::{Method, body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Maximum number of connections. A new connection evicts the oldest that has sent no request, or else waits.
const CONNS_MAX: usize = 32;
/// A connection is not evicted for this long, since its request may be on its way.
const EVICTABLE_AFTER: Duration = Duration::from_millis(100);
/// Maximum size of a request in bytes, and maximum number of its headers.
const HEAD_BYTES_MAX: usize = 8 * 1024;
const HEADERS_MAX: usize = 64;
/// Maximum time for a client to send its request, and for it to take the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the client may take to close the connection, and how much it may still send meanwhile.
const LINGER: Duration = Duration::from_secs(1);
const LINGER_BYTES: u64 = 64 * 1024;
/// Pause before another attempt to listen, or to accept a connection.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A GET or HEAD request.
#[derive(Clone, Debug)]
pub struct Request {
    /// The path, as it was sent: without the query, and not decoded.
    pub path: String,
    /// The part after the question mark; empty without one.
    pub query: String,
    /// The client's address.
    pub from: SocketAddr,
    headers: Vec<(String, String)>,
}

impl Request {
    /// A request with these headers and no query.
    pub fn new(path: &str, from: SocketAddr, headers: &[(&str, &str)]) -> Request {
        let headers = headers.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        Request { path: path.into(), query: String::new(), from, headers }
    }

    /// The first header of this name, in any case. A value that is no UTF-8 text counts as missing.
    pub fn header(&self, name: &str) -> Option<&str> {
        let found = self.headers.iter().find(|(other, _)| other.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.as_str())
    }
}

#[derive(Clone, Debug)]
pub struct Response {
    pub status: u16,
    /// Additional headers. The server adds `Content-Length` and `Connection: close`.
    pub headers: Vec<(&'static str, String)>,
    pub body: Vec<u8>,
}

impl Response {
    /// A response with a body of this type.
    pub fn new(status: u16, content_type: &str, body: impl Into<Vec<u8>>) -> Response {
        Response { status, headers: vec![("Content-Type", content_type.into())], body: body.into() }
    }

    /// A line of plain text.
    pub fn text(status: u16, line: &str) -> Response {
        Response::new(status, "text/plain; charset=utf-8", format!("{line}\n"))
    }

    fn into_http(self) -> hyper::http::Result<hyper::Response<Full<Bytes>>> {
        let mut response = hyper::Response::builder().status(self.status);
        for (name, value) in self.headers {
            // A line break would begin another header.
            response = response.header(name, value.replace(char::is_control, ""));
        }
        let response =
            response.header("Cache-Control", "no-store").header("X-Content-Type-Options", "nosniff");
        response.body(self.body.into())
    }
}

/// The request handler. It may block, since each request runs on its own thread.
pub type Routes = Arc<dyn Fn(&Request) -> Response + Send + Sync>;

/// Parses the address on which a configuration wants this server to listen.
///
/// # Errors
/// The text says what is wrong, and begins with the name of the key.
pub fn parse_address(addr: &str) -> Result<SocketAddr, String> {
    match addr.parse::<SocketAddr>() {
        Ok(parsed) if parsed.port() != 0 => Ok(parsed),
        _ => Err(format!("http: {addr:?} is not an IP address with a port, such as \"10.0.0.1:7200\"")),
    }
}

/// Serves on this address, on a thread of its own, until the process ends. If the address cannot be used,
/// this is logged and tried again: a server must not stop for want of its monitoring.
pub fn start(addr: SocketAddr, routes: Routes) -> io::Result<()> {
    // The first attempt is made here, so that the address answers as soon as the process says that it is
    // ready.
    match std::net::TcpListener::bind(addr) {
        Ok(listener) => return serve(listener, routes),
        Err(error) => tracing::warn!(%addr, %error, "cannot serve metrics by HTTP; trying again"),
    }
    let listen = move || {
        loop {
            std::thread::sleep(BIND_RETRY_DELAY);
            if let Ok(listener) = std::net::TcpListener::bind(addr) {
                return listener;
            }
        }
    };
    spawn(move || run(listen(), routes))
}

/// Serves on a listening socket, on a thread of its own, until the process ends.
pub fn serve(listener: std::net::TcpListener, routes: Routes) -> io::Result<()> {
    spawn(move || run(listener, routes))
}

fn spawn(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    let work = move || {
        if let Err(error) = work() {
            tracing::error!(%error, "the HTTP server has ended");
        }
    };
    std::thread::Builder::new().name("http".into()).spawn(work).map(drop)
}

fn run(listener: std::net::TcpListener, routes: Routes) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(CONNS_MAX)
        .thread_name("http-request")
        .build()?;
    runtime.block_on(async {
        listener.set_nonblocking(true)?;
        accept(TcpListener::from_std(listener)?, routes).await;
        Ok(())
    })
}

/// A connection that had sent no request when it was last looked at.
struct Silent {
    task: AbortHandle,
    accepted: Instant,
    has_request: Arc<AtomicBool>,
}

async fn accept(listener: TcpListener, routes: Routes) {
    let slots = Arc::new(Semaphore::new(CONNS_MAX));
    let mut silent: VecDeque<Silent> = VecDeque::new();
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                silent.retain(|conn| !conn.task.is_finished());
                let slot = tokio::select! {
                    biased;
                    slot = slots.clone().acquire_owned() => slot,
                    () = evict_one(&mut silent) => slots.clone().acquire_owned().await,
                };
                let Ok(permit) = slot else { return };
                let routes = routes.clone();
                let has_request = Arc::new(AtomicBool::new(false));
                let asks = has_request.clone();
                let task = tokio::spawn(async move {
                    if let Err(error) = serve_connection(stream, from, routes, &asks).await {
                        tracing::debug!(%from, %error, "an HTTP connection has ended early");
                    }
                    drop(permit);
                });
                silent.push_back(Silent { task: task.abort_handle(), accepted: Instant::now(), has_request });
            }
            Err(error) => crate::accept_failures::pause_after(error).await,
        }
    }
}

/// Ends the oldest connection that stays silent, if there is one, so that idle ones cannot lock out other clients.
async fn evict_one(silent: &mut VecDeque<Silent>) {
    while let Some(oldest) = silent.front() {
        sleep_until(oldest.accepted + EVICTABLE_AFTER).await;
        // This process may have stood still, so the connection first reads what has arrived.
        tokio::task::yield_now().await;
        let oldest = silent.pop_front().expect("it was just seen");
        if !oldest.has_request.load(Ordering::Relaxed) {
            return oldest.task.abort();
        }
    }
}

async fn serve_connection(
    mut stream: TcpStream,
    from: SocketAddr,
    routes: Routes,
    has_request: &AtomicBool,
) -> io::Result<()> {
    let answered = Notify::new();
    let service = service_fn(|request| async {
        has_request.store(true, Ordering::Relaxed);
        let response = respond(request, from, routes.clone()).await?;
        answered.notify_one();
        response.into_http().map_err(io::Error::other)
    });
    let mut server = http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(REQUEST_TIMEOUT);
    server.max_headers(HEADERS_MAX).max_header_size(HEAD_BYTES_MAX);
    // With `half_close`, a client that leaves keeps its place among `CONNS_MAX` until its route has returned.
    server.keep_alive(false).half_close(true).title_case_headers(true).auto_date_header(false);
    let served = tokio::select! {
        served = server.serve_connection(TokioIo::new(&mut stream), service) => served,
        () = answered.notified().then(|()| sleep(RESPONSE_TIMEOUT)) => return Err(io::ErrorKind::TimedOut.into()),
    };
    // If this side closed first, with data that was not read, the client could lose the response.
    if served.as_ref().err().is_none_or(hyper::Error::is_parse) {
        let _ =
            timeout(LINGER, tokio::io::copy(&mut stream.take(LINGER_BYTES), &mut tokio::io::sink())).await;
    }
    served.map_err(io::Error::other)
}

async fn respond(
    request: hyper::Request<Incoming>,
    from: SocketAddr,
    routes: Routes,
) -> io::Result<Response> {
    let (head, _) = request.into_parts();
    if !matches!(head.method, Method::GET | Method::HEAD) {
        let mut refusal = Response::text(405, "this server answers GET and HEAD requests only");
        refusal.headers.push(("Allow", "GET, HEAD".into()));
        return Ok(refusal);
    }
    // Not `Uri::path`: a target that names a host of its own must match no route.
    let target = head.uri.to_string();
    let (path, query) = target.split_once('?').unwrap_or((&target, ""));
    let headers = head.headers.iter();
    let headers =
        headers.filter_map(|(name, value)| Some((name.as_str(), str::from_utf8(value.as_bytes()).ok()?)));
    let request = Request { query: query.into(), ..Request::new(path, from, &headers.collect::<Vec<_>>()) };
    crate::task::spawn_blocking(move || routes(&request)).await.map_err(io::Error::other)
}

/// Answers the paths that all processes have: `/healthz`, `/readyz` and `/metrics`. `ready` says why the
/// process is not ready, if so, and `export` adds its metrics. Returns `None` for other paths.
pub fn answer(
    request: &Request,
    ready: impl FnOnce() -> Result<(), String>,
    export: impl FnOnce(&mut Page),
) -> Option<Response> {
    Some(match request.path.as_str() {
        // Liveness depends on no disk and no other server, so that no supervisor restarts a whole cluster
        // because of a network failure.
        "/healthz" => Response::text(200, "ok"),
        "/readyz" => match ready() {
            Ok(()) => Response::text(200, "ready"),
            Err(why) => Response::text(503, &why),
        },
        "/metrics" => {
            let mut page = Page::default();
            process::export(&mut page);
            export(&mut page);
            Response::new(200, "text/plain; version=0.0.4; charset=utf-8", page.text())
        }
        _ => return None,
    })
}

pub fn not_found() -> Response {
    Response::text(404, "not found; there are /healthz, /readyz and /metrics")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::time::Instant;

    fn started() -> SocketAddr {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        let routes = |request: &Request| {
            let ready = || match request.query.as_str() {
                "" => Ok(()),
                why => Err(format!("{why}, {}", request.header("x-test").unwrap_or("no header"))),
            };
            answer(request, ready, |_| {}).unwrap_or_else(not_found)
        };
        serve(listener, Arc::new(routes)).unwrap();
        addr
    }

    fn ask(addr: SocketAddr, request: &[u8]) -> String {
        let mut stream = std::net::TcpStream::connect(addr).unwrap();
        stream.write_all(request).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    #[test]
    fn each_path_has_its_answer_and_only_get_is_allowed() {
        let addr = started();
        let get = |path: &str| ask(addr, format!("GET {path} HTTP/1.1\r\nX-Test: a b\r\n\r\n").as_bytes());
        assert!(get("/healthz").starts_with("HTTP/1.1 200 ") && get("/healthz").ends_with("\r\n\r\nok\n"));
        assert!(get("/readyz").starts_with("HTTP/1.1 200 "));
        let not_ready = get("/readyz?why");
        assert!(not_ready.starts_with("HTTP/1.1 503 ") && not_ready.ends_with("why, a b\n"), "{not_ready}");
        assert!(get("/metrics").contains("\nprocess_open_fds "));
        assert!(get("/").starts_with("HTTP/1.1 404 "));
        assert!(get("http://other/healthz").starts_with("HTTP/1.1 404 "));
        for header in ["Connection: close", "Cache-Control: no-store", "X-Content-Type-Options: nosniff"] {
            assert!(get("/healthz").contains(&format!("\r\n{header}\r\n")), "{header}");
        }
        let post = ask(addr, b"POST /metrics HTTP/1.1\r\nContent-Length: 3\r\n\r\nabc");
        assert!(post.starts_with("HTTP/1.1 405 ") && post.contains("\r\nAllow: GET, HEAD\r\n"), "{post}");
        // Health checks often ask for the headers only.
        let head = ask(addr, b"HEAD /healthz HTTP/1.1\r\n\r\n");
        assert!(head.starts_with("HTTP/1.1 200 ") && head.contains("\r\nContent-Length: 3\r\n"), "{head}");
        assert!(head.ends_with("\r\n\r\n"), "{head}");
    }

    #[test]
    fn bad_and_endless_requests_are_refused() {
        let addr = started();
        assert!(ask(addr, b"\x16\x03\x01 hello\r\n\r\n").starts_with("HTTP/1.1 400 "));
        let long = format!("GET /{} HTTP/1.1\r\n", "a".repeat(HEAD_BYTES_MAX));
        assert!(ask(addr, long.as_bytes()).starts_with("HTTP/1.1 431 "));
        let many = format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(HEADERS_MAX + 1));
        assert!(ask(addr, many.as_bytes()).starts_with("HTTP/1.1 431 "));
    }

    #[test]
    #[ignore = "second tier: it asserts a duration"]
    fn clients_that_send_nothing_do_not_keep_others_out() {
        let addr = started();
        let _silent: Vec<_> = (0..CONNS_MAX).map(|_| std::net::TcpStream::connect(addr).unwrap()).collect();
        let began = Instant::now();
        assert!(ask(addr, b"GET /healthz HTTP/1.1\r\n\r\n").starts_with("HTTP/1.1 200 "));
        assert!(began.elapsed() < REQUEST_TIMEOUT);
    }

    #[test]
    fn a_crowd_of_requests_waits_and_none_is_dropped() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        let send = |_| {
            let mut stream = std::net::TcpStream::connect(addr).unwrap();
            stream.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
            stream
        };
        let crowd: Vec<_> = (0..3 * CONNS_MAX).map(send).collect();
        serve(listener, Arc::new(|_| Response::text(200, "ok"))).unwrap();
        for mut stream in crowd {
            let mut response = String::new();
            stream.read_to_string(&mut response).unwrap();
            assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
        }
    }

    #[test]
    fn a_value_cannot_begin_another_header() {
        let mut response = Response::text(200, "");
        response.headers.push(("Location", "/a\r\nSet-Cookie: b".into()));
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        serve(listener, Arc::new(move |_| response.clone())).unwrap();
        let text = ask(addr, b"GET / HTTP/1.1\r\n\r\n");
        assert!(text.contains("\r\nLocation: /aSet-Cookie: b\r\n"), "{text}");
    }

    #[test]
    fn only_an_address_with_a_port_is_accepted() {
        assert!(parse_address("10.0.0.1:7200").is_ok() && parse_address("[::1]:7200").is_ok());
        for bad in ["", "7200", "10.0.0.1", "10.0.0.1:0", "host:7200", "10.0.0.1:72000"] {
            assert!(parse_address(bad).unwrap_err().starts_with("http: "), "{bad}");
        }
    }
}
