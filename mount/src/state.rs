//! The state that all requests of a mount share, and changes of names and attributes.

use crate::directories::ListingPredictor;
use crate::handles::Handles;
use crate::kernel::errno::{Errno, Outcome};
use crate::kernel::process::{CallingProcess, check_wanted, while_wanted};
use crate::locks::Locks;
use crate::operations::create::CreateRetries;
use crate::pending::new_file_attrs::DeferredAttrs;
use crate::pending::sender::WriteBehindSender;
use crate::view::acls::Acls;
use crate::view::inodes::KernelInodes;
use crate::view::invalidation::Kernel;
use crate::view::names::KnownNames;
use crate::view::rename_race::MovedNames;
use crate::view::repeated_getattr::RepeatedGetattr;
use crate::view::set_ids::SetIds;
use crate::{Cache, Options};
use client::{Attr, Changes, Client, Error, SetTime};
use common::acl::Acl;
use common::time::after_write;
use common::wire::client_master::ACL_XATTRS;
use common::wire::path::{entry_path, inode_path};
use common::{Code, FileId};
use fuser::{FileHandle, INodeNo, Notifier, RenameFlags};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Instant;

/// A name in a directory.
pub type EntryName = (FileId, Vec<u8>);

pub struct Mount {
    pub client: Client,
    /// The mounted directory, which the kernel calls inode 1.
    pub root: FileId,
    /// Its last known attributes.
    pub root_attr: Mutex<Attr>,
    /// Its size and free space, as far as a program has asked for them.
    pub last_space: Mutex<Option<(u64, u64)>>,
    pub cache: Cache,
    pub handles: Arc<Handles>,
    next_handle: AtomicU64,
    pub locks: Locks,
    /// Whether locks hold between machines. If not, the kernel manages them.
    pub locks_everywhere: bool,
    /// The name of this mount in the masters' lists of locks.
    pub name: String,
    /// `None` if the masters are of an earlier build, which does not know them.
    pub acls: Option<Acls>,
    pub listing_predictor: ListingPredictor,
    pub moved_names: MovedNames,
    pub create_retries: CreateRetries,
    pub set_ids: SetIds,
    pub repeated_getattr: RepeatedGetattr,
    pub kernel_inodes: KernelInodes,
    pub known_names: KnownNames,
    pub deferred_attrs: DeferredAttrs,
    /// Set once the file system is mounted.
    pub kernel: OnceLock<Kernel>,
    /// Whether the kernel drops its pages of a range that is written past them (`FOPEN_DIRECT_IO`): since Linux 6.6.
    pub drops_direct: AtomicBool,
    /// With write-behind: the changes that the masters do not know yet.
    pub sender: Option<Arc<WriteBehindSender>>,
}

/// Applies the time of the last write, which the masters may not know yet.
pub fn written_at(attr: &mut Attr, time_ns: Option<i64>) {
    if let Some(time_ns) = time_ns {
        (attr.mtime_ns, attr.ctime_ns) = after_write(attr.mtime_ns, attr.ctime_ns, time_ns);
    }
}

impl Mount {
    /// The state of a new mount.
    pub fn new(client: Client, root_attr: Attr, options: &Options, name: String) -> Mount {
        let handles = Arc::<Handles>::default();
        Mount {
            client,
            root: root_attr.file,
            root_attr: Mutex::new(root_attr),
            last_space: Mutex::default(),
            cache: options.cache,
            locks: Locks::new(handles.clone()),
            handles,
            next_handle: AtomicU64::new(2),
            locks_everywhere: !options.local_locks,
            name,
            acls: None,
            listing_predictor: ListingPredictor::default(),
            moved_names: MovedNames::default(),
            create_retries: CreateRetries::default(),
            set_ids: SetIds::default(),
            repeated_getattr: RepeatedGetattr::default(),
            kernel_inodes: KernelInodes::default(),
            known_names: KnownNames::default(),
            deferred_attrs: DeferredAttrs::default(),
            kernel: OnceLock::new(),
            drops_direct: AtomicBool::new(false),
            sender: None,
        }
    }

