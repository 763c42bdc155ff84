//! Numbers the requests in flight, and limits their number.

use client_core::{RequestCounter, RequestTicket};
use common::fence::WriterIds;
use common::{ClientId, RequestId};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;

/// A caller that missed a wake-up looks again after this time.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The unanswered requests of one client, in a window of bounded size.
pub(crate) struct RequestWindow {
    counter: Mutex<RequestCounter>,
    request_ended: Notify,
    /// A callback that gets each new client id before a request uses it.
    id_watcher: OnceLock<Box<dyn Fn(ClientId) + Send + Sync>>,
}

/// A guard for an unanswered request. Dropping the guard frees the request's place in the window.
pub(crate) struct OpenRequest<'a> {
    requests: &'a RequestWindow,
    request: RequestId,
}

impl RequestWindow {
    /// Starts numbering under a random client id.
    pub fn new() -> RequestWindow {
        RequestWindow::of(ClientId(rand::random()))
    }

    pub fn of(client: ClientId) -> RequestWindow {
        let counter = Mutex::new(RequestCounter::new(client));
        RequestWindow { counter, request_ended: Notify::new(), id_watcher: OnceLock::new() }
    }

    /// The client id under which requests are currently numbered.
    pub fn client(&self) -> ClientId {
        self.counter.lock().expect("never poisoned").client()
    }

    /// Chooses a new id after the server has forgotten the client.
    pub fn on_client_forgotten(&self, request: RequestId) {
        // A revocable client must not escape its fence.
        let ids = WriterIds::of(request.client);
        let new = if ids.is_revocable() { ids.id(rand::random()) } else { ClientId(rand::random()) };
        self.replace_client(request.client, new);
    }

    pub fn replace_client(&self, old: ClientId, new: ClientId) {
        let mut session = self.counter.lock().expect("never poisoned");
        session.change_client_id(old, new);
        self.id_watcher.get().inspect(|watcher| watcher(session.client()));
    }

    /// Registers a callback for the current client id and each later id. Only the first callback is kept.
    pub fn watch_id(&self, watcher: Box<dyn Fn(ClientId) + Send + Sync>) {
        let session = self.counter.lock().expect("never poisoned");
        self.id_watcher.get_or_init(|| watcher)(session.client());
    }

    /// Begins the next request as soon as there is space for it. `window` limits the range from the lowest
    /// unanswered request to the highest one.
    pub async fn begin(&self, window: u64) -> OpenRequest<'_> {
        loop {
            let room = self.request_ended.notified();
            {
                let mut session = self.counter.lock().expect("never poisoned");
                if !session.is_full(window) {
                    return OpenRequest { requests: self, request: session.begin() };
                }
            }
            let _ = tokio::time::timeout(POLL_INTERVAL, room).await;
        }
    }
}

impl OpenRequest<'_> {
    pub fn ticket(&self) -> RequestTicket {
        self.requests.counter.lock().expect("never poisoned").ticket(self.request)
    }
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        self.requests.counter.lock().expect("never poisoned").end(self.request);
        self.requests.request_ended.notify_one();
    }
}
