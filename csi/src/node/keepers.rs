//! The keepers of this process: one thread for each mount, whose workers are `cairn mount`.

use crate::hold::{Deposit, Hold};
use crate::mount_options::WAIT_DEFAULT;
use crate::records::{Lock, Record, Records, Settings};
use common_net::{Credential, Standing, standing};
use mount::{Connection, Custody, Departure, Plan, Wish};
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
const AGAIN: Duration = Duration::from_secs(5);

/// Receives the result of an attempt to mount.
pub type Mounting = oneshot::Receiver<io::Result<()>>;

pub struct Keepers {
    records: Records,
    hold: Hold,
    runtime: Handle,
    program: PathBuf,
    /// The keys of the mounts that have a keeper thread. The value is true once the mount no longer delays
    /// serving the kubelet: this process owns it, or the masters refuse its credential.
    threads: Mutex<BTreeMap<String, bool>>,
    is_inheriting: AtomicBool,
    is_leaving: AtomicBool,
}

impl Keepers {
    pub fn new(records: Records, hold: Hold) -> anyhow::Result<Arc<Keepers>> {
        let program = crate::cairn_program()?;
        let (is_inheriting, is_leaving) = Default::default();
        Ok(Arc::new(Keepers {
            records,
            hold,
            runtime: Handle::current(),
            program,
            threads: Mutex::default(),
            is_inheriting,
            is_leaving,
        }))
    }

    fn threads(&self) -> MutexGuard<'_, BTreeMap<String, bool>> {
        self.threads.lock().expect("never poisoned")
    }

    pub fn is_empty(&self) -> bool {
        self.threads().is_empty()
    }

    /// Sets whether keepers go on waiting for mounts of other processes.
    pub fn set_inheriting(&self, is_inheriting: bool) {
        self.is_inheriting.store(is_inheriting, Relaxed);
    }

    /// Makes all keepers flush everything and return, although no successor wants their mounts yet.
    pub fn leave_all(&self) {
        self.is_leaving.store(true, Relaxed);
    }

    /// Creates the record of a new mount, and starts its keeper.
    pub fn mount(self: &Arc<Self>, settings: &Settings, credential: &str) -> io::Result<(Record, Mounting)> {
        let ((record, owner), (tell, told)) = (self.records.add(settings, credential)?, oneshot::channel());
        let mut custody = MountCustody::new(self, &record);
        (custody.owner, custody.mounted) = (Some(owner), Some(tell));
        self.start(custody, None)?;
        Ok((record, told))
    }

    /// Starts a keeper for each mount that has none in this process. Returns whether no other process owns a mount that
    /// it could hand over.
    pub fn inherit_all(self: &Arc<Self>) -> io::Result<bool> {
        let mut is_complete = true;
        for record in self.records.all()? {
            let thread = self.threads().get(record.key()).copied();
            is_complete &= thread == Some(true) || !record.is_owned() || record.is_pinned();
            if thread.is_some() {
                continue;
            }
            record.collect();
            if !record.is_retired()
                && !record.has_ended()
                && let Some(connection) = self.hold.get(&record)
            {
                self.start(MountCustody::new(self, &record), Some(connection))?;
            }
        }
        Ok(is_complete)
    }

    fn start(&self, custody: MountCustody, connection: Option<Connection>) -> io::Result<()> {
        self.threads().insert(custody.record.key().into(), custody.owner.is_some());
        std::thread::Builder::new().name("keeper".into()).spawn(move || custody.keep(connection)).map(drop)
    }

    fn plan(&self, record: &Record) -> io::Result<Plan> {
        let Settings { point, root, options, .. } = record.settings()?;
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
        let wait = Duration::from_secs(options.wait_seconds().max(WAIT_DEFAULT).into());
        Ok(Plan { point, program: self.program.clone(), arguments, wait })
    }
}

/// Connects one keeper to the locks of its record, and to `hold`.
struct MountCustody {
    keepers: Arc<Keepers>,
    record: Record,
    owner: Option<Lock>,
    _held: Option<Lock>,
    wish_to_own: Option<Lock>,
    deposit: Option<Deposit>,
    mounted: Option<oneshot::Sender<io::Result<()>>>,
}

