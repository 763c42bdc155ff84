//! Write-behind: a mount changes names in directories that the masters have delegated to it, and sends the
//! changes later, many in one log entry.
//!
//! - `tables.rs` has the names and attributes from which the mount answers its programs.
//! - `changes.rs` makes the changes of programs in these tables, by the rules of the masters.
//! - `queue.rs` has the changes that the masters do not know yet, in the order in which programs made them.
//!
//! The caller makes a change at the masters itself if the answer here is `Local::NotHere`. Before that, it
//! waits until nothing is pending for the inodes that the change affects (`is_pending`).

mod changes;
mod queue;
mod tables;

use common::wire::delegation::UNSENT_BYTES_MAX;
pub use common::wire::delegation::{
    Change, ChangeKind, DelegationReply, DelegationRequest, DirectoryRecalls, NewNode, Place,
    RESERVED_FILES_MAX, RESERVED_NUMBERS_MAX,
};
pub use queue::Named;
pub use tables::{EARLY_ENTRIES_MAX, Page};

use common::limits::{DELEGATION_RETURN_MS, DRIFT_PERCENT, LOCK_WAIT_MS};
use common::wire::client_master::{Attr, FileKind, Policy, SetTime};
use common::wire::delegation::DELEGATION_MS;
use common::{Code, FileId, Mutant, Span, Time};
use queue::{ChangeQueue, DataState};
use std::collections::VecDeque;
use std::ops::Range;
use tables::{DelegatedTables, LocalInode};

/// A recalled directory must be returned within this time. The masters' timer starts a little earlier.
const RECALL_TIMEOUT: Span = Span::from_ms(DELEGATION_RETURN_MS * (100 - DRIFT_PERCENT) / 100);

/// The result of an operation in directories that are delegated to this mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Local<T> {
    /// The operation was applied locally.
    Done(T),
    /// The operation is refused, with the code that the masters would return.
    Refused(Code),
    /// The operation must be sent to the masters.
    NotHere,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Found {
    Attr(Attr),
    Absent,
    /// The name exists, but the attributes must be fetched from the masters.
    Inode(FileId),
    /// The masters have to look the name up.
    Unknown,
}

/// The consequence of a failure to flush the data of a closed file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterFailure {
    SendAgain,
    /// The file and all later changes are lost, although the program has seen no error.
    Lost,
    /// No consequence: the file was removed before its creation reached the masters.
    Nothing,
}

#[derive(Clone, Copy, Debug)]
pub struct AttrChange {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub atime: SetTime,
    pub mtime: SetTime,
}

impl AttrChange {
    pub fn is_nothing(&self) -> bool {
        let AttrChange { mode, uid, gid, atime, mtime } = self;
        mode.is_none() && uid.is_none() && gid.is_none() && (*atime, *mtime) == (SetTime::Keep, SetTime::Keep)
    }
}

impl Default for AttrChange {
    fn default() -> AttrChange {
        AttrChange { mode: None, uid: None, gid: None, atime: SetTime::Keep, mtime: SetTime::Keep }
    }
}

/// A file that the masters have reserved, with a first chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReservedFile {
    pub file: FileId,
    /// Size at which a chunk is full, in bytes.
    pub chunk_bytes: u64,
}

/// The delegations of a mount, and its changes that the masters do not know yet.
#[derive(Debug, Default)]
pub struct WriteBehind {
    tables: DelegatedTables,
    queue: ChangeQueue,
    /// The reserved inode numbers that are still unused.
    reserved_inodes: VecDeque<Range<u64>>,
    /// No other client can change the delegated directories before this time.
    valid_until: Time,
    losses: u64,
}

impl WriteBehind {
    // --- delegations -------------------------------------------------------------------------

