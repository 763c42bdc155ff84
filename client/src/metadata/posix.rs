//! POSIX operations, mainly for mounts: owners, links, special files, extended attributes, unlinked files.

use crate::masters::unpack;
use crate::stat::ReportedLength;
use crate::{Attr, CachedStat, Client, ExactStat, Result};
use common::limits::XATTR_VALUE_BYTES_MAX;
use common::wire::client_master::{
    AssumedRights, Condition, ExpectedKind, FileKind, MasterReply, MasterRequest, Mutation, NameChange,
    ORPHANS_MAX, Owner,
};
use common::wire::path::inode_path;
use common::{Code, FileId, Refusal};
use std::time::Instant;

pub use client_core::write_behind::AttrChange as Changes;

fn attr_mutation(path: Vec<u8>, Changes { mode, uid, gid, atime, mtime }: Changes) -> Mutation {
    Mutation::SetAttr { path, mode, atime, mtime, uid, gid }
}

fn xattr_mutation(path: Vec<u8>, name: &[u8], value: Option<&[u8]>, there: Option<bool>) -> Result<Mutation> {
    if value.is_some_and(|value| value.len() > XATTR_VALUE_BYTES_MAX) {
        return Err(Refusal::new(Code::AttributesTooBig, String::from_utf8_lossy(name)).into());
    }
    Ok(Mutation::SetXattr { path, name: name.to_vec(), value: value.map(<[u8]>::to_vec), there })
}

/// A change of names on behalf of `user`. `None` stands for a privileged user, who may also replace or remove
/// files of others.
fn mutation_by_user(user: Option<u32>, change: NameChange) -> Mutation {
    match (user, change) {
        (Some(user), change) => Mutation::ByUser { user, change },
        (None, NameChange::Rename { from, to, replace }) => Mutation::Rename { from, to, replace },
        (None, NameChange::Unlink { path, only }) => Mutation::Unlink { path, recursive: false, only },
        (None, NameChange::Exchange { a, b }) => Mutation::Exchange { a, b },
    }
}

impl Client {
    /// The owner of files that this client creates.
    pub fn owner(&self) -> Owner {
        self.inner.config.owner
    }

    pub(crate) async fn mutate_for_attr(&self, mutation: Mutation) -> Result<Attr> {
        unpack!(self.mutate(mutation).await?, Attr, "change of the name space")
    }

    pub(crate) async fn mutate_file(&self, mutation: Mutation) -> Result<CachedStat> {
        CachedStat::of_reply(self.mutate(mutation).await?, "change of a file")
    }

    /// Creates a directory with this owner.
    pub async fn make_directory(&self, path: Vec<u8>, mode: u32, owner: Owner) -> Result<Attr> {
        self.mutate_for_attr(Mutation::Mkdir { path, parents: false, mode, owner }).await
    }

    /// Creates a file with this owner, and with `chunk` also its first chunk, for data that follows soon.
    #[doc(hidden)]
    pub async fn make_file(&self, path: Vec<u8>, mode: u32, owner: Owner, chunk: bool) -> Result<ExactStat> {
        let asked = Instant::now();
        let made = self.create_file(path, mode, owner, true, chunk).await?;
        if let Some(chunk) = &made.chunk {
            self.inner.last_chunks.set_length(made.attr.file, chunk, ReportedLength::default(), asked);
        }
        Ok(made.into_exact_empty())
    }

    /// Creates a file. Without `exclusive`, an existing file is returned instead.
    pub(crate) async fn create_file(
        &self,
        path: Vec<u8>,
        mode: u32,
        owner: Owner,
        exclusive: bool,
        chunk: bool,
    ) -> Result<CachedStat> {
        let near = self.inner.config.rack.clone();
        self.mutate_file(Mutation::Create { path, mode, owner, exclusive, parents: false, chunk, near }).await
    }

    /// Makes a named pipe, socket or device.
    pub async fn make_special(
        &self,
        path: Vec<u8>,
        kind: FileKind,
        device: u32,
        mode: u32,
        owner: Owner,
    ) -> Result<Attr> {
        self.mutate_for_attr(Mutation::MakeSpecial { path, kind, device, mode, owner }).await
    }

    /// Creates a symlink with this owner.
    pub async fn make_symlink(&self, path: Vec<u8>, target: &[u8], owner: Owner) -> Result<Attr> {
        let target = target.to_vec();
        self.mutate_for_attr(Mutation::Symlink { path, target, parents: false, owner }).await
    }

    /// Gives a file, symlink or special file another name.
    pub async fn link(&self, from: Vec<u8>, to: Vec<u8>) -> Result<CachedStat> {
        self.mutate_file(Mutation::Link { from, to }).await
    }

