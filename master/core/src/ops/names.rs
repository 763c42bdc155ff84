//! Changes of names and files. It owns `Trash`, `Unnamed`, `Ledger`, the quotas and the unfinished clones,
//! and changes the live tree. `try_mutate` also passes all other changes of clients on to their folders.

pub(crate) mod acl;
pub(crate) mod attributes;
pub(crate) mod clones;
pub(crate) mod files;
pub(crate) mod holes;
pub(crate) mod ledger;
pub(crate) mod lookup;
pub(crate) mod parents;
pub(crate) mod quota;
pub(crate) mod sizes;
pub(crate) mod trash;
pub(crate) mod unnamed;

use crate::chunks::placement::PlacementHint;
use crate::requests::{UsedPath, describe_mutation};
use crate::snapshots::transfers;
use crate::tree::inode::{Body, Inode, is_symlink_target};
use crate::tree::totals::Totals;
use crate::tree::{or_not_found, refuse, require_at, route};
use crate::{Answer, ClientScope, LogCommand, Metadata, require, require_rules};
use attributes::AttrChange;
use common::limits::LINKS_MAX;
use common::wire::client_master::{ExpectedKind, FileKind, MasterReply, Mutation, NameChange, Owner};
use common::wire::objects::ObjectReply;
use common::wire::path::{Route, entry_path};
use common::{Code, Feature, FileId};
use files::ModeAndOwner;
use trash::TrashRecord;
use unnamed::UnnamedReason;

/// The fate of a file that a rename replaces.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplacedFile {
    /// The file is deleted once no client has it open. Programs save files by renaming, which would flood the
    /// trash.
    Discarded,
    /// The file goes into the trash, because a user's command replaced it.
    ToTrash,
}

fn permissions(mode: u32) -> u16 {
    (mode & 0o7777) as u16
}

impl Metadata {
    /// Applies a mutation. `by` is set for a client that is limited to a directory; `mutate_within` has
    /// checked its paths.
    pub(crate) fn mutate(
        &mut self,
        entry: &LogCommand,
        mutation: &Mutation,
        by: Option<&ClientScope>,
    ) -> MasterReply {
        let change = describe_mutation(mutation);
        // A change can be refused after it has created missing directories, so keep a clone for the rollback.
        // Clone only in that case: while a clone exists, each write must copy shared nodes.
        let undoes = self.rules.has(Feature::RefusalsChangeNothing)
            && change.paths.iter().any(|used| self.makes_parents(used));
        let moves_links = self.may_move_links(mutation, &change);
        let before = (undoes || moves_links).then(|| self.clone());
        let answer = change.refuse_in_snapshot().and_then(|()| {
            let sender = entry.command.request().map(|request| request.client);
            let disturbed = transfers::admit(self, sender, by, mutation, &change)?;
            let reply = self.try_mutate(entry, mutation, by)?;
            self.reassign_links(before.as_ref().filter(|_| moves_links), &change)?;
            disturbed.into_iter().for_each(|directory| self.retention.disturb(directory));
            Ok(reply)
        });
        if let (Err(_), Some(before)) = (&answer, before) {
            *self = before;
        }
        answer.unwrap_or_else(|r| MasterReply::Refused { code: r.code, about: r.about, leader: None })
    }

