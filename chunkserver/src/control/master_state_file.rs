//! Stores the newest state of the masters that a store has seen, and their addresses, in `masters.toml` in
//! its directory.

use crate::control::{ask, fetch_rules};
use crate::directory::write_atomically;
use crate::io::dir_threads::DirThreads;
use crate::io::known_files::KnownFiles;
use chunkserver_core::master_state::MasterState;
use common::wire::chunk_master::{LogEntry, StoreReply, StoreRequest};
use common::{ChunkHandle, Feature, SessionId, StoreId};
use common_net::Masters;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// The file is written at most this often, except when a lease begins and when the store stops.
const WRITE_EVERY: Duration = Duration::from_secs(60);
/// How often the masters' log is checked, and the time limit for a response.
const LOG_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often to check whether masters of an earlier build support `CheckLog` by now.
const VERSION_POLL: Duration = Duration::from_secs(5);

#[derive(Default, Serialize, Deserialize)]
struct StateFileContent {
    session: u64,
    next_chunk: u64,
    /// Index and salt of a log entry. The salt is in hexadecimal, since TOML has no unsigned 64-bit numbers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    entry: Option<(u64, String)>,
    #[serde(flatten)]
    addrs: MasterAddrs,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MasterAddrs {
    /// The addresses in the chunkserver's configuration.
    configured: Vec<String>,
    /// The addresses of all masters, as the leader last reported them.
    masters: Vec<String>,
}

impl MasterAddrs {
    /// The masters' addresses saved in this directory. Empty if the configured addresses have changed since,
    /// so that only the new ones are used.
    pub fn saved(dir: &Path, configured: &[String]) -> Vec<String> {
        read(dir).addrs.valid_for(configured)
    }

    fn valid_for(&self, configured: &[String]) -> Vec<String> {
        if self.configured == configured { self.masters.clone() } else { vec![] }
    }
}

impl StateFileContent {
    fn new(newest: MasterState, addrs: MasterAddrs) -> StateFileContent {
        let entry = newest.last_entry.map(|entry| (entry.index, format!("{:016x}", entry.salt)));
        StateFileContent { session: newest.session.0, next_chunk: newest.next_chunk.0, entry, addrs }
    }
}

impl From<StateFileContent> for MasterState {
    fn from(written: StateFileContent) -> MasterState {
        let parse = |(index, salt): (u64, String)| {
            Some(LogEntry { index, salt: u64::from_str_radix(&salt, 16).ok()? })
        };
        let session = SessionId(written.session);
        let next_chunk = ChunkHandle(written.next_chunk);
        MasterState { session, next_chunk, last_entry: written.entry.and_then(parse) }
    }
}

/// The newest state that is known, and what the file contains.
pub struct MasterStateFile {
    dir: DirThreads,
    /// Learns of errors, since a store without work writes no other file.
    files: KnownFiles,
    newest: MasterState,
    addrs: MasterAddrs,
    on_disk: (MasterState, MasterAddrs),
    written_at: Instant,
    /// The latest write. Heartbeats do not wait for it.
    write_task: Option<JoinHandle<()>>,
    masters_support_log_check: bool,
    next_log_check: Instant,
    /// The masters' last log entry at the latest check. Only the next accepted renewal moves it into
    /// `newest`: an entry from outdated masters would make the store refuse the current ones.
    unconfirmed_entry: Option<LogEntry>,
}

impl MasterStateFile {
    /// Reads the file from the directory of a store. An earlier build may have left none, or an old one.
    /// `configured` are the masters in the chunkserver's configuration.
    pub async fn open(dir: &DirThreads, files: KnownFiles, configured: &[String]) -> MasterStateFile {
        let content = dir.run(read).await;
        let before = content.addrs.clone();
        let newest = MasterState::from(content);
        let masters = before.valid_for(configured);
        let written_at = Instant::now();
        MasterStateFile {
            dir: dir.clone(),
            files,
            newest,
            addrs: MasterAddrs { configured: configured.to_vec(), masters },
            on_disk: (newest, before),
            written_at,
            write_task: None,
            masters_support_log_check: false,
            next_log_check: written_at,
            unconfirmed_entry: None,
        }
    }