    /// Renews the delegations, after the masters have answered a request sent at `sent`. Has no effect while
    /// a recalled directory is overdue: the masters may then revoke all delegations at any moment.
    pub fn renewed(&mut self, sent: Time) {
        let is_late = self.tables.oldest_recall().is_some_and(|since| sent.since(since) >= RECALL_TIMEOUT);
        if is_late {
            return;
        }
        let late = if Mutant::LeaseByReceipt.on() { LOCK_WAIT_MS } else { 0 };
        self.valid_until = self.valid_until.max(sent + Span::from_ms(DELEGATION_MS + late));
    }

    /// Whether this mount may answer from its tables.
    pub fn is_valid(&self, now: Time) -> bool {
        now < self.valid_until
    }

    /// Begins to request the delegation of a directory. Returns `false` if that is not allowed now, for
    /// example while the directory has unsent changes, which may include its removal. After the reply, call
    /// `add_directory` or `end_request`: until then, a recall of the directory waits.
    pub fn begin_request(&mut self, directory: FileId, now: Time) -> bool {
        let is_pending = self.is_pending(directory) && !Mutant::RemovedRequested.on();
        self.is_valid(now) && !is_pending && self.tables.begin_request(directory)
    }

    /// The subdirectories of `directories` that are small enough to request their delegation in advance.
    pub fn directories_below(&self, directories: &[FileId]) -> Vec<FileId> {
        self.tables.directories_below(directories)
    }

    /// Ends a delegation request that was refused or got no answer. If the masters granted the delegation
    /// anyway, they recall it when another client needs the directory.
    pub fn end_request(&mut self, directory: FileId) {
        self.tables.end_request(directory);
    }

    /// Records a granted delegation, with all `entries` of the directory. Does nothing if the mount has lost
    /// its delegations since the request.
    pub fn add_directory(&mut self, attr: Attr, policy: Policy, entries: Vec<(Vec<u8>, Attr)>, now: Time) {
        self.add_directory_under(None, attr, policy, entries, now);
    }

    /// Like `add_directory`. `quota` is the nearest enclosing directory with a quota.
    pub fn add_directory_under(
        &mut self,
        quota: Option<FileId>,
        attr: Attr,
        policy: Policy,
        entries: Vec<(Vec<u8>, Attr)>,
        now: Time,
    ) {
        self.tables.add_directory(attr, policy, quota, entries, now);
    }

    /// Whether this mount holds a usable delegation of the directory. Also marks the directory as used.
    pub fn holds(&mut self, directory: FileId, now: Time) -> bool {
        self.is_valid(now) && self.tables.use_directory(directory, now).is_some()
    }

    /// The policy of a delegated directory, for which files are reserved.
    pub fn policy(&self, directory: FileId) -> Option<Policy> {
        self.tables.directory(directory).map(|known| known.policy.clone())
    }

    /// Marks the recalled directories for return, along with all that no program has used for a while.
    pub fn recalled(&mut self, recalls: &DirectoryRecalls, now: Time) {
        self.tables.on_recalls(recalls, now);
    }

    /// Directories to return: those that were recalled, and have no pending changes.
    pub fn to_return(&self) -> Vec<FileId> {
        let is_sent = |directory: &FileId| !self.is_pending(*directory) || Mutant::ReturnBeforeBatch.on();
        self.tables.recalled_dirs().filter(is_sent).collect()
    }

    /// Whether another client needs a directory that is to be returned.
    pub fn is_wanted(&self, directory: FileId) -> bool {
        self.tables.is_wanted_back(directory)
    }

    /// Whether a directory was recalled, and is not returned yet.
    pub fn has_to_return(&self) -> bool {
        self.tables.recalled_dirs().next().is_some()
    }

    /// Bounds memory use: marks idle directories for return, and if need be the largest directory in use.
    pub fn trim(&mut self, now: Time) {
        self.tables.trim(now);
    }

    /// Forgets directories whose delegation was returned to the masters.
    pub fn returned(&mut self, directories: &[FileId]) {
        directories.iter().for_each(|directory| self.tables.remove_directory(*directory));
    }

    /// Discards all state after the delegations were lost. Returns whether unsent changes are lost with them.
    pub fn lose(&mut self) -> bool {
        let has_lost = !self.queue.is_empty();
        *self = WriteBehind { losses: self.losses + 1, ..WriteBehind::default() };
        has_lost
    }

