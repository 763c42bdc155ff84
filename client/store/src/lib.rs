//! A directory of a Cairn cluster as an `ObjectStore`, without a gateway. Paths are the keys of S3, so
//! gateways and mounts see the same objects.
//!
//! ```ignore
//! let client = Client::open_cluster("/etc/cairn/web1.toml").await?;
//! let store = CairnStore::open(&client, "/data").await?;
//! store.put_opts(&"log/0.json".into(), "{}".into(), PutMode::Create.into()).await?;
//! ```
//!
//! - Puts, copies and renames are atomic, also with a condition. Large copies share the chunks of their
//!   source.
//! - `AlreadyExists` and `Precondition` mean that nothing was changed. If the masters do not answer, the
//!   error is `Generic`, and `is_outcome_unknown` says that the change may have been made.
//! - An ETag is the version of the file, which a rename or `chmod` changes, too. It differs from the ETag at
//!   a gateway. Earlier versions are not kept, and tags are ignored.

#![warn(missing_docs)]

mod attributes;
mod errors;
mod meta;
mod upload;

pub use client::Client;
pub use errors::is_outcome_unknown;

use async_trait::async_trait;
use bytes::Bytes;
use client::objects::{Bucket, Condition, Content, Deletion, Object, ObjectReader, Put, names_of_key};
use client::{Code, FileKind};
use errors::{conditional_error, generic_error, path_error};
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use object_store::path::Path;
use object_store::{
    CopyMode, CopyOptions, Error, GetOptions, GetRange, GetResult, GetResultPayload, ListResult,
    MultipartUpload, ObjectMeta, ObjectStore, PutMode, PutMultipartOptions, PutOptions, PutPayload,
    PutResult, RenameOptions, RenameTargetMode, Result, coalesce_ranges, collect_bytes,
};
use std::fmt;
use std::ops::Range;

/// Ranges with a smaller gap between them are read as one, in bytes.
const COALESCE_GAP_BYTES: u64 = 64 * 1024;
const DELETE_BATCH_PATHS: usize = 1000;

/// The files below a directory of a cluster. Clones share one client.
#[derive(Clone)]
pub struct CairnStore {
    bucket: Bucket,
    directory: String,
}

impl CairnStore {
    /// The store in this directory, which must exist. Its path begins at the root of the cluster.
    pub async fn open(client: &Client, directory: &str) -> Result<CairnStore> {
        let directory = format!("/{}", directory.trim_matches('/'));
        let bucket = client.bucket(directory.as_bytes());
        client.wait_for_objects().await.map_err(generic_error)?;
        bucket.stat(b"").await.map_err(|error| path_error(&directory, error))?;
        Ok(CairnStore { bucket, directory })
    }

    /// Whether deleted and replaced objects go into the trash. By default they do not.
    pub fn with_trash(self, trash: bool) -> CairnStore {
        CairnStore { bucket: self.bucket.with_trash(trash), ..self }
    }

    async fn stat(&self, path: &Path) -> Result<Object> {
        let found = match self.bucket.stat(key(path)).await {
            // The empty path names the directory of the store.
            Ok(object) if object.attr.kind != FileKind::File => Err(Code::NotFound.into()),
            found => found,
        };
        found.map_err(|error| path_error(path, error))
    }

    async fn read(&self, path: &Path) -> Result<(Object, ObjectReader)> {
        let found = match self.bucket.get(key(path)).await {
            Ok((object, _)) if object.attr.kind != FileKind::File => Err(Code::NotFound.into()),
            found => found,
        };
        found.map_err(|error| path_error(path, error))
    }

    async fn put_payload(&self, path: &Path, payload: PutPayload, put: Put) -> client::Result<PutResult> {
        let info = if payload.content_length() == 0 {
            self.bucket.put(key(path), Content::Empty, put).await?
        } else {
            names_of_key(key(path))?;
            let mut writer = self.bucket.writer(key(path));
            upload::write(&mut writer, payload).await?;
            self.bucket.put(key(path), Content::Staged(&writer.finish().await?), put).await?
        };
        Ok(meta::put_result(&info))
    }

    fn list_after(&self, prefix: Option<&Path>, after: &[u8]) -> BoxStream<'static, Result<ObjectMeta>> {
        let prefix = directory_key(prefix);
        // A key that ends with `/` is an empty directory, and no path can name it.
        let items = self.bucket.list(prefix.as_bytes(), after, false);
        let files = items.try_filter(|item| std::future::ready(!item.key.ends_with('/')));
        files.map(move |item| meta::of_listed(&item.map_err(|error| path_error(&prefix, error))?)).boxed()
    }

    /// Deletes paths with as few requests as possible. Returns a result for each, in their order.
    async fn delete_all(self, paths: Vec<Result<Path>>) -> Vec<Result<Path>> {
        // One bad path must not fail the others.
        let checked = |path: Path| match names_of_key(key(&path)).err() {
            Some(refusal) => Err(path_error(&path, refusal.into())),
            None => Ok(path),
        };
        let paths: Vec<_> = paths.into_iter().map(|path| path.and_then(checked)).collect();
        let deletion = |path| Deletion::Key { key: key(path).into(), condition: Condition::Any };
        let deletions = paths.iter().flatten().map(deletion).collect();
        let mut refusals = self.bucket.delete(deletions).await.map(Vec::into_iter);
        let mut result_of = |path: Path| match refusals.as_mut().map(|codes| codes.next().flatten()) {
            Ok(None) => Ok(path),
            Ok(Some(code)) => Err(path_error(&path, common::Refusal::new(code, &path).into())),
            Err(error) => Err(path_error(&path, error.clone())),
        };
        paths.into_iter().map(|path| path.and_then(&mut result_of)).collect()
    }
}

