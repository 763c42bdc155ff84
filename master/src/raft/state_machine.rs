//! Connects openraft to the state machine: each entry goes to `Metadata::apply`. Raft snapshots ("images")
//! are written in the background from clones of the state, which take constant time.

use super::disk_space::{self, DiskSpace};
use super::image::{Image, Images};
use super::{Applied, LogId, Membership, Snapshot, SnapshotMeta, TypeConfig};
use common::wire::chunk_master::LogEntry;
use common::wire::client_master::Mutation;
use common_net::WorkTimer;
use futures::{Stream, StreamExt};
use master_core::{Command, LogCommand, Metadata, RULES};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::{Mutex, RwLock};
use std::io;
use std::sync::Arc;
use std::time::Instant;

/// The state that queries read.
pub type SharedState = Arc<RwLock<Metadata>>;

/// The last command that was applied since this master started.
pub type LastEntry = Arc<Mutex<Option<LogEntry>>>;

/// Niceness of the threads that write images or free old states, so that they do not delay clients.
const BACKGROUND_NICENESS: i32 = 5;

#[derive(Clone, Default)]
struct Position {
    applied: Option<LogId>,
    membership: Membership,
}

impl Position {
    fn of(meta: &SnapshotMeta) -> Position {
        Position { applied: meta.last_log_id, membership: meta.last_membership.clone() }
    }
}

pub struct StateMachine {
    state: SharedState,
    position: Position,
    last_entry: LastEntry,
    images: Arc<Images>,
}

impl StateMachine {
    /// Starts from the last image, if there is one.
    pub fn open(disk_space: Arc<DiskSpace>) -> anyhow::Result<StateMachine> {
        let (images, held) = Images::open(disk_space)?;
        let (position, state) = match held {
            Some((meta, state)) => (Position::of(&meta), state),
            None => (Position::default(), Metadata::new()),
        };
        let state = Arc::new(RwLock::new(state));
        Ok(StateMachine { state, position, last_entry: LastEntry::default(), images })
    }

    /// The last entry in the state.
    pub fn applied(&self) -> Option<LogId> {
        self.position.applied
    }

    pub fn images(&self) -> Arc<Images> {
        self.images.clone()
    }

    pub fn last_entry(&self) -> LastEntry {
        self.last_entry.clone()
    }

    pub fn shared(&self) -> SharedState {
        self.state.clone()
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Arc<Image>;
    type SnapshotBuilder = ImageBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), io::Error> {
        Ok((self.position.applied, self.position.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut began = false;
        let mut answered = false;
        let mut timer = WorkTimer::start();
        let mut last = None;
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            if responder.is_none() && !began {
                // This master is a follower. The leader waits until the entry is written, not until it is
                // applied: yield, so that the append's reply is sent first.
                tokio::task::yield_now().await;
            }
            began = true;

            self.position.applied = Some(entry.log_id);
            let applied = match entry.payload {
                EntryPayload::Blank => Applied::default(),
                EntryPayload::Normal(logged) => {
                    if let Command::Rules { number } = logged.0.command
                        && number > RULES
                    {
                        let why = format!(
                            "the masters follow rules {number}, this build knows {RULES}: install a later one"
                        );
                        return Err(io::Error::other(why));
                    }

                    last = Some(LogEntry { index: entry.log_id.index, salt: logged.0.salt });
                    let since = Instant::now();
                    let mut state = self.state.write();
                    let before = frees_much_memory(&logged.0).then(|| state.clone());
                    let reply = Some(state.apply(&logged.0));
                    drop(state);
                    if let Some(before) = before {
                        drop_in_background(before);
                    }
                    Applied { reply, cost: timer.work_since(since) }
                }
                EntryPayload::Membership(membership) => {
                    self.position.membership = Membership::new(Some(entry.log_id), membership);
                    Applied::default()
                }
            };

            if let Some(responder) = responder {
                responder.send(applied);
                answered = true;
            }
        }

        if last.is_some() {
            *self.last_entry.lock() = last;
        }
        if answered {
            // Yield, so that the replies to clients are sent before less urgent work.
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> ImageBuilder {
        ImageBuilder {
            state: self.state.read().clone(),
            position: self.position.clone(),
            images: self.images.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, image: Arc<Image>) -> Result<(), io::Error> {
        let images = self.images.clone();
        let header = meta.clone();
        let state = self.state.clone();
        // Decoding and freeing the state of millions of files takes seconds. The follower continues
        // meanwhile.
        let installed = common_net::task::spawn_blocking(move || {
            let mut installed = images.install(&header, &image)?;
            std::mem::swap(&mut *state.write(), &mut installed);
            Ok(())
        });
        installed.await.map_err(io::Error::other).flatten()?;
        self.position = Position::of(meta);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self.images.current())
    }
}

/// Writes an image from a clone of the state.
pub struct ImageBuilder {
    state: Metadata,
    position: Position,
    images: Arc<Images>,
}

impl RaftSnapshotBuilder<TypeConfig> for ImageBuilder {
    type SnapshotData = Arc<Image>;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let Position { applied, membership } = self.position.clone();
        let meta = SnapshotMeta { last_log_id: applied, last_membership: membership };
        let images = self.images.clone();
        let state = Box::new(std::mem::take(&mut self.state));
        // The background thread also frees the clone, which may be the last user of much memory.
        let made = run_in_background(move || match images.write(&meta, &state) {
            // An error would stop Raft, but it ignores an image that is not later than the last one.
            // `compaction.rs` tries again with a later state, which may be smaller.
            Err(error) if disk_space::is_full(&error) => images.current_or_placeholder(),
            made => made,
        });
        made.await?
    }
}

/// Whether applying this entry may free as much memory as the whole state uses. All other commands free
/// memory in bounded steps.
fn frees_much_memory(entry: &LogCommand) -> bool {
    matches!(entry.command.without_event(), Command::Mutate { mutation: Mutation::DeleteSnapshot { .. }, .. })
}

/// Frees the memory that only this state uses. With millions of names that takes a second, for which nobody
/// should wait.
fn drop_in_background(state: Metadata) {
    let state = Box::new(state);
    // If no thread can be started, the state is freed here.
    let _ = std::thread::Builder::new().name("let-go".into()).spawn(move || {
        lower_priority();
        drop(state);
    });
}

/// Lowers the priority of this thread.
pub fn lower_priority() {
    // On Linux, this affects only the calling thread. If it is not permitted, the priority stays as it is.
    let _ = rustix::process::setpriority_process(None, BACKGROUND_NICENESS);
}

/// Runs work on a thread of its own, which does not delay the end of the process.
async fn run_in_background<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::Builder::new().name("image".into()).spawn(move || {
        lower_priority();
        let _ = sender.send(work());
    })?;
    receiver.await.map_err(io::Error::other)
}
