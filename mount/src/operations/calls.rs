//! `Calls` runs the call of a program, which may be killed at any moment. Each change has a point of no
//! return. Before it, a kill leaves no effect. After it, the change belongs to the mount, and later calls on its
//! inodes wait.

use crate::handles::unfinished::{Subject, UnfinishedChanges};
use crate::kernel::{CallingProcess, Outcome};
use crate::locks::Locks;
use crate::locks::ticket::Ticket;
use crate::operations::Mount;
use crate::view::KernelView;
use client::{CallTicket, KillNotice, check_ticket};
use common::FileId;
use futures::future::{BoxFuture, FutureExt, OptionFuture, join_all};
use std::sync::Arc;

/// What a call does to its inodes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    Nothing,
    /// The point of no return comes when the change is sent or queued.
    Change,
    /// The page cache has the data already, so the call is past that point.
    BegunChange,
}

#[derive(Clone)]
pub struct Call {
    pub caller: CallingProcess,
    pub effect: Effect,
    pub locks: Ticket,
    /// Whether the call relies on all locks of its process, and not only on those of its file.
    pub is_under_all_locks: bool,
    /// The inode that loses a name. The call does not wait for its changes.
    pub unlinked: Option<FileId>,
    /// A directory stands for all its names.
    inodes: [Option<FileId>; 2],
}

impl Call {
    pub fn new(caller: CallingProcess, effect: Effect) -> Call {
        Call { caller, effect, locks: None, is_under_all_locks: false, unlinked: None, inodes: [None; 2] }
    }

    /// Names one of the call's inodes, of which there are at most two.
    pub fn add_inode(&mut self, id: FileId) {
        self.inodes = [Some(id), self.inodes[0]];
    }

    fn inodes(&self) -> impl Iterator<Item = FileId> + use<> {
        self.inodes.into_iter().flatten()
    }
}

pub struct Calls<'a> {
    view: &'a Arc<KernelView>,
    unfinished: &'a Arc<UnfinishedChanges>,
    locks: &'a Arc<Locks>,
}

impl Mount {
    pub fn calls(&self) -> Calls<'_> {
        Calls { view: &self.view, unfinished: self.handles.unfinished(), locks: &self.locks }
    }
}

impl Calls<'_> {
    /// Whether a killed program's change of this inode is under way, or its locks are suspended. Calls on it must
    /// then go through `run`, even if the mount could answer them at once. Check a call's handle afterwards.
    pub fn must_wait(&self, id: FileId) -> bool {
        self.unfinished.concern(id) || self.locks.suspension_of([id].into_iter()).is_some()
    }

    /// Call this first when a writer closes a file. If it was killed before the mount took its last write from
    /// the queue, the kernel has dropped that request, but keeps its bytes in the page cache.
    pub fn on_writer_closing(&self, id: FileId, caller: CallingProcess) {
        if self.view.has_pages_from(id, 0) && caller.dies_by_signal() {
            let mut write = Call::new(caller, Effect::BegunChange);
            write.add_inode(id);
            adopt(self.view.clone(), self.unfinished, &write, Box::pin(async {}));
        }
    }

    /// Runs an operation when nothing makes its inodes wait any more. If the program is killed, this returns
    /// `EINTR` at once, and `cleanup` gets the result.
    pub fn run<T: Send + 'static, F, C>(
        &self,
        call: Call,
        operation: F,
        cleanup: C,
    ) -> impl Future<Output = Outcome<T>> + Send + use<T, F, C>
    where
        F: Future<Output = Outcome<T>> + Send + 'static,
        C: FnOnce(T) + Send + 'static,
    {
        let earlier = self.unfinished.end_of(call.inodes().map(Subject::Inode));
        let suspension = self.locks.suspension_of(call.inodes());
        let operation = if earlier.is_none() && suspension.is_none() {
            operation.left_future()
        } else {
            Box::pin(async move {
                OptionFuture::from(earlier).await;
                OptionFuture::from(suspension).await.transpose()?;
                check_ticket().await?;
                operation.await
            })
            .right_future()
        };

        let kill = Arc::<KillNotice>::default();
        let stopped_by = (call.effect == Effect::Change).then(|| kill.clone());
        let operation = CallTicket { locks: call.locks.clone(), kill: stopped_by }.scope(operation);
        let view = self.view.clone();
        let unfinished = self.unfinished.clone();
        call.caller.run_until_killed(kill, operation, move |rest| {
            adopt(view, &unfinished, &call, Box::pin(rest.map(|done| _ = done.map(cleanup))))
        })
    }
}

/// Finishes the call of a killed program.
fn adopt(view: Arc<KernelView>, all: &Arc<UnfinishedChanges>, call: &Call, rest: BoxFuture<'static, ()>) {
    if call.effect == Effect::Nothing {
        return drop(client::task::spawn(rest));
    }
    let locks = call.is_under_all_locks.then_some(Subject::Locks);
    let changed = call.inodes().chain(call.unlinked).map(Subject::Inode);
    let unfinished = all.begin(changed.chain(locks));
    let inodes = call.inodes();
    client::task::spawn(async move {
        rest.await;
        // The kernel has not learned the outcome.
        join_all(inodes.map(|id| view.invalidate_after_kill(id))).await;
        drop(unfinished);
    });
}