    /// A number for a new handle. It is odd if programs can only read through it.
    pub fn new_handle(&self, flags: i32) -> FileHandle {
        let only_reads = flags & libc::O_ACCMODE == libc::O_RDONLY;
        FileHandle(self.next_handle.fetch_add(2, Ordering::Relaxed) | u64::from(only_reads))
    }

    /// Whether programs can change data through a handle.
    pub fn is_writer(handle: FileHandle) -> bool {
        handle.0.is_multiple_of(2)
    }

    pub fn id(&self, ino: INodeNo) -> FileId {
        if ino == INodeNo::ROOT { self.root } else { FileId(ino.0) }
    }

    pub fn ino(&self, id: FileId) -> INodeNo {
        if id == self.root { INodeNo::ROOT } else { INodeNo(id.0) }
    }

    pub fn name_in(&self, dir: FileId, name: &[u8]) -> Outcome<Vec<u8>> {
        match name.len() > common::limits::NAME_BYTES_MAX {
            true => Err(Errno::ENAMETOOLONG),
            false => Ok(entry_path(dir, name)),
        }
    }

    /// Has the kernel drop the attributes of an inode, and write back and drop its pages in a range. The length 0 stands for
    /// all from `offset` on, and a negative offset for none.
    pub async fn drop_pages(&self, id: FileId, offset: i64, len: i64) {
        let ino = self.ino(id);
        self.notify_kernel(move |kernel| kernel.inval_inode(ino, offset, len)).await;
    }

