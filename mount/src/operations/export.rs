//! Finds inodes for the file handles of NFS. A handle leads only to what a path from the mounted directory
//! leads to. So that of a file in the trash, or of one that was moved away, is stale.

use crate::kernel::attr::KernelAttr;
use crate::kernel::{EntryName, Errno, Outcome};
use crate::operations::Mount;
use common::FileId;

/// The masters are asked about an inode that lies deeper than this.
const CACHED_DEPTH_MAX: usize = 64;

/// Answers the lookup of `.`, by which the kernel finds an inode that it has forgotten.
pub async fn look_up_handle(mount: &Mount, id: FileId) -> Outcome<KernelAttr> {
    parent_of(mount, id).await.map_err(as_temporary)?;
    mount.stats().fetch_attr(id, !mount.view.is_strict()).await.map_err(as_temporary)
}

/// Answers the lookup of `..`, by which the kernel connects such a directory to the root.
pub async fn look_up_parent(mount: &Mount, id: FileId) -> Outcome<KernelAttr> {
    let parent = parent_of(mount, id).await.map_err(as_temporary)?;
    mount.stats().fetch_attr(parent, true).await.map_err(as_temporary)
}

/// The kernel reports a handle as stale if its lookup fails with `EIO`, although the servers may only be down.
/// It passes `ENOMEM` on, and its NFS server then tells the client to try again.
fn as_temporary(errno: Errno) -> Errno {
    if errno == Errno::EIO { Errno::ENOMEM } else { errno }
}

async fn parent_of(mount: &Mount, id: FileId) -> Outcome<FileId> {
    mount.client.parent_within(mount.view.root(), id).await?.ok_or_else(|| {
        tracing::warn!("a file handle is stale, because the masters are too old to resolve it: upgrade them");
        Errno::ESTALE
    })
}

/// An inode in a request of an NFS server.
#[derive(Clone, Copy)]
pub struct ExportedInode {
    pub id: FileId,
    /// Whether an open file needs no path. Without its attributes, a client could neither unlock nor close it.
    pub accepts_open: bool,
}

pub async fn prepare_use(mount: &Mount, inode: ExportedInode) -> Outcome<()> {
    // This ends the deferral of a new file's attributes, since the server reports each change as durable.
    mount.pending.send_deferred(inode.id).await;
    if inode.accepts_open && mount.handles.has_handles(inode.id) {
        return Ok(());
    }
    check_reachable(mount, inode.id).await
}

/// Fails with `ESTALE` if no path leads to an inode any more. The kernel accepts the handle of each inode in
/// its cache without a lookup, although another machine may have deleted or moved it.
async fn check_reachable(mount: &Mount, id: FileId) -> Outcome<()> {
    let cached_parent = |at: &FileId| {
        let EntryName { directory, name } = mount.view.inodes().names_of(*at).pop()?;
        let (attr, _) = mount.client.cached_names().known_name(directory, &name)??;
        (attr.file == *at).then_some(directory)
    };
    let root = mount.view.root();
    if !std::iter::successors(Some(id), cached_parent).take(CACHED_DEPTH_MAX).any(|at| at == root) {
        parent_of(mount, id).await?;
    }
    Ok(())
}

/// Drops outdated pages of an open file, before an NFS client gets its attributes. The kernel's server reuses
/// its descriptor for each `open` of a client, and the kernel itself notices only a new mtime or length.
pub async fn with_current_pages(mount: &Mount, stat: KernelAttr) -> Outcome<KernelAttr> {
    Box::pin(mount.refresher().revalidate(stat.attr.file)).await?;
    Ok(KernelAttr { has_current_pages: true, ..stat })
}
