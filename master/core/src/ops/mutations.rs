//! The second stage of a change by a client. `try_mutate` names the code of each `Mutation`, and `mutate`
//! undoes a change that is refused halfway.

mod limited;
mod snapshots;

use crate::ops::chunks::ChunkOps;
use crate::ops::clones::CloneOps;
use crate::ops::delegations::DelegationOps;
use crate::ops::files::{FileOps, ModeAndOwner};
use crate::ops::names::{NameOps, ReplacedFile};
use crate::ops::objects::ObjectOps;
use crate::ops::snapshots::SnapshotOps;
use crate::ops::writes::WriteOps;
use crate::ops::{Savepoint, permissions};
use crate::requests::describe_mutation;
use crate::state::namespace::attributes::AttrChange;
use crate::state::storage::placement::PlacementHint;
use crate::tree::inode::Inode;
use crate::views::transfers::Transfers;
use crate::{
    Access, Answer, ClientScope, Contents, History, Limits, LogCommand, Lookup, Namespace, Sharing, Step,
    Storage, Trees, require, require_rules,
};
use common::wire::client_master::{FileKind, MasterReply, Mutation, NameChange};
use common::wire::objects::ObjectReply;
use common::{Code, Feature};

/// Passes each mutation on to the owner or operation that applies it.
pub(crate) struct Mutations<'a> {
    pub(crate) namespace: &'a mut Namespace,
    pub(crate) storage: &'a mut Storage,
    pub(crate) history: &'a mut History,
    pub(crate) sharing: &'a mut Sharing,
    pub(crate) access: &'a Access,
    pub(crate) step: Step,
}

