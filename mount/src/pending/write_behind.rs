//! Operations of programs that a mount with write-behind carries out itself. Each returns `None` if the masters have to
//! carry it out: in directories that are not delegated, and for operations that are never delayed, such as hard links.

use crate::directories::ListingDetail;
use crate::handles::early_reads::FirstRead;
use crate::kernel::errno::{Errno, Outcome};
use crate::pending::sender::WriteBehindSender;
use crate::state::Mount;
use crate::view::invalidation::KernelAttr;
use client::write_behind::{AttrChange, Found, Local, NewNode, Place};
use client::{Attr, CachedStat, Changes, DirEntry, ExactStat, FileKind, Owner, SetTime};
use common::{FileId, Time};
use fuser::FileHandle;
use std::sync::Arc;
use std::time::{Instant, SystemTime};
use tokio::sync::RwLockReadGuard;

/// A closed file with more bytes than this is on all replicas when `close` returns.
const DELAYED_BYTES_MAX: u64 = 1 << 20;

fn now_ns() -> i64 {
    crate::kernel::attr::nanos(SystemTime::now())
}

fn outcome_of<T>(outcome: Local<T>) -> Outcome<Option<T>> {
    match outcome {
        Local::Done(done) => Ok(Some(done)),
        Local::Refused(code) => Err(client::Error::from(code).into()),
        Local::NotHere => Ok(None),
    }
}

/// A change that this mount makes at the masters. Afterwards, the tables look again for what it concerns.
pub struct ChangeGuard<'a> {
    sender: &'a WriteBehindSender,
    names: Vec<(FileId, Vec<u8>)>,
    inodes: Vec<FileId>,
    _turn: RwLockReadGuard<'a, ()>,
}

impl Drop for ChangeGuard<'_> {
    fn drop(&mut self) {
        let mut core = self.sender.core();
        self.names.iter().for_each(|(directory, name)| core.forget_name(*directory, name));
        self.inodes.iter().for_each(|inode| core.forget_attr(*inode));
    }
}

