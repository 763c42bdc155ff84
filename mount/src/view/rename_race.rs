//! Detects a rename that races with the same rename on another machine.
//!
//! Suppose both machines claim a job by renaming `new/1` to `run/1`. If the remote rename falls between this
//! kernel's two lookups, both names lead to the same inode. rename(2) then succeeds without a request, and
//! both programs believe that they own the job.
//!
//! So when a renaming thread reaches one file by two names, the mount invalidates the first name. If the
//! rename's directory lock blocks the invalidation, the lookup fails with `ESTALE`, and the kernel restarts
//! the system call, but only once. So the former name has to be forgotten by then.
//!
//! It must not be forgotten earlier: if the lookup has revalidated a cached name, the kernel repeats only that
//! lookup, which has to fail again. Three events prove that the attempt is over: the thread looks up something
//! else, it asks for attributes, or the invalidation gets the lock.

use crate::kernel::{CallingProcess, EntryName, Errno, Outcome};
use crate::view::KernelView;
use client::{Attr, FileKind};
use common::FileId;
use common::wire::cache::CACHE_ANSWER_MS;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The tables are cleared when they reach this many files or threads.
const RECENT_NAMES_MAX: usize = 65_536;
/// Timeout for invalidating a name, which blocks on system calls that use the directory.
const INVALIDATION_TIMEOUT: Duration = Duration::from_millis(20);
/// During a lookup this slow, a name that the kernel resolved from its cache may have become stale.
const SLOW_LOOKUP_AFTER: Duration = Duration::from_millis(CACHE_ANSWER_MS);

#[derive(Clone, Debug, PartialEq, Eq)]
struct ResolvedName {
    file: FileId,
    name: EntryName,
    /// Each change of a file's names also changes this time.
    ctime_ns: i64,
}

impl ResolvedName {
    fn new(attr: &Attr, name: EntryName) -> ResolvedName {
        ResolvedName { file: attr.file, name, ctime_ns: attr.ctime_ns }
    }
}

/// A thread's last lookup. The kernel repeats a lookup if a revalidation has failed or has found another file.
struct LastLookup {
    place: EntryName,
    found: Option<ResolvedName>,
    /// What the thread found before it began to look up `place`.
    found_before: Option<ResolvedName>,
    /// The former name for which the lookup got `ESTALE`.
    refused_for: Option<ResolvedName>,
}

impl LastLookup {
    /// The possible sources of a rename whose target is `place`.
    fn sources(&self, place: &EntryName) -> [Option<&ResolvedName>; 2] {
        if self.place == *place {
            [self.found_before.as_ref(), self.refused_for.as_ref()]
        } else {
            [self.found.as_ref(), None]
        }
    }

    fn forget(&mut self, is_outdated: impl Fn(&ResolvedName) -> bool) {
        for name in [&mut self.found, &mut self.found_before, &mut self.refused_for] {
            name.take_if(|name| is_outdated(name));
        }
    }
}

#[derive(Default)]
struct NameTables {
    /// The last name of each file.
    by_file: HashMap<FileId, ResolvedName>,
    by_thread: HashMap<u32, LastLookup>,
}

impl NameTables {
    fn make_room(&mut self) {
        if self.by_file.len().max(self.by_thread.len()) >= RECENT_NAMES_MAX {
            *self = NameTables::default();
        }
    }

    /// Records a lookup that has found nothing so far.
    fn add_lookup(&mut self, thread: u32, place: &EntryName) -> &mut LastLookup {
        let new =
            |found_before| LastLookup { place: place.clone(), found: None, found_before, refused_for: None };
        let last = self.by_thread.entry(thread).or_insert_with(|| new(None));
        let found = last.found.take();
        if last.place != *place {
            *last = new(found);
        }
        last
    }
}

/// The name last sent to the kernel, for each file and each thread.
#[derive(Default)]
pub struct RecentNames(Mutex<NameTables>);

impl RecentNames {
    fn with_tables<T>(&self, f: impl FnOnce(&mut NameTables) -> T) -> T {
        f(&mut self.0.lock())
    }

    /// Records a name that is sent to the kernel. `thread` is set if it answers a lookup.
    pub fn record(&self, attr: &Attr, place: EntryName, thread: Option<u32>) {
        let resolved = ResolvedName::new(attr, place);
        self.with_tables(|state| {
            state.make_room();
            if let Some(thread) = thread {
                let last = state.add_lookup(thread, &resolved.name);
                last.forget(|name| name.file == attr.file);
                last.found = Some(resolved.clone());
            }
            state.by_file.insert(attr.file, resolved);
        });
    }

