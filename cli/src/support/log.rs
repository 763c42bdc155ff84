//! Writes the log of a process to standard error, on a thread of its own: standard error may be a file on a
//! disk that hangs, and a server must not wait for it.
//!
//! Levels: `error` if a server, store or lock is out of service, `warn` for other problems, `info` for normal
//! events, `debug` for details. Values are fields of the event, not a part of its text.

mod file;
mod former_names;

pub use file::{Rotation, rotate_if_large};

use former_names::with_current_names;
use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};
use tracing::{Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;

/// Capacity of the queue of log lines. Further lines are discarded and counted.
const QUEUED_LINES_MAX: usize = 4096;
/// The writer thread sleeps this long after emptying the queue, to avoid one wake-up per line.
const IDLE_SLEEP: Duration = Duration::from_millis(1);
/// How long a process that ends waits until its log is written.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The sending end of the queue to the log's writer thread.
#[derive(Clone)]
struct LineQueue {
    queue: SyncSender<Vec<u8>>,
    counts: Arc<LineCounts>,
    /// Prepended to each line: the journal priority, or nothing.
    prefix: &'static str,
}

#[derive(Default)]
struct LineCounts {
    queued: AtomicUsize,
    dropped: AtomicU64,
}

impl LineQueue {
    fn start(to: impl Write + Send + 'static) -> io::Result<LineQueue> {
        let (queue, lines) = sync_channel(QUEUED_LINES_MAX);
        let counts = Arc::new(LineCounts::default());
        let counted = counts.clone();
        std::thread::Builder::new().name("log".into()).spawn(move || run_writer(&lines, &counted, to))?;
        Ok(LineQueue { queue, counts, prefix: "" })
    }

    /// Waits until all lines are written, but at most `DRAIN_TIMEOUT`.
    fn drain(&self) {
        let began = Instant::now();
        while self.counts.queued.load(Ordering::Acquire) > 0 && began.elapsed() < DRAIN_TIMEOUT {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// The writer thread's loop. Ignores errors, such as a full disk, since there is nowhere to report them.
fn run_writer(lines: &Receiver<Vec<u8>>, counts: &LineCounts, mut to: impl Write) {
    for line in lines {
        let _ = to.write_all(&line);
        let lost = counts.dropped.swap(0, Ordering::AcqRel);
        if lost > 0 {
            let line =
                format!("{lost} log lines were dropped, because they could not be written fast enough\n");
            let _ = to.write_all(line.as_bytes());
        }
        if counts.queued.fetch_sub(1, Ordering::AcqRel) == 1 {
            std::thread::sleep(IDLE_SLEEP);
        }
    }
}

impl Write for LineQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.counts.queued.fetch_add(1, Ordering::AcqRel);
        if self.queue.try_send([self.prefix.as_bytes(), line].concat()).is_err() {
            self.counts.queued.fetch_sub(1, Ordering::AcqRel);
            self.counts.dropped.fetch_add(1, Ordering::AcqRel);
            common_net::process::LOST_LOG_LINES.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Sends log lines to standard error, with a priority prefix if it is the systemd journal.
struct LogOutput {
    lines: LineQueue,
    is_journal: bool,
}

impl MakeWriter<'_> for LogOutput {
    type Writer = LineQueue;

    fn make_writer(&self) -> LineQueue {
        self.lines.clone()
    }

    fn make_writer_for(&self, meta: &Metadata<'_>) -> LineQueue {
        let prefix = if self.is_journal { journal_priority(*meta.level()) } else { "" };
        LineQueue { prefix, ..self.lines.clone() }
    }
}

/// The prefix of a line by which the journal knows its priority (sd-daemon(3)).
fn journal_priority(level: Level) -> &'static str {
    match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        _ => "<7>",
    }
}

/// Whether `file` is the systemd journal. `variable` is the value of `JOURNAL_STREAM`.
fn is_journal(file: &std::fs::Metadata, variable: Option<OsString>) -> bool {
    variable.is_some_and(|stream| stream == *format!("{}:{}", file.dev(), file.ino()))
}

/// A guard that flushes the queued log lines when dropped.
#[must_use = "the last lines are written when it is dropped"]
pub struct Log(LineQueue);

impl Log {
    /// Starts the log to standard error, at the level in `CAIRN_LOG`, or else at the level `otherwise`.
    pub fn start(otherwise: &str, rotation: Rotation) -> io::Result<Log> {
        let given = std::env::var("CAIRN_LOG").ok();
        let filter = given.and_then(|text| EnvFilter::try_new(with_current_names(&text)).ok());
        let filter = filter.unwrap_or_else(|| EnvFilter::new(otherwise));
        let lines = LineQueue::start(file::StandardError::new(rotation))?;
        let stream = std::env::var_os("JOURNAL_STREAM");
        let is_journal = std::fs::metadata("/proc/self/fd/2").is_ok_and(|file| is_journal(&file, stream));
        let output = LogOutput { lines: lines.clone(), is_journal };
        let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(output).with_ansi(false);
        log.log_internal_errors(false).init();
        Ok(Log(lines))
    }

    /// Makes a panic end the process: with one of its tasks gone, a server would only seem to work.
    pub fn abort_on_panic(&self) {
        let report = std::panic::take_hook();
        let lines = self.0.clone();
        std::panic::set_hook(Box::new(move |info| {
            lines.drain();
            report(info);
            std::process::abort();
        }));
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        self.0.drain();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    /// Writes a line each time that the test allows it.
    struct Slow(mpsc::Receiver<()>, mpsc::Sender<String>);

    impl Write for Slow {
        fn write(&mut self, line: &[u8]) -> io::Result<usize> {
            self.0.recv().map_err(io::Error::other)?;
            self.1.send(String::from_utf8_lossy(line).into_owned()).map_err(io::Error::other)?;
            Ok(line.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn logging_does_not_wait_for_the_disk() {
        let (go, waits) = mpsc::channel();
        let (wrote, written) = mpsc::channel();
        let mut lines = LineQueue::start(Slow(waits, wrote)).expect("a thread");
        let (said, all_said) = mpsc::channel();
        std::thread::spawn(move || {
            (0..2 * QUEUED_LINES_MAX)
                .for_each(|n| writeln!(lines, "line {n}").expect("logging does not wait"));
            said.send(lines).expect("the test waits");
        });
        let lines = all_said.recv_timeout(Duration::from_secs(30)).expect("logging does not wait");
        drop(go);
        lines.drain();
        assert_eq!(
            lines.counts.queued.load(Ordering::Acquire),
            0,
            "nothing waits for a log that cannot be written"
        );
        assert!(written.try_recv().is_err());
    }

    #[test]
    fn the_journal_gets_the_priority_of_each_line() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().metadata().unwrap();
        let other = std::fs::metadata("/").unwrap();
        let stream = OsString::from(format!("{}:{}", file.dev(), file.ino()));
        assert!(is_journal(&file, Some(stream.clone())));
        assert!(!is_journal(&other, Some(stream)) && !is_journal(&file, None));

        let (go, waits) = mpsc::channel();
        let (wrote, written) = mpsc::channel();
        let lines = LineQueue::start(Slow(waits, wrote)).expect("a thread");
        let output = LogOutput { lines: lines.clone(), is_journal: true };
        let log = tracing_subscriber::fmt().with_writer(output).with_ansi(false).finish();
        tracing::subscriber::with_default(log, || tracing::error!("it is full"));
        go.send(()).expect("it waits");
        lines.drain();
        let line = written.recv().expect("a line");
        assert!(line.starts_with("<3>") && line.ends_with("it is full\n"), "{line}");
    }

    #[test]
    fn dropped_lines_are_counted() {
        let (go, waits) = mpsc::channel();
        let (wrote, written) = mpsc::channel();
        let mut lines = LineQueue::start(Slow(waits, wrote)).expect("a thread");
        let say = |lines: &mut LineQueue, what: &str| {
            lines.write_all(what.as_bytes()).expect("logging does not wait")
        };
        (0..QUEUED_LINES_MAX + 10).for_each(|_| say(&mut lines, "line\n"));
        // The writer may have taken the first line out of the queue already.
        let lost = lines.counts.dropped.load(Ordering::Acquire);
        assert!((9..=10).contains(&lost), "{lost} lost");
        (0..QUEUED_LINES_MAX + 20).for_each(|_| go.send(()).expect("it waits"));
        lines.drain();
        let written: Vec<String> = written.try_iter().collect();
        assert_eq!(written[0], "line\n");
        assert!(written[1].starts_with(&lost.to_string()), "{}", written[1]);
        assert_eq!(
            written.iter().filter(|line| *line == "line\n").count() as u64,
            QUEUED_LINES_MAX as u64 + 10 - lost
        );
    }
}
