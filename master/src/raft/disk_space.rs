//! The owner of the space on a master's disk. A master fails if its log cannot grow, so it allocates early:
//! spare segments for the log, and a reserve for the next Raft snapshot ("image"). Only this module allocates
//! them, or takes from one for the other, as `DiskBudget` decides. While either is short, a leader
//! refuses changes that grow the state.

use super::direct;
use super::segment_pool::SegmentPool;
use master_core::disk_budget::{DiskBudget, LogUsage, Pressure, SEGMENT_BYTES, pause_after};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::FallocateFlags;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

/// What the file system may need beside the contents of a new segment.
const SEGMENT_OVERHEAD_BYTES: u64 = 64 * 1024;

/// Divides the disk between the Raft log and snapshots. Its locks are taken in the order of the fields.
pub struct DiskSpace {
    /// Directory of the Raft snapshots.
    dir: PathBuf,
    /// Held while a segment is created.
    segment_lock: Mutex<()>,
    /// Held while the reserve changes, or an image is written into it.
    image_lock: Mutex<()>,
    /// Never held during a call of the file system, since requests read it.
    account: Mutex<Account>,
    spares: SegmentPool,
    /// Each `ReserveLoan` has a clone.
    loans: Arc<()>,
    /// Wakes the thread that allocates, so that the log does not wait for that.
    wake: mpsc::SyncSender<()>,
}

#[derive(Default)]
struct Account {
    budget: DiskBudget,
    /// The length of the reserve when it was last adjusted.
    reserved_bytes: u64,
    /// Whether the last attempt to prepare a segment has failed.
    lacks_segment: bool,
    pressure: Pressure,
    /// Since when there has been too little space for the log or the next image.
    low_since: Option<Instant>,
    /// The end of the pause after the last attempt to write an image.
    paused_until: Option<Instant>,
}

/// The right to write an image into the reserve, or to install one.
pub(super) struct ImageTurn<'a> {
    space: &'a DiskSpace,
    began: Instant,
    at_begin: DiskBudget,
    lock: MutexGuard<'a, ()>,
}

/// While this exists, an image is being received in place of the reserve.
pub(super) struct ReserveLoan {
    _count: Arc<()>,
}

