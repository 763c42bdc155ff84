//! The queue alone, before a disk that does not seek, and serves its operations in order.

use crate::io::{DiskDone, DiskKind, DiskOp, FileRef, Outbox, Output, Token};
use crate::store::queue::{Class, DiskQueue};
use bytes::Bytes;
use common::limits::PIECE_BYTES_MAX;
use common::{ClientId, Span, Time};

static FRAGMENT: [u8; PIECE_BYTES_MAX] = [0; PIECE_BYTES_MAX];

#[derive(Default)]
struct Rig {
    queue: DiskQueue,
    now: Time,
    at_disk: Outbox,
    last_token: Token,
}

impl Rig {
    fn with_writes(count: usize) -> Rig {
        let mut rig = Rig::default();
        for _ in 0..count {
            rig.write(Class::Write(ClientId(1)));
        }
        rig
    }

    fn write(&mut self, class: Class) -> Token {
        self.last_token += 1;
        let token = self.last_token;
        let kind = DiskKind::Write { offset: 0, data: Bytes::from_static(&FRAGMENT), durable: false };
        self.queue.push(DiskOp { token, file: FileRef::Extents(0), kind }, class, &mut self.at_disk);
        token
    }

    /// Ends the next operations, each after this time.
    fn complete(&mut self, count: usize, service_us: u64) {
        for _ in 0..count {
            self.now = self.now + Span(service_us * 1000);
            self.queue.set_time(self.now);
            let Output::Disk(op) = self.at_disk.remove(0) else { unreachable!() };
            self.queue.on_done(&DiskDone { token: op.token, result: Ok(Bytes::new()) }, &mut self.at_disk);
            self.queue.dispatch(&mut self.at_disk);
        }
    }

    fn is_at_disk(&self, token: Token) -> bool {
        self.at_disk.iter().any(|output| matches!(output, Output::Disk(op) if op.token == token))
    }
}

#[test]
fn the_depth_follows_the_speed_of_the_disk() {
    let mut rig = Rig::with_writes(10_000);
    for (service_us, depth) in [(100, 240..=260), (4000, 8..=8), (1000, 24..=27), (40_000, 2..=8)] {
        rig.complete(2000, service_us);
        assert!(depth.contains(&rig.at_disk.len()), "{} at {service_us} us", rig.at_disk.len());
    }
}

#[test]
fn a_disk_that_works_is_not_stalled_by_a_long_queue() {
    let mut rig = Rig::with_writes(3000);
    rig.complete(1000, 100);
    for _ in 0..1000 {
        rig.complete(1, 20_000);
        assert_eq!(rig.queue.stalled_since(), Some(rig.now));
    }
}

#[test]
fn a_commit_goes_first_and_clients_take_turns() {
    let mut rig = Rig::with_writes(2000);
    rig.complete(100, 4000);
    let modest = rig.write(Class::Write(ClientId(2)));
    let commit = rig.write(Class::Commit);
    assert!(rig.is_at_disk(commit) && !rig.is_at_disk(modest));
    rig.complete(2, 4000);
    assert!(rig.is_at_disk(modest));
}

#[test]
fn other_operations_do_not_hide_one_that_hangs() {
    let mut quiet = Rig::with_writes(1);
    quiet.at_disk.clear();
    for _ in 0..1000 {
        quiet.write(Class::Commit);
        quiet.complete(1, 1000);
    }
    assert_eq!(quiet.queue.stalled_since(), Some(Time(0)));

    let mut busy = Rig::with_writes(2000);
    busy.complete(100, 4000);
    busy.at_disk.remove(0);
    let due = busy.now;
    busy.complete(20, 4000);
    busy.complete(100, 20_000);
    assert!(busy.queue.stalled_since().unwrap() <= due + Span::from_ms(50));
}
