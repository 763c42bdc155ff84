//! A connection to a cluster, with the requests about paths.

use crate::connect::config_of;
use crate::errors::exception;
use crate::files::{Mode, Place, Reader, Writer, joined, read};
use crate::session::{InSession, Session};
use bytes::Bytes;
use client::objects::UPLOADS;
use client::{Attr, Client, FileKind};
use common::wire::client_master::ExpectedKind;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OnceCell;

/// Number of ranges that `read_ranges` reads at the same time.
const RANGES_AT_ONCE: usize = 32;
const DIRECTORY_MODE: u32 = 0o755;
/// Longer timeouts are capped at this, so that no deadline overflows.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// The attributes of a path.
#[pyclass(frozen, get_all, module = "cairnfs._native")]
pub struct Stat {
    kind: &'static str,
    size: u64,
    mode: u32,
    uid: u32,
    gid: u32,
    ino: u64,
    mtime_ns: i64,
}

impl From<Attr> for Stat {
    fn from(attr: Attr) -> Stat {
        let (kind, size) = match attr.kind {
            FileKind::File => ("file", attr.length),
            FileKind::Directory => ("directory", 0),
            FileKind::Symlink => ("link", 0),
            _ => ("other", 0),
        };
        let Attr { mode, uid, gid, mtime_ns, .. } = attr;
        Stat { kind, size, mode, uid, gid, ino: attr.file.0, mtime_ns }
    }
}

/// A client of a cluster, for the process that has made it.
#[pyclass(frozen, module = "cairnfs._native")]
pub struct Cluster(InSession<Client>);

impl Cluster {
    /// Carries out a request, which gets the client and the bytes of the path.
    fn run<T: Send + 'static, F: Future<Output = client::Result<T>> + Send + 'static>(
        &self,
        py: Python<'_>,
        path: &OsStr,
        request: impl FnOnce(Client, Vec<u8>) -> F,
    ) -> PyResult<T> {
        self.0.session.run(py, path, request(self.0.get(path)?.clone(), path.as_bytes().into()))
    }

    fn place(&self, path: &OsStr) -> PyResult<Place> {
        Ok(Place::of(self.0.get(path)?, path))
    }
}

/// An offset as in a slice of Python: a negative one counts from the end.
fn offset(index: i64, length: u64) -> u64 {
    u64::try_from(index).unwrap_or_else(|_| length.saturating_add_signed(index))
}

#[pymethods]
impl Cluster {
    #[new]
    fn connect(py: Python<'_>, cluster: OsString, timeout: Option<f64>) -> PyResult<Cluster> {
        let mut config = py.detach(|| config_of(&cluster))?;
        if let Some(seconds) = timeout {
            let limit = Duration::try_from_secs_f64(seconds).ok().filter(|limit| !limit.is_zero());
            let wrong = || PyValueError::new_err(format!("timeout={seconds}: it must be seconds above 0"));
            config.deadline = limit.ok_or_else(wrong)?.min(TIMEOUT_MAX);
        }
        let session = Session::start()?;
        let client = session.run(py, &cluster, async move {
            let client = Client::connect(config).await?;
            client.wait_for_objects().await?;
            Ok(client)
        })?;
        Ok(Cluster(InSession::new(&session, client)))
    }

    fn close_if_unused(&self, py: Python<'_>) -> PyResult<()> {
        if Arc::strong_count(&self.0.session) > 1 {
            return Ok(());
        }
        self.run(py, OsStr::new("/"), |client, _| async move {
            client.close().await;
            Ok(())
        })
    }

    fn stat(&self, py: Python<'_>, path: OsString) -> PyResult<Stat> {
        self.run(py, &path, |client, path| async move { client.stat(&path).await }).map(Stat::from)
    }

    fn entries(&self, py: Python<'_>, path: OsString) -> PyResult<Vec<(OsString, Stat)>> {
        let entries = self.run(py, &path, |client, path| async move { client.list_exact(&path).await })?;
        let shown = entries.into_iter().filter(|entry| entry.name != UPLOADS.as_bytes());
        Ok(shown.map(|entry| (OsString::from_vec(entry.name), entry.known.attr.into())).collect())
    }