    /// How often all delegations were lost. Each loss invalidates the inodes that were reserved before it.
    pub fn losses(&self) -> u64 {
        self.losses
    }

    // --- reserved inodes -----------------------------------------------------------------------

    pub fn add_numbers(&mut self, first: FileId, count: u32) {
        self.reserved_inodes.push_back(first.0..first.0 + u64::from(count));
    }

    pub fn numbers_left(&self) -> u64 {
        self.reserved_inodes.iter().map(|range| range.end - range.start).sum()
    }

    fn take_inode_number(&mut self) -> Option<FileId> {
        let Range { start: next, end } = self.reserved_inodes.front_mut()?;
        let number = FileId(*next);
        *next += 1;
        if next == end {
            self.reserved_inodes.pop_front();
        }
        Some(number)
    }

    // --- reads -----------------------------------------------------------------------------------

    pub fn look_up(&mut self, directory: FileId, name: &[u8], now: Time) -> Found {
        if !self.holds(directory, now) {
            return Found::Unknown;
        }
        match self.tables.entry(directory, name) {
            tables::Entry::Unknown => Found::Unknown,
            tables::Entry::Absent => Found::Absent,
            tables::Entry::Found(inode) => self.attr(inode, now).map_or(Found::Inode(inode), Found::Attr),
        }
    }

    /// Looks up a subdirectory of a delegated directory. The result can be stale.
    pub fn subdirectory(&self, directory: FileId, name: &[u8]) -> Option<FileId> {
        let tables::Entry::Found(inode) = self.tables.entry(directory, name) else { return None };
        self.tables.node(inode).is_some_and(|node| node.attr.kind == FileKind::Directory).then_some(inode)
    }

    /// Up to `limit` entries that follow `after`, and whether there are more. `None` if only the masters can
    /// list the entries or, with `needs_current_attrs`, if another client may have changed their attributes.
    pub fn list(
        &mut self,
        directory: FileId,
        after: &[u8],
        limit: usize,
        needs_current_attrs: bool,
        now: Time,
    ) -> Option<Page<Attr>> {
        if !self.holds(directory, now) {
            return None;
        }
        let (names, more) = self.tables.names_after(directory, after, limit)?;
        let mut attr = |inode| {
            if needs_current_attrs {
                self.attr(inode, now)
            } else {
                self.tables.node(inode).map(|node| node.attr.clone())
            }
        };
        let entries = names.into_iter().map(|(name, inode)| Some((name, attr(inode)?)));
        Some((entries.collect::<Option<_>>()?, more))
    }

    /// The attributes of an inode, if no other client can have changed them.
    pub fn attr(&mut self, inode: FileId, now: Time) -> Option<Attr> {
        if !self.is_valid(now) {
            return None;
        }
        let node = self.tables.node(inode)?;
        let directory = if node.attr.kind == FileKind::Directory { inode } else { node.directory };
        let attr = node.is_current.then(|| node.attr.clone())?;
        self.tables.use_directory(directory, now).map(|_| attr)
    }

    /// The attributes of a file that this mount has not changed since the delegation. Other clients may have
    /// written to it, so length and times can be old.
    pub fn listed_attr(&self, inode: FileId) -> Option<Attr> {
        self.tables.node(inode).filter(|node| node.matches_listing).map(|node| node.attr.clone())
    }

    /// The attributes of an inode whose mode and owner no other client can change. The rest can be old.
    pub fn delegated_rights(&mut self, inode: FileId, now: Time) -> Option<Attr> {
        self.home(inode, now)?;
        self.tables
            .node(inode)
            .filter(|node| node.is_current || node.matches_listing)
            .map(|node| node.attr.clone())
    }

    /// Whether the inode's directory (see `home`) has been delegated to this mount at least since `since`.
    pub fn holds_since(&mut self, inode: FileId, since: Time, now: Time) -> bool {
        let home = self.home(inode, now).and_then(|home| self.tables.directory(home));
        home.is_some_and(|known| known.delegated_at <= since)
    }

