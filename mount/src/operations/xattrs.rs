//! `Xattrs` reads and changes extended attributes, and the access control lists among them. Where such a list
//! affects the mode, `AttrWriter` changes that.

use crate::kernel::{CallingProcess, Capability, Errno, Outcome};
use crate::operations::Mount;
use crate::operations::attributes::AttrWriter;
use crate::operations::rights::{AttrCaller, Rights};
use crate::pending::PendingChanges;
use crate::view::KernelView;
use client::{Attr, Changes, Client, FileKind};
use common::FileId;
use common::acl::Acl;
use common::wire::client_master::{ACL_XATTRS, AssumedRights};
use common::wire::path::inode_path;
use std::sync::Arc;

/// The thread that sets an extended attribute, with its user and group.
pub struct XattrCaller {
    pub thread: u32,
    /// `None` for root.
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub keeps_set_ids: bool,
}

pub struct Xattrs<'a> {
    client: &'a Client,
    view: &'a Arc<KernelView>,
    pending: &'a Arc<PendingChanges>,
    rights: Rights<'a>,
    attr_writer: AttrWriter<'a>,
}

impl Mount {
    pub fn xattrs(&self) -> Xattrs<'_> {
        Xattrs {
            client: &self.client,
            view: &self.view,
            pending: &self.pending,
            rights: self.rights(),
            attr_writer: self.attr_writer(),
        }
    }
}

impl Xattrs<'_> {
    pub async fn list(&self, id: FileId) -> Outcome<Vec<(Vec<u8>, Vec<u8>)>> {
        if self.client.cached_names().lacks_xattrs(id) {
            return Ok(vec![]);
        }
        // Send a deferred mode first, since the access control list depends on it.
        self.pending.send_deferred(id).await;
        self.pending.flush_inode(id).await?;
        self.client.xattrs(inode_path(id)).await.map_err(Errno::from)
    }

    /// Sets an extended attribute. `exists` is as for `change_xattr`.
    pub async fn set_xattr(
        &self,
        id: FileId,
        name: &[u8],
        value: &[u8],
        exists: Option<bool>,
        caller: XattrCaller,
    ) -> Outcome<()> {
        let XattrCaller { thread, uid, gid, keeps_set_ids } = caller;
        let caller = self
            .rights
            .check_still_owner(id, uid.filter(|_| ACL_XATTRS.contains(&name)), thread, Capability::Fowner)
            .await?;
        if name == ACL_XATTRS[0] && !keeps_set_ids {
            self.clear_foreign_set_gid(id, caller, gid).await?;
        }
        if self.set_mode_for_acl(id, name, value, caller).await? {
            self.view.getattr_cache().forget(id);
            return Ok(());
        }
        self.change_xattr(id, name, Some(value), exists, caller).await
    }

    pub async fn remove_xattr(&self, id: FileId, name: &[u8], uid: Option<u32>, thread: u32) -> Outcome<()> {
        let caller = self
            .rights
            .check_still_owner(id, uid.filter(|_| ACL_XATTRS.contains(&name)), thread, Capability::Fowner)
            .await?;
        match self.change_xattr(id, name, None, Some(true), caller).await {
            // Each file has an access control list, if only in its permission bits.
            Err(Errno::ENODATA) if ACL_XATTRS.contains(&name) => Ok(()),
            removed => removed,
        }
    }

    /// Sets an extended attribute, or removes it if `value` is `None`. `exists` is a precondition:
    /// `Some(true)` for `XATTR_REPLACE`, `Some(false)` for `XATTR_CREATE`.
    async fn change_xattr(
        &self,
        id: FileId,
        name: &[u8],
        value: Option<&[u8]>,
        exists: Option<bool>,
        caller: AttrCaller,
    ) -> Outcome<()> {
        let assumed = AssumedRights { file: id, owner: caller.owner, mode: None };
        let _guard = self.pending.flush_for_change(&[], &[id]).await?;
        self.client.set_xattr_assuming(assumed, name, value, exists).await?;
        if value.is_some() {
            self.view.inodes().record_xattr(id, name);
        }
        Ok(())
    }

    /// The locally known attributes of an inode whose changes this mount may delay. The length is not valid.
    async fn unsent_attr(&self, id: FileId) -> Outcome<Option<Attr>> {
        match self.pending.delegated_attr(id).await? {
            Some(attr) => Ok(Some(attr)),
            None => Ok(self.pending.new_files().attr(id).await),
        }
    }

    /// Called when a user other than root sets an access control list. As with `chmod`, clears the
    /// set-group-ID bit unless the user is in the inode's group. Otherwise anybody could create a setgid
    /// program of another group.
    async fn clear_foreign_set_gid(&self, id: FileId, caller: AttrCaller, gid: Option<u32>) -> Outcome<()> {
        let attr = match self.unsent_attr(id).await? {
            Some(attr) => attr,
            None => {
                self.pending.flush_inode(id).await?;
                self.client.cached_names().look_up_inode(id).await?.attr
            }
        };
        if attr.mode & libc::S_ISGID == 0
            || gid == Some(attr.gid)
            || CallingProcess(caller.thread).is_in_group(attr.gid).await
            // The groups of a user of the kernel's NFS server are unknown. On a directory, the bit grants nothing.
            || attr.kind == FileKind::Directory && CallingProcess(caller.thread).is_kernel_thread().await
        {
            return Ok(());
        }
        let changes = Changes { mode: Some(attr.mode & !libc::S_ISGID), ..Changes::default() };
        self.attr_writer.set_attr(id, None, changes, true, caller).await.map(drop)
    }

    /// Applies an ACL that only repeats permission bits as a change of mode, which can be deferred. `cp -a`
    /// and `rsync -A` set such an ACL on each file. Returns `false` if the ACL must go to the masters.
    async fn set_mode_for_acl(
        &self,
        id: FileId,
        name: &[u8],
        value: &[u8],
        caller: AttrCaller,
    ) -> Outcome<bool> {
        let has_none = name == ACL_XATTRS[0] && self.view.inodes().lacks_acl(id, name);
        let Some(acl) = Acl::parse(value).filter(|acl| has_none && !acl.names_others()) else {
            return Ok(false);
        };
        let Some(Attr { mode, .. }) = self.unsent_attr(id).await? else { return Ok(false) };
        let changes = Changes { mode: Some((mode & 0o7000) | u32::from(acl.mode())), ..Changes::default() };
        self.attr_writer.set_attr(id, None, changes, true, caller).await.map(|_| true)
    }
}
