//! Group commit: commands are written to the log in batches, since a batch costs no more messages, writes and
//! wake-ups than a single entry. Only one batch is in flight: two would double those costs, which is slower
//! where masters share a machine.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;

/// Maximum number of commands in a batch.
pub const BATCH_MAX: usize = 512;
/// A batch with this many bytes takes no further command. Each master writes it to its log at once.
const BATCH_BYTES: usize = 4 * 1024 * 1024;
/// Longest time that a batch waits for commands that are expected.
const BATCH_WAIT_MAX: Duration = Duration::from_millis(1);
/// A batch also waits at most this many times as long as the last batch took: a client that creates a file
/// and then writes to it is back after two rounds.
const BATCH_WAIT_FACTOR: u32 = 2;

/// Commands of a batch, and their size.
struct Batch<T> {
    commands: Vec<T>,
    bytes: usize,
}

impl<T> Batch<T> {
    fn push(&mut self, command: T, bytes: usize) {
        self.commands.push(command);
        self.bytes += bytes;
    }

    fn is_full(&self) -> bool {
        self.commands.len() >= BATCH_MAX || self.bytes >= BATCH_BYTES
    }
}

/// Collects commands into batches: those that arrive while one batch is written form the next. Clients that
/// send requests back to back would split into two groups that take turns. To merge the groups, a batch waits
/// briefly until it has the expected size.
pub struct Batcher<T> {
    /// The commands, each with its size in bytes.
    queue: mpsc::Receiver<(T, usize)>,
    /// These are taken first.
    urgent: mpsc::Receiver<(T, usize)>,
    timer: PreciseTimer,
    /// Expected size of the next batch: the last batch plus the commands that were queued when it completed.
    expected_len: usize,
    /// How long to wait for the expected commands.
    max_wait: Duration,
    write_began: Instant,
}

impl<T> Batcher<T> {
    pub fn new(
        urgent: mpsc::Receiver<(T, usize)>,
        queue: mpsc::Receiver<(T, usize)>,
    ) -> io::Result<Batcher<T>> {
        let expected = 1;
        let max_wait = Duration::ZERO;
        let began = Instant::now();
        Ok(Batcher {
            queue,
            urgent,
            timer: PreciseTimer::new()?,
            expected_len: expected,
            max_wait,
            write_began: began,
        })
    }

    /// The next batch; empty when the queue is closed.
    pub async fn next(&mut self) -> Vec<T> {
        let mut batch = Batch { commands: vec![], bytes: 0 };
        let first = tokio::select! {
            biased;
            Some(urgent) = self.urgent.recv() => Some(urgent),
            first = self.queue.recv() => first,
        };
        match first {
            Some((command, bytes)) => batch.push(command, bytes),
            None => return vec![],
        }
        if self.expected_len > 1 {
            // Lets requests that have already arrived reach the queue.
            tokio::task::yield_now().await;
        }

        let until = Instant::now() + self.max_wait;
        loop {
            while !batch.is_full()
                && let Ok((command, bytes)) = self.urgent.try_recv().or_else(|_| self.queue.try_recv())
            {
                batch.push(command, bytes);
            }
            if batch.is_full() || batch.commands.len() >= self.expected_len || Instant::now() >= until {
                break;
            }
            tokio::select! {
                biased;
                more = self.queue.recv() => match more {
                    Some((command, bytes)) => batch.push(command, bytes),
                    None => break,
                },
                () = self.timer.sleep_until(until) => break,
            }
        }

        self.write_began = Instant::now();
        batch.commands
    }

    /// Records that a batch of `len` commands has been written.
    pub fn on_written(&mut self, len: usize) {
        self.expected_len = len + self.queue.len();
        self.max_wait = (BATCH_WAIT_FACTOR * self.write_began.elapsed()).min(BATCH_WAIT_MAX);
    }
}

/// Pauses that are shorter than a tick of the runtime's timers, which is a millisecond.
struct PreciseTimer {
    timer: AsyncFd<OwnedFd>,
    /// The deadline for which the timer is armed. Resuming an interrupted pause then needs no system call.
    armed_for: Option<Instant>,
}

