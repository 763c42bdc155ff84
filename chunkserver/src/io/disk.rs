//! Carries out disk operations, with io_uring or, where that is forbidden, with threads. Writes use
//! `O_DIRECT`. Reads use the page cache, which keeps frequently read data in memory.

use crate::io::buffers::AlignedBuf;
use crate::io::known_files::KnownFiles;
use crate::io::lane::Lane;
use crate::io::open_files::{FileInUse, OpenFiles};
use crate::io::{page_cache, ring};
use bytes::Bytes;
use chunkserver_core::io::{DiskKind, FileRef, ProbeTimes};
use chunkserver_core::server::lanes::LARGE_OP_BYTES;
use common::Span;
use common::checksum::slice_crcs;
use common::limits::{BLOCK_BYTES, DISK_RESERVE_BYTES};
use rustix::fs::{FallocateFlags, FlockOperation};
use rustix::io::{Errno, retry_on_intr};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Subdirectories with the files that a running store writes.
pub const SUBDIRECTORIES: [&str; 3] = ["log", "extents", "checkpoint"];

/// Pause before another attempt to write a checkpoint when the disk was full.
const DISK_FULL_PAUSE: Duration = Duration::from_secs(1);

/// The backend for disk and network I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Engine {
    /// io_uring, through tokio-uring.
    Uring,
    /// A thread pool with `pread` and `pwrite`, and sockets on tokio.
    Threads,
}

pub struct Disk {
    engine: Engine,
    dir: PathBuf,
    known_files: KnownFiles,
    files: OpenFiles,
}

pub fn path_of(dir: &Path, file: FileRef) -> PathBuf {
    match file {
        FileRef::Log(n) => dir.join(format!("log/{n:04}")),
        FileRef::Extents(n) => dir.join(format!("extents/{n:06}")),
        FileRef::Checkpoint(n) => dir.join(format!("checkpoint/{n}")),
    }
}

/// Options with which files of a store are created: only its own user may access them.
pub fn private_file_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.mode(0o600);
    options
}

/// Opens a file for direct I/O, with a shared lock. Writes can outlive a killed process, and keep the file
/// open and locked. So the next process can wait for them (`directory::open`).
pub(super) fn open_direct(path: &Path, make: bool, empty: bool) -> io::Result<File> {
    let file = common_net::disk::open_direct(
        private_file_options().read(true).create(make).truncate(empty),
        0,
        path,
    )?;
    rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared)?;
    Ok(file)
}

/// Whether an error means that there is no space at the moment: the disk is full, or the user's quota is
/// exceeded.
fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Creates a file that reads as `len` zeros, durably and including its directory entry. For the log, zeros
/// are written, so that a later write changes nothing else on disk. Extents only get their space, or all
/// their data would be written twice.
pub fn allocate(dir: &Path, file: FileRef, len: u64) -> io::Result<()> {
    let path = path_of(dir, file);
    if usable_space(dir)? < len {
        return Err(io::Error::from_raw_os_error(libc::ENOSPC));
    }
    let open = open_direct(&path, true, true)?;
    let made = match file {
        FileRef::Extents(_) => {
            match retry_on_intr(|| rustix::fs::fallocate(&open, FallocateFlags::empty(), 0, len)) {
                Err(Errno::OPNOTSUPP) => write_zeros(&open, len),
                taken => taken.map_err(io::Error::from),
            }
        }
        FileRef::Log(_) | FileRef::Checkpoint(_) => write_zeros(&open, len),
    };
    if let Err(e) = made {
        // The incomplete file is useless, so free its space. Do not delete it, since it may be open.
        let _ = open.set_len(0);
        return Err(e);
    }
    open.sync_all()?;
    File::open(path.parent().expect("in a directory"))?.sync_all()
}

fn write_zeros(file: &File, len: u64) -> io::Result<()> {
    const STRIDE: usize = 1024 * 1024;
    let mut zeros = AlignedBuf::new(STRIDE);
    zeros.fill(0);
    (0..len)
        .step_by(STRIDE)
        .try_for_each(|at| file.write_all_at(&zeros[..STRIDE.min((len - at) as usize)], at))
}

