//! The changes that the masters do not know yet, in the order in which programs made them.

use super::AttrChange;
use common::wire::client_master::SetTime;
use common::wire::delegation::{
    BATCH_BYTES_MAX, BATCH_CHANGES_MAX, Change, ChangeKind, NAME_SEALS, UNSENT_BYTES_MAX, UNSENT_CHANGES_MAX,
};
use common::{FileId, Mutant, Span, Time};
use std::collections::{BTreeMap, VecDeque};

/// How long a batch collects further changes, unless a caller waits for the flush.
const BATCH_DELAY: Span = Span::from_ms(20);
/// A new file that is still open after this time is sent to the masters without waiting for its `close`.
const OPEN_FILE_DELAY: Span = Span::from_ms(100);
/// Programs wait while the oldest change is older than this.
const UNSENT_AGE_MAX: Span = Span::from_ms(1000);

#[derive(Debug, Default)]
pub(super) struct ChangeQueue {
    changes: VecDeque<(Time, Change)>,
    /// The number of changes that the masters have acknowledged.
    sent: u64,
    /// How many of `changes`, from the first on, are in the batch that is being sent.
    in_flight: usize,
    last_batch: u64,
    /// For each inode that queued changes affect, the number of the last such change.
    last_change_of: BTreeMap<FileId, u64>,
    /// New inodes that the masters do not know.
    unsent_inodes: BTreeMap<FileId, UnsentInode>,
    /// The total length of the files in `unsent_inodes`.
    unsent_bytes: u64,
}

#[derive(Debug)]
struct UnsentInode {
    /// The number of the change that creates the inode.
    creating_change: u64,
    /// The state of the file's data, if the file has a chunk.
    data_state: Option<DataState>,
    /// The highest offset written, capped at `UNSENT_BYTES_MAX`.
    length: u64,
    /// Whether the inode inherits the group of its (setgid) directory, whatever group the change names.
    inherits_group: bool,
    /// The number of the last queued `SetAttr` for the inode.
    attr_change: Option<u64>,
    /// The number of closes whose data is still being flushed. A program can reopen the file meanwhile.
    pending_closes: u32,
    /// The greatest length at any close. The file cannot have shrunk: its name is sent before a truncation.
    closed_length: u64,
    writers: u32,
    /// The number of the queued change that unlinks the inode again.
    unlink_change: Option<u64>,
    /// Whether stores have refused data of the file, which is harmless if the file is removed.
    is_data_refused: bool,
    /// Whether the change that names the file was sent with the final length.
    has_final_length: bool,
}

/// How far the data of a new file has been flushed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DataState {
    /// A program may still write.
    Open,
    /// The file is closed, and its data is being flushed.
    Closing,
    /// All replicas have the data.
    Durable { length: u64 },
}

/// A new file whose name the masters have just committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Named {
    pub file: FileId,
    /// Whether the masters do not know the file's final length yet.
    pub is_open: bool,
    /// Whether the batch asked the masters to seal the file's last chunk.
    pub is_sealed: bool,
}

impl ChangeQueue {
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    pub fn last_change(&self) -> u64 {
        self.sent + self.changes.len() as u64
    }

    pub fn sent(&self) -> u64 {
        self.sent
    }

    pub fn push(&mut self, change: Change, affected: &[FileId], now: Time) {
        let number = self.last_change() + 1;
        if let ChangeKind::SetAttr { inode, .. } = &change.kind
            && let Some(new) = self.unsent_inodes.get_mut(inode)
        {
            new.attr_change = Some(number);
        }
        self.changes.push_back((now, change));
        for inode in affected {
            self.last_change_of.insert(*inode, number);
        }
    }

    /// Records that the most recently queued change creates this inode.
    pub fn set_created(&mut self, inode: FileId, bytes: Option<DataState>, inherits_group: bool) {
        let change = self.last_change();
        let new = UnsentInode {
            creating_change: change,
            data_state: bytes,
            length: 0,
            inherits_group,
            attr_change: None,
            pending_closes: 0,
            closed_length: 0,
            writers: 1,
            unlink_change: None,
            is_data_refused: false,
            has_final_length: false,
        };
        self.unsent_inodes.insert(inode, new);
    }

    /// Records that the most recently queued change unlinks this inode.
    pub fn set_removed(&mut self, inode: FileId) {
        let last = self.last_change();
        if let Some(new) = self.unsent_inodes.get_mut(&inode) {
            new.unlink_change = Some(last);
        }
    }

    pub fn is_pending(&self, inode: FileId) -> bool {
        self.last_change_of.contains_key(&inode)
    }

    pub fn is_uncreated(&self, inode: FileId) -> bool {
        self.unsent_inodes.contains_key(&inode)
    }

    pub fn lacks_chunk(&self, inode: FileId) -> bool {
        self.unsent_inodes.get(&inode).is_some_and(|new| new.data_state.is_none())
    }

