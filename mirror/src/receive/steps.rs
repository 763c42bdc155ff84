//! Carries out single changes. After a crash a change is repeated, perhaps when later ones of its phase are
//! done already. So a name that is gone or exists is no error here; the check at the end finds what is wrong.

use crate::decisions::closing::closed_path;
use crate::directory::{Directory, tolerate};
use crate::error::{At, Error, Result};
use crate::record::{EXTENT_BYTES_MAX, Extent, shown};
use client::{Client, Code, FileKind, FileWriter, OpenFile, Restorer};
use common::FileId;
use common::limits::{NAME_BYTES_MAX, PATH_BYTES_MAX};
use common::wire::client_master::ExpectedKind;
use common::wire::client_master::differences::{Change, InodeChange, Step};
use common::wire::client_master::snapshots::SnapshotChange;
use common::wire::objects::UPLOADS;
use common::wire::path::entry_path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{OnceCell, OwnedSemaphorePermit, mpsc};

/// A file is synced after this much data, so that the position can advance within it.
const SYNC_BYTES: usize = 64 * 1024 * 1024;
/// The longest part of a path that one request gets. The rest is for the directory's id, and one more name.
const REQUEST_PATH_BYTES: usize = PATH_BYTES_MAX - NAME_BYTES_MAX;

/// An extent with its share of the receiver's memory, or `None` after the last one.
type Queued = Option<(Extent, OwnedSemaphorePermit)>;

/// The extents of one file, as they arrive.
pub(super) struct Extents {
    queue: mpsc::UnboundedReceiver<Queued>,
    durable_offset: Arc<AtomicU64>,
}

impl Extents {
    /// A queue for a file that has its data up to this offset.
    pub fn channel(offset: u64) -> (mpsc::UnboundedSender<Queued>, Extents) {
        let (sender, queue) = mpsc::unbounded_channel();
        (sender, Extents { queue, durable_offset: Arc::new(AtomicU64::new(offset)) })
    }

    pub fn durable_offset(&self) -> Arc<AtomicU64> {
        self.durable_offset.clone()
    }

    async fn next(&mut self) -> Result<Queued> {
        self.queue.recv().await.ok_or(Error::Aborted)
    }
}

/// The directory that a transfer changes.
pub(super) struct Target {
    client: Client,
    restorer: Restorer,
    top: FileId,
    /// The path of the directory in which detached inodes wait for their new names.
    staging: Vec<u8>,
    has_staging: OnceCell<()>,
    /// Whether a file that has the name of a new one can only be from an earlier attempt.
    reuses_files: bool,
    /// For a rollback: the directory in the snapshot that it restores.
    original: Option<FileId>,
    inherits_settings: bool,
}

impl Target {
    /// `transfer` is the same when a transfer is resumed. Nobody knows it before the snapshot is taken, so no file
    /// in that can have the name of the staging directory.
    pub async fn new(directory: &Directory, transfer: u64, reuses_files: bool) -> Result<Target> {
        let top = directory.site().directory;
        let staging = entry_path(top, format!(".cairn-transfer-{transfer:016x}").as_bytes());
        Ok(Target {
            client: directory.client().clone(),
            restorer: Restorer::new(directory.client()).await?,
            top,
            staging,
            has_staging: OnceCell::new(),
            reuses_files,
            original: None,
            inherits_settings: false,
        })
    }

    pub async fn of_rollback(directory: &Directory, snapshot: Option<u64>) -> Result<Target> {
        let target = Target::new(directory, rand::random(), false).await?;
        Ok(Target {
            original: snapshot.map(|number| target.top.in_snapshot(number)),
            inherits_settings: directory.is_guarded().await?,
            ..target
        })
    }

    pub async fn apply(&self, change: Change, extents: Extents) -> Result<()> {
        use Code::{Exists, IsADirectory, NotADirectory, NotEmpty, NotFound};
        let is_in_base = change.step.is_in_base();
        let (path, applied) = match closed_path(&change) {
            Some(path) => (path, self.close(path).await),
            None => (&change.path[..], self.apply_step(&change.path, change.step.clone(), extents).await),
        };
        let Err(error) = applied else { return Ok(()) };
        match &error {
            Error::Cluster(client::Error::Refused(refusal)) => match refusal.code {
                NotFound if is_in_base => Ok(()),
                code @ (NotFound | Exists | NotEmpty | NotADirectory | IsADirectory) => {
                    Err(Error::Disturbed(format!("{}: {code}", shown(path))))
                }
                // The path of the request begins at an inode, which means nothing to a user.
                code if refusal.about.starts_with('@') => Err(client::Error::from(code)).at(|| shown(path)),
                _ => Err(error).at(|| shown(path)),
            },
            _ => Err(error).at(|| shown(path)),
        }
    }

