//! The probes and metrics of the controller.

use common::metrics::{CSI_FAILING, CSI_READY, CSI_VOLUMES};
use common_net::http::{self, Response};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The main loop counts as stuck after this time without an iteration. It runs at least once a minute, and
/// all its requests have timeouts.
const LOOP_STUCK_AFTER: Duration = Duration::from_secs(300);

/// The figures that the main loop reports after each iteration.
#[derive(Clone, Copy, Default)]
pub struct LoopStats {
    pub is_cache_synced: bool,
    pub volume_count: usize,
    pub failing_tasks: usize,
}

struct HealthState {
    last_iteration: Instant,
    stats: LoopStats,
    /// Why the cluster or the API server cannot be used, if that is so.
    connection_error: Option<String>,
}

#[derive(Clone)]
pub struct Health(Arc<Mutex<HealthState>>);

impl Health {
    pub fn new() -> Health {
        let connection_error = Some("the masters have not answered yet".into());
        Health(Arc::new(Mutex::new(HealthState {
            last_iteration: Instant::now(),
            stats: LoopStats::default(),
            connection_error,
        })))
    }

    fn state(&self) -> MutexGuard<'_, HealthState> {
        self.0.lock().expect("never poisoned")
    }

    pub fn on_iteration(&self, stats: LoopStats) {
        let mut state = self.state();
        state.last_iteration = Instant::now();
        state.stats = stats;
    }

    /// Sets or clears the connection error. Returns whether it has changed.
    pub fn set_connection_error(&self, connection_error: Option<String>) -> bool {
        std::mem::replace(&mut self.state().connection_error, connection_error.clone()) != connection_error
    }

    pub fn readiness(&self) -> Result<(), String> {
        let state = self.state();
        let lacks_lists =
            (!state.stats.is_cache_synced).then(|| "the API server has not sent all lists yet".into());
        state.connection_error.clone().or(lacks_lists).map_or(Ok(()), Err)
    }

    /// Serves `/healthz`, `/readyz` and `/metrics`.
    pub fn serve(self, address: SocketAddr) -> std::io::Result<()> {
        let routes = move |request: &http::Request| {
            if request.path == "/healthz" && self.state().last_iteration.elapsed() > LOOP_STUCK_AFTER {
                return Response::text(503, "the main loop is stuck");
            }
            let export = |page: &mut common::metrics::Page| {
                let stats = self.state().stats;
                page.add(&CSI_READY, &[], u8::from(self.readiness().is_ok()));
                page.add(&CSI_VOLUMES, &[], stats.volume_count);
                page.add(&CSI_FAILING, &[], stats.failing_tasks);
            };
            // Hide the reason: it can name Secrets and addresses, and any pod can reach this endpoint.
            let ready = || self.readiness().map_err(|_| "not ready: the log of this pod says why".into());
            http::answer(request, ready, export).unwrap_or_else(http::not_found)
        };
        http::start(address, Arc::new(routes))
    }
}
