//! A lane: a further thread of a store, with a ring of its own. The store's thread calls functions on it.
//! Calls and results travel in batches, since waking a thread costs more than a small request.
//!
//! The channels need no bound of their own: each connection and disk operation has only a few calls pending.

use crate::config::EngineChoice;
use crate::io::disk::Engine;
use crate::io::engine;
use anyhow::Context;
use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::thread::JoinHandle;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::spawn_local;

/// tokio-uring submits operations only when its thread has nothing to do, which a steady flow of batches
/// would prevent. So a thread waits for its ring after this many.
const BATCHES_PER_SUBMIT_MAX: usize = 4;

/// Work for the other thread. Its argument leads back to the sender.
type Job = Box<dyn FnOnce(&Rc<Outbox>) + Send>;

/// Collects jobs until the tasks that are ready on this thread have run.
#[derive(Default)]
struct Outbox {
    jobs: RefCell<Vec<Job>>,
    filled: Notify,
}

impl Outbox {
    fn post(&self, job: impl FnOnce(&Rc<Outbox>) + Send + 'static) {
        let mut jobs = self.jobs.borrow_mut();
        jobs.push(Box::new(job));
        if jobs.len() == 1 {
            self.filled.notify_one();
        }
    }

    async fn keep_sending(self: Rc<Self>, to: mpsc::UnboundedSender<Vec<Job>>) {
        loop {
            self.filled.notified().await;
            // If the other thread has ended, this drops the jobs, which fails their calls.
            let _ = to.send(self.jobs.take());
        }
    }
}

/// One thread's ends of the channels between a store and a lane.
struct Channels {
    to: mpsc::UnboundedSender<Vec<Job>>,
    from: mpsc::UnboundedReceiver<Vec<Job>>,
}

/// Sends this thread's jobs, and runs those of the other one in their order, until that ends.
async fn exchange(channels: Channels, outbox: Rc<Outbox>, engine: Engine) {
    let Channels { to, mut from } = channels;
    spawn_local(outbox.clone().keep_sending(to));
    loop {
        for _ in 0..BATCHES_PER_SUBMIT_MAX {
            let Some(batch) = from.recv().await else { return };
            for job in batch {
                job(&outbox);
            }
        }
        if engine == Engine::Uring
            && let Err(error) = tokio_uring::no_op().await
        {
            tracing::debug!(%error, "the ring has refused an empty operation");
        }
    }
}

/// A running lane that no store uses yet.
pub struct NewLane {
    channels: Channels,
    engine: Engine,
}

impl NewLane {
    /// Starts the thread. That ends when this value is dropped, or else the runtime that has called
    /// `connect`.
    pub fn start(number: usize, choice: EngineChoice) -> anyhow::Result<(NewLane, JoinHandle<()>)> {
        let (to_lane, from_store) = mpsc::unbounded_channel();
        let (to_store, from_lane) = mpsc::unbounded_channel();
        let (up, is_up) = std::sync::mpsc::channel();
        let serve = move || {
            let channels = Channels { to: to_store, from: from_store };
            engine::run(choice, up, |engine| exchange(channels, Rc::default(), engine));
        };
        let thread = std::thread::Builder::new().name(format!("lane-{number}")).spawn(serve)?;
        let engine = is_up.recv().context("the thread ended at once")??;
        Ok((NewLane { channels: Channels { to: to_lane, from: from_lane }, engine }, thread))
    }

    /// Gives the lane to this thread, which runs `own_engine`.
    pub fn connect(self, own_engine: Engine) -> Lane {
        let outbox = Rc::new(Outbox::default());
        spawn_local(exchange(self.channels, outbox.clone(), own_engine));
        Lane { outbox, engine: self.engine }
    }
}

/// The store's access to a lane.
#[derive(Clone)]
pub struct Lane {
    outbox: Rc<Outbox>,
    engine: Engine,
}

impl Lane {
    pub fn engine(&self) -> Engine {
        self.engine
    }

    /// Runs a function on the lane, after those of all earlier posts and calls.
    pub fn post(&self, work: impl FnOnce() + Send + 'static) {
        self.outbox.post(move |_| work());
    }

    /// Like `post`, and runs the returned future there to its end, even if the result is not awaited.
    pub fn call<T, F>(&self, begin: impl FnOnce() -> F + Send + 'static) -> Call<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + 'static,
    {
        let (answer, answered) = oneshot::channel();
        self.outbox.post(move |back| {
            let back = back.clone();
            let work = begin();
            spawn_local(async move {
                let result = work.await;
                // The caller may have ended.
                back.post(move |_| drop(answer.send(result)));
            });
        });
        Call(answered)
    }
}

/// A call that is under way.
pub struct Call<T>(oneshot::Receiver<T>);

impl<T> Call<T> {
    pub async fn result(self) -> io::Result<T> {
        self.0.await.map_err(|_| io::Error::other("a lane of the store has ended; restart the chunkserver"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lane_begins_calls_in_their_order_and_ends_with_its_store() {
        for choice in [EngineChoice::Auto, EngineChoice::Threads] {
            let (lane, thread) = NewLane::start(7, choice).unwrap();
            let (begun, order) = std::sync::mpsc::channel();
            let (up, _is_up) = std::sync::mpsc::channel();
            engine::run(choice, up, |engine| async move {
                let lane = lane.connect(engine);
                let _endless = lane.call(std::future::pending::<()>);
                for number in 0..100 {
                    let begun = begun.clone();
                    let call = lane.call(move || {
                        begun.send(number).unwrap();
                        std::future::ready(std::thread::current())
                    });
                    if number % 9 == 0 {
                        assert_eq!(call.result().await.unwrap().name(), Some("lane-7"));
                    }
                }
            });
            thread.join().unwrap();
            assert!(order.try_iter().eq(0..100));
        }
    }
}