    /// Records that a thread's lookup of `place` gets `ESTALE`, because it may hold the file by its `former` name.
    fn on_refused_lookup(&self, attr: &Attr, place: EntryName, thread: u32, former: ResolvedName) {
        // The threads of other PID namespaces share the number 0, so their requests prove nothing.
        if thread != 0 {
            self.record(attr, place.clone(), None);
            self.with_tables(|state| state.add_lookup(thread, &place).refused_for = Some(former));
        }
    }

    pub fn on_getattr(&self, thread: u32) {
        self.with_tables(|state| {
            if state.by_thread.get(&thread).is_some_and(|last| last.refused_for.is_some()) {
                state.by_thread.remove(&thread);
            }
        });
    }

    /// Forgets a name that the kernel has dropped under its directory's lock, so that no rename holds it.
    fn on_invalidated(&self, former: &ResolvedName, thread: u32, now: ResolvedName) {
        self.with_tables(|state| {
            state.by_thread.entry(thread).and_modify(|last| last.forget(|name| name == former));
            if let Some(last) = state.by_file.get_mut(&former.file).filter(|last| *last == former) {
                *last = now;
            }
        });
    }

    pub fn on_failed_lookup(&self, place: &EntryName, thread: u32) {
        self.with_tables(|state| {
            state.make_room();
            state.add_lookup(thread, place);
        });
    }

    pub fn last_name(&self, file: FileId) -> Option<EntryName> {
        self.with_tables(|state| state.by_file.get(&file).map(|resolved| resolved.name.clone()))
    }

    /// Whether the kernel may have newer attributes of this file than `attr`.
    pub fn has_newer_attr(&self, attr: &Attr) -> bool {
        // Writes to an unsealed chunk do not update the ctime.
        let is_newer = |resolved: &ResolvedName| attr.open.is_some() || resolved.ctime_ns > attr.ctime_ns;
        self.with_tables(|state| state.by_file.get(&attr.file).is_some_and(is_newer))
    }

    /// Whether this lookup may race with a remote rename, and so needs `KernelView::check_rename_race`.
    pub fn may_race_with_rename(&self, attr: &Attr, place: &EntryName, thread: u32) -> bool {
        thread == 0 || self.stale_name(attr, place, thread, Duration::ZERO).is_some()
    }

    /// The former name of a file that is now at `place`, if the thread may just have resolved that former
    /// name.
    fn stale_name(
        &self,
        attr: &Attr,
        place: &EntryName,
        thread: u32,
        took: Duration,
    ) -> Option<ResolvedName> {
        let has_one = attr.kind == FileKind::Directory || attr.links <= 1;
        let is_old = |resolved: &&ResolvedName| {
            resolved.file == attr.file
                && resolved.name != *place
                && (has_one || resolved.ctime_ns != attr.ctime_ns)
        };
        self.with_tables(|state| {
            let sources = state.by_thread.get(&thread).map(|last| last.sources(place)).unwrap_or_default();
            let by_thread = sources.into_iter().flatten().find(is_old);
            let by_any = state
                .by_file
                .get(&attr.file)
                .filter(|_| took > SLOW_LOOKUP_AFTER || thread == 0)
                .filter(is_old);
            by_thread.or(by_any).cloned()
        })
    }
}

