//! Keeps the client's certificate up to date. After `cairn admin certs rotate`, each client gets a new
//! certificate and writes it to its credential file. A client without a certificate keeps looking for such a
//! file, so that no remount is needed when the cluster begins to require certificates.

use super::Masters;
use crate::masters::credentials::warn_once;
use crate::masters::master_list;
use crate::{Config, Error};
use common::wire::access::{AccessReply, AccessRequest};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::{ClusterId, Principal, PublicKey};
use common_net::task::spawn_blocking;
use common_net::{Conn, Credential, CredentialFile, Credentials, Expected, Introduction, change_private};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::{Notify, OwnedMutexGuard};

const RENEW_EVERY: Duration = Duration::from_secs(3600);
/// Pause after a failed renewal, between searches for a credential file, and before the second step of a
/// rotation. Masters and stores learn of a new authority within this time.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// How long an administrator who ends a rotation waits until a master accepts the new certificate, and the
/// pause between two attempts. Each master looks for a new authority every second.
const ACCEPTANCE_TIMEOUT: Duration = Duration::from_secs(10);
const HANDSHAKE_RETRY_PAUSE: Duration = Duration::from_millis(200);

pub(crate) struct Certificate {
    /// The client's configuration, whose `credentials` all connections share.
    config: Config,
    file: Mutex<Option<PathBuf>>,
    has_refresh_task: AtomicBool,
    /// Locked until the credential file has been checked against the masters for the first time.
    first_check: Arc<tokio::sync::Mutex<()>>,
    /// Locked while a thread looks for a file with a certificate.
    search_lock: Arc<tokio::sync::Mutex<()>>,
    wake_renewal: Arc<Notify>,
}

impl Drop for Certificate {
    fn drop(&mut self) {
        // The background task ends when it finds that the client is gone.
        self.wake_renewal.notify_one();
    }
}

impl Certificate {
    pub fn new(config: Config) -> Certificate {
        Certificate {
            file: Mutex::new(config.credential_file.clone()),
            config,
            has_refresh_task: AtomicBool::new(false),
            first_check: Arc::default(),
            search_lock: Arc::default(),
            wake_renewal: Arc::default(),
        }
    }

    /// The path of the credential file in use.
    pub fn file(&self) -> Option<PathBuf> {
        self.file.lock().expect("never poisoned").clone()
    }

    pub fn exists(&self) -> bool {
        self.config.credentials.get().is_some()
    }

    pub fn principal(&self) -> Option<Principal> {
        self.config.credentials.get()?.principal()
    }

    /// Searches for a credential file if the client has no certificate. `cluster` is the id that the masters
    /// have reported, or 0. Returns whether the client has a certificate now.
    ///
    /// The search runs on a blocking thread, since the home directory can be on a hung file server, or in
    /// this very mount.
    pub async fn find_if_missing(self: &Arc<Self>, cluster: ClusterId) -> bool {
        if self.exists() {
            return true;
        }
        let turn = self.search_lock.clone().lock_owned().await;
        let own = self.clone();
        let looked = spawn_blocking(move || {
            let _turn = turn;
            own.exists() || own.find_file(cluster)
        });
        looked.await.unwrap_or(false)
    }

    fn find_file(&self, cluster: ClusterId) -> bool {
        let known = Some(cluster).filter(|cluster| cluster.0 != 0);
        let wanted = Config { cluster: known.or(self.config.cluster), ..self.config.clone() };
        match wanted.user_credential() {
            Ok(Some(found)) if wanted.cluster.is_none_or(|id| id == found.credential.cluster()) => {
                tracing::info!(file = %found.path.display(), "using the certificate in this file from now on");
                *self.file.lock().expect("never poisoned") = Some(found.path);
                self.config.credentials.set(found.credential);
                true
            }
            Ok(_) => false,
            Err(refusal) => {
                warn_once(format!("cannot use a credential file: {refusal}"));
                false
            }
        }
    }

    /// Makes the background task request a new certificate soon. A server that joined during a rotation shows
    /// a certificate that the client cannot verify without the new authority.
    pub fn renew_soon(&self) {
        self.wake_renewal.notify_one();
    }