impl Mutations<'_> {
    /// Applies a mutation. `by` is set for a client that is limited to a directory; `mutate_within` has
    /// checked its paths.
    pub(crate) fn mutate(
        &mut self,
        entry: &LogCommand,
        mutation: &Mutation,
        by: Option<&ClientScope>,
    ) -> MasterReply {
        let change = describe_mutation(mutation);
        // A change can be refused after it has created missing directories or done its first steps, so keep
        // a clone for the rollback. Clone only then: while a clone exists, each write must copy shared nodes.
        let undoes = self.step.has(Feature::RefusalsChangeNothing)
            && change.paths.iter().any(|used| self.namespace.makes_parents(used));
        let moves_links = self.namespace.quotas().may_move_links(self.step, mutation, &change);
        let has_steps = matches!(mutation, Mutation::SetPolicies { .. });
        let before = (undoes || moves_links || has_steps)
            .then(|| Savepoint::of(self.namespace, self.storage, self.history, self.sharing));

        let answer = change.refuse_in_snapshot().and_then(|()| {
            let sender = entry.command.request().map(|request| request.client);
            let disturbed = self.transfers().admit(sender, by, mutation, &change)?;
            let reply = self.try_mutate(entry, mutation, by)?;
            self.namespace.quotas_mut().reassign_links(
                self.step,
                before.as_ref().filter(|_| moves_links).map(Savepoint::quotas),
                &change,
            )?;
            disturbed.into_iter().for_each(|directory| self.history.retention_mut().disturb(directory));
            Ok(reply)
        });

        if let (Err(_), Some(before)) = (&answer, before) {
            before.restore(self.namespace, self.storage, self.history, self.sharing);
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
                self.name_ops().mkdir(path, *parents, inode, *owner, now)
            }
            Mutation::Create { path, mode, owner, exclusive, parents, chunk, near } => {
                self.file_ops().create(
                    path,
                    ModeAndOwner { mode: *mode, owner: *owner },
                    *exclusive,
                    *parents,
                    chunk.then_some(hint(near)),
                    now,
                )
            }
            Mutation::CreateUnnamed { like, chunk, near } => {
                self.file_ops().begin_put(like, None, chunk.then_some(hint(near)), now)
            }
            Mutation::BeginPut { path, length, chunk, near } => {
                require_rules(self.step.rules, Feature::Ledger, "it")?;
                self.file_ops().begin_put(path, Some(*length), chunk.then_some(hint(near)), now)
            }
            Mutation::Publish { file, path, length, mode, owner, mtime_ns, parents } => {
                let access = ModeAndOwner { mode: *mode, owner: *owner };
                self.file_ops().publish(*file, path, *length, access, *mtime_ns, *parents, now)
            }
            Mutation::AddChunk { file, index, declare, near } => {
                self.chunk_ops().add_chunk(*file, *index, *declare, hint(near))
            }
            Mutation::AddHole { file, index, length } => self.chunk_ops().add_hole(*file, *index, *length),
            Mutation::BeginClone { of, snapshot, file, at } => {
                self.clone_ops().begin_clone(*of, *snapshot, *file, *at)
            }
            Mutation::EndClone { to, length } => self.clone_ops().end_clone(*to, *length),
            Mutation::ReportLength { handle, length } => {
                self.chunk_ops().report_length(*handle, *length, now)
            }
            Mutation::SetAttr { path, mode, atime, mtime, uid, gid } => {
                let id = self.namespace.tree().resolve(path)?;
                let change = AttrChange { mode: *mode, uid: *uid, gid: *gid, atime: *atime, mtime: *mtime };
                self.namespace.set_attr(self.step, id, change, now);
                Ok(self.contents().attr_and_chunk(self.lookup().attr(id)))
            }
            Mutation::Rename { from, to, replace } => {
                self.name_ops().rename(None, from, to, replace.then_some(ReplacedFile::Discarded), now)
            }
            Mutation::Replace { from, to } => {
                self.name_ops().rename(None, from, to, Some(ReplacedFile::ToTrash), now)
            }
            Mutation::Unlink { path, recursive, only } => {
                self.name_ops().unlink(None, path, *recursive, *only, now)
            }
            Mutation::Undelete { path, to } => {
                let key = self.trees().newest_trashed(by, path)?;
                let missing = self.trees().missing_directories(by, key, to);
                self.namespace.restore_directories(self.step, self.storage, key.1, &missing, now)?;
                let id = self.namespace.undelete(self.step, key, path, to, now)?;
                Ok(MasterReply::Attr(self.lookup().attr(id)))
            }
            Mutation::Truncate { file, length } => self.file_ops().truncate(*file, *length, now),
            Mutation::Extend { file, length } => self.chunk_ops().extend(*file, *length, now),
            Mutation::Empty { file, only, chunk, near } => {
                self.file_ops().empty_file(*file, *only, chunk.then_some(hint(near)), now)
            }
            Mutation::Symlink { path, target, parents, owner } => {
                self.name_ops().symlink(path, target, *parents, *owner, now)
            }
            Mutation::Link { from, to } => self.name_ops().link(from, to, now),
            Mutation::Exchange { a, b } => self.namespace.exchange(self.step, None, a, b, now),
            Mutation::ByUser { user, change } => match change {
                NameChange::Rename { from, to, replace } => self.name_ops().rename(
                    Some(*user),
                    from,
                    to,
                    replace.then_some(ReplacedFile::Discarded),
                    now,
                ),
                NameChange::Unlink { path, only } => {
                    self.name_ops().unlink(Some(*user), path, false, *only, now)
                }
                NameChange::Exchange { a, b } => self.namespace.exchange(self.step, Some(*user), a, b, now),
            },
            Mutation::MakeSpecial { path, kind, device, mode, owner } => {
                let special = matches!(kind, FileKind::Fifo | FileKind::Socket)
                    || matches!(kind, FileKind::CharacterDevice | FileKind::BlockDevice);
                require(special, Code::BadArgument, "it is no special file")?;
                let inode = Inode::special(permissions(*mode), now, *kind, *device);
                self.name_ops().make_node(None, path, inode, *owner, now)
            }
            Mutation::SetXattr { path, name, value, there } => {
                self.namespace.set_xattr(self.step, path, name, value.as_deref(), *there, now)
            }
            Mutation::ReportWrites { files } => {
                for report in files {
                    if !self.transfers().is_of_refused_write(sender, report) {
                        self.write_ops().apply_write_report(report, sender, now);
                    }
                }
                Ok(MasterReply::Done)
            }
            Mutation::Overwriting { file, mtime_ns } => {
                self.write_ops().begin_overwriting(*file, sender, *mtime_ns, now);
                Ok(MasterReply::Done)
            }
            Mutation::Punch { file, chunks } => self.file_ops().punch(*file, chunks, now),
            Mutation::FillHole { file, offset, near } => {
                self.chunk_ops().fill_hole(*file, *offset, hint(near), now)
            }
            Mutation::KeepOrphans { files } => {
                self.name_ops().keep_orphans(files);
                Ok(MasterReply::Done)
            }
            Mutation::SetPolicy { path, policy } => {
                self.namespace.set_policy(self.step, self.storage, path, policy)
            }
            Mutation::SetPolicies { path, settings } => {
                require_rules(self.step.rules, Feature::AtomicPolicies, "several settings at once")?;
                for setting in settings {
                    self.try_mutate(entry, &setting.mutation(path), by)?;
                }
                Ok(MasterReply::Done)
            }
            Mutation::SetColdPolicy { path, policy } => {
                self.namespace.set_cold_policy(self.step, self.storage, path, policy.as_ref())
            }
            Mutation::AdoptPolicy { files, first } => self.chunk_ops().adopt_policy(files, *first),
            Mutation::SetErasure { path, policy } => {
                self.namespace.set_erasure_policy(self.step, self.storage, path, *policy)
            }
            Mutation::SetQuota { path, quota } => {
                self.namespace.quotas_mut().set(self.step, path, quota)?;
                self.trees().usage_of(path).map(MasterReply::Usage)
            }
            Mutation::EmptyTrash { before_ns } => {
                self.namespace.trash_mut().empty_before(self.step.clock_ns.min(*before_ns));
                Ok(MasterReply::Done)
            }
            Mutation::Snapshot { path, name } => self.snapshot_ops().take_snapshot(path, name, now),
            Mutation::DeleteSnapshot { path, name } => self.snapshot_ops().delete_snapshot(path, name, now),
            Mutation::ManageSnapshots { path, change } => self.manage_snapshots(path, change, sender, now),
            Mutation::RestoreAttributes { path, attributes, adds_xattrs } => self
                .namespace
                .restore_attributes(self.step, self.sharing, path, attributes, *adds_xattrs, now),
            Mutation::MaintainMaster { id, ms } => {
                self.storage.stores_mut().set_master_maintenance(*id, *ms, self.step.clock_ns)
            }
            Mutation::Maintain { server, ms } => {
                self.storage.stores_mut().set_maintenance(*server, *ms, self.step.clock_ns)
            }
            Mutation::DrainStore { store, on } => {
                self.storage.stores_mut().drain_store(self.step.rules, *store, *on)
            }
            Mutation::Drain { server, on } => self.storage.stores_mut().drain(*server, *on),
            Mutation::AcceptSize { voters } => {
                let size = voters.map(|voters| self.contents().cluster_size(voters));
                self.storage.stores_mut().accept_size(size);
                Ok(MasterReply::Done)
            }
            Mutation::Backups(change) => {
                self.history.change_backups(*change, now);
                Ok(MasterReply::Done)
            }
            Mutation::DeclareLost { store } => self.storage.stores_mut().declare_lost(*store),
            Mutation::Forget { store } => self.storage.stores_mut().forget(self.step.rules, *store),
            Mutation::BeginLocks { holder, name } => self.sharing.locks_mut().add_holder(*holder, name),
            Mutation::Claim { holder, of, range, patient: _ } => {
                self.sharing.locks_mut().claim(*holder, *of, *range, self.step.clock_ns)
            }
            Mutation::Unclaim { holder, of, keep, recalled } => {
                self.sharing.locks_mut().unclaim(*holder, *of, keep, recalled.then_some(self.step.clock_ns))
            }
            Mutation::EndLocks { holder } => {
                self.sharing.locks_mut().release_unless_fenced(*holder);
                Ok(MasterReply::Done)
            }
            Mutation::Evict { holder } if self.step.has(Feature::LapsedClaims) => {
                self.sharing.locks_mut().evict(*holder);
                Ok(MasterReply::Done)
            }
            Mutation::Fence { last } | Mutation::Evict { holder: last } => {
                self.sharing.locks_mut().fence(*last);
                Ok(MasterReply::Done)
            }
            Mutation::ReclaimLocks { holder } => self.sharing.locks_mut().reclaim(*holder),
            Mutation::Delegation(request) => {
                self.delegation_ops().apply_delegation_request(entry, request, by)
            }
            Mutation::PutObject(put) => {
                Ok(MasterReply::Object(ObjectReply::Put(self.object_ops().put_object(by, put, now)?)))
            }
            Mutation::DeleteObjects(request) => Ok(MasterReply::Object(ObjectReply::Deleted(
                self.object_ops().delete_objects(by, request, now)?,
            ))),
            Mutation::SetLifecycle(request) => {
                self.object_ops().set_lifecycle(by, request, None).map(|()| MasterReply::Done)
            }
            Mutation::SetLifecycleWithForm(request, form) => {
                require_rules(self.step.rules, Feature::LifecycleForms, "the form of lifecycle rules")?;
                self.object_ops().set_lifecycle(by, request, Some(&**form)).map(|()| MasterReply::Done)
            }
            Mutation::BeginWrite { file, mtime_ns } => {
                self.write_ops().begin_write(*file, *mtime_ns, sender, now);
                Ok(MasterReply::Done)
            }
            Mutation::EndClient | Mutation::Conditional(_) => unreachable!("`mutate_once` handles it"),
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

    fn limits(&self) -> Limits<'_> {
        let Self { namespace, storage, history, sharing, access, step } = self;
        Limits { namespace, storage, history, sharing, access, step: *step }
    }

    fn transfers(&self) -> Transfers<'_> {
        let Self { namespace, storage, history, access, step, .. } = self;
        Transfers { namespace, storage, history, access, step: *step }
    }

    fn name_ops(&mut self) -> NameOps<'_> {
        let Self { namespace, storage, history, sharing, access, step } = self;
        NameOps { namespace, storage, history, sharing, access, step: *step }
    }

    fn file_ops(&mut self) -> FileOps<'_> {
        let Self { namespace, storage, history, sharing, access, step } = self;
        FileOps { namespace, storage, history, sharing, access, step: *step }
    }

    fn chunk_ops(&mut self) -> ChunkOps<'_> {
        let Self { namespace, storage, history, step, .. } = self;
        ChunkOps { namespace, storage, history, step: *step }
    }

    fn write_ops(&mut self) -> WriteOps<'_> {
        let Self { namespace, storage, history, sharing, step, .. } = self;
        WriteOps { namespace, storage, history, sharing, step: *step }
    }

    fn snapshot_ops(&mut self) -> SnapshotOps<'_> {
        let Self { namespace, storage, history, step, .. } = self;
        SnapshotOps { namespace, storage, history, step: *step }
    }

    fn clone_ops(&mut self) -> CloneOps<'_> {
        let Self { namespace, storage, history, step, .. } = self;
        CloneOps { namespace, storage, history, step: *step }
    }

    fn object_ops(&mut self) -> ObjectOps<'_> {
        let Self { namespace, storage, history, sharing, access, step } = self;
        ObjectOps { namespace, storage, history, sharing, access, step: *step }
    }

    fn delegation_ops(&mut self) -> DelegationOps<'_> {
        let Self { namespace, storage, history, sharing, access, step } = self;
        DelegationOps { namespace, storage, history, sharing, access, step: *step }
    }

    fn with_step(&mut self, step: Step) -> Mutations<'_> {
        let Self { namespace, storage, history, sharing, access, .. } = self;
        Mutations { namespace, storage, history, sharing, access, step }
    }
}