impl DiskSpace {
    /// Takes charge of the disk that has the Raft snapshots in `dir`, which is created if necessary.
    pub fn open(dir: &Path) -> io::Result<Arc<DiskSpace>> {
        std::fs::create_dir_all(dir)?;
        let (wake, woken) = mpsc::sync_channel(1);
        let space = Arc::new(DiskSpace {
            dir: dir.into(),
            segment_lock: Mutex::default(),
            image_lock: Mutex::default(),
            account: Mutex::default(),
            spares: SegmentPool::default(),
            loans: Arc::default(),
            wake,
        });
        let weak = Arc::downgrade(&space);
        std::thread::Builder::new().name("raft-space".into()).spawn(move || {
            woken.iter().map_while(|()| weak.upgrade()).for_each(|space| space.balance());
        })?;
        Ok(space)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn image_path(&self) -> PathBuf {
        DiskSpace::image_path_in(&self.dir)
    }

    pub fn image_path_in(dir: &Path) -> PathBuf {
        dir.join("snapshot")
    }

    /// The path of the reserve, which is the file into which the next image is written.
    pub(super) fn reserve_path(&self) -> PathBuf {
        self.dir.join("snapshot.tmp")
    }

    pub fn budget(&self) -> DiskBudget {
        self.account.lock().budget
    }

    /// The bytes that the log can take without a further allocation.
    pub fn log_left(&self) -> u64 {
        let account = self.account.lock();
        account.budget.log().left_bytes + self.spares.len() as u64 * SEGMENT_BYTES
    }

    /// How long the disk has been short of space; `None` if it is not.
    pub fn low_for(&self) -> Option<Duration> {
        self.account.lock().low_since.map(|since| since.elapsed())
    }

    /// Whether space is low already, or the disk could not hold one more segment.
    pub fn is_low(&self) -> bool {
        self.pressure() == Pressure::Full
    }

    pub(super) fn pressure(&self) -> Pressure {
        self.account.lock().pressure
    }

    /// Whether the pause after the last attempt to write an image is over.
    pub(super) fn has_paused(&self) -> bool {
        self.account.lock().paused_until.is_none_or(|until| until <= Instant::now())
    }

    /// Whether the disk lacks the space for a second reserve.
    pub(super) fn has_only_reserve(&self) -> bool {
        Some(self.free_bytes()) < self.budget().wanted_reserve()
    }

    /// Allocates what the budget asks for, the log's share first, and frees the rest. Waits for the disk.
    pub fn balance(&self) {
        let _alone = self.segment_lock.lock();
        // In this order, the budget already counts a spare segment that the log has just taken.
        let has_spare = self.spares.len() > 0;
        let budget = self.budget();
        let mut lacks_segment = false;
        if budget.needs_spare()
            && !has_spare
            && let Err(error) = self.create_spare(budget.reserve_floor(), || self.image_lock.try_lock())
        {
            tracing::debug!(%error, "cannot create a segment of the Raft log in advance");
            lacks_segment = true;
        }
        self.account.lock().lacks_segment = lacks_segment;
        self.settle(self.image_lock.try_lock().as_ref());
    }

    /// Adjusts the reserve unless it is in use, and records how short the space is.
    fn settle(&self, image_lock: Option<&MutexGuard<'_, ()>>) {
        let budget = self.budget();
        let Some(wanted) = budget.wanted_reserve() else { return };
        let may_adjust = image_lock.is_some() && Arc::strong_count(&self.loans) == 1;
        let former = self.account.lock().reserved_bytes;
        let mut reserved = if may_adjust { self.reserve_len() } else { former };
        let surplus = |reserved: u64| (reserved + self.free_bytes()).checked_sub(wanted);
        if budget.has_failed() || Pressure::with_free(surplus(reserved).unwrap_or(0)) > Pressure::None {
            self.spares.keep_one();
        }

        let mut is_refused = false;
        if may_adjust {
            // If the file system cannot reserve at all, its free space counts instead.
            let resized = self.resize_reserve(budget.next_reserve(reserved, former, self.free_bytes()));
            is_refused = resized.is_err_and(|error| is_full(&error));
            reserved = self.reserve_len();
        }

        let surplus = surplus(reserved);
        let mut account = self.account.lock();
        let surplus = surplus.filter(|_| !is_refused && !account.lacks_segment && !budget.has_failed());
        if may_adjust {
            account.reserved_bytes = reserved;
        }
        account.pressure = Pressure::with_free(surplus.unwrap_or(0));
        match (surplus, account.low_since) {
            (None, None) => {
                tracing::warn!(dir = %self.dir.display(), "the disk of this master is full: free some space on it, or delete files and empty the trash");
                account.low_since = Some(Instant::now());
            }
            (Some(_), Some(_)) => {
                tracing::info!(dir = %self.dir.display(), "the disk of this master has free space again");
                account.low_since = None;
            }
            _ => {}
        }
    }

    /// The free space of the disk, or 0 if it is unknown.
    fn free_bytes(&self) -> u64 {
        rustix::fs::statvfs(&self.dir).map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    fn reserve_len(&self) -> u64 {
        self.reserve_path().metadata().map_or(0, |file| file.len())
    }

    fn resize_reserve(&self, bytes: u64) -> io::Result<()> {
        let len = self.reserve_len();
        if bytes == len {
            return Ok(());
        }
        let file = direct::open(&self.reserve_path())?;
        if bytes > len {
            // XFS needs free space for the whole range, even where that is allocated.
            return Ok(rustix::fs::fallocate(file, FallocateFlags::empty(), len, bytes - len)?);
        }
        file.set_len(bytes)
    }

    /// Creates a spare segment. It takes what the disk lacks from the reserve, if `floor` bytes of that stay.
    fn create_spare<'a>(
        &self,
        floor: u64,
        image_lock: impl FnOnce() -> Option<MutexGuard<'a, ()>>,
    ) -> io::Result<()> {
        // Right after an image, the space of the next reserve is free for a moment.
        let free = self.free_bytes();
        let reserved = self.reserve_len();
        let owed = floor.min(self.budget().wanted_reserve().unwrap_or(0)).saturating_sub(reserved);
        if free >= SEGMENT_BYTES + owed {
            match self.spares.create() {
                Err(error) if is_full(&error) => {}
                result => return result,
            }
        }
        let _alone = image_lock().ok_or(io::ErrorKind::StorageFull)?;
        // A quota can refuse space that counts as free.
        let free = Some(self.free_bytes()).filter(|free| *free < SEGMENT_BYTES).unwrap_or(0);
        let rest = self.reserve_len().checked_sub(SEGMENT_BYTES - free).filter(|rest| *rest >= floor);
        self.resize_reserve(rest.ok_or(io::ErrorKind::StorageFull)?.saturating_sub(SEGMENT_OVERHEAD_BYTES))?;
        self.spares.create()
    }

    /// Takes over the files of the log's directory that are not part of the log, which begins with the
    /// segment `first`.
    pub(super) fn adopt_spares(&self, dir: &Path, files: Vec<PathBuf>, first: u64) -> io::Result<()> {
        self.spares.adopt(dir, files, first)
    }

    /// Takes a spare segment. If there is none, this waits for the disk, and may use up the reserve, since
    /// the master would end otherwise.
    pub(super) fn take_segment(&self) -> io::Result<PathBuf> {
        loop {
            let mut account = self.account.lock();
            if let Some(path) = self.spares.take() {
                let segments = account.budget.log().segments + 1;
                account.budget.on_log_write(0, LogUsage { segments, left_bytes: SEGMENT_BYTES });
                return Ok(path);
            }
            drop(account);
            let _alone = self.segment_lock.lock();
            if self.spares.len() == 0 {
                self.create_spare(0, || Some(self.image_lock.lock()))?;
            }
        }
    }

    /// Takes back a segment that the log no longer needs.
    pub(super) fn recycle_segment(&self, path: &Path) -> io::Result<()> {
        self.spares.recycle(path)
    }

    /// Records that the log has this many more bytes behind the current image.
    pub(super) fn on_log_write(&self, bytes: u64, log: LogUsage) {
        if self.account.lock().budget.on_log_write(bytes, log) {
            // If the thread was woken already, that is enough.
            let _ = self.wake.try_send(());
        }
    }

    /// Records the length of the whole state in the image that a start has found.
    pub(super) fn on_image_loaded(&self, bytes: u64) {
        self.account.lock().budget.on_image_loaded(bytes);
    }

    /// Waits until no other image is written or installed.
    pub(super) fn begin_image(&self) -> ImageTurn<'_> {
        let lock = self.image_lock.lock();
        ImageTurn { space: self, began: Instant::now(), at_begin: self.budget(), lock }
    }