impl PreciseTimer {
    fn new() -> io::Result<PreciseTimer> {
        use rustix::time::{TimerfdClockId, TimerfdFlags, timerfd_create};
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        #[expect(
            deprecated,
            reason = "`register` is unsafe, but an `OwnedFd` keeps its descriptor, so this is sound"
        )]
        AsyncFd::new(timer).map(|timer| PreciseTimer { timer, armed_for: None })
    }

    async fn sleep_until(&mut self, end: Instant) {
        use rustix::time::{Itimerspec, TimerfdTimerFlags, Timespec, timerfd_settime};
        if self.armed_for != Some(end) {
            // Zero would switch the timer off.
            let time = end.saturating_duration_since(Instant::now()).max(Duration::from_nanos(1));
            let it_value = Timespec { tv_sec: time.as_secs() as i64, tv_nsec: time.subsec_nanos().into() };
            let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value };
            timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &once).expect("the time is in range");
            self.armed_for = Some(end);
        }
        loop {
            let mut ready = self.timer.readable().await.expect("the runtime runs");
            match ready.try_io(|fd| Ok(rustix::io::read(fd, &mut [0; 8])?)) {
                Ok(read) => break assert_eq!(read.expect("a timer can be read"), 8),
                Err(_not_yet) => {}
            }
        }
        self.armed_for = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);

    fn batcher() -> (mpsc::Sender<(u32, usize)>, Batcher<u32>) {
        let (send, queue) = mpsc::channel(2 * BATCH_MAX);
        (send, Batcher::new(mpsc::channel(1).1, queue).expect("there are descriptors"))
    }

    async fn next(batcher: &mut Batcher<u32>) -> Vec<u32> {
        tokio::time::timeout(LIMIT, batcher.next()).await.expect("in time")
    }

    #[tokio::test]
    async fn a_batch_waits_for_as_many_commands_as_there_were() {
        let (send, mut batcher) = batcher();
        send.try_send((1, 1)).expect("the queue has space");
        send.try_send((2, 1)).expect("the queue has space");
        assert_eq!(next(&mut batcher).await, [1, 2]);
        send.try_send((3, 1)).expect("the queue has space");
        batcher.on_written(2);
        batcher.max_wait = 2 * LIMIT;
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(5)).await;
            send.send((4, 1)).await.expect("somebody takes it");
            tokio::time::sleep(Duration::from_millis(5)).await;
            send.send((5, 1)).await.expect("somebody takes it");
            // The queue stays open, so only the number shows that all have arrived.
            std::future::pending::<()>().await;
        });
        assert_eq!(next(&mut batcher).await, [3, 4, 5]);
    }

    #[tokio::test]
    async fn a_batch_does_not_wait_long_for_missing_commands() {
        let (send, mut batcher) = batcher();
        batcher.expected_len = 8;
        batcher.max_wait = Duration::from_millis(1);
        send.try_send((1, 1)).expect("the queue has space");
        assert_eq!(next(&mut batcher).await, [1]);
        batcher.on_written(1);
        assert_eq!(batcher.expected_len, 1);
        assert!(batcher.max_wait <= BATCH_WAIT_MAX);
    }

    #[tokio::test]
    async fn urgent_commands_pass_a_backlog() {
        let (send, mut batcher) = batcher();
        let send_urgent;
        (send_urgent, batcher.urgent) = mpsc::channel(2);
        (0..BATCH_MAX as u32).for_each(|n| send.try_send((n, 1)).expect("the queue has space"));
        (1000..1002).for_each(|n| send_urgent.try_send((n, 1)).expect("the queue has space"));
        assert_eq!(next(&mut batcher).await[..3], [1000, 1001, 0]);
    }

    #[tokio::test]
    async fn a_single_client_does_not_wait() {
        let (send, mut batcher) = batcher();
        batcher.max_wait = 2 * LIMIT;
        send.try_send((1, 1)).expect("the queue has space");
        assert_eq!(next(&mut batcher).await, [1]);
    }

    #[tokio::test]
    async fn batches_are_bounded_and_end_with_the_queue() {
        let (send, mut batcher) = batcher();
        batcher.expected_len = 2 * BATCH_MAX;
        batcher.max_wait = 2 * LIMIT;
        (0..BATCH_MAX as u32 + 1).for_each(|n| send.try_send((n, 1)).expect("the queue has space"));
        drop(send);
        assert_eq!(next(&mut batcher).await.len(), BATCH_MAX);
        assert_eq!(next(&mut batcher).await, [BATCH_MAX as u32]);
        assert!(next(&mut batcher).await.is_empty());
    }

    #[tokio::test]
    async fn a_batch_ends_with_the_command_that_fills_it() {
        let (send, mut batcher) = batcher();
        batcher.expected_len = BATCH_MAX;
        batcher.max_wait = 2 * LIMIT;
        (0..3).for_each(|n| send.try_send((n, BATCH_BYTES / 2)).expect("the queue has space"));
        assert_eq!(next(&mut batcher).await, [0, 1]);
        drop(send);
        assert_eq!(next(&mut batcher).await, [2]);
    }
}
