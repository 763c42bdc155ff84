//! Uses the files below a directory as objects, which are put, read, listed and deleted by key. Each change
//! is atomic, and can have a condition. Start with [`Client::bucket`].

mod content_type;
mod lengths;
mod lifecycle;
mod parts;
mod reader;
mod writer;

pub use common::wire::objects::{
    Attributes, Condition, ContentTag, Crc, Deletion, KEY_BYTES_MAX, Listed, OBJECT_PAGE_MAX, Object,
    ObjectInfo, ObjectPage, S3Key, UPLOADS, Version, names_of_key,
};
pub use content_type::implied_content_type;
pub use reader::{DataState, ObjectReader};
pub use writer::{ObjectWriter, Staged};

use crate::support::error::if_supported;
use crate::{Client, Error, Result};
use common::wire::client_master::{MasterReply, MasterRequest, Mutation};
use common::wire::encoded_len;
use common::wire::objects::{
    BucketRef, DELETIONS_BYTES_MAX, DELETIONS_MAX, DeleteObjects, ListObjects, ObjectReply, PutObject,
    Source, StatObject,
};
use common::wire::path::inode_path;
use common::{ClientNumber, Code, Feature, Refusal};
use futures::future::BoxFuture;
use futures::stream;
use futures::stream::{Stream, TryStreamExt};

/// Maximum size of the names and values of an object's attributes.
pub const ATTRIBUTES_BYTES_MAX: usize = 16 * 1024;

/// A directory whose files are used by their keys. A key is the path below it.
#[derive(Clone)]
pub struct Bucket {
    client: Client,
    location: BucketRef,
    uses_trash: bool,
}

