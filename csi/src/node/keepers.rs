//! The keepers of this process: one thread for each mount, whose workers are `cairn mount`.

use crate::hold::{HeldConnection, HoldClient};
use crate::mount_options::WAIT_SECONDS_DEFAULT;
use crate::records::{FileLock, MountRecord, MountRecords, MountSettings};
use common_net::{CertificateStatus, Credential, certificate_status};
use mount::{ExitReason, KeeperCommand, KeeperConfig, MountConnection, MountLock};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Pause before the next attempt to take over a mount that another process still serves.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Receives the result of an attempt to mount.
pub type MountResult = oneshot::Receiver<io::Result<()>>;

pub struct Keepers {
    records: MountRecords,
    hold: HoldClient,
    runtime: Handle,
    program: PathBuf,
    /// The keys of the mounts that have a keeper thread. The value is true once the mount no longer delays
    /// serving the kubelet: this process owns it, or the masters refuse its credential.
    threads: Mutex<BTreeMap<String, bool>>,
    is_taking_over: AtomicBool,
    is_handing_over: AtomicBool,
}

impl Keepers {
    pub fn new(records: MountRecords, hold: HoldClient) -> anyhow::Result<Arc<Keepers>> {
        let program = crate::cairn_program()?;
        let (is_inheriting, is_handing_over) = Default::default();
        Ok(Arc::new(Keepers {
            records,
            hold,
            runtime: Handle::current(),
            program,
            threads: Mutex::default(),
            is_taking_over: is_inheriting,
            is_handing_over,
        }))
    }

    fn threads(&self) -> MutexGuard<'_, BTreeMap<String, bool>> {
        self.threads.lock().expect("never poisoned")
    }

    pub fn is_empty(&self) -> bool {
        self.threads().is_empty()
    }

    /// Sets whether keepers go on waiting for mounts of other processes.
    pub fn set_taking_over(&self, is_inheriting: bool) {
        self.is_taking_over.store(is_inheriting, Relaxed);
    }

    /// Makes all keepers flush everything and return, although no successor wants their mounts yet.
    pub fn hand_over_all(&self) {
        self.is_handing_over.store(true, Relaxed);
    }

    /// Creates the record of a new mount, and starts its keeper.
    pub fn mount(
        self: &Arc<Self>,
        settings: &MountSettings,
        credential: &str,
    ) -> io::Result<(MountRecord, MountResult)> {
        let (record, owner) = self.records.add(settings, credential)?;
        let (sender, receiver) = oneshot::channel();
        let mut mount_lock = RecordLock::new(self, &record);
        mount_lock.owner_lock = Some(owner);
        mount_lock.result_sender = Some(sender);
        self.start(mount_lock, None)?;
        Ok((record, receiver))
    }

    /// Starts a keeper for each mount that has none in this process. Returns true once no hand-over from
    /// another process is outstanding.
    pub fn take_over_mounts(self: &Arc<Self>) -> io::Result<bool> {
        let mut is_complete = true;
        for record in self.records.all()? {
            let thread = self.threads().get(record.key()).copied();
            is_complete &= thread == Some(true) || !record.is_owned() || record.is_pinned();
            if thread.is_some() {
                continue;
            }
            record.remove_if_retired();
            if !record.is_retired()
                && !record.has_ended()
                && let Some(connection) = self.hold.get_connection(&record)
            {
                self.start(RecordLock::new(self, &record), Some(connection))?;
            }
        }
        Ok(is_complete)
    }

    fn start(&self, mount_lock: RecordLock, connection: Option<MountConnection>) -> io::Result<()> {
        self.threads().insert(mount_lock.record.key().into(), mount_lock.owner_lock.is_some());
        std::thread::Builder::new()
            .name("keeper".into())
            .spawn(move || mount_lock.run_keeper(connection))
            .map(drop)
    }

    fn config(&self, record: &MountRecord) -> io::Result<KeeperConfig> {
        let MountSettings { point, root, options, .. } = record.settings()?;
        let mut arguments: Vec<OsString> =
            vec!["cairn".into(), "--cluster".into(), record.credential_file().into()];
        let words = ["mount", "--source", record.key(), "-o", &options.for_worker()].map(OsString::from);
        arguments.extend(words.into_iter().chain(root.map(|root| format!("--root={root}").into())));
        arguments.extend([
            format!("--worker-of={}", std::process::id()).into(),
            "--".into(),
            point.clone().into(),
        ]);
        // A pod cannot remount, so the keeper waits long for a worker, even if the option `wait` is short.
        let wait = Duration::from_secs(options.wait_seconds().max(WAIT_SECONDS_DEFAULT).into());
        Ok(KeeperConfig {
            mount_point: point,
            program: self.program.clone(),
            arguments,
            worker_timeout: wait,
        })
    }
}

