//! The log of a store. Records are written in batches, one at a time, and one flush makes a batch durable.

use super::format::{BATCH_HEADER_BYTES, BatchHeader, Record, encode_records};
use crate::io::FileRef;
use bytes::Bytes;
use common::checksum::crc32c;
use common::limits::{BLOCK_BYTES, LOG_BATCH_BYTES_MAX};
use common::metrics::Histogram;
use common::{Span, Time};
use std::collections::VecDeque;

/// Maximum bytes of records that wait for the disk. Above it, the store's primaries refuse new writes.
const QUEUE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A lazy record is written with the next batch, or alone after this many milliseconds.
const LAZY_FLUSH_MS: u64 = 20;

#[derive(Clone, Debug)]
struct QueuedRecord<T> {
    record: Vec<u8>,
    has_extents: bool,
    ticket: T,
    /// The deadline for writing a lazy record. `None` if the record is urgent.
    lazy_until: Option<Time>,
}

/// The log of a store. It returns a `T` for each record that becomes durable.
#[derive(Clone, Debug)]
pub struct Log<T> {
    segment_bytes: u64,
    segments: u64,
    store_tag: u64,
    incarnation: u64,
    /// Position of the next batch.
    head: u64,
    /// Position of the last checkpoint, where replay would start. Everything before it may be overwritten.
    tail: u64,
    queue: VecDeque<QueuedRecord<T>>,
    queue_bytes: usize,
    queued_total: u64,
    /// Number of queued records that must be written at once.
    urgent_count: usize,
    /// Tickets of the batch that is being written, and whether it has an urgent record.
    in_flight: Option<(Vec<T>, bool)>,
    /// The end of the last durable batch with an urgent record, or that recovery has found.
    acked_position: u64,
    /// Numbers of records in the batches so far.
    pub batch_sizes: Histogram,
}

/// A batch to be written.
#[derive(Debug)]
pub struct BatchWrite {
    /// Slot of the ring.
    pub file: FileRef,
    /// Offset in the slot.
    pub offset: u64,
    /// Header, records, and zeros up to the end of the block.
    pub data: Bytes,
    /// Whether the batch is durable only when the extents that it refers to are flushed, too.
    pub has_extents: bool,
}

impl<T> Log<T> {
    /// A log that continues at `head`, and whose last checkpoint is at `tail`.
    pub fn new(
        segment_bytes: u64,
        segments: u64,
        tag: u64,
        incarnation: u64,
        tail: u64,
        head: u64,
    ) -> Log<T> {
        assert!(tail <= head);
        Log {
            segment_bytes,
            segments,
            store_tag: tag,
            incarnation,
            head,
            tail,
            queue: VecDeque::new(),
            queue_bytes: 0,
            queued_total: 0,
            urgent_count: 0,
            in_flight: None,
            acked_position: head,
            batch_sizes: Histogram::default(),
        }
    }

    /// Queues a record. Its ticket is returned when it is durable.
    pub fn push(&mut self, record: &Record, ticket: T) {
        self.urgent_count += 1;
        self.enqueue(record, ticket, None);
    }

    /// Queues a record that nobody waits for. It is written with the next urgent one, or after
    /// `LAZY_FLUSH_MS`.
    pub fn push_later(&mut self, record: &Record, ticket: T, now: Time) {
        self.enqueue(record, ticket, Some(now + Span::from_ms(LAZY_FLUSH_MS)));
    }

    fn enqueue(&mut self, record: &Record, ticket: T, lazy_until: Option<Time>) {
        let has_extents = !record.runs().is_empty();
        let record = common::wire::to_vec(record);
        assert!(record.len() + 4 + BATCH_HEADER_BYTES <= self.batch_bytes_max(), "record too long");
        self.queue_bytes += record.len();
        self.queued_total += 1;
        self.queue.push_back(QueuedRecord { record, has_extents, ticket, lazy_until });
    }

    /// Maximum size of a batch in bytes. A batch lies in one segment.
    fn batch_bytes_max(&self) -> usize {
        LOG_BATCH_BYTES_MAX.min(self.segment_bytes as usize)
    }

    /// Position of the next batch. Everything durable is before it.
    pub fn head(&self) -> u64 {
        self.head
    }

    /// Everything that the store has acknowledged is before this position, and recovery gets at least so far.
    pub fn acked_position(&self) -> u64 {
        self.acked_position
    }

    /// Number of records that were ever queued.
    pub fn queued_total(&self) -> u64 {
        self.queued_total
    }

    /// Number of records that were ever put into batches, and so are before the head.
    pub fn batched_total(&self) -> u64 {
        self.queued_total - self.queue.len() as u64
    }

