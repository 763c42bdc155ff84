//! Raft snapshots, called images here: files with a master's whole state, which replace the log before them.
//! With millions of files they take hundreds of megabytes, so none is ever in memory as a whole: it is
//! encoded into the file, read from the file to be sent, and written as it arrives.
//!
//! An image writes only the pages that have changed, and finds the others in the files of earlier images
//! (`master_core::SavedPages`). Files never change. An image exists completely or not at all: it is written to
//! a temporary file, synced, and renamed.

mod file;
mod page_files;
mod records;

pub use file::{Content, Image, ImageSize};

use super::direct::{self, DirectWriter};
use super::disk_space::{DiskSpace, ReserveLoan, is_full};
use super::{Snapshot, SnapshotMeta};
use common::Feature;
use file::{ImagePages, TemporaryFile};
use master_core::{CommitStep, Metadata, SavedPages};
use page_files::{EARLIER_PREFIX, earlier_path};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

/// Beginning of the names of images that are being received from another master.
const INCOMING_PREFIX: &str = "incoming-";

/// The contents of the image of a master that is not running; `None` if it has none.
pub fn read(dir: &Path) -> io::Result<Option<Content>> {
    Ok(load(dir)?.map(|(_, content)| content))
}

fn load(dir: &Path) -> io::Result<Option<(Image, Content)>> {
    match File::open(DiskSpace::image_path_in(dir)) {
        Ok(file) => Image::load(dir, Arc::new(file)).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// The numbers at the end of the names in a directory that begin with `prefix`.
fn numbered_files<N: std::str::FromStr + Ord>(dir: &Path, prefix: &str) -> io::Result<BTreeSet<N>> {
    let number = |entry: std::fs::DirEntry| entry.file_name().to_str()?.strip_prefix(prefix)?.parse().ok();
    std::fs::read_dir(dir)?.filter_map(|entry| entry.map(number).transpose()).collect()
}

/// Whether this is the error of a file system without hard links.
fn lacks_hard_links(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::Unsupported)
}

/// The current image of a master, and those that are being received or written.
pub struct Images {
    disk_space: Arc<DiskSpace>,
    current: Mutex<Option<Snapshot>>,
    written_at: Mutex<Option<SystemTime>>,
    next_incoming: AtomicU64,
    damaged_count: AtomicU64,
}

impl Images {
    /// Opens the images in the directory of `disk_space`, and decodes the current one, if there is one.
    pub fn open(disk_space: Arc<DiskSpace>) -> anyhow::Result<(Arc<Images>, Option<Content>)> {
        let dir = disk_space.dir().to_owned();
        let path = disk_space.image_path();
        for number in numbered_files::<u64>(&dir, INCOMING_PREFIX)? {
            std::fs::remove_file(dir.join(format!("{INCOMING_PREFIX}{number}")))?;
        }

        let images = Arc::new(Images {
            disk_space,
            current: Mutex::default(),
            written_at: Mutex::default(),
            next_incoming: AtomicU64::new(0),
            damaged_count: AtomicU64::new(0),
        });

        let loaded = load(&dir).map_err(|error| anyhow::anyhow!("image {}: {error}", path.display()))?;
        images.disk_space.on_image_loaded(loaded.as_ref().map_or(0, |(image, _)| image.size().total()));
        let Some((image, (meta, state))) = loaded else { return Ok((images, None)) };

        // A master that was killed may have renamed this image, but not have made that durable. The files of
        // the former image are needed until then.
        File::open(&dir)?.sync_all()?;
        let needed = image.pages().map(|pages| pages.files.earlier_numbers()).unwrap_or_default();
        for file in images.earlier_files()?.difference(&needed) {
            images.delete_earlier_file(*file);
        }

        images.set_current(&meta, image);
        *images.written_at.lock() = Some(std::fs::metadata(&path)?.modified()?);
        Ok((images, Some((meta, state))))
    }

    pub fn current(&self) -> Option<Snapshot> {
        self.current.lock().clone()
    }

    /// The current image. If there is none, the result lies before the first entry, and cannot be read.
    pub(super) fn current_or_placeholder(&self) -> io::Result<Snapshot> {
        if let Some(current) = self.current() {
            return Ok(current);
        }
        let image = Image::whole(Arc::new(File::open(self.disk_space.dir())?), None)?;
        let meta = SnapshotMeta { last_log_id: None, last_membership: Default::default() };
        Ok(Snapshot { meta, snapshot: Arc::new(image) })
    }

    pub fn written_at(&self) -> Option<SystemTime> {
        *self.written_at.lock()
    }

    /// How many images this process has found damaged while it was running.
    pub fn damaged_count(&self) -> u64 {
        self.damaged_count.load(Ordering::Relaxed)
    }

    /// Whether the current image should be replaced at once, because it is damaged, or because it lacks the
    /// pages that make a start quick.
    pub fn needs_rewrite(&self, state: &Metadata) -> bool {
        self.current().is_some_and(|Snapshot { snapshot: image, .. }| {
            image.is_damaged() || image.pages().is_none() && state.has(Feature::Pages)
        })
    }

    /// Records a committed image.
    fn set_current(&self, meta: &SnapshotMeta, image: Image) -> Snapshot {
        *self.written_at.lock() = Some(SystemTime::now());
        let snapshot = Snapshot { meta: meta.clone(), snapshot: Arc::new(image) };
        // The former image is dropped outside the lock: closing its last files frees their space.
        let former = self.current.lock().replace(snapshot.clone());
        drop(former);
        snapshot
    }

    /// Writes an image of `state` and makes it current, unless a later image was installed meanwhile. Returns
    /// the current image. Blocks on the disk.
    pub fn write(&self, meta: &SnapshotMeta, state: &Metadata) -> io::Result<Snapshot> {
        let turn = self.disk_space.begin_image();
        let former = match self.current() {
            Some(later) if later.meta.last_log_id > meta.last_log_id => return Ok(later),
            former => former.map(|former| former.snapshot),
        };
        let written = self.write_after(former.as_deref(), meta, state);
        drop(former);
        let written = written.map(|image| self.set_current(meta, image));
        match &written {
            Ok(current) => turn.commit(current.snapshot.size().total()),
            Err(error) if is_full(error) => turn.give_up(),
            Err(_) => {}
        }
        written
    }

    /// Replaces the image `former` on disk, and chooses which of its files stay.
    fn write_after(
        &self,
        former: Option<&Image>,
        meta: &SnapshotMeta,
        state: &Metadata,
    ) -> io::Result<Image> {
        let no_pages = ImagePages::default();
        let pages = former.and_then(Image::pages).unwrap_or(&no_pages);
        let usual = former.map(|former| self.files_to_keep(former, state)).unwrap_or_default();
        let keep = if self.disk_space.has_only_reserve() {
            // Outdated pages can take as much space as the state. Writing the rest of their files frees it.
            &usual & &pages.saved.dense_files(state, |file| pages.files.len_of(file))
        } else {
            usual.clone()
        };
        let write = |keep: &BTreeSet<u32>| self.write_and_commit(meta, state, pages, keep);
        let written = match write(&keep) {
            // The changed pages alone may still fit.
            Err(error) if is_full(&error) && keep != usual => write(&usual),
            written => written,
        };
        match written {
            Err(error) if lacks_hard_links(&error) && !usual.is_empty() => write(&BTreeSet::new()),
            written => written,
        }
    }

    /// Replaces the image on disk by one that leaves the unchanged pages in the files `keep`.
    fn write_and_commit(
        &self,
        meta: &SnapshotMeta,
        state: &Metadata,
        former: &ImagePages,
        keep: &BTreeSet<u32>,
    ) -> io::Result<Image> {
        let path = self.disk_space.reserve_path();
        let image = if state.has(Feature::Pages) {
            Image::write_paged(&path, meta, state, former, keep)?
        } else {
            Image::write_whole(&path, meta, state)?
        };
        self.commit(&path, former.saved.commit_steps(&self.earlier_files()?, keep))?;
        Ok(image)
    }

    /// The files of the current image in which the next one can leave the unchanged pages.
    fn files_to_keep(&self, current: &Image, state: &Metadata) -> BTreeSet<u32> {
        let dir = self.disk_space.dir();
        let has_damage = |ImagePages { files, saved }: &ImagePages| {
            files.drop_from_cache();
            !files.are_in(dir) || saved.find_damage(state, |at| files.read(at).ok()).is_some()
        };
        if current.is_damaged() || current.pages().is_some_and(has_damage) {
            self.damaged_count.fetch_add(1, Ordering::Relaxed);
            tracing::error!(
                dir = %dir.display(),
                "a file of the Raft snapshot is damaged or deleted, and is written again from memory; see dmesg, and replace this master if its disk is broken (docs/replace.md)"
            );
            return BTreeSet::new();
        }
        let keep = |pages: &ImagePages| pages.saved.files_to_keep(state, |file| pages.files.len_of(file));
        current.pages().map(keep).unwrap_or_default()
    }

    fn earlier_files(&self) -> io::Result<BTreeSet<u32>> {
        numbered_files(self.disk_space.dir(), EARLIER_PREFIX)
    }

    /// Makes the file at `new` the current image on disk. After an error that says that the disk is full, the
    /// former image is still the current one.
    fn commit(&self, new: &Path, steps: Vec<CommitStep>) -> io::Result<()> {
        let dir = self.disk_space.dir();
        let current = self.disk_space.image_path();
        for step in steps {
            match step {
                CommitStep::KeepCurrentAs(file) => {
                    // A failed attempt may have left this name. No image on disk refers to it yet.
                    self.delete_earlier_file(file);
                    std::fs::hard_link(&current, earlier_path(dir, file))?;
                }
                // After a failed flush, nobody knows which image is durable. So this is never tried again.
                CommitStep::SyncDirectory => File::open(dir)
                    .and_then(|dir| dir.sync_all())
                    .map_err(|error| io::Error::other(format!("flush {}: {error}", dir.display())))?,
                CommitStep::ReplaceCurrent => std::fs::rename(new, &current)?,
                CommitStep::Delete(file) => self.delete_earlier_file(file),
            }
        }
        Ok(())
    }

    fn delete_earlier_file(&self, file: u32) {
        let path = earlier_path(self.disk_space.dir(), file);
        if let Err(error) = std::fs::remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            // This costs only space, and the next image tries again.
            tracing::warn!(%error, path = %path.display(), "cannot delete the file of an earlier Raft snapshot");
        }
    }

    /// Begins to receive an image from another master.
    pub fn receive(&self, meta: &SnapshotMeta) -> io::Result<IncomingImage> {
        let number = self.next_incoming.fetch_add(1, Ordering::Relaxed);
        let path = self.disk_space.dir().join(format!("{INCOMING_PREFIX}{number}"));
        let _loan = self.disk_space.lend_reserve(&path);
        let temporary = TemporaryFile(path);
        let file = direct::open(&temporary.0)?;
        Ok(IncomingImage { out: Image::begin_whole(file, meta)?, temporary, _loan })
    }

    /// Makes an image current, and returns its state. An image that did not come from `receive` is copied
    /// first.
    pub fn install(&self, meta: &SnapshotMeta, image: &Image) -> io::Result<Metadata> {
        let Some((file, path)) = image.received() else {
            let mut copy = self.receive(meta)?;
            for part in image.parts()?.skip(1) {
                copy.push(&part?)?;
            }
            return self.install(meta, &copy.end()?);
        };
        let (image, (_, state)) = Image::load(self.disk_space.dir(), file)?;
        let turn = self.disk_space.begin_image();
        self.commit(path, SavedPages::default().commit_steps(&self.earlier_files()?, &BTreeSet::new()))?;
        turn.commit(self.set_current(meta, image).snapshot.size().total());
        Ok(state)
    }
}

/// An image that arrives from another master. It has no pages, since these arrive as ordinary parts.
pub struct IncomingImage {
    out: DirectWriter,
    temporary: TemporaryFile,
    _loan: Option<ReserveLoan>,
}

impl IncomingImage {
    /// Appends the next part of the state. `Images::receive` has already written the description.
    pub fn push(&mut self, part: &[u8]) -> io::Result<()> {
        records::write(&mut self.out, part)
    }

    pub fn end(mut self) -> io::Result<Image> {
        records::write(&mut self.out, &[])?;
        self.out.finish()?;
        Image::whole(Arc::new(File::open(&self.temporary.0)?), Some(self.temporary))
    }
}
