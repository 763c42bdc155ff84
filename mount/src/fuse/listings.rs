//! Answers `readdir` and `readdirplus`. The kernel's offsets are ahead of the positions in a `Listing` by
//! two, for `.` and `..`. An NFS server gets cookies as positions, since it opens the directory anew for each
//! request.

use crate::fuse::call::FuseCall;
use crate::kernel::attr::{dot_attr, file_type};
use crate::view::replies::ListedEntry;
use client::DirEntry;
use common::FileId;
use fuser::{FileHandle, FileType, Generation, INodeNo, ReplyDirectory, ReplyDirectoryPlus};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, Instant};

/// Replies to `readdir` with as many entries as fit. Each comes with the position after it.
fn reply_names<'a>(mut reply: ReplyDirectory, entries: impl Iterator<Item = (u64, &'a DirEntry)>) {
    for (next, found) in entries {
        let ino = INodeNo(found.known.attr.file.0);
        let kind = file_type(found.known.attr.kind);
        if reply.add(ino, next + 2, kind, OsStr::from_bytes(&found.name)) {
            break;
        }
    }
    reply.ok();
}

pub fn readdir(call: FuseCall<'_>, id: FileId, fh: FileHandle, offset: u64, mut reply: ReplyDirectory) {
    let call = call.on(id);
    let listing = call.mount.directories().get(fh, id);
    for (next, ino, name) in call.mount.view().dot_entries(id, offset) {
        if reply.add(ino, next, FileType::Directory, name) {
            return reply.ok();
        }
    }

    let position = offset.saturating_sub(2);
    if call.is_from_nfs() {
        let entries =
            call.run(async move |mount| mount.directories().entries_after(&listing, position).await);
        return call.answer(reply, entries, |reply, _, entries| {
            reply_names(reply, entries.iter().map(|(cookie, entry)| (*cookie, entry)))
        });
    }

    let names = call.run(async move |_| listing.names(position).await);
    call.answer(reply, names, |reply, _, names| reply_names(reply, names.iter()));
}

pub fn readdirplus(
    call: FuseCall<'_>,
    id: FileId,
    fh: FileHandle,
    offset: u64,
    mut reply: ReplyDirectoryPlus,
) {
    let call = call.on(id);
    let listing = call.mount.directories().get(fh, id);
    for (next, ino, name) in call.mount.view().dot_entries(id, offset) {
        if reply.add(next, name, &Duration::ZERO, &dot_attr(ino), Generation(0)) {
            return reply.ok();
        }
    }

    let listed = listing.clone();
    let position = offset.saturating_sub(2);
    let is_from_nfs = call.is_from_nfs();
    let entries = call.run(async move |mount| {
        if !is_from_nfs {
            return mount.lister().list_entries(id, &listed, position).await;
        }
        let entries = mount.directories().entries_after(&listed, position).await?;
        Ok(entries.into_iter().map(|(cookie, entry)| ListedEntry::uncached(cookie, entry)).collect())
    });

    call.spawn(async move |mount| {
        let entries = match entries.await {
            Ok(entries) => entries,
            Err(e) => return reply.error(e.into()),
        };
        let view = mount.view();
        let began = Instant::now();
        let given = entries.len();
        let (fitted, sent) = view.add_entries(&mut reply, id, entries);
        listing.record_reply_size(fitted, fitted == given).await;
        reply.ok();
        sent.iter().for_each(|(place, attr)| view.invalidate_if_late(began, Some(place), Some(attr)));
    });
}