    /// Position of the last checkpoint.
    pub fn tail(&self) -> u64 {
        self.tail
    }

    /// Bytes of the log since the last checkpoint.
    pub fn used_bytes(&self) -> u64 {
        self.head - self.tail
    }

    /// Whether the store's primaries must refuse new writes, because too much data is queued or checkpoints
    /// do not keep up. The other half of the ring is for records that primaries on other stores have
    /// admitted. If the ring were full, those primaries would have to wait for a checkpoint, and would take
    /// this store for dead.
    pub fn is_backlogged(&self) -> bool {
        self.queue_bytes > QUEUE_BYTES_MAX || self.used_bytes() > self.capacity() / 2
    }

    /// Size of the ring in bytes.
    pub fn capacity(&self) -> u64 {
        self.segment_bytes * self.segments
    }

    /// Frees the log before `position`, which a durable checkpoint covers.
    pub fn truncate(&mut self, position: u64) {
        assert!(self.tail <= position && position <= self.head);
        self.tail = position;
    }

    /// Tickets of the batch that is being written.
    pub fn in_flight_tickets(&self) -> &[T] {
        self.in_flight.as_ref().map_or(&[], |(tickets, _)| tickets)
    }

    /// Tickets of the records that are in no batch yet.
    pub fn queued_tickets(&self) -> impl Iterator<Item = &T> {
        self.queue.iter().map(|queued| &queued.ticket)
    }

    /// Whether records are queued, and each is lazy, or refers to extents and has a ticket that `may_wait`.
    pub(super) fn has_only_bulk(&self, may_wait: impl Fn(&T) -> bool) -> bool {
        !self.queue.is_empty()
            && self
                .queue
                .iter()
                .all(|queued| queued.lazy_until.is_some() || queued.has_extents && may_wait(&queued.ticket))
    }

    /// Whether no record is queued or being written.
    pub fn is_idle(&self) -> bool {
        self.in_flight.is_none() && self.queue.is_empty()
    }

    /// The deadline of the first lazy record, if no urgent record is queued and no batch is being written.
    /// With a full ring, the deadline can be in the past, and the end of the checkpoint triggers the batch.
    fn lazy_deadline(&self) -> Option<Time> {
        let idle = self.in_flight.is_none() && self.urgent_count == 0;
        self.queue.front().filter(|_| idle)?.lazy_until
    }

    /// When to call `next_batch`, if that time is still in the future.
    pub fn next_due(&self, now: Time) -> Option<Time> {
        self.lazy_deadline().filter(|due| *due > now)
    }

    /// The next batch, if none is being written, one is due, and the ring has space.
    pub fn next_batch(&mut self, now: Time) -> Option<BatchWrite> {
        if self.in_flight.is_some()
            || self.queue.is_empty()
            || self.lazy_deadline().is_some_and(|due| now < due)
        {
            return None;
        }

        let mut body_len = 0;
        let most = self.batch_bytes_max();
        let fits = |next: &&QueuedRecord<T>| {
            body_len += next.record.len() + 4;
            BATCH_HEADER_BYTES + body_len <= most
        };
        let count = self.queue.iter().take_while(fits).count();
        let next = || self.queue.iter().take(count);
        let header = BatchHeader {
            incarnation: self.incarnation,
            position: 0,
            store_tag: self.store_tag,
            body_len: next().map(|q| q.record.len() as u32 + 4).sum(),
            body_crc: 0,
            previous_end: self.head,
            has_extents: next().any(|q| q.has_extents),
        };

        let len = header.disk_bytes();
        let left = self.segment_bytes - self.head % self.segment_bytes;
        let position = if len > left { self.head + left } else { self.head };
        if position + len - self.tail > self.capacity() {
            // The ring is full until the current checkpoint ends. Every event until then calls this function
            // again, so no data is copied before this check.
            return None;
        }

        let urgent = next().filter(|q| q.lazy_until.is_none()).count();
        self.urgent_count -= urgent;
        let (records, tickets): (Vec<_>, Vec<_>) =
            self.queue.drain(..count).map(|q| (q.record, q.ticket)).unzip();
        self.queue_bytes -= records.iter().map(Vec::len).sum::<usize>();

        // Direct I/O needs an aligned buffer.
        let mut data: Vec<u8> = Vec::with_capacity(len as usize + BLOCK_BYTES);
        let skip = (data.as_ptr() as usize).next_multiple_of(BLOCK_BYTES) - data.as_ptr() as usize;
        let body_at = skip + BATCH_HEADER_BYTES;
        data.resize(body_at, 0);
        encode_records(&records, &mut data);
        let body = &data[body_at..];
        assert_eq!(body.len(), header.body_len as usize, "the length was computed before");
        let header = BatchHeader { position, body_crc: crc32c(body), ..header };

        self.head = position + len;
        self.batch_sizes.add_size(tickets.len() as u64);
        self.in_flight = Some((tickets, urgent > 0));

        data[skip..body_at].copy_from_slice(&header.encode());
        data.resize(skip + len as usize, 0);
        let (file, offset) = locate(position, self.segment_bytes, self.segments);
        Some(BatchWrite {
            file,
            offset,
            data: Bytes::from(data).slice(skip..),
            has_extents: header.has_extents,
        })
    }

