//! Looks up the host names of masters in the background, and keeps the last good addresses of each.
//!
//! A lookup takes seconds if a name server is silent, which is longer than an attempt to connect may take. So
//! each use of a name starts a lookup unless one is running, waits for it only briefly, and then takes the
//! addresses that it has. With a healthy name server, a new address therefore takes effect at once. An old
//! one may lead to another server, which the checks of cluster, certificate and id refuse.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Once a lookup has run for this time, callers use the last good addresses.
const FRESH_ANSWER_WAIT: Duration = Duration::from_millis(50);
/// How long callers that try only once wait for a new name. The C library gives a name server 5 s, and asks
/// up to three.
pub const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(12);
/// A lookup that takes longer is logged.
const SLOW_LOOKUP: Duration = Duration::from_secs(2);
/// How often a caller without a runtime checks whether a lookup has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Beyond this many names, the one whose last lookup is the oldest is forgotten.
const NAMES_MAX: usize = 256;

/// Asks the name servers for `host:port`, and blocks meanwhile.
type Lookup = Box<dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync>;

/// The addresses of `host:port`. If the name has never had any, this waits as long as its lookup takes, and
/// the lookup goes on if the future is dropped.
pub async fn resolve(addr: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(literal) = addr.parse() {
        return Ok(vec![literal]);
    }
    let name = Resolver::of_process().name(addr);
    let mut ended = name.refresh();
    // In each case, `outcome` tells how the wait has ended.
    match name.fresh_answer_deadline() {
        Some(deadline) => _ = tokio::time::timeout_at(deadline.into(), ended.changed()).await,
        None => _ = ended.changed().await,
    }
    name.outcome()
}

/// Like `resolve`, but blocks the thread. Fails with `TimedOut` if a name's first lookup outlasts `limit`.
pub fn resolve_blocking(addr: &str, limit: Duration) -> io::Result<Vec<SocketAddr>> {
    if let Ok(literal) = addr.parse() {
        return Ok(vec![literal]);
    }
    let name = Resolver::of_process().name(addr);
    let ended = name.refresh();
    let deadline = name.fresh_answer_deadline().unwrap_or_else(|| Instant::now() + limit);
    block_while(deadline, || matches!(ended.has_changed(), Ok(false)));
    name.outcome()
}

/// Starts the lookups of all new names among `addrs`, so that their delays do not add up.
pub fn prefetch<'a>(addrs: impl IntoIterator<Item = &'a String>) {
    for name in addrs.into_iter().filter_map(|addr| name_of(addr)).filter(|name| name.is_new()) {
        name.refresh();
    }
}

/// Waits for the first lookup of a name. A caller that connects only once does this before its time limit
/// begins. The attempt to connect then reports any failure.
pub async fn wait_for_first_lookup(addr: &str) {
    if name_of(addr).is_some_and(|name| name.is_new()) {
        drop(tokio::time::timeout(FIRST_LOOKUP_TIMEOUT, resolve(addr)).await);
    }
}

/// Blocks until one of `addrs` has an address, or all have failed, for at most `FIRST_LOOKUP_TIMEOUT`.
pub fn wait_for_any_blocking(addrs: &[String]) {
    prefetch(addrs);
    let is_new = |addr: &String| name_of(addr).is_some_and(|name| name.is_new());
    block_while(Instant::now() + FIRST_LOOKUP_TIMEOUT, || {
        addrs.iter().all(|addr| why_unresolved(addr).is_some()) && addrs.iter().any(is_new)
    });
}

/// Why `addr` has no address yet; `None` if it has one.
pub fn why_unresolved(addr: &str) -> Option<io::Error> {
    name_of(addr)?.outcome().err()
}

/// The entry for `addr`; `None` for an IP address.
fn name_of(addr: &str) -> Option<Arc<Name>> {
    addr.parse::<SocketAddr>().is_err().then(|| Resolver::of_process().name(addr))
}