impl MountCustody {
    fn new(keepers: &Arc<Keepers>, record: &Record) -> MountCustody {
        let (keepers, record) = (keepers.clone(), record.clone());
        MountCustody {
            _held: record.hold(),
            keepers,
            record,
            owner: None,
            wish_to_own: None,
            deposit: None,
            mounted: None,
        }
    }

    fn keep(mut self, connection: Option<Connection>) {
        let volume = self.record.settings().map(|settings| settings.volume).unwrap_or_default();
        let _span = tracing::info_span!("mount", key = self.record.key(), volume).entered();
        let plan = self.keepers.plan(&self.record);
        let kept = plan.and_then(|plan| mount::keep_in_custody(plan, connection, &mut self));
        self.wish_to_own = None;
        match (&kept, self.owner.is_some()) {
            (Ok(Departure::Left), _) => return tracing::info!("left to another process"),
            (Err(error), false) => {
                tracing::error!(%error, "cannot take this mount over; trying again");
                // A mount whose credential is refused is useless, and must not stall an upgrade.
                if self.is_refused() {
                    self.keepers.threads().insert(self.record.key().into(), true);
                }
                return std::thread::sleep(AGAIN);
            }
            (Err(error), true) => tracing::error!(%error, "this mount has ended"),
            (Ok(Departure::Ended), _) => tracing::info!("unmounted"),
        }
        if let Err(error) = self.record.end() {
            tracing::error!(%error, "cannot record the end of this mount");
        }
        if let Some((tell, error)) = self.mounted.take().zip(kept.err()) {
            let _ = tell.send(Err(error));
        }
    }

    /// Whether the masters refuse the mount's credential.
    fn is_refused(&self) -> bool {
        let Ok(file) = client::read_client_file(&self.record.credential_file()) else { return false };
        let Ok(Some(credential)) = Credential::of(&file) else { return false };
        matches!(self.keepers.runtime.block_on(standing(&credential, &file.masters)), Standing::Refused(_))
    }

    fn renew_deposit(&mut self) {
        self.deposit.iter_mut().for_each(|deposit| deposit.renew(&self.keepers.hold, &self.record));
    }
}

impl Drop for MountCustody {
    fn drop(&mut self) {
        self.owner = None;
        self.record.collect();
        self.keepers.threads().remove(self.record.key());
    }
}

impl Custody for MountCustody {
    fn acquire(&mut self, is_ready: bool) -> bool {
        // `hold` ends a mount only while it blocks the owner lock, so check `has_ended` after taking that
        // lock.
        self.owner = self.record.own().filter(|_| !self.record.has_ended());
        if self.owner.is_some() {
            self.wish_to_own = None;
            self.keepers.threads().insert(self.record.key().into(), true);
        } else if is_ready && self.wish_to_own.is_none() {
            self.wish_to_own = self.record.want();
        }
        self.owner.is_some()
    }

    fn on_mounted(&mut self, connection: Option<Connection>) -> io::Result<()> {
        if connection.is_none() {
            tracing::warn!("before Linux 6.9, this mount ends with its worker or with this pod");
            self.record.pin()?;
        }
        self.deposit = connection.map(Deposit::new);
        self.renew_deposit();
        Ok(())
    }

    fn on_serving(&mut self) {
        tracing::info!("a new worker serves");
        if let Some(tell) = self.mounted.take() {
            let _ = tell.send(Ok(()));
        }
    }

    fn wish(&mut self) -> Wish {
        self.renew_deposit();
        let leaves = match self.owner {
            Some(_) => self.keepers.is_leaving.load(Relaxed) || self.record.is_wanted(),
            None => !self.keepers.is_inheriting.load(Relaxed) || self.record.has_ended(),
        };
        match () {
            () if self.record.is_retired() => Wish::Stop,
            () if leaves => Wish::Leave,
            () => Wish::Keep,
        }
    }
}