    fn try_mutate(
        &mut self,
        entry: &LogCommand,
        mutation: &Mutation,
        by: Option<&ClientScope>,
    ) -> Answer<MasterReply> {
        let now = entry.wall_ns;
        let sender = entry.command.request().map(|request| request.client);
        let hint = |near| PlacementHint { near, salt: entry.salt };
        match mutation {
            Mutation::Mkdir { path, parents, mode, owner } => {
                let inode = Inode::directory(permissions(*mode), now);
                self.mkdir(path, *parents, inode, *owner, now)
            }
            Mutation::Create { path, mode, owner, exclusive, parents, chunk, near } => self.create(
                path,
                ModeAndOwner { mode: *mode, owner: *owner },
                *exclusive,
                *parents,
                chunk.then_some(hint(near)),
                now,
            ),
            Mutation::CreateUnnamed { like, chunk, near } => {
                self.begin_put(like, None, chunk.then_some(hint(near)), now)
            }
            Mutation::BeginPut { path, length, chunk, near } => {
                require_rules(self.rules, Feature::Ledger, "it")?;
                self.begin_put(path, Some(*length), chunk.then_some(hint(near)), now)
            }
            Mutation::Publish { file, path, length, mode, owner, mtime_ns, parents } => {
                let access = ModeAndOwner { mode: *mode, owner: *owner };
                self.publish(*file, path, *length, access, *mtime_ns, *parents, now)
            }
            Mutation::AddChunk { file, index, declare, near } => {
                self.add_chunk(*file, *index, *declare, hint(near))
            }
            Mutation::AddHole { file, index, length } => self.add_hole(*file, *index, *length),
            Mutation::BeginClone { of, snapshot, file, at } => self.begin_clone(*of, *snapshot, *file, *at),
            Mutation::EndClone { to, length } => self.end_clone(*to, *length),
            Mutation::ReportLength { handle, length } => self.report_length(*handle, *length, now),
            Mutation::SetAttr { path, mode, atime, mtime, uid, gid } => {
                let id = self.tree.resolve(path)?;
                let change = AttrChange { mode: *mode, uid: *uid, gid: *gid, atime: *atime, mtime: *mtime };
                self.set_attr(id, change, now);
                Ok(self.attr_and_chunk(self.attr(id)))
            }
            Mutation::Rename { from, to, replace } => {
                self.rename(None, from, to, replace.then_some(ReplacedFile::Discarded), now)
            }
            Mutation::Replace { from, to } => self.rename(None, from, to, Some(ReplacedFile::ToTrash), now),
            Mutation::Unlink { path, recursive, only } => self.unlink(None, path, *recursive, *only, now),
            Mutation::Undelete { path, to } => {
                let id = self.undelete(by, path, to, now)?;
                Ok(MasterReply::Attr(self.attr(id)))
            }
            Mutation::Truncate { file, length } => self.truncate(*file, *length, now),
            Mutation::Extend { file, length } => self.extend(*file, *length, now),
            Mutation::Empty { file, only, chunk, near } => {
                self.empty_file(*file, *only, chunk.then_some(hint(near)), now)
            }
            Mutation::Symlink { path, target, parents, owner } => {
                self.symlink(path, target, *parents, *owner, now)
            }
            Mutation::Link { from, to } => self.link(from, to, now),
            Mutation::Exchange { a, b } => self.exchange(None, a, b, now),
            Mutation::ByUser { user, change } => match change {
                NameChange::Rename { from, to, replace } => {
                    self.rename(Some(*user), from, to, replace.then_some(ReplacedFile::Discarded), now)
                }
                NameChange::Unlink { path, only } => self.unlink(Some(*user), path, false, *only, now),
                NameChange::Exchange { a, b } => self.exchange(Some(*user), a, b, now),
            },
            Mutation::MakeSpecial { path, kind, device, mode, owner } => {
                let special = matches!(kind, FileKind::Fifo | FileKind::Socket)
                    || matches!(kind, FileKind::CharacterDevice | FileKind::BlockDevice);
                require(special, Code::BadArgument, "it is no special file")?;
                let inode = Inode::special(permissions(*mode), now, *kind, *device);
                self.make_node(None, path, inode, *owner, now)
            }
            Mutation::SetXattr { path, name, value, there } => {
                self.set_xattr(path, name, value.as_deref(), *there, now)
            }
            Mutation::ReportWrites { files } => {
                for report in files {
                    if !transfers::is_of_refused_write(self, sender, report) {
                        self.apply_write_report(report, sender, now);
                    }
                }
                Ok(MasterReply::Done)
            }
            Mutation::Overwriting { file, mtime_ns } => {
                self.begin_overwriting(*file, sender, *mtime_ns, now);
                Ok(MasterReply::Done)
            }
            Mutation::Punch { file, chunks } => self.punch(*file, chunks, now),
            Mutation::FillHole { file, offset, near } => self.fill_hole(*file, *offset, hint(near), now),
            Mutation::KeepOrphans { files } => {
                self.keep_orphans(files);
                Ok(MasterReply::Done)
            }
            Mutation::SetPolicy { path, policy } => self.set_policy(path, policy),
            Mutation::SetColdPolicy { path, policy } => self.set_cold_policy(path, policy.as_ref()),
            Mutation::AdoptPolicy { files, first } => self.adopt_policy(files, *first),
            Mutation::SetErasure { path, policy } => crate::strips::policy::set(self, path, *policy),
            Mutation::SetQuota { path, quota } => self.set_quota(path, quota),
            Mutation::EmptyTrash { before_ns } => {
                self.trash.empty_before(self.clock_ns.min(*before_ns));
                Ok(MasterReply::Done)
            }
            Mutation::Snapshot { path, name } => self.take_snapshot(path, name, now),
            Mutation::DeleteSnapshot { path, name } => self.delete_snapshot(path, name, now),
            Mutation::ManageSnapshots { path, change } => self.manage_snapshots(path, change, sender, now),
            Mutation::RestoreAttributes { path, attributes, adds_xattrs } => {
                self.restore_attributes(path, attributes, *adds_xattrs, now)
            }
            Mutation::MaintainMaster { id, ms } => {
                self.stores.set_master_maintenance(*id, *ms, self.clock_ns)
            }
            Mutation::Maintain { server, ms } => self.stores.set_maintenance(*server, *ms, self.clock_ns),
            Mutation::Drain { server, on } => self.stores.drain(*server, *on),
            Mutation::AcceptSize { voters } => {
                self.stores.accept_size(voters.map(|voters| self.health().cluster_size(voters)));
                Ok(MasterReply::Done)
            }
            Mutation::DeclareLost { store } => self.stores.declare_lost(*store),
            Mutation::Forget { store } => self.stores.forget(self.rules, *store),
            Mutation::BeginLocks { holder, name } => self.locks.add_holder(*holder, name),
            Mutation::Claim { holder, of, range, patient: _ } => {
                self.locks.claim(*holder, *of, *range, self.clock_ns)
            }
            Mutation::Unclaim { holder, of, keep, recalled } => {
                self.locks.unclaim(*holder, *of, keep, recalled.then_some(self.clock_ns))
            }
            Mutation::EndLocks { holder } => {
                self.locks.release_unless_fenced(*holder);
                Ok(MasterReply::Done)
            }
            Mutation::Fence { last } | Mutation::Evict { holder: last } => {
                self.locks.fence(*last);
                Ok(MasterReply::Done)
            }
            Mutation::Delegation(request) => self.apply_delegation_request(entry, request, by),
            Mutation::PutObject(put) => {
                Ok(MasterReply::Object(ObjectReply::Put(self.put_object(by, put, now)?)))
            }
            Mutation::DeleteObjects(request) => {
                Ok(MasterReply::Object(ObjectReply::Deleted(self.delete_objects(by, request, now)?)))
            }
            Mutation::SetLifecycle(request) => self.set_lifecycle(by, request).map(|()| MasterReply::Done),
            Mutation::BeginWrite { file, mtime_ns } => {
                self.begin_write(*file, *mtime_ns, sender, now);
                Ok(MasterReply::Done)
            }
            Mutation::EndClient | Mutation::Conditional(_) => unreachable!("`mutate_once` handles it"),
        }
    }

