//! Reads and writes files as objects: a reader keeps the contents that it has opened, and new contents appear
//! at once.

use crate::session::InSession;
use bytes::Bytes;
use client::objects::{Bucket, Condition, Content, Object, ObjectReader, ObjectWriter, Put, Staged};
use client::{Attr, Client, Code, Error, FileKind, Result};
use common::Refusal;
use common::limits::WRITE_BYTES_MAX;
use futures::TryStreamExt;
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

/// How much of a write is copied out of Python's memory at a time.
const STEP_BYTES: usize = 8 * WRITE_BYTES_MAX;
/// The mode of new files, which is also the mode that the masters give to every object.
const FILE_MODE: u32 = 0o644;

/// A path as a key of a bucket.
#[derive(Clone)]
pub struct Place {
    bucket: Bucket,
    key: Vec<u8>,
    path: Vec<u8>,
}

impl Place {
    /// Splits a path into a bucket and a key, since files are written as objects. The bucket is the directory
    /// to which the client is limited, if the path lies in it, and else the root. Files that are replaced
    /// through this bucket go into the trash, as with the `cairn` command.
    pub fn of(client: &Client, path: &OsStr) -> Place {
        let path = path.as_bytes();
        let own = path.strip_prefix(client.directory()).and_then(|rest| rest.strip_prefix(b"/"));
        let (bucket, key) = match own {
            Some(key) => (client.directory(), key),
            None => (&b"/"[..], path.strip_prefix(b"/").unwrap_or(path)),
        };
        Place { bucket: client.bucket(bucket).with_trash(true), key: key.into(), path: path.into() }
    }

    fn refusal(&self, code: Code) -> Error {
        Refusal::new(code, String::from_utf8_lossy(&self.path)).into()
    }

    /// Finds out why the path cannot be opened as an object, for a precise error.
    async fn why_no_object(&self) -> Error {
        match self.bucket.client().lookup(&self.path).await.map(|attr| attr.kind) {
            Ok(FileKind::Directory) => self.refusal(Code::IsADirectory),
            // The file was created after the failed open.
            Ok(FileKind::File) => self.refusal(Code::NotFound),
            Ok(_) => Refusal::new(Code::BadArgument, "it is a symbolic link or a special file").into(),
            Err(error) => error,
        }
    }

    pub async fn open(&self) -> Result<(Object, ObjectReader)> {
        match self.bucket.get(&self.key).await {
            Ok((object, reader)) if object.attr.kind == FileKind::File => Ok((object, reader)),
            Err(error) if error.code() != Some(Code::NotFound) => Err(error),
            _ => Err(self.why_no_object().await),
        }
    }

    /// Starts a draft of the file's new contents. Fails early if the draft could not be committed later.
    pub async fn create(self, mode: Mode) -> Result<Draft> {
        let present = self.bucket.stat_to_write(&self.key).await?;
        let mut writer = self.bucket.writer(&self.key);
        let mut put = Put::default();
        match (mode, present) {
            (_, Some(object)) if object.attr.kind != FileKind::File => {
                return Err(self.refusal(Code::IsADirectory));
            }
            (Mode::Replace, _) => {}
            (Mode::Exclusive | Mode::Append, None) => put.condition = Condition::Absent,
            (Mode::Exclusive, Some(_)) => return Err(self.refusal(Code::Exists)),
            // An append needs a conditional put, and a put resets the file's mode.
            (Mode::Append, Some(object)) if is_private(&object.attr) => {
                let why =
                    "an append would let all users read this file; read it, and write it with mode \"wb\"";
                return Err(Refusal::new(Code::NoRight, why).into());
            }
            (Mode::Append, Some(object)) => {
                let reader = self.bucket.open(&object).await?;
                writer.copy(&reader, 0..reader.len()).await?;
                put.condition = Condition::Is(object.info.version);
            }
        }
        Ok(Draft { place: self, put, data: Data::Open(Box::new(writer)) })
    }

    /// Puts a new file, or replaces the contents of the present one, which keeps its owner and mode. The
    /// masters decide which, since the file can be created or get another mode at any time.
    async fn replace(&self, data: &Staged, put: Put) -> Result<()> {
        let put = Put { condition: Condition::Absent, ..put };
        match self.bucket.put(&self.key, Content::Staged(data), put).await {
            Err(error) if matches!(error.code(), Some(Code::ConditionFailed | Code::Exists)) => {
                data.rewrite(&self.path, FILE_MODE).await.map(drop)
            }
            done => done.map(drop),
        }
    }

    /// Copies the file, by reference where it can.
    pub async fn copy_to(&self, to: Place) -> Result<()> {
        let (object, reader) = self.open().await?;
        let mut writer = to.bucket.writer(&to.key);
        writer.copy(&reader, 0..reader.len()).await?;
        let put = self.bucket.describe_copy(&self.key, object).await?;
        Draft { place: to, put, data: Data::Open(Box::new(writer)) }.commit().await
    }
}