/// The data of an object.
#[derive(Clone, Copy)]
pub enum Content<'a> {
    /// Data that an `ObjectWriter` has stored. After a refused put, the data can be used again.
    Staged(&'a Staged),
    /// No data. With a key that ends with `/`, the object is a directory.
    Empty,
    /// The data of the existing object, which only gets new attributes.
    Present,
    /// The object with this other key, which is renamed.
    Moved(&'a [u8]),
}

/// How an object is put.
#[derive(Clone, Debug, Default)]
pub struct Put {
    /// The precondition on the object that currently has the key.
    pub condition: Condition,
    /// Digests of the data.
    pub tag: Option<ContentTag>,
    /// Extended attributes, whose names begin with `user.s3.`.
    pub attributes: Attributes,
}

impl Client {
    /// Waits until the masters accept requests about objects, which takes seconds after an upgrade.
    ///
    /// # Errors
    /// A master is of an earlier version.
    pub async fn wait_for_objects(&self) -> Result<()> {
        self.wait_for_feature(Feature::Objects, |what| tracing::info!("waiting for {what}")).await.map(drop)
    }

    /// The directory at this path as a bucket. Nothing is sent, so it need not exist yet.
    pub fn bucket(&self, path: &[u8]) -> Bucket {
        Bucket {
            client: self.clone(),
            location: BucketRef { path: path.into(), s3_key: None },
            uses_trash: false,
        }
    }
}

impl Bucket {
    /// A view of this bucket that acts on behalf of an S3 key, whose directory and rights then apply, too.
    #[doc(hidden)]
    pub fn for_s3_key(&self, s3_key: ClientNumber) -> Bucket {
        Bucket { location: BucketRef { s3_key: Some(s3_key), ..self.location.clone() }, ..self.clone() }
    }

    /// Whether deleted and replaced objects go into the trash. By default they do not.
    pub fn with_trash(self, trash: bool) -> Bucket {
        Bucket { uses_trash: trash, ..self }
    }

    /// The directory with this key, as a bucket of its own.
    pub fn below(&self, key: &[u8]) -> Bucket {
        Bucket { location: BucketRef { path: self.path_of(key), ..self.location.clone() }, ..self.clone() }
    }

    /// The client that sends the requests.
    pub fn client(&self) -> &Client {
        &self.client
    }

    fn path_of(&self, key: &[u8]) -> Vec<u8> {
        [&self.location.path[..], b"/", key].concat()
    }

    /// The object with this key, or the bucket's directory for an empty key. Its length includes all that a
    /// mount has synced or closed, as in listings and conditions.
    ///
    /// # Errors
    /// `NotFound` if there is no such object, `NoBucket` if there is no bucket.
    pub async fn stat(&self, key: &[u8]) -> Result<Object> {
        self.with_exact_length(self.look_up(key, false).await?).await
    }

    /// Checks that this key may be written, before data is sent. Returns the object that has it now.
    pub async fn stat_to_write(&self, key: &[u8]) -> Result<Option<Object>> {
        match self.look_up(key, true).await {
            Err(error) if error.code() == Some(Code::NotFound) => Ok(None),
            found => self.with_exact_length(found?).await.map(Some),
        }
    }

    /// An object as the masters know it.
    async fn look_up(&self, key: &[u8], to_write: bool) -> Result<Object> {
        if !key.is_empty() {
            names_of_key(key)?;
        }
        let request = StatObject { bucket: self.location.clone(), key: key.into(), to_write };
        match self.client.ask(MasterRequest::StatObject(request)).await? {
            MasterReply::Object(ObjectReply::Object(object)) => Ok(*object),
            _ => Err(Error::Unexpected("look up an object")),
        }
    }

    /// One page of the keys that begin with `prefix` and are greater than `after`. With `delimited`,
    /// directories are listed as prefixes. A page can be empty although more follow.
    pub async fn list_page(
        &self,
        prefix: &[u8],
        after: &[u8],
        delimited: bool,
        limit: u32,
    ) -> Result<ObjectPage> {
        // Overlong arguments might not fit into a request. No key is that long, so truncate them.
        let cut = |text: &[u8]| text[..text.len().min(2 * KEY_BYTES_MAX)].to_vec();
        let bucket = self.location.clone();
        let prefix = cut(prefix);
        let after = cut(after);
        let request = ListObjects { bucket, prefix, after, delimited, limit };
        let reply =
            match if_supported(self.client.ask(MasterRequest::ListObjectsPlus(request.clone())).await)? {
                Some(reply) => reply,
                // Masters of earlier builds do not tell which files are open.
                None => self.client.ask(MasterRequest::ListObjects(request)).await?,
            };
        match reply {
            MasterReply::Object(ObjectReply::PagePlus(mut page, open)) => {
                self.correct_lengths(&mut page, open).await.map(|()| page)
            }
            MasterReply::Object(ObjectReply::Page(page)) => Ok(page),
            _ => Err(Error::Unexpected("list objects")),
        }
    }

    /// The items of all pages, which are requested when they are needed.
    pub fn list(
        &self,
        prefix: &[u8],
        after: &[u8],
        delimited: bool,
    ) -> impl Stream<Item = Result<Listed>> + Send + use<> {
        let first = (self.clone(), prefix.to_vec(), Some(after.to_vec()));
        let pages = stream::try_unfold(first, move |(bucket, prefix, after)| async move {
            let Some(after) = after else { return Ok::<_, Error>(None) };
            let page = bucket.list_page(&prefix, &after, delimited, OBJECT_PAGE_MAX).await?;
            Ok(Some((stream::iter(page.items.into_iter().map(Ok)), (bucket, prefix, page.next))))
        });
        pages.try_flatten()
    }

    /// Creates or replaces the object with this key. When this returns, the object is durable and everybody
    /// sees it.
    ///
    /// # Errors
    /// After a refusal nothing has changed. After `Error::Unknown` the object may have been put.
    pub async fn put(&self, key: &[u8], content: Content<'_>, put: Put) -> Result<ObjectInfo> {
        let source = match content {
            Content::Staged(staged) => staged.source(),
            Content::Empty => Source::Empty,
            Content::Present => Source::Present,
            Content::Moved(from) => {
                names_of_key(from)?;
                Source::Moved { from: from.into() }
            }
        };
        let info = self.put_from(key, source, put).await?;
        if let Content::Staged(staged) = content {
            staged.mark_named();
        }
        Ok(info)
    }

    async fn put_from(&self, key: &[u8], source: Source, put: Put) -> Result<ObjectInfo> {
        check_new_key(key)?;
        let Put { condition, tag, attributes } = put;
        if encoded_len(&attributes) > ATTRIBUTES_BYTES_MAX {
            return Err(Refusal::new(Code::AttributesTooBig, String::from_utf8_lossy(key)).into());
        }
        self.report_length(key, condition).await?;
        let bucket = self.location.clone();
        let key = key.into();
        let trash = self.uses_trash;
        let put = PutObject { bucket, key, source, condition, tag, attributes, trash };
        match self.mutate_or_fence(Mutation::PutObject(Box::new(put))).await? {
            MasterReply::Object(ObjectReply::Put(info)) => Ok(info),
            _ => Err(Error::Unexpected("put an object")),
        }
    }

    /// Sets or removes one extended attribute of an object from `stat_to_write`, which has checked the
    /// rights. The object keeps its modification time and its tag, but gets another version.
    pub async fn set_attribute(&self, object: &Object, name: &[u8], value: Option<&[u8]>) -> Result<()> {
        match self.client.set_xattr(inode_path(object.info.version.file), name, value, None).await {
            // Another client has removed the attribute or object. Treat this change as having come first.
            Err(error) if matches!(error.code(), Some(Code::NoSuchAttribute | Code::NoSuchFileId)) => Ok(()),
            done => done,
        }
    }

    /// Performs a single deletion.
    pub async fn delete_one(&self, deletion: Deletion) -> Result<()> {
        let about = String::from_utf8_lossy(deleted_name(&deletion)).into_owned();
        match self.delete(vec![deletion]).await?.pop().flatten() {
            Some(code) => Err(Refusal::new(code, about).into()),
            None => Ok(()),
        }
    }

    /// Performs many deletions, in as few requests as possible. Returns for each `None`, or the code of its
    /// refusal.
    ///
    /// # Errors
    /// A request has failed. The deletions of earlier requests remain in effect.
    pub async fn delete(&self, deletions: Vec<Deletion>) -> Result<Vec<Option<Code>>> {
        if deletions.iter().any(|deletion| deleted_name(deletion).len() > KEY_BYTES_MAX) {
            return Err(
                Refusal::new(Code::TooLong, format!("a key has more than {KEY_BYTES_MAX} bytes")).into()
            );
        }

        let mut results = Vec::with_capacity(deletions.len());
        for batch in deletion_batches(deletions) {
            let count = batch.len();
            for deletion in &batch {
                if let Deletion::Key { key, condition } = deletion {
                    self.report_length(key, *condition).await?;
                }
            }

            match self.mutate_or_fence(Mutation::DeleteObjects(self.delete_request(batch))).await? {
                MasterReply::Object(ObjectReply::Deleted(codes)) if codes.len() == count => {
                    results.extend(codes)
                }
                _ => return Err(Error::Unexpected("delete objects")),
            }
        }
        Ok(results)
    }

    fn delete_request(&self, deletions: Vec<Deletion>) -> DeleteObjects {
        DeleteObjects { bucket: self.location.clone(), deletions, trash: self.uses_trash }
    }

    /// Sends deletions in the background, with this client's rights instead of an S3 key's.
    fn delete_later(&self, deletions: Vec<Deletion>) {
        let client = self.client.clone();
        let mut request = self.delete_request(deletions);
        request.bucket.s3_key = None;
        self.client.inner.uploads.clean_up(async move {
            if let Err(error) = client.mutate(Mutation::DeleteObjects(request)).await {
                tracing::debug!(%error, "cannot clean up after a change; the masters do it within an hour");
            }
        });
    }

    /// Sends a mutation, and fences it if it gets no reply. If the caller cancels before the deadline, or the
    /// masters support no deadlines, the mutation could arrive late and undo the caller's next change. So an
    /// empty mutation follows, which marks the earlier request as abandoned, and the masters then refuse it.
    fn mutate_or_fence(&self, change: Mutation) -> BoxFuture<'_, Result<MasterReply>> {
        Box::pin(async move {
            struct Fence<'a>(Option<&'a Bucket>);
            impl Drop for Fence<'_> {
                fn drop(&mut self) {
                    if let Some(bucket) = self.0 {
                        bucket.delete_later(vec![]);
                    }
                }
            }
            let mut fence = Fence(Some(self));
            let answer = Box::pin(self.client.inner.masters.mutate_with_deadline(change)).await;
            if !matches!(answer, Err(Error::Unknown { .. })) {
                fence.0 = None;
            }
            answer
        })
    }
}