    /// Starts the background tasks that keep the credential file up to date and report the load, unless that
    /// was done. Must be called within the runtime.
    pub(super) fn start_refresh(&self, masters: &Arc<Masters>) {
        if self.has_refresh_task.load(Ordering::Relaxed)
            || self.has_refresh_task.swap(true, Ordering::Relaxed)
        {
            return;
        }
        let first = self.first_check.clone().try_lock_owned().ok().map(Arc::new);
        common_net::task::spawn(master_list::refresh_addresses(Arc::downgrade(masters), first.clone()));
        common_net::task::spawn(super::activity::report_periodically(Arc::downgrade(masters)));
        common_net::task::spawn(refresh_certificate(
            Arc::downgrade(masters),
            self.wake_renewal.clone(),
            first,
        ));
    }

    /// Waits for the first check of the credential file, the only check that a short-lived program gets.
    pub async fn wait_for_first_check(&self) {
        drop(self.first_check.lock().await);
    }

    /// See `Admin::renew_now`.
    pub async fn renew_now(&self, masters: &Masters) -> Result<(), String> {
        let mut loaded = LoadedCredential::default();
        // A rotation has two steps: trust the new authority, and then present a certificate signed by it.
        for _ in 0..2 {
            self.renew_certificate(masters, &mut loaded, true).await?;
        }
        Ok(())
    }

    /// Gets a new certificate if the authorities have changed. Returns when to do this again. With `at_once`,
    /// it does not wait before the second step of a rotation.
    async fn renew_certificate(
        &self,
        masters: &Masters,
        loaded: &mut LoadedCredential,
        at_once: bool,
    ) -> Result<Duration, String> {
        let Some(path) = self.file() else { return Ok(RENEW_EVERY) };
        let CredentialOnDisk { path, text, mtime: changed } = CredentialOnDisk::read(path).await?;
        let shown = path.display();
        self.adopt_file(text, loaded).map_err(|error| format!("read {shown}: {error}"))?;
        // Masters and chunkservers renew their own files.
        let is_client = matches!(self.principal(), Some(Principal::Client(_)));
        let Some(file) = loaded.file.as_ref().filter(|_| is_client) else { return Ok(RENEW_EVERY) };

        let (der, trusted) = masters.request_certificate().await.map_err(|error| error.to_string())?;
        let trusted = trusted.iter().map(PublicKey::to_string).collect();
        let age = match loaded.is_saved {
            true if at_once => RETRY_PAUSE,
            // If the clock was set back, the file is old enough.
            true => SystemTime::now().duration_since(changed).unwrap_or(RETRY_PAUSE),
            // While the file cannot be saved, keep presenting the old certificate, so that administrators
            // notice this client in `admin certs`.
            false => Duration::ZERO,
        };
        let RenewalStep { file: renewed, next_check: next } = RenewalStep::of(file, age, trusted, &der);
        if let Some(renewed) = renewed {
            let patience = if at_once { ACCEPTANCE_TIMEOUT } else { Duration::ZERO };
            self.use_if_accepted(masters, &renewed, patience).await?;
            loaded.file = Some(renewed);
            loaded.is_saved = false;
        }
        if !loaded.is_saved {
            let is_written = loaded.save(path.clone()).await.map_err(|error| {
                format!(
                    "write {shown}: {error}. Replace the file by a new one, or the client loses its access when it \
                     is started after the end of the rotation"
                )
            })?;
            if !is_written {
                return Ok(RETRY_PAUSE);
            }
            tracing::info!(file = %shown, "the cluster has a new authority: this file was renewed");
        }
        Ok(next)
    }

    /// Uses the certificate in the file, if another process has renewed it or the user has replaced it.
    fn adopt_file(&self, text: String, loaded: &mut LoadedCredential) -> Result<(), String> {
        let credentials = &self.config.credentials;
        if text == loaded.text {
            return Ok(());
        }
        let file = CredentialFile::parse(&text)?;
        let credential = Credential::of(&file)?.ok_or("it has no certificate")?;
        if credentials.get().is_some_and(|now| now.cluster() != credential.cluster()) {
            return Err("it is of another cluster by now".into());
        }
        credentials.set(credential);
        *loaded = LoadedCredential { text, file: Some(file), is_saved: true };
        Ok(())
    }