/// The space of a file system, in bytes.
pub struct DiskSpace {
    pub total: u64,
    pub free: u64,
}

/// The space of the file system that contains this directory.
pub fn disk_space(dir: &Path) -> io::Result<DiskSpace> {
    let stat = rustix::fs::statvfs(dir)?;
    Ok(DiskSpace { total: stat.f_blocks * stat.f_frsize, free: stat.f_bavail * stat.f_frsize })
}

/// Free bytes that segments may take. The rest is left to other programs.
pub fn usable_space(dir: &Path) -> io::Result<u64> {
    let DiskSpace { total, free } = disk_space(dir)?;
    Ok(free.saturating_sub(DISK_RESERVE_BYTES.min(total / 8)))
}

impl Disk {
    /// Access to the files of a store. `locked` are files that are already open and locked. At most
    /// `open_segments` extent segments are open at a time.
    pub fn new(engine: Engine, known: KnownFiles, locked: Vec<(FileRef, File)>, open_segments: u32) -> Disk {
        let files = OpenFiles::new(known.clone(), locked, open_segments);
        Disk { engine, dir: known.dir().into(), known_files: known, files }
    }

    /// Why the store must go out of service, if one of its files has lost data.
    pub fn loss(&self) -> Option<String> {
        self.known_files.loss()
    }

    /// Whether an operation waits for a free descriptor.
    pub fn lacks_descriptors(&self) -> bool {
        self.files.lacks_descriptors()
    }

    pub async fn perform(&self, file: FileRef, kind: DiskKind) -> Result<Bytes, String> {
        let verb = verb(&kind);
        self.try_perform(file, kind).await.map_err(|error| self.describe(verb, file, &error))
    }

    /// Like `perform`, but a lane reads or writes. A large read also returns the checksums of its blocks.
    pub async fn perform_on(
        &self,
        lane: &Lane,
        file: FileRef,
        kind: DiskKind,
    ) -> (Result<Bytes, String>, Vec<u32>) {
        let verb = verb(&kind);
        match self.try_perform_on(lane, file, kind).await {
            Ok((data, crcs)) => (Ok(data), crcs),
            Err(error) => (Err(self.describe(verb, file, &error)), vec![]),
        }
    }

    fn describe(&self, verb: &str, file: FileRef, error: &io::Error) -> String {
        format!("{verb} {}: {error}", path_of(&self.dir, file).display())
    }

    /// The file stays in use on this thread until the lane has answered, so it is not closed before that.
    async fn try_perform_on(
        &self,
        lane: &Lane,
        file: FileRef,
        kind: DiskKind,
    ) -> io::Result<(Bytes, Vec<u32>)> {
        let engine = lane.engine();
        match kind {
            DiskKind::Read { offset, len } => {
                let open = self.files.get(file).await?;
                let cached: Arc<File> = Arc::clone(open.cached());
                let call = lane.call(move || async move {
                    let data = read(engine, &Rc::new(cached), offset, len as usize).await?;
                    let crcs = if data.len() >= LARGE_OP_BYTES { slice_crcs(&data) } else { vec![] };
                    io::Result::Ok((data, crcs))
                });
                call.result().await?
            }
            DiskKind::Write { offset, data, durable } if !is_checkpoint(file) => {
                let open = self.files.get(file).await?;
                let direct: Arc<File> = Arc::clone(open.direct());
                let call =
                    lane.call(
                        move || async move { write(engine, &Rc::new(direct), offset, data, durable).await },
                    );
                call.result().await??;
                self.on_written(file, &open, durable);
                Ok((Bytes::new(), vec![]))
            }
            // The box keeps the state of these cases out of the task of each operation.
            other => Ok((Box::pin(self.try_perform(file, other)).await?, vec![])),
        }
    }

