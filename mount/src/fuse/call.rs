//! Runs the operation for a FUSE request, and replies to the kernel with its result.

use crate::fuse::admission::RequestTicket;
use crate::kernel::{CallingProcess, EntryName, Errno, Outcome};
use crate::operations::Mount;
use crate::operations::names::NewInode;
use crate::view::KernelView;
use crate::view::replies::EntryRequest;
use client::{Owner, begin};
use fuser::{
    ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyLock,
    ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr,
};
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
}

impl FuseCall<'_> {
    /// Answers on the runtime, so that waits do not block the thread that takes requests.
    pub fn spawn<F: Future<Output = ()> + Send + 'static>(
        self,
        answer: impl FnOnce(Arc<Mount>) -> F + Send + 'static,
    ) {
        let (mount, ticket) = (self.mount.clone(), self.ticket);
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
        self.caller.run_killable(operation(self.mount.clone()), drop)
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
        let made = self.run(async move |mount| mount.make_inode(&place, new, mode, owner).await);
        self.answer(reply, made, move |reply, view, attr| view.reply_new_inode(reply, &request, attr));
    }
}
