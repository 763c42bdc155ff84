//! The operations that write-behind performs locally. Each `try_` method returns `None`
//! if the masters have to do it: in directories that are not delegated, and for operations that are never
//! delayed, such as hard links between directories.

use crate::handles::is_writer;
use crate::kernel::attr::{Ttls, apply_write_time, duration, nanos};
use crate::kernel::{EntryName, Outcome};
use crate::pending::new_contents::NewFileCache;
use crate::pending::sender::WriteBehindSender;
use crate::pending::{AffectedName, PendingChanges};
use client::write_behind::{AttrChange, Found, Local, NewNode, Place, WriteBehind};
use client::{
    Attr, CachedStat, Changes, DirEntry, ExactStat, FileKind, Owner, SetTime, boot_time, check_ticket,
};
use common::limits::CACHE_MS;
use common::{FileId, Serial, Span, Time};
use fuser::FileHandle;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

/// The kernel's TTL for names in delegated directories. They are invalidated before the delegation is
/// returned.
const DELEGATED_TTL: Span = Span::from_ms(CACHE_MS);

fn now_ns() -> i64 {
    nanos(SystemTime::now())
}

fn outcome_of<T>(outcome: Local<T>) -> Outcome<Option<T>> {
    match outcome {
        Local::Done(done) => Ok(Some(done)),
        Local::Refused(code) => Err(client::Error::from(code).into()),
        Local::NotHere => Ok(None),
    }
}

fn to_place(entry: &EntryName) -> Place {
    Place { directory: entry.directory, name: entry.name.clone() }
}

impl PendingChanges {
    /// Evaluates a predicate on the write-behind state. Returns `false` without write-behind.
    fn query_core(&self, predicate: impl FnOnce(&mut WriteBehind) -> bool) -> bool {
        self.sender.as_ref().is_some_and(|sender| predicate(&mut sender.core()))
    }

    pub fn holds_delegation(&self, directory: FileId) -> bool {
        self.query_core(|core| core.holds(directory, boot_time()))
    }

    pub fn has_delayed_change(&self, inode: FileId) -> bool {
        self.query_core(|core| core.is_pending(inode))
    }

    /// Whether this mount has held the delegation of a directory, or of a file's directory, from `since` on.
    pub fn is_delegated_since(&self, inode: FileId, since: Time) -> bool {
        self.query_core(|core| core.holds_since(inode, since, boot_time()))
    }

    /// Whether the masters must have the changes of a file before a program writes to it up to `end`.
    pub fn must_send_before_write(&self, file: FileId, end: u64) -> bool {
        self.query_core(|core| core.must_send_before_write(file, end))
    }

    /// Whether the name of a new file is still queued for the masters.
    pub fn has_unsent_name(&self, file: FileId) -> bool {
        self.query_core(|core| core.has_unsent_name(file))
    }

    /// Whether the masters have not confirmed the creation of an inode yet.
    pub fn is_uncreated(&self, inode: FileId) -> bool {
        self.query_core(|core| core.is_uncreated(inode))
    }

    /// Whether a program has written to a new file since its last close.
    pub fn is_written_since_close(&self, file: FileId) -> bool {
        self.query_core(|core| core.has_open_bytes(file))
    }

    /// Prepares a hard link at the masters: stops delaying changes of the inode, and flushes the queued ones.
    pub async fn prepare_link(&self, inode: FileId) -> Outcome<()> {
        let Some(sender) = &self.sender else { return Ok(()) };
        sender.core().linked(inode);
        sender.flush_inodes(&[inode]).await
    }

    /// Updates the length and times in `attr` from the open file, if there is one.
    async fn with_open_file(&self, mut attr: Attr) -> Outcome<Attr> {
        if attr.kind == FileKind::File
            && !self.has_unsent_name(attr.file)
            && let Some(file) = self.handles.get(attr.file)
            && let Some((length, written)) = file.known().await?
        {
            attr.length = length;
            apply_write_time(&mut attr, written.map(nanos));
        }
        Ok(attr)
    }

    /// The attributes of an inode, if no other client can have changed them.
    pub async fn delegated_attr(&self, inode: FileId) -> Outcome<Option<Attr>> {
        let Some(sender) = &self.sender else { return Ok(None) };
        let Some(attr) = sender.core().attr(inode, boot_time()) else { return Ok(None) };
        self.with_open_file(attr).await.map(Some)
    }