    /// Makes the reserve the file at `path`, for an image from another master, if the disk has little else.
    pub(super) fn lend_reserve(&self, path: &Path) -> Option<ReserveLoan> {
        let _alone = self.has_only_reserve().then(|| self.image_lock.lock())?;
        std::fs::rename(self.reserve_path(), path).ok().map(|()| ReserveLoan { _count: self.loans.clone() })
    }
}

impl ImageTurn<'_> {
    /// Records a committed image whose whole state has this many bytes, and reserves space for the next one.
    pub fn commit(self, bytes: u64) {
        self.space.account.lock().budget.on_image_written(bytes, &self.at_begin);
        self.end();
    }

    /// Records that the image did not fit, and frees what it has taken beyond the reserve.
    pub fn give_up(self) {
        if !self.at_begin.has_failed() {
            tracing::warn!(dir = %self.space.dir.display(), "the Raft snapshot does not fit: delete files in Cairn, or free space on this disk");
        }
        self.space.account.lock().budget.on_image_failed();
        let reserved = self.space.account.lock().reserved_bytes;
        // If this fails, the log can still take the space.
        let _ = self.space.resize_reserve(reserved);
        self.end();
    }

    fn end(self) {
        self.space.account.lock().paused_until = Some(Instant::now() + pause_after(self.began.elapsed()));
        self.space.settle(Some(&self.lock));
    }
}

/// Whether an error says that the disk is full.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}