    /// Sends a notification to the kernel. It can block until other threads of this mount have answered
    /// requests. An error only means that the kernel has forgotten the entry already.
    pub async fn notify_kernel(&self, what: impl FnOnce(Notifier) -> io::Result<()> + Send + 'static) {
        let Some(notifier) = self.kernel.get().map(|kernel| kernel.notifier.clone()) else { return };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || what(notifier)).await {
            tracing::debug!(%error, "the kernel had dropped this entry already");
        }
    }

    /// Removes a file's set-id bits before a write or truncation by a program that has no right to keep them.
    pub async fn clear_set_ids(&self, id: FileId, has_right: bool) -> Outcome<()> {
        if let Some(left) = self.set_ids.mode_without_set_ids(id)
            && !has_right
        {
            self.send_deferred(id).await;
            let changes = Changes { mode: Some(left), ..Changes::default() };
            if self.try_set_attr_delayed(id, changes).await?.is_none() {
                let _guard = self.at_masters(&[], &[id]).await?;
                while_wanted(self.client.change(inode_path(id), changes)).await?;
            }
            self.set_ids.record_mode(id, left);
            // After a write past its pages, the kernel would keep the mode.
            self.drop_attr_of_open(id);
        }
        Ok(())
    }

    /// The extended attributes of a file.
    pub async fn xattrs(&self, id: FileId) -> Outcome<Vec<(Vec<u8>, Vec<u8>)>> {
        if self.client.lacks_xattrs(id) {
            return Ok(vec![]);
        }
        // An access control list follows the mode.
        self.send_deferred(id).await;
        self.flush_inode(id).await?;
        self.client.xattrs(inode_path(id)).await.map_err(Errno::from)
    }

    /// Sets an extended attribute, or removes it. `there` requires that it exists already, or that it does
    /// not.
    pub async fn set_xattr(
        &self,
        id: FileId,
        name: &[u8],
        value: Option<&[u8]>,
        there: Option<bool>,
    ) -> Outcome<()> {
        self.send_deferred(id).await;
        let _guard = self.at_masters(&[], &[id]).await?;
        let set = while_wanted(self.client.set_xattr(inode_path(id), name, value, there)).await;
        set?;
        if let Some(acls) = self.acls.as_ref().filter(|_| value.is_some()) {
            acls.set(id, name);
        }
        Ok(())
    }

    /// The attributes of an inode whose changes this mount may delay. The length does not count.
    async fn unsent_attr(&self, id: FileId) -> Outcome<Option<Attr>> {
        match self.delegated_attr(id).await? {
            Some(attr) => Ok(Some(attr)),
            None => Ok(self.deferred_attrs.attr(id).await),
        }
    }

    /// A user who is not root sets the access control list of an inode. As with `chmod`, the set-group-ID bit goes unless
    /// the user is in the inode's group. Otherwise anybody could make a program of a foreign group.
    pub async fn clear_foreign_set_gid(
        self: &Arc<Self>,
        id: FileId,
        thread: u32,
        gid: Option<u32>,
    ) -> Outcome<()> {
        let attr = match self.unsent_attr(id).await? {
            Some(attr) => attr,
            None => {
                self.flush_inode(id).await?;
                self.client.look_up_inode(id).await?.attr
            }
        };
        if attr.mode & libc::S_ISGID == 0
            || gid == Some(attr.gid)
            || CallingProcess(thread).is_in(attr.gid).await
        {
            return Ok(());
        }
        let changes = Changes { mode: Some(attr.mode & !libc::S_ISGID), ..Changes::default() };
        self.set_attr(id, None, changes, true, thread).await.map(drop)
    }

    /// `cp -a` and `rsync -A` give each new file an access control list that says no more than permission bits. Changes
    /// the mode instead, which can be deferred. Returns `false` if the masters have to take the list.
    pub async fn set_mode_for_acl(
        self: &Arc<Self>,
        id: FileId,
        name: &[u8],
        value: &[u8],
        thread: u32,
    ) -> Outcome<bool> {
        let has_none = self.acls.as_ref().is_some_and(|acls| name == ACL_XATTRS[0] && acls.lacks(id, name));
        let Some(acl) = Acl::parse(value).filter(|acl| has_none && !acl.names_others()) else {
            return Ok(false);
        };
        let Some(Attr { mode, .. }) = self.unsent_attr(id).await? else { return Ok(false) };
        let changes = Changes { mode: Some((mode & 0o7000) | u32::from(acl.mode())), ..Changes::default() };
        self.set_attr(id, None, changes, true, thread).await.map(|_| true)
    }

    /// The masters may carry out a change of a name later. A delegated directory would miss that.
    pub fn check_outcome<T>(&self, parent: FileId, outcome: &client::Result<T>) {
        if let (Some(sender), Err(error)) = (&self.sender, outcome)
            && !matches!(error, Error::Refused(_))
        {
            sender.refuse(parent, false);
        }
    }

    /// Changes attributes. Returns the new ones. With `has_right`, the file keeps its set-id bits when it is truncated.
    pub async fn set_attr(
        self: &Arc<Self>,
        id: FileId,
        size: Option<u64>,
        mut changes: Changes,
        has_right: bool,
        thread: u32,
    ) -> Outcome<Attr> {
        self.clear_set_ids(id, has_right || size.is_none()).await?;
        // `chown` to -1 and -1 changes no owner, but removes the bits, too. It arrives as a change of
        // nothing.
        if changes.uid.is_some() || changes.gid.is_some() || size.is_none() && changes.is_nothing() {
            changes.mode = changes.mode.or_else(|| self.set_ids.mode_without_set_ids(id));
        }
        let mut at_masters = None;
        if size.is_some() {
            at_masters = self.at_masters(&[], &[id]).await?;
        } else if !changes.is_nothing()
            && let Some(changed) = self.try_set_attr_delayed(id, changes).await?
        {
            return Ok(changed);
        }
        let cut = match size {
            Some(size) => {
                self.send_deferred(id).await;
                check_wanted()?;
                Some(self.truncate_file(id, size).await?)
            }
            None => {
                if let Some(file) = self.handles.get(id) {
                    // Programs mostly set attributes after their last write. The data is sent now, so that
                    // the close waits less.
                    let _ = file.send_gathered().await;
                }
                None
            }
        };
        if at_masters.is_none() {
            at_masters = self.at_masters(&[], &[id]).await?;
        }
        let _guard = at_masters;
        if changes.is_nothing() {
            return match cut {
                Some(seen) => Ok(seen.attr),
                None => self.stat(id).await,
            };
        }
        if cut.is_none()
            && let Some(attr) = self.defer_attrs(id, changes, thread).await?
        {
            return Ok(attr);
        }
        self.send_deferred(id).await;
        if changes.mtime != SetTime::Keep {
            match self.handles.get(id) {
                Some(file) => file.forget_time().await,
                None => self.client.forget_mtime(id).await,
            }
        }
        let asked = Instant::now();
        let known = while_wanted(self.client.change(inode_path(id), changes)).await?;
        Ok(self.exact_stat(known, asked).await?.attr)
    }

    pub async fn rename(
        &self,
        old: EntryName,
        new: EntryName,
        flags: RenameFlags,
        user: Option<u32>,
    ) -> Outcome<Option<Attr>> {
        tokio::join!(self.send_deferred_at(&old), self.send_deferred_at(&new));
        let ((parent, name), (newparent, newname)) = (old, new);
        let (from, to) = (self.name_in(parent, &name)?, self.name_in(newparent, &newname)?);
        let replace = flags.is_empty();
        if (replace || flags == RenameFlags::RENAME_NOREPLACE)
            && self.try_rename_delayed((parent, &name), (newparent, &newname), replace).await?.is_some()
        {
            return Ok(None);
        }
        let _guard = self.at_masters(&[(parent, &name), (newparent, &newname)], &[]).await?;
        let renamed = match flags {
            RenameFlags::RENAME_EXCHANGE => {
                while_wanted(self.client.exchange(from, to, user)).await.map(|()| None)
            }
            RenameFlags::RENAME_NOREPLACE => {
                while_wanted(self.client.move_name(from, to, false, user)).await.map(Some)
            }
            flags if flags.is_empty() => {
                while_wanted(self.client.move_name(from, to, true, user)).await.map(Some)
            }
            _ => return Err(Errno::EINVAL),
        };
        self.check_outcome(newparent, &renamed);
        self.check_outcome(parent, &renamed);
        let moved = renamed?;
        if let Some(moved) = &moved {
            self.moved_names.record(moved, (newparent, newname), None);
        }
        Ok(moved)
    }

    /// A name was moved here, and the kernel will move it, too. Returns whether the new name has to expire then, since no
    /// invalidation would arrive for it.
    pub fn must_expire_renamed(&self, old: &EntryName, new: &EntryName) -> bool {
        let is_own = |sender: &Arc<WriteBehindSender>| sender.core().holds(new.0, sender.now());
        self.client.has_moved(old, new) && !self.sender.as_ref().is_some_and(is_own)
    }

    /// Gives an inode another name.
    pub async fn link(self: &Arc<Self>, id: FileId, (parent, name): EntryName) -> Outcome<Attr> {
        let (from, to) = (inode_path(id), self.name_in(parent, &name)?);
        let _guard = self.at_masters(&[(parent, &name)], &[id]).await?;
        // The masters refuse delayed changes of a file that also has a name in a directory of others.
        self.on_linked(id).await?;
        let known = self.client.look_up_inode(id).await?;
        if known.attr.links == 0 {
            return Err(Errno::ENOENT);
        }
        self.send_deferred(known.attr.file).await;
        let asked = Instant::now();
        let linked = while_wanted(self.client.link(from, to)).await;
        self.check_outcome(parent, &linked);
        match linked {
            Err(e) if e.code() == Some(Code::IsADirectory) => Err(Errno::EPERM),
            Ok(known) => {
                let attr = self.exact_stat(known, asked).await?.attr;
                self.moved_names.record(&attr, (parent, name), None);
                Ok(attr)
            }
            Err(e) => Err(e.into()),
        }
    }

    pub async fn space(&self) -> Outcome<(u64, u64)> {
        if let Some(space) = self.client.space(&inode_path(self.root)).await? {
            return Ok((space.total, space.free));
        }
        let stores = self.client.stores().await?;
        let policy = self.client.policy(&inode_path(self.root)).await?;
        let replicas = u64::from(policy.replication.unwrap_or(1).max(1));
        let live = || stores.iter().filter(|s| s.up);
        let capacity: u64 = live().map(|s| s.capacity).sum();
        let used: u64 = live().map(|s| s.used).sum();
        Ok((capacity / replicas, capacity.saturating_sub(used) / replicas))
    }
}
