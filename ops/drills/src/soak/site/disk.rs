//! A disk of a soak's host: a file system on a loop device, or else a plain directory.

use crate::drill::{FileSystem, LoopDisk};
use anyhow::Context;
use common::StoreId;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::path::{Path, PathBuf};

pub(in crate::soak) struct Disk {
    /// The directory that stands for its slot in the host.
    slot: PathBuf,
    device: Option<LoopDisk>,
    is_dead: bool,
}

impl Disk {
    /// Puts an empty disk into a slot, with a directory for a server.
    pub fn new(slot: &Path, bytes: u64, file_system: Option<FileSystem>) -> anyhow::Result<Disk> {
        let device = file_system.map(|file_system| LoopDisk::new(slot, bytes, file_system)).transpose()?;
        let disk = Disk { slot: slot.into(), device, is_dead: false };
        std::fs::create_dir_all(disk.data()).with_context(|| format!("make {}", disk.data().display()))?;
        disk.sync()?;
        Ok(disk)
    }

    /// The server's directory.
    pub fn data(&self) -> PathBuf {
        self.slot.join("disk/cairn")
    }

    /// The loop device, unless the disk has died.
    pub fn working_device(&self) -> Option<&LoopDisk> {
        self.device.as_ref().filter(|_| !self.is_dead)
    }

    /// Makes what the drill itself has written survive a loss of power.
    fn sync(&self) -> anyhow::Result<()> {
        self.device.iter().try_for_each(|device| Ok(rustix::fs::syncfs(std::fs::File::open(device.path())?)?))
    }

    /// The store on this disk, if the masters have registered one.
    pub fn store(&self) -> anyhow::Result<Option<StoreId>> {
        ops::cluster::store_in(&self.data())
    }

    /// Forgets all that was not synced. No server may run on the disk.
    pub fn lose_power(&self) -> anyhow::Result<()> {
        self.working_device()
            .into_iter()
            .try_for_each(|device| device.unplug().and_then(|()| device.remount()))
    }

    /// Fails for good.
    pub fn die(&mut self) -> anyhow::Result<()> {
        self.is_dead = true;
        match &self.device {
            Some(device) => device.unplug(),
            None => Ok(std::fs::rename(self.data(), self.slot.join("dead"))?),
        }
    }

    /// Takes a dead disk out of its slot. That fails while a server has files open on it.
    pub fn remove(&self) -> anyhow::Result<()> {
        self.device.iter().try_for_each(LoopDisk::unmount)?;
        std::fs::remove_dir_all(&self.slot).with_context(|| format!("remove {}", self.slot.display()))
    }

    /// Lets go of the device of a disk that was removed, before another one is mounted in its place.
    pub fn forget_device(&mut self) {
        self.device = None;
    }

    /// Puts each of two disks into the slot of the other. No server may run on them.
    pub fn swap_with(&self, other: &Disk) -> anyhow::Result<()> {
        match self.device.as_ref().zip(other.device.as_ref()) {
            Some((own, other)) => own.swap_with(other),
            None => Ok(renameat_with(CWD, self.data(), CWD, other.data(), RenameFlags::EXCHANGE)?),
        }
    }
}