impl Mount {
    /// Prepares for a change at the masters: they get all earlier changes first, so that none is missing after a crash
    /// while this one is there. Keep the result until the change is done.
    pub async fn at_masters(
        &self,
        names: &[(FileId, &[u8])],
        inodes: &[FileId],
    ) -> Outcome<Option<ChangeGuard<'_>>> {
        let Some(sender) = &self.sender else { return Ok(None) };
        let names: Vec<(FileId, Vec<u8>)> =
            names.iter().map(|(directory, name)| (*directory, name.to_vec())).collect();
        let inodes = inodes.to_vec();
        sender.send_all().await?;
        let turn = sender.turn.read().await;
        {
            // Another program must not change these names here in the meantime.
            let mut core = sender.core();
            names.iter().for_each(|(directory, name)| core.forget_name(*directory, name));
        }
        let concerned: Vec<FileId> =
            names.iter().map(|(directory, _)| *directory).chain(inodes.iter().copied()).collect();
        sender.send_for(&concerned).await?;
        Ok(Some(ChangeGuard { sender, names, inodes, _turn: turn }))
    }

    /// Waits until the masters know the changes of this inode that were made here.
    pub async fn flush_inode(&self, id: FileId) -> Outcome<()> {
        match &self.sender {
            Some(sender) => sender.send_for(&[id]).await,
            None => Ok(()),
        }
    }

    /// Waits until the masters know all changes that were made here.
    pub async fn flush_all(&self) -> Outcome<()> {
        match &self.sender {
            Some(sender) => sender.send_all().await,
            None => Ok(()),
        }
    }

    /// Refuses writes after changes were lost.
    pub fn check_lost(&self) -> Outcome<()> {
        self.sender.as_ref().map_or(Ok(()), |sender| sender.check())
    }

    /// Whether a new file has no chunk yet, and is unknown to the masters: it cannot be written to.
    pub fn lacks_chunk(&self, file: FileId) -> bool {
        self.sender.as_ref().is_some_and(|sender| sender.core().lacks_chunk(file))
    }

    /// An inode gets another name at the masters: delays no more changes of it, and waits for those before.
    pub async fn on_linked(&self, inode: FileId) -> Outcome<()> {
        let Some(sender) = &self.sender else { return Ok(()) };
        sender.core().linked(inode);
        sender.send_for(&[inode]).await
    }

    /// Adds what an open file knows better.
    async fn with_open_file(&self, mut attr: Attr) -> Outcome<Attr> {
        if attr.kind == FileKind::File
            && !self.has_unsent_name(attr.file)
            && let Some(file) = self.handles.get(attr.file)
            && let Some((length, written)) = file.known().await?
        {
            attr.length = length;
            crate::state::written_at(&mut attr, written.map(crate::kernel::attr::nanos));
        }
        Ok(attr)
    }

    /// The attributes of an inode, if no other client can have changed them.
    pub async fn delegated_attr(&self, inode: FileId) -> Outcome<Option<Attr>> {
        let Some(sender) = &self.sender else { return Ok(None) };
        let Some(attr) = sender.core().attr(inode, sender.now()) else { return Ok(None) };
        self.with_open_file(attr).await.map(Some)
    }

    /// Whether an inode is a directory that has been delegated to this mount since then, or a file in one.
    pub fn is_delegated(&self, inode: FileId, since: Time) -> bool {
        self.sender.as_ref().is_some_and(|sender| sender.core().holds_since(inode, since, sender.now()))
    }

    pub async fn try_look_up_delegated(&self, directory: FileId, name: &[u8]) -> Outcome<Option<KernelAttr>> {
        let Some(sender) = &self.sender else { return Ok(None) };
        self.name_in(directory, name)?;
        let (asked, since) = (Instant::now(), sender.now());
        let found = sender.core().look_up(directory, name, sender.now());
        match found {
            Found::Attr(attr) => return Ok(Some(KernelAttr::exact(self.with_open_file(attr).await?, 0))),
            Found::Absent => return Err(Errno::ENOENT),
            Found::Inode(inode) => {
                // A program that removes or renames a file needs only its name. Attributes that the kernel has
                // got before must not be replaced by older ones, though: it would drop its pages.
                let listed = sender.core().listed_attr(inode);
                let is_new = self.moved_names.last(inode).is_none() && self.handles.get(inode).is_none();
                if let Some(attr) = listed.filter(|_| is_new) {
                    return Ok(Some(KernelAttr::inexact(attr)));
                }
                sender.send_for(&[inode]).await?;
                match self.stat(inode).await {
                    Ok(attr) if attr.links > 0 => {
                        if attr.open.is_some() {
                            self.listing_predictor.on_file_used(directory, asked);
                        }
                        return Ok(Some(
                            KernelAttr::exact(attr, 0).read_under(self.is_delegated(inode, since)),
                        ));
                    }
                    // The directory was returned meanwhile, and another client has removed or replaced the name.
                    Ok(_) | Err(Errno::ESTALE) => {}
                    Err(e) => return Err(e),
                }
            }
            Found::Unknown => {}
        }
        sender.send_for(&[directory]).await?;
        Ok(None)
    }

    /// Lists a delegated directory, if no other client can have changed what is requested.
    pub fn try_list_delegated(
        &self,
        directory: FileId,
        after: &[u8],
        limit: u32,
        detail: ListingDetail,
    ) -> Option<(Vec<DirEntry>, bool)> {
        let sender = self.sender.as_ref()?;
        let exact = detail == ListingDetail::All;
        let (entries, more) = sender.core().list(directory, after, limit as usize, exact, sender.now())?;
        let known = |(name, attr)| DirEntry { name, known: CachedStat::from(attr), may_have_xattrs: true };
        Some((entries.into_iter().map(known).collect(), more))
    }

    /// The queue, if this mount can delay a change in a directory.
    async fn queue_for(&self, directory: FileId) -> Outcome<Option<&Arc<WriteBehindSender>>> {
        let Some(sender) = &self.sender else { return Ok(None) };
        Ok(sender.may_change(directory).await?.then_some(sender))
    }

    /// Creates a directory, a symlink or an empty file.
    pub async fn try_make_delayed(
        &self,
        (directory, name): (FileId, &[u8]),
        node: NewNode,
        (mode, owner): (u32, Owner),
    ) -> Outcome<Option<Attr>> {
        let Some(sender) = self.queue_for(directory).await? else { return Ok(None) };
        let place = Place { directory, name: name.to_vec() };
        let owner = common::wire::client_master::Owner { uid: owner.uid, gid: owner.gid };
        let made = outcome_of(sender.core().make(place, node, (mode, owner), sender.now(), now_ns()))?;
        if made.is_some() {
            sender.changed();
        }
        Ok(made)
    }

    /// Creates a file, and opens it.
    pub async fn try_create_delayed(
        &self,
        (directory, name): (FileId, &[u8]),
        (mode, owner): (u32, Owner),
        handle: FileHandle,
    ) -> Outcome<Option<Attr>> {
        if !self.handles.expects_bytes() {
            let made = self.try_make_delayed((directory, name), NewNode::File, (mode, owner)).await?;
            let Some(attr) = made else { return Ok(None) };
            if let Some(sender) = &self.sender {
                sender.contents.created(attr.file);
            }
            let seen = ExactStat::of_new(attr, None);
            self.open_new(&seen, handle).await;
            return Ok(Some(seen.attr));
        }
        let Some(sender) = self.queue_for(directory).await? else { return Ok(None) };
        // Without a reserved file, the masters create one, or refuse with the reason.
        let Some((reserved, chunk)) = sender.take_file(directory).await else { return Ok(None) };
        let place = Place { directory, name: name.to_vec() };
        let owner = common::wire::client_master::Owner { uid: owner.uid, gid: owner.gid };
        let made =
            outcome_of(sender.core().make_file(place, reserved, (mode, owner), sender.now(), now_ns()))?;
        let Some(attr) = made else { return Ok(None) };
        sender.remember_chunk(reserved.file, chunk.clone());
        sender.contents.created(reserved.file);
        let seen = ExactStat::of_new(attr, Some(chunk));
        self.open_new(&seen, handle).await;
        // It stays open until it has its name: until then only this mount knows its data.
        self.handles.pin(reserved.file);
        if !sender.core().is_uncreated(reserved.file) {
            // Another program has waited for this change, so the masters have it already.
            self.handles.unpin(reserved.file);
        }
        sender.changed();
        Ok(Some(seen.attr))
    }

    pub async fn try_unlink_delayed(
        &self,
        directory: FileId,
        name: &[u8],
        is_directory: bool,
    ) -> Outcome<Option<()>> {
        let Some(sender) = self.queue_for(directory).await? else { return Ok(None) };
        let place = Place { directory, name: name.to_vec() };
        let removed = outcome_of(sender.core().unlink(place, is_directory, sender.now(), now_ns()))?;
        if removed.is_some() {
            sender.changed();
        }
        Ok(removed.map(drop))
    }

    pub async fn try_rename_delayed(
        &self,
        (parent, name): (FileId, &[u8]),
        (newparent, newname): (FileId, &[u8]),
        replace: bool,
    ) -> Outcome<Option<()>> {
        let place = |parent, name: &[u8]| Place { directory: parent, name: name.to_vec() };
        let (from, to) = (place(parent, name), place(newparent, newname));
        if self.queue_for(from.directory).await?.is_none() {
            return Ok(None);
        }
        let Some(sender) = self.queue_for(to.directory).await? else { return Ok(None) };
        let renamed = outcome_of(sender.core().rename(from, to, replace, sender.now(), now_ns()))?;
        if let Some((attr, _)) = &renamed {
            self.moved_names.record(attr, (newparent, newname.to_vec()), None);
            sender.changed();
        }
        Ok(renamed.map(drop))
    }

    /// Changes attributes, but not the length.
    pub async fn try_set_attr_delayed(&self, inode: FileId, changes: Changes) -> Outcome<Option<Attr>> {
        let Some(sender) = &self.sender else { return Ok(None) };
        sender.wait_for_space().await?;
        let own = sender.core().attr(inode, sender.now());
        let known = match own {
            Some(_) => None,
            None => {
                if let Some((parent, _)) = &self.moved_names.last(inode) {
                    // If this fails, so does the change below.
                    let _ = sender.may_change(*parent).await;
                }
                sender.send_for(&[inode]).await?;
                if !sender.core().knows(inode) {
                    return Ok(None);
                }
                Some(self.stat(inode).await?)
            }
        };
        if changes.mtime != SetTime::Keep {
            match self.handles.get(inode) {
                // This can wait until the bytes are on all replicas. The time counts from the answer on all the same: the
                // masters get it with the name.
                Some(file) if self.has_unsent_name(inode) => {
                    drop(tokio::spawn(async move { file.forget_time().await }));
                }
                Some(file) => file.forget_time().await,
                None => self.client.forget_mtime(inode).await,
            }
        }
        let Changes { mode, uid, gid, atime, mtime } = changes;
        let change = AttrChange { mode, uid, gid, atime, mtime };
        let changed = outcome_of(sender.core().set_attr(inode, change, known, sender.now(), now_ns()))?;
        let Some(attr) = changed else { return Ok(None) };
        sender.changed();
        self.with_open_file(attr).await.map(Some)
    }

    /// Opens a file of which this mount knows the exact state.
    pub async fn try_open_delegated(&self, file: FileId, handle: FileHandle) -> Outcome<Option<()>> {
        let Some(sender) = &self.sender else { return Ok(None) };
        let asked = sender.now();
        let attr = match self.delegated_attr(file).await? {
            Some(attr) if attr.kind == FileKind::File => attr,
            _ => {
                sender.send_for(&[file]).await?;
                return Ok(None);
            }
        };
        let chunk = sender.chunk(file, attr.length, attr.chunk_bytes);
        if Mount::is_writer(handle) {
            sender.core().opened_to_write(file);
            sender.forget_chunk(file);
        }
        let seen = match chunk {
            Some(chunk) => ExactStat::of_new(attr, Some(chunk)),
            None => ExactStat::from(attr),
        };
        let open = self.handles.get(file);
        let is_unused = !Mount::is_writer(handle) && !self.handles.is_used(file);
        let contents = if is_unused { sender.contents.get(file, seen.attr.length) } else { None };
        self.open_seen((&seen, asked), handle, open, contents.map(FirstRead::Known)).await;
        Ok(Some(()))
    }

    /// A program changes a file in another way than by writing it from beginning to end.
    pub fn forget_contents(&self, file: FileId) {
        self.repeated_getattr.forget(file);
        if let Some(sender) = &self.sender {
            sender.contents.forget(file);
        }
    }

    /// Whether the masters get the name of a new file later.
    pub fn has_unsent_name(&self, file: FileId) -> bool {
        self.sender.as_ref().is_some_and(|sender| sender.core().has_unsent_name(file))
    }

    fn is_small(&self, file: FileId) -> bool {
        self.kernel_inodes.view(file, |view| view.length() <= DELAYED_BYTES_MAX).unwrap_or(true)
    }

    fn has_small_unsent_file(&self, file: FileId) -> bool {
        self.sender.as_ref().is_some_and(|sender| sender.check().is_ok())
            && self.has_unsent_name(file)
            && self.is_small(file)
    }

    /// A program has written to a file, up to `end`.
    pub fn on_written(&self, file: FileId, end: u64) {
        if let Some(sender) = &self.sender {
            sender.core().written(file, end, now_ns());
        }
    }

    /// Whether a file is copied byte by byte: a copy by reference would have to wait until the masters know the new
    /// file, which takes longer.
    pub fn copies_later(&self, from: FileId, to: FileId) -> bool {
        self.is_small(from) && self.has_small_unsent_file(to)
    }

    /// A program closes a file, or one of several descriptors of it. Returns whether it need not wait: for a small new
    /// file, the caller has the bytes sent, and the name follows them.
    pub fn closes_later(&self, file: FileId) -> Option<Arc<WriteBehindSender>> {
        let sender = self.sender.as_ref().filter(|_| self.has_small_unsent_file(file))?;
        let (mut core, now) = (sender.core(), sender.now());
        // While changes wait for long, this program waits, too. So it hears of a write that has failed before
        // the close.
        (!core.is_full(now) && core.closes_later(file)).then(|| sender.clone())
    }

    /// The last descriptor of a file is closed, and mappings of it are gone. Returns the same, if a program has written
    /// to the file since its last close.
    pub fn is_written_since_close(&self, file: FileId) -> bool {
        self.sender.as_ref().is_some_and(|sender| sender.core().has_open_bytes(file))
    }
}
