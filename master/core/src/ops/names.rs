//! Changes of names: directories, links, renames and deletions. A directory that loses its name also loses
//! its delegation.

use crate::state::namespace::trash::TrashRecord;
use crate::state::namespace::unnamed::UnnamedReason;
use crate::tree::inode::{Body, Inode, is_symlink_target};
use crate::tree::totals::Totals;
use crate::tree::{or_not_found, refuse, require_at, route};
use crate::{Access, Answer, Contents, History, Lookup, Namespace, Sharing, Step, Storage, Trees};
use common::limits::LINKS_MAX;
use common::wire::client_master::{ExpectedKind, MasterReply, Owner};
use common::wire::path::entry_path;
use common::{Code, Feature, FileId};

/// The fate of a file that a rename replaces.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplacedFile {
    /// The file is deleted once no client has it open. Programs save files by renaming, which would flood the
    /// trash.
    Discarded,
    /// The file goes into the trash, because a user's command replaced it.
    ToTrash,
}

/// Creates, moves and removes names.
pub(crate) struct NameOps<'a> {
    pub(crate) namespace: &'a mut Namespace,
    pub(crate) storage: &'a Storage,
    pub(crate) history: &'a History,
    pub(crate) sharing: &'a mut Sharing,
    pub(crate) access: &'a Access,
    pub(crate) step: Step,
}

