//! Applies many changes of a stream at once, and keeps track of the position up to which all are durable.

use super::steps::{Extents, Target};
use crate::decisions::order::{depends_on, needed_from};
use crate::decisions::tally::Tally;
use crate::error::{Error, Result, require};
use crate::record::{Record, digest};
use crate::stream::Records;
use common::wire::client_master::differences::Change;
use common::wire::client_master::snapshots::StreamPosition;
use futures::future::{RemoteHandle, Shared};
use futures::{FutureExt, TryStreamExt};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, oneshot};

const CHANGES_IN_FLIGHT: usize = 128;
/// Maximum size of the data that waits for its file.
const QUEUED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// What an extent counts besides its data.
const EXTENT_OVERHEAD_BYTES: usize = 256;
const SAVE_INTERVAL: Duration = Duration::from_millis(500);

/// What the position waits for next.
enum Pending {
    /// A change, which is cancelled if this is dropped.
    Change { result: RemoteHandle<Result<()>>, durable_offset: Arc<AtomicU64>, after: StreamPosition },
    /// The position must be saved before anything else happens.
    Save(oneshot::Sender<()>),
}

/// Applies the records from `start` on. If the stream fails, those before the failure are still applied.
pub(super) async fn apply(
    target: Target,
    records: Records<'_>,
    start: StreamPosition,
    save: impl AsyncFn(StreamPosition) -> Result<()>,
) -> Result<Tally> {
    let (queue, pending) = mpsc::channel(CHANGES_IN_FLIGHT);
    let dispatcher = Dispatcher { target: Arc::new(target), queue, running: VecDeque::new() };
    let mut tracker = Tracker { position: start, saved: start, save };
    let mut dispatched = None;
    let dispatch = async {
        dispatched = Some(dispatcher.run(records, start).await);
        Ok(())
    };
    let applied = tokio::try_join!(dispatch, tracker.run(pending));
    // A stream that breaks off also fails the file that it was filling, and is the better explanation.
    let done = dispatched.transpose().and_then(|tally| applied.map(|_| tally.expect("the stream has ended")));
    if done.is_err()
        && let Err(error) = tracker.save().await
    {
        tracing::debug!(%error, "cannot save the position, so the next attempt repeats a little more");
    }
    done
}

struct Dispatcher {
    target: Arc<Target>,
    queue: mpsc::Sender<Pending>,
    /// The paths of the latest changes, each with a signal of its success.
    running: VecDeque<(Vec<u8>, Shared<oneshot::Receiver<()>>)>,
}

impl Dispatcher {
    async fn run(mut self, mut records: Records<'_>, start: StreamPosition) -> Result<Tally> {
        let mut tally = Tally::new();
        let mut position = StreamPosition::default();
        let mut was_in_base = false;
        let memory = Arc::new(Semaphore::new(QUEUED_BYTES_MAX));

        let mut next = records.try_next().await?;
        while let Some(Record::Change(change)) = next {
            tally.expect(&change);
            require!(
                position.changes != start.changes || position.digest == start.digest,
                Error::OtherStream
            );
            if std::mem::replace(&mut was_in_base, change.step.is_in_base()) && !was_in_base {
                // The paths of the base get other meanings now, so their changes must never be repeated.
                let (saved, wait) = oneshot::channel();
                self.enqueue(Pending::Save(saved)).await?;
                wait.await.or(Err(Error::Aborted))?;
            }

            let from = needed_from(start, position.changes);
            position = StreamPosition {
                changes: position.changes + 1,
                offset: 0,
                digest: digest(&(position.digest, &change)),
            };
            let (file, extents) = Extents::channel(from.unwrap_or(0));
            if from.is_some() {
                self.start(change, extents, position).await?;
            }

            next = records.try_next().await?;
            while let Some(Record::Extent(extent)) = next {
                if from.is_some_and(|from| from == 0 || from < extent.range().end) {
                    let room =
                        memory.clone().acquire_many_owned((extent.data_len() + EXTENT_OVERHEAD_BYTES) as u32);
                    // If the change has failed, the tracker reports that.
                    let _ = file.send(Some((extent, room.await.expect("it is never closed"))));
                }
                next = records.try_next().await?;
            }
            let _ = file.send(None);
        }

        require!(position.changes > start.changes || position == start, Error::OtherStream);
        Ok(tally)
    }

    async fn start(&mut self, change: Change, extents: Extents, after: StreamPosition) -> Result<()> {
        while self
            .running
            .front()
            .is_some_and(|(_, done)| matches!(done.clone().now_or_never(), Some(Ok(()))))
        {
            self.running.pop_front();
        }

        let earlier = self.running.iter().filter(|(path, _)| depends_on(&change, path));
        let earlier: Vec<_> = earlier.map(|(_, done)| done.clone()).collect();
        let (succeeded, done) = oneshot::channel();
        let durable_offset = extents.durable_offset();
        self.running.push_back((change.path.clone(), done.shared()));

        let target = self.target.clone();
        let (task, result) = async move {
            for done in earlier {
                done.await.or(Err(Error::Aborted))?;
            }
            Box::pin(target.apply(change, extents)).await?;
            let _ = succeeded.send(());
            Ok(())
        }
        .remote_handle();
        tokio::spawn(task);
        self.enqueue(Pending::Change { result, durable_offset, after }).await
    }

    async fn enqueue(&self, pending: Pending) -> Result<()> {
        self.queue.send(pending).await.or(Err(Error::Aborted))
    }
}

struct Tracker<F> {
    position: StreamPosition,
    saved: StreamPosition,
    save: F,
}

impl<F: AsyncFn(StreamPosition) -> Result<()>> Tracker<F> {
    /// Waits for the changes in their order, until the first one fails.
    async fn run(&mut self, mut queue: mpsc::Receiver<Pending>) -> Result<()> {
        let mut ticks = tokio::time::interval(SAVE_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        while let Some(pending) = queue.recv().await {
            match pending {
                Pending::Save(saved) => {
                    self.save().await?;
                    let _ = saved.send(());
                }
                Pending::Change { mut result, durable_offset, after } => loop {
                    let ended = tokio::select! {
                        ended = &mut result => Some(ended),
                        _ = ticks.tick() => None,
                    };
                    self.position.offset = durable_offset.load(Ordering::Acquire);
                    if ended.transpose()?.is_some() {
                        self.position = after;
                        break;
                    }
                    self.save().await?;
                },
            }
        }
        Ok(())
    }

    async fn save(&mut self) -> Result<()> {
        if self.position != self.saved {
            (self.save)(self.position).await?;
            tracing::debug!(self.position.changes, self.position.offset, "the position is saved");
            self.saved = self.position;
        }
        Ok(())
    }
}