/// Refuses a key that is no valid file name, or that listings would hide. Upload directories are allowed, and
/// so are parts, whose keys are relative to such a directory. Existing keys can be read and deleted even if
/// they fail this check.
pub fn check_new_key(key: &[u8]) -> Result<()> {
    let (names, is_directory) = names_of_key(key)?;
    if let Some(bad) = String::from_utf8_lossy(key).chars().find(|c| c.is_control() || is_outside_xml(*c)) {
        let about = format!("a new key cannot contain the character U+{:04X}", u32::from(bad));
        return Err(Refusal::new(Code::BadName, about).into());
    }
    if !is_directory && names.contains(&UPLOADS.as_bytes()) {
        let about = format!("the part {UPLOADS:?} of the key is reserved for uploads in parts");
        return Err(Refusal::new(Code::BadName, about).into());
    }
    Ok(())
}

/// Whether a character is valid in a file name, but cannot be expressed in XML.
#[doc(hidden)]
pub fn is_outside_xml(c: char) -> bool {
    matches!(c, '\u{fffe}' | '\u{ffff}')
}

fn deleted_name(deletion: &Deletion) -> &[u8] {
    match deletion {
        Deletion::Key { key: name, .. }
        | Deletion::Upload(name)
        | Deletion::EmptyDirectory(name)
        | Deletion::EmptyTree(name) => name,
        Deletion::Unnamed(_) => b"",
    }
}

