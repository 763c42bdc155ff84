//! Delegations of directories: which client is the only one that changes and looks up names in a directory,
//! and the batches in which such clients send their changes.
//!
//! - While a directory is delegated, requests of all other clients about names in it are refused
//!   (`conflicts.rs`). The leader then recalls the delegation.
//! - A batch is carried out as a whole or not at all, and only once: each holder numbers its batches.
//! - The masters never have a reason to refuse a change of a holder, because nobody else can change the
//!   directory. Where snapshots or the sticky bit could be such a reason, nothing is delegated, nor where new
//!   inodes can inherit access control lists, nor while a store that their files can use is crowded.
//! - Batches count towards quotas, but no quota refuses them. So a directory is delegated only while its
//!   quotas have headroom (`quotas.rs`).
//! - A client that is limited to a directory gets delegations only there, and returns them before they leave
//!   it.

mod batch;
mod conflicts;
mod quotas;
#[cfg(test)]
mod tests;

use crate::chunks::placement::PlacementHint;
use crate::tree::Tree;
use crate::{Answer, ClientScope, LogCommand, Metadata, Requester, require, require_rules};
use bincode::{Decode, Encode};
use common::limits::NAME_BYTES_MAX;
use common::wire::client_master::{Attr, MasterReply, Policy};
use common::wire::delegation::{
    DELEGATED_ENTRIES_MAX, DelegationReply, DelegationRequest, RESERVED_FILES_MAX, RESERVED_NUMBERS_MAX,
    RETURNED_MAX,
};
use common::wire::path::inode_path;
use common::{ClientId, Code, Feature, FileId, Refusal};
use imbl::OrdMap;

/// A recalled directory is not delegated again for this much log time. Otherwise clients that take turns
/// would keep recalling it from each other.
const CONTENTION_BACKOFF_NS: u64 = 10_000_000_000;
/// Maximum number of directories that are remembered as contended.
const CONTENDED_DIRS_MAX: usize = 4096;
/// Maximum number of registered clients.
const HOLDERS_MAX: usize = 4096;
/// Maximum number of delegations of a client.
const DIRECTORIES_MAX: u32 = 65_536;
/// A directory with this mode bit is not delegated: only the masters know the users who remove names.
const STICKY: u32 = 0o1000;

/// The inode numbers from `next` up to, but not including, `end`.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
struct ReservedInodes {
    next: u64,
    end: u64,
}

/// A client that may have delegations.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct DelegationHolder {
    /// The client's name, for administrators.
    name: String,
    /// The id under which the holder sends its requests.
    client: ClientId,
    /// The number of the last batch that was applied.
    last_batch: u64,
    /// Reserved inode numbers, in ascending order.
    reserved_inodes: Vec<ReservedInodes>,
    directory_count: u32,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Delegations {
    holders: OrdMap<ClientId, DelegationHolder>,
    directories: OrdMap<FileId, ClientId>,
    /// An index of `directories` by holder.
    by_holder: OrdMap<(ClientId, FileId), ()>,
    /// Log time at which a client last had to return a directory.
    contended: OrdMap<FileId, u64>,
}

impl Delegations {
    fn put(&mut self, directory: FileId, holder: ClientId) {
        if self.directories.insert(directory, holder).is_none() {
            self.by_holder.insert((holder, directory), ());
            self.holders
                .get_mut(&holder)
                .expect("only registered clients get delegations")
                .directory_count += 1;
        }
    }

    /// Ends the delegation of a directory that is returned or removed.
    pub(crate) fn take(&mut self, directory: FileId) {
        if let Some(holder) = self.directories.remove(&directory) {
            self.by_holder.remove(&(holder, directory));
            self.holders.get_mut(&holder).expect("it has delegations").directory_count -= 1;
        }
    }

    fn held_by(&self, holder: ClientId) -> Vec<FileId> {
        let range = (holder, FileId(0))..=(holder, FileId(u64::MAX));
        self.by_holder.range(range).map(|((_, directory), ())| *directory).collect()
    }

    pub(crate) fn holders(&self) -> &OrdMap<ClientId, DelegationHolder> {
        &self.holders
    }

    pub(crate) fn directories(&self) -> &OrdMap<FileId, ClientId> {
        &self.directories
    }

    pub(crate) fn contended(&self) -> &OrdMap<FileId, u64> {
        &self.contended
    }

    pub(crate) fn restore_holders(&mut self, list: Vec<(ClientId, DelegationHolder)>) {
        self.holders.extend(list);
    }

    pub(crate) fn restore_directories(&mut self, list: Vec<(FileId, ClientId)>) {
        self.by_holder.extend(list.iter().map(|(directory, holder)| ((*holder, *directory), ())));
        self.directories.extend(list);
    }

