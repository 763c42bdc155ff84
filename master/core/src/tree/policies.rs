//! The policies that directories inherit, and the table of those with which files are stamped.

use super::Tree;
use super::inode::Body;
use common::FileId;
use common::limits::{CHUNK_BYTES_MAX, REPLICATION_DEFAULT};
use common::wire::client_master::Policy;
use imbl::OrdMap;

/// The policy that applies where no directory sets another one.
fn default_policy() -> Policy {
    Policy {
        replication: Some(REPLICATION_DEFAULT),
        chunk_bytes: Some(CHUNK_BYTES_MAX),
        memory: Some(false),
        label: Some(String::new()),
        trash: Some(true),
    }
}

impl Tree {
    /// The policy in effect in a directory. Each field comes from the nearest directory that sets it. For a
    /// file, use `Namespace::asked_of` or `stamp_of`.
    pub fn policy_of(&self, directory: FileId) -> Policy {
        let own = self.upwards(directory).filter_map(|at| self.policies.get(&at));
        own.chain([&default_policy()]).fold(Policy::default(), Policy::or)
    }

    /// Whether the names that are deleted from a directory go into the trash.
    pub fn has_trash(&self, directory: FileId) -> bool {
        self.policy_of(directory).trash != Some(false)
    }

    /// Whether an inode is a directory that switches the trash on, or contains one.
    pub fn switches_trash_on(&self, id: FileId) -> bool {
        let is_on = |own: &Policy| own.trash == Some(true);
        match self.inodes[&id].body {
            Body::Directory { directories: 1.., .. } => {
                self.policies.iter().any(|(at, own)| is_on(own) && self.encloses(id, *at))
            }
            _ => self.policies.get(&id).is_some_and(is_on),
        }
    }
}

/// The stamps of files, which refer to them by number. There are few distinct ones, so none is ever deleted.
#[derive(Clone, Debug, Default)]
pub(crate) struct FilePolicies {
    by_number: OrdMap<u32, Policy>,
    numbers: OrdMap<Policy, u32>,
}

impl std::ops::Deref for FilePolicies {
    type Target = OrdMap<u32, Policy>;

    fn deref(&self) -> &Self::Target {
        &self.by_number
    }
}

impl FilePolicies {
    pub fn put(&mut self, number: u32, policy: Policy) {
        self.by_number.insert(number, policy.clone());
        self.numbers.insert(policy, number);
    }

    /// The number of a policy, which may be new.
    pub fn intern(&mut self, policy: Policy) -> u32 {
        self.numbers.get(&policy).copied().unwrap_or_else(|| {
            let number = self.len() as u32;
            self.put(number, policy);
            number
        })
    }

    /// Undoes the last `intern`, if it made the table longer than `count`.
    pub fn undo_intern(&mut self, count: usize) {
        if let Some(policy) = self.by_number.remove(&(count as u32)) {
            self.numbers.remove(&policy);
        }
    }
}
