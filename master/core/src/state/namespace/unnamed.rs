//! Files without a name: those that a client is still writing, and those that it may still have open.

use crate::ExpiryCutoffs;
use bincode::{Decode, Encode};
use common::FileId;
use common::limits::{ORPHAN_MS, ORPHAN_UNEXTENDED_FULL_MS, ORPHAN_UNEXTENDED_MS};
use imbl::OrdMap;

/// Maximum number of abandoned puts that the leader examines at a time, oldest first.
const SILENT_PUTS_MAX: usize = 10_000;

/// The value of `ExpiryCutoffs::orphans_ns` at a time. Files that no client has asked to keep go sooner while
/// their space is needed.
pub fn orphan_cutoff_ns(now_ns: u64, is_space_needed: bool) -> u64 {
    let ms = if is_space_needed {
        ORPHAN_MS - ORPHAN_UNEXTENDED_MS + ORPHAN_UNEXTENDED_FULL_MS
    } else {
        ORPHAN_MS
    };
    now_ns.saturating_sub(ms * 1_000_000)
}

/// The log time before which a file must have been deleted for all mounts to have had time to report it as
/// open. `led_ms` is the age of this term: mounts could not report without a leader.
pub fn report_cutoff_ns(now_ns: u64, led_ms: u64) -> u64 {
    let ms =
        if led_ms > ORPHAN_UNEXTENDED_FULL_MS { ORPHAN_UNEXTENDED_FULL_MS } else { ORPHAN_UNEXTENDED_MS };
    now_ns.saturating_sub(ms * 1_000_000)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) enum UnnamedReason {
    /// A client is still writing the file, and will name it later.
    Upload,
    /// The file was deleted, but a client may have it open. Also used for a tree that was deleted without the
    /// trash.
    Open,
    /// Like `Open`, for a file that is also in the trash or in a deleted tree.
    Trashed,
    /// Like `Upload`, and its writer renews it as if it were open.
    Put,
}

/// The files that expire by the same rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ExpiryQueue {
    Deleted,
    Uploads,
    Puts,
}

impl UnnamedReason {
    fn queue(self) -> ExpiryQueue {
        match self {
            UnnamedReason::Open | UnnamedReason::Trashed => ExpiryQueue::Deleted,
            UnnamedReason::Upload => ExpiryQueue::Uploads,
            UnnamedReason::Put => ExpiryQueue::Puts,
        }
    }
}

/// The time to record for a file that loses its name now: it expires after `ORPHAN_UNEXTENDED_MS`, unless a
/// client asks to keep it.
fn backdated_renewal_ns(now: u64) -> u64 {
    now.saturating_sub((ORPHAN_MS - ORPHAN_UNEXTENDED_MS) * 1_000_000)
}

/// Files without a name that must not be deleted yet. They expire if no client writes to them or asks to keep
/// them.
#[derive(Clone, Debug, Default)]
pub(crate) struct UnnamedFiles {
    /// For each file: the log time of its last write or keep-alive, and why it is kept.
    files: OrdMap<FileId, (u64, UnnamedReason)>,
    by_time: OrdMap<(ExpiryQueue, u64, FileId), ()>,
}

impl UnnamedFiles {
    pub fn contains(&self, file: FileId) -> bool {
        self.files.contains_key(&file)
    }

    /// Whether a file may get a name. One that is in the trash has to be restored from there.
    pub fn can_be_named(&self, file: FileId) -> bool {
        self.files.get(&file).is_some_and(|(_, why)| *why != UnnamedReason::Trashed)
    }

    /// Whether a file has no name yet.
    pub fn is_upload(&self, file: FileId) -> bool {
        self.files.get(&file).is_some_and(|(_, why)| why.queue() != ExpiryQueue::Deleted)
    }

    /// Whether a file belongs to a put whose writer sends renewals.
    pub fn is_put(&self, file: FileId) -> bool {
        self.is_put_before(file, u64::MAX)
    }

    /// Whether a file belongs to a put that was last renewed before this log time.
    pub fn is_put_before(&self, file: FileId, ns: u64) -> bool {
        self.files.get(&file).is_some_and(|(at, why)| *why == UnnamedReason::Put && *at < ns)
    }

    /// The puts whose writers should have renewed them since this log time, and have not, oldest first.
    pub fn silent_puts(&self, claimed_ns: u64) -> impl Iterator<Item = FileId> {
        self.renewed_before(ExpiryQueue::Puts, claimed_ns).take(SILENT_PUTS_MAX)
    }

    fn renewed_before(&self, queue: ExpiryQueue, ns: u64) -> impl Iterator<Item = FileId> {
        self.by_time.range((queue, 0, FileId(0))..(queue, ns, FileId(0))).map(|((_, _, file), ())| *file)
    }

    /// Postpones the expiry of a file, if it is unnamed.
    pub fn renew(&mut self, file: FileId, now: u64) {
        if let Some((_, why)) = self.files.get(&file).copied() {
            self.put(file, now, why);
        }
    }

    pub fn put(&mut self, file: FileId, now: u64, why: UnnamedReason) {
        self.remove(file);
        self.files.insert(file, (now, why));
        self.by_time.insert((why.queue(), now, file), ());
    }

    /// Adds a file that has just lost its name, and that no client has asked to keep yet.
    pub fn put_orphan(&mut self, file: FileId, now: u64, why: UnnamedReason) {
        self.put(file, backdated_renewal_ns(now), why);
    }

    /// Whether there is a file that no client has asked to keep.
    pub fn has_unrenewed_orphans(&self, now: u64) -> bool {
        self.unrenewed_orphans(now).next().is_some()
    }

    /// The deleted files that no client has asked to keep.
    pub fn unrenewed_orphans(&self, now: u64) -> impl Iterator<Item = FileId> {
        self.renewed_before(ExpiryQueue::Deleted, backdated_renewal_ns(now) + 1)
    }

    /// Removes a file, and returns why it was kept, if it was.
    pub fn remove(&mut self, file: FileId) -> Option<UnnamedReason> {
        let (at, why) = self.files.remove(&file)?;
        self.by_time.remove(&(why.queue(), at, file));
        Some(why)
    }

    pub fn expired(&self, before: &ExpiryCutoffs) -> Option<FileId> {
        let oldest = |queue, ns| self.renewed_before(queue, ns).next();
        oldest(ExpiryQueue::Uploads, before.uploads_ns)
            .or_else(|| oldest(ExpiryQueue::Deleted, before.orphans_ns))
            .or_else(|| oldest(ExpiryQueue::Puts, before.orphans_ns.max(before.uploads_ns)))
    }

    pub fn iter(&self) -> impl Iterator<Item = (FileId, &(u64, UnnamedReason))> {
        self.files.iter().map(|(file, held)| (*file, held))
    }
}
