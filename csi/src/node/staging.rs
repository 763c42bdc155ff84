//! Mounts a volume once for the node (*stages* it), and binds that mount into the directories of pods
//! (*publishes* it). Each operation begins with what the table of mounts says, so it can be repeated, also by
//! another process.

use super::calls;
use super::keepers::Keepers;
use super::requests::PublishTarget;
use crate::records::{MountRecord, MountRecords, MountSettings};
use mount::MountEntry;
use rustix::mount::{MountFlags, UnmountFlags, mount_bind, mount_remount, unmount};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tonic::Status;

/// Timeout for mounting. The kubelet would wait for two minutes, but shows no reason until it gets a reply.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long `unstage` waits until written data is saved. After that, the worker goes on by itself.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub struct Staging {
    records: MountRecords,
    keepers: Arc<Keepers>,
    busy_paths: Mutex<BTreeSet<PathBuf>>,
}

struct PathLock<'a>(&'a Staging, &'a Path);

impl Drop for PathLock<'_> {
    fn drop(&mut self) {
        self.0.busy_paths.lock().expect("never poisoned").remove(self.1);
    }
}

fn to_status(action: &str, path: &Path) -> impl FnOnce(io::Error) -> Status {
    let what = format!("{action} {}", path.display());
    move |error| match error.kind() {
        ErrorKind::TimedOut => Status::unavailable(format!("{what}: {error}")),
        _ => Status::internal(format!("{what}: {error}")),
    }
}

/// The topmost mount at `path`, if it is a Cairn mount. Reads only `mountinfo`.
fn mounted_at(path: &Path) -> Result<Option<MountEntry>, Status> {
    let entry = mount::fuse_mount_at(path).map_err(to_status("look for a mount at", path))?;
    Ok(entry.filter(|entry| entry.fs_type == "fuse.cairn"))
}

async fn detach_all(path: &Path) -> Result<(), Status> {
    while mounted_at(path)?.is_some() {
        calls::detach(path).await.map_err(to_status("unmount", path))?;
    }
    Ok(())
}

impl Staging {
    pub fn new(records: MountRecords, keepers: Arc<Keepers>) -> Staging {
        Staging { records, keepers, busy_paths: Mutex::default() }
    }

    fn lock_path<'a>(&'a self, path: &'a Path) -> Result<PathLock<'a>, Status> {
        let is_free = self.busy_paths.lock().expect("never poisoned").insert(path.into());
        let busy = || Status::aborted(format!("another operation is in progress at {}", path.display()));
        is_free.then(|| PathLock(self, path)).ok_or_else(busy)
    }

    fn record_of(&self, entry: &MountEntry) -> Option<(MountRecord, MountSettings)> {
        let record = self.records.get(&entry.source).filter(|record| !record.is_retired())?;
        record.settings().ok().map(|settings| (record, settings))
    }

    fn records_at(&self, point: &Path) -> Result<Vec<(MountRecord, MountSettings)>, Status> {
        self.records.at_staging_path(point).map_err(to_status("find the records of", point))
    }