    /// The kernel's TTLs for a name and an inode that delegations of this mount cover.
    pub fn delegated_ttls(&self, place: Option<&EntryName>, inode: FileId) -> Ttls {
        let Some(sender) = &self.sender else { return Ttls::default() };
        let now = boot_time();
        let mut core = sender.core();
        let until: Time = core.valid_until().min(now + DELEGATED_TTL);
        let left = duration(until.since(now));
        let mut ttls = Ttls::default();
        if let Some(place) = place.filter(|place| core.holds(place.directory, now)) {
            self.client.cached_names().record_kernel_entry(
                place.directory,
                Some(&place.name[..]),
                inode,
                until,
            );
            ttls.name = left;
        } else if place.is_some() {
            // The parent of a delegated directory need not be delegated. Then the name cache determines the
            // TTL.
            ttls.name = duration(
                self.client.cached_names().kernel_times(place.map(EntryName::as_key), Some(inode), 0).name,
            );
        }
        if let Some(home) = core.home(inode, now) {
            self.client.cached_names().record_kernel_entry(home, None, inode, until);
            ttls.attr = left;
        }
        ttls
    }

    /// Resolves a name for a thread in the table of a delegated directory.
    pub async fn look_up_delegated(&self, entry: &EntryName, thread: u32) -> Outcome<Found> {
        let EntryName { directory, name } = entry;
        let Some(sender) = &self.sender else { return Ok(Found::Unknown) };
        let below = sender.core().subdirectory(*directory, name);
        if let Some(below) =
            below.filter(|below| sender.tree_removal().predict_on_lookup(thread, *below, Instant::now()))
        {
            // Ignore the error: lookups keep working after delayed changes were lost.
            let _ = sender.ensure_delegated(below).await;
        }
        let found = sender.core().look_up(*directory, name, boot_time());
        match found {
            Found::Attr(attr) => self.with_open_file(attr).await.map(Found::Attr),
            other => Ok(other),
        }
    }

    /// Whether a name in a delegated directory leads to this inode, of which only the masters have the current
    /// attributes.
    pub fn has_delegated_name(&self, entry: &EntryName, inode: FileId) -> bool {
        self.query_core(|core| {
            let found = core.look_up(entry.directory, &entry.name, boot_time());
            matches!(found, Found::Inode(file) if file == inode)
        })
    }

    /// The attributes that an inode had when its directory was delegated.
    pub fn listed_attr(&self, inode: FileId) -> Option<Attr> {
        self.sender.as_ref()?.core().listed_attr(inode)
    }

    /// See `WriteBehind::delegated_rights`.
    pub fn delegated_rights(&self, inode: FileId) -> Option<Attr> {
        self.sender.as_ref()?.core().delegated_rights(inode, boot_time())
    }

    /// Reports a looked-up directory to the predictor, since its delegation may be needed soon.
    pub fn on_directory_found(&self, directory: &Attr, parent: FileId) {
        if let Some(sender) = &self.sender {
            sender.predictor().record_directory(directory, parent);
        }
    }

    /// Whether a delegated directory is listed only to remove what is in it.
    pub fn is_being_removed(&self, directory: FileId) -> bool {
        let is_being_removed = |sender: &Arc<WriteBehindSender>| {
            sender.tree_removal().is_being_removed(directory, Instant::now())
        };
        self.sender.as_ref().is_some_and(is_being_removed) && self.holds_delegation(directory)
    }

    /// Lists a delegated directory, if no other client can have changed what is requested.
    pub fn try_list_delegated(
        &self,
        directory: FileId,
        after: &[u8],
        limit: u32,
        exact: bool,
    ) -> Option<(Vec<DirEntry>, bool)> {
        let sender = self.sender.as_ref()?;
        let (entries, more) = sender.core().list(directory, after, limit as usize, exact, boot_time())?;
        let known = |(name, attr)| DirEntry { name, known: CachedStat::from(attr), may_have_xattrs: true };
        Some((entries.into_iter().map(known).collect(), more))
    }

    /// The write-behind sender, if this mount can delay a change in a directory.
    async fn sender_for(&self, directory: FileId) -> Outcome<Option<&Arc<WriteBehindSender>>> {
        let Some(sender) = &self.sender else { return Ok(None) };
        Ok(sender.ensure_delegated(directory).await?.then_some(sender))
    }