impl NameOps<'_> {
    /// Creates an inode at a path where nothing exists. It gets the reserved number `id`, or else the next
    /// one.
    pub(crate) fn make_node(
        &mut self,
        id: Option<FileId>,
        path: &[u8],
        inode: Inode,
        owner: Owner,
        now: i64,
    ) -> Answer<MasterReply> {
        let (parent, name) = self.namespace.parent_of(self.step, path, false, now)?;
        require_at(self.namespace.tree().child(parent, &name).is_none(), Code::Exists, path)?;
        let more = Totals::of_entries(1);
        self.namespace.quotas().check_change(self.step, parent, Totals::NOTHING, more, |_| false)?;
        let inode = inode.with_owner(owner, &self.namespace.tree().inodes()[&parent]);
        let id = match id {
            Some(id) => {
                self.namespace.tree_mut().put_inode(id, inode);
                id
            }
            None => self.namespace.new_inode(inode),
        };
        self.namespace.tree_mut().link(parent, name, id, now);
        self.namespace.inherit_acl(self.step, parent, id);
        Ok(MasterReply::Attr(self.lookup().attr(id)))
    }

    pub(crate) fn mkdir(
        &mut self,
        path: &[u8],
        parents: bool,
        inode: Inode,
        owner: Owner,
        now: i64,
    ) -> Answer<MasterReply> {
        if route(path)?.names.is_empty() {
            let id = self.namespace.tree().resolve(path)?;
            let there = parents && self.namespace.tree().is_directory(id);
            return if there {
                Ok(MasterReply::Attr(self.lookup().attr(id)))
            } else {
                refuse(Code::Exists, path)
            };
        }

        if parents {
            let (parent, name) = self.namespace.parent_of(self.step, path, true, now)?;
            if let Some(id) = self
                .namespace
                .tree()
                .child(parent, &name)
                .filter(|id| self.namespace.tree().is_directory(*id))
            {
                return Ok(MasterReply::Attr(self.lookup().attr(id)));
            }
        }

        self.make_node(None, path, inode, owner, now)
    }

    pub(crate) fn rename(
        &mut self,
        user: Option<u32>,
        from: &[u8],
        to: &[u8],
        replaced: Option<ReplacedFile>,
        now: i64,
    ) -> Answer<MasterReply> {
        let (from_parent, from_name) = self.namespace.parent_of(self.step, from, false, now)?;
        let id = or_not_found(self.namespace.tree().child(from_parent, &from_name), from)?;
        let (to_parent, to_name) = self.namespace.parent_of(self.step, to, false, now)?;
        self.namespace.tree().refuse_move_into_itself(id, to_parent, to)?;
        let old = self.namespace.tree().child(to_parent, &to_name);
        require_at(old.is_none() || replaced.is_some(), Code::Exists, to)?;
        if old == Some(id) {
            // Two names of the same file: POSIX requires that both stay.
            return Ok(MasterReply::Attr(self.lookup().attr(id)));
        }

        self.namespace.tree().check_sticky_bit(user, from_parent, id, from)?;
        if let Some(old) = old {
            self.namespace.tree().check_sticky_bit(user, to_parent, old, to)?;
        }

        let minus = old.map_or(Totals::NOTHING, |old| self.namespace.quotas().cost(self.step, old));
        // `reassign_links` checks the quotas for a file with several names.
        let plus = if self.namespace.tree().link_count(id) == 1 {
            self.namespace.quotas().cost(self.step, id)
        } else {
            Totals::NOTHING
        };
        let above: Vec<FileId> = self.namespace.tree().upwards(from_parent).collect();
        self.namespace
            .quotas()
            .check_change(self.step, to_parent, minus, plus, |dir| above.contains(&dir))?;

        if let Some(old) = old {
            match (&self.namespace.tree().inodes()[&old].body, self.namespace.tree().is_directory(id)) {
                (Body::Directory { entries: 1.., .. }, _) => return refuse(Code::NotEmpty, to),
                (Body::Directory { .. }, false) => return refuse(Code::IsADirectory, to),
                (Body::Directory { .. }, true) => {}
                (_, true) => return refuse(Code::NotADirectory, to),
                (_, false) => {}
            }
            self.trees().refuse_with_snapshots(old, to)?;
            match replaced {
                Some(ReplacedFile::ToTrash) => self.delete_entry(to_parent, &to_name, to, now),
                _ => self.discard_entry(to_parent, &to_name, now),
            }
        }

        let moving = self.namespace.tree_mut().take_name(from_parent, &from_name, now);
        self.namespace.tree_mut().put_name(self.step.rules, moving, to_parent, to_name, now);
        Ok(MasterReply::Attr(self.lookup().attr(id)))
    }

    pub(crate) fn link(&mut self, from: &[u8], to: &[u8], now: i64) -> Answer<MasterReply> {
        let id = self.namespace.tree().resolve(from)?;
        require_at(!self.namespace.tree().is_directory(id), Code::IsADirectory, from)?;
        let (parent, name) = self.namespace.parent_of(self.step, to, false, now)?;
        require_at(self.namespace.tree().child(parent, &name).is_none(), Code::Exists, to)?;
        match self.namespace.tree().link_count(id) {
            0 if !self.namespace.unnamed().can_be_named(id) => return refuse(Code::NotFound, from),
            0 => self.namespace.quotas().check_name(
                self.step,
                id,
                parent,
                Totals::NOTHING,
                self.namespace.quotas().cost(self.step, id),
            )?,
            LINKS_MAX.. => return refuse(Code::TooManyLinks, from),
            _ => {}
        }
        self.namespace.forget_unnamed(id);
        self.namespace.tree_mut().link(parent, name, id, now);
        Ok(self.contents().attr_and_chunk(self.lookup().attr(id)))
    }

    /// Removes a name without using the trash. If it was the file's last name, the file stays for a while,
    /// and for longer if a client reports that it has the file open.
    pub(crate) fn discard_entry(&mut self, parent: FileId, name: &[u8], now: i64) {
        if self.step.keeps_history {
            return self.delete_entry(parent, name, &entry_path(parent, name), now);
        }
        let (old, named) = self.remove_entry(parent, name, now);
        match self.namespace.tree().file(old) {
            // The file's other names are in deleted trees, which may be about to expire.
            _ if named && !self.trees().orphans_among(&[old]).is_empty() => {
                self.namespace.unnamed_mut().put_orphan(old, self.step.clock_ns, UnnamedReason::Trashed)
            }
            _ if named => {}
            Some(_) => self.namespace.unnamed_mut().put_orphan(old, self.step.clock_ns, UnnamedReason::Open),
            None => self.namespace.trash_mut().mark_for_deletion(old),
        }
    }

    /// Removes a name, and leaves its inode to the caller. Returns the inode, and whether that has another
    /// name.
    fn remove_entry(&mut self, parent: FileId, name: &[u8], now: i64) -> (FileId, bool) {
        let (old, named) = self.namespace.tree_mut().unlink(parent, name, now);
        self.sharing.delegations_mut().take(old);
        if !named {
            self.namespace.client_roots_mut().record_orphan_root(self.access, old, parent);
            self.namespace.quotas_mut().charge(self.step, old, parent);
        }
        (old, named)
    }

    pub(crate) fn unlink(
        &mut self,
        user: Option<u32>,
        path: &[u8],
        recursive: bool,
        only: ExpectedKind,
        now: i64,
    ) -> Answer<MasterReply> {
        require_at(!route(path)?.names.is_empty(), Code::BadArgument, path)?;
        let (parent, name) = self.namespace.parent_of(self.step, path, false, now)?;
        let id = or_not_found(self.namespace.tree().child(parent, &name), path)?;
        self.namespace.tree().check_sticky_bit(user, parent, id, path)?;
        match (&self.namespace.tree().inodes()[&id].body, only) {
            (Body::Directory { .. }, ExpectedKind::NoDirectory) => return refuse(Code::IsADirectory, path),
            (Body::Directory { entries: 1.., .. }, _) if !recursive => return refuse(Code::NotEmpty, path),
            (Body::Directory { .. }, _) => {}
            (_, ExpectedKind::Directory) => return refuse(Code::NotADirectory, path),
            _ => {}
        }
        self.trees().refuse_with_snapshots(id, path)?;
        self.delete_entry(parent, &name, path, now);
        Ok(MasterReply::Attr(self.lookup().attr(parent)))
    }

    /// Removes a name, which goes into the trash with its inode, if its directory or any directory within it
    /// has a trash. Earlier versions only keep the last name of an inode.
    pub(crate) fn delete_entry(&mut self, parent: FileId, name: &[u8], path: &[u8], now: i64) {
        let Some(path) = self.namespace.path_in_trash(self.step, parent, name, path) else {
            let body = self
                .namespace
                .tree()
                .child(parent, name)
                .map(|old| &self.namespace.tree().inodes()[&old].body);
            if self.step.has(Feature::TrashGrace)
                && matches!(body, Some(Body::Directory { entries: 1.., .. }))
            {
                // Programs may have files of the tree open, so it stays for as long as a single file would.
                let (top, _) = self.remove_entry(parent, name, now);
                return self.namespace.unnamed_mut().put_orphan(top, self.step.clock_ns, UnnamedReason::Open);
            }
            return self.discard_entry(parent, name, now);
        };

        let (old, named) = self.remove_entry(parent, name, now);
        if named && !self.step.has(Feature::TrashKeepsNames) {
            return;
        }

        // For a hard link, the path starts at its directory, which decides which limited clients see the
        // trash entry.
        let path = if named { entry_path(parent, name) } else { path };
        let quota = self.namespace.quotas().to_charge(self.step, parent).first().copied();
        self.namespace.trash_mut().add(
            (self.step.clock_ns, old),
            TrashRecord { path, deleted_ns: now },
            quota,
        );
    }

    pub(crate) fn symlink(
        &mut self,
        path: &[u8],
        target: &[u8],
        parents: bool,
        owner: Owner,
        now: i64,
    ) -> Answer<MasterReply> {
        require_at(is_symlink_target(target), Code::BadName, path)?;
        let (parent, name) = self.namespace.parent_of(self.step, path, parents, now)?;
        let old = self.namespace.tree().child(parent, &name);
        require_at(
            old.is_none_or(|old| parents && !self.namespace.tree().is_directory(old)),
            Code::Exists,
            path,
        )?;

        let minus = old.map_or(Totals::NOTHING, |old| self.namespace.quotas().cost(self.step, old));
        self.namespace.quotas().check_change(self.step, parent, minus, Totals::of_entries(1), |_| false)?;

        if old.is_some() {
            if self.step.has(Feature::TrashKeepsNames) {
                self.delete_entry(parent, &name, path, now)
            } else {
                self.discard_entry(parent, &name, now)
            }
        }

        let inode = Inode::symlink(target, now).with_owner(owner, &self.namespace.tree().inodes()[&parent]);
        let id = self.namespace.new_inode(inode);
        self.namespace.tree_mut().link(parent, name, id, now);
        Ok(MasterReply::Attr(self.lookup().attr(id)))
    }

    /// Keeps the deleted files that a client reports as open for longer. The masters have no list of open
    /// files, since each `open` and `close` would need a log entry.
    pub(crate) fn keep_orphans(&mut self, files: &[FileId]) {
        for file in self.trees().orphans_among(files) {
            if self.namespace.unnamed().contains(file) {
                self.namespace.on_writer_seen(self.step, file)
            } else {
                self.namespace.unnamed_mut().put(file, self.step.clock_ns, UnnamedReason::Trashed)
            }
            if !self.namespace.ledger().is_empty() && !self.namespace.unnamed().is_upload(file) {
                let top = self.namespace.tree().top_ancestor(file);
                self.namespace.ledger_mut().report_open(top, file, self.step.clock_ns);
            }
        }
    }

    fn trees(&self) -> Trees<'_> {
        Trees { namespace: self.namespace, history: self.history, step: self.step }
    }

    fn contents(&self) -> Contents<'_> {
        let Self { namespace, storage, history, step, .. } = self;
        Contents { namespace, storage, history, step: *step }
    }

    fn lookup(&self) -> Lookup<'_> {
        let Self { namespace, storage, history, sharing, step, .. } = self;
        Lookup { namespace, storage, history, sharing, step: *step }
    }
}
