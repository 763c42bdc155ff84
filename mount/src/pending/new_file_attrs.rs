//! Defers the attributes that a program gives its new file before it closes it: mode, owner and times. `tar`,
//! `cp -p` and others set them by three calls, each of which would be an entry of the Raft log. The mount
//! answers these calls itself, and sends the attributes to the masters in one request while the file's data
//! is flushed. It sends them earlier if a program on this machine asks for the file or does anything else to
//! it, and after `DEFER_TIME_MAX` in any case.

use crate::kernel::attr::{apply_write_time, nanos};
use crate::kernel::{EntryName, Outcome};
use crate::pending::PendingChanges;
use client::{Attr, Changes, SetTime};
use common::FileId;
use common::wire::path::inode_path;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{Mutex as AsyncMutex, MutexGuard};
use tokio::task::JoinHandle;

/// The bits of a mode that let the group and all others read.
const READ_BY_ALL: u32 = 0o044;
/// The attributes are sent after this time, even if the file is not closed yet.
const DEFER_TIME_MAX: Duration = Duration::from_millis(10);
/// Setting identical attributes within this time of the last change is skipped, and leaves the ctime as it
/// is.
const NO_OP_WINDOW: Duration = Duration::from_millis(100);
/// Limits the files with deferred attributes. Changes of further files are sent at once.
const NEW_FILES_MAX: usize = 1024;
/// Entries of `sent_at` are kept this long, since replies to earlier requests can still arrive.
const SENT_AT_RETENTION: Duration = Duration::from_secs(2);
/// Old entries of `sent_at` are purged whenever its size is a multiple of this.
const SENT_AT_PURGE_ENTRIES: usize = 1024;

/// The deferred attributes of new files. A file stays here until it is closed, or changed other than by
/// writes.
#[derive(Default)]
pub struct DeferredAttrs {
    files: Mutex<HashMap<FileId, Arc<NewFile>>>,
    /// Number of files with unsent changes. Usually 0, which lets requests skip the lock.
    unsent_files: AtomicUsize,
    /// When the masters received each file's deferred changes. Replies to earlier requests are stale.
    sent_at: Mutex<HashMap<FileId, Instant>>,
}

struct NewFile {
    /// The thread that created the file, and the file's only name.
    creator_thread: u32,
    name: EntryName,
    has_unsent: AtomicBool,
    state: AsyncMutex<DeferredState>,
}

struct DeferredState {
    /// The attributes last sent to the kernel. The length is not used.
    attr: Attr,
    /// Changes that are not sent yet.
    changes: Option<Changes>,
    /// The request in flight with earlier changes, if any.
    send_task: Option<JoinHandle<()>>,
    has_ended: bool,
}

impl DeferredState {
    fn of(attr: Attr) -> DeferredState {
        DeferredState { attr, changes: None, send_task: None, has_ended: false }
    }

    /// Whether a call sets only attributes that the file has, shortly after its last change: `rsync` sets on
    /// each file the mode with which it created it. Only the change time would differ.
    fn changes_nothing(&self, changes: &Changes, now_ns: i64) -> bool {
        let Changes { mode, uid, gid, atime, mtime } = *changes;
        let attr = &self.attr;
        let is_at = |time, ns| time == SetTime::Keep || time == SetTime::At(ns);
        mode.is_none_or(|mode| mode & 0o7777 == attr.mode)
            && uid.is_none_or(|uid| uid == attr.uid)
            && gid.is_none_or(|gid| gid == attr.gid)
            && is_at(atime, attr.atime_ns)
            && is_at(mtime, attr.mtime_ns)
            && now_ns.saturating_sub(attr.ctime_ns) < NO_OP_WINDOW.as_nanos() as i64
    }

