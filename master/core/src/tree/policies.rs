//! The interned policies with which files were created. Files refer to them by number. There are few distinct
//! policies, so none is ever deleted.

use common::wire::client_master::Policy;
use imbl::OrdMap;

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
