//! A chunk's reply cache, which makes a write take effect once even if its client sends it again.
//!
//! A client retries a write for at most `CLIENT_RETRY_MS`. The chunk keeps a client's answers for
//! `CHUNK_ANSWERS_MS` after its last write, however many other clients write. A primary without space for
//! more answers refuses new writes before it applies them.

use crate::store::state::ChunkState;
use common::limits::{CHUNK_ANSWERS_KEPT, CHUNK_ANSWERS_MAX, CHUNK_CLIENTS_MAX};
use common::wire::chunk_chunk::{Answer, Answers, WriteOp};
use common::{ClientId, Mutant, RequestId, Serial};

/// Sequence number of a client's last write.
fn last_write(of: &Answers) -> Serial {
    of.answers.iter().map(|a| a.serial).max().unwrap_or_default()
}

impl ChunkState {
    /// Sets the answers from a checkpoint or a copy. They must be sorted, since lookups use binary search.
    pub fn set_answers(&mut self, mut answers: Vec<Answers>) {
        answers.sort_by_key(|a| a.client);
        answers.dedup_by_key(|a| a.client);
        self.answers = answers;
    }

    /// The cached replies of one client.
    pub fn answers_of(&self, client: ClientId) -> Option<&Answers> {
        let at = self.answers.binary_search_by_key(&client, |a| a.client).ok()?;
        Some(&self.answers[at])
    }

    fn reply_count(&self) -> usize {
        self.answers.iter().map(|a| a.answers.len()).sum()
    }

    /// Whether the answer to a new write can be kept for as long as its client may retry.
    pub(crate) fn can_cache_reply(&self, request: RequestId, lowest: u64) -> bool {
        if self.reply_count() + self.tail.len() < CHUNK_ANSWERS_KEPT {
            return true;
        }
        // The new answer can replace one that this client no longer needs.
        let over =
            self.answers_of(request.client).map_or(0, |a| a.answers.partition_point(|a| a.seq < lowest));
        over > self.tail.iter().filter(|r| r.op.request.client == request.client).count()
    }

    /// Adds the answer to a write that was committed.
    pub(crate) fn cache_reply(&mut self, op: &WriteOp) {
        let RequestId { client, seq } = op.request;
        let at = self.answers.partition_point(|a| a.client < client);
        if self.answers.get(at).is_none_or(|a| a.client != client) {
            if self.answers.len() < CHUNK_CLIENTS_MAX {
                // There are many chunks, and most have few writers, so do not reserve more.
                self.answers.reserve_exact(1);
            }
            self.answers.insert(at, Answers { client, lowest: 1, answers: Vec::with_capacity(1) });
        }

        let of_client = &mut self.answers[at];
        of_client.lowest = of_client.lowest.max(op.lowest.min(seq));
        let floor = of_client.lowest;
        of_client.answers.retain(|a| a.seq >= floor);
        let at = of_client.answers.partition_point(|a| a.seq < seq);
        of_client.answers.insert(at, Answer { seq, offset: op.offset, len: op.len, serial: op.serial });
        if of_client.answers.len() > CHUNK_ANSWERS_MAX {
            let dropped = of_client.answers.remove(0);
            of_client.lowest = of_client.lowest.max(dropped.seq + 1);
        }

        // A primary admits at most `CHUNK_ANSWERS_KEPT` replies. Log replay can exceed that, since the log
        // also has writes of clients that expired later. At twice the limit, evict the client that has been
        // idle longest.
        let are_too_many = self.reply_count() > 2 * CHUNK_ANSWERS_KEPT;
        if are_too_many || Mutant::ForgetClients.on() && self.answers.len() > CHUNK_CLIENTS_MAX {
            let idle = (0..self.answers.len()).min_by_key(|at| last_write(&self.answers[*at]));
            self.answers.remove(idle.expect("there are clients"));
        }
    }

    /// Forgets clients that have written nothing after the write `until`. The latest clients stay however
    /// long ago they wrote, unless their answers take up half of the space.
    pub(crate) fn forget_clients(&mut self, until: Serial) {
        let mut clients: Vec<(Serial, usize)> =
            self.answers.iter().map(|a| (last_write(a), a.answers.len())).collect();
        clients.sort_unstable_by(|a, b| b.cmp(a));
        let mut answers = 0;
        let stay = clients.iter().take(CHUNK_CLIENTS_MAX).take_while(|(_, of_client)| {
            answers += of_client;
            answers <= CHUNK_ANSWERS_KEPT / 2
        });
        let from = stay.last().map(|(serial, _)| *serial);
        self.answers.retain(|a| last_write(a) > until || from.is_some_and(|from| last_write(a) >= from));
        self.answers.shrink_to_fit();
    }
}