    fn merge(&mut self, changes: Changes, now_ns: i64) {
        let Changes { mode, uid, gid, atime, mtime } = changes;
        let attr = &mut self.attr;
        attr.mode = mode.map_or(attr.mode, |mode| mode & 0o7777);
        attr.uid = uid.unwrap_or(attr.uid);
        attr.gid = gid.unwrap_or(attr.gid);
        for (time, ns) in [(atime, &mut attr.atime_ns), (mtime, &mut attr.mtime_ns)] {
            if let SetTime::At(at) = time {
                *ns = at;
            }
        }
        attr.ctime_ns = attr.ctime_ns.max(now_ns);

        let before = self.changes.take().unwrap_or_default();
        let later = |time, before| if time == SetTime::Keep { before } else { time };
        self.changes = Some(Changes {
            mode: mode.or(before.mode),
            uid: uid.or(before.uid),
            gid: gid.or(before.gid),
            atime: later(atime, before.atime),
            mtime: later(mtime, before.mtime),
        });
    }
}

impl NewFile {
    /// Sends the unsent changes through `send`, and waits for the reply. Also returns whether there were any.
    /// If the caller is cancelled meanwhile (as by a listing's timeout), the next caller waits for the same
    /// request: a second request could undo other clients' changes.
    async fn send_changes(
        &self,
        send: impl Fn(Changes) -> JoinHandle<()>,
    ) -> (MutexGuard<'_, DeferredState>, bool) {
        let mut deferred = self.state.lock().await;
        let mut had_any = false;
        loop {
            if let Some(sending) = &mut deferred.send_task {
                // The sending task reports its own errors.
                let _ = sending.await;
                deferred.send_task = None;
                had_any = true;
            }
            match deferred.changes.take() {
                Some(changes) => deferred.send_task = Some(send(changes)),
                None => return (deferred, had_any),
            }
        }
    }
}

impl DeferredAttrs {
    /// Starts the deferral for a file that the thread `creator_thread` has created and opened. An
    /// unidentified thread (0) gets none.
    pub fn on_created(&self, attr: Attr, place: EntryName, creator_thread: u32) {
        let mut files = self.files.lock();
        if creator_thread == 0 || files.len() >= NEW_FILES_MAX {
            return;
        }
        let file = attr.file;
        let deferred = AsyncMutex::new(DeferredState::of(attr));
        files.insert(
            file,
            Arc::new(NewFile {
                creator_thread,
                name: place,
                has_unsent: AtomicBool::new(false),
                state: deferred,
            }),
        );
    }

    pub(super) fn file_named(&self, place: &EntryName) -> Option<FileId> {
        let files = self.files.lock();
        files.iter().find_map(|(file, new)| (new.name == *place).then_some(*file))
    }

    fn get(&self, file: FileId) -> Option<Arc<NewFile>> {
        self.files.lock().get(&file).cloned()
    }

    /// Whether changes of a file can be deferred.
    pub fn contains(&self, file: FileId) -> bool {
        self.get(file).is_some()
    }

    /// The attributes of a new file as last sent to the kernel. The length is not valid.
    pub async fn attr(&self, file: FileId) -> Option<Attr> {
        Some(self.get(file)?.state.lock().await.attr.clone())
    }

    /// Whether there are changes of a file that the masters have not got.
    pub fn has_unsent(&self, file: FileId) -> bool {
        self.unsent_files.load(Ordering::Acquire) > 0
            && self.get(file).is_some_and(|new| new.has_unsent.load(Ordering::Acquire))
    }

    /// Whether the reply to a request sent at `requested_at` may lack the file's deferred changes.
    pub fn is_reply_stale(&self, file: FileId, requested_at: Instant) -> bool {
        let was_sent_since = || self.sent_at.lock().get(&file).is_some_and(|sent| *sent >= requested_at);
        self.has_unsent(file) || was_sent_since()
    }

    fn record_sent(&self, file: FileId, now: Instant) {
        let mut sent_at = self.sent_at.lock();
        if sent_at.len() >= SENT_AT_PURGE_ENTRIES && sent_at.len().is_multiple_of(SENT_AT_PURGE_ENTRIES) {
            sent_at.retain(|_, at| now.duration_since(*at) < SENT_AT_RETENTION);
        }
        sent_at.insert(file, now);
    }

    fn end_deferral(&self, file: FileId, new: &NewFile, deferred: &mut DeferredState) {
        deferred.has_ended = true;
        self.files.lock().remove(&file);
        if new.has_unsent.swap(false, Ordering::AcqRel) {
            self.unsent_files.fetch_sub(1, Ordering::AcqRel);
        }
    }

