//! A file system in a file on a loop device, which can fail, hang or be removed. The file may be a
//! `HardDisk`.

mod file_system;
pub(super) mod servers;

use crate::hard_disk::HardDisk;
use anyhow::Context;
use ops::cannot_run::CannotRun;
use ops::cluster::{Cluster, KilledOnDrop};
use ops::mount::is_mounted;
use ops::net::run_tool;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::str::FromStr;
use std::time::{Duration, Instant};

/// Time limit for killed processes and direct readers to release their files on the disk.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(15);
/// Time limit until the kernel has detached an unmounted image from its loop device.
const DETACHED_WITHIN: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    Ext4,
    Xfs,
    /// Not supported by `LoopDisk::unplug`.
    Btrfs,
}

impl FileSystem {
    fn make(self, image: &str) -> anyhow::Result<()> {
        match self {
            FileSystem::Ext4 => run_tool("mkfs.ext4", &["-q", "-F", "-m", "0", image]),
            FileSystem::Xfs => run_tool("mkfs.xfs", &["-q", "-f", image]),
            FileSystem::Btrfs => run_tool("mkfs.btrfs", &["-q", "-f", image]),
        }
    }

    fn mount_options(self) -> &'static str {
        match self {
            FileSystem::Ext4 | FileSystem::Xfs => "loop",
            // Without `ssd`, btrfs delays each sync by 4 ms to batch it with other syncs.
            FileSystem::Btrfs => "loop,ssd",
        }
    }
}

impl FromStr for FileSystem {
    type Err = String;

    fn from_str(name: &str) -> Result<FileSystem, String> {
        match name {
            "ext4" => Ok(FileSystem::Ext4),
            "xfs" => Ok(FileSystem::Xfs),
            "btrfs" => Ok(FileSystem::Btrfs),
            _ => Err("there are: ext4, xfs, btrfs".into()),
        }
    }
}

/// A mounted disk. It is unmounted when it is dropped.
pub struct LoopDisk {
    image: PathBuf,
    mount: PathBuf,
    file_system: FileSystem,
    /// The model between the loop device and the image, if any.
    hard_disk: Option<HardDisk>,
}

/// Thaws the disk when dropped, so that an interrupted drill leaves no unkillable processes.
pub struct FreezeGuard<'a> {
    disk: &'a LoopDisk,
    /// Thaws the disk if this process is killed.
    _watchdog: KilledOnDrop,
}

impl Drop for FreezeGuard<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.disk.set_frozen(false) {
            tracing::error!(%error, mount = %self.disk.mount.display(), "the drill's disk stays frozen");
        }
    }
}

/// The block I/O controller of control groups (version 1).
const BLKIO: &str = "/sys/fs/cgroup/blkio";

/// A process whose writes to a disk are limited until this is dropped.
pub struct ThrottleGuard {
    pid: u32,
    device: String,
    cgroup: PathBuf,
}

impl ThrottleGuard {
    fn limit(&self, writes_per_s: u32) -> anyhow::Result<()> {
        let path = self.cgroup.join("blkio.throttle.write_iops_device");
        let text = format!("{} {writes_per_s}", self.device);
        std::fs::write(&path, text).with_context(|| format!("write {}", path.display()))
    }

    fn end(&self) -> anyhow::Result<()> {
        self.limit(0)?;
        let all = Path::new(BLKIO).join("cgroup.procs");
        match std::fs::write(&all, self.pid.to_string()) {
            Err(e) if e.raw_os_error() == Some(libc::ESRCH) => {}
            done => done.with_context(|| format!("write {}", all.display()))?,
        }
        std::fs::remove_dir(&self.cgroup).with_context(|| format!("remove {}", self.cgroup.display()))
    }
}

impl Drop for ThrottleGuard {
    fn drop(&mut self) {
        if let Err(error) = self.end() {
            tracing::error!(%error, group = %self.cgroup.display(), "the drill's control group stays");
        }
    }
}

