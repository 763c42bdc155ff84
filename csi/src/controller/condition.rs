//! The probes and metrics of the controller.

use common::metrics::{CSI_FAILING, CSI_READY, CSI_VOLUMES};
use common_net::http::{self, Response};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The main loop counts as stuck after this time without an iteration. It runs at least once a minute, and
/// all its requests have timeouts.
const STUCK_AFTER: Duration = Duration::from_secs(300);

/// The figures that the main loop reports after each iteration.
#[derive(Clone, Copy, Default)]
pub struct Figures {
    pub has_lists: bool,
    pub volumes: usize,
    pub failing: usize,
}

struct Known {
    turned: Instant,
    figures: Figures,
    /// Why the cluster or the API server cannot be used, if that is so.
    trouble: Option<String>,
}

#[derive(Clone)]
pub struct Condition(Arc<Mutex<Known>>);

impl Condition {
    pub fn new() -> Condition {
        let trouble = Some("the masters have not answered yet".into());
        Condition(Arc::new(Mutex::new(Known {
            turned: Instant::now(),
            figures: Figures::default(),
            trouble,
        })))
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock().expect("never poisoned")
    }

    pub fn on_turn(&self, figures: Figures) {
        let mut known = self.known();
        (known.turned, known.figures) = (Instant::now(), figures);
    }

    /// Sets or clears the connection error. Returns whether it has changed.
    pub fn set_trouble(&self, trouble: Option<String>) -> bool {
        std::mem::replace(&mut self.known().trouble, trouble.clone()) != trouble
    }

    pub fn ready(&self) -> Result<(), String> {
        let known = self.known();
        let lacks_lists =
            (!known.figures.has_lists).then(|| "the API server has not sent all lists yet".into());
        known.trouble.clone().or(lacks_lists).map_or(Ok(()), Err)
    }

    /// Serves `/healthz`, `/readyz` and `/metrics`.
    pub fn serve(self, address: SocketAddr) -> std::io::Result<()> {
        let routes = move |request: &http::Request| {
            if request.path == "/healthz" && self.known().turned.elapsed() > STUCK_AFTER {
                return Response::text(503, "the main loop is stuck");
            }
            let export = |page: &mut common::metrics::Page| {
                let figures = self.known().figures;
                page.add(&CSI_READY, &[], u8::from(self.ready().is_ok()));
                page.add(&CSI_VOLUMES, &[], figures.volumes);
                page.add(&CSI_FAILING, &[], figures.failing);
            };
            // Hide the reason: it can name Secrets and addresses, and any pod can reach this endpoint.
            let ready = || self.ready().map_err(|_| "not ready: the log of this pod says why".into());
            http::answer(request, ready, export).unwrap_or_else(http::not_found)
        };
        http::start(address, Arc::new(routes))
    }
}