    async fn try_perform(&self, file: FileRef, kind: DiskKind) -> io::Result<Bytes> {
        match kind {
            DiskKind::Allocate { len } => {
                let known = self.known_files.clone();
                blocking(move || known.resize(file, len, || allocate(known.dir(), file, len))).await?;
            }
            // Truncate the file through its open descriptor, since it will be used again.
            DiskKind::Release => {
                let known = self.known_files.clone();
                let open = self.files.get(file).await?;
                let direct = Arc::clone(open.direct());
                blocking(move || known.resize(file, 0, || direct.set_len(0))).await?;
            }
            DiskKind::Sync => {
                if let Some(open) = self.files.get_for_flush(file).await? {
                    open.flush_by(self.flush(&open)).await?;
                }
            }
            DiskKind::Read { offset, len } => {
                let open = self.files.get(file).await?;
                return read(self.engine, open.cached(), offset, len as usize).await;
            }
            DiskKind::ReadCached { offset, len } => {
                if let Some(open) = self.files.get_if_open(file)
                    && page_cache::contains(open.cached(), offset, len)
                {
                    return read(self.engine, open.cached(), offset, len as usize).await;
                }
            }
            DiskKind::ReadDirect { offset, len } => {
                let open = self.files.get(file).await?;
                return read(self.engine, open.direct(), offset, len as usize).await;
            }
            DiskKind::Prefetch { offset, len } => {
                let open = self.files.get(file).await?;
                let cached = Arc::clone(open.cached());
                blocking(move || page_cache::load(&cached, offset, len)).await?;
            }
            DiskKind::Probe { offset } => {
                let open = self.files.get(file).await?;
                let direct = Arc::clone(open.direct());
                return blocking(move || probe(&direct, offset)).await.map(ProbeTimes::encode);
            }
            DiskKind::Write { offset, data, durable } => self.write(file, offset, data, durable).await?,
        }
        Ok(Bytes::new())
    }

    async fn flush(&self, open: &FileInUse) -> io::Result<()> {
        match self.engine {
            Engine::Uring => ring::sync(open.direct().clone()).await,
            Engine::Threads => {
                let file = Arc::clone(open.direct());
                blocking(move || file.sync_data()).await
            }
        }
    }

    /// Writes data. A checkpoint file grows with the index, so its writes wait while the disk is full.
    /// Meanwhile, recovery can use the other checkpoint and the log. When half of the log is used, the store
    /// refuses clients' writes.
    async fn write(&self, file: FileRef, offset: u64, data: Bytes, durable: bool) -> io::Result<()> {
        loop {
            match self.try_write(file, offset, data.clone(), durable).await {
                Err(error) if is_out_of_space(&error) && is_checkpoint(file) => {
                    let path = path_of(&self.dir, file);
                    tracing::warn!(%error, path = %path.display(), "no space for a checkpoint: waiting; free some space on the disk");
                    tokio::time::sleep(DISK_FULL_PAUSE).await;
                }
                done => return done,
            }
        }
    }

    async fn try_write(&self, file: FileRef, offset: u64, data: Bytes, durable: bool) -> io::Result<()> {
        let open = self.files.get(file).await?;
        write(self.engine, open.direct(), offset, data, durable).await?;
        self.on_written(file, &open, durable);
        Ok(())
    }

    fn on_written(&self, file: FileRef, open: &FileInUse, durable: bool) {
        if !durable {
            open.on_written();
        }
        self.known_files.on_written(file);
    }
}

#[expect(clippy::redundant_allocation, reason = "the ring takes an `Rc`, and other threads the `Arc`")]
async fn read(engine: Engine, file: &Rc<Arc<File>>, offset: u64, len: usize) -> io::Result<Bytes> {
    let mut buf = AlignedBuf::new(len);
    let mut got = 0;
    while got < len {
        let n = match engine {
            Engine::Uring if got == 0 => {
                let result;
                (result, buf) = ring::read_at(file.clone(), buf, len, offset).await;
                result?
            }
            _ => {
                // Short reads are rare, so a thread may read the rest.
                let file: Arc<File> = Arc::clone(file);
                let at = offset + got as u64;
                let rest = blocking(move || {
                    let n = file.read_at(&mut buf[got..len], at)?;
                    Ok((n, buf))
                });
                let (n, filled) = rest.await?;
                buf = filled;
                n
            }
        };
        if n == 0 {
            buf[got..len].fill(0);
            break;
        }
        got += n;
    }
    Ok(buf.freeze(len))
}

