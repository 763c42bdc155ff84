//! Delegations of directories: which client is the only one that changes and looks up names in a directory,
//! and the batches in which such clients send their changes.
//!
//! - While a directory is delegated, requests of all other clients about names in it are refused
//!   (`views/conflicts.rs`). The leader then recalls the delegation.
//! - A batch is carried out as a whole or not at all, and only once: each holder numbers its batches.
//! - The masters never have a reason to refuse a change of a holder, because nobody else can change the
//!   directory. Where snapshots or the sticky bit could be such a reason, nothing is delegated, nor where new
//!   inodes can inherit access control lists, nor while a store that their files can use is crowded.
//! - Batches count towards quotas, but no quota refuses them. So a directory is delegated only while its
//!   quotas have headroom (`ops/delegations/quotas.rs`).
//! - A client that is limited to a directory gets delegations only there, and returns them before they leave
//!   it.

use super::Sharing;
use crate::state::Step;
use crate::tree::{Tree, require_at, route};
use crate::{Answer, Requester, require};
use bincode::{Decode, Encode};
use common::limits::NAME_BYTES_MAX;
use common::wire::client_master::{MasterReply, SNAPSHOT_DIR};
use common::wire::delegation::{Place, RETURNED_MAX};
use common::wire::path::entry_path;
use common::{ClientId, Code, FileId, Refusal};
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
    pub(crate) fn put(&mut self, directory: FileId, holder: ClientId) {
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

    pub(crate) fn add_holder(
        &mut self,
        holder: ClientId,
        client: ClientId,
        name: &str,
    ) -> Answer<MasterReply> {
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
    pub(crate) fn release(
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
    pub(crate) fn take_reserved_inode(&mut self, holder: ClientId, inode: FileId) -> Answer<()> {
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

    pub(crate) fn is_same_client(&self, by: Requester, holder: ClientId) -> bool {
        match by {
            Requester::Other => false,
            Requester::Holder(id) => id == holder,
            Requester::Client(id) => self.holders.get(&holder).is_some_and(|known| known.client == id),
        }
    }
}

pub(crate) fn refuse_ended_holder<T>(holder: ClientId) -> Answer<T> {
    Err(Refusal::new(Code::ClientEnded, format!("holder {holder} of directories")))
}

impl Sharing {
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

    /// Records the id under which a holder sends its requests. Refuses if the holder has ended.
    pub(crate) fn set_client_of(&mut self, holder: ClientId, client: ClientId) -> Answer<()> {
        let Some(known) = self.delegations.holders.get_mut(&holder) else {
            return refuse_ended_holder(holder);
        };
        known.client = client;
        Ok(())
    }

    /// Whether enough time has passed since a delegation of this directory was recalled.
    pub(crate) fn is_calm(&self, step: Step, directory: FileId) -> bool {
        let contended = self.delegations.contended.get(&directory);
        contended.is_none_or(|at| step.clock_ns >= at.saturating_add(CONTENTION_BACKOFF_NS))
    }

    pub(crate) fn may_hold_more(&self, holder: ClientId) -> bool {
        self.delegations.holders[&holder].directory_count < DIRECTORIES_MAX
    }

    pub(crate) fn add_reserved_inodes(&mut self, holder: ClientId, from: u64, end: u64) {
        let known = self.delegations.holders.get_mut(&holder).expect("the caller found it");
        known.reserved_inodes.push(ReservedInodes { next: from, end });
    }

    /// The path of a name in a directory that is delegated to this client.
    pub(crate) fn path_delegated_to(&self, holder: ClientId, place: &Place) -> Answer<Vec<u8>> {
        let path = entry_path(place.directory, &place.name);
        let is_name = route(&path)?.names == [&place.name[..]] && place.name != SNAPSHOT_DIR;
        require_at(is_name, Code::BadName, &path)?;
        require_at(self.delegated_to(place.directory) == Some(holder), Code::Delegated, &path)?;
        Ok(path)
    }

    pub(crate) fn last_batch_of(&self, holder: ClientId) -> Option<u64> {
        self.delegations.holders.get(&holder).map(|known| known.last_batch)
    }

    pub(crate) fn set_last_batch(&mut self, holder: ClientId, number: u64) {
        self.delegations.holders.get_mut(&holder).expect("the caller found it").last_batch = number;
    }
}
