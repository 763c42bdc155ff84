//! Starts tasks without compiling tokio's task code again for each of them.
//!
//! tokio's functions are generic, so each call makes a copy of the code that polls, cancels and frees a task.
//! These functions box their argument, and share one copy. That costs an allocation or two, so a task that
//! starts for each request calls tokio itself.

use futures::FutureExt;
use futures::future::BoxFuture;
use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::task::{JoinError, JoinHandle};

type AnyOutput = Box<dyn Any + Send>;

/// Like `tokio::spawn`, but discards the output of the task.
pub fn spawn(task: impl Future + Send + 'static) -> JoinHandle<()> {
    spawn_boxed(Box::pin(task.map(drop)))
}

#[inline(never)]
fn spawn_boxed(task: BoxFuture<'static, ()>) -> JoinHandle<()> {
    tokio::spawn(task)
}

/// Gives all tasks of a `JoinSet` the same type.
pub fn boxed<T>(task: impl Future<Output = T> + Send + 'static) -> BoxFuture<'static, T> {
    Box::pin(task)
}

/// Like `tokio::task::spawn_blocking`. The work runs whether or not its result is awaited.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> BlockingTask<T> {
    let handle = spawn_blocking_boxed(Box::new(move || -> AnyOutput { Box::new(work()) }));
    BlockingTask { handle, output: PhantomData }
}

#[inline(never)]
fn spawn_blocking_boxed(work: Box<dyn FnOnce() -> AnyOutput + Send>) -> JoinHandle<AnyOutput> {
    tokio::task::spawn_blocking(work)
}

/// The future result of `spawn_blocking`.
pub struct BlockingTask<T> {
    handle: JoinHandle<AnyOutput>,
    output: PhantomData<fn() -> T>,
}

impl<T: 'static> Future for BlockingTask<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let polled = self.handle.poll_unpin(context);
        polled.map_ok(|output| *output.downcast::<T>().expect("the work returns this type"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot;

    #[tokio::test]
    async fn blocking_work_returns_its_value_or_its_panic() {
        assert_eq!(spawn_blocking(|| 7).await.unwrap(), 7);
        assert!(spawn_blocking::<u8>(|| panic!("on purpose")).await.unwrap_err().is_panic());
    }

    #[tokio::test]
    async fn tasks_run_although_nobody_awaits_them() {
        let (sender, received) = oneshot::channel();
        spawn(async move {
            spawn_blocking(move || sender.send(7));
        });
        assert_eq!(received.await, Ok(7));
    }
}
