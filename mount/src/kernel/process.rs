//! Facts about the calling program that FUSE does not provide: whether a signal is killing it, and which
//! system call it is in. The mount reads both from `/proc`, if the program is visible there.

use crate::kernel::errno::{Errno, Outcome};
use crate::kernel::procfs::{self, ProcessStat};
use client::KillNotice;
use common::Time;
use futures::future::BoxFuture;
use nix::unistd::{Pid, getsid};
use std::future::{Future, pending};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Polling starts at the second tick, since most requests finish sooner.
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the exit of a killed program waits for each file with unflushed data. The flush usually finishes
/// by then, so other machines see the data.
const KILLED_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Like `KILLED_CLOSE_TIMEOUT`, for a program that exits by itself. The kernel no longer delivers signals to
/// it.
const EXITED_CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Signals that do not end a program that has no handler for them.
const NON_FATAL_SIGNALS: [i32; 8] = [
    libc::SIGCHLD,
    libc::SIGCONT,
    libc::SIGSTOP,
    libc::SIGTSTP,
    libc::SIGTTIN,
    libc::SIGTTOU,
    libc::SIGURG,
    libc::SIGWINCH,
];
/// Attempts to read a thread's system call. `/proc` shows it only once the thread sleeps, shortly after its
/// request.
const SYSCALL_READ_ATTEMPTS: u32 = 40;
/// Pause between two attempts to read a thread's system call.
const SYSCALL_READ_INTERVAL: Duration = Duration::from_micros(50);

/// The id of the calling thread; 0 if the thread is outside the mount's PID namespace.
#[derive(Clone, Copy, Debug)]
pub struct CallingProcess(pub u32);

/// What lets a thread act as the owner of other users' files, with its number in Linux.
#[derive(Clone, Copy)]
pub enum Capability {
    Chown = 0,
    Fowner = 3,
}

/// Whether `/proc` belongs to this process's own PID namespace. If not, its numbers are not those in FUSE
/// requests.
fn is_proc_ours() -> bool {
    static IS_OURS: OnceLock<bool> = OnceLock::new();
    *IS_OURS.get_or_init(|| {
        std::fs::read_link("/proc/self").is_ok_and(|me| me == Path::new(&std::process::id().to_string()))
    })
}

/// Parses a line of `/proc/PID/syscall`. Returns `None` if the stack pointer (the second last field) fits
/// into 32 bits: an io_uring thread shows its creator's call, and a 32-bit program numbers calls differently.
fn syscall_number(line: &str) -> Option<i64> {
    let mut words = line.split_whitespace();
    let number = words.next()?.parse().ok()?;
    let stack = u64::from_str_radix(words.nth_back(1)?.strip_prefix("0x")?, 16).ok()?;
    (stack > u32::MAX.into()).then_some(number)
}

impl CallingProcess {
    /// The caller of a request that belongs to no program. No signal ends such a request.
    pub const KERNEL: CallingProcess = CallingProcess(0);