    /// Switches to a new certificate once a handshake with a master succeeds, retrying for `patience`.
    /// Handshakes can fail briefly: just after a rotation begins, masters do not know the new authority, and
    /// just after it ends, they still present certificates of the old one.
    async fn use_if_accepted(
        &self,
        masters: &Masters,
        file: &CredentialFile,
        patience: Duration,
    ) -> Result<(), String> {
        let began = Instant::now();
        let Some(credential) = Credential::of(file)? else { return Err("the certificate is missing".into()) };
        let ask_status = || masters.ask_until(&MasterRequest::Status, Instant::now() + REQUEST_TIMEOUT);
        let status = ask_status().await;
        let Ok(MasterReply::Status(status)) = status else { return Err("the masters do not answer".into()) };

        let credentials = Credentials::from(Some(credential.clone()));
        let who = Introduction { credentials, ..masters.introduction.clone() };
        let mut last = String::new();
        let distances = masters.group.distances();

        loop {
            for (_, addr, _) in &status.masters {
                match Conn::dial_measuring(addr, &who, Expected::Master, CONNECT_TIMEOUT, distances).await {
                    Ok(_) => {
                        self.config.credentials.set(credential);
                        // The leader must see the new certificate, or it refuses to end the rotation.
                        masters.group.reconnect();
                        return ask_status().await.map(drop).map_err(|error| error.to_string());
                    }
                    Err(error) => last = error.to_string(),
                }
            }

            if began.elapsed() >= patience {
                return Err(format!(
                    "no master accepts the new certificate yet, which takes some seconds after `cairn admin certs rotate`: try \
                     again ({last})"
                ));
            }
            tokio::time::sleep(HANDSHAKE_RETRY_PAUSE).await;
        }
    }
}

#[derive(Default)]
struct LoadedCredential {
    /// The text that was last read or written.
    text: String,
    file: Option<CredentialFile>,
    /// Whether the file on disk says the same as `file`.
    is_saved: bool,
}

impl LoadedCredential {
    /// Writes the certificate into the file on a blocking thread, which delays the program's exit. Returns
    /// `false` if another process has replaced the certificate since the file was read.
    async fn save(&mut self, path: PathBuf) -> std::io::Result<bool> {
        let Some(new) = self.file.clone() else { return Ok(false) };
        let read = self.text.clone();
        let change = move |text: &str| with_certificate(text, &read, new);
        let written = spawn_blocking(move || change_private(&path, change)).await;
        let Some(text) = written.map_err(std::io::Error::other).flatten()? else { return Ok(false) };
        self.text = text;
        self.is_saved = true;
        Ok(true)
    }
}

/// Puts the certificate of `new` into the file's current `text`, keeping the list of masters. `None` if the
/// certificate in `text` differs from that in `read`, the earlier text.
fn with_certificate(text: &str, read: &str, new: CredentialFile) -> Result<Option<String>, String> {
    let now = CredentialFile::parse(text)?;
    let before = CredentialFile::parse(read)?;
    if (&now.authority, &now.certificate, &now.key) != (&before.authority, &before.certificate, &before.key) {
        return Ok(None);
    }
    let new = CredentialFile { authority: new.authority, certificate: new.certificate, ..now };
    toml::to_string(&new).map(Some).map_err(|error| error.to_string())
}

pub(crate) struct CredentialOnDisk {
    /// The canonical path, so that a rewrite does not replace the symlink that `cairn up` creates.
    pub path: PathBuf,
    pub text: String,
    mtime: SystemTime,
}