    /// Whether a change creates missing directories on its path.
    fn makes_parents(&self, used: &UsedPath) -> bool {
        let UsedPath { path, makes_parents: true, .. } = used else { return false };
        let Ok(Route { from, names }) = route(path) else { return false };
        names.split_last().is_some_and(|(_, dirs)| self.tree.walk(from, dirs, path).is_err())
    }

    /// The directory of the last name in a path, and that name. With `make`, missing directories are created.
    pub(crate) fn parent_of(&mut self, path: &[u8], make: bool, now: i64) -> Answer<(FileId, Vec<u8>)> {
        let Route { from, names } = route(path)?;
        let Some((last, dirs)) = names.split_last() else { return refuse(Code::BadName, path) };
        let mut at = self.tree.walk(from, &[], path)?;
        require_at(self.tree.is_directory(at), Code::NotADirectory, path)?;
        require_at(self.tree.is_live(at), Code::NotFound, path)?;
        let mut missing = dirs.len();
        for (i, name) in dirs.iter().enumerate() {
            match self.tree.child(at, name) {
                Some(child) if self.tree.is_directory(child) => at = child,
                Some(_) => return refuse(Code::NotADirectory, path),
                None if make => {
                    missing = i;
                    break;
                }
                None => return refuse(Code::NotFound, path),
            }
        }
        if missing < dirs.len() {
            let made = Totals::of_entries((dirs.len() - missing) as u64);
            self.within_quotas(at, Totals::NOTHING, made, |_| false)?;
        }
        for name in &dirs[missing..] {
            let id = self.new_inode(Inode::directory(0o755, now));
            self.tree.link(at, name.to_vec(), id, now);
            self.inherit_acl(at, id);
            at = id;
        }
        Ok((at, last.to_vec()))
    }