    /// Accepts a new lease, unless the masters are older than the newest known state or do not answer. The
    /// numbers alone prove nothing, so the log is checked, too: masters started from an old copy keep
    /// granting leases, and their numbers can overtake those of the current masters.
    pub async fn accept_lease(
        &mut self,
        masters: &Masters,
        store: StoreId,
        session: SessionId,
        next_chunk: ChunkHandle,
    ) -> bool {
        let known = self.newest;
        if self.advance_state(session, next_chunk) {
            self.next_log_check = Instant::now();
            if self.compare_log(masters, store).await == Some(true) {
                self.confirm_entry();
                self.write_if_due(session != self.on_disk.0.session);
                return true;
            }
            self.newest = known;
        } else {
            report_refusal(masters, store).await;
        }
        self.write_if_due(true);
        false
    }

    /// Compares a renewal of the lease with the newest known state. Returns false if the masters' state is
    /// older.
    pub fn accept_renewal(&mut self, session: SessionId, next_chunk: ChunkHandle) -> bool {
        let is_newer = self.advance_state(session, next_chunk);
        if is_newer {
            self.confirm_entry();
        }
        self.write_if_due(!is_newer);
        is_newer
    }

    fn confirm_entry(&mut self) {
        self.newest.last_entry = self.unconfirmed_entry.take().or(self.newest.last_entry);
    }

    fn advance_state(&mut self, session: SessionId, next_chunk: ChunkHandle) -> bool {
        let is_newer = self.newest.try_advance(session, next_chunk);
        if !is_newer {
            let known = self.newest;
            self.log_stale_masters(format_args!(
                "the lease is {session} and the next chunk {next_chunk}; they were {} and {}",
                known.session, known.next_chunk
            ));
            self.unconfirmed_entry = None;
        }
        is_newer
    }

    /// Checks periodically that the masters' log still contains the last known entry. Returns false only if
    /// the masters answer that the entry is missing.
    pub async fn check_log(&mut self, masters: &Masters, store: StoreId) -> bool {
        self.compare_log(masters, store).await != Some(false)
    }

    /// Whether the masters' log contains the last known entry; `None` if they do not answer. Masters that
    /// were asked a moment ago, or cannot be asked, count as having it.
    async fn compare_log(&mut self, masters: &Masters, store: StoreId) -> Option<bool> {
        let now = Instant::now();
        if now < self.next_log_check {
            return Some(true);
        }
        let members = masters.members().borrow().clone();
        if !members.is_empty() {
            self.addrs.masters = members;
        }
        if !self.masters_support_log_check {
            self.masters_support_log_check =
                fetch_rules(masters, now + LOG_CHECK_INTERVAL).await?.has(Feature::StoreDetails);
            if !self.masters_support_log_check {
                self.next_log_check = now + VERSION_POLL;
                return Some(true);
            }
        }
        let last_known = self.newest.last_entry;
        let answer = ask(masters, &StoreRequest::CheckLog { store, last_known }, LOG_CHECK_INTERVAL).await;
        let Ok(StoreReply::LogChecked { is_entry_missing: lacks, last }) = answer else { return None };
        if !lacks {
            self.unconfirmed_entry = last;
            self.next_log_check = now + LOG_CHECK_INTERVAL;
        } else {
            self.unconfirmed_entry = None;
            let index = last_known.map_or(0, |entry| entry.index);
            self.log_stale_masters(format_args!("their log lacks entry {index}, which it had"));
        }
        Some(!lacks)
    }

    fn log_stale_masters(&self, what: std::fmt::Arguments) {
        tracing::error!(%what, path = %self.dir, "these masters have forgotten what they told this store: one was started from an old \
            copy of its directory. Stop it, and start it from the newest, or recover it (docs/backup.md)");
    }

