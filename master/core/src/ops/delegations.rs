//! Applies the requests of clients that hold directories. `state::sharing::delegations` describes the
//! protocol.

mod batch;
mod quotas;
#[cfg(test)]
mod tests;

use crate::ops::chunks::ChunkOps;
use crate::ops::files::FileOps;
use crate::ops::names::NameOps;
use crate::state::storage::placement::PlacementHint;
use crate::{
    Access, Answer, ClientScope, History, LogCommand, Lookup, Namespace, Sharing, Step, Storage, Trees,
    require, require_rules,
};
use common::limits::NAME_BYTES_MAX;
use common::wire::client_master::{Attr, MasterReply, Policy};
use common::wire::delegation::{
    DELEGATED_ENTRIES_MAX, DelegationReply, DelegationRequest, RESERVED_FILES_MAX, RESERVED_NUMBERS_MAX,
};
use common::wire::path::inode_path;
use common::{ClientId, Code, Feature, FileId, Refusal};

/// A directory with this mode bit is not delegated: only the masters know the users who remove names.
const STICKY: u32 = 0o1000;

/// Grants delegations, and applies the changes of their holders.
pub(crate) struct DelegationOps<'a> {
    pub(crate) namespace: &'a mut Namespace,
    pub(crate) storage: &'a mut Storage,
    pub(crate) history: &'a mut History,
    pub(crate) sharing: &'a mut Sharing,
    pub(crate) access: &'a Access,
    pub(crate) step: Step,
}