    /// Queues a change in a directory, if it can be delayed.
    async fn try_delay<T>(
        &self,
        directory: FileId,
        change: impl FnOnce(&mut WriteBehind) -> Local<T>,
    ) -> Outcome<Option<T>> {
        let Some(sender) = self.sender_for(directory).await? else { return Ok(None) };
        check_ticket().await?;
        let changed = outcome_of(change(&mut sender.core()))?;
        Ok(changed.inspect(|_| sender.notify_queued()))
    }

    pub async fn try_make_delayed(
        &self,
        name: &EntryName,
        node: NewNode,
        mode: u32,
        owner: Owner,
    ) -> Outcome<Option<Attr>> {
        self.try_delay(name.directory, |core| {
            core.make(to_place(name), node, (mode, owner), boot_time(), now_ns())
        })
        .await
    }

    pub async fn try_unlink_delayed(
        &self,
        name: &EntryName,
        is_directory: bool,
        thread: u32,
    ) -> Outcome<Option<()>> {
        let unlink =
            |core: &mut WriteBehind| core.unlink(to_place(name), is_directory, boot_time(), now_ns());
        let removed = self.try_delay(name.directory, unlink).await?;
        if let Some(sender) = self.sender.as_ref().filter(|_| removed.is_some()) {
            sender.tree_removal().on_removed(thread, is_directory, Instant::now());
        }
        Ok(removed.map(drop))
    }

    pub async fn try_link_delayed(&self, file: FileId, name: &EntryName) -> Outcome<Option<Attr>> {
        if !self.sender.as_ref().is_some_and(|sender| sender.can_delay_links())
            || !self.holds_delegation(name.directory)
        {
            return Ok(None);
        }
        match self
            .try_delay(name.directory, |core| core.link(file, to_place(name), boot_time(), now_ns()))
            .await?
        {
            Some(attr) => self.with_open_file(attr).await.map(Some),
            None => Ok(None),
        }
    }

    /// Queues a rename. Returns the attributes of the moved inode.
    pub async fn try_rename_delayed(
        &self,
        old: &EntryName,
        new: &EntryName,
        replace: bool,
    ) -> Outcome<Option<Attr>> {
        if self.has_write_behind() {
            self.send_deferred_for(&[AffectedName::Unlinked(old), AffectedName::Unlinked(new)], &[]).await;
        }
        if self.sender_for(old.directory).await?.is_none() {
            return Ok(None);
        }
        let rename = |core: &mut WriteBehind| {
            core.rename(to_place(old), to_place(new), replace, boot_time(), now_ns())
        };
        Ok(self.try_delay(new.directory, rename).await?.map(|(moved, _)| moved))
    }

    /// Queues the creation of a file that a program opens. If `with_chunk` is set, call `pin_until_named`
    /// once the file is open.
    pub async fn try_create_delayed(
        &self,
        name: &EntryName,
        mode: u32,
        owner: Owner,
        with_chunk: bool,
    ) -> Outcome<Option<ExactStat>> {
        let Some(sender) = &self.sender else { return Ok(None) };
        if !with_chunk {
            let Some(attr) = self.try_make_delayed(name, NewNode::File, mode, owner).await? else {
                return Ok(None);
            };
            sender.contents.on_created(attr.file);
            return Ok(Some(ExactStat::of_new(attr, None)));
        }

        if !sender.ensure_delegated(name.directory).await? {
            return Ok(None);
        }
        check_ticket().await?;
        // Without a reserved file, the masters create one, or refuse with the reason.
        let Some((reserved, chunk)) = sender.take_reserved_file(name.directory).await else {
            return Ok(None);
        };

        let made = outcome_of(sender.core().make_file(
            to_place(name),
            reserved,
            (mode, owner),
            boot_time(),
            now_ns(),
        ))?;
        let Some(attr) = made else { return Ok(None) };
        sender.remember_chunk(reserved.file, chunk.clone());
        sender.contents.on_created(reserved.file);
        Ok(Some(ExactStat::of_new(attr, Some(chunk))))
    }

    /// Keeps a new file open until the masters have its name: until then only this mount knows its data.
    pub fn pin_until_named(&self, file: FileId) {
        let Some(sender) = &self.sender else { return };
        self.handles.pin(file);
        if !sender.core().is_uncreated(file) {
            // Another program's flush has already sent the name to the masters.
            self.handles.unpin(file);
        }
        sender.notify_queued();
    }