/// Whether some users may be unable to read a file, because of its mode or an access control list.
fn is_private(file: &Attr) -> bool {
    const ALL_READ: u32 = 0o444;
    const HAS_ACL: u32 = 1;
    file.mode & ALL_READ != ALL_READ || file.device & HAS_ACL != 0
}

/// Reads a range, or less at the end of the file.
pub async fn read(reader: &ObjectReader, start: u64, end: u64) -> Result<Vec<Bytes>> {
    reader.stream(start, end.min(reader.len()).saturating_sub(start)).try_collect().await
}

/// Joins pieces of data, without the interpreter's lock if that takes long.
pub fn joined<'py>(py: Python<'py>, pieces: &[Bytes]) -> PyResult<Bound<'py, PyBytes>> {
    let length = pieces.iter().map(Bytes::len).sum();
    PyBytes::new_with(py, length, |all| {
        let mut copy = || {
            let mut at = 0;
            for piece in pieces {
                all[at..at + piece.len()].copy_from_slice(piece);
                at += piece.len();
            }
        };
        if length > WRITE_BYTES_MAX {
            py.detach(copy)
        } else {
            copy()
        }
        Ok(())
    })
}

/// A file that is open for reading.
#[pyclass(frozen, module = "cairnfs._native")]
pub struct Reader {
    pub path: OsString,
    /// What a forked child needs to open the same contents.
    pub object: Object,
    #[pyo3(get)]
    pub size: u64,
    pub reader: InSession<ObjectReader>,
}

#[pymethods]
impl Reader {
    fn read<'py>(&self, py: Python<'py>, start: u64, end: u64) -> PyResult<Bound<'py, PyBytes>> {
        let reader = self.reader.get(&self.path)?.clone();
        joined(py, &self.reader.session.run(py, &self.path, async move { read(&reader, start, end).await })?)
    }
}

/// What a write does if the file exists already.
#[derive(Clone, Copy)]
pub enum Mode {
    Replace,
    Exclusive,
    /// The new contents begin with the existing data. The commit fails if the file changes in the meantime.
    Append,
}

/// New contents of a file, which nobody sees yet.
pub struct Draft {
    place: Place,
    put: Put,
    data: Data,
}

enum Data {
    Open(Box<ObjectWriter>),
    Durable(Staged),
}

impl Data {
    async fn finish(self) -> Result<Staged> {
        match self {
            Data::Open(writer) => writer.finish().await,
            Data::Durable(staged) => Ok(staged),
        }
    }
}

impl Draft {
    async fn write(mut self, blocks: Vec<Bytes>) -> Result<Draft> {
        let Data::Open(writer) = &mut self.data else {
            return Err(Refusal::new(Code::BadArgument, "a write after the end of the file").into());
        };
        for block in blocks {
            writer.write(block).await?;
        }
        Ok(self)
    }

    async fn finish(self) -> Result<Draft> {
        Ok(Draft { data: Data::Durable(self.data.finish().await?), place: self.place, put: self.put })
    }

    async fn commit(self) -> Result<()> {
        let Draft { place, put, data } = self;
        let data = data.finish().await?;
        if put.condition == Condition::Any {
            return place.replace(&data, put).await;
        }
        let is_exclusive = put.condition == Condition::Absent;
        match place.bucket.put(&place.key, Content::Staged(&data), put).await {
            Err(error) if is_exclusive && error.code() == Some(Code::ConditionFailed) => {
                Err(place.refusal(Code::Exists))
            }
            done => done.map(drop),
        }
    }
}

/// A file that is being written. After a call that has failed or was interrupted, it cannot be committed.
#[pyclass(module = "cairnfs._native")]
pub struct Writer {
    pub path: OsString,
    pub draft: InSession<Draft>,
}

#[pymethods]
impl Writer {
    fn write(&mut self, py: Python<'_>, data: &[u8]) -> PyResult<()> {
        for step in data.chunks(STEP_BYTES) {
            let blocks = step.chunks(WRITE_BYTES_MAX).map(Bytes::copy_from_slice).collect();
            let draft = self.draft.take(&self.path)?;
            let draft = self.draft.session.run(py, &self.path, draft.write(blocks))?;
            self.draft.put_back(draft);
        }
        Ok(())
    }

    fn finish(&mut self, py: Python<'_>) -> PyResult<()> {
        let draft = self.draft.take(&self.path)?;
        let draft = self.draft.session.run(py, &self.path, draft.finish())?;
        self.draft.put_back(draft);
        Ok(())
    }

    fn commit(&mut self, py: Python<'_>) -> PyResult<()> {
        let draft = self.draft.take(&self.path)?;
        self.draft.session.run(py, &self.path, draft.commit())
    }

    fn discard(&mut self) {
        self.draft.clear();
    }
}