fn key(path: &Path) -> &[u8] {
    path.as_ref().as_bytes()
}

/// The common prefix of all keys below a path.
fn directory_key(prefix: Option<&Path>) -> String {
    prefix.filter(|path| !key(path).is_empty()).map(|path| format!("{path}/")).unwrap_or_default()
}

fn range_stream(path: &Path, reader: &ObjectReader, range: &Range<u64>) -> BoxStream<'static, Result<Bytes>> {
    let path = path.clone();
    // `collect_bytes` polls an empty stream again after its end.
    let parts = reader.stream(range.start, range.end - range.start).fuse();
    parts.map_err(move |error| path_error(&path, error)).boxed()
}

#[async_trait]
impl ObjectStore for CairnStore {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let condition = match &options.mode {
            PutMode::Overwrite => Condition::Any,
            PutMode::Create => Condition::Absent,
            PutMode::Update(expected) => Condition::Is(meta::expected_version(path, expected)?),
        };
        let put = Put { condition, tag: None, attributes: attributes::to_xattrs(path, &options.attributes)? };
        self.put_payload(path, payload, put).await.map_err(|error| conditional_error(path, condition, error))
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let put = Put { attributes: attributes::to_xattrs(path, &options.attributes)?, ..Put::default() };
        self.bucket.stat_to_write(key(path)).await.map_err(|error| path_error(path, error))?;
        Ok(Box::new(upload::Upload::begin(self.bucket.clone(), path.clone(), put)))
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        if options.version.is_some() {
            let source = format!("{path}: objects have no versions; read it in a snapshot").into();
            return Err(Error::NotSupported { source });
        }
        let (object, reader) = if options.head {
            (self.stat(path).await?, None)
        } else {
            self.read(path).await.map(|(object, reader)| (object, Some(reader)))?
        };
        let meta = meta::of_object(path.clone(), &object.info);
        options.check_preconditions(&meta)?;
        let range = options.range.map_or(Ok(0..meta.size), |range| range.as_range(meta.size));
        let range = range.map_err(generic_error)?;
        let data = match reader {
            Some(reader) => range_stream(path, &reader, &range),
            None => stream::empty().boxed(),
        };
        let payload = GetResultPayload::Stream(data);
        let attributes = attributes::from_xattrs(path, &object.attributes);
        Ok(GetResult { payload, meta, range, attributes, extensions: Default::default() })
    }

    /// Looks the object up once, so that all ranges are of the same version.
    async fn get_ranges(&self, path: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        let (_, reader) = self.read(path).await?;
        let within = |range: &Range<u64>| GetRange::Bounded(range.clone()).as_range(reader.len());
        let ranges: Vec<_> = ranges.iter().map(within).collect::<Result<_, _>>().map_err(generic_error)?;
        let read = |range: Range<u64>| {
            collect_bytes(range_stream(path, &reader, &range), Some(range.end - range.start))
        };
        coalesce_ranges(&ranges, read, COALESCE_GAP_BYTES).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let store = self.clone();
        let results =
            paths.ready_chunks(DELETE_BATCH_PATHS).then(move |paths| store.clone().delete_all(paths));
        results.flat_map(stream::iter).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.list_after(prefix, b"")
    }

    fn list_with_offset(
        &self,
        prefix: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        self.list_after(prefix, key(offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let prefix = directory_key(prefix);
        let mut items = self.bucket.list(prefix.as_bytes(), b"", true).boxed();
        let mut common_prefixes = vec![];
        let mut objects = vec![];
        while let Some(item) = items.try_next().await.map_err(|error| path_error(&prefix, error))? {
            if item.is_prefix {
                common_prefixes.push(Path::parse(&item.key)?);
            } else if !item.key.ends_with('/') {
                objects.push(meta::of_listed(&item)?);
            }
        }
        Ok(ListResult { common_prefixes, objects, extensions: Default::default() })
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        let condition = match options.mode {
            CopyMode::Overwrite => Condition::Any,
            CopyMode::Create => Condition::Absent,
        };
        let (object, reader) = self.read(from).await?;
        let copy = async {
            names_of_key(key(to))?;
            let mut writer = self.bucket.writer(key(to));
            writer.copy(&reader, 0..reader.len()).await?;
            let put = Put { condition, ..self.bucket.describe_copy(key(from), object).await? };
            self.bucket.put(key(to), Content::Staged(&writer.finish().await?), put).await
        };
        copy.await.map(drop).map_err(|error| conditional_error(to, condition, error))
    }

    async fn rename_opts(&self, from: &Path, to: &Path, options: RenameOptions) -> Result<()> {
        let condition = match options.target_mode {
            RenameTargetMode::Overwrite => Condition::Any,
            RenameTargetMode::Create => Condition::Absent,
        };
        match self.bucket.put(key(to), Content::Moved(key(from)), Put { condition, ..Put::default() }).await {
            Ok(_) => Ok(()),
            Err(error) if error.code() == Some(Code::NotFound) => Err(path_error(from, error)),
            Err(error) => Err(conditional_error(to, condition, error)),
        }
    }
}

impl fmt::Display for CairnStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CairnStore({})", self.directory)
    }
}

impl fmt::Debug for CairnStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