    /// The delegated directory to which the attributes of an inode belong.
    pub fn home(&mut self, inode: FileId, now: Time) -> Option<FileId> {
        let node = self.tables.node(inode)?;
        let directory = if node.attr.kind == FileKind::Directory { inode } else { node.directory };
        self.holds(directory, now).then_some(directory)
    }

    /// Until when no other client can change the delegated directories.
    pub fn valid_until(&self) -> Time {
        self.valid_until
    }

    /// Whether the masters lack a change of an inode, or of a name in it.
    pub fn is_pending(&self, inode: FileId) -> bool {
        self.queue.is_pending(inode)
    }

    /// Whether an inode's creation is still unsent. A file with a reserved chunk is writable all the same.
    pub fn is_uncreated(&self, inode: FileId) -> bool {
        self.queue.is_uncreated(inode)
    }

    /// The inode itself if its creation has reached the masters, or else the nearest such ancestor.
    pub fn known_above(&self, inode: FileId) -> FileId {
        self.ancestors(inode).find(|at| !self.is_uncreated(*at)).unwrap_or(FileId::ROOT)
    }

    /// The inode and the directories above it, as far as they are known here.
    fn ancestors(&self, inode: FileId) -> impl Iterator<Item = FileId> + '_ {
        std::iter::successors(Some(inode), |at| {
            self.tables.node(*at).map(|node| node.directory).filter(|directory| directory != at)
        })
    }

    // --- changes that the masters have carried out --------------------------------------------------

    /// Leaves all further lookups and changes of a name to the masters, because this mount changes it there.
    /// Call this before the pending changes are flushed, and again after the change.
    pub fn forget_name(&mut self, directory: FileId, name: &[u8]) {
        self.tables.forget_name(directory, name);
    }

    /// Marks the local attributes of an inode as stale, because this mount changes them at the masters.
    pub fn forget_attr(&mut self, inode: FileId) {
        self.tables.forget_attr(inode);
    }

    /// Records a hard link made at the masters, which handle all further changes of the inode's names.
    pub fn linked(&mut self, inode: FileId) {
        self.tables.on_linked(inode);
    }

    // --- the bytes of new files ------------------------------------------------------------------------

    /// Whether a new file has no chunk, and is unknown to the masters.
    pub fn lacks_chunk(&self, file: FileId) -> bool {
        self.queue.lacks_chunk(file)
    }

    /// Whether a file's queued changes must be flushed before a program writes to it up to `end`. A new file
    /// may have no chunk, or outgrow what quotas allow for, as a sparse file can with one write. For any
    /// other file, a queued timestamp would overwrite that of this write, which is reported separately.
    pub fn must_send_before_write(&self, file: FileId, end: u64) -> bool {
        if self.has_unsent_name(file) { end > UNSENT_BYTES_MAX } else { self.is_pending(file) }
    }

    /// Whether a new file has a reserved chunk, and the change that names the file is still queued.
    pub fn has_unsent_name(&self, file: FileId) -> bool {
        self.queue.has_unsent_name(file)
    }

    /// Whether an inode is a delegated directory, or an entry of such a directory.
    pub fn knows(&self, inode: FileId) -> bool {
        self.tables.node(inode).is_some()
    }

    /// Whether the change that names a new file waits for the file's data to be flushed.
    pub fn awaits_bytes(&self, file: FileId) -> bool {
        self.queue.awaits_bytes(file)
    }

    /// Handles a failed flush of a closed file: a final refusal if `is_refused`, else an unknown outcome.
    pub fn failed(&mut self, file: FileId, is_refused: bool) -> AfterFailure {
        match self.queue.awaits_bytes(file) {
            // Nobody else knows the file, so nobody can have written to it since.
            true if !is_refused && !Mutant::SilenceIsRefusal.on() => AfterFailure::SendAgain,
            true => AfterFailure::Lost,
            false => {
                self.queue.set_refused(file);
                AfterFailure::Nothing
            }
        }
    }

    /// Whether a new file, whose name is still queued, was written to since its last `close`.
    pub fn has_open_bytes(&self, file: FileId) -> bool {
        self.queue.has_unsent_name(file) && self.queue.has_open_bytes(file)
    }

    /// Handles the `close` of a file. Returns whether `close` may return before the data is flushed, which
    /// holds if the masters do not know the file yet. The caller then flushes in the background, and calls
    /// `durable`.
    pub fn closes_later(&mut self, file: FileId) -> bool {
        let may = self.queue.has_unsent_name(file);
        // Nothing waits for the bytes of a removed file.
        if may && self.knows(file) {
            self.queue.begin_close(file);
        }
        may
    }

    /// Records that a program opens a file for writing. The local length and mtime then stay valid only while
    /// the file's name is queued. On `false`, the last chunk may be sealed: the caller must wait for the
    /// file's pending changes, and then fetch the chunks from the masters.
    pub fn opens_to_write(&mut self, file: FileId) -> bool {
        if self.queue.has_unsent_name(file) {
            self.queue.set_data_state(file, DataState::Open);
            self.queue.count_writer(file, 1);
            return true;
        }
        self.tables.forget_attr(file);
        self.queue.lacks_chunk(file)
    }

    pub fn writer_released(&mut self, file: FileId) {
        self.queue.count_writer(file, -1);
    }

    /// Records a write up to offset `end`.
    pub fn written(&mut self, file: FileId, end: u64, now_ns: i64) {
        if !self.queue.has_unsent_name(file) {
            return self.tables.forget_attr(file);
        }
        // The program may have closed another descriptor of the file earlier.
        self.queue.set_data_state(file, DataState::Open);
        let time_ns = self.monotonic_time_ns(now_ns, &[file]);
        let Some(node) = self.tables.node_mut(file) else { return };
        node.attr.length = node.attr.length.max(end);
        // Report at least one chunk, or copy programs would take the file for sparse and search for holes.
        node.attr.count = node.attr.count.max(1);
        node.attr.mtime_ns = time_ns;
        node.attr.ctime_ns = time_ns;
        self.queue.on_written(file, end, time_ns);
    }

    /// Records that the flush after a `closes_later` is complete. Call this once for each such flush, with
    /// the file's current length.
    pub fn durable(&mut self, file: FileId, length: u64) {
        self.queue.on_close_durable(file, length);
    }

    // --- batches ---------------------------------------------------------------------------------------

    /// The sequence number of this mount's latest change.
    pub fn last_change(&self) -> u64 {
        self.queue.last_change()
    }

    /// Whether the masters have all changes up to this number.
    pub fn is_sent(&self, change: u64) -> bool {
        self.queue.sent() >= change
    }

    /// The number of unacknowledged changes, and the age of the oldest.
    pub fn unsent(&self, now: Time) -> (usize, Span) {
        self.queue.backlog(now)
    }

    /// Whether programs have to wait before they change anything more.
    pub fn is_full(&self, now: Time) -> bool {
        self.queue.is_full(now)
    }

    /// The next batch, if one is due. `urgent` means that a caller waits for the flush. Returns the same
    /// batch until `answered` is called.
    pub fn next_batch(&mut self, urgent: bool, now: Time) -> Option<(u64, Vec<Change>)> {
        self.queue.next_batch(urgent, now)
    }

    /// Records that the masters have applied the batch. Returns the new files that the batch has named.
    pub fn answered(&mut self) -> Vec<Named> {
        let named = self.queue.on_batch_answered();
        for file in named.iter().filter(|file| file.is_open) {
            // From now on the file's length and time are reported like those of any other file.
            self.tables.forget_attr(file.file);
        }
        named
    }
}

impl LocalInode {
    fn current(directory: FileId, attr: Attr) -> LocalInode {
        LocalInode { directory, attr, is_current: true, matches_listing: false }
    }
}

#[cfg(test)]
mod tests;