    pub(crate) fn restore_contended(&mut self, list: Vec<(FileId, u64)>) {
        self.contended.extend(list);
    }

    fn add_holder(&mut self, holder: ClientId, client: ClientId, name: &str) -> Answer<MasterReply> {
        require(name.len() <= NAME_BYTES_MAX, Code::BadArgument, "name: at most 255 bytes")?;
        if self.holders.contains_key(&holder) {
            return Err(Refusal::new(Code::Exists, format!("holder {holder} of directories")));
        }
        let about = format_args!("{HOLDERS_MAX} clients delay their changes");
        require(self.holders.len() < HOLDERS_MAX, Code::TooManyLocks, about)?;
        let known = DelegationHolder {
            name: name.into(),
            client,
            last_batch: 0,
            reserved_inodes: vec![],
            directory_count: 0,
        };
        self.holders.insert(holder, known);
        Ok(MasterReply::Done)
    }

    /// Ends the delegations that a holder returns. `recalled_ns` is the log time if they were recalled for
    /// another client.
    fn release(
        &mut self,
        holder: ClientId,
        directories: &[FileId],
        recalled_ns: Option<u64>,
    ) -> Answer<MasterReply> {
        if directories.len() > RETURNED_MAX {
            return Err(Refusal::new(Code::BadArgument, format!("at most {RETURNED_MAX} directories")));
        }
        for directory in directories {
            if self.directories.get(directory) != Some(&holder) {
                continue;
            }
            self.take(*directory);
            if let Some(clock_ns) = recalled_ns {
                if self.contended.len() >= CONTENDED_DIRS_MAX {
                    // Forgetting is harmless: the next recall marks a contended directory again.
                    self.contended = OrdMap::new();
                }
                self.contended.insert(*directory, clock_ns);
            }
        }
        Ok(MasterReply::Done)
    }

    /// Removes a client and its delegations: it has ended, or was silent for too long.
    pub(crate) fn remove_holder(&mut self, holder: ClientId) {
        for directory in self.held_by(holder) {
            self.take(directory);
        }
        self.holders.remove(&holder);
    }

    pub(crate) fn check(&self, tree: &Tree) {
        let Delegations { holders, directories, by_holder: held, .. } = self;
        for (directory, holder) in directories {
            assert!(held.contains_key(&(*holder, *directory)), "{directory} is missing in `held`");
            assert!(
                tree.inodes().contains_key(directory) && tree.is_directory(*directory),
                "{directory} is delegated, but no directory"
            );
        }
        assert_eq!(held.len(), directories.len(), "`held` has delegations that do not exist");
        for (holder, known) in holders {
            let count = self.held_by(*holder).len();
            assert_eq!(count, known.directory_count as usize, "{holder}: wrong number of delegations");
        }
    }

    /// Consumes a reserved inode number, and all reserved numbers below it.
    fn take_reserved_inode(&mut self, holder: ClientId, inode: FileId) -> Answer<()> {
        let numbers = &mut self.holders.get_mut(&holder).expect("the caller found it").reserved_inodes;
        numbers.retain(|reserved| inode.0 < reserved.end);
        match numbers.first_mut() {
            Some(ReservedInodes { next, end }) if *next <= inode.0 => {
                *next = inode.0 + 1;
                if next == end {
                    numbers.remove(0);
                }
                Ok(())
            }
            _ => Err(Refusal::new(Code::NoSuchFileId, format!("{inode} is not reserved"))),
        }
    }

    fn is_same_client(&self, by: Requester, holder: ClientId) -> bool {
        match by {
            Requester::Other => false,
            Requester::Holder(id) => id == holder,
            Requester::Client(id) => self.holders.get(&holder).is_some_and(|known| known.client == id),
        }
    }
}

fn refuse_ended_holder<T>(holder: ClientId) -> Answer<T> {
    Err(Refusal::new(Code::ClientEnded, format!("holder {holder} of directories")))
}

impl Metadata {
    /// Whether a client may have delegations of directories.
    pub fn is_delegation_holder(&self, holder: ClientId) -> bool {
        self.delegations.holders.contains_key(&holder)
    }