    pub(crate) fn new_inode(&mut self, inode: Inode) -> FileId {
        let id = FileId(self.next_file);
        self.next_file += 1;
        self.tree.put_inode(id, inode);
        id
    }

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
        let (parent, name) = self.parent_of(path, false, now)?;
        require_at(self.tree.child(parent, &name).is_none(), Code::Exists, path)?;
        self.within_quotas(parent, Totals::NOTHING, Totals::of_entries(1), |_| false)?;
        let inode = inode.with_owner(owner, &self.tree.inodes()[&parent]);
        let id = match id {
            Some(id) => {
                self.tree.put_inode(id, inode);
                id
            }
            None => self.new_inode(inode),
        };
        self.tree.link(parent, name, id, now);
        self.inherit_acl(parent, id);
        Ok(MasterReply::Attr(self.attr(id)))
    }

    fn mkdir(
        &mut self,
        path: &[u8],
        parents: bool,
        inode: Inode,
        owner: Owner,
        now: i64,
    ) -> Answer<MasterReply> {
        if route(path)?.names.is_empty() {
            let id = self.tree.resolve(path)?;
            let there = parents && self.tree.is_directory(id);
            return if there { Ok(MasterReply::Attr(self.attr(id))) } else { refuse(Code::Exists, path) };
        }
        if parents {
            let (parent, name) = self.parent_of(path, true, now)?;
            if let Some(id) = self.tree.child(parent, &name).filter(|id| self.tree.is_directory(*id)) {
                return Ok(MasterReply::Attr(self.attr(id)));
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
        let (from_parent, from_name) = self.parent_of(from, false, now)?;
        let id = or_not_found(self.tree.child(from_parent, &from_name), from)?;
        let (to_parent, to_name) = self.parent_of(to, false, now)?;
        self.tree.refuse_move_into_itself(id, to_parent, to)?;
        let old = self.tree.child(to_parent, &to_name);
        require_at(old.is_none() || replaced.is_some(), Code::Exists, to)?;
        if old == Some(id) {
            // Two names of the same file: POSIX requires that both stay.
            return Ok(MasterReply::Attr(self.attr(id)));
        }
        self.tree.check_sticky_bit(user, from_parent, id, from)?;
        if let Some(old) = old {
            self.tree.check_sticky_bit(user, to_parent, old, to)?;
        }
        let minus = old.map_or(Totals::NOTHING, |old| self.quota_cost(old));
        // `reassign_links` checks the quotas for a file with several names.
        let plus = if self.tree.link_count(id) == 1 { self.quota_cost(id) } else { Totals::NOTHING };
        let above: Vec<FileId> = self.tree.upwards(from_parent).collect();
        self.within_quotas(to_parent, minus, plus, |dir| above.contains(&dir))?;
        if let Some(old) = old {
            match (&self.tree.inodes()[&old].body, self.tree.is_directory(id)) {
                (Body::Directory { entries: 1.., .. }, _) => return refuse(Code::NotEmpty, to),
                (Body::Directory { .. }, false) => return refuse(Code::IsADirectory, to),
                (Body::Directory { .. }, true) => {}
                (_, true) => return refuse(Code::NotADirectory, to),
                (_, false) => {}
            }
            self.refuse_with_snapshots(old, to)?;
            match replaced {
                Some(ReplacedFile::ToTrash) => self.delete_entry(to_parent, &to_name, to, now),
                _ => self.discard_entry(to_parent, &to_name, now),
            }
        }
        let moving = self.tree.take_name(from_parent, &from_name, now);
        self.tree.put_name(self.rules, moving, to_parent, to_name, now);
        Ok(MasterReply::Attr(self.attr(id)))
    }

    fn exchange(&mut self, user: Option<u32>, a: &[u8], b: &[u8], now: i64) -> Answer<MasterReply> {
        let (one_parent, one_name) = self.parent_of(a, false, now)?;
        let (other_parent, other_name) = self.parent_of(b, false, now)?;
        let one = or_not_found(self.tree.child(one_parent, &one_name), a)?;
        let other = or_not_found(self.tree.child(other_parent, &other_name), b)?;
        if one == other {
            return Ok(MasterReply::Done);
        }
        self.tree.check_sticky_bit(user, one_parent, one, a)?;
        self.tree.check_sticky_bit(user, other_parent, other, b)?;
        self.tree.refuse_move_into_itself(one, other_parent, b)?;
        self.tree.refuse_move_into_itself(other, one_parent, a)?;
        let weights = [one, other].map(|id| self.quota_cost(id));
        let both = |at: FileId| self.tree.upwards(at).collect::<Vec<_>>();
        let above_one = both(one_parent);
        let above_other = both(other_parent);
        self.within_quotas(other_parent, weights[1], weights[0], |dir| above_one.contains(&dir))?;
        self.within_quotas(one_parent, weights[0], weights[1], |dir| above_other.contains(&dir))?;
        let one = self.tree.take_name(one_parent, &one_name, now);
        let other = self.tree.take_name(other_parent, &other_name, now);
        self.tree.put_name(self.rules, other, one_parent, one_name, now);
        self.tree.put_name(self.rules, one, other_parent, other_name, now);
        Ok(MasterReply::Done)
    }

    pub(crate) fn link(&mut self, from: &[u8], to: &[u8], now: i64) -> Answer<MasterReply> {
        let id = self.tree.resolve(from)?;
        require_at(!self.tree.is_directory(id), Code::IsADirectory, from)?;
        let (parent, name) = self.parent_of(to, false, now)?;
        require_at(self.tree.child(parent, &name).is_none(), Code::Exists, to)?;
        match self.tree.link_count(id) {
            0 if !self.unnamed.can_be_named(id) => return refuse(Code::NotFound, from),
            0 => self.check_name_quotas(id, parent, Totals::NOTHING, self.quota_cost(id))?,
            LINKS_MAX.. => return refuse(Code::TooManyLinks, from),
            _ => {}
        }
        self.forget_unnamed(id);
        self.tree.link(parent, name, id, now);
        Ok(self.attr_and_chunk(self.attr(id)))
    }

    /// Removes a name without using the trash. If it was the file's last name, the file stays for a while,
    /// and for longer if a client reports that it has the file open.
    pub(crate) fn discard_entry(&mut self, parent: FileId, name: &[u8], now: i64) {
        if self.access.history_keepers.is_change_by_keeper() {
            return self.delete_entry(parent, name, &entry_path(parent, name), now);
        }
        let (old, named) = self.remove_entry(parent, name, now);
        match self.tree.file(old) {
            // The file's other names are in deleted trees, which may be about to expire.
            _ if named && !self.orphans_among(&[old]).is_empty() => {
                self.unnamed.put_orphan(old, self.clock_ns, UnnamedReason::Trashed)
            }
            _ if named => {}
            Some(_) => self.unnamed.put_orphan(old, self.clock_ns, UnnamedReason::Open),
            None => self.trash.mark_for_deletion(old),
        }
    }

    /// Removes a name, and leaves its inode to the caller. Returns the inode, and whether that has another
    /// name.
    fn remove_entry(&mut self, parent: FileId, name: &[u8], now: i64) -> (FileId, bool) {
        let (old, named) = self.tree.unlink(parent, name, now);
        self.delegations.take(old);
        if !named {
            self.record_orphan_root(old, parent);
            self.charge_to_quotas(old, parent);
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
        let (parent, name) = self.parent_of(path, false, now)?;
        let id = or_not_found(self.tree.child(parent, &name), path)?;
        self.tree.check_sticky_bit(user, parent, id, path)?;
        match (&self.tree.inodes()[&id].body, only) {
            (Body::Directory { .. }, ExpectedKind::NoDirectory) => return refuse(Code::IsADirectory, path),
            (Body::Directory { entries: 1.., .. }, _) if !recursive => return refuse(Code::NotEmpty, path),
            (Body::Directory { .. }, _) => {}
            (_, ExpectedKind::Directory) => return refuse(Code::NotADirectory, path),
            _ => {}
        }
        self.refuse_with_snapshots(id, path)?;
        self.delete_entry(parent, &name, path, now);
        Ok(MasterReply::Attr(self.attr(parent)))
    }

    /// Whether the current change puts what it deletes from this directory into the trash.
    fn keeps_deleted(&self, directory: FileId) -> bool {
        self.tree.has_trash(directory) || self.access.history_keepers.is_change_by_keeper()
    }

    /// The path under which the trash keeps a name that is deleted by `path`, if it keeps it.
    fn path_in_trash(&self, parent: FileId, name: &[u8], path: &[u8]) -> Option<Vec<u8>> {
        if self.keeps_deleted(parent) {
            return Some(path.to_vec());
        }
        // An empty directory is kept, too: the paths of the files that a mount has deleted there begin at it.
        let id = self.tree.child(parent, name)?;
        (self.rules.has(Feature::TrashOfAnyPolicy) && self.tree.switches_trash_on(id)).then(|| {
            // The path must not begin at a directory above, which would be deleted without a trace.
            let whole = self.tree.path_of(id).filter(|whole| Route::of(whole).is_ok());
            whole.unwrap_or_else(|| path.to_vec())
        })
    }

    /// Removes a name, which goes into the trash with its inode, if its directory or any directory within it
    /// has a trash. Earlier versions only keep the last name of an inode.
    pub(crate) fn delete_entry(&mut self, parent: FileId, name: &[u8], path: &[u8], now: i64) {
        let Some(path) = self.path_in_trash(parent, name, path) else {
            let body = self.tree.child(parent, name).map(|old| &self.tree.inodes()[&old].body);
            if self.rules.has(Feature::TrashGrace)
                && matches!(body, Some(Body::Directory { entries: 1.., .. }))
            {
                // Programs may have files of the tree open, so it stays for as long as a single file would.
                let (top, _) = self.remove_entry(parent, name, now);
                return self.unnamed.put_orphan(top, self.clock_ns, UnnamedReason::Open);
            }
            return self.discard_entry(parent, name, now);
        };
        let (old, named) = self.remove_entry(parent, name, now);
        if named && !self.rules.has(Feature::TrashKeepsNames) {
            return;
        }
        // For a hard link, the path starts at its directory, which decides which limited clients see the
        // trash entry.
        let path = if named { entry_path(parent, name) } else { path };
        let quota = self.quotas_to_charge(parent).first().copied();
        self.trash.add((self.clock_ns, old), TrashRecord { path, deleted_ns: now }, quota);
    }

    fn symlink(
        &mut self,
        path: &[u8],
        target: &[u8],
        parents: bool,
        owner: Owner,
        now: i64,
    ) -> Answer<MasterReply> {
        require_at(is_symlink_target(target), Code::BadName, path)?;
        let (parent, name) = self.parent_of(path, parents, now)?;
        let old = self.tree.child(parent, &name);
        require_at(old.is_none_or(|old| parents && !self.tree.is_directory(old)), Code::Exists, path)?;
        let minus = old.map_or(Totals::NOTHING, |old| self.quota_cost(old));
        self.within_quotas(parent, minus, Totals::of_entries(1), |_| false)?;
        if old.is_some() {
            if self.rules.has(Feature::TrashKeepsNames) {
                self.delete_entry(parent, &name, path, now)
            } else {
                self.discard_entry(parent, &name, now)
            }
        }
        let inode = Inode::symlink(target, now).with_owner(owner, &self.tree.inodes()[&parent]);
        let id = self.new_inode(inode);
        self.tree.link(parent, name, id, now);
        Ok(MasterReply::Attr(self.attr(id)))
    }
}