    /// A file of the thread in `/proc`; none if the thread is in another PID namespace, or this process may
    /// not read the file.
    pub fn read_proc(self, file: &str) -> Option<String> {
        let is_seen = self.0 != 0 && is_proc_ours();
        let bytes = is_seen.then(|| std::fs::read(format!("/proc/{}/{file}", self.0)))?.ok()?;
        // The name of a program can have any bytes, and the kernel cuts it even within a character.
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// The name of the first thread of the caller's process. Unlike `status` and `exe`, these files need no lock
    /// that the caller could hold, so a thread that serves requests may read them.
    pub fn process_name(self) -> Option<String> {
        Some(CallingProcess(self.process_id()?).read_proc("comm")?.trim_end().into())
    }

    /// The id of the caller's process, which is that of its first thread. Never blocks.
    pub fn process_id(self) -> Option<u32> {
        let threads = (self.0 != 0 && is_proc_ours())
            .then(|| std::fs::File::open(format!("/proc/{}/task", self.0)))?
            .ok()?;
        // A small buffer, since a process can have thousands of threads.
        let mut buffer = [std::mem::MaybeUninit::uninit(); 96];
        let mut entries = rustix::fs::RawDir::new(threads, &mut buffer);
        loop {
            if let Ok(first) = entries.next()?.ok()?.file_name().to_string_lossy().parse() {
                return Some(first);
            }
        }
    }

    /// The id of the caller's session; 0 if that is outside the mount's PID namespace, or the caller has gone.
    pub fn session(self) -> u32 {
        // rustix does not allow for the result 0.
        let session = (self.0 != 0).then(|| getsid(Some(Pid::from_raw(self.0.cast_signed()))));
        session.and_then(Result::ok).map_or(0, |id| id.as_raw().cast_unsigned())
    }

    /// When the process began, by the clock of `boot_time`, and up to 10 ms too early. The process must be
    /// waiting for a reply, since this blocks while `exec` closes its files.
    pub fn started_at(self) -> Option<Time> {
        const TICK_NS: u64 = 10_000_000;
        Some(Time(ProcessStat::parse(&self.read_proc("stat")?)?.start_ticks * TICK_NS))
    }

    /// Whether a thread that waits for a `close` is exiting because of a signal. This never blocks: `stat` is
    /// read only if the thread has freed its memory, and so is not in `exec`.
    pub fn dies_by_signal(self) -> bool {
        let flags = || Some(ProcessStat::parse(&self.read_proc("stat")?)?.flags);
        self.read_proc("statm").is_some_and(|sizes| sizes.starts_with("0 "))
            && flags().is_some_and(|flags| flags & procfs::IS_KILLED != 0)
    }

    /// Whether the thread has a capability for the files of `owner`; `false` if that is unknown.
    pub async fn has_capability(self, wanted: Capability, owner: u32) -> bool {
        let may = client::task::spawn_blocking(move || {
            let set = u64::from_str_radix(procfs::field(&self.read_proc("status")?, "CapEff")?, 16).ok()?;
            // In another user namespace, capabilities hold only for the users that it maps.
            let map = self.read_proc("uid_map");
            let is_mapped = map == CallingProcess(std::process::id()).read_proc("uid_map")
                || procfs::maps_user(&map?, owner);
            Some(set & (1 << wanted as u32) != 0 && is_mapped)
        });
        may.await.ok().flatten() == Some(true)
    }

    /// Whether the thread is in `pwritev2` with `RWF_NOAPPEND`; `false` if that is unknown.
    pub async fn overrides_append(self) -> bool {
        const RWF_NOAPPEND: u64 = 0x20;
        let flags = client::task::spawn_blocking(move || {
            let line = self.syscall_line().filter(|line| syscall_number(line) == Some(libc::SYS_pwritev2))?;
            u64::from_str_radix(line.split_whitespace().nth(6)?.strip_prefix("0x")?, 16).ok()
        });
        flags.await.ok().flatten().is_some_and(|flags| flags & RWF_NOAPPEND != 0)
    }

    /// Whether a signal waits for the thread; `false` if that is unknown.
    pub async fn has_pending_signal(self) -> bool {
        let signals = client::task::spawn_blocking(move || self.signals()).await;
        signals.ok().flatten().is_some_and(|signals| signals.pending != 0)
    }

    /// Whether the thread is renaming a file; `None` if that is unknown.
    pub fn is_renaming(self) -> Option<bool> {
        let Some(call) = self.system_call() else {
            // The kernel's NFS server makes no system calls, and would pass a needless `ESTALE` to its client.
            let is_server = self.process_name()? == "nfsd";
            return is_server
                .then(|| self.read_proc("stack").is_some_and(|stack| stack.contains("nfsd_rename")));
        };
        #[cfg(target_arch = "x86_64")]
        let is_first = call == libc::SYS_rename;
        #[cfg(not(target_arch = "x86_64"))]
        let is_first = false;
        Some(is_first || [libc::SYS_renameat, libc::SYS_renameat2].contains(&call))
    }

    /// Whether the thread is in a system call of the `stat` family; `false` if that is unknown.
    pub async fn calls_stat(self) -> bool {
        let Ok(Some(call)) = client::task::spawn_blocking(move || self.system_call()).await else {
            return false;
        };
        #[cfg(target_arch = "x86_64")]
        if [libc::SYS_stat, libc::SYS_lstat].contains(&call) {
            return true;
        }
        [libc::SYS_fstat, libc::SYS_newfstatat, libc::SYS_statx].contains(&call)
    }

    /// Whether `group` is a supplementary group of the thread; `false` if that is unknown.
    pub async fn is_in_group(self, group: u32) -> bool {
        let status = client::task::spawn_blocking(move || self.read_proc("status"))
            .await
            .ok()
            .flatten()
            .unwrap_or_default();
        let groups = procfs::field(&status, "Groups").unwrap_or("");
        groups.split_whitespace().any(|its| its.parse() == Ok(group))
    }

    /// Whether the thread has no address space; `false` if that is unknown.
    pub async fn is_kernel_thread(self) -> bool {
        let status = client::task::spawn_blocking(move || self.read_proc("status")).await;
        status.ok().flatten().is_some_and(|status| procfs::field(&status, "VmSize").is_none())
    }

    fn system_call(self) -> Option<i64> {
        syscall_number(&self.syscall_line()?)
    }

    fn syscall_line(self) -> Option<String> {
        for _ in 0..SYSCALL_READ_ATTEMPTS {
            let line = self.read_proc("syscall")?;
            if !line.starts_with("running") {
                return Some(line);
            }
            std::thread::sleep(SYSCALL_READ_INTERVAL);
        }
        None
    }

    /// Reads the thread's signals. While the program exits, this can block until the mount has answered other
    /// requests, so it must not run on a thread that serves requests.
    fn signals(self) -> Option<Signals> {
        self.read_proc("status").map(|status| Signals::of(&status))
    }

    /// Evaluates `is_over` for the program's current signals and waiting time. Never returns if the signals
    /// cannot be read.
    async fn check_signals(self, is_over: fn(&Signals, Duration) -> bool, waited: Duration) -> bool {
        match client::task::spawn_blocking(move || self.signals()).await {
            Ok(Some(signals)) => is_over(&signals, waited),
            _ => pending().await,
        }
    }

    /// Returns when `is_over` is true for the program's signals and its time of waiting.
    async fn wait_for_signals(self, is_over: fn(&Signals, Duration) -> bool) {
        POLL_TICKER.next().await;
        let began = Instant::now();
        loop {
            POLL_TICKER.next().await;
            if self.check_signals(is_over, began.elapsed()).await {
                return;
            }
        }
    }

    /// Carries out a request. If the program is killed meanwhile, this gives the notice `kill`, leaves the rest
    /// of the request to `adopt`, and returns `EINTR`.
    pub fn run_until_killed<T: Send + 'static>(
        self,
        kill: Arc<KillNotice>,
        operation: impl Future<Output = Outcome<T>> + Send + 'static,
        adopt: impl FnOnce(BoxFuture<'static, Outcome<T>>) + Send + 'static,
    ) -> impl Future<Output = Outcome<T>> + Send + 'static {
        self.run_until_signal(|signals, _| signals.is_fatal(), RunningRequest::new(kill, operation), adopt)
    }

