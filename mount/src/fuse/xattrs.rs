//! Answers `getxattr` and `listxattr`, and decides which extended attributes exist. The virtual ones are
//! answered here, and all others by `operations::xattrs`.

use crate::fuse::call::{FuseCall, Reply};
use crate::fuse::non_root_uid;
use crate::kernel::Errno;
use crate::kernel::identity::{IDENTITY_XATTR, MountIdentity};
use crate::view::KernelView;
use common::FileId;
use common::wire::client_master::ACL_XATTRS;
use fuser::{ReplyXattr, Request};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// The extended attribute with a program's capabilities. It is not supported. Kernels without
/// `FUSE_HANDLE_KILLPRIV_V2` request it before each write.
const CAPABILITY_XATTR: &[u8] = b"security.capability";
/// Extended attributes that are supported, besides access control lists.
const XATTR_PREFIXES: [&[u8]; 3] = [b"user.", b"trusted.", b"security."];

/// A virtual extended attribute. Reading it blocks until the masters have all changes of this mount. Unlike
/// `fsync`, it needs no master if nothing is pending.
pub const SYNC_XATTR: &str = "system.cairn.sync";

/// Whether files can have an extended attribute of this name.
pub fn is_supported(view: &KernelView, name: &[u8]) -> bool {
    let is_known = name != CAPABILITY_XATTR && XATTR_PREFIXES.iter().any(|kind| name.starts_with(kind));
    is_known || view.has_acls() && ACL_XATTRS.contains(&name)
}

fn reply_xattr(reply: ReplyXattr, size: u32, value: &[u8]) {
    match size as usize {
        0 => reply.size(value.len() as u32),
        size if size < value.len() => reply.fail(Errno::ERANGE),
        _ => reply.data(value),
    }
}

pub fn get(
    call: FuseCall<'_>,
    id: FileId,
    name: &OsStr,
    size: u32,
    identity: &MountIdentity,
    reply: ReplyXattr,
) {
    let name = name.as_bytes().to_vec();
    let call = call.on_possibly_open(id);
    if name == IDENTITY_XATTR.as_bytes() {
        return reply_xattr(reply, size, &identity.encode());
    }
    if name == SYNC_XATTR.as_bytes() {
        return call.spawn(async move |mount| {
            reply.fail(mount.pending().flush_all().await.err().unwrap_or(Errno::ENODATA));
        });
    }

    if !is_supported(call.mount.view(), &name) {
        let is_known = name == CAPABILITY_XATTR || name.starts_with(b"system.");
        return reply.fail(if is_known { Errno::ENODATA } else { Errno::EOPNOTSUPP });
    }
    if call.mount.view().inodes().lacks_acl(id, &name) {
        return reply.error(fuser::Errno::ENODATA);
    }

    let value = call.run(async move |mount| {
        let found = mount.xattrs().list(id).await?.into_iter().find(|(known, _)| *known == name);
        found.map(|(_, value)| value).ok_or(Errno::ENODATA)
    });
    call.answer(reply, value, move |reply, _, value| reply_xattr(reply, size, &value));
}

pub fn list(call: FuseCall<'_>, req: &Request, id: FileId, size: u32, reply: ReplyXattr) {
    let is_root = non_root_uid(req).is_none();
    let call = call.on_possibly_open(id);
    let names = call.run(async move |mount| {
        let names = mount.xattrs().list(id).await?.into_iter().map(|(name, _)| name);
        let visible = names.filter(|name| is_root || !name.starts_with(b"trusted."));
        Ok(visible.flat_map(|name| [name, vec![0]].concat()).collect::<Vec<u8>>())
    });
    call.answer(reply, names, move |reply, _, names| reply_xattr(reply, size, &names));
}
