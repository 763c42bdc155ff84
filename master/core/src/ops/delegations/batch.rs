//! Carries out the changes of a client in directories that are delegated to it.

use super::DelegationOps;
use crate::ops::Savepoint;
use crate::ops::files::ModeAndOwner;
use crate::ops::names::ReplacedFile;
use crate::state::namespace::attributes::AttrChange;
use crate::state::sharing::delegations::refuse_ended_holder;
use crate::tree::inode::{Inode, NO_PARENT, is_symlink_target};
use crate::tree::require_at;
use crate::{Answer, ClientScope, require};
use common::wire::client_master::{ExpectedKind, SetTime};
use common::wire::delegation::{BATCH_CHANGES_MAX, Change, ChangeKind, NAME_SEALS, NewNode, Place};
use common::wire::path::inode_path;
use common::{ChunkHandle, ClientId, Code, Feature, FileId, Mutant, Refusal};

impl DelegationOps<'_> {
    /// Carries out a batch, once. A batch that cannot be carried out ends the client's delegations: its
    /// programs have already seen these changes.
    pub(super) fn apply_batch(
        &mut self,
        holder: ClientId,
        by: Option<&ClientScope>,
        number: u64,
        changes: &[Change],
    ) -> Answer<()> {
        let Some(last) = self.sharing.last_batch_of(holder) else {
            return refuse_ended_holder(holder);
        };
        // Refuse a delayed duplicate of an earlier batch.
        require(number >= last, Code::OutsideWindow, format_args!("batch {number} after {last}"))?;
        if number == last && !Mutant::BatchTwice.on() {
            // This is a retry after a lost reply.
            return Ok(());
        }

        let before = Savepoint::of(self.namespace, self.storage, self.history, self.sharing);
        let is_next = number == last + 1 || Mutant::BatchTwice.on();
        let done = if is_next && changes.len() <= BATCH_CHANGES_MAX {
            changes.iter().try_for_each(|change| {
                self.check_delegated_change(by, change)?;
                // Quotas must not refuse a change that a program has already seen succeed.
                self.namespace.ledger_mut().waive_limits(true);
                let done = self.apply_delegated_change(holder, change);
                self.namespace.ledger_mut().waive_limits(false);
                done
            })
        } else {
            Err(Refusal::new(Code::OutsideWindow, format!("batch {number} after {last}")))
        };

        if let Err(refusal) = done {
            before.restore(self.namespace, self.storage, self.history, self.sharing);
            self.sharing.delegations_mut().remove_holder(holder);
            return Err(Refusal::new(Code::ClientEnded, format!("a delayed change was refused: {refusal}")));
        }

        self.sharing.set_last_batch(holder, number);
        Ok(())
    }

    /// Refuses a change outside a limited client's root, and a rename between quotas. A correct mount sends
    /// neither.
    fn check_delegated_change(&self, by: Option<&ClientScope>, change: &Change) -> Answer<()> {
        let inodes = match &change.kind {
            ChangeKind::Make { place, .. } | ChangeKind::Unlink { place } => [place.directory; 2],
            ChangeKind::Name { file, place, .. } | ChangeKind::Link { file, place } => {
                [*file, place.directory]
            }
            ChangeKind::SetAttr { inode, .. } | ChangeKind::Discard { file: inode } => [*inode; 2],
            ChangeKind::Rename { from, to } => {
                let has_one_quota = self.namespace.quotas().nearest(from.directory)
                    == self.namespace.quotas().nearest(to.directory);
                require(has_one_quota, Code::QuotaExceeded, to.directory)?;
                [from.directory, to.directory]
            }
        };
        // A reserved file expires, and may be gone when it is given back.
        let is_gone = |inode: &FileId| !self.namespace.tree().inodes().contains_key(inode);
        let mut there = inodes.into_iter().filter(|inode| !is_gone(inode));
        by.map_or(Ok(()), |by| there.try_for_each(|inode| self.trees().limit_inode(by, inode)))
    }

    fn apply_delegated_change(&mut self, holder: ClientId, change: &Change) -> Answer<()> {
        let now = change.time_ns;
        match &change.kind {
            ChangeKind::Make { inode, place, node, mode, owner } => {
                let path = self.sharing.path_delegated_to(holder, place)?;
                self.sharing.delegations_mut().take_reserved_inode(holder, *inode)?;
                let mode = (*mode & 0o7777) as u16;
                let new = match node {
                    NewNode::Directory => Inode::directory(mode, now),
                    NewNode::File => {
                        let stamp = self.namespace.tree().policy_of(place.directory);
                        let policy = self.namespace.file_policies_mut().intern(stamp);
                        Inode::file(mode, now, policy)
                    }
                    NewNode::Symlink { target } => {
                        require_at(is_symlink_target(target), Code::BadName, &path)?;
                        Inode::symlink(target, now)
                    }
                };
                self.name_ops().make_node(Some(*inode), &path, new, *owner, now)?;
                if *node == NewNode::Directory {
                    self.sharing.delegations_mut().put(*inode, holder);
                }
            }
            ChangeKind::Name { file, place, length, mode, owner, atime_ns, mtime_ns, ctime_ns } => {
                let path = self.sharing.path_delegated_to(holder, place)?;
                let access = ModeAndOwner { mode: *mode, owner: *owner };
                self.link_reserved_file(*file, place, &path, *length, access, now)?;
                self.namespace.tree_mut().set_times(
                    *file,
                    SetTime::At(*atime_ns),
                    SetTime::At(*mtime_ns),
                    now,
                );
                self.namespace.tree_mut().change(*file, |inode| inode.ctime_ns = *ctime_ns);
            }
            ChangeKind::SetAttr { inode, mode, uid, gid, atime, mtime } => {
                self.must_hold_inode(holder, *inode)?;
                let change = AttrChange { mode: *mode, uid: *uid, gid: *gid, atime: *atime, mtime: *mtime };
                self.namespace.set_attr(self.step, *inode, change, now);
            }
            ChangeKind::Rename { from, to } => {
                let old = self.sharing.path_delegated_to(holder, from)?;
                let new = self.sharing.path_delegated_to(holder, to)?;
                self.must_hold_directory_at(holder, to)?;
                self.name_ops().rename(None, &old, &new, Some(ReplacedFile::Discarded), now)?;
            }
            ChangeKind::Unlink { place } => {
                let path = self.sharing.path_delegated_to(holder, place)?;
                self.must_hold_directory_at(holder, place)?;
                self.name_ops().unlink(None, &path, false, ExpectedKind::Anything, now)?;
            }
            ChangeKind::Link { file, place } => {
                let path = self.sharing.path_delegated_to(holder, place)?;
                let is_there = self.namespace.tree().inodes().contains_key(file)
                    && self.namespace.tree().parents(*file) == [place.directory];
                require(is_there, Code::Delegated, file)?;
                self.name_ops().link(&inode_path(*file), &path, now)?;
            }
            ChangeKind::Discard { file } => {
                if self.namespace.unnamed().is_upload(*file) {
                    self.namespace.discard_unnamed(*file);
                }
            }
        }
        Ok(())
    }

    /// Refuses to remove or replace a directory in which other clients may work.
    fn must_hold_directory_at(&self, holder: ClientId, place: &Place) -> Answer<()> {
        let Some(child) = self.namespace.tree().child(place.directory, &place.name) else { return Ok(()) };
        let is_held =
            !self.namespace.tree().is_directory(child) || self.sharing.delegated_to(child) == Some(holder);
        require(is_held, Code::Delegated, child)
    }

    /// Refuses to change an inode of which other clients may see the attributes.
    fn must_hold_inode(&self, holder: ClientId, inode: FileId) -> Answer<()> {
        let tree = self.namespace.tree();
        require(tree.inodes().contains_key(&inode), Code::NoSuchFileId, inode)?;
        let directories = if tree.is_directory(inode) { vec![inode] } else { tree.parents(inode) };
        require(
            directories.iter().all(|at| self.sharing.delegated_to(*at) == Some(holder)),
            Code::Delegated,
            inode,
        )
    }

    /// Gives a reserved file its name. Without `NAME_SEALS` its last chunk stays open, since a program may
    /// still write to it.
    fn link_reserved_file(
        &mut self,
        file: FileId,
        place: &Place,
        path: &[u8],
        length: u64,
        ModeAndOwner { mode, owner }: ModeAndOwner,
        now: i64,
    ) -> Answer<()> {
        require(
            self.namespace.unnamed().is_upload(file) && self.namespace.tree().file(file).is_some(),
            Code::NoSuchFileId,
            file,
        )?;
        require_at(self.namespace.tree().child(place.directory, &place.name).is_none(), Code::Exists, path)?;

        let parts = self.namespace.tree().file(file).expect("just seen").parts();
        let before: u64 = parts.iter().rev().skip(1).map(|part| part.length).sum();
        let last = parts.last().filter(|part| part.handle != ChunkHandle::HOLE).map(|part| part.handle);
        if let Some(handle) = last.filter(|_| length > before) {
            self.chunk_ops().grow_chunk(handle, length - before)?;
        }

        let seals = self.step.has(Feature::WideDelegations) && mode & NAME_SEALS != 0;
        if seals
            && self.namespace.tree().inodes()[&file].has_open_chunk
            && self.namespace.may_have_length(self.step, file, length)
        {
            self.chunk_ops().declare_length(file, length);
        }

        let mut inode = self.namespace.tree().inodes()[&file].clone();
        debug_assert_eq!(inode.parent, NO_PARENT);
        inode.set_mode((mode & 0o7777) as u16);
        let inode = inode.with_owner(owner, &self.namespace.tree().inodes()[&place.directory]);
        self.namespace.tree_mut().put_inode(file, inode);

        let replication = self.namespace.tree().policy_of(place.directory).replication;
        self.chunk_ops().raise_replication(file, replication);
        self.namespace.forget_unnamed(file);
        self.namespace.tree_mut().link(place.directory, place.name.clone(), file, now);
        Ok(())
    }
}