    /// Like `run_until_killed`, for a request that changes nothing, and so just goes on in the background.
    pub fn run_killable<T: Send + 'static>(
        self,
        operation: impl Future<Output = Outcome<T>> + Send + 'static,
    ) -> impl Future<Output = Outcome<T>> + Send + 'static {
        self.run_until_killed(Arc::default(), operation, |rest| drop(client::task::spawn(rest)))
    }

    /// Like `run_killable`, for the close of a file, which the kernel also requests for programs that have
    /// ended.
    pub fn run_close(
        self,
        operation: impl Future<Output = Outcome<()>> + Send + 'static,
    ) -> impl Future<Output = Outcome<()>> + Send + 'static {
        let request = RunningRequest::new(Arc::default(), operation);
        self.run_until_signal(Signals::should_abort_close, request, |rest| drop(client::task::spawn(rest)))
    }

    async fn run_until_signal<T: Send + 'static>(
        self,
        is_over: fn(&Signals, Duration) -> bool,
        RunningRequest { kill, mut operation }: RunningRequest<T>,
        adopt: impl FnOnce(BoxFuture<'static, Outcome<T>>) + Send + 'static,
    ) -> Outcome<T> {
        tokio::select! {
            biased;
            done = &mut operation => done,
            () = self.wait_for_signals(is_over) => {
                kill.give();
                adopt(operation);
                Err(Errno::EINTR)
            }
        }
    }
}

struct RunningRequest<T> {
    kill: Arc<KillNotice>,
    /// Boxed, since the future is large, and each move would copy it.
    operation: BoxFuture<'static, Outcome<T>>,
}

impl<T: Send + 'static> RunningRequest<T> {
    fn new(
        kill: Arc<KillNotice>,
        operation: impl Future<Output = Outcome<T>> + Send + 'static,
    ) -> RunningRequest<T> {
        RunningRequest { operation: Box::pin(KILL.scope(kill.clone(), operation)), kill }
    }
}

