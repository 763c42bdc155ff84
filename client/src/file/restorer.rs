//! Makes inodes again after their originals, for rollbacks, streams and `snapshot restore`.
//!
//! All of them keep this order, so that data never has more readers or fewer replicas than its original:
//!
//! 1. An existing inode whose rights will change becomes private, and a new one is made private.
//! 2. A directory gets its policies, and a file its stamp.
//! 3. The contents arrive.
//! 4. The inode gets its rights, a file its home, and a directory its quota.

use crate::{Changes, Client, Copied, FileWriter, Result};
use common::wire::client_master::snapshots::{OriginalName, SnapshotChange};
use common::wire::client_master::{ACL_XATTRS, Attr, FileKind};
use common::wire::path::inode_path;
use common::{Code, Feature, FileId};

/// The steps that all restores share.
#[derive(Clone)]
pub struct Restorer {
    client: Client,
    /// Whether the masters pass policies and homes on for this client.
    inherits: bool,
}

/// The path of the directory in which a path has its last name.
fn directory_of(path: &[u8]) -> &[u8] {
    &path[..path.iter().rposition(|byte| *byte == b'/').map_or(path.len(), |at| at.max(1))]
}

impl Restorer {
    /// The mode of a file that has not got its rights yet.
    pub const PRIVATE_FILE: u32 = 0o600;
    /// The mode of a directory that has not got its rights yet.
    pub const PRIVATE_DIRECTORY: u32 = 0o700;

    /// Asks the masters what they support.
    pub async fn new(client: &Client) -> Result<Restorer> {
        let inherits =
            client.directory() == b"/" && client.admin().status().await?.has(Feature::FaithfulRestores);
        Ok(Restorer { client: client.clone(), inherits })
    }

    /// Keeps all other users out of an inode. The mode also masks its access control list.
    pub async fn make_private(&self, path: &[u8]) -> Result<()> {
        let uid = Some(self.client.owner().uid);
        let changes = Changes { mode: Some(Self::PRIVATE_DIRECTORY), uid, ..Default::default() };
        self.client.change(path.into(), changes).await.map(drop)
    }

    /// Makes the inode at a path private, unless it has the rights of its original.
    pub async fn guard(&self, path: &[u8], original: &Attr) -> Result<()> {
        let present = self.client.lookup(path).await?;
        let is_same = (present.mode, present.uid, present.gid) == (original.mode, original.uid, original.gid)
            && self.acl_of(present.file).await? == self.acl_of(original.file).await?;
        if is_same { Ok(()) } else { self.make_private(path).await }
    }

    async fn acl_of(&self, file: FileId) -> Result<Option<Vec<u8>>> {
        let all = self.client.xattrs(inode_path(file)).await?;
        Ok(all.into_iter().find(|(name, _)| name == ACL_XATTRS[0]).map(|(_, value)| value))
    }

    /// Gives a new directory the policies of its original while it is empty, and the quota when it is filled.
    pub async fn inherit_settings(&self, path: &[u8], from: FileId, is_filled: bool) -> Result<()> {
        if !self.inherits {
            return Ok(());
        }
        let directory = self.id_at(path).await?;
        self.inherit(directory, SnapshotChange::Inherit { from, is_filled }).await
    }

    /// Begins a put whose file has the policy of its original, a file of a snapshot.
    pub async fn put(&self, path: &[u8], from: FileId) -> Result<FileWriter> {
        let mut writer = self.client.put(path);
        if self.inherits {
            let file = writer.file(false).await?;
            self.inherit(FileId::ROOT, SnapshotChange::InheritStamp { file, from }).await?;
        }
        Ok(writer)
    }

    /// Copies a file of a snapshot to a path. The copy is private, unless it has its original's rights already.
    pub async fn copy(&self, original: &Attr, to: &[u8]) -> Result<Copied> {
        let mut writer = self.put(to, original.file).await?;
        let copied = self.client.copy_into(original, &mut writer).await?;
        let has_other_names = match self.client.lookup(to).await {
            Err(error) if error.code() == Some(Code::NotFound) => false,
            present => present.map(|it| it.kind == FileKind::File && it.links > 1)?,
        };
        if has_other_names {
            // Only a put that keeps the attributes also keeps the other names.
            self.guard(to, original).await?;
            writer.finish(Self::PRIVATE_FILE, original.mtime_ns, false).await?;
        } else {
            writer.publish(Self::PRIVATE_FILE, original.mtime_ns, false).await?;
        }
        Ok(copied)
    }

    /// Follows a name that an inode has got. If that is one of several, its directory becomes the file's home
    /// if it was at `original`, the same name in a snapshot. Without one, the file gets at least the replicas
    /// that the directory asks for.
    pub async fn on_named(&self, path: &[u8], original: Option<&[u8]>) -> Result<()> {
        if !self.inherits {
            return Ok(());
        }
        let Attr { file, kind, links, .. } = self.client.lookup(path).await?;
        if kind == FileKind::Directory || links < 2 {
            return Ok(());
        }

        let from = match original {
            Some(old) => Some(OriginalName {
                file: self.id_at(old).await?,
                directory: self.id_at(directory_of(old)).await?,
            }),
            None => None,
        };
        self.inherit(self.id_at(directory_of(path)).await?, SnapshotChange::InheritHome { file, from }).await
    }

    async fn id_at(&self, path: &[u8]) -> Result<FileId> {
        Ok(self.client.lookup(path).await?.file)
    }

    async fn inherit(&self, directory: FileId, change: SnapshotChange) -> Result<()> {
        match self.client.admin().manage_snapshots(directory, change).await {
            // A client that keeps history is a limited one, also if its directory is the root.
            Err(error) if error.code() == Some(Code::NoRight) => Ok(()),
            done => done,
        }
    }
}