fn block_while(deadline: Instant, is_pending: impl Fn() -> bool) {
    while is_pending() && Instant::now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The names that one process uses.
struct Resolver {
    pid: u32,
    names: Mutex<HashMap<String, Arc<Name>>>,
    /// The replacement in a forked process, which inherits locks and lookups without their threads.
    after_fork: OnceLock<Box<Resolver>>,
}

impl Resolver {
    fn new(pid: u32) -> Resolver {
        Resolver { pid, names: Mutex::default(), after_fork: OnceLock::new() }
    }

    fn of_process() -> &'static Resolver {
        static FIRST: LazyLock<Resolver> = LazyLock::new(|| Resolver::new(std::process::id()));
        FIRST.of(std::process::id())
    }

    fn of(&self, pid: u32) -> &Resolver {
        if self.pid == pid && self.after_fork.get().is_none() {
            return self;
        }
        self.after_fork.get_or_init(|| Box::new(Resolver::new(pid))).of(pid)
    }

    fn name(&self, addr: &str) -> Arc<Name> {
        self.name_with(addr, Box::new(|addr: &str| Ok(addr.to_socket_addrs()?.collect())))
    }

    fn name_with(&self, addr: &str, lookup: Lookup) -> Arc<Name> {
        let mut names = self.names.lock().expect("never poisoned");
        if let Some(name) = names.get(addr) {
            return name.clone();
        }
        if names.len() >= NAMES_MAX
            && let Some(oldest) = names.values().min_by_key(|name| name.state.borrow().began).cloned()
        {
            names.remove(&oldest.addr);
        }
        let name = Arc::new(Name { addr: addr.into(), lookup, state: watch::Sender::default() });
        names.insert(addr.into(), name.clone());
        name
    }
}

struct Name {
    addr: String,
    lookup: Lookup,
    /// Receivers are notified only when a lookup ends.
    state: watch::Sender<NameState>,
}

#[derive(Default)]
struct NameState {
    last_good: Option<Vec<SocketAddr>>,
    last_error: Option<io::Error>,
    /// When the latest lookup began.
    began: Option<Instant>,
    is_running: bool,
    /// Whether trouble has been logged since the last prompt answer.
    has_warned: bool,
}

impl Name {
    /// Whether no lookup has ended yet.
    fn is_new(&self) -> bool {
        let state = self.state.borrow();
        state.last_good.is_none() && state.last_error.is_none()
    }

    /// Until when the latest lookup is worth waiting for; `None` if there are no addresses to use instead.
    fn fresh_answer_deadline(&self) -> Option<Instant> {
        let state = self.state.borrow();
        state.began.filter(|_| state.last_good.is_some()).map(|began| began + FRESH_ANSWER_WAIT)
    }

    fn outcome(&self) -> io::Result<Vec<SocketAddr>> {
        let state = self.state.borrow();
        let (kind, why) = match (&state.last_good, &state.last_error) {
            (Some(addrs), _) => return Ok(addrs.clone()),
            (None, Some(error)) => (ErrorKind::Other, error.to_string()),
            (None, None) => (ErrorKind::TimedOut, "no name server has answered yet".to_owned()),
        };
        Err(io::Error::new(
            kind,
            format!("the name is unresolved ({why}); check it, and DNS in /etc/resolv.conf"),
        ))
    }

    /// Starts a lookup unless one is running. The receiver changes when a lookup ends.
    fn refresh(self: &Arc<Self>) -> watch::Receiver<NameState> {
        let ended = self.state.subscribe();
        let mut was_running = false;
        self.state.send_if_modified(|state| {
            was_running = std::mem::replace(&mut state.is_running, true);
            if !was_running {
                state.began = Some(Instant::now());
            }
            false
        });
        if !was_running {
            let name = self.clone();
            let work = move || name.on_answer((name.lookup)(&name.addr));
            // The thread is detached, because a runtime that ends would wait for a blocking task.
            if let Err(error) = std::thread::Builder::new().name("resolver".into()).spawn(work) {
                self.on_answer(Err(error));
            }
        }
        ended
    }

    fn on_answer(&self, answer: io::Result<Vec<SocketAddr>>) {
        let mut warning = None;
        self.state.send_modify(|state| warning = state.on_answer(answer));
        if let Some(why) = warning {
            tracing::warn!(name = %self.addr, %why, "using the last known address of a master; check DNS in /etc/resolv.conf");
        }
    }
}

impl NameState {
    /// Ends the running lookup. Returns the cause if a name that has worked begins to be slow or to fail.
    fn on_answer(&mut self, answer: io::Result<Vec<SocketAddr>>) -> Option<String> {
        let took = self.began.map_or(Duration::ZERO, |began| began.elapsed());
        let trouble = match &answer {
            _ if self.last_good.is_none() => None,
            Err(error) => Some(error.to_string()),
            Ok(_) => (took > SLOW_LOOKUP).then(|| format!("its lookup took {} s", took.as_secs())),
        };
        self.is_running = false;
        match answer {
            Ok(addrs) => self.last_good = Some(addrs),
            Err(error) => self.last_error = Some(error),
        }
        let had_warned = std::mem::replace(&mut self.has_warned, trouble.is_some());
        trouble.filter(|_| !had_warned)
    }
}

#[cfg(test)]
mod tests;