    /// Whether the change that creates a file is still queued, and can be amended.
    pub fn has_unsent_name(&self, file: FileId) -> bool {
        self.unsent_inodes
            .get(&file)
            .is_some_and(|new| new.data_state.is_some() && !self.is_in_flight(new.creating_change))
    }

    pub fn count_writer(&mut self, file: FileId, by: i32) {
        if let Some(new) = self.unsent_inodes.get_mut(&file) {
            new.writers = new.writers.saturating_add_signed(by);
        }
    }

    pub fn begin_close(&mut self, file: FileId) {
        if let Some(new) = self.unsent_inodes.get_mut(&file) {
            new.data_state = Some(DataState::Closing);
            new.pending_closes += 1;
        }
    }

    /// Whether the change that names a new file waits for bytes that are being sent.
    pub fn awaits_bytes(&self, file: FileId) -> bool {
        self.unsent_inodes.get(&file).is_some_and(|new| new.pending_closes > 0 && new.unlink_change.is_none())
    }

    pub fn set_refused(&mut self, file: FileId) {
        if let Some(new) = self.unsent_inodes.get_mut(&file) {
            new.is_data_refused = true;
        }
    }

    pub fn has_open_bytes(&self, file: FileId) -> bool {
        self.unsent_inodes.get(&file).is_some_and(|new| new.data_state == Some(DataState::Open))
    }

    /// Records that the data of one `close` is durable, up to `length`. Closes can complete in any order.
    pub fn on_close_durable(&mut self, file: FileId, length: u64) {
        let Some(new) = self.unsent_inodes.get_mut(&file) else { return };
        new.closed_length = new.closed_length.max(length);
        new.pending_closes = new.pending_closes.saturating_sub(1);
        // The state is `Open` instead if a program has reopened the file.
        if new.pending_closes == 0 && new.data_state == Some(DataState::Closing) {
            new.data_state = Some(DataState::Durable { length: new.closed_length });
        }
    }

    fn is_in_flight(&self, change: u64) -> bool {
        change <= self.sent + self.in_flight as u64
    }

    pub fn set_data_state(&mut self, file: FileId, bytes: DataState) {
        if let Some(new) = self.unsent_inodes.get_mut(&file).filter(|new| new.data_state.is_some()) {
            new.data_state = Some(bytes);
        }
    }

    fn queued_creation(&mut self, inode: FileId) -> Option<&mut Change> {
        self.queued_change(self.unsent_inodes.get(&inode)?.creating_change)
    }

    fn queued_change(&mut self, change: u64) -> Option<&mut Change> {
        if self.is_in_flight(change) {
            return None;
        }
        let at = (change - self.sent - 1) as usize;
        self.changes.get_mut(at).map(|(_, change)| change)
    }

    /// Merges new attributes into the change that names a new file, if that change is still queued. Returns
    /// the attributes that need a separate change.
    pub fn merge_attrs(&mut self, inode: FileId, set: AttrChange, time_ns: i64) -> Option<AttrChange> {
        let Some(Change { kind: ChangeKind::Name { atime_ns, mtime_ns, .. }, .. }) =
            self.queued_creation(inode)
        else {
            return Some(set);
        };

        for (time, ns) in [(set.atime, atime_ns), (set.mtime, mtime_ns)] {
            if let SetTime::At(at) = time {
                *ns = at;
            }
        }
        self.set_ctime(inode, time_ns);

        let UnsentInode { inherits_group, attr_change: attributes, .. } = self.unsent_inodes[&inode];
        if let Some(Change { kind: ChangeKind::SetAttr { mode, uid, gid, .. }, .. }) =
            attributes.and_then(|change| self.queued_change(change))
        {
            *mode = set.mode.map(|mode| mode & 0o7777).or(*mode);
            *uid = set.uid.or(*uid);
            *gid = set.gid.or(*gid);
            return None;
        }

        if inherits_group && set.gid.is_some() {
            // The masters would ignore a group in the creation, so send it separately, with its mode.
            return Some(AttrChange { atime: SetTime::Keep, mtime: SetTime::Keep, ..set });
        }
        if let Some(Change { kind: ChangeKind::Name { mode, owner, .. }, .. }) = self.queued_creation(inode) {
            *mode = set.mode.map_or(*mode, |mode| mode & 0o7777);
            owner.uid = set.uid.unwrap_or(owner.uid);
            owner.gid = set.gid.unwrap_or(owner.gid);
        }
        None
    }

    /// Updates the length, mtime and ctime of a new file after a write up to offset `end`.
    pub fn on_written(&mut self, file: FileId, end: u64, time_ns: i64) {
        if let Some(new) = self.unsent_inodes.get_mut(&file) {
            let more = end.min(UNSENT_BYTES_MAX).saturating_sub(new.length);
            new.length += more;
            self.unsent_bytes += more;
        }
        if let Some(Change { kind: ChangeKind::Name { mtime_ns, .. }, .. }) = self.queued_creation(file) {
            *mtime_ns = time_ns;
            self.set_ctime(file, time_ns);
        }
    }