impl CredentialOnDisk {
    /// Reads the file on a blocking thread.
    pub async fn read(path: PathBuf) -> Result<CredentialOnDisk, String> {
        let read = spawn_blocking(move || {
            let path = path.canonicalize().map_err(|error| format!("find {}: {error}", path.display()))?;
            let read =
                || std::io::Result::Ok((std::fs::read_to_string(&path)?, path.metadata()?.modified()?));
            let (text, changed) = read().map_err(|error| format!("read {}: {error}", path.display()))?;
            Ok(CredentialOnDisk { path, text, mtime: changed })
        });
        read.await.map_err(|error| error.to_string()).flatten()
    }
}

/// What to do with the credential file after an answer of the masters.
struct RenewalStep {
    /// The new content, if it must be changed.
    file: Option<CredentialFile>,
    next_check: Duration,
}

impl RenewalStep {
    /// Chooses the next step for a `file` that was last changed `age` ago. The client first only trusts the
    /// new authority, and presents a certificate signed by it once all servers trust it, too.
    fn of(file: &CredentialFile, age: Duration, trusted: Vec<String>, der: &[u8]) -> RenewalStep {
        let is_over = trusted.len() == 1;
        let is_same = |other: &CredentialFile| {
            (&other.authority, &other.certificate) == (&file.authority, &file.certificate)
        };
        let complete = file.renewed(trusted.clone(), Some(der));
        if is_same(&complete) {
            return RenewalStep { file: None, next_check: RENEW_EVERY };
        }
        if is_over || file.authority == trusted && age >= RETRY_PAUSE {
            return RenewalStep { file: Some(complete), next_check: RENEW_EVERY };
        }
        let first = file.renewed(trusted, None);
        RenewalStep { file: Some(first).filter(|first| !is_same(first)), next_check: RETRY_PAUSE }
    }
}

impl Masters {
    /// Gets the certificate for this client's key, and the authorities to trust.
    pub async fn request_certificate(&self) -> crate::Result<(Vec<u8>, Vec<PublicKey>)> {
        let request = MasterRequest::Access(AccessRequest::Certify);
        match self.ask_until(&request, Instant::now() + REQUEST_TIMEOUT).await? {
            MasterReply::Access(AccessReply::Certificate { der, authorities, .. }) => Ok((der, authorities)),
            _ => Err(Error::Unexpected("certify")),
        }
    }
}

