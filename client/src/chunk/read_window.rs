//! The reads that one stream has in flight. On a long wire each wait costs a round trip, so the stream then
//! connects in advance, begins with the window of the last stream, and sends each read at once.

use super::ChunkIo;
use crate::Result;
use crate::chunk::connections::ConnClass;
use crate::chunk::stream_memory::RequestMemory;
use crate::support::boot_time::boot_time;
use bytes::Bytes;
use client_core::{ChunkRange, InFlightLimit, Layout};
use common::limits::{PIECE_BYTES_MAX, RUN_BYTES};
use common::wire::client_master::ChunkInfo;
use common::{ChunkHandle, Time};
use futures::StreamExt;
use futures::stream::FuturesOrdered;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// A range of this size fits into the first window, so the distance of its stores does not matter.
const SHORT_RANGE_BYTES: u64 = 4 * PIECE_BYTES_MAX as u64;

/// A read of a stream that waits for the stream's reader.
pub(super) struct EndedRead {
    pub parts: Result<Vec<Bytes>>,
    pub bytes: u64,
    pub began: Time,
    pub ended: Time,
    pub _memory: RequestMemory,
}

pub(super) struct ReadWindow<F: Future<Output = EndedRead>> {
    io: Arc<ChunkIo>,
    layout: Arc<Layout>,
    limit: InFlightLimit,
    running: FuturesOrdered<F>,
    /// The reads that come before all of `running`.
    ended: VecDeque<EndedRead>,
    bytes_until_look_ahead: u64,
    /// The index of the first chunk to whose stores the stream has not connected in advance.
    unconnected_chunk: usize,
}

impl<F: Future<Output = EndedRead>> ReadWindow<F> {
    pub fn new(io: Arc<ChunkIo>, layout: Arc<Layout>) -> ReadWindow<F> {
        ReadWindow {
            io,
            layout,
            limit: InFlightLimit::of_reads(),
            running: FuturesOrdered::new(),
            ended: VecDeque::new(),
            bytes_until_look_ahead: SHORT_RANGE_BYTES,
            unconnected_chunk: 0,
        }
    }

    /// Begins to read the stream's next span, if the window has room for it. Returns whether it has.
    pub fn try_begin(&mut self, span: ChunkRange, read: impl FnOnce(RequestMemory) -> F) -> bool {
        if self.bytes_until_look_ahead == 0 {
            self.bytes_until_look_ahead = RUN_BYTES;
            self.look_ahead(span.chunk);
        }
        if self.limit.is_full() {
            return false;
        }
        let in_flight = self.running.len() + self.ended.len();
        let Some(memory) = self.io.stream_memory.for_read(in_flight) else { return false };

        self.bytes_until_look_ahead = self.bytes_until_look_ahead.saturating_sub(span.len);
        self.limit.on_sent(span.len);
        self.running.push_back(read(memory));
        true
    }

    /// Looks up the distance of a chunk. If it is long, connects to the stores of this chunk and of the next.
    fn look_ahead(&mut self, index: usize) {
        let chunks = self.layout.chunks();
        self.limit.set_round_trip(self.io.conns.round_trip(&chunks[index].config.members).time());
        if !self.limit.is_on_long_wire() {
            return;
        }
        if self.unconnected_chunk == 0 {
            self.limit.inherit(&mut self.io.spare_window.lock().expect("never poisoned"), boot_time());
        }
        for chunk in chunks.iter().take(index + 2).skip(index.max(self.unconnected_chunk)) {
            self.io.connect_in_advance(chunk);
        }
        self.unconnected_chunk = index + 2;
    }

    /// The data of the oldest read, or `None` if there is no read.
    pub fn poll_oldest(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Vec<Bytes>>>> {
        // A new read is sent when it is first polled, and its turn comes after all that have their answers. So
        // a slow reader would use up the whole window, and then wait for a round trip.
        while self.limit.is_on_long_wire()
            && let Poll::Ready(Some(read)) = self.running.poll_next_unpin(cx)
        {
            self.ended.push_back(read);
        }
        let oldest = match self.ended.pop_front() {
            None => ready!(self.running.poll_next_unpin(cx)),
            oldest => oldest,
        };
        let Some(read) = oldest else { return Poll::Ready(None) };
        self.limit.on_ended(read.bytes, read.began, read.ended);
        Poll::Ready(Some(read.parts))
    }
}

impl<F: Future<Output = EndedRead>> Drop for ReadWindow<F> {
    fn drop(&mut self) {
        if self.limit.is_on_long_wire() {
            *self.io.spare_window.lock().expect("never poisoned") = self.limit.to_spare();
        }
    }
}

impl ChunkIo {
    /// The window with which the next stream on a long wire would begin, or 0 if none was measured lately.
    pub fn spare_window_bytes(&self) -> u64 {
        self.spare_window.lock().expect("never poisoned").bytes(boot_time())
    }

    /// Connects in the background to the stores that are asked first for the runs of a chunk.
    fn connect_in_advance(self: &Arc<Self>, chunk: &ChunkInfo) {
        if chunk.config.handle == ChunkHandle::HOLE {
            return;
        }
        let first_store = |offset: u64| self.read_order(&chunk.config, offset, 1, 0).first().copied();
        for store in (0..chunk.length).step_by(RUN_BYTES as usize).filter_map(first_store) {
            if self.conns.mark_used(store, ConnClass::Bulk) {
                let io = self.clone();
                common_net::task::spawn(async move { io.connect_early(store, ConnClass::Bulk).await });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Client, Config};
    use common::ClusterId;
    use std::cell::Cell;
    use std::future::poll_fn;
    use std::time::Duration;

    async fn read(number: u8, sent: &Cell<u8>, memory: RequestMemory) -> EndedRead {
        sent.set(sent.get() + 1);
        let parts = Ok(vec![Bytes::from(vec![number])]);
        EndedRead { parts, bytes: 1, began: Time(0), ended: Time(0), _memory: memory }
    }

    #[tokio::test]
    async fn on_a_long_wire_reads_are_sent_while_answers_wait_for_the_reader() {
        let config = Config { cluster: Some(ClusterId(5)), ..Config::new(vec!["127.0.0.1:1".into()]) };
        let client = Client::new(config).unwrap();
        let sent = Cell::new(0);
        let mut window = ReadWindow::new(client.inner.io.clone(), Arc::default());
        window.limit.set_round_trip(Duration::from_millis(20));
        for number in 0..4_u8 {
            let span = ChunkRange { chunk: 0, offset: number.into(), len: 1 };
            assert!(window.try_begin(span, |memory| read(number, &sent, memory)));
        }

        for number in 0..4_u8 {
            let parts = poll_fn(|cx| window.poll_oldest(cx)).await.unwrap().unwrap();
            assert_eq!(parts.concat(), [number]);
            assert_eq!(sent.get(), 4);
        }
        assert!(poll_fn(|cx| window.poll_oldest(cx)).await.is_none());
    }
}