    /// Queues a change of attributes other than the length. If the inode's attributes are not known locally,
    /// the callbacks `parent` and `stat` supply its directory and its current attributes.
    pub async fn try_set_attr_delayed<F: Future<Output = Outcome<Attr>>>(
        &self,
        inode: FileId,
        changes: Changes,
        parent: impl FnOnce() -> Option<FileId>,
        stat: impl FnOnce() -> F,
    ) -> Outcome<Option<Attr>> {
        let Some(sender) = &self.sender else { return Ok(None) };
        sender.wait_for_queue_space().await?;

        let own = sender.core().attr(inode, boot_time());
        let known = match own {
            Some(_) => None,
            None => {
                if let Some(parent) = parent() {
                    // Ignore the error, since the change below then fails, too.
                    let _ = sender.ensure_delegated(parent).await;
                }
                sender.flush_inodes(&[inode]).await?;
                if !sender.core().knows(inode) {
                    return Ok(None);
                }
                Some(stat().await?)
            }
        };

        if changes.mtime != SetTime::Keep {
            match self.handles.get(inode) {
                // Do not await this: it can block until all replicas have the data. The new mtime still
                // applies from the reply on, since the masters get it with the name.
                Some(file) if self.has_unsent_name(inode) => file.forget_time_in_turn(),
                Some(file) => file.forget_time().await,
                None => self.client.write_reports().forget_mtime(inode).await,
            }
        }

        let Changes { mode, uid, gid, atime, mtime } = changes;
        let change = AttrChange { mode, uid, gid, atime, mtime };
        check_ticket().await?;
        let closes_directory = sender.core().closes_directory(inode, &change, known.as_ref());
        let changed = outcome_of(sender.core().set_attr(inode, change, known, boot_time(), now_ns()))?;
        let Some(attr) = changed else { return Ok(None) };

        sender.notify_queued();
        if closes_directory {
            sender.flush_inodes(&[inode]).await?;
        }
        self.with_open_file(attr).await.map(Some)
    }

    /// The state of a file that a program opens, if this mount knows it exactly.
    pub async fn try_open_delegated(&self, file: FileId, handle: FileHandle) -> Outcome<Option<ExactStat>> {
        let Some(sender) = &self.sender else { return Ok(None) };
        let attr = self.delegated_attr(file).await?.filter(|attr| attr.kind == FileKind::File);
        let Some(attr) = attr.filter(|_| !is_writer(handle) || sender.core().opens_to_write(file)) else {
            sender.flush_inodes(&[file]).await?;
            return Ok(None);
        };
        let chunk = sender.cached_chunk(file, attr.length, attr.chunk_bytes);
        if is_writer(handle) {
            sender.forget_chunk(file);
        }
        let mut seen = match chunk {
            Some(chunk) => ExactStat::of_new(attr, Some(chunk)),
            None if attr.length == 0 && self.is_uncreated(file) => ExactStat::of_new(attr, None),
            None => ExactStat::from(attr),
        };
        // The primary was not asked, so use a placeholder. It must not be 0, the value for sealed files: the
        // kernel would keep stale pages if another machine overwrote and then sealed the file.
        seen.serial = Serial(u64::MAX);
        Ok(Some(seen))
    }

    /// The cached contents of new files; `None` without write-behind.
    pub fn new_file_cache(&self) -> Option<&NewFileCache> {
        self.sender.as_ref().map(|sender| &sender.contents)
    }

    pub fn on_writer_released(&self, file: FileId) {
        if let Some(sender) = &self.sender {
            sender.core().writer_released(file);
        }
    }

    pub fn on_written(&self, file: FileId, end: u64) {
        if let Some(sender) = &self.sender {
            sender.core().written(file, end, now_ns());
        }
    }

    /// Called when a descriptor of a small new file is closed. Returns whether `close` can return at once:
    /// the data is then flushed in the background, followed by the name.
    pub fn try_close_delayed(&self, file: FileId) -> bool {
        // Under a cap, a second of delayed files could take minutes to send, and others need their directories.
        if self.handles.get(file).is_some_and(|open| open.is_capped()) {
            return false;
        }
        // While the queue is backed up, `close` waits, too, and so reports a write that has already failed.
        let is_delayed = self.query_core(|core| !core.is_full(boot_time()) && core.closes_later(file));
        self.sender.iter().filter(|_| is_delayed).for_each(|sender| sender.flush_closed_file(file));
        is_delayed
    }
}
