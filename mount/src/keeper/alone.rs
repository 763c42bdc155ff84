//! The standalone keeper of `cairn mount`, which never hands its mount to another keeper.

use super::custody::{KeeperCommand, MountConnection, MountLock};
use super::sentinel::AbortSentinel;
use super::{Event, Keeper, KeeperConfig, control};
use crate::kernel::unmounter::Unmounter;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{Sender, channel};

/// Ends a mount from another thread of its keeper.
pub struct MountHandle {
    unmounter: Unmounter,
    events: Sender<Event>,
}

impl MountHandle {
    /// Unmounts lazily. Programs can keep using their open files, and their writes are flushed soon.
    ///
    /// # Errors
    /// Another file system hides this one, or the kernel refuses.
    pub fn unmount(&self) -> io::Result<()> {
        let _ = self.events.send(Event::FlushEagerly);
        self.unmounter.unmount()
    }

    /// Flushes written data and ends the mount, even if programs have files open.
    pub fn stop(&self) {
        let _ = self.events.send(Event::Stop);
    }
}

/// Starts a worker that mounts, and keeps the mount until it ends. Calls `mounted` when the first worker
/// serves. Must be called on the main thread. `config.program` must be this executable or an upgrade of it.
///
/// # Errors
/// The first worker cannot mount, the last worker cannot flush, or no worker can serve any more.
pub fn keep_standalone(config: KeeperConfig, mounted: impl FnOnce(MountHandle)) -> io::Result<()> {
    let (events, received) = channel();
    let point = config.mount_point.clone();
    let mut alone = StandaloneLock {
        point,
        events: events.clone(),
        mounted: None,
        sentinel: None,
        callback: Some(mounted),
    };
    Keeper::keep_mount(config, File::open("/proc/self/exe")?, None, &mut alone, events, received).map(drop)
}

struct StandaloneLock<F> {
    point: PathBuf,
    events: Sender<Event>,
    mounted: Option<MountHandle>,
    sentinel: Option<AbortSentinel>,
    callback: Option<F>,
}

impl<F: FnOnce(MountHandle)> MountLock for StandaloneLock<F> {
    fn acquire(&mut self, _is_ready: bool) -> bool {
        true
    }

    fn on_mounted(&mut self, _connection: Option<MountConnection>) -> io::Result<()> {
        let unmounter = Unmounter::new(&self.point)?;
        let events = self.events.clone();
        if let Err(error) =
            control::listen(unmounter.device(), move |client| drop(events.send(Event::Restart(client))))
        {
            tracing::warn!(%error, "cannot listen for `cairn mount --restart`");
        }
        match AbortSentinel::start(unmounter.device()) {
            Ok(sentinel) => self.sentinel = Some(sentinel),
            Err(error) => {
                tracing::debug!(%error, "programs may hang until `umount -f` if this mount is killed")
            }
        }
        self.mounted = Some(MountHandle { unmounter, events: self.events.clone() });
        Ok(())
    }

    fn on_serving(&mut self) {
        if let Some((callback, mounted)) = self.callback.take().zip(self.mounted.take()) {
            callback(mounted);
        }
    }

    fn command(&mut self) -> KeeperCommand {
        KeeperCommand::Continue
    }
}