    /// Ends a file's deferral unless it has unsent changes. Returns whether the deferral has ended.
    pub fn try_end_deferral(&self, file: FileId) -> bool {
        let Some(new) = self.get(file) else { return true };
        let Ok(mut deferred) = new.state.try_lock() else { return false };
        if deferred.changes.is_none() && deferred.send_task.is_none() {
            self.end_deferral(file, &new, &mut deferred);
        }
        deferred.has_ended
    }
}

impl PendingChanges {
    /// Defers a change by the thread that created the file. Returns the attributes after it; none if the
    /// change is to be sent now.
    pub async fn defer_attrs(
        self: &Arc<Self>,
        id: FileId,
        changes: Changes,
        thread: u32,
    ) -> Outcome<Option<Attr>> {
        let Some(new) = self.new_files.get(id).filter(|new| new.creator_thread == thread) else {
            return Ok(None);
        };
        // A change to the current time is not deferred, since the masters use their own clock for it.
        let is_now = [changes.atime, changes.mtime].contains(&SetTime::Now);
        let Some(file) = self.handles.get(id).filter(|_| !is_now) else { return Ok(None) };

        if changes.mtime != SetTime::Keep {
            file.forget_time().await;
        }
        let here = file.known().await?;
        let mut deferred = new.state.lock().await;
        if deferred.has_ended {
            return Ok(None);
        }

        let now_ns = nanos(SystemTime::now());
        if !deferred.changes_nothing(&changes, now_ns) {
            deferred.merge(changes, now_ns);
            if !new.has_unsent.swap(true, Ordering::AcqRel) {
                self.new_files.unsent_files.fetch_add(1, Ordering::AcqRel);
                let pending = self.clone();
                client::task::spawn(async move {
                    tokio::time::sleep(DEFER_TIME_MAX).await;
                    pending.send_deferred(id).await;
                });
            }
        }

        let mut attr = deferred.attr.clone();
        if let Some((length, written)) = here {
            attr.length = length;
            apply_write_time(&mut attr, written.map(nanos));
        }
        Ok(Some(attr))
    }

