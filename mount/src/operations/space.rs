//! Computes the size and free space for statfs(2) from the directory's quotas and label.

use crate::kernel::Outcome;
use crate::operations::Mount;
use crate::view::replies::StatfsSpace;
use common::wire::path::inode_path;
use common::{Code, FileId};

impl Mount {
    /// The size and the free space for an inode, in bytes. `root` is the mounted directory.
    pub async fn space(&self, id: FileId, root: FileId) -> Outcome<StatfsSpace> {
        // Query the parent directory: a request about a file would recall the directory's delegation.
        let queried = self.pending.nearest_sent_inode(self.view.inodes().directory_of_file(id).unwrap_or(id));
        match self.space_of(queried).await {
            // The inode is in a snapshot, or was deleted.
            Err(error) if queried != root && error.code() == Some(Code::NoSuchFileId) => {
                Ok(self.space_of(root).await?)
            }
            space => Ok(space?),
        }
    }

    async fn space_of(&self, id: FileId) -> client::Result<StatfsSpace> {
        if let Some(space) = self.client.admin().space(&inode_path(id)).await? {
            return Ok(StatfsSpace { total: space.total, free: space.free });
        }
        let stores = self.client.admin().stores().await?;
        let policy = self.client.admin().policy(&inode_path(id)).await?;
        let replicas = u64::from(policy.replication.unwrap_or(1).max(1));
        let live = || stores.iter().filter(|s| s.up);
        let capacity: u64 = live().map(|s| s.capacity).sum();
        let used: u64 = live().map(|s| s.used).sum();
        Ok(StatfsSpace { total: capacity / replicas, free: capacity.saturating_sub(used) / replicas })
    }
}
