//! Carries out the changes of a client in directories that are delegated to it.

use super::refuse_ended_holder;
use crate::namespace::ReplacedFile;
use crate::namespace::attributes::AttrChange;
use crate::namespace::files::ModeAndOwner;
use crate::tree::inode::{Inode, NO_PARENT, is_symlink_target};
use crate::tree::{require_at, route};
use crate::{Answer, ClientScope, Metadata, require};
use common::wire::client_master::{ExpectedKind, SNAPSHOT_DIR, SetTime};
use common::wire::delegation::{BATCH_CHANGES_MAX, Change, ChangeKind, NAME_SEALS, NewNode, Place};
use common::wire::path::{entry_path, inode_path};
use common::{ChunkHandle, ClientId, Code, Feature, FileId, Mutant, Refusal};

impl Metadata {
    /// Carries out a batch, once. A batch that cannot be carried out ends the client's delegations: its
    /// programs have already seen these changes.
    pub(super) fn apply_batch(
        &mut self,
        holder: ClientId,
        by: Option<&ClientScope>,
        number: u64,
        changes: &[Change],
    ) -> Answer<()> {
        let Some(last) = self.delegations.holders.get(&holder).map(|known| known.last_batch) else {
            return refuse_ended_holder(holder);
        };
        // Refuse a delayed duplicate of an earlier batch.
        require(number >= last, Code::OutsideWindow, format_args!("batch {number} after {last}"))?;
        if number == last && !Mutant::BatchTwice.on() {
            // This is a retry after a lost reply.
            return Ok(());
        }
        let before = self.clone();
        let is_next = number == last + 1 || Mutant::BatchTwice.on();
        let done = if is_next && changes.len() <= BATCH_CHANGES_MAX {
            changes.iter().try_for_each(|change| {
                self.check_delegated_change(by, change)?;
                // Quotas must not refuse a change that a program has already seen succeed.
                self.ledger.waive_limits(true);
                let done = self.apply_delegated_change(holder, change);
                self.ledger.waive_limits(false);
                done
            })
        } else {
            Err(Refusal::new(Code::OutsideWindow, format!("batch {number} after {last}")))
        };
        if let Err(refusal) = done {
            *self = before;
            self.delegations.remove_holder(holder);
            return Err(Refusal::new(Code::ClientEnded, format!("a delayed change was refused: {refusal}")));
        }
        self.delegations.holders.get_mut(&holder).expect("just seen").last_batch = number;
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
                let has_one_quota = self.nearest_quota(from.directory) == self.nearest_quota(to.directory);
                require(has_one_quota, Code::QuotaExceeded, to.directory)?;
                [from.directory, to.directory]
            }
        };
        // A reserved file expires, and may be gone when it is given back.
        let is_gone = |inode: &FileId| !self.tree.inodes().contains_key(inode);
        let mut there = inodes.into_iter().filter(|inode| !is_gone(inode));
        by.map_or(Ok(()), |by| there.try_for_each(|inode| self.limit_inode(by, inode)))
    }

    fn apply_delegated_change(&mut self, holder: ClientId, change: &Change) -> Answer<()> {
        let now = change.time_ns;
        match &change.kind {
            ChangeKind::Make { inode, place, node, mode, owner } => {
                let path = self.path_delegated_to(holder, place)?;
                self.delegations.take_reserved_inode(holder, *inode)?;
                let mode = (*mode & 0o7777) as u16;
                let new = match node {
                    NewNode::Directory => Inode::directory(mode, now),
                    NewNode::File => {
                        let policy = self.file_policies.intern(self.tree.policy_of(place.directory));
                        Inode::file(mode, now, policy)
                    }
                    NewNode::Symlink { target } => {
                        require_at(is_symlink_target(target), Code::BadName, &path)?;
                        Inode::symlink(target, now)
                    }
                };
                self.make_node(Some(*inode), &path, new, *owner, now)?;
                if *node == NewNode::Directory {
                    self.delegations.put(*inode, holder);
                }
            }
            ChangeKind::Name { file, place, length, mode, owner, atime_ns, mtime_ns, ctime_ns } => {
                let path = self.path_delegated_to(holder, place)?;
                let access = ModeAndOwner { mode: *mode, owner: *owner };
                self.link_reserved_file(*file, place, &path, *length, access, now)?;
                self.tree.set_times(*file, SetTime::At(*atime_ns), SetTime::At(*mtime_ns), now);
                self.tree.change(*file, |inode| inode.ctime_ns = *ctime_ns);
            }
            ChangeKind::SetAttr { inode, mode, uid, gid, atime, mtime } => {
                self.must_hold_inode(holder, *inode)?;
                let change = AttrChange { mode: *mode, uid: *uid, gid: *gid, atime: *atime, mtime: *mtime };
                self.set_attr(*inode, change, now);
            }
            ChangeKind::Rename { from, to } => {
                let old = self.path_delegated_to(holder, from)?;
                let new = self.path_delegated_to(holder, to)?;
                self.must_hold_directory_at(holder, to)?;
                self.rename(None, &old, &new, Some(ReplacedFile::Discarded), now)?;
            }
            ChangeKind::Unlink { place } => {
                let path = self.path_delegated_to(holder, place)?;
                self.must_hold_directory_at(holder, place)?;
                self.unlink(None, &path, false, ExpectedKind::Anything, now)?;
            }
            ChangeKind::Link { file, place } => {
                let path = self.path_delegated_to(holder, place)?;
                let is_there =
                    self.tree.inodes().contains_key(file) && self.tree.parents(*file) == [place.directory];
                require(is_there, Code::Delegated, file)?;
                self.link(&inode_path(*file), &path, now)?;
            }
            ChangeKind::Discard { file } => {
                if self.unnamed.is_upload(*file) {
                    self.discard_unnamed(*file);
                }
            }
        }
        Ok(())
    }

    /// The path of a name in a directory that is delegated to this client.
    fn path_delegated_to(&self, holder: ClientId, place: &Place) -> Answer<Vec<u8>> {
        let path = entry_path(place.directory, &place.name);
        let is_name = route(&path)?.names == [&place.name[..]] && place.name != SNAPSHOT_DIR;
        require_at(is_name, Code::BadName, &path)?;
        require_at(self.delegated_to(place.directory) == Some(holder), Code::Delegated, &path)?;
        Ok(path)
    }

    /// Refuses to remove or replace a directory in which other clients may work.
    fn must_hold_directory_at(&self, holder: ClientId, place: &Place) -> Answer<()> {
        let Some(child) = self.tree.child(place.directory, &place.name) else { return Ok(()) };
        let is_held = !self.tree.is_directory(child) || self.delegated_to(child) == Some(holder);
        require(is_held, Code::Delegated, child)
    }

    /// Refuses to change an inode of which other clients may see the attributes.
    fn must_hold_inode(&self, holder: ClientId, inode: FileId) -> Answer<()> {
        require(self.tree.inodes().contains_key(&inode), Code::NoSuchFileId, inode)?;
        let directories = if self.tree.is_directory(inode) { vec![inode] } else { self.tree.parents(inode) };
        require(directories.iter().all(|at| self.delegated_to(*at) == Some(holder)), Code::Delegated, inode)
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
        require(self.unnamed.is_upload(file) && self.tree.file(file).is_some(), Code::NoSuchFileId, file)?;
        require_at(self.tree.child(place.directory, &place.name).is_none(), Code::Exists, path)?;
        let parts = self.tree.file(file).expect("just seen").parts();
        let before: u64 = parts.iter().rev().skip(1).map(|part| part.length).sum();
        let last = parts.last().filter(|part| part.handle != ChunkHandle::HOLE).map(|part| part.handle);
        if let Some(handle) = last.filter(|_| length > before) {
            self.grow_chunk(handle, length - before)?;
        }
        let seals = self.rules.has(Feature::WideDelegations) && mode & NAME_SEALS != 0;
        if seals && self.tree.inodes()[&file].has_open_chunk && self.may_have_length(file, length) {
            self.declare_length(file, length);
        }
        let mut inode = self.tree.inodes()[&file].clone();
        debug_assert_eq!(inode.parent, NO_PARENT);
        inode.set_mode((mode & 0o7777) as u16);
        self.tree.put_inode(file, inode.with_owner(owner, &self.tree.inodes()[&place.directory]));
        self.raise_replication(file, self.tree.policy_of(place.directory).replication);
        self.forget_unnamed(file);
        self.tree.link(place.directory, place.name.clone(), file, now);
        Ok(())
    }
}