    /// Exchanges two paths atomically. `user` is the acting user, or `None` if that is
    /// privileged.
    pub async fn exchange(&self, a: Vec<u8>, b: Vec<u8>, user: Option<u32>) -> Result<()> {
        self.mutate(mutation_by_user(user, NameChange::Exchange { a, b })).await.map(drop)
    }

    /// Removes a name: that of an empty directory, or of anything else. `user` is as in [`Self::exchange`].
    /// Returns the attributes of the parent directory.
    pub async fn remove(&self, path: Vec<u8>, only: ExpectedKind, user: Option<u32>) -> Result<Attr> {
        self.mutate_for_attr(mutation_by_user(user, NameChange::Unlink { path, only })).await
    }

    /// Renames atomically, and returns the renamed inode's attributes. `user` is as in `exchange`.
    #[doc(hidden)]
    pub async fn move_name(
        &self,
        from: Vec<u8>,
        to: Vec<u8>,
        replace: bool,
        user: Option<u32>,
    ) -> Result<Attr> {
        self.mutate_for_attr(mutation_by_user(user, NameChange::Rename { from, to, replace })).await
    }

    /// Changes attributes, and returns all of them.
    pub async fn change(&self, path: Vec<u8>, changes: Changes) -> Result<CachedStat> {
        self.mutate_file(attr_mutation(path, changes)).await
    }

    /// Like [`Self::change`], for an inode that must still have these rights.
    #[doc(hidden)]
    pub async fn change_assuming(&self, rights: AssumedRights, changes: Changes) -> Result<CachedStat> {
        let change = attr_mutation(inode_path(rights.file), changes);
        CachedStat::of_reply(self.mutate_assuming(rights, change).await?, "change of a file")
    }

    /// Like [`Self::set_xattr`], for an inode that must still have these rights.
    #[doc(hidden)]
    pub async fn set_xattr_assuming(
        &self,
        rights: AssumedRights,
        name: &[u8],
        value: Option<&[u8]>,
        there: Option<bool>,
    ) -> Result<()> {
        let change = xattr_mutation(inode_path(rights.file), name, value, there)?;
        self.mutate_assuming(rights, change).await.map(drop)
    }

    async fn mutate_assuming(&self, rights: AssumedRights, change: Mutation) -> Result<MasterReply> {
        if rights.owner.is_some() || rights.mode.is_some() {
            match self.mutate(change.clone().only_if(Condition::Rights(rights))).await {
                // With old masters, the mount's own check has to do.
                Err(error) if error.is_unsupported() => {}
                done => return done,
            }
        }
        self.mutate(change).await
    }

    /// Extended attributes: names and values.
    pub async fn xattrs(&self, path: Vec<u8>) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        unpack!(self.ask(MasterRequest::Xattrs { path }).await?, Xattrs, "extended attributes")
    }

    /// Sets or removes an extended attribute. `there` says whether it must exist already (`Some(true)`) or
    /// must not (`Some(false)`).
    pub async fn set_xattr(
        &self,
        path: Vec<u8>,
        name: &[u8],
        value: Option<&[u8]>,
        there: Option<bool>,
    ) -> Result<()> {
        self.mutate(xattr_mutation(path, name, value, there)?).await.map(drop)
    }

    /// Checks that a range of a file with this length could be filled with data now. Nothing is reserved, and
    /// masters of an earlier build check nothing.
    ///
    /// # Errors
    /// `QuotaExceeded` or `DiskFull`.
    #[doc(hidden)]
    pub async fn check_room(&self, file: FileId, length: u64, range: std::ops::Range<u64>) -> Result<()> {
        let request = MasterRequest::RoomFor { file, length, start: range.start, end: range.end };
        crate::support::error::if_supported(self.ask(request).await).map(drop)
    }

    /// Keeps the masters from deleting any of these open files that have been unlinked, for another period.
    #[doc(hidden)]
    pub async fn hold(&self, files: &[FileId]) -> Result<()> {
        for files in self.orphans_among(files).await?.chunks(ORPHANS_MAX) {
            self.mutate(Mutation::KeepOrphans { files: files.to_vec() }).await?;
        }
        Ok(())
    }

    /// Filters `files` for orphans: files that still exist, but have no name.
    #[doc(hidden)]
    pub async fn orphans_among(&self, files: &[FileId]) -> Result<Vec<FileId>> {
        let mut orphans = vec![];
        for files in files.chunks(ORPHANS_MAX) {
            let reply = self.ask(MasterRequest::Orphans { files: files.to_vec() }).await?;
            orphans.extend(unpack!(reply, Orphans, "files without a name")?);
        }
        Ok(orphans)
    }
}
