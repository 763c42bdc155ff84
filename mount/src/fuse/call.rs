//! Admits a FUSE request, runs its operation, and replies to the kernel with its result.

use crate::fuse::admission::{ReplayPolicy, RequestTicket};
use crate::fuse::metrics::{Op, RequestTimer};
use crate::fuse::{Dispatcher, nfs};
use crate::handles::new_handle;
use crate::kernel::callers::CallerKind;
use crate::kernel::connection::request_id;
use crate::kernel::{CallingProcess, EntryName, Errno, Outcome};
use crate::operations::Mount;
use crate::operations::calls::{Call, Effect};
use crate::operations::export::ExportedInode;
use crate::operations::names::NewInode;
use crate::view::KernelView;
use crate::view::replies::EntryRequest;
use client::{Owner, begin, for_user};
use common::FileId;
use fuser::{
    ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData, ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty,
    ReplyEntry, ReplyLock, ReplyLseek, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr, Request,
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
replies!(ReplyCopyFileRange ReplyOpen ReplyStatfs ReplyWrite ReplyXattr);

/// A request of the kernel that is not answered yet.
pub struct FuseCall<'a> {
    pub mount: &'a Arc<Mount>,
    pub runtime: &'a Handle,
    pub ticket: RequestTicket,
    pub caller: CallingProcess,
    /// The users of a mount take turns at the stores.
    pub user: u64,
    pub caller_kind: CallerKind,
    pub exported_inodes: Vec<ExportedInode>,
    pub work: Call,
}

/// How a request is treated if its worker dies before the reply. `write` overrides this for appends, which
/// are never repeated.
fn replay_policy(op: Op) -> ReplayPolicy {
    use Op::*;
    match op {
        Setattr | Mknod | Mkdir | Unlink | Rmdir | Symlink | Rename | Link | Create | Setxattr
        | Removexattr | Fallocate | CopyFileRange => ReplayPolicy::Never,
        Getlk | Setlk => ReplayPolicy::SafeUndrained,
        Release | Releasedir => ReplayPolicy::Always,
        Lookup | Getattr | Readlink | Open | Read | Write | Flush | Fsync | Opendir | Readdir
        | Readdirplus | Statfs | Getxattr | Listxattr | Lseek => ReplayPolicy::Safe,
    }
}

fn effect_of(op: Op) -> Effect {
    let changes = matches!(op, Op::Write) || replay_policy(op) == ReplayPolicy::Never;
    if changes { Effect::Change } else { Effect::Nothing }
}

impl Dispatcher {
    /// Admits a request and starts its timer. Returns `None` if it was refused.
    pub(super) fn admit<R: Reply>(&self, req: &Request, op: Op, reply: R) -> Option<(FuseCall<'_>, R)> {
        self.admit_as(req, op, replay_policy(op), CallingProcess(req.pid()), reply)
    }

    pub(super) fn admit_as<R: Reply>(
        &self,
        req: &Request,
        op: Op,
        repeat: ReplayPolicy,
        caller: CallingProcess,
        reply: R,
    ) -> Option<(FuseCall<'_>, R)> {
        if Handle::try_current().is_err() {
            // Enter the runtime for the rest of this FUSE thread's life, since a reply may spawn tasks.
            std::mem::forget(self.runtime.enter());
        }
        if !matches!(op, Op::Getattr | Op::Releasedir) {
            self.view.getattr_cache().take(req.pid(), None);
        }

        let (id, is_resent) = request_id(req);
        let admitted = self.admission.admit(id, is_resent, repeat, RequestTimer::begin(&self.metrics, op));
        if is_resent && matches!(op, Op::Open | Op::Create) {
            (0..=libc::O_ACCMODE).for_each(|mode| self.mount.close_unsent_handle(new_handle(id, mode)));
        }
        let Ok(mut ticket) = admitted else {
            reply.fail(Errno::EIO);
            return None;
        };

        if matches!(effect_of(op), Effect::Change) && !ticket.begin_change() {
            reply.fail(Errno::EIO);
            return None;
        }

        let caller_kind = self.callers.kind_of(caller);
        if nfs::must_refuse(&self.settings, caller_kind, op) {
            reply.fail(Errno::EACCES);
            return None;
        }

        Some((
            FuseCall {
                mount: &self.mount,
                runtime: &self.runtime,
                ticket,
                caller,
                user: req.uid().unwrap_or(u32::MAX).into(),
                caller_kind,
                exported_inodes: vec![],
                work: Call::new(caller, effect_of(op)),
            },
            reply,
        ))
    }
}

impl FuseCall<'_> {
    /// Names an open file of the request. The call waits for what killed programs have begun there.
    pub fn on_open(mut self, id: FileId) -> Self {
        self.work.add_inode(id);
        self
    }

    /// Binds the call to the locks of `file`. If it `removes` data or a name, it is also bound to all locks of
    /// its process, unless that holds them for many clients.
    pub fn under_locks(mut self, file: Option<FileId>, removes: bool) -> Self {
        let thread = (removes && !self.is_from_nfs()).then_some(self.caller);
        self.work.locks = self.mount.locks().ticket(file, thread);
        self.work.is_under_all_locks = thread.is_some() && self.work.locks.is_some();
        self
    }

    /// Names the entry that the call removes or replaces.
    pub fn unlinking(mut self, place: &EntryName) -> Self {
        self.work.unlinked = self.mount.view().inodes().inode_named(place);
        self
    }

    /// Answers on the runtime, so that waits do not block the thread that takes requests.
    pub fn spawn<F: Future<Output = ()> + Send + 'static>(
        self,
        answer: impl FnOnce(Arc<Mount>) -> F + Send + 'static,
    ) {
        let mount = self.mount.clone();
        let ticket = self.ticket;
        let user = self.user;
        begin(self.runtime, async move {
            for_user(user, answer(mount)).await;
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
        self.mount.calls().run(self.work.clone(), operation, drop)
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
        let call = self.on(place.directory);
        let made = call.run(async move |mount| mount.names().make_inode(&place, new, mode, owner).await);
        call.answer(reply, made, move |reply, view, attr| view.reply_new_inode(reply, &request, attr));
    }
}
