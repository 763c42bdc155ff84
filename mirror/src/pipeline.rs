//! Works on several items of a list at once, and keeps their order.

use anyhow::Result;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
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
        anyhow::Ok(())
    });
    let results = stream::try_unfold((tasks, feeder), |(mut tasks, feeder)| async move {
        match tasks.recv().await {
            Some(task) => Ok(Some((task.await??, (tasks, feeder)))),
            None => feeder.await?.map(|()| None),
        }
    });
    results.boxed()
}
