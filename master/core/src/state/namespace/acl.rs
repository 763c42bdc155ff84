//! POSIX access control lists, which Linux keeps in extended attributes (acl(5)). The kernels of clients
//! check them. The masters keep a list and the permission bits in agreement, and let new inodes inherit
//! lists.

use super::Namespace;
use crate::Answer;
use crate::state::Step;
use crate::tree::inode::RareAttrs;
use common::acl::Acl;
use common::wire::client_master::ACL_XATTRS;
use common::{Code, Feature, FileId, Refusal};

/// The extended attribute with the access control list of an inode itself.
const ACCESS_XATTR: &[u8] = ACL_XATTRS[0];
/// The extended attribute with a directory's default ACL, which new inodes inherit.
const DEFAULT_XATTR: &[u8] = ACL_XATTRS[1];

/// Bits for the ACLs that an inode has, as encoded in `Attr::device`.
pub(crate) fn presence_bits(extra: Option<&RareAttrs>) -> u32 {
    let has = |name: &[u8]| extra.is_some_and(|extra| extra.xattrs.iter().any(|(known, _)| known == name));
    (0..).zip(ACL_XATTRS).map(|(bit, name)| u32::from(has(name)) << bit).sum()
}

impl Namespace {
    /// Validates an extended attribute that is an ACL, and updates the permission bits from an access ACL.
    /// Returns whether the attribute needs to be stored.
    pub(super) fn apply_acl_xattr(
        &mut self,
        step: Step,
        id: FileId,
        name: &[u8],
        value: &[u8],
    ) -> Answer<bool> {
        if !step.has(Feature::Acls) || !ACL_XATTRS.contains(&name) {
            return Ok(true);
        }
        let acl = Acl::parse(value)
            .ok_or_else(|| Refusal::new(Code::BadArgument, "it is no access control list"))?;
        if name == DEFAULT_XATTR {
            return Ok(true);
        }
        let mode = acl.mode();
        self.tree.change(id, |inode| inode.set_mode((inode.mode() & !0o777) | mode));
        Ok(acl.names_others())
    }

    /// Updates an inode's ACL after its permission bits have changed.
    pub(super) fn sync_acl_with_mode(&mut self, step: Step, id: FileId) {
        if step.has(Feature::Acls)
            && let Some(mut acl) = self.acl(id, ACCESS_XATTR)
        {
            acl.set_mode(self.tree.inodes()[&id].mode());
            self.put_acl(id, ACCESS_XATTR, acl);
        }
    }

    /// Applies the directory's default ACL to a new inode. That can only clear permission bits.
    pub(crate) fn inherit_acl(&mut self, step: Step, parent: FileId, id: FileId) {
        if !step.has(Feature::Acls) {
            return;
        }
        let Some(default) = self.acl(parent, DEFAULT_XATTR) else { return };
        let mut own = default.clone();
        let before = self.tree.inodes()[&id].mode();
        let mode = before & (own.mode() | !0o777);
        own.set_mode(mode);
        self.tree.change(id, |inode| inode.set_mode(mode));
        if own.names_others() {
            self.put_acl(id, ACCESS_XATTR, own);
        }
        if self.tree.is_directory(id) {
            self.put_acl(id, DEFAULT_XATTR, default);
        }
    }

    fn acl(&self, id: FileId, name: &[u8]) -> Option<Acl> {
        let (_, value) = self.tree.extras().get(&id)?.xattrs.iter().find(|(known, _)| known == name)?;
        Acl::parse(value)
    }

    fn put_acl(&mut self, id: FileId, name: &[u8], acl: Acl) {
        self.tree.change_extra(id, |extra| extra.set_xattr(name, Some(acl.bytes())));
    }
}
