//! The queues of a chunk. A store can have millions of chunks, most of them idle, so the queues exist only
//! while something waits in them.

use crate::context::ClientRequest;
use crate::replica::reads::PendingRead;
use crate::replica::secondary::QueuedApply;
use std::collections::VecDeque;
use std::ops::Deref;

#[derive(Clone, Debug, Default)]
pub(super) struct Queues {
    /// Writes from the primary that are not in the log yet.
    pub applies: VecDeque<QueuedApply>,
    /// Requests of clients that wait, for example for the masters or for the end of a takeover.
    pub waiting: Vec<ClientRequest>,
    /// Reads that wait for the primary's commit point.
    pub reads: Vec<PendingRead>,
}

static EMPTY: Queues = Queues { applies: VecDeque::new(), waiting: Vec::new(), reads: Vec::new() };

/// The queues of a chunk, or `None` if all of them are empty.
#[derive(Clone, Debug, Default)]
pub(super) struct Activity(Option<Box<Queues>>);

impl Activity {
    /// Changes the queues, and frees them if that leaves them empty.
    pub fn change<T>(&mut self, change: impl FnOnce(&mut Queues) -> T) -> T {
        let queues = self.0.get_or_insert_default().as_mut();
        let result = change(queues);
        if queues.applies.is_empty() && queues.waiting.is_empty() && queues.reads.is_empty() {
            self.0 = None;
        }
        result
    }

    /// Takes the waiting requests that match, in order.
    pub fn take_waiting_if(&mut self, is_taken: impl Fn(&ClientRequest) -> bool) -> Vec<ClientRequest> {
        self.change(|queues| queues.waiting.extract_if(.., |request| is_taken(request)).collect())
    }
}

impl Deref for Activity {
    type Target = Queues;

    fn deref(&self) -> &Queues {
        self.0.as_deref().unwrap_or(&EMPTY)
    }
}

#[cfg(test)]
mod tests {
    use super::Activity;
    use crate::context::{ClientRequest, ReplyTo};
    use bytes::Bytes;
    use common::wire::client_chunk::ClientChunk;
    use common::{ChunkHandle, Epoch};

    #[test]
    fn the_queues_are_freed_with_their_last_request() {
        let mut activity = Activity::default();
        for snapshot in 0..2 {
            let msg = ClientChunk::Stat { handle: ChunkHandle(1) };
            let request =
                ClientRequest { reply_to: ReplyTo(1, 1), epoch: Epoch(1), snapshot, msg, data: Bytes::new() };
            activity.change(|queues| queues.waiting.push(request));
        }

        assert_eq!(activity.take_waiting_if(|request| request.snapshot == 0).len(), 1);
        assert_eq!(activity.waiting.len(), 1);
        assert_eq!(activity.take_waiting_if(|_| true).len(), 1);
        assert!(activity.0.is_none() && activity.waiting.is_empty());
    }
}
