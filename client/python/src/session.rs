//! Runs requests on threads of their own, while the caller waits without the interpreter's lock.
//!
//! A forked child has copies of everything, but none of these threads. It must neither use nor drop the
//! copies: their locks may be taken for ever, and their sockets are still those of the parent.

use crate::errors::{exception, os_error};
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use std::ffi::OsStr;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};

/// Maximum number of threads for the requests to one cluster.
const THREADS_MAX: usize = 4;
/// How often a waiting caller lets Python handle signals, such as Ctrl-C.
const SIGNALS_EVERY: Duration = Duration::from_millis(100);

/// The tokio runtime that one process uses for one cluster.
pub struct Session {
    pid: u32,
    /// `None` only while the session is being dropped.
    runtime: Option<Runtime>,
}

impl Session {
    pub fn start() -> PyResult<Arc<Session>> {
        let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get().min(THREADS_MAX));
        let runtime = Builder::new_multi_thread()
            .worker_threads(threads)
            .thread_name("cairnfs")
            .enable_all()
            .build()?;
        Ok(Arc::new(Session { pid: std::process::id(), runtime: Some(runtime) }))
    }

    /// `None` in a forked child.
    fn runtime(&self) -> Option<&Runtime> {
        self.runtime.as_ref().filter(|_| self.pid == std::process::id())
    }

    /// Carries out a request about a path. A signal handler that raises an exception cancels it.
    pub fn run<T: Send + 'static>(
        &self,
        py: Python<'_>,
        path: &OsStr,
        request: impl Future<Output = client::Result<T>> + Send + 'static,
    ) -> PyResult<T> {
        let runtime = self.runtime().ok_or_else(|| of_parent(path))?;
        // No step runs on the caller's thread. Its random generator is copied by a fork, so that two children
        // would draw the same client id, and the masters would take their requests for repetitions.
        let mut task = runtime.spawn(request);
        loop {
            let waited = async { tokio::time::timeout(SIGNALS_EVERY, &mut task).await };
            if let Ok(ended) = py.detach(|| runtime.block_on(waited)) {
                let result = ended.map_err(|panic| PyRuntimeError::new_err(panic.to_string()))?;
                return result.map_err(|error| exception(&error, path));
            }
            py.check_signals().inspect_err(|_| task.abort())?;
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let is_own = self.runtime().is_some();
        match self.runtime.take() {
            Some(runtime) if is_own => runtime.shutdown_background(),
            copy => std::mem::forget(copy),
        }
    }
}

fn of_parent(path: &OsStr) -> PyErr {
    os_error(libc::EBADF, "the parent process has opened this; open it again after the fork", path)
}

/// A value of the client library, which only the process that made it can use.
pub struct InSession<T> {
    value: Option<T>,
    pub session: Arc<Session>,
}

impl<T> InSession<T> {
    pub fn new(session: &Arc<Session>, value: T) -> InSession<T> {
        InSession { value: Some(value), session: session.clone() }
    }

    pub fn get(&self, path: &OsStr) -> PyResult<&T> {
        self.check(path)?;
        self.value.as_ref().ok_or_else(|| ended(path))
    }

    /// Takes the value for a request. Unless it is put back, all later uses fail.
    pub fn take(&mut self, path: &OsStr) -> PyResult<T> {
        self.check(path)?;
        self.value.take().ok_or_else(|| ended(path))
    }

    pub fn put_back(&mut self, value: T) {
        self.value = Some(value);
    }

    fn check(&self, path: &OsStr) -> PyResult<()> {
        self.session.runtime().map(drop).ok_or_else(|| of_parent(path))
    }

    /// Drops the value within the runtime, where it can clean up in the background.
    pub fn clear(&mut self) {
        match self.session.runtime() {
            Some(runtime) => {
                let _entered = runtime.enter();
                self.value = None;
            }
            None => std::mem::forget(self.value.take()),
        }
    }
}

impl<T> Drop for InSession<T> {
    fn drop(&mut self) {
        self.clear();
    }
}

fn ended(path: &OsStr) -> PyErr {
    os_error(libc::EBADF, "it is closed, or an earlier call has failed; open it again", path)
}
