//! Numbers the writes of a client. The numbers are unique over all chunks, since stores stage data under them.
//! But each chunk remembers its own answers, so it has its own window: a write that waits holds up no other
//! chunk.

use crate::RequestTicket;
use common::limits::CHUNK_CLIENT_WINDOW;
use common::{ChunkHandle, ClientId, RequestId};
use std::collections::{BTreeMap, VecDeque};

#[derive(Clone, Debug)]
pub struct WriteNumbers {
    client: ClientId,
    next_seq: u64,
    /// The writes to each chunk from its oldest unanswered one on, and whether they have ended.
    chunks: BTreeMap<ChunkHandle, VecDeque<(u64, bool)>>,
}

impl WriteNumbers {
    pub fn new(client: ClientId) -> WriteNumbers {
        WriteNumbers { client, next_seq: 1, chunks: BTreeMap::new() }
    }

    pub fn client(&self) -> ClientId {
        self.client
    }

    /// The number of a new write, unless the chunk would have to remember too many answers.
    pub fn try_begin(&mut self, chunk: ChunkHandle) -> Option<RequestId> {
        let writes = self.chunks.entry(chunk).or_default();
        if writes.len() as u64 >= CHUNK_CLIENT_WINDOW {
            return None;
        }
        let seq = self.next_seq;
        self.next_seq += 1;
        writes.push_back((seq, false));
        Some(RequestId { client: self.client, seq })
    }

    pub fn ticket(&self, chunk: ChunkHandle, request: RequestId) -> RequestTicket {
        let oldest = self.chunks.get(&chunk).and_then(VecDeque::front);
        RequestTicket { request, lowest_unanswered: oldest.map_or(request.seq, |(seq, _)| *seq) }
    }

    /// Ends a write that was answered or given up.
    pub fn end(&mut self, chunk: ChunkHandle, request: RequestId) {
        let writes = self.chunks.get_mut(&chunk).expect("the write has begun");
        let index = writes.partition_point(|(seq, _)| *seq < request.seq);
        writes[index].1 = true;
        while writes.pop_front_if(|(_, has_ended)| *has_ended).is_some() {}
        if writes.is_empty() {
            self.chunks.remove(&chunk);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_waits_holds_up_only_its_own_chunk() {
        let stuck = ChunkHandle(1);
        let other = ChunkHandle(2);
        let mut numbers = WriteNumbers::new(ClientId(7));
        let first = numbers.try_begin(stuck).unwrap();
        let mut behind_it = 0;
        for _ in 0..1000 {
            let request = numbers.try_begin(other).unwrap();
            assert_eq!(numbers.ticket(other, request).lowest_unanswered, request.seq);
            numbers.end(other, request);

            if let Some(request) = numbers.try_begin(stuck) {
                assert_eq!(numbers.ticket(stuck, request).lowest_unanswered, first.seq);
                numbers.end(stuck, request);
                behind_it += 1;
            }
        }
        assert_eq!(behind_it, CHUNK_CLIENT_WINDOW - 1);
        numbers.end(stuck, first);
        assert!(numbers.chunks.is_empty());
    }
}
