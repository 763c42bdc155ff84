//! `Names` adds, removes and moves names: in a delegated directory if that is possible, and otherwise at the
//! masters.

use crate::kernel::{EntryName, Errno, Outcome, is_killed};
use crate::operations::stats::Stats;
use crate::operations::{Mount, path_of};
use crate::pending::{AffectedName, PendingChanges};
use crate::view::KernelView;
use client::write_behind::NewNode;
use client::{Attr, Client, FileKind, Owner};
use common::wire::client_master::ExpectedKind;
use common::wire::path::inode_path;
use common::{Code, FileId};
use fuser::RenameFlags;
use std::sync::Arc;
use std::time::Instant;

/// The kind of inode that a program creates without opening it.
pub enum NewInode {
    EmptyFile,
    Directory,
    /// A symbolic link with its target.
    Symlink(Vec<u8>),
    /// A pipe, a socket, or a device with its number.
    Special(FileKind, u32),
}

pub struct Names<'a> {
    client: &'a Client,
    view: &'a Arc<KernelView>,
    pending: &'a Arc<PendingChanges>,
    stats: Stats<'a>,
}

impl Mount {
    pub fn names(&self) -> Names<'_> {
        Names { client: &self.client, view: &self.view, pending: &self.pending, stats: self.stats() }
    }
}

impl Names<'_> {
    pub async fn make_inode(
        &self,
        place: &EntryName,
        new: NewInode,
        mode: u32,
        owner: Owner,
    ) -> Outcome<Attr> {
        let path = path_of(place)?;
        let node = match &new {
            NewInode::EmptyFile => Some(NewNode::File),
            NewInode::Directory => Some(NewNode::Directory),
            NewInode::Symlink(target) if !target.is_empty() => {
                Some(NewNode::Symlink { target: target.clone() })
            }
            NewInode::Symlink(_) | NewInode::Special(..) => None,
        };
        if let Some(node) = node
            && let Some(made) = self.pending.try_make_delayed(place, node, mode, owner).await?
        {
            return Ok(made);
        }

        let _guard = self.pending.flush_for_change(&[AffectedName::NewOrDirectory(place)], &[]).await?;
        let client = self.client;
        let made = match new {
            NewInode::EmptyFile => client.make_file(path, mode, owner, false).await.map(|seen| seen.attr),
            NewInode::Directory => client.make_directory(path, mode, owner).await,
            NewInode::Symlink(target) => client.make_symlink(path, &target, owner).await,
            NewInode::Special(kind, device) => client.make_special(path, kind, device, mode, owner).await,
        };

        self.pending.avoid_delegation_if_unknown(place.directory, &made);
        Ok(made?)
    }

    /// Removes a name for a thread of a program. `user` is `None` for root.
    pub async fn remove(
        &self,
        place: &EntryName,
        is_directory: bool,
        user: Option<u32>,
        thread: u32,
    ) -> Outcome<()> {
        let path = path_of(place)?;
        if self.pending.try_unlink_delayed(place, is_directory, thread).await?.is_none() {
            let name = if is_directory {
                AffectedName::NewOrDirectory(place)
            } else {
                AffectedName::Unlinked(place)
            };
            let _guard = self.pending.flush_for_change(&[name], &[]).await?;
            let kind = if is_directory { ExpectedKind::Directory } else { ExpectedKind::NoDirectory };
            let removed = self.client.remove(path, kind, user).await;
            self.pending.avoid_delegation_if_unknown(place.directory, &removed);
            removed?;
        }
        // Forget the name now. Otherwise returning the delegation would invalidate it, and could block on the
        // directory's lock, which the kernel holds during `rmdir`.
        if !is_killed() {
            self.view.on_name_removed(place);
        }
        Ok(())
    }

    /// Moves a name, or exchanges two.
    pub async fn rename(
        &self,
        old: EntryName,
        new: EntryName,
        flags: RenameFlags,
        user: Option<u32>,
    ) -> Outcome<()> {
        let from = path_of(&old)?;
        let to = path_of(&new)?;
        let replace = flags.is_empty();
        let moves = replace || flags == RenameFlags::RENAME_NOREPLACE;
        if moves && let Some(moved) = self.pending.try_rename_delayed(&old, &new, replace).await? {
            self.view.recent_names().record(&moved, new, None);
            return Ok(());
        }

        let _guard = self
            .pending
            .flush_for_change(&[AffectedName::Unlinked(&old), AffectedName::Unlinked(&new)], &[])
            .await?;
        let renamed = match flags {
            _ if moves => self.client.move_name(from, to, replace, user).await.map(Some),
            RenameFlags::RENAME_EXCHANGE => self.client.exchange(from, to, user).await.map(|()| None),
            _ => return Err(Errno::EINVAL),
        };

        self.pending.avoid_delegation_if_unknown(new.directory, &renamed);
        self.pending.avoid_delegation_if_unknown(old.directory, &renamed);
        if let Some(moved) = renamed? {
            self.view.recent_names().record(&moved, new, None);
        }
        Ok(())
    }

    pub async fn link(&self, id: FileId, place: EntryName) -> Outcome<Attr> {
        let from = inode_path(id);
        let to = path_of(&place)?;
        if let Some(linked) = self.pending.try_link_delayed(id, &place).await? {
            return Ok(linked);
        }

        let _guard = self.pending.flush_delayed_for(&[AffectedName::NewOrDirectory(&place)], &[id]).await?;
        // The masters refuse delayed changes of a file that also has a name outside this mount's delegations.
        self.pending.prepare_link(id).await?;
        let known = self.client.cached_names().look_up_inode(id).await?;
        if known.attr.links == 0 {
            return Err(Errno::ENOENT);
        }

        // Send only after the lookup above, since sending can invalidate the cached entry that it uses.
        self.pending.send_deferred(id).await;
        let requested_at = Instant::now();
        let linked = self.client.link(from, to).await;
        self.pending.avoid_delegation_if_unknown(place.directory, &linked);
        match linked {
            Err(e) if e.code() == Some(Code::IsADirectory) => Err(Errno::EPERM.caused_by(&e)),
            Ok(known) => {
                let attr = self.stats.exact_stat(known, requested_at).await?.attr;
                self.view.recent_names().record(&attr, place, None);
                Ok(attr)
            }
            Err(e) => Err(e.into()),
        }
    }
}