/// Renews the certificate periodically, until the client is dropped.
async fn refresh_certificate(
    masters: Weak<Masters>,
    wake: Arc<Notify>,
    mut first: Option<Arc<OwnedMutexGuard<()>>>,
) {
    let mut loaded = LoadedCredential::default();
    let mut reported = String::new();
    while let Some(masters) = masters.upgrade() {
        let certificate = &masters.certificate;
        let began = Instant::now();
        let pause = if certificate.find_if_missing(masters.cluster()).await {
            certificate.renew_certificate(&masters, &mut loaded, false).await.unwrap_or_else(|error| {
                if error != reported {
                    tracing::warn!(error, "cannot renew the client's certificate: trying again");
                    reported = error;
                }
                RETRY_PAUSE
            })
        } else {
            RETRY_PAUSE
        };

        drop((masters, first.take()));
        if tokio::time::timeout(pause, wake.notified()).await.is_ok() {
            // Rate-limit renewals: every request that fails on the same server wakes this task.
            tokio::time::sleep(RETRY_PAUSE.saturating_sub(began.elapsed())).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;
    use common::ClientNumber;
    use common_net::Authority;
    use std::fs::File;
    use std::io::Write;
    use std::path::Path;
    use std::sync::mpsc;

    /// Whether other tasks of the same thread go on while this one reads a pipe, to which nothing is written
    /// before.
    async fn others_go_on(pipe: &Path, reading: impl Future<Output = ()> + Send + 'static) -> bool {
        let (go_on, others) = mpsc::channel();
        let pipe = pipe.to_owned();
        let writer = std::thread::spawn(move || {
            let went_on = others.recv_timeout(Duration::from_secs(5)).is_ok();
            File::options().write(true).open(pipe).unwrap().write_all(b"no credential").unwrap();
            went_on
        });
        let reading = tokio::spawn(reading);
        tokio::task::yield_now().await;
        // The writer may have ended after its time limit.
        let _ = go_on.send(());
        reading.await.unwrap();
        writer.join().unwrap()
    }

    #[tokio::test]
    async fn a_home_directory_that_does_not_answer_stops_no_other_request() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("own.toml");
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());
        let with = |config| Config { credential_file: Some(pipe.clone()), ..config };

        let certificate = Arc::new(Certificate::new(with(Config::new(vec!["127.0.0.1:1".into()]))));
        let look = async move { assert!(!certificate.find_if_missing(ClusterId(0xaa)).await) };
        assert!(others_go_on(&pipe, look).await, "while it looks for a certificate");

        let who = Principal::Client(ClientNumber(1));
        let (file, _) = Authority::new().credential(ClusterId(0xaa), &["127.0.0.1:1".into()], who);
        let client = Client::new(with(Config::of_file(&file).unwrap())).unwrap();
        let renew =
            async move { assert!(client.admin().renew_now().await.unwrap_err().starts_with("read ")) };
        assert!(others_go_on(&pipe, renew).await, "while it renews its certificate");
    }

    #[tokio::test]
    async fn a_new_certificate_replaces_no_later_change_of_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("own.toml");
        let who = Principal::Client(ClientNumber(1));
        let (read, _) = Authority::new().credential(ClusterId(0xaa), &["a:1".into()], who);
        let renewed = read.renewed(read.authority.clone(), Some(b"new"));
        let text = |file: &CredentialFile| toml::to_string(file).unwrap();
        let loaded = || LoadedCredential { text: text(&read), file: Some(renewed.clone()), is_saved: false };

        let moved = CredentialFile { masters: vec!["b:1".into()], ..read.clone() };
        std::fs::write(&path, text(&moved)).unwrap();
        assert!(loaded().save(path.clone()).await.unwrap());
        let both = text(&CredentialFile { masters: moved.masters, ..renewed.clone() });
        assert_eq!(std::fs::read_to_string(&path).unwrap(), both);

        let later = text(&read.renewed(read.authority.clone(), Some(b"later")));
        std::fs::write(&path, &later).unwrap();
        assert!(!loaded().save(path.clone()).await.unwrap());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), later);
    }

    #[test]
    fn a_rotation_has_two_steps_and_an_end() {
        let old = Authority::new();
        let new = Authority::new();
        let cluster = ClusterId(0xaa);
        let who = Principal::Client(ClientNumber(1));
        let (file, key) = old.credential(cluster, &[], who);
        let name = |authority: &Authority| authority.public().to_string();
        let both = vec![name(&new), name(&old)];
        let der = new.sign(cluster, who, &key);

        let same = RenewalStep::of(&file, Duration::ZERO, vec![name(&old)], &old.sign(cluster, who, &key));
        assert!(same.file.is_none() && same.next_check == RENEW_EVERY, "there is no rotation");

        let RenewalStep { file: Some(first), next_check: next } =
            RenewalStep::of(&file, RENEW_EVERY, both.clone(), &der)
        else {
            panic!()
        };
        assert_eq!((&first.authority, &first.certificate, next), (&both, &file.certificate, RETRY_PAUSE));
        let early = RenewalStep::of(&first, RETRY_PAUSE / 2, both.clone(), &der);
        assert!(
            early.file.is_none() && early.next_check == RETRY_PAUSE,
            "some servers may not trust the new authority yet"
        );
        let RenewalStep { file: Some(second), next_check: next } =
            RenewalStep::of(&first, RETRY_PAUSE, both.clone(), &der)
        else {
            panic!()
        };
        assert_eq!((&second.authority, next), (&both, RENEW_EVERY));
        assert_ne!(second.certificate, file.certificate);
        assert!(RenewalStep::of(&second, RENEW_EVERY, both, &der).file.is_none());

        // A client that was away during the second step takes it with the last one.
        for before in [&first, &second] {
            let RenewalStep { file: Some(last), .. } =
                RenewalStep::of(before, Duration::ZERO, vec![name(&new)], &der)
            else {
                panic!()
            };
            assert_eq!((&last.authority, &last.certificate), (&vec![name(&new)], &second.certificate));
            assert_eq!(last.key, file.key);
        }
    }
}
