//! The unanswered writes under one client id, and the wait for a number.

use client_core::{RequestTicket, WriteNumbers};
use common::{ChunkHandle, ClientId, RequestId};
use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, MutexGuard};
use tokio::sync::oneshot;

pub(crate) struct OpenWrites(Mutex<State>);

struct State {
    numbers: WriteNumbers,
    /// The writes to chunks whose window is full. No list is empty.
    waiting: HashMap<ChunkHandle, VecDeque<oneshot::Sender<RequestId>>>,
}

/// A write with a number, which counts as unanswered until this is dropped.
pub(super) struct OpenWrite<'a> {
    writes: &'a OpenWrites,
    chunk: ChunkHandle,
    request: RequestId,
}

/// Returns the number of a write that is cancelled before it has taken it.
struct Waiting<'a> {
    writes: &'a OpenWrites,
    chunk: ChunkHandle,
    granted: oneshot::Receiver<RequestId>,
}

impl OpenWrites {
    pub fn of(client: ClientId) -> OpenWrites {
        OpenWrites(Mutex::new(State { numbers: WriteNumbers::new(client), waiting: HashMap::new() }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("never poisoned")
    }

    pub fn client(&self) -> ClientId {
        self.state().numbers.client()
    }

    /// Begins a write as soon as the window of its chunk has room.
    pub(super) async fn begin(&self, chunk: ChunkHandle) -> OpenWrite<'_> {
        let mut waiting = {
            let mut state = self.state();
            if let Some(request) = state.numbers.try_begin(chunk) {
                return OpenWrite { writes: self, chunk, request };
            }
            let (grant, granted) = oneshot::channel();
            state.waiting.entry(chunk).or_default().push_back(grant);
            Waiting { writes: self, chunk, granted }
        };
        let request = (&mut waiting.granted).await.expect("each waiting write gets a number");
        OpenWrite { writes: self, chunk, request }
    }

    fn end(&self, chunk: ChunkHandle, request: RequestId) {
        let State { numbers, waiting } = &mut *self.state();
        numbers.end(chunk, request);
        while let Some(queue) = waiting.get_mut(&chunk)
            && let Some(next) = numbers.try_begin(chunk)
        {
            if queue.pop_front().expect("no list is empty").send(next).is_err() {
                numbers.end(chunk, next);
            }
            if queue.is_empty() {
                waiting.remove(&chunk);
            }
        }
    }
}

impl OpenWrite<'_> {
    pub fn id(&self) -> RequestId {
        self.request
    }

    pub fn ticket(&self) -> RequestTicket {
        self.writes.state().numbers.ticket(self.chunk, self.request)
    }
}

impl Drop for OpenWrite<'_> {
    fn drop(&mut self) {
        self.writes.end(self.chunk, self.request);
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.granted.close();
        if let Ok(request) = self.granted.try_recv() {
            self.writes.end(self.chunk, request);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::limits::CHUNK_CLIENT_WINDOW;
    use futures::FutureExt;

    #[test]
    fn a_cancelled_write_keeps_no_number() {
        let writes = OpenWrites::of(ClientId(1));
        let begin = || writes.begin(ChunkHandle(1)).boxed();
        let open: Vec<_> = (0..100).map_while(|_| begin().now_or_never()).collect();
        assert_eq!(open.len() as u64, CHUNK_CLIENT_WINDOW);
        let mut waiting = [begin(), begin()];
        waiting.iter_mut().for_each(|write| assert!(write.now_or_never().is_none()));

        let [cancelled, last] = waiting;
        drop(open);
        drop(cancelled);
        let last = last.now_or_never().unwrap();
        assert_eq!(last.ticket().lowest_unanswered, last.id().seq);
    }
}
