//! Gives a copy the attributes of its original.

use crate::support::output::printable;
use anyhow::Context;
use client::{Attr, Changes, Client, SetTime};
use common::wire::client_master::ACL_XATTRS;
use common::wire::path::inode_path;

/// Sets owner, mode, times and extended attributes, which include access control lists. The copy loses
/// extended attributes that the original lacks: an inherited access control list would let other users in.
pub async fn preserve(client: &Client, original: &Attr, copy: &[u8]) -> anyhow::Result<()> {
    set(client, original, copy).await.with_context(|| format!("set the attributes of {}", printable(copy)))
}

fn acl_in(xattrs: &[(Vec<u8>, Vec<u8>)]) -> Option<&(Vec<u8>, Vec<u8>)> {
    xattrs.iter().find(|(name, _)| name == ACL_XATTRS[0])
}

async fn set(client: &Client, original: &Attr, copy: &[u8]) -> client::Result<()> {
    let (wanted, present) =
        tokio::try_join!(client.xattrs(inode_path(original.file)), client.xattrs(copy.into()))?;
    // An access control list sets the mode, and its removal changes what the mode means. Neither may take
    // effect for another owner or group.
    if acl_in(&wanted) != acl_in(&present) {
        let closed =
            Changes { mode: Some(0), uid: Some(original.uid), gid: Some(original.gid), ..Default::default() };
        client.change(copy.into(), closed).await?;
    }
    for (name, _) in present.iter().filter(|(name, _)| wanted.iter().all(|(kept, _)| kept != name)) {
        client.set_xattr(copy.into(), name, None, None).await?;
    }
    for (name, value) in wanted.iter().filter(|xattr| !present.contains(xattr)) {
        client.set_xattr(copy.into(), name, Some(value), None).await?;
    }
    // One request, so that a set-user-ID bit never applies to another owner.
    let changes = Changes {
        mode: Some(original.mode),
        uid: Some(original.uid),
        gid: Some(original.gid),
        atime: SetTime::At(original.atime_ns),
        mtime: SetTime::At(original.mtime_ns),
    };
    client.change(copy.into(), changes).await.map(drop)
}
