//! Answers `lookup` and `getattr`: at once if the mount has the result cached, and otherwise on the runtime.
//! The requests of NFS servers go to `nfs`.

use crate::fuse::call::{FuseCall, Reply};
use crate::fuse::settings::FuseSettings;
use crate::fuse::{CACHED_REPLY_AFTER, nfs, non_root_uid};
use crate::kernel::callers::CallerKind;
use crate::kernel::{EntryName, Errno};
use crate::operations::{Mount, export};
use crate::view::replies::EntryRequest;
use common::FileId;
use common::wire::client_master::SNAPSHOT_DIR;
use fuser::{FileHandle, INodeNo, ReplyAttr, ReplyEntry, Request};
use rustix::process::geteuid;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::pin::pin;
use tokio::time::timeout;

/// Looks up `name` in the directory `id`.
pub fn lookup(call: FuseCall<'_>, id: FileId, name: &OsStr, reply: ReplyEntry) {
    if let dots @ (b"." | b"..") = name.as_bytes() {
        return nfs::look_up_dots(call, id, dots, reply);
    }

    let request = EntryRequest::new(EntryName { directory: id, name: name.as_bytes().to_vec() }, call.caller);
    let call = call.on(id);
    if call.is_from_nfs() {
        return nfs::lookup(call, request, reply);
    }
    if !call.mount.calls().must_wait(id)
        && let Some(found) = call.mount.lookups().cached_lookup(&request)
    {
        return call.mount.view().reply_lookup(reply, &request, found);
    }

    let wanted = request.clone();
    let found = call.run(async move |mount| mount.lookups().lookup(wanted).await);
    // Samba takes previous versions from the nearest list of snapshots, so an empty one would hide them.
    let hides_empty = call.caller_kind == CallerKind::Samba && name.as_bytes() == SNAPSHOT_DIR;
    call.spawn(async move |mount| match found.await {
        Ok(list) if hides_empty && list.attr.count == 0 => reply.fail(Errno::ENOENT),
        found => mount.view().reply_lookup(reply, &request, found),
    });
}

pub fn getattr(
    call: FuseCall<'_>,
    req: &Request,
    ino: INodeNo,
    fh: Option<FileHandle>,
    settings: &FuseSettings,
    reply: ReplyAttr,
) {
    let id = call.mount.view().file_id(ino);
    let call = call.on_possibly_open(id);
    let must_wait = call.mount.calls().must_wait(id);
    let check_handle = move |mount: &Mount| fh.map_or(Ok(()), |fh| mount.loss_checks().check_handle(id, fh));
    if let Err(e) = check_handle(call.mount) {
        return reply.fail(e);
    }

    if call.is_from_nfs() {
        return nfs::getattr(call, id, reply);
    }
    if !must_wait && let Some(stat) = call.mount.stats().cached_attr(id, req.pid()) {
        return call.mount.view().reply_attr(reply, &stat);
    }

    // The kernel passes a handle if it needs the end of the file to read, write or seek.
    let caller = call.caller;
    let wants_length = async move { fh.is_some() || caller.calls_stat().await };
    let is_exported = settings.is_exported();
    let found = call.run(async move |mount| {
        check_handle(&mount)?;
        match mount.refresher().stat_for_kernel(id, wants_length).await {
            Ok(stat) if is_exported => export::with_current_pages(&mount, stat).await,
            found => found,
        }
    });

    let user = non_root_uid(req);
    call.spawn(async move |mount| {
        let mut found = pin!(found);
        if ino != INodeNo::ROOT {
            return mount.view().reply_getattr(reply, id, found.await);
        }

        let early = timeout(CACHED_REPLY_AFTER, &mut found).await.ok();
        // Old rights must not let another user in.
        if matches!(early, None | Some(Err(Errno::EIO)))
            && (user.is_none_or(|user| user == geteuid().as_raw()) || caller.calls_stat().await)
        {
            return mount.view().reply_last_root_attr(reply);
        }
        let found = if let Some(early) = early { early } else { found.await };
        mount.view().reply_getattr(reply, id, found);
    });
}
