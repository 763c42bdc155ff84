//! Runs the operation for a FUSE request, and replies to the kernel with its result.

use crate::fuse::admission::RequestTicket;
use crate::kernel::callers::CallerKind;
use crate::kernel::{CallingProcess, EntryName, Errno, Outcome};
use crate::locks::ticket::Ticket;
use crate::operations::export::ExportedInode;
use crate::operations::names::NewInode;
use crate::operations::writes::RangeChange;
use crate::operations::{Mount, export};
use crate::view::KernelView;
use crate::view::replies::EntryRequest;
use client::{Owner, Unsaved, begin, with_ticket};
use common::FileId;
use fuser::{
    FileHandle, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty,
    ReplyEntry, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr,
};
use futures::FutureExt;
use std::sync::Arc;
use tokio::runtime::Handle;

pub trait Reply: Send + 'static {
    fn fail(self, errno: Errno);
}

macro_rules! replies {
    ($($reply:ident)*) => {
        $(impl Reply for $reply { fn fail(self, errno: Errno) { self.error(errno.into()) } })*
    };
}

replies!(ReplyAttr ReplyCreate ReplyData ReplyDirectory ReplyDirectoryPlus ReplyEmpty ReplyEntry ReplyLock ReplyLseek);
replies!(ReplyOpen ReplyStatfs ReplyWrite ReplyXattr);

/// A request of the kernel that is not answered yet.
pub struct FuseCall<'a> {
    pub mount: &'a Arc<Mount>,
    pub runtime: &'a Handle,
    pub ticket: RequestTicket,
    pub caller: CallingProcess,
    pub caller_kind: CallerKind,
    pub exported_inodes: Vec<ExportedInode>,
    pub lock_ticket: Ticket,
}

impl FuseCall<'_> {
    pub fn is_from_nfs(&self) -> bool {
        self.caller_kind == CallerKind::NfsServer
    }

    /// Names an inode of the request. An NFS server may have found it by a stale handle, so `run` checks that.
    pub fn on(mut self, id: FileId) -> Self {
        self.exported_inodes.extend(self.is_from_nfs().then_some(ExportedInode { id, accepts_open: false }));
        self
    }

    /// Like `on`, for a request that must keep working for an open file.
    pub fn on_possibly_open(mut self, id: FileId) -> Self {
        self.exported_inodes.extend(self.is_from_nfs().then_some(ExportedInode { id, accepts_open: true }));
        self
    }

    /// Binds the call to the locks of `file`. If it `removes` data or a name, it is also bound to all locks of
    /// its process, unless that holds them for many clients.
    pub fn under_locks(mut self, file: Option<FileId>, removes: bool) -> Self {
        let thread = (removes && !self.is_from_nfs()).then_some(self.caller);
        self.lock_ticket = self.mount.locks().ticket(file, thread);
        self
    }

    pub fn range_change(&self, keeps_set_ids: bool) -> RangeChange {
        // See `synced_for_nfs`.
        let unsaved = if self.is_from_nfs() { Unsaved::Time } else { Unsaved::Data };
        RangeChange { caller: self.caller, ticket: self.lock_ticket.clone(), keeps_set_ids, unsaved }
    }

    /// Answers on the runtime, so that waits do not block the thread that takes requests.
    pub fn spawn<F: Future<Output = ()> + Send + 'static>(
        self,
        answer: impl FnOnce(Arc<Mount>) -> F + Send + 'static,
    ) {
        let mount = self.mount.clone();
        let ticket = self.ticket;
        begin(self.runtime, async move {
            answer(mount).await;
            drop(ticket);
        });
    }

    /// Wraps an operation so that it ends with `EINTR` as soon as the program is killed.
    pub fn run<
        T: Send + 'static,
        F: Future<Output = Outcome<T>> + Send + 'static,
        O: FnOnce(Arc<Mount>) -> F,
    >(
        &self,
        operation: O,
    ) -> impl Future<Output = Outcome<T>> + Send + use<T, F, O> {
        let operation = self.checked(operation(self.mount.clone()));
        self.caller.run_killable(with_ticket(self.lock_ticket.clone(), operation), drop)
    }

    /// Delays an operation until the inodes of `on` and `on_possibly_open` are checked.
    pub fn checked<T, F: Future<Output = Outcome<T>> + Send>(
        &self,
        operation: F,
    ) -> impl Future<Output = Outcome<T>> + Send + use<T, F> {
        if self.exported_inodes.is_empty() {
            return operation.left_future();
        }
        let mount = self.mount.clone();
        let inodes = self.exported_inodes.clone();
        let checked = async move {
            for inode in inodes {
                export::prepare_use(&mount, inode).await?;
            }
            operation.await
        };
        Box::pin(checked).right_future()
    }

    /// Makes an NFS server's change of data durable before the reply, like its writes.
    pub fn synced_for_nfs<T: Send, F: Future<Output = Outcome<T>> + Send>(
        &self,
        id: FileId,
        handle: FileHandle,
        change: F,
    ) -> impl Future<Output = Outcome<T>> + Send + use<T, F> {
        let mount = self.is_from_nfs().then(|| self.mount.clone());
        async move {
            let done = change.await?;
            if let Some(mount) = mount {
                mount.fsync(id, handle).await?;
            }
            Ok(done)
        }
    }

    /// Awaits `outcome`, then replies with its error, or passes its value to the callback `answer`.
    pub fn answer<R: Reply, T>(
        self,
        reply: R,
        outcome: impl Future<Output = Outcome<T>> + Send + 'static,
        answer: impl FnOnce(R, &Arc<KernelView>, T) + Send + 'static,
    ) {
        self.spawn(async move |mount| match outcome.await {
            Ok(value) => answer(reply, mount.view(), value),
            Err(e) => reply.fail(e),
        });
    }

    pub fn run_and_reply<F: Future<Output = Outcome<()>> + Send + 'static>(
        self,
        reply: ReplyEmpty,
        operation: impl FnOnce(Arc<Mount>) -> F + 'static,
    ) {
        let done = self.run(operation);
        self.answer(reply, done, |reply, _, ()| reply.ok());
    }

    pub fn make_inode(
        self,
        reply: ReplyEntry,
        place: EntryName,
        new: NewInode,
        mode: u32,
        owner: fuser::Owner,
    ) {
        let request = EntryRequest::new(place.clone(), self.caller);
        let owner = Owner { uid: owner.uid, gid: owner.gid };
        let call = self.on(place.0);
        let made = call.run(async move |mount| mount.names().make_inode(&place, new, mode, owner).await);
        call.answer(reply, made, move |reply, view, attr| view.reply_new_inode(reply, &request, attr));
    }
}