impl LoopDisk {
    /// Creates a disk of this size in the new directory `home`. Its file is sparse.
    pub fn new(home: &Path, bytes: u64, file_system: FileSystem) -> anyhow::Result<LoopDisk> {
        LoopDisk::create(home, bytes, file_system, None)
    }

    /// Like `new`, with the speed of a hard disk. `binary` is the program `cairn`.
    pub fn new_hard(
        home: &Path,
        bytes: u64,
        file_system: FileSystem,
        binary: &Path,
    ) -> anyhow::Result<LoopDisk> {
        LoopDisk::create(home, bytes, file_system, Some(binary))
    }

    fn create(
        home: &Path,
        bytes: u64,
        file_system: FileSystem,
        hard_disk_binary: Option<&Path>,
    ) -> anyhow::Result<LoopDisk> {
        let image = home.join("disk.img");
        let mount = home.join("disk");
        std::fs::create_dir_all(&mount).with_context(|| format!("make {}", mount.display()))?;
        std::fs::File::create(&image)?.set_len(bytes)?;
        file_system.make(&image.to_string_lossy())?;

        let hard_disk = hard_disk_binary.map(|binary| HardDisk::start(&image, binary)).transpose()?;
        let disk = LoopDisk { image, mount, file_system, hard_disk };
        disk.mount()?;
        Ok(disk)
    }

    pub fn hard_disk(&self) -> Option<&HardDisk> {
        self.hard_disk.as_ref()
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Moves the data directory of a server to this disk.
    pub fn move_data_here(&self, cluster: &Cluster, name: &str) -> anyhow::Result<()> {
        let from = cluster.dir().join(name).join("data");
        let to = self.mount.join(name);
        std::fs::create_dir_all(&to)?;
        if from.exists() {
            // The directory of a new master already contains a file with its identity.
            for entry in std::fs::read_dir(&from)? {
                let entry = entry?;
                std::fs::copy(entry.path(), to.join(entry.file_name()))?;
                std::fs::remove_file(entry.path())?;
            }
            std::fs::remove_dir(&from)?;
            // The originals were durable, so the copies must survive a loss of power, too.
            rustix::fs::syncfs(std::fs::File::open(&to)?)?;
        }
        std::os::unix::fs::symlink(&to, &from).with_context(|| format!("link {}", from.display()))
    }

    /// Whether the data directory of a server is on this disk.
    pub fn has_data_of(&self, name: &str) -> bool {
        self.mount.join(name).exists()
    }

    /// Makes every further request fail. Data that was not synced never reaches the disk (EXT4_IOC_SHUTDOWN
    /// or its equivalent in XFS, without a flush of the journal).
    pub fn unplug(&self) -> anyhow::Result<()> {
        file_system::shut_down(&self.mount)
    }

    /// Blocks all writes until the disk is thawed (FIFREEZE). A hard disk hangs below its file system
    /// instead, which also blocks the reads that miss the page cache.
    pub fn freeze(&self) -> anyhow::Result<FreezeGuard<'_>> {
        let mut shell = Command::new("sh");
        shell.args(["-c", "read -r _; fsfreeze --unfreeze \"$0\""]).arg(&self.mount).process_group(0);
        shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let watchdog = KilledOnDrop(shell.spawn().context("start sh")?);
        self.set_frozen(true)?;
        Ok(FreezeGuard { disk: self, _watchdog: watchdog })
    }

    fn set_frozen(&self, is_frozen: bool) -> anyhow::Result<()> {
        if let Some(hard_disk) = &self.hard_disk {
            return hard_disk.set_hung(is_frozen);
        }
        file_system::set_frozen(&self.mount, is_frozen)
    }