    /// The current batch is durable. Returns its tickets.
    pub fn on_batch_durable(&mut self) -> Vec<T> {
        let (tickets, is_awaited) = self.in_flight.take().expect("a batch is being written");
        if is_awaited {
            self.acked_position = self.head;
        }
        tickets
    }
}

/// The slot of the ring that contains a position, and the offset in it.
pub fn locate(position: u64, segment_bytes: u64, segments: u64) -> (FileRef, u64) {
    (FileRef::Log((position / segment_bytes % segments) as u32), position % segment_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::{ChunkHandle, Serial};

    /// A full ring accepts no batch, keeps queued records in order, and continues when there is space.
    #[test]
    fn a_full_ring_keeps_queued_records() {
        let segment = LOG_BATCH_BYTES_MAX as u64;
        let mut log = Log::new(segment, 2, 7, 1, 0, 0);
        let mut durable = vec![];
        let mut pushed = 0;
        while log.used_bytes() + 4096 <= log.capacity() {
            log.push(&Record::Committed { handle: ChunkHandle(1), serial: Serial(pushed) }, pushed);
            pushed += 1;
            assert!(log.next_batch(Time(0)).is_some());
            durable.extend(log.on_batch_durable());
        }

        log.push_later(
            &Record::Committed { handle: ChunkHandle(1), serial: Serial(pushed) },
            pushed,
            Time(0),
        );
        pushed += 1;
        let late = Time(0) + Span::from_ms(LAZY_FLUSH_MS);
        assert!(log.next_due(Time(0)) == Some(late) && log.next_batch(late).is_none(), "the ring is full");
        assert_eq!(log.next_due(late), None, "no timer is needed until the ring has space");

        for n in pushed..pushed + 100 {
            log.push(&Record::Committed { handle: ChunkHandle(1), serial: Serial(n) }, n);
        }
        let waiting = log.queue_bytes;
        for _ in 0..3 {
            assert!(log.next_batch(Time(0)).is_none(), "the ring is full");
            assert_eq!(log.queue_bytes, waiting);
        }

        log.truncate(segment);
        assert!(log.next_batch(Time(0)).is_some());
        durable.extend(log.on_batch_durable());
        assert_eq!((durable, log.queue_bytes), ((0..pushed + 100).collect(), 0));
    }

    /// A record that nobody waits for is written with the next urgent one, in order, or alone when it is due.
    #[test]
    fn records_that_nobody_waits_for_are_written_with_others() {
        let mut log = Log::new(LOG_BATCH_BYTES_MAX as u64, 2, 7, 1, 0, 0);
        let record = |n| Record::Committed { handle: ChunkHandle(1), serial: Serial(n) };
        let at = |ms| Time(0) + Span::from_ms(ms);
        log.push_later(&record(1), 1, at(0));
        assert!(log.next_batch(at(LAZY_FLUSH_MS - 1)).is_none());
        assert_eq!(log.lazy_deadline(), Some(at(LAZY_FLUSH_MS)));

        log.push_later(&record(2), 2, at(5));
        log.push(&record(3), 3);
        log.push_later(&record(4), 4, at(6));
        assert_eq!(log.lazy_deadline(), None, "an urgent record is due at once");
        assert!(log.next_batch(at(6)).is_some());

        log.push_later(&record(5), 5, at(7));
        assert_eq!(log.lazy_deadline(), None, "a batch is being written");
        assert_eq!(log.on_batch_durable(), [1, 2, 3, 4]);
        assert_eq!(log.lazy_deadline(), Some(at(7 + LAZY_FLUSH_MS)));

        assert!(log.next_batch(at(7 + LAZY_FLUSH_MS)).is_some());
        assert_eq!(log.on_batch_durable(), [5]);
        assert!(log.is_idle() && log.lazy_deadline().is_none());
    }
}