    /// The mount at a staging path; `None` if there is none, or if it is dead.
    ///
    /// # Errors
    /// The mount is alive, but a pod could not use it now.
    async fn live_mount(&self, point: &Path) -> Result<Option<(MountRecord, MountSettings)>, Status> {
        let Some(staged) = mounted_at(point)?.and_then(|entry| self.record_of(&entry)) else {
            return Ok(None);
        };
        match calls::probe(point).await {
            Ok(()) => Ok(Some(staged)),
            Err(error) if calls::is_mount_dead(&error) => Ok(None),
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                Err(to_status("use the mount at", point)(error))
            }
            Err(error) => Err(Status::unavailable(format!(
                "the mount of volume {} fails with: {error}. If its credential was removed, replace the Secret, and stop all \
                 pods that use the volume on this node",
                staged.1.volume
            ))),
        }
    }

    pub async fn stage(&self, settings: &MountSettings, credential: &str) -> Result<(), Status> {
        let _lock = self.lock_path(&settings.point)?;
        let Some((_, staged)) = self.live_mount(&settings.point).await? else {
            return self.mount(settings, credential).await.map(drop);
        };
        // Changed mount options take effect only after the volume's last pod on this node has gone.
        if staged.volume == settings.volume
            && staged.options.is_read_only() == settings.options.is_read_only()
        {
            return Ok(());
        }
        Err(Status::already_exists(format!(
            "{} has another volume, or another access mode",
            settings.point.display()
        )))
    }

    /// Replaces any mount at the staging path. Earlier records are retired only after the new mount works.
    async fn mount(&self, settings: &MountSettings, credential: &str) -> Result<MountRecord, Status> {
        let point = &settings.point;
        detach_all(point).await?;
        let earlier = self.records_at(point)?;
        let (record, mounting) =
            self.keepers.mount(settings, credential).map_err(to_status("mount at", point))?;
        let why = match tokio::time::timeout(MOUNT_TIMEOUT, mounting).await {
            Ok(Ok(Ok(()))) => {
                earlier
                    .iter()
                    .try_for_each(|(record, _)| record.retire())
                    .map_err(to_status("replace", point))?;
                return Ok(record);
            }
            Ok(Ok(Err(error))) => error.to_string(),
            Ok(Err(_)) => "the driver is being replaced".into(),
            Err(_) => format!("no master has answered for {} s", MOUNT_TIMEOUT.as_secs()),
        };
        record.retire().map_err(to_status("give up the mount at", point))?;
        // After `Unavailable`, the kubelet unstages the volume later, in case it was mounted after all.
        Err(Status::unavailable(format!("cannot mount volume {}: {why}", settings.volume)))
    }

    /// Aborts the mounts whose connection no living process holds. The kernel fails to abort a connection
    /// whose dead worker still waits for a page of its own mount, and programs would hang for ever.
    pub async fn end_lost_mounts(&self) -> anyhow::Result<()> {
        for record in
            self.records.all()?.iter().filter(|record| !record.has_ended() && record.is_connection_lost())
        {
            let point = record.settings()?.point;
            let Ok(_lock) = self.lock_path(&point) else { continue };
            if mounted_at(&point)?.is_some_and(|entry| entry.source == record.key()) {
                tracing::error!(
                    mount = record.key(),
                    "`node` and `hold` have both ended, and this mount with them"
                );
                calls::abort(&point).await?;
            }
            record.mark_ended()?;
        }
        Ok(())
    }

    pub async fn unstage(&self, volume: &str, point: &Path) -> Result<(), Status> {
        let _lock = self.lock_path(point)?;
        let records = self.records_at(point)?;
        if records.iter().any(|(record, settings)| !record.is_retired() && settings.volume != volume) {
            return Ok(());
        }
        detach_all(point).await?;
        // Stop the keeper explicitly: copies of the mount in other namespaces would keep it alive.
        records
            .iter()
            .try_for_each(|(record, _)| record.retire())
            .map_err(to_status("end the mount at", point))?;
        let began = Instant::now();
        while records.iter().any(|(record, _)| record.is_owned()) && began.elapsed() < FLUSH_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// The working mount of a staged volume. A dead one is replaced: the kubelet does not stage a volume
    /// again as long as any pod of the node wants it.
    async fn live_or_remounted(
        &self,
        volume: &str,
        point: &Path,
    ) -> Result<(MountRecord, MountSettings), Status> {
        let not_staged =
            || Status::failed_precondition(format!("volume {volume} is not staged at {}", point.display()));
        if let Some(staged) = self.live_mount(point).await? {
            return Some(staged).filter(|(_, settings)| settings.volume == volume).ok_or_else(not_staged);
        }
        let _lock = self.lock_path(point)?;
        if self.live_mount(point).await?.is_some() {
            return Err(Status::aborted(format!("another operation has just mounted {}", point.display())));
        }
        let mut records = self.records_at(point)?.into_iter();
        let found = records.find(|(record, settings)| !record.is_retired() && settings.volume == volume);
        let (dead, settings) = found.ok_or_else(not_staged)?;
        let credential =
            std::fs::read_to_string(dead.credential_file()).map_err(to_status("mount again at", point))?;
        Ok((self.mount(&settings, &credential).await?, settings))
    }

    pub async fn publish(&self, volume: &str, point: &Path, target: &PublishTarget) -> Result<(), Status> {
        let _lock = self.lock_path(&target.path)?;
        let (record, settings) = self.live_or_remounted(volume, point).await?;
        let is_read_only = target.is_read_only || settings.options.is_read_only();
        if let Some(entry) = mounted_at(&target.path)? {
            let is_other = self.record_of(&entry).is_some_and(|(_, other)| other.volume != volume);
            if is_other || entry.is_read_only != is_read_only {
                let path = target.path.display();
                return Err(Status::already_exists(format!(
                    "{path} has another volume, or another access mode"
                )));
            }
            if entry.source == record.key() {
                return Ok(());
            }
            detach_all(&target.path).await?;
        }
        if target.is_single_pod {
            if let Some(other) = record.sole_target()
                && mounted_at(&other)?.is_some()
            {
                let why = format!("the volume is for one pod only, and published at {}", other.display());
                return Err(Status::failed_precondition(why));
            }
            record.set_sole_target(&target.path).map_err(to_status("record", &target.path))?;
        }
        if let Some(group) = target.fs_group.filter(|group| *group != 0 && !is_read_only) {
            match calls::apply_fs_group(point, group).await {
                // The credential is read-only.
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
                    ) => {}
                shared => shared.map_err(to_status("apply fsGroup to", point))?,
            }
        }
        bind_to_target(&settings, &target.path, is_read_only)
            .map_err(to_status("bind the volume to", &target.path))?;
        // If the staging path was unmounted meanwhile, the bind mount shows a local directory.
        if mounted_at(&target.path)?.is_none() {
            calls::detach(&target.path).await.map_err(to_status("unmount", &target.path))?;
            return Err(Status::aborted(format!("{} was unmounted meanwhile", point.display())));
        }
        Ok(())
    }

    pub async fn unpublish(&self, target: &Path) -> Result<(), Status> {
        let _lock = self.lock_path(target)?;
        detach_all(target).await?;
        match std::fs::remove_dir(target) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(to_status("remove", target)(error)),
            _ => Ok(()),
        }
    }

    /// The mount of a volume at a staging or target path, also if it is dead.
    pub fn find_mount(
        &self,
        volume: &str,
        path: &Path,
    ) -> Result<(MountRecord, Option<MountSettings>), Status> {
        let not_found = || Status::not_found(format!("volume {volume} is not mounted at {}", path.display()));
        let record =
            mounted_at(path)?.and_then(|entry| self.records.get(&entry.source)).ok_or_else(not_found)?;
        // A dead mount's record is removed when a new pod gets a new mount, so the settings may be missing.
        match record.settings().ok() {
            Some(settings) if settings.volume != volume => Err(not_found()),
            settings => Ok((record, settings)),
        }
    }
}

fn bind_to_target(staged: &MountSettings, target: &Path, is_read_only: bool) -> io::Result<()> {
    match std::fs::create_dir(target) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
        _ if !is_read_only => return Ok(mount_bind(&staged.point, target)?),
        _ => {}
    }
    // A remount does not propagate to the host's copy of a mount. So set the flags on a private bind mount
    // first, and bind that to the target.
    let private = std::env::temp_dir().join(format!("{:016x}", rand::random::<u64>()));
    std::fs::create_dir(&private)?;
    let mut flags = MountFlags::BIND | MountFlags::RDONLY | MountFlags::NOSUID | MountFlags::NODEV;
    flags.set(MountFlags::NOEXEC, staged.options.is_noexec());
    let bound = mount_bind(&staged.point, &private).and_then(|()| {
        let bound = mount_remount(&private, flags, "").and_then(|()| mount_bind(&private, target));
        unmount(&private, UnmountFlags::DETACH).and(bound)
    });
    std::fs::remove_dir(private).and(Ok(bound?))
}