    fn mkdir(&self, py: Python<'_>, path: OsString, parents: bool) -> PyResult<()> {
        self.run(py, &path, |client, path| async move { client.mkdir(&path, parents, DIRECTORY_MODE).await })
    }

    fn rmdir(&self, py: Python<'_>, path: OsString) -> PyResult<()> {
        self.run(py, &path, |client, path| async move {
            client.remove(path, ExpectedKind::Directory, None).await.map(drop)
        })
    }

    fn remove(&self, py: Python<'_>, path: OsString, recursive: bool) -> PyResult<()> {
        self.run(py, &path, |client, path| async move { client.unlink(&path, recursive).await })
    }

    fn rename(&self, py: Python<'_>, path: OsString, to: OsString) -> PyResult<()> {
        self.run(py, &path, |client, path| async move { client.replace(&path, to.as_bytes()).await })
    }

    fn set_mtime(&self, py: Python<'_>, path: OsString, mtime_ns: i64) -> PyResult<()> {
        self.run(py, &path, |client, path| async move { client.set_attr(&path, None, Some(mtime_ns)).await })
    }

    fn copy(&self, py: Python<'_>, path: OsString, to: OsString) -> PyResult<()> {
        let from = self.place(&path)?;
        let to = self.place(&to)?;
        self.0.session.run(py, &path, async move { from.copy_to(to).await })
    }

    fn open(&self, py: Python<'_>, path: OsString) -> PyResult<Reader> {
        let place = self.place(&path)?;
        let (object, reader) = self.0.session.run(py, &path, async move { place.open().await })?;
        Ok(Reader { path, object, size: reader.len(), reader: InSession::new(&self.0.session, reader) })
    }

    fn reopen(&self, py: Python<'_>, inherited: &Reader) -> PyResult<Reader> {
        let path = inherited.path.clone();
        let object = inherited.object.clone();
        let (object, reader) = self.run(py, &path, |client, _| async move {
            let reader = client.bucket(client.directory()).open(&object).await?;
            Ok((object, reader))
        })?;
        Ok(Reader { path, object, size: inherited.size, reader: InSession::new(&self.0.session, reader) })
    }

    fn create(&self, py: Python<'_>, path: OsString, mode: &str) -> PyResult<Writer> {
        let mode = match mode {
            "wb" => Mode::Replace,
            "xb" => Mode::Exclusive,
            "ab" => Mode::Append,
            _ => return Err(PyValueError::new_err(format!("mode {mode:?}: Cairn has r, w, x and a"))),
        };
        let draft = self.0.session.run(py, &path, self.place(&path)?.create(mode))?;
        Ok(Writer { path, draft: InSession::new(&self.0.session, draft) })
    }

    fn read_ranges(
        &self,
        py: Python<'_>,
        ranges: Vec<(OsString, Option<i64>, Option<i64>)>,
    ) -> PyResult<Vec<Py<PyAny>>> {
        // Each file is opened once, so that all of its ranges are of the same contents.
        let mut files = BTreeMap::<_, Arc<OnceCell<_>>>::new();
        let mut reads: Vec<BoxFuture<'static, client::Result<Vec<Bytes>>>> = vec![];
        for (path, start, end) in &ranges {
            let place = self.place(path)?;
            let start = *start;
            let end = *end;
            let file = files.entry(path).or_default().clone();
            reads.push(Box::pin(async move {
                let opened = file.get_or_init(|| place.open()).await;
                let (_, reader) = opened.as_ref().map_err(Clone::clone)?;
                let at = |index| offset(index, reader.len());
                read(reader, start.map_or(0, at), end.map_or(u64::MAX, at)).await
            }));
        }
        drop(files);
        let all = stream::iter(reads).buffered(RANGES_AT_ONCE).boxed();
        let results: Vec<_> =
            self.0.session.run(py, OsStr::new("/"), async move { Ok(all.collect().await) })?;
        let to_python = |(result, (path, ..)): (client::Result<Vec<_>>, (OsString, _, _))| match result {
            Ok(pieces) => Ok(joined(py, &pieces)?.into_any().unbind()),
            Err(error) => Ok(exception(&error, &path).into_value(py).into_any()),
        };
        results.into_iter().zip(ranges).map(to_python).collect()
    }
}