impl DelegationOps<'_> {
    /// Carries out a request of a holder. `by` is the client if it is limited to a directory.
    pub(crate) fn apply_delegation_request(
        &mut self,
        entry: &LogCommand,
        request: &DelegationRequest,
        by: Option<&ClientScope>,
    ) -> Answer<MasterReply> {
        require_rules(self.step.rules, Feature::Delegations, "it")?;
        let holder = request.holder();
        let client = entry.command.request().map_or(holder, |request| request.client);
        if !matches!(request, DelegationRequest::Begin { .. }) {
            self.sharing.set_client_of(holder, client)?;
        }

        match request {
            DelegationRequest::Begin { name, .. } => {
                self.sharing.delegations_mut().add_holder(holder, client, name)
            }
            DelegationRequest::Delegate { directory, .. } => {
                let (attr, policy) =
                    self.delegate(holder, *directory, self.namespace.quotas().nearest(*directory).is_none())?;
                Ok(MasterReply::Delegation(DelegationReply::Delegated { attr, policy }))
            }
            DelegationRequest::DelegateUnderQuota { directory, .. } => {
                let (attr, policy) =
                    self.delegate(holder, *directory, self.has_quota_headroom(*directory))?;
                let quota = self.namespace.quotas().nearest(*directory);
                let quota = quota.filter(|quota| by.is_none_or(|by| self.trees().is_within(by.root, *quota)));
                Ok(MasterReply::Delegation(DelegationReply::DelegatedUnderQuota { attr, policy, quota }))
            }
            DelegationRequest::Reserve { numbers, files, like, near, .. } => {
                let hint = PlacementHint { near, salt: entry.salt };
                let reply = self.reserve_inodes(holder, *numbers, *files, *like, hint, entry.wall_ns)?;
                if let (Some(by), MasterReply::Delegation(DelegationReply::Reserved { files, .. })) =
                    (by, &reply)
                {
                    files.iter().for_each(|(file, _)| {
                        self.namespace.client_roots_mut().set_orphan_root(*file, by.root)
                    });
                    // A mount can use reserved files in any directory, so charge them to the quotas of its
                    // root, which always apply.
                    files
                        .iter()
                        .for_each(|(file, _)| self.namespace.quotas_mut().charge(self.step, *file, by.root));
                }
                Ok(reply)
            }
            DelegationRequest::Batch { number, changes, .. } => {
                self.apply_batch(holder, by, *number, changes)?;
                Ok(self.recalls_for_quotas(holder, changes))
            }
            DelegationRequest::Return { directories, recalled, .. } => self
                .sharing
                .delegations_mut()
                .release(holder, directories, recalled.then_some(self.step.clock_ns)),
            DelegationRequest::End { .. } => {
                self.sharing.delegations_mut().remove_holder(holder);
                Ok(MasterReply::Done)
            }
        }
    }

    fn delegate(
        &mut self,
        holder: ClientId,
        directory: FileId,
        has_headroom: bool,
    ) -> Answer<(Attr, Policy)> {
        let path = inode_path(directory);
        let is_live = self.namespace.tree().inodes().contains_key(&directory)
            && self.namespace.tree().is_live(directory);
        require(is_live, Code::NoSuchFileId, directory)?;
        require(self.namespace.tree().is_directory(directory), Code::NotADirectory, directory)?;

        let attr = self.lookup().attr(directory);
        match self.sharing.delegated_to(directory) {
            Some(other) => require(other == holder, Code::Delegated, directory)?,
            None => {
                require(self.sharing.is_calm(self.step, directory), Code::Locked, directory)?;
                // The masters must see each change beside a receiver before it succeeds.
                let is_received = self.step.has(Feature::GuardedTransfers)
                    && self
                        .namespace
                        .tree()
                        .upwards(directory)
                        .any(|at| self.history.retention().receiving().contains(&at));
                let can_be_delegated = attr.mode & STICKY == 0
                    && attr.device == 0
                    && attr.count <= DELEGATED_ENTRIES_MAX
                    && has_headroom
                    && !is_received
                    && !self.may_use_crowded_store(directory)
                    && self.trees().refuse_with_snapshots(directory, &path).is_ok()
                    && self.sharing.may_hold_more(holder);
                require(can_be_delegated, Code::Locked, directory)?;
                self.sharing.delegations_mut().put(directory, holder);
            }
        }
        Ok((attr, self.namespace.tree().policy_of(directory)))
    }

    fn may_use_crowded_store(&self, directory: FileId) -> bool {
        if self.step.has(Feature::DelegationsBesideCrowdedStores) {
            self.storage.stores().is_crowded_for(&self.namespace.tree().policy_of(directory))
        } else {
            self.storage.stores().excess_bytes() > 0
        }
    }

    fn reserve_inodes(
        &mut self,
        holder: ClientId,
        numbers: u32,
        files: u32,
        like: FileId,
        PlacementHint { near, salt }: PlacementHint,
        now: i64,
    ) -> Answer<MasterReply> {
        if numbers > RESERVED_NUMBERS_MAX || files > RESERVED_FILES_MAX || near.len() > NAME_BYTES_MAX {
            return Err(Refusal::new(Code::BadArgument, "too many inodes at a time"));
        }

        let mut made = vec![];
        let mut chunk_bytes = 0;
        if files > 0 {
            let like = inode_path(like);
            for n in 0..u64::from(files) {
                // Vary the salt, so that the chunks are placed independently.
                match self.file_ops().reserve_file(
                    &like,
                    PlacementHint { near, salt: salt.wrapping_add(n) },
                    now,
                ) {
                    Ok(MasterReply::AttrAndChunk { attr, chunk: Some(chunk) }) => {
                        chunk_bytes = attr.chunk_bytes;
                        made.push((attr.file, chunk));
                    }
                    Ok(_) => unreachable!("it has a chunk"),
                    // Return the files for which there was space.
                    Err(_) if !made.is_empty() => break,
                    Err(refusal) => return Err(refusal),
                }
            }
        }

        let from = self.namespace.reserve_inode_ids(numbers.into());
        if numbers > 0 {
            self.sharing.add_reserved_inodes(holder, from, self.namespace.next_file());
        }
        Ok(MasterReply::Delegation(DelegationReply::Reserved {
            first: FileId(from),
            files: made,
            chunk_bytes,
        }))
    }

    fn trees(&self) -> Trees<'_> {
        Trees { namespace: self.namespace, history: self.history, step: self.step }
    }

    fn lookup(&self) -> Lookup<'_> {
        let Self { namespace, storage, history, sharing, step, .. } = self;
        Lookup { namespace, storage, history, sharing, step: *step }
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
}