#[expect(clippy::redundant_allocation, reason = "the ring takes an `Rc`, and other threads the `Arc`")]
async fn write(
    engine: Engine,
    file: &Rc<Arc<File>>,
    offset: u64,
    data: Bytes,
    durable: bool,
) -> io::Result<()> {
    let aligned =
        (data.as_ptr() as usize).is_multiple_of(BLOCK_BYTES) && data.len().is_multiple_of(BLOCK_BYTES);
    let data = if aligned {
        data
    } else {
        let len = data.len().next_multiple_of(BLOCK_BYTES);
        AlignedBuf::padded(&data).freeze(len)
    };
    match engine {
        Engine::Uring => {
            let mut rest = data;
            let mut at = offset;
            while !rest.is_empty() {
                let n = ring::write_at(file.clone(), rest.clone(), at, durable).await?;
                if n == 0 {
                    return Err(io::ErrorKind::WriteZero.into());
                }
                rest = rest.slice(n..);
                at += n as u64;
            }
        }
        Engine::Threads => {
            let file: Arc<File> = Arc::clone(file);
            let write = move || {
                file.write_all_at(&data, offset)?;
                if durable { file.sync_data() } else { Ok(()) }
            };
            blocking(write).await?;
        }
    }
    Ok(())
}

pub(super) fn is_checkpoint(file: FileRef) -> bool {
    matches!(file, FileRef::Checkpoint(_))
}

/// Times the direct reads of two successive blocks. This blocks.
fn probe(file: &File, offset: u64) -> io::Result<ProbeTimes> {
    let mut block = AlignedBuf::new(BLOCK_BYTES);
    let mut time = |at: u64| {
        let began = Instant::now();
        file.read_exact_at(&mut block[..BLOCK_BYTES], at).map(|()| Span(began.elapsed().as_nanos() as u64))
    };
    Ok(ProbeTimes { distant: time(offset)?, adjacent: time(offset + BLOCK_BYTES as u64)? })
}

/// Opens a file for reads through the page cache, without read-ahead by the kernel. Only the node knows which
/// blocks a stream needs next.
pub fn open_cached(path: &Path) -> io::Result<File> {
    // Otherwise `mmap` updates the access time, and can wait for the journal while it locks the address space of
    // all stores. Only the owner of a file may set the flag.
    let file = match OpenOptions::new().read(true).custom_flags(libc::O_NOATIME).open(path) {
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => File::open(path)?,
        opened => opened?,
    };
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random)?;
    Ok(file)
}

/// Runs work in the pool of this store's runtime, which no other store uses.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