    /// The path for a request. A long one begins at a directory further down.
    async fn locate(&self, mut directory: FileId, mut path: &[u8]) -> client::Result<Vec<u8>> {
        while path.len() > REQUEST_PATH_BYTES {
            let end =
                path[..REQUEST_PATH_BYTES].iter().rposition(|byte| *byte == b'/').expect("names are shorter");
            directory = self.client.lookup(&entry_path(directory, &path[..end])).await?.file;
            path = &path[end + 1..];
        }
        Ok(entry_path(directory, path))
    }

    async fn close(&self, relative: &[u8]) -> Result<()> {
        Ok(self.restorer.make_private(&self.locate(self.top, relative).await?).await?)
    }

    /// Gives a file that has got another name its home, or the replicas that the name asks for.
    async fn on_named(&self, relative: &[u8], path: &[u8]) -> client::Result<()> {
        let original = match self.original {
            Some(top) => Some(self.locate(top, relative).await?),
            None => None,
        };
        self.restorer.on_named(path, original.as_deref()).await
    }

    fn slot(&self, slot: u64) -> Vec<u8> {
        [&self.staging[..], format!("/{slot}").as_bytes()].concat()
    }

    async fn apply_step(&self, relative: &[u8], step: Step, extents: Extents) -> Result<()> {
        let client = &self.client;
        let path = self.locate(self.top, relative).await?;
        match step {
            Step::Shrink { length } => {
                if client.stat(&path).await?.length > length {
                    client.truncate(&path, length).await?;
                }
            }
            Step::Remove { is_directory: false } => {
                _ = client.remove(path, ExpectedKind::NoDirectory, None).await?
            }
            Step::Remove { is_directory: true } => self.remove_directory(path).await?,
            Step::Detach { slot, keeps_name } => {
                self.has_staging
                    .get_or_try_init(|| client.mkdir(&self.staging, true, Restorer::PRIVATE_DIRECTORY))
                    .await?;
                if keeps_name {
                    tolerate(&[Code::Exists], client.link(path, self.slot(slot)).await)?;
                } else {
                    client.move_name(path, self.slot(slot), false, None).await?;
                }
            }
            Step::Attach { slot } => {
                tolerate(
                    &[Code::NotFound],
                    client.move_name(self.slot(slot), path.clone(), false, None).await,
                )?;
                self.on_named(relative, &path).await?;
            }
            Step::MakeDirectory => {
                tolerate(
                    &[Code::Exists],
                    client.make_directory(path.clone(), Restorer::PRIVATE_DIRECTORY, client.owner()).await,
                )?;
                self.inherit(relative, &path, false).await?;
            }
            Step::Link { existing } => {
                let existing = self.locate(self.top, &existing).await?;
                tolerate(&[Code::Exists], client.link(existing, path.clone()).await)?;
                self.on_named(relative, &path).await?;
            }
            Step::Inode(inode) => {
                if relative.is_empty() {
                    tolerate(
                        &[Code::NotFound],
                        client.remove(self.staging.clone(), ExpectedKind::Directory, None).await,
                    )?;
                }
                self.set_contents(relative, &path, &inode, extents).await?;
                client.admin().restore_attributes(&path, inode.attributes).await?;
                if inode.is_new && inode.kind == FileKind::Directory {
                    self.inherit(relative, &path, true).await?;
                }
            }
        }
        Ok(())
    }

    /// Policies must precede the files, whose chunks could not be cloned otherwise. A quota must follow them,
    /// since it may have been exceeded.
    async fn inherit(&self, relative: &[u8], path: &[u8], is_filled: bool) -> Result<()> {
        if self.inherits_settings {
            let original = self.locate_original(relative).await?;
            let (old, new) = tokio::try_join!(self.client.lookup(&original), self.client.lookup(path))?;
            self.client
                .admin()
                .manage_snapshots(new.file, SnapshotChange::Inherit { from: old.file, is_filled })
                .await?;
        }
        Ok(())
    }

    async fn put(&self, relative: &[u8], path: &[u8]) -> client::Result<FileWriter> {
        if self.original.is_none() {
            return Ok(self.client.put(path));
        }
        let original = self.client.lookup(&self.locate_original(relative).await?).await?;
        self.restorer.put(path, original.file).await
    }

    async fn locate_original(&self, relative: &[u8]) -> client::Result<Vec<u8>> {
        self.locate(self.original.ok_or(Code::Unexpected)?, relative).await
    }

    /// Empties a file that an earlier attempt has begun, and returns whether there is one. A put would move its
    /// data into the trash, in each attempt anew.
    async fn reuse(&self, path: &[u8]) -> client::Result<bool> {
        match self.client.truncate(path, 0).await {
            Err(error) if error.code() == Some(Code::NotFound) => Ok(false),
            emptied => emptied.map(|_| true),
        }
    }