/// One shared timer for all waiting requests, since separate timers would each wake a thread.
struct PollTicker {
    is_running: AtomicBool,
    /// Whether any request has waited since the last tick.
    is_awaited: AtomicBool,
    tick: Notify,
}

static POLL_TICKER: PollTicker = PollTicker {
    is_running: AtomicBool::new(false),
    is_awaited: AtomicBool::new(false),
    tick: Notify::const_new(),
};

impl PollTicker {
    async fn next(&'static self) {
        let tick = self.tick.notified();
        // `run` accesses the two flags in the opposite order, so that at least one of the two threads sees
        // what the other did.
        self.is_awaited.store(true, Ordering::SeqCst);
        if !self.is_running.load(Ordering::SeqCst) && !self.is_running.swap(true, Ordering::SeqCst) {
            std::thread::spawn(|| self.run());
        }
        tick.await;
    }

    /// The ticker thread, which exits after a tick without waiting requests.
    fn run(&self) {
        loop {
            std::thread::sleep(SIGNAL_POLL_INTERVAL);
            if !self.is_awaited.swap(false, Ordering::SeqCst) {
                self.is_running.store(false, Ordering::SeqCst);
                let is_needed = self.is_awaited.load(Ordering::SeqCst);
                if !is_needed || self.is_running.swap(true, Ordering::SeqCst) {
                    return;
                }
            }
            self.tick.notify_waiters();
        }
    }
}

/// The signals of a thread, by its `/proc/PID/status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Signals {
    /// Pending signals that are neither blocked nor ignored, as a bit mask.
    pending: u64,
    /// Signals for which the program has a handler.
    handled: u64,
    is_exiting: bool,
}

impl Signals {
    fn of(status: &str) -> Signals {
        let set =
            |name| procfs::field(status, name).map_or(0, |set| u64::from_str_radix(set, 16).unwrap_or(0));
        Signals {
            pending: (set("SigPnd") | set("ShdPnd")) & !set("SigBlk") & !set("SigIgn"),
            handled: set("SigCgt"),
            is_exiting: procfs::is_exiting(status),
        }
    }

    /// Whether a pending signal kills the program. Handled signals are delivered only after the call returns,
    /// as on other file systems: programs do not expect `EINTR` from a file.
    fn is_fatal(&self) -> bool {
        let harmless = NON_FATAL_SIGNALS.iter().fold(0, |all, signal| all | 1 << (signal - 1));
        self.pending & !self.handled & !harmless != 0
    }

    /// Whether a program that has waited this long in `close` should stop waiting.
    fn should_abort_close(&self, waited: Duration) -> bool {
        match (self.is_exiting, self.is_fatal()) {
            (true, killed) => waited >= if killed { KILLED_CLOSE_TIMEOUT } else { EXITED_CLOSE_TIMEOUT },
            (false, killed) => killed,
        }
    }
}

tokio::task_local! {
    static KILL: Arc<KillNotice>;
}

/// Whether the program of this task's request was killed, and so gets no result.
pub fn is_killed() -> bool {
    KILL.try_with(|kill| kill.is_given()).unwrap_or(false)
}