fn verb(kind: &DiskKind) -> &'static str {
    match kind {
        DiskKind::Read { .. }
        | DiskKind::ReadCached { .. }
        | DiskKind::ReadDirect { .. }
        | DiskKind::Prefetch { .. }
        | DiskKind::Probe { .. } => "read",
        DiskKind::Write { .. } => "write",
        DiskKind::Sync => "flush",
        DiskKind::Allocate { .. } => "allocate",
        DiskKind::Release => "empty",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::open_files::OUT_OF_FDS_PAUSE;
    use crate::tests::is_alone_with_few_files;

    #[test]
    fn an_operation_waits_until_its_file_can_be_opened() {
        if !is_alone_with_few_files("io::disk::tests::an_operation_waits_until_its_file_can_be_opened") {
            return;
        }
        let dir = std::env::temp_dir().join(format!("cairn-few-files-{}", std::process::id()));
        std::fs::create_dir_all(dir.join("extents")).unwrap();
        let file = FileRef::Extents(0);
        std::fs::write(path_of(&dir, file), [7; BLOCK_BYTES]).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let read = async {
            let disk = Disk::new(Engine::Threads, KnownFiles::new(dir.clone()), vec![], 1);
            let others: Vec<File> = std::iter::from_fn(|| File::open("/dev/null").ok()).collect();
            assert!(others.len() > 8);
            let kind = DiskKind::Read { offset: 0, len: BLOCK_BYTES as u32 };
            let mut read = std::pin::pin!(disk.perform(file, kind));
            let waited = tokio::time::timeout(OUT_OF_FDS_PAUSE * 3, &mut read).await;
            assert!(waited.is_err(), "{waited:?}");
            drop(others);
            read.await.unwrap()
        };
        let read = runtime.block_on(read);
        std::fs::remove_dir_all(&dir).unwrap();
        assert!(read == [7; BLOCK_BYTES][..]);
    }

    /// Proves nothing on a file system that is mounted with `noatime`.
    #[test]
    fn a_look_into_the_page_cache_writes_no_inode() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), [7; BLOCK_BYTES]).unwrap();
        file.as_file().set_times(std::fs::FileTimes::new().set_accessed(std::time::UNIX_EPOCH)).unwrap();
        let cached = open_cached(file.path()).unwrap();
        page_cache::contains(&cached, 0, BLOCK_BYTES as u32);
        assert_eq!(cached.metadata().unwrap().accessed().unwrap(), std::time::UNIX_EPOCH);
    }

    #[test]
    fn a_quota_that_is_used_up_is_a_full_disk() {
        for errno in [libc::ENOSPC, libc::EDQUOT] {
            assert!(is_out_of_space(&io::Error::from_raw_os_error(errno)));
        }
        assert!(!is_out_of_space(&io::Error::from_raw_os_error(libc::EIO)));
    }

    #[test]
    fn a_store_uses_more_segments_at_once_than_it_has_descriptors() {
        if !is_alone_with_few_files(
            "io::disk::tests::a_store_uses_more_segments_at_once_than_it_has_descriptors",
        ) {
            return;
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        tokio::task::LocalSet::new().block_on(&runtime, use_many_segments(Engine::Threads));
        if let Some(ring) = crate::io::engine::ring(crate::config::EngineChoice::Auto).unwrap() {
            ring.block_on(use_many_segments(Engine::Uring));
        }
    }

    #[tokio::test]
    async fn all_kinds_of_reads_see_what_was_written() {
        let dir = tempfile::TempDir::new().unwrap();
        std::fs::create_dir(dir.path().join("extents")).unwrap();
        let file = FileRef::Extents(0);
        File::create(path_of(dir.path(), file)).unwrap();
        let disk = Disk::new(Engine::Threads, KnownFiles::new(dir.path().into()), vec![], 1);
        let offset = BLOCK_BYTES as u64;
        let len: u32 = 300 << 10;
        let data = Bytes::from(vec![7; len as usize]);
        disk.perform(file, DiskKind::Write { offset, data: data.clone(), durable: true }).await.unwrap();

        assert!(disk.perform(file, DiskKind::ReadDirect { offset, len }).await.unwrap() == data);
        disk.perform(file, DiskKind::Prefetch { offset, len }).await.unwrap();
        assert!(disk.perform(file, DiskKind::ReadCached { offset, len }).await.unwrap() == data);
        assert!(disk.perform(file, DiskKind::ReadCached { offset: 1 << 30, len }).await.unwrap().is_empty());
        let times = disk.perform(file, DiskKind::Probe { offset }).await.unwrap();
        assert!(ProbeTimes::decode(&times).is_some());
    }

    async fn use_many_segments(engine: Engine) {
        let dir = tempfile::TempDir::new().unwrap();
        std::fs::create_dir(dir.path().join("extents")).unwrap();
        let disk = Rc::new(Disk::new(engine, KnownFiles::new(dir.path().into()), vec![], 4));

        let mut tasks = tokio::task::JoinSet::new();
        for number in 0..70_u8 {
            let file = FileRef::Extents(number.into());
            File::create(path_of(dir.path(), file)).unwrap();
            let disk = disk.clone();
            tasks.spawn_local(async move {
                let data = Bytes::from(vec![number; BLOCK_BYTES]);
                disk.perform(file, DiskKind::Write { offset: 0, data: data.clone(), durable: false })
                    .await
                    .unwrap();
                disk.perform(file, DiskKind::Sync).await.unwrap();
                let read = disk.perform(file, DiskKind::Read { offset: 0, len: BLOCK_BYTES as u32 }).await;
                assert_eq!(read.unwrap(), data);
                disk.perform(file, DiskKind::Release).await.unwrap();
            });
        }
        tokio::time::timeout(Duration::from_secs(60), tasks.join_all()).await.unwrap();
    }
}
