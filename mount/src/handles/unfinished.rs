//! The changes that go on after their programs were killed. The kernel has freed the locks of such a call, so
//! the mount keeps later calls behind it.

use common::FileId;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::Notify;

/// What must wait for a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// Calls on a file, or on the names of a directory.
    Inode(FileId),
    /// The return of any lock to the masters, since a lock can stand for other files.
    Locks,
    /// A restart, and a sync of the whole mount.
    Worker,
}

#[derive(Default)]
pub struct UnfinishedChanges {
    state: Mutex<State>,
    /// Usually false, which lets calls skip the mutex.
    has_any: AtomicBool,
    ended: Notify,
}

#[derive(Default)]
struct State {
    /// Each change, by its number, under each of its subjects.
    running: BTreeSet<(Subject, u64)>,
    next_number: u64,
}

impl State {
    fn has_before(&self, subjects: &[Subject], number: u64) -> bool {
        subjects.iter().any(|of| self.running.range((*of, 0)..(*of, number)).next().is_some())
    }
}

/// The change ends when this is dropped.
pub struct UnfinishedChange {
    all: Arc<UnfinishedChanges>,
    subjects: Vec<Subject>,
    number: u64,
}

impl Drop for UnfinishedChange {
    fn drop(&mut self) {
        let mut state = self.all.state.lock();
        self.subjects.iter().for_each(|of| _ = state.running.remove(&(*of, self.number)));
        self.all.has_any.store(!state.running.is_empty(), Ordering::Release);
        self.all.ended.notify_waiters();
    }
}

impl UnfinishedChanges {
    /// Call this before the kernel gets the reply.
    pub fn begin(self: &Arc<Self>, subjects: impl IntoIterator<Item = Subject>) -> UnfinishedChange {
        let subjects: Vec<Subject> = subjects.into_iter().chain([Subject::Worker]).collect();
        let mut state = self.state.lock();
        let number = state.next_number;
        state.next_number += 1;
        state.running.extend(subjects.iter().map(|of| (*of, number)));
        self.has_any.store(true, Ordering::Release);
        UnfinishedChange { all: self.clone(), subjects, number }
    }

    pub fn concern(&self, id: FileId) -> bool {
        self.has_any.load(Ordering::Acquire) && self.state.lock().has_before(&[Subject::Inode(id)], u64::MAX)
    }

    /// The end of the changes that are unfinished now; `None` if there are none. Later ones do not count, so the
    /// waits of killed calls for each other form no circle.
    pub fn end_of<S: IntoIterator<Item = Subject>>(
        self: &Arc<Self>,
        subjects: S,
    ) -> Option<impl Future<Output = ()> + Send + use<S>> {
        if !self.has_any.load(Ordering::Acquire) {
            return None;
        }
        let subjects: Vec<Subject> = subjects.into_iter().collect();
        let state = self.state.lock();
        let number = state.next_number;
        let all = state.has_before(&subjects, number).then(|| self.clone())?;
        Some(async move {
            loop {
                let ended = all.ended.notified();
                if !all.state.lock().has_before(&subjects, number) {
                    return;
                }
                ended.await;
            }
        })
    }

    pub async fn wait_for<const N: usize>(self: &Arc<Self>, subjects: [Subject; N]) {
        if let Some(end) = self.end_of(subjects) {
            end.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::poll;

    #[tokio::test]
    async fn a_call_waits_only_for_earlier_changes_of_its_subjects() {
        let [file, other] = [7, 8].map(|id| Subject::Inode(FileId(id)));
        let all = Arc::<UnfinishedChanges>::default();
        let earlier = all.begin([file]);
        assert!(all.end_of([other, Subject::Locks]).is_none() && all.end_of([Subject::Worker]).is_some());

        let mut end = Box::pin(all.end_of([other, file]).expect("the file has a change"));
        let later = all.begin([file]);
        assert!(poll!(&mut end).is_pending());
        drop(earlier);
        assert!(poll!(&mut end).is_ready() && all.concern(FileId(7)));
        drop(later);
        assert!(all.end_of([Subject::Worker]).is_none());
    }
}