    /// Limits the writes of a process to this disk.
    pub fn throttle(&self, pid: u32, writes_per_s: u32) -> anyhow::Result<ThrottleGuard> {
        let device = std::fs::metadata(&self.mount)?.dev();
        let device = format!("{}:{}", libc::major(device), libc::minor(device));
        // Control groups belong to the whole machine, where a process id of a namespace is not unique.
        let group = Path::new(BLKIO).join(format!("cairn-drill-{pid}-{:08x}", rand::random::<u32>()));
        std::fs::create_dir(&group).with_context(|| {
            CannotRun(format!("make {}; it needs control groups of version 1", group.display()))
        })?;
        let throttled = ThrottleGuard { pid, device, cgroup: group };
        throttled.limit(writes_per_s)?;
        let path = throttled.cgroup.join("cgroup.procs");
        std::fs::write(&path, pid.to_string()).with_context(|| format!("write {}", path.display()))?;
        Ok(throttled)
    }

    /// Mounts the disk again. The journal is replayed, like after a power failure. No process may use the
    /// disk. The device gets another number, as can happen at a reboot, so that the masters do not recognise
    /// the store by it.
    pub fn remount(&self) -> anyhow::Result<()> {
        self.unmount()?;
        self.detach_from_other_mounts()?;
        let other = self.image.with_extension("other");
        std::fs::File::create(&other)?.set_len(4096)?;
        let taken = losetup(&["--find", "--show"], &other)?;
        let mounted = self.mount();
        run_tool("losetup", &["--detach", taken.trim()])?;
        mounted
    }

    /// Puts each of two disks where the other was. No process may use them.
    pub fn swap_with(&self, other: &LoopDisk) -> anyhow::Result<()> {
        for disk in [self, other] {
            disk.unmount()?;
            disk.detach_from_other_mounts()?;
        }
        renameat_with(CWD, &self.image, CWD, &other.image, RenameFlags::EXCHANGE)
            .context("swap the images")?;
        self.mount().and(other.mount())
    }

    /// Waits until the image is detached from its loop device, and otherwise replaces the image with a copy.
    /// Another mount namespace may still have the disk mounted, and the kernel would then reuse the failed
    /// file system.
    fn detach_from_other_mounts(&self) -> anyhow::Result<()> {
        let began = Instant::now();
        while !losetup(&["--associated"], &self.image)?.is_empty() {
            if began.elapsed() > DETACHED_WITHIN {
                let copy = self.image.with_extension("copy");
                run_tool("cp", &["--sparse=always", &self.image.to_string_lossy(), &copy.to_string_lossy()])?;
                return std::fs::rename(&copy, &self.image).context("replace the image");
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }

    fn mount(&self) -> anyhow::Result<()> {
        if let Some(hard_disk) = &self.hard_disk {
            // Without direct I/O, the page cache of the file would hide its times.
            let device = losetup(&["--find", "--show", "--direct-io=on"], hard_disk.file())?;
            let mounted = run_tool("mount", &[device.trim(), &self.mount.to_string_lossy()]);
            // The kernel puts this off until the device is unmounted.
            return mounted.and(run_tool("losetup", &["--detach", device.trim()]));
        }
        let options = self.file_system.mount_options();
        run_tool("mount", &["-o", options, &self.image.to_string_lossy(), &self.mount.to_string_lossy()])
    }

    /// Unmounts the disk. If a killed process had io_uring requests in flight, the kernel closes its files
    /// only after it has ended, and until then the mount is busy.
    pub fn unmount(&self) -> anyhow::Result<()> {
        if !is_mounted(&self.mount)? {
            return Ok(());
        }
        let began = Instant::now();
        loop {
            match run_tool("umount", &[&self.mount.to_string_lossy()]) {
                Err(_) if began.elapsed() < UNMOUNT_TIMEOUT => std::thread::sleep(Duration::from_millis(20)),
                done => return done,
            }
        }
    }
}

/// What `losetup` prints about an image.
fn losetup(options: &[&str], image: &Path) -> anyhow::Result<String> {
    let done = Command::new("losetup").args(options).arg(image).output().context("start losetup")?;
    anyhow::ensure!(done.status.success(), "losetup: {}", String::from_utf8_lossy(&done.stderr).trim());
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        if let Err(error) = self.unmount() {
            tracing::warn!(%error, "the drill's disk stays mounted");
        }
    }
}
