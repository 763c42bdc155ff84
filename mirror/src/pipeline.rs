//! Runs work side by side: on the items of a list, whose order stays, or beside a periodic request.

use crate::error::{Error, Result};
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use std::time::Duration;
use tokio::sync::mpsc;

/// The results of `work` for each item, of which about `ahead` are computed in advance. Each has a task, so
/// that its requests do not time out while the consumer waits for a slow link.
pub fn map_ahead<T, U, F>(
    mut items: BoxStream<'static, Result<T>>,
    ahead: usize,
    mut work: impl FnMut(T) -> F + Send + 'static,
) -> BoxStream<'static, Result<U>>
where
    T: Send + 'static,
    U: Send + 'static,
    F: Future<Output = Result<U>> + Send + 'static,
{
    let (started, tasks) = mpsc::channel(ahead);
    let feeder = tokio::spawn(async move {
        while let Some(item) = items.next().await {
            if started.send(tokio::spawn(work(item?))).await.is_err() {
                break;
            }
        }
        Ok::<_, Error>(())
    });
    let results = stream::try_unfold((tasks, feeder), |(mut tasks, feeder)| async move {
        match tasks.recv().await {
            Some(task) => Ok(Some((task.await??, (tasks, feeder)))),
            None => feeder.await?.map(|()| None),
        }
    });
    results.boxed()
}

/// Runs `remind` at an interval until `work` ends.
pub async fn with_reminder<T, F: Future<Output = ()>>(
    work: impl Future<Output = T>,
    interval: Duration,
    remind: impl Fn() -> F,
) -> T {
    let reminders = async {
        loop {
            tokio::time::sleep(interval).await;
            remind().await;
        }
    };
    tokio::select! {
        done = Box::pin(work) => done,
        never = reminders => never,
    }
}