/// Returns when the program of this task's request is killed.
pub async fn until_killed() {
    match KILL.try_with(Arc::clone) {
        Ok(kill) => kill.given().await,
        Err(_) => pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;
    use std::sync::mpsc;

    #[test]
    fn a_thread_that_waits_in_flock_is_seen_there() {
        let path = std::env::temp_dir().join(format!("cairn-flock-{}", std::process::id()));
        let held = File::create(&path).unwrap();
        held.lock().unwrap();

        let (sender, receiver) = mpsc::channel();
        let waits = std::thread::spawn({
            let path = path.clone();
            move || {
                std::fs::write("/proc/thread-self/comm", b"not UTF-8: \xff").unwrap();
                let me = std::fs::read_link("/proc/thread-self").unwrap();
                sender.send(me.file_name().unwrap().to_str().unwrap().parse().unwrap()).unwrap();
                File::open(&path).unwrap().lock().unwrap();
            }
        });

        let caller = CallingProcess(receiver.recv().unwrap());
        let end = std::time::Instant::now() + Duration::from_secs(10);
        while caller.system_call() != Some(libc::SYS_flock) {
            assert!(std::time::Instant::now() < end, "the thread is never seen in flock");
        }
        let signals = caller.signals().unwrap();
        assert!(!signals.is_fatal() && !signals.is_exiting);

        held.unlock().unwrap();
        waits.join().unwrap();
        assert_eq!(CallingProcess(0).system_call(), None);
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn calls_of_io_uring_and_of_32_bit_programs_are_unknown() {
        let line = |end: &str| syscall_number(&format!("82 0x1 0x2 0x3 0x4 0x5 0x6 {end}\n"));
        let calls = [line("0x7ffd5c3a1f08 0x7f2b1c0e4a5d"), line("0x0 0x0"), line("0xffd1c2a8 0xf7f4e579")];
        assert_eq!(calls, [Some(82), None, None]);
    }

    /// Signals as in `/proc/PID/status`. A program that exits has no memory there.
    fn signals(pending: &[i32], handled: &[i32], is_exiting: bool) -> Signals {
        let set = |all: &[i32]| all.iter().fold(0u64, |set, signal| set | 1 << (signal - 1));
        let memory = if is_exiting { "" } else { "VmSize:\t    5600 kB\n" };
        let pending = set(pending);
        let blocked = set(&[libc::SIGHUP]);
        Signals::of(&format!(
            "Name:\ta\n{memory}SigPnd:\t{:016x}\nShdPnd:\t{pending:016x}\nSigBlk:\t{blocked:016x}\nSigIgn:\t{:016x}\nSigCgt:\t{:016x}\n",
            0,
            set(&[libc::SIGPIPE]),
            set(handled)
        ))
    }

    #[test]
    fn signals_kill_whoever_does_not_handle_them() {
        let is_fatal = |pending, handled| signals(pending, handled, false).is_fatal();
        assert!(is_fatal(&[libc::SIGKILL], &[]) && is_fatal(&[libc::SIGQUIT], &[libc::SIGINT]));
        assert!(is_fatal(&[libc::SIGTERM, libc::SIGKILL], &[libc::SIGTERM]));
        assert!(
            !is_fatal(&[libc::SIGTERM], &[libc::SIGTERM]),
            "the program handles it when its call returns"
        );
        assert!(!is_fatal(&[libc::SIGHUP, libc::SIGPIPE], &[]), "one is blocked, the other ignored");
        assert!(!is_fatal(&[libc::SIGTSTP, libc::SIGCHLD], &[]) && !is_fatal(&[], &[]));
    }

    #[test]
    fn a_program_that_exits_waits_a_while_for_its_written_data() {
        let short = Duration::from_secs(1);
        let long = Duration::from_secs(60);
        let ends = |pending, is_exiting, waited| signals(pending, &[], is_exiting).should_abort_close(waited);
        assert!(ends(&[libc::SIGTERM], false, short) && !ends(&[], false, long));
        assert!(!ends(&[libc::SIGTERM], true, short) && ends(&[libc::SIGTERM], true, KILLED_CLOSE_TIMEOUT));
        assert!(!ends(&[], true, KILLED_CLOSE_TIMEOUT) && ends(&[], true, long));
    }

    /// The killed program gets `EINTR` at once, and its request finishes in the background.
    #[tokio::test]
    async fn a_killed_program_does_not_wait_and_its_request_goes_on() {
        const LIMIT: Duration = Duration::from_secs(20);
        let mut program = std::process::Command::new("sleep").arg("60").spawn().unwrap();
        let caller = CallingProcess(program.id());

        let (go, gone) = tokio::sync::oneshot::channel::<()>();
        let (sender, on_abandoned) = tokio::sync::oneshot::channel();
        let operation = async move {
            assert!(!is_killed());
            until_killed().await;
            assert!(is_killed());
            gone.await.map_err(|_| Errno::EIO)?;
            sender.send(()).map_err(|()| Errno::EIO)
        };
        let done = tokio::spawn(caller.run_killable(operation));

        // The test has not waited for the process yet, so `/proc` still shows its signals.
        program.kill().unwrap();
        let done = tokio::time::timeout(LIMIT, done).await.expect("the program still waits").unwrap();
        assert_eq!(done.unwrap_err().0, libc::EINTR);

        go.send(()).unwrap();
        tokio::time::timeout(LIMIT, on_abandoned).await.expect("the request does not end").unwrap();
        program.wait().unwrap();
    }
}