/// Splits deletions into lists that each fit into one request.
fn deletion_batches(deletions: Vec<Deletion>) -> Vec<Vec<Deletion>> {
    let mut batches: Vec<Vec<Deletion>> = vec![];
    let mut bytes: usize = 0;
    for deletion in deletions {
        let len = encoded_len(&deletion);
        match batches.last_mut() {
            Some(last) if last.len() < DELETIONS_MAX && bytes + len <= DELETIONS_BYTES_MAX => {
                last.push(deletion);
                bytes += len;
            }
            _ => {
                batches.push(vec![deletion]);
                bytes = len;
            }
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_object_gets_a_key_that_listings_skip() {
        let keys = ["a/.cairn-uploads/b", ".cairn-uploads", ".cairn-uploads/1/", "a.cairn-uploads"];
        let refusals = keys.map(|key| check_new_key(key.as_bytes()).err().and_then(|error| error.code()));
        assert_eq!(refusals, [Some(Code::BadName), Some(Code::BadName), None, None]);
    }

    #[test]
    fn deletions_are_split_by_number_and_by_size() {
        let sizes = |count: usize, len: usize| {
            let deletion = Deletion::Key { key: vec![b'k'; len], condition: Condition::Any };
            deletion_batches(vec![deletion; count]).iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(sizes(0, 1), [0; 0]);
        assert_eq!(sizes(501, 1), [250, 250, 1]);
        assert_eq!(sizes(100, KEY_BYTES_MAX), [47, 47, 6]);
    }
}
