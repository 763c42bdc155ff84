//! The threads that wait for a data directory in place of the control thread, which sends the heartbeats of
//! all stores. Each directory has its own, so a disk that hangs takes nothing that other stores need.

use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};
use tokio::sync::{mpsc, oneshot};

/// So many jobs can wait for a thread. Further callers wait with their jobs, and take them along if they give
/// up.
const QUEUED_JOBS_MAX: usize = 64;

type Job = Box<dyn FnOnce(&Path) + Send>;

/// The control thread's only access to a data directory: it can print the path, but only jobs get to use it.
/// The threads end after the last clone is dropped.
#[derive(Clone)]
pub struct DirThreads {
    path: Arc<Path>,
    ordered: mpsc::Sender<Job>,
    looks: mpsc::Sender<Job>,
}

impl DirThreads {
    pub fn start(path: &Path) -> io::Result<DirThreads> {
        let path: Arc<Path> = path.into();
        let ordered = start_thread("dir-state", path.clone())?;
        let looks = start_thread("dir-looks", path.clone())?;
        Ok(DirThreads { path, ordered, looks })
    }

    /// Runs a job that reads or writes the directory's state files. Such jobs run one after the other, and a
    /// queued one runs even if its caller gives up. So a late write never replaces a newer one.
    pub async fn run<T: Send + 'static>(&self, work: impl FnOnce(&Path) -> T + Send + 'static) -> T {
        submit(&self.ordered, work).await
    }

    /// Runs a job that changes nothing on the disk. It neither waits for a flush of `run`, nor delays a write
    /// that a lease depends on.
    pub async fn look<T: Send + 'static>(&self, work: impl FnOnce(&Path) -> T + Send + 'static) -> T {
        submit(&self.looks, work).await
    }
}

impl fmt::Display for DirThreads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.path.display())
    }
}

fn start_thread(name: &str, path: Arc<Path>) -> io::Result<mpsc::Sender<Job>> {
    let (queue, mut jobs) = mpsc::channel::<Job>(QUEUED_JOBS_MAX);
    std::thread::Builder::new().name(name.into()).spawn(move || {
        while let Some(job) = jobs.blocking_recv() {
            job(&path);
        }
    })?;
    Ok(queue)
}

async fn submit<T: Send + 'static>(
    queue: &mpsc::Sender<Job>,
    work: impl FnOnce(&Path) -> T + Send + 'static,
) -> T {
    let (done, result) = oneshot::channel();
    let job: Job = Box::new(move |path: &Path| {
        // The caller may have given up.
        let _ = done.send(work(path));
    });
    // A job that cannot be sent is dropped, which the next line notices.
    let _ = queue.send(job).await;
    result.await.expect("only a panic ends the thread early, and that ends the process")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::task::{Context, Waker};

    /// Polls a call once, and gives it up.
    fn abandon(call: impl Future) {
        let call = std::pin::pin!(tokio::task::coop::unconstrained(call));
        assert!(call.poll(&mut Context::from_waker(Waker::noop())).is_pending());
    }

    #[tokio::test]
    async fn a_hung_directory_holds_up_no_other_and_keeps_few_jobs_in_their_order() {
        let hung = DirThreads::start(Path::new("hung")).unwrap();
        let healthy = DirThreads::start(Path::new("healthy")).unwrap();
        let (resume, resumed) = std::sync::mpsc::channel::<()>();
        let (record, recorded) = std::sync::mpsc::channel();

        abandon(hung.run(move |_| resumed.recv()));
        for number in 0..1000 {
            let record = record.clone();
            abandon(hung.run(move |_| record.send(number)));
        }
        assert!(healthy.run(|path| path.ends_with("healthy")).await);
        assert!(hung.look(|path| path.ends_with("hung")).await);

        drop(resume);
        hung.run(|_| ()).await;
        let ran: Vec<usize> = recorded.try_iter().collect();
        assert!(ran.is_sorted() && (1..=QUEUED_JOBS_MAX).contains(&ran.len()), "{ran:?}");
    }
}
