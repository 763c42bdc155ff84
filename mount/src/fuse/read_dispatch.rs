//! Decides where a read is carried out: at once if the data of a local file is in memory, on a thread that
//! may wait for a local disk, or by requests to servers.
//!
//! Few threads take requests from the kernel, since it wakes the one that has been idle longest: with more
//! threads, almost each request would wake a sleeping one. So these threads never wait for a disk, and copy
//! only short data.

use crate::fuse::admission::RequestTicket;
use crate::kernel::{CallingProcess, Outcome};
use crate::operations::Mount;
use client::{DiskRead, LARGE_BYTES, LocalRead, Uncached, begin, for_user};
use common::FileId;
use fuser::ReplyData;
use parking_lot::Mutex;
use std::cell::RefCell;
use std::io::IoSlice;
use std::sync::Arc;
use tokio::runtime::Handle;

/// Maximum of simultaneous reads from one local disk. Further reads wait for one of them.
const READER_THREADS_MAX: usize = 16;
/// Larger reads, in bytes, are never answered on the thread that took the request: to copy the data takes
/// longer than to wake another thread, even if it is in memory.
const INLINE_BYTES_MAX: u32 = 128 * 1024;

thread_local! {
    /// Reused across reads, since faulting in new pages costs more than copying the data.
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(vec![]) };
}

/// The reply to a read. Its ticket must be dropped after the reply is sent.
pub struct PendingReply {
    to_kernel: ReplyData,
    _ticket: RequestTicket,
}

impl PendingReply {
    pub fn new(reply: ReplyData, ticket: RequestTicket) -> PendingReply {
        PendingReply { to_kernel: reply, _ticket: ticket }
    }

    fn send(self, data: &[u8]) {
        self.to_kernel.data(data);
    }
}

#[derive(Clone, Copy)]
pub struct ReadRequest {
    pub id: FileId,
    pub offset: u64,
    /// In bytes.
    pub size: u32,
    pub caller: CallingProcess,
    pub user: u64,
}

pub struct ReadDispatcher {
    mount: Arc<Mount>,
    runtime: Handle,
}

impl ReadDispatcher {
    /// Must be called within a tokio runtime, which then runs the reads from servers.
    pub fn new(mount: Arc<Mount>) -> Arc<ReadDispatcher> {
        Arc::new(ReadDispatcher { mount, runtime: Handle::current() })
    }

    /// Answers a read, on this thread if that needs neither a disk nor a server.
    pub fn answer(self: &Arc<ReadDispatcher>, wanted: ReadRequest, reply: PendingReply) {
        if wanted.size > INLINE_BYTES_MAX {
            return begin(&self.runtime, self.clone().locate_and_read(wanted, reply));
        }
        self.read_local(wanted, Uncached::Leave, |read, out| match read {
            LocalRead::Read(len) => reply.send(&out[..len]),
            LocalRead::Waits => self.clone().read_local_blocking(wanted, reply),
            LocalRead::Not => begin(&self.runtime, self.clone().locate_and_read(wanted, reply)),
        });
    }

    /// Like `answer`, when `earlier` has ended.
    pub fn answer_after(
        self: &Arc<ReadDispatcher>,
        earlier: impl Future<Output = Outcome<()>> + Send + 'static,
        wanted: ReadRequest,
        reply: PendingReply,
    ) {
        let reads = self.clone();
        begin(&self.runtime, async move {
            match earlier.await {
                Ok(()) => reads.locate_and_read(wanted, reply).await,
                Err(e) => reply.to_kernel.error(e.into()),
            }
        });
    }

    /// Reads from a local disk or its cache, on this thread. `then` gets the outcome and the buffer.
    fn read_local(&self, wanted: ReadRequest, uncached: Uncached, then: impl FnOnce(LocalRead, &[u8])) {
        BUFFER.with_borrow_mut(|buffer| {
            buffer.resize(buffer.len().max(wanted.size as usize), 0);
            let out = &mut buffer[..wanted.size as usize];
            then(self.mount.reader().read_local(wanted.id, wanted.offset, out, uncached), out);
        });
    }

    /// Answers on a thread that may wait for the disk, or from servers if the disk stalls.
    fn read_local_blocking(self: Arc<ReadDispatcher>, wanted: ReadRequest, reply: PendingReply) {
        let disk = self.mount.reader().local_disk(wanted.id, wanted.offset, wanted.size);
        let read = BlockingRead { reads: self, wanted, reply: Mutex::new(Some(reply)) };
        match disk {
            Some(disk) => disk.submit(Arc::new(read), READER_THREADS_MAX),
            None => read.give_up(),
        }
    }

    /// Asks a server where the data is on a local disk, and reads it there if possible. Otherwise servers
    /// send the data.
    async fn locate_and_read(self: Arc<ReadDispatcher>, wanted: ReadRequest, reply: PendingReply) {
        // For small reads, the client library looks up the location itself after the first read.
        let is_large = wanted.size as usize >= LARGE_BYTES;
        if is_large {
            let mount = self.mount.clone();
            let placed = async move {
                Ok(mount.reader().is_on_local_disk(wanted.id, wanted.offset, wanted.size).await)
            };
            match wanted.caller.run_killable(placed).await {
                Ok(true) => return self.read_local_blocking(wanted, reply),
                Ok(false) => {}
                Err(e) => return reply.to_kernel.error(e.into()),
            }
        }
        self.read_remote(wanted, reply).await
    }

    async fn read_remote(self: Arc<ReadDispatcher>, wanted: ReadRequest, reply: PendingReply) {
        let ReadRequest { id, offset, size, caller, user } = wanted;
        let mount = self.mount.clone();
        let read = for_user(user, async move { mount.reader().read(id, offset, size).await });
        match caller.run_killable(read).await {
            Ok(parts) if parts.len() == 1 => reply.to_kernel.data(&parts[0]),
            Ok(parts) => {
                reply.to_kernel.data_vectored(&Vec::from_iter(parts.iter().map(|part| IoSlice::new(part))))
            }
            Err(e) => reply.to_kernel.error(e.into()),
        }
    }
}

struct BlockingRead {
    reads: Arc<ReadDispatcher>,
    wanted: ReadRequest,
    reply: Mutex<Option<PendingReply>>,
}

impl BlockingRead {
    fn take_reply(&self) -> Option<PendingReply> {
        self.reply.lock().take()
    }
}

impl DiskRead for BlockingRead {
    fn run(&self) {
        self.reads.read_local(self.wanted, Uncached::Wait, |read, out| {
            let LocalRead::Read(len) = read else { return self.give_up() };
            if let Some(reply) = self.take_reply() {
                reply.send(&out[..len]);
            }
        });
    }

    fn give_up(&self) {
        if let Some(reply) = self.take_reply() {
            begin(&self.reads.runtime, self.reads.clone().read_remote(self.wanted, reply));
        }
    }
}
