//! Runs the operation for a request, and hands its result to what answers the kernel.

use crate::fuse::metrics::Timing;
use crate::kernel::EntryName;
use crate::kernel::errno::{Errno, Outcome};
use crate::kernel::process::CallingProcess;
use crate::operations::Mount;
use crate::operations::names::NewInode;
use crate::view::KernelView;
use client::{Owner, begin};
use fuser::{ReplyEmpty, ReplyEntry, ReplyXattr};
use std::sync::Arc;
use std::time::Instant;
use tokio::runtime::Handle;

/// A request of the kernel that is not answered yet.
pub struct Call<'a> {
    pub mount: &'a Arc<Mount>,
    pub runtime: &'a Handle,
    pub timing: Timing,
    pub caller: CallingProcess,
}

impl Call<'_> {
    /// Answers on the runtime, so that waits do not block the thread that takes requests.
    pub fn spawn<F: Future<Output = ()> + Send + 'static>(
        self,
        answer: impl FnOnce(Arc<Mount>) -> F + Send + 'static,
    ) {
        let (mount, timing) = (self.mount.clone(), self.timing);
        begin(self.runtime, async move {
            answer(mount).await;
            drop(timing);
        });
    }

    /// Answers with the result of an operation, or with `EINTR` as soon as the program is killed.
    pub fn run<T: Send + 'static, F: Future<Output = Outcome<T>> + Send + 'static>(
        self,
        operation: impl FnOnce(Arc<Mount>) -> F,
        answer: impl FnOnce(&Arc<KernelView>, Outcome<T>) + Send + 'static,
    ) {
        let done = self.caller.finish(operation(self.mount.clone()), drop);
        self.spawn(async move |mount| answer(mount.view(), done.await));
    }

    /// The same for an operation without a result.
    pub fn run_empty<F: Future<Output = Outcome<()>> + Send + 'static>(
        self,
        reply: ReplyEmpty,
        operation: impl FnOnce(Arc<Mount>) -> F,
    ) {
        self.run(operation, |_, done| reply_empty(reply, done));
    }

    /// Creates an inode with this name.
    pub fn make(self, reply: ReplyEntry, place: EntryName, new: NewInode, mode: u32, owner: fuser::Owner) {
        let (name, asked) = (place.clone(), (self.caller.0, Instant::now()));
        let rights = (mode, Owner { uid: owner.uid, gid: owner.gid });
        let make = async move |mount: Arc<Mount>| mount.make(&name, new, rights).await;
        self.run(make, move |view, made| match made {
            Ok(attr) => view.reply_entry(reply, place.clone(), &view.made(place, attr), asked),
            Err(e) => reply.error(e.into()),
        });
    }
}

pub fn reply_empty(reply: ReplyEmpty, outcome: Outcome<()>) {
    match outcome {
        Ok(()) => reply.ok(),
        Err(e) => reply.error(e.into()),
    }
}

pub fn reply_xattr(reply: ReplyXattr, size: u32, value: Outcome<Vec<u8>>) {
    match value {
        Err(e) => reply.error(e.into()),
        Ok(value) if size == 0 => reply.size(value.len() as u32),
        Ok(value) if value.len() > size as usize => reply.error(Errno::ERANGE.into()),
        Ok(value) => reply.data(&value),
    }
}