    async fn remove_directory(&self, path: Vec<u8>) -> client::Result<()> {
        let remove = || self.client.remove(path.clone(), ExpectedKind::Directory, None);
        match remove().await {
            // No list of differences has the unfinished uploads of a bucket.
            Err(error) if error.code() == Some(Code::NotEmpty) => {
                let uploads = [&path[..], UPLOADS.as_bytes()].join(&b'/');
                tolerate(&[Code::NotFound], self.client.unlink(&uploads, true).await)?;
                remove().await.map(drop)
            }
            removed => removed.map(drop),
        }
    }

    async fn set_contents(
        &self,
        relative: &[u8],
        path: &[u8],
        inode: &InodeChange,
        extents: Extents,
    ) -> Result<()> {
        let client = &self.client;
        let owner = self.client.owner();
        let made = match inode.kind {
            FileKind::File if inode.has_new_data => return self.fill(relative, path, inode, extents).await,
            FileKind::File | FileKind::Directory => return Ok(()),
            _ if !inode.is_new => return Ok(()),
            FileKind::Symlink => client.make_symlink(path.into(), &inode.target, owner).await,
            kind => client.make_special(path.into(), kind, inode.device, Restorer::PRIVATE_FILE, owner).await,
        };
        Ok(tolerate(&[Code::Exists], made)?)
    }

    async fn fill(
        &self,
        relative: &[u8],
        path: &[u8],
        inode: &InodeChange,
        mut extents: Extents,
    ) -> Result<()> {
        let mut end = extents.durable_offset.load(Ordering::Acquire);
        let mut next = extents.next().await?;
        if inode.is_new && end == 0 && !(self.reuses_files && self.reuse(path).await?) {
            // A put needs the fewest requests for a small file. It also moves any file that has the name
            // already into the trash, and takes over its other names.
            let mut writer = self.put(relative, path).await?;
            if let Some((Extent::Data { bytes, .. }, _)) = &next
                && bytes.len() as u64 == inode.length
            {
                writer.write(bytes).await?;
            }
            if writer.finish(Restorer::PRIVATE_FILE, inode.attributes.mtime_ns, false).await?.length
                == inode.length
            {
                return Ok(());
            }
        }

        let seen = self.client.stat_with_layout(path).await?;
        if seen.attr.kind != FileKind::File {
            return Err(client::Error::from(Code::Exists).into());
        }
        let file = OpenFile::new(&self.client, &seen);

        let mut unsynced = 0;
        let mut original = None;
        while let Some((extent, room)) = next {
            if matches!(extent, Extent::Shared { .. }) && original.is_none() {
                let seen = self.client.stat_with_layout(&self.locate_original(relative).await?).await?;
                original = Some(OpenFile::new(&self.client, &seen));
            }
            write_extent(&file, &extent, original.as_ref()).await?;
            end = extent.range().end;
            unsynced += extent.data_len();
            drop((extent, room));

            let following = extents.next().await;
            if unsynced >= SYNC_BYTES || !matches!(following, Ok(Some(_))) {
                file.sync().await?;
                extents.durable_offset.store(end, Ordering::Release);
                unsynced = 0;
            }
            next = following?;
        }

        if let Some(original) = original {
            self.client.confirm_reads(original.file()).await?;
        }
        // A later report would change the time, and drop the tag.
        file.report().await?;
        self.client.write_reports().send().await?;
        // A file that has grown may do so in each round, and would get a chunk for each.
        if inode.is_new {
            self.client.admin().seal_file(path).await?;
        }
        Ok(())
    }
}

async fn write_extent(file: &OpenFile, extent: &Extent, original: Option<&OpenFile>) -> client::Result<()> {
    let mut range = extent.range();
    match extent {
        Extent::Truncate { length } => {
            if file.length().await? > *length {
                file.truncate(*length, false).await?;
            }
        }
        Extent::Data { offset, bytes } => file.write(*offset, bytes).await?,
        Extent::Zeros { .. } => {
            // What is not written in a chunk reads as zeros, and takes no space.
            while !range.is_empty() {
                range.start += file.room_for(range.start, (range.end - range.start) as usize).await? as u64;
                file.write(range.start - 1, &[0]).await?;
            }
        }
        Extent::Shared { .. } => {
            let original = original.ok_or(Code::Unexpected)?;
            range.start += file.clone_range(original, range.clone(), range.start).await?;
            // What the masters refuse to clone is copied.
            for at in range.clone().step_by(EXTENT_BYTES_MAX as usize) {
                let parts = original.read(at, EXTENT_BYTES_MAX.min(range.end - at)).await?;
                file.write(at, &parts.concat()).await?;
            }
        }
        Extent::Hole { .. } => {
            if range.start < file.length().await? {
                file.zero(range.clone()).await?;
            }
            file.extend(range.end).await?;
        }
    }
    Ok(())
}