/// Connects one keeper to the locks of its record, and to `hold`.
struct RecordLock {
    keepers: Arc<Keepers>,
    record: MountRecord,
    owner_lock: Option<FileLock>,
    _held_lock: Option<FileLock>,
    takeover_request: Option<FileLock>,
    held_copy: Option<HeldConnection>,
    result_sender: Option<oneshot::Sender<io::Result<()>>>,
}

impl RecordLock {
    fn new(keepers: &Arc<Keepers>, record: &MountRecord) -> RecordLock {
        let keepers = keepers.clone();
        let record = record.clone();
        RecordLock {
            _held_lock: record.lock_as_holder(),
            keepers,
            record,
            owner_lock: None,
            takeover_request: None,
            held_copy: None,
            result_sender: None,
        }
    }

    fn run_keeper(mut self, connection: Option<MountConnection>) {
        let volume = self.record.settings().map(|settings| settings.volume).unwrap_or_default();
        let _span = tracing::info_span!("mount", key = self.record.key(), volume).entered();
        let config = self.keepers.config(&self.record);
        let kept = config.and_then(|config| mount::keep_with_lock(config, connection, &mut self));
        self.takeover_request = None;
        match (&kept, self.owner_lock.is_some()) {
            (Ok(ExitReason::HandedOver), _) => return tracing::info!("left to another process"),
            (Err(error), false) => {
                tracing::error!(%error, "cannot take this mount over; trying again");
                // A mount whose credential is refused is useless, and must not stall an upgrade.
                if self.is_credential_refused() {
                    self.keepers.threads().insert(self.record.key().into(), true);
                }
                return std::thread::sleep(RETRY_DELAY);
            }
            (Err(error), true) => tracing::error!(%error, "this mount has ended"),
            (Ok(ExitReason::MountEnded), _) => tracing::info!("unmounted"),
        }
        if let Err(error) = self.record.mark_ended() {
            tracing::error!(%error, "cannot record the end of this mount");
        }
        if let Some((sender, error)) = self.result_sender.take().zip(kept.err()) {
            let _ = sender.send(Err(error));
        }
    }

    fn is_credential_refused(&self) -> bool {
        let Ok(file) = client::read_client_file(&self.record.credential_file()) else { return false };
        let Ok(Some(credential)) = Credential::of(&file) else { return false };
        matches!(
            self.keepers.runtime.block_on(certificate_status(&credential, &file.masters)),
            CertificateStatus::Refused(_)
        )
    }

    fn renew_held_copy(&mut self) {
        self.held_copy
            .iter_mut()
            .for_each(|held_copy| held_copy.ensure_held(&self.keepers.hold, &self.record));
    }
}

impl Drop for RecordLock {
    fn drop(&mut self) {
        self.owner_lock = None;
        self.record.remove_if_retired();
        self.keepers.threads().remove(self.record.key());
    }
}

impl MountLock for RecordLock {
    fn acquire(&mut self, is_ready: bool) -> bool {
        // `hold` ends a mount only while it blocks the owner lock, so check `has_ended` after taking that
        // lock.
        self.owner_lock = self.record.lock_as_owner().filter(|_| !self.record.has_ended());
        if self.owner_lock.is_some() {
            self.takeover_request = None;
            self.keepers.threads().insert(self.record.key().into(), true);
        } else if is_ready && self.takeover_request.is_none() {
            self.takeover_request = self.record.request_takeover();
        }
        self.owner_lock.is_some()
    }

    fn on_mounted(&mut self, connection: Option<MountConnection>) -> io::Result<()> {
        if connection.is_none() {
            tracing::warn!("before Linux 6.9, this mount ends with its worker or with this pod");
            self.record.pin()?;
        }
        self.held_copy = connection.map(HeldConnection::new);
        self.renew_held_copy();
        Ok(())
    }

    fn on_serving(&mut self) {
        tracing::info!("a new worker serves");
        if let Some(sender) = self.result_sender.take() {
            let _ = sender.send(Ok(()));
        }
    }

    fn command(&mut self) -> KeeperCommand {
        self.renew_held_copy();
        let leaves = match self.owner_lock {
            Some(_) => self.keepers.is_handing_over.load(Relaxed) || self.record.is_takeover_requested(),
            None => !self.keepers.is_taking_over.load(Relaxed) || self.record.has_ended(),
        };
        match () {
            () if self.record.is_retired() => KeeperCommand::Stop,
            () if leaves => KeeperCommand::HandOver,
            () => KeeperCommand::Continue,
        }
    }
}
