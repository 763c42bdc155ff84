//! Polls a request's future once on the calling thread, which saves waking another thread until it waits.

use crate::support::user::for_same_user;
use futures::FutureExt;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

struct Continuation {
    runtime: Handle,
    state: Mutex<State>,
}

enum State {
    /// The first step is running, and nothing has woken the future yet.
    FirstPoll,
    /// The future was woken during its first step.
    Woken,
    Pending(Task),
    Spawned,
}

impl Wake for Continuation {
    fn wake(self: Arc<Continuation>) {
        let mut state = self.state.lock().expect("never poisoned");
        match std::mem::replace(&mut *state, State::Spawned) {
            State::FirstPoll | State::Woken => *state = State::Woken,
            State::Pending(task) => {
                // A runtime that has shut down drops the task at once, which can wake it again.
                drop(state);
                self.runtime.spawn(task);
            }
            State::Spawned => {}
        }
    }
}

/// Runs the first step of a future on the calling thread. If the future has to wait, it becomes a task of the
/// runtime when it is woken.
pub fn begin(runtime: &Handle, future: impl Future<Output = ()> + Send + 'static) {
    begin_boxed(runtime, Box::pin(future));
}

/// Like awaiting `work`, but once begun, it goes on while nobody polls the result. So a program that pauses
/// holds nothing that other requests wait for. Dropping the result cancels the work.
pub(crate) async fn detached<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> T {
    let (mut sender, result) = oneshot::channel();
    let work = for_same_user(Box::pin(work));
    begin(&Handle::current(), async move {
        tokio::select! {
            biased;
            () = sender.closed() => {}
            done = AssertUnwindSafe(work).catch_unwind() => drop(sender.send(done)),
        }
    });
    match result.await {
        Ok(done) => done.unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
        // The runtime is shutting down, and drops the caller, too.
        Err(_) => std::future::pending().await,
    }
}

/// The body of `begin`, which is compiled once for all kinds of requests.
fn begin_boxed(runtime: &Handle, mut task: Task) {
    let rest = Arc::new(Continuation { runtime: runtime.clone(), state: Mutex::new(State::FirstPoll) });
    let waker = Waker::from(rest.clone());
    let _entered = runtime.enter();
    if task.as_mut().poll(&mut Context::from_waker(&waker)) == Poll::Ready(()) {
        return;
    }
    let mut state = rest.state.lock().expect("never poisoned");
    match *state {
        State::FirstPoll => *state = State::Pending(task),
        _ => {
            drop(state);
            runtime.spawn(task);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread::{ThreadId, current};
    use std::time::Duration;

    const LIMIT: Duration = Duration::from_secs(10);

    async fn done(told: oneshot::Receiver<ThreadId>) -> ThreadId {
        tokio::time::timeout(LIMIT, told).await.expect("in time").expect("the future sends it")
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_first_step_runs_on_the_calling_thread_and_the_rest_when_it_is_woken() {
        let (go, gone) = oneshot::channel();
        let (tell, told) = oneshot::channel();
        let runtime = Handle::current();
        let here = std::thread::spawn(move || {
            begin(&runtime, async move {
                let first = current().id();
                gone.await.expect("it is sent");
                tell.send(first).expect("somebody waits");
            });
            current().id()
        });
        let here = here.join().expect("it does not panic");
        go.send(()).expect("somebody waits");
        assert_eq!(done(told).await, here);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_future_that_is_woken_in_its_first_step_continues() {
        let (tell, told) = oneshot::channel();
        begin(&Handle::current(), async move {
            tokio::task::yield_now().await;
            tokio::time::sleep(Duration::from_millis(1)).await;
            tell.send(current().id()).expect("somebody waits");
        });
        done(told).await;
    }

    #[tokio::test]
    async fn detached_work_goes_on_without_its_caller_until_that_drops_it() {
        let (tell, told) = oneshot::channel();
        let (held, released) = oneshot::channel::<()>();
        let mut paused = Box::pin(detached(async move {
            tokio::task::yield_now().await;
            tell.send(current().id()).expect("somebody waits");
            std::future::pending::<()>().await;
            drop(held);
        }));
        assert!(paused.as_mut().now_or_never().is_none());
        done(told).await;
        drop(paused);
        assert!(tokio::time::timeout(LIMIT, released).await.is_ok());
    }

    /// The first step is woken by another thread at random moments. None of these wake-ups may be lost.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn no_wake_up_is_lost() {
        let runtime = Handle::current();
        let (tell, mut told) = tokio::sync::mpsc::unbounded_channel();
        const TIMES: usize = 20_000;
        let all = std::thread::spawn(move || {
            for _ in 0..TIMES {
                let (go, gone) = oneshot::channel();
                let tell = tell.clone();
                runtime.spawn(async move { go.send(()) });
                begin(&runtime, async move {
                    gone.await.expect("it is sent");
                    tell.send(()).expect("somebody counts");
                });
            }
        });
        for _ in 0..TIMES {
            tokio::time::timeout(LIMIT, told.recv()).await.expect("in time").expect("one more");
        }
        all.join().expect("it does not panic");
    }
}
