//! The threads that wait for the disk of one local store, and one that watches them. A read of a file cannot be
//! cancelled. So when the disk stalls, its threads stay behind, and their callers go on without them.
//!
//! The threads belong to no runtime, which would share them among disks, and wait for them at its end.

use crate::support::boot_time::boot_time;
use client_core::disk_reads::{DiskReads, ReadNumber};
use common::StoreId;
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::oneshot;

/// Maximum of simultaneous calls of `LocalDisk::run` at one disk. Further calls wait for one of them.
const THREADS_MAX: usize = 128;
/// A thread ends after this time without a read.
const IDLE_MAX: Duration = Duration::from_secs(10);

thread_local! {
    /// The store whose reads this thread carries out.
    static OWN_STORE: Cell<Option<StoreId>> = const { Cell::new(None) };
}

/// A read that may have to wait for a local disk. At least one method is called. If both are, in any order or at
/// once, the first to have an outcome answers the caller.
pub trait DiskRead: Send + Sync {
    /// Reads, on a thread that may block.
    fn run(&self);
    /// Gets the data in another way, without blocking.
    fn give_up(&self);
}

/// The disk of a store on this host.
pub struct LocalDisk {
    store: StoreId,
    state: Mutex<State>,
    has_reads: Condvar,
    /// A copy of `DiskReads::is_stalled`, so that reads from the page cache need no lock.
    is_stalled: AtomicBool,
}

#[derive(Default)]
struct State {
    reads: DiskReads<Arc<dyn DiskRead>>,
    readers: usize,
    has_watcher: bool,
}

impl LocalDisk {
    pub(super) fn new(store: StoreId) -> Arc<LocalDisk> {
        let is_stalled = AtomicBool::new(false);
        Arc::new(LocalDisk { store, state: Mutex::default(), has_reads: Condvar::new(), is_stalled })
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Relaxed)
    }

    /// Whether the calling thread belongs to another disk, which would get the blame if it hung at this one.
    pub(super) fn is_foreign(&self) -> bool {
        OWN_STORE.get().is_some_and(|own| own != self.store)
    }

    /// Queues a read. If all threads are busy, another one starts, unless there are `threads_max`.
    pub fn submit(self: &Arc<Self>, read: Arc<dyn DiskRead>, threads_max: usize) {
        let mut state = self.state();
        let has_idle_reader = state.readers > state.reads.count();
        if !has_idle_reader && state.readers < threads_max && !state.reads.is_stalled() {
            state.has_watcher = state.has_watcher || self.start_thread("disk-watcher", LocalDisk::watch);
            if state.has_watcher && self.start_thread("reader", LocalDisk::serve) {
                state.readers += 1;
            }
        }

        let added = if state.readers == 0 { Err(read) } else { state.reads.add(read) };
        drop(state);
        match added {
            Ok(()) if has_idle_reader => self.has_reads.notify_one(),
            Ok(()) => {}
            Err(read) => read.give_up(),
        }
    }

    /// The result of a function that blocks on this disk, or `None` if the disk stalls.
    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl Fn() -> Option<T> + Send + Sync + 'static,
    ) -> Option<T> {
        let (caller, result) = oneshot::channel();
        self.submit(Arc::new(AwaitedRead { read, caller: Mutex::new(Some(caller)) }), THREADS_MAX);
        result.await.ok()?
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("never poisoned")
    }

    fn start_thread(self: &Arc<Self>, name: &str, work: fn(&LocalDisk)) -> bool {
        let disk = self.clone();
        let started = std::thread::Builder::new().name(name.into()).spawn(move || work(&disk));
        started.inspect_err(|error| tracing::debug!(%error, "cannot start a thread for direct reads")).is_ok()
    }

    fn serve(&self) {
        OWN_STORE.set(Some(self.store));
        while let Some((number, read)) = self.next_read() {
            read.run();
            let mut state = self.state();
            state.reads.end(boot_time(), number);
            self.is_stalled.store(state.reads.is_stalled(), Ordering::Relaxed);
        }
    }

    /// Waits for a read. After `None`, the calling thread no longer counts as a reader.
    fn next_read(&self) -> Option<(ReadNumber, Arc<dyn DiskRead>)> {
        let mut next = None;
        let lacks_read = |state: &mut State| {
            next = state.reads.begin(boot_time());
            next.is_none()
        };
        let (mut state, _) =
            self.has_reads.wait_timeout_while(self.state(), IDLE_MAX, lacks_read).expect("never poisoned");
        state.readers -= usize::from(next.is_none());
        next
    }

    /// Looks for a stall as long as there are readers. So no read has to set a timer.
    fn watch(&self) {
        loop {
            let mut state = self.state();
            if state.readers == 0 {
                state.has_watcher = false;
                return;
            }
            let now = boot_time();
            let late = state.reads.check(now);
            let pause = state.reads.next_check(now).since(now);
            self.is_stalled.store(state.reads.is_stalled(), Ordering::Relaxed);
            drop(state);

            if !late.is_empty() {
                tracing::debug!(store = %self.store, "a local disk has stalled; using the network");
            }
            late.into_iter().for_each(|read| read.give_up());
            std::thread::sleep(Duration::from_nanos(pause.0));
        }
    }
}

struct AwaitedRead<F, T> {
    read: F,
    caller: Mutex<Option<oneshot::Sender<Option<T>>>>,
}

impl<F, T> AwaitedRead<F, T> {
    fn answer(&self, result: Option<T>) {
        if let Some(caller) = self.caller.lock().expect("never poisoned").take() {
            // The caller may have been cancelled.
            let _ = caller.send(result);
        }
    }
}

impl<F: Fn() -> Option<T> + Send + Sync, T: Send> DiskRead for AwaitedRead<F, T> {
    fn run(&self) {
        self.answer((self.read)());
    }

    fn give_up(&self) {
        self.answer(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use std::sync::OnceLock;

    async fn until_it_reads(disk: &Arc<LocalDisk>) {
        while disk.run(|| Some(())).await.is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    #[tokio::test]
    async fn a_hung_disk_holds_no_caller_and_no_other_disk_and_is_used_again_afterwards() {
        static RESUMED: OnceLock<()> = OnceLock::new();
        let [hung, healthy] = [1, 2].map(StoreId).map(LocalDisk::new);
        let steps = async {
            let reads = (0..2 * THREADS_MAX).map(|_| hung.run(|| Some(RESUMED.wait())));
            assert!(join_all(reads).await.iter().all(Option::is_none));
            assert!(hung.is_stalled() && hung.state().readers <= THREADS_MAX);
            assert_eq!(hung.run(|| Some(())).await, None);
            until_it_reads(&healthy).await;

            RESUMED.set(()).unwrap();
            until_it_reads(&hung).await;
        };
        tokio::time::timeout(Duration::from_secs(60), steps).await.unwrap();
    }
}