    /// Sends a new file's deferred changes, and ends the deferral. Returns whether there were changes. A
    /// failure is reported by the file's next `sync`.
    pub async fn send_deferred(&self, id: FileId) -> bool {
        let Some(new) = self.new_files.get(id) else { return false };
        let send = |changes: Changes| {
            let client = self.client.clone();
            let handles = self.handles.clone();
            let hides_data = changes.mode.is_some_and(|mode| mode & READ_BY_ALL != READ_BY_ALL);
            client::task::spawn(async move {
                match (client.change(inode_path(id), changes).await, handles.get(id)) {
                    (Err(error), Some(file)) => {
                        if hides_data {
                            // Fail the handles, or the program would write private data to a file whose mode
                            // is too permissive.
                            handles.mark_lock_lost(id, |_| true);
                        }
                        file.fails(error).await
                    }
                    (Err(error), None) => {
                        tracing::warn!(%error, file = %id, "cannot set the mode, owner or times of a file")
                    }
                    (Ok(_), _) => {}
                }
            })
        };

        let (mut deferred, had_unsent) = new.send_changes(send).await;
        if had_unsent {
            self.new_files.record_sent(id, Instant::now());
        }
        self.new_files.end_deferral(id, &new, &mut deferred);
        had_unsent
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::attr::ATTR;
    use tokio::sync::Notify;
    use tokio::time::timeout;

    #[test]
    fn later_changes_are_merged_with_earlier_ones() {
        let mut state = DeferredState::of(Attr { ctime_ns: 5, ..ATTR });
        let keep = Changes::default();
        state.merge(Changes { mtime: SetTime::At(3), ..keep }, 4);
        assert_eq!((state.attr.mtime_ns, state.attr.atime_ns, state.attr.ctime_ns), (3, 0, 5));
        state.merge(Changes { uid: Some(7), mode: Some(0o100644), ..keep }, 6);
        state.merge(Changes { mode: Some(0o600), atime: SetTime::At(9), ..keep }, 7);
        assert_eq!((state.attr.mode, state.attr.uid, state.attr.gid, state.attr.ctime_ns), (0o600, 7, 0, 7));
        let Changes { mode, uid, gid, atime, mtime } = state.changes.unwrap();
        assert_eq!((mode, uid, gid), (Some(0o600), Some(7), None));
        assert_eq!((atime, mtime), (SetTime::At(9), SetTime::At(3)));
    }

    #[tokio::test]
    async fn changes_are_sent_once_even_if_nobody_waits_for_the_answer() {
        let attrs = DeferredAttrs::default();
        let keep = Changes::default();
        attrs.on_created(ATTR, EntryName { directory: FileId(1), name: b"a".to_vec() }, 3);
        let new = attrs.get(ATTR.file).unwrap();
        new.state.lock().await.merge(Changes { mode: Some(0o600), ..keep }, 6);

        let sent = Mutex::new(vec![]);
        let answer = Arc::new(Notify::new());
        let send = |changes: Changes| {
            sent.lock().push(changes.mode);
            let answer = answer.clone();
            tokio::spawn(async move { answer.notified().await })
        };

        let gives_up = timeout(Duration::ZERO, new.send_changes(send)).await.is_err();
        assert!(gives_up && !attrs.try_end_deferral(ATTR.file), "a close has to wait for the masters");
        answer.notify_one();
        assert!(new.send_changes(send).await.1);
        assert!(!new.send_changes(send).await.1, "the masters have got it");
        assert_eq!(*sent.lock(), [Some(0o600)]);
    }

    #[test]
    fn changes_that_change_nothing_are_not_sent() {
        let state = DeferredState::of(Attr { mode: 0o600, ctime_ns: 5, ..ATTR });
        let mode = |mode| Changes { mode: Some(mode), ..Changes::default() };
        assert!(state.changes_nothing(&mode(0o100600), 6) && !state.changes_nothing(&mode(0o640), 6));
        assert!(
            !state.changes_nothing(&mode(0o600), 5 + NO_OP_WINDOW.as_nanos() as i64),
            "the change time must be updated"
        );
        assert!(!state.changes_nothing(&Changes { mtime: SetTime::At(1), ..mode(0o600) }, 6));
        assert!(!state.changes_nothing(&Changes { uid: Some(1), ..mode(0o600) }, 6));
    }

    #[test]
    fn answers_from_before_the_changes_were_sent_are_outdated() {
        let attrs = DeferredAttrs::default();
        let requested_at = Instant::now();
        let sent = requested_at + NO_OP_WINDOW;
        attrs.record_sent(FileId(7), sent);
        assert!(
            attrs.is_reply_stale(FileId(7), requested_at) && !attrs.is_reply_stale(FileId(8), requested_at)
        );
        assert!(!attrs.is_reply_stale(FileId(7), sent + NO_OP_WINDOW));
        (0..3 * SENT_AT_PURGE_ENTRIES as u64)
            .for_each(|n| attrs.record_sent(FileId(100 + n), sent + SENT_AT_RETENTION));
        assert!(
            !attrs.is_reply_stale(FileId(7), requested_at) && attrs.is_reply_stale(FileId(100), requested_at)
        );
    }

    #[test]
    fn a_file_without_changes_ends_its_deferral_when_it_is_closed() {
        let attrs = DeferredAttrs::default();
        let file = ATTR.file;
        let place = |name: &str| EntryName { directory: FileId(1), name: name.into() };
        attrs.on_created(ATTR, place("a"), 0);
        assert!(attrs.get(file).is_none(), "the thread is not known");

        attrs.on_created(ATTR, place("a"), 3);
        assert_eq!((attrs.file_named(&place("a")), attrs.file_named(&place("b"))), (Some(file), None));
        let new = attrs.get(file).unwrap();
        assert!(!attrs.has_unsent(file) && attrs.try_end_deferral(file) && attrs.get(file).is_none());
        assert!(new.state.try_lock().unwrap().has_ended, "a change that waits for the lock must see this");

        let more = (0..2 * NEW_FILES_MAX as u64).map(|n| Attr { file: FileId(n), ..ATTR });
        more.for_each(|attr| attrs.on_created(attr, place("a"), 3));
        assert_eq!(attrs.files.lock().len(), NEW_FILES_MAX);
    }
}
