//! Creates, renames and deletes files and directories, and restores them from the trash.

use crate::layout::allocation::FILE_MODE;
use crate::masters::unpack;
use crate::{Changes, Client, Result};
use common::limits::LIST_PAGE_MAX;
use common::wire::client_master::{Attr, ExpectedKind, MasterRequest, Mutation, SetTime, TrashEntry};
use common::{Feature, FileId};

impl Client {
    /// Creates a directory. With `parents`, behaves like `mkdir -p`.
    pub async fn mkdir(&self, path: &[u8], parents: bool, mode: u32) -> Result<()> {
        let path = path.into();
        let owner = self.inner.config.owner;
        self.mutate(Mutation::Mkdir { path, parents, mode, owner }).await.map(drop)
    }

    /// Creates an empty file if there is none.
    pub async fn create(&self, path: &[u8], exclusive: bool) -> Result<Attr> {
        Ok(self.create_file(path.into(), FILE_MODE, self.inner.config.owner, exclusive, false).await?.attr)
    }

    /// Creates a symlink. A file with this path is replaced.
    pub async fn symlink(&self, path: &[u8], target: &[u8]) -> Result<()> {
        let owner = self.inner.config.owner;
        let mutation = Mutation::Symlink { path: path.into(), target: target.into(), parents: true, owner };
        self.mutate(mutation).await.map(drop)
    }

    /// Sets permission bits and modification time.
    pub async fn set_attr(&self, path: &[u8], mode: Option<u32>, mtime_ns: Option<i64>) -> Result<()> {
        let mtime = mtime_ns.map_or(SetTime::Keep, SetTime::At);
        if mtime_ns.is_some() {
            // Flush pending reports first, or the mtime of an earlier write would overwrite the new mtime.
            self.write_reports().send().await?;
        }
        self.change(path.into(), Changes { mode, mtime, ..Default::default() }).await.map(drop)
    }

    /// Renames a file or directory, atomically.
    pub async fn rename(&self, from: &[u8], to: &[u8], replace: bool) -> Result<()> {
        let change = Mutation::Rename { from: from.into(), to: to.into(), replace };
        self.inner.masters.mutate_with_deadline(change).await.map(drop)
    }

    /// Renames atomically. A replaced file goes into the trash, if all masters support that.
    pub async fn replace(&self, from: &[u8], to: &[u8]) -> Result<()> {
        if !self.admin().status().await?.has(Feature::Replace) {
            return self.rename(from, to, true).await;
        }
        let change = Mutation::Replace { from: from.into(), to: to.into() };
        self.inner.masters.mutate_with_deadline(change).await.map(drop)
    }

    /// Moves a file or directory into the trash.
    pub async fn unlink(&self, path: &[u8], recursive: bool) -> Result<()> {
        let path = path.into();
        let only = ExpectedKind::Anything;
        self.inner.masters.mutate_with_deadline(Mutation::Unlink { path, recursive, only }).await.map(drop)
    }

    /// Restores the newest entry of the trash that had this path.
    pub async fn undelete(&self, path: &[u8], to: &[u8]) -> Result<()> {
        self.mutate(Mutation::Undelete { path: path.into(), to: to.into() }).await.map(drop)
    }

    /// All entries of the trash, oldest first.
    pub async fn trash(&self) -> Result<Vec<TrashEntry>> {
        let after = |last: Option<&TrashEntry>| last.map_or((0, FileId(0)), TrashEntry::key);
        let request = |last: Option<&_>| MasterRequest::Trash { after: after(last), limit: LIST_PAGE_MAX };
        self.inner.masters.all_pages(request, |reply| Ok((unpack!(reply, Trash, "trash")?, true))).await
    }

    /// Deletes everything in the trash for good. A file keeps its space for 20 seconds after its deletion,
    /// and for as long as a program has it open.
    pub async fn empty_trash(&self) -> Result<()> {
        self.mutate(Mutation::EmptyTrash { before_ns: u64::MAX }).await.map(drop)
    }
}