    /// Writes the file if `now` is set or `WRITE_EVERY` has passed, unless a write is in progress.
    fn write_if_due(&mut self, now: bool) {
        let is_due = now || self.written_at.elapsed() >= WRITE_EVERY;
        if is_due && self.write_task.as_ref().is_none_or(JoinHandle::is_finished) {
            self.write();
        }
    }

    fn write(&mut self) {
        let now = (self.newest, self.addrs.clone());
        if now == self.on_disk {
            return;
        }
        self.on_disk = now.clone();
        self.written_at = Instant::now();
        let dir = self.dir.clone();
        let files = self.files.clone();
        let (newest, addrs) = now;
        self.write_task = Some(common_net::task::spawn(async move {
            let content = StateFileContent::new(newest, addrs);
            if let Err(error) = dir.run(move |path| write(path, &content)).await {
                tracing::warn!(%error, path = %dir, "cannot write masters.toml");
                error.downcast_ref().into_iter().for_each(|error| files.on_error(error));
            }
        }));
    }

    /// Flushes the latest state to the file when the store stops.
    pub async fn close(mut self) {
        for _ in 0..2 {
            if let Some(writing) = self.write_task.take() {
                // This task does not panic and is not cancelled.
                let _ = writing.await;
            }
            self.write();
        }
    }
}

/// Tells the masters that this store refuses them as outdated, so that their health report can say so.
pub async fn report_refusal(masters: &Masters, store: StoreId) {
    let request = StoreRequest::CheckLog { store, last_known: Some(LogEntry::IN_NO_LOG) };
    // The store repeats this with each attempt to register.
    let _ = ask(masters, &request, LOG_CHECK_INTERVAL).await;
}

fn read(dir: &Path) -> StateFileContent {
    let text = std::fs::read_to_string(dir.join("masters.toml")).unwrap_or_default();
    toml::from_str(&text).unwrap_or_default()
}

fn write(dir: &Path, content: &StateFileContent) -> anyhow::Result<()> {
    write_atomically(dir, "masters.toml", &toml::to_string(content)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_store_that_restarts_still_knows_which_masters_are_too_old() {
        let dir = std::env::temp_dir().join(format!("cairn-newest-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let configured = ["a:1".to_owned()];
        let threads = DirThreads::start(&dir).unwrap();
        let mut remembered = MasterStateFile::open(&threads, KnownFiles::new(dir.clone()), &configured).await;
        remembered.addrs.masters = vec!["b:1".into()];
        assert!(remembered.accept_renewal(SessionId(4), ChunkHandle(100)));
        remembered.write();
        remembered.write_task.take().expect("the state is new").await.unwrap();
        let entry = Some(LogEntry { index: 7, salt: u64::MAX });
        remembered.unconfirmed_entry = entry;
        assert!(remembered.accept_renewal(SessionId(4), ChunkHandle(100)));
        // An older master was asked for its log, too. The newest one does not have this entry.
        remembered.unconfirmed_entry = Some(LogEntry { index: 8, salt: 5 });
        assert!(!remembered.accept_renewal(SessionId(4), ChunkHandle(99)));
        assert!(remembered.accept_renewal(SessionId(4), ChunkHandle(100)));
        remembered.close().await;
        assert_eq!(MasterAddrs::saved(&dir, &configured), ["b:1"]);
        assert!(
            MasterAddrs::saved(&dir, &["c:1".into()]).is_empty(),
            "somebody has changed the configuration"
        );
        let mut again = MasterStateFile::open(&threads, KnownFiles::new(dir.clone()), &configured).await;
        assert_eq!(again.newest.last_entry, entry);
        std::fs::remove_dir_all(&dir).unwrap();
        assert!(!again.accept_renewal(SessionId(5), ChunkHandle(99)));
        assert!(again.accept_renewal(SessionId(5), ChunkHandle(100)));
    }
}