impl KernelView {
    /// Records the result of a lookup that started at `began`. If the thread is renaming, first invalidates
    /// the file's former name, or fails with `ESTALE`.
    pub async fn check_rename_race(
        self: &Arc<Self>,
        place: EntryName,
        attr: &Attr,
        thread: u32,
        began: Instant,
    ) -> Outcome<()> {
        if let Some(former) = self.recent_names.stale_name(attr, &place, thread, began.elapsed()) {
            let renames = client::task::spawn_blocking(move || CallingProcess(thread).is_renaming()).await;
            if renames.ok().flatten() != Some(false) {
                let view = self.clone();
                let old = former.clone();
                let new = ResolvedName::new(attr, place.clone());
                let dropped = tokio::spawn(async move {
                    view.invalidate_name(old.name.directory, old.name.name.clone()).await;
                    view.recent_names.on_invalidated(&old, thread, new);
                });
                if tokio::time::timeout(INVALIDATION_TIMEOUT, dropped).await.is_err() {
                    // Then a restart asks for these attributes, also if its path has no directory to look up.
                    self.invalidate_open_attr(place.directory);
                    self.recent_names.on_refused_lookup(attr, place, thread, former);
                    return Err(Errno::ESTALE);
                }
            }
        }
        self.recent_names.record(attr, place, Some(thread));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::attr::ATTR;

    fn entry_name(name: &str) -> EntryName {
        EntryName { directory: FileId(1), name: name.into() }
    }

    #[test]
    fn a_name_is_outdated_if_the_thread_reaches_the_file_by_another_one() {
        let names = RecentNames::default();
        let soon = Duration::ZERO;
        let stale_name = |attr: &Attr, thread, took| {
            names.stale_name(attr, &entry_name("run"), thread, took).map(|former| former.name)
        };
        assert_eq!(stale_name(&ATTR, 1, soon), None, "it was told no name");

        names.record(&ATTR, entry_name("new"), Some(1));
        let new = Some(entry_name("new"));
        assert_eq!((stale_name(&ATTR, 1, soon), stale_name(&ATTR, 2, soon)), (new.clone(), None));
        assert_eq!(
            (stale_name(&ATTR, 2, 2 * SLOW_LOOKUP_AFTER), stale_name(&ATTR, 0, soon)),
            (new.clone(), new.clone())
        );

        let two = Attr { links: 2, ..ATTR };
        assert_eq!(stale_name(&two, 1, soon), None, "both lead there");
        assert_eq!(stale_name(&Attr { ctime_ns: ATTR.ctime_ns + 1, ..two }, 1, soon), new);
        names.on_failed_lookup(&entry_name("other"), 1);
        assert_eq!((stale_name(&ATTR, 1, soon), names.last_name(ATTR.file)), (None, Some(entry_name("new"))));
    }

    #[test]
    fn a_refused_lookup_fails_again_until_the_system_call_is_restarted() {
        let names = RecentNames::default();
        let slow = 2 * SLOW_LOOKUP_AFTER;
        let stale_name = |took| names.stale_name(&ATTR, &entry_name("run"), 1, took);
        names.record(&ATTR, entry_name("new"), None);
        names.on_refused_lookup(&ATTR, entry_name("run"), 1, stale_name(slow).unwrap());
        assert!(stale_name(Duration::ZERO).is_some(), "the kernel may repeat only this lookup");

        names.on_getattr(1);
        assert_eq!(stale_name(slow), None);

        names.record(&ATTR, entry_name("new"), Some(1));
        names.on_getattr(1);
        assert!(stale_name(Duration::ZERO).is_some(), "an NFS server asks between the two lookups");
    }

    #[test]
    fn the_source_is_remembered_whatever_the_revalidation_of_the_target_finds() {
        let names = RecentNames::default();
        let other = Attr { file: FileId(ATTR.file.0 + 1), ..ATTR };
        let stale_name =
            || names.stale_name(&ATTR, &entry_name("run"), 1, Duration::ZERO).map(|former| former.name);
        names.record(&ATTR, entry_name("new"), Some(1));

        names.on_failed_lookup(&entry_name("run"), 1);
        assert_eq!(stale_name(), Some(entry_name("new")));
        names.record(&other, entry_name("run"), Some(1));
        assert_eq!(stale_name(), Some(entry_name("new")));
        names.on_refused_lookup(&other, entry_name("run"), 1, ResolvedName::new(&other, entry_name("third")));
        assert_eq!(stale_name(), Some(entry_name("new")));

        names.record(&ATTR, entry_name("run"), Some(1));
        assert_eq!(stale_name(), None);
    }

    #[test]
    fn only_the_invalidation_ends_the_refusal_of_an_unknown_thread() {
        let names = RecentNames::default();
        let stale_name = || names.stale_name(&ATTR, &entry_name("run"), 0, Duration::ZERO);
        names.record(&ATTR, entry_name("new"), Some(0));
        let former = stale_name().unwrap();
        names.on_refused_lookup(&ATTR, entry_name("run"), 0, former.clone());
        names.on_getattr(0);
        names.on_failed_lookup(&entry_name("other"), 0);
        assert_eq!(stale_name().as_ref(), Some(&former));

        names.on_invalidated(&former, 0, ResolvedName::new(&ATTR, entry_name("run")));
        assert_eq!(stale_name(), None);
    }

    #[test]
    fn there_is_a_bound() {
        let names = RecentNames::default();
        for n in 0..=RECENT_NAMES_MAX as u32 {
            names.record(&Attr { file: FileId(n.into()), ..ATTR }, entry_name("a"), Some(n));
        }
        names
            .with_tables(|state| assert!(state.by_file.len().max(state.by_thread.len()) <= RECENT_NAMES_MAX));
    }
}