    /// Sets the change time of a new file whose creation is still queued.
    fn set_ctime(&mut self, file: FileId, time_ns: i64) {
        if let Some(Change { kind: ChangeKind::Name { ctime_ns, .. }, .. }) = self.queued_creation(file) {
            *ctime_ns = time_ns;
        }
        let attributes = self.unsent_inodes.get(&file).and_then(|new| new.attr_change);
        if let Some(change) = attributes.and_then(|change| self.queued_change(change)) {
            // The masters use the time of a `SetAttr` as the inode's ctime.
            change.time_ns = time_ns;
        }
    }

    pub fn backlog(&self, now: Time) -> (usize, Span) {
        let oldest = self.changes.front().map_or(now, |(at, _)| *at);
        (self.changes.len(), now.since(oldest))
    }

    pub fn is_full(&self, now: Time) -> bool {
        let oldest = self.changes.front().map(|(at, _)| *at);
        self.changes.len() >= UNSENT_CHANGES_MAX
            || self.unsent_bytes >= UNSENT_BYTES_MAX
            || oldest.is_some_and(|at| now.since(at) > UNSENT_AGE_MAX)
    }

    pub fn next_batch(&mut self, urgent: bool, now: Time) -> Option<(u64, Vec<Change>)> {
        if self.in_flight == 0 {
            let oldest = self.changes.front()?.0;
            if !urgent && self.changes.len() < BATCH_CHANGES_MAX && now.since(oldest) < BATCH_DELAY {
                return None;
            }
            self.in_flight = self.sendable_count(urgent, now);
            if self.in_flight == 0 {
                return None;
            }
            self.last_batch += 1;
            self.fill_lengths();
        }
        let changes = self.changes.iter().take(self.in_flight).map(|(_, change)| change.clone());
        Some((self.last_batch, changes.collect()))
    }

    /// How many changes fit into the next batch. A closed file is named only when its data is durable. The
    /// data of a removed file may never become durable, so its name goes into the same batch as its removal:
    /// a crash between two batches would leave a file without its data.
    fn sendable_count(&self, urgent: bool, now: Time) -> usize {
        let mut ready = 0;
        let mut size = 0;
        // The minimum size of the batch, and whether data of its files is still in flight.
        let mut until = 0;
        let mut is_flushing = false;

        for (count, (at, change)) in (1..).zip(&self.changes) {
            size += change.size();
            if count > BATCH_CHANGES_MAX || size > BATCH_BYTES_MAX {
                // A name and its removal may be too far apart for a batch.
                return if ready == 0 && !is_flushing { count - 1 } else { ready };
            }

            let new = match &change.kind {
                ChangeKind::Name { file, .. } => self.unsent_inodes.get(file),
                _ => None,
            };
            if let Some(new) = new {
                let lacks_bytes = new.pending_closes > 0 && !Mutant::NameBeforeBytes.on();
                let is_young = !urgent && now.since(*at) < OPEN_FILE_DELAY;
                match new.unlink_change {
                    None if lacks_bytes || new.data_state == Some(DataState::Open) && is_young => {
                        return ready;
                    }
                    Some(removal) if lacks_bytes && !Mutant::RemovedNameAlone.on() => {
                        until = until.max((removal - self.sent) as usize);
                        is_flushing |= !new.is_data_refused;
                    }
                    _ => {}
                }
            }

            if count >= until {
                ready = count;
            }
        }
        ready
    }

    fn fill_lengths(&mut self) {
        for (_, change) in self.changes.iter_mut().take(self.in_flight) {
            if let ChangeKind::Name { file, length, mode, .. } = &mut change.kind
                && let Some(new) = self.unsent_inodes.get_mut(file)
            {
                // Nobody needs the length of a removed file.
                new.has_final_length = new.unlink_change.is_some();
                if let Some(DataState::Durable { length: durable }) = new.data_state {
                    *length = durable;
                    new.has_final_length = true;
                    // Seal only without writers: the primary, unaware of the seal, would accept more data.
                    if new.writers == 0 || Mutant::SealedUnderWriter.on() {
                        *mode |= NAME_SEALS;
                    }
                }
            }
        }
    }

    pub fn on_batch_answered(&mut self) -> Vec<Named> {
        let done: Vec<(Time, Change)> = self.changes.drain(..self.in_flight).collect();
        self.sent += std::mem::take(&mut self.in_flight) as u64;
        let sent = self.sent;
        self.last_change_of.retain(|_, last| *last > sent);
        let mut named = vec![];
        for (_, change) in done {
            match change.kind {
                ChangeKind::Name { file, mode, .. } => {
                    let new = self.unsent_inodes.remove(&file);
                    self.unsent_bytes -= new.as_ref().map_or(0, |new| new.length);
                    let is_complete = new.is_some_and(|new| new.has_final_length);
                    named.push(Named { file, is_open: !is_complete, is_sealed: mode & NAME_SEALS != 0 });
                }
                ChangeKind::Make { inode, .. } => drop(self.unsent_inodes.remove(&inode)),
                _ => {}
            }
        }
        named
    }
}
