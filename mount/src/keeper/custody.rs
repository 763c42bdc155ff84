//! How a mount passes from one keeper to another, as when the Kubernetes driver is replaced. The new keeper
//! gets a copy of the connection, and prepares a worker. Then the old keeper's worker hands the mount over,
//! and the old keeper exits. The caller of each keeper provides the mutual exclusion, as a `MountLock`.

use crate::kernel::connection::FuseDevice;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

/// The connection of a mount to the kernel, and its journal. The mount lasts as long as any process has a
/// copy.
pub struct MountConnection {
    pub(super) journal: File,
    pub(super) device: FuseDevice,
}

impl From<[OwnedFd; 2]> for MountConnection {
    fn from([journal, device]: [OwnedFd; 2]) -> MountConnection {
        MountConnection { journal: journal.into(), device: FuseDevice(device) }
    }
}

impl MountConnection {
    /// The descriptors to send to another process that needs a copy of the connection.
    pub fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.journal.as_fd(), self.device.0.as_fd()]
    }

    /// Whether the file system was unmounted, and no program uses it any more.
    pub fn has_ended(&self) -> bool {
        self.device.has_ended()
    }

    /// Makes the kernel requeue a dead worker's requests, so that their programs can be killed. No keeper may
    /// own the mount meanwhile.
    pub fn resend_requests(&self) -> io::Result<()> {
        self.device.resend_requests()
    }

    /// Answers all waiting requests with errors. No keeper may own the mount, then or later.
    pub fn fail_requests(self) -> io::Result<()> {
        self.device.fail_requests()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeeperCommand {
    Continue,
    /// Save everything, and leave the mount to another keeper.
    HandOver,
    /// Save everything, and end the mount.
    Stop,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitReason {
    MountEnded,
    /// The mount goes on, and none of this keeper's workers serves it.
    HandedOver,
}

/// Mutual exclusion among the keepers of one mount, and callbacks to a keeper's caller.
pub trait MountLock {
    /// Tries to become the only keeper of an existing mount; polled until it returns true. `is_ready` means
    /// that a new worker waits, so the current owner should hand over. The lock must stay held until
    /// `keep_with_lock` returns.
    fn acquire(&mut self, is_ready: bool) -> bool;

    /// Called when this keeper has created or acquired the mount. `connection` is `None` if the kernel does
    /// not support replacing workers.
    fn on_mounted(&mut self, connection: Option<MountConnection>) -> io::Result<()>;

    /// Called when a worker starts to serve the kernel's requests.
    fn on_serving(&mut self);

    /// The keeper polls this several times a second.
    fn command(&mut self) -> KeeperCommand;
}