    /// All clients that may have delegations of directories.
    pub fn delegation_holders(&self) -> impl Iterator<Item = ClientId> + '_ {
        self.delegations.holders.keys().copied()
    }

    pub fn has_delegations(&self) -> bool {
        !self.delegations.directories.is_empty()
    }

    pub fn delegated_to(&self, directory: FileId) -> Option<ClientId> {
        self.delegations.directories.get(&directory).copied()
    }

    /// Carries out a request of a holder. `by` is the client if it is limited to a directory.
    pub(crate) fn apply_delegation_request(
        &mut self,
        entry: &LogCommand,
        request: &DelegationRequest,
        by: Option<&ClientScope>,
    ) -> Answer<MasterReply> {
        require_rules(self.rules, Feature::Delegations, "it")?;
        let holder = request.holder();
        let client = entry.command.request().map_or(holder, |request| request.client);
        match (request, self.delegations.holders.get_mut(&holder)) {
            (DelegationRequest::Begin { .. }, _) => {}
            (_, Some(known)) => known.client = client,
            (_, None) => return refuse_ended_holder(holder),
        }
        match request {
            DelegationRequest::Begin { name, .. } => self.delegations.add_holder(holder, client, name),
            DelegationRequest::Delegate { directory, .. } => {
                let (attr, policy) =
                    self.delegate(holder, *directory, self.nearest_quota(*directory).is_none())?;
                Ok(MasterReply::Delegation(DelegationReply::Delegated { attr, policy }))
            }
            DelegationRequest::DelegateUnderQuota { directory, .. } => {
                let (attr, policy) =
                    self.delegate(holder, *directory, self.has_quota_headroom(*directory))?;
                let quota = self.nearest_quota(*directory);
                let quota = quota.filter(|quota| by.is_none_or(|by| self.is_within(by.root, *quota)));
                Ok(MasterReply::Delegation(DelegationReply::DelegatedUnderQuota { attr, policy, quota }))
            }
            DelegationRequest::Reserve { numbers, files, like, near, .. } => {
                let hint = PlacementHint { near, salt: entry.salt };
                let reply = self.reserve_inodes(holder, *numbers, *files, *like, hint, entry.wall_ns)?;
                if let (Some(by), MasterReply::Delegation(DelegationReply::Reserved { files, .. })) =
                    (by, &reply)
                {
                    self.orphan_roots.extend(files.iter().map(|(file, _)| (*file, by.root)));
                    // A mount can use reserved files in any directory, so charge them to the quotas of its
                    // root, which always apply.
                    files.iter().for_each(|(file, _)| self.charge_to_quotas(*file, by.root));
                }
                Ok(reply)
            }
            DelegationRequest::Batch { number, changes, .. } => {
                self.apply_batch(holder, by, *number, changes)?;
                Ok(self.recalls_for_quotas(holder, changes))
            }
            DelegationRequest::Return { directories, recalled, .. } => {
                self.delegations.release(holder, directories, recalled.then_some(self.clock_ns))
            }
            DelegationRequest::End { .. } => {
                self.delegations.remove_holder(holder);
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
        let is_live = self.tree.inodes().contains_key(&directory) && self.tree.is_live(directory);
        require(is_live, Code::NoSuchFileId, directory)?;
        require(self.tree.is_directory(directory), Code::NotADirectory, directory)?;
        let attr = self.attr(directory);
        match self.delegated_to(directory) {
            Some(other) => require(other == holder, Code::Delegated, directory)?,
            None => {
                let contended = self.delegations.contended.get(&directory);
                let is_calm =
                    contended.is_none_or(|at| self.clock_ns >= at.saturating_add(CONTENTION_BACKOFF_NS));
                require(is_calm, Code::Locked, directory)?;
                let known = &self.delegations.holders[&holder];
                // The masters must see each change beside a receiver before it succeeds.
                let is_received = self.rules.has(Feature::GuardedTransfers)
                    && self.tree.upwards(directory).any(|at| self.retention.receiving().contains(&at));
                let can_be_delegated = attr.mode & STICKY == 0
                    && attr.device == 0
                    && attr.count <= DELEGATED_ENTRIES_MAX
                    && has_headroom
                    && !is_received
                    && !self.may_use_crowded_store(directory)
                    && self.refuse_with_snapshots(directory, &path).is_ok()
                    && known.directory_count < DIRECTORIES_MAX;
                require(can_be_delegated, Code::Locked, directory)?;
                self.delegations.put(directory, holder);
            }
        }
        Ok((attr, self.tree.policy_of(directory)))
    }

    fn may_use_crowded_store(&self, directory: FileId) -> bool {
        if self.rules.has(Feature::DelegationsBesideCrowdedStores) {
            self.stores.is_crowded_for(&self.tree.policy_of(directory))
        } else {
            self.stores.excess_bytes() > 0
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
                match self.reserve_file(&like, PlacementHint { near, salt: salt.wrapping_add(n) }, now) {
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
        let from = self.next_file;
        self.next_file += u64::from(numbers);
        if numbers > 0 {
            let known = self.delegations.holders.get_mut(&holder).expect("the caller found it");
            known.reserved_inodes.push(ReservedInodes { next: from, end: self.next_file });
        }
        Ok(MasterReply::Delegation(DelegationReply::Reserved {
            first: FileId(from),
            files: made,
            chunk_bytes,
        }))
    }
}
