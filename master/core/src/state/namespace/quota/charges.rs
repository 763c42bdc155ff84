//! Finds the quotas that apply to an inode, and charges inodes without a name to them in the ledger.

use super::credit::Destination;
use super::{Quotas, QuotasMut};
use crate::state::Step;
use crate::state::namespace::ledger::books::{PendingPut, QuotaCharge};
use common::{Feature, FileId};

impl Quotas<'_> {
    /// The directories whose quotas apply to an inode, or to what is in it, the nearest first.
    pub(super) fn above(self, id: FileId) -> impl Iterator<Item = FileId> {
        self.tree.upwards(id).flat_map(move |at| {
            let charged = self.ledger.charge(at).map_or(&[][..], |charge| &charge.quotas);
            Some(at).filter(|at| self.limits.contains_key(at)).into_iter().chain(charged.iter().copied())
        })
    }

    /// The quotas to which a new charge in this directory goes. Empty before `Feature::Ledger`.
    pub(crate) fn to_charge(self, step: Step, directory: FileId) -> Box<[FileId]> {
        if step.has(Feature::Ledger) && !self.limits.is_empty() {
            self.above(directory).collect()
        } else {
            Box::default()
        }
    }
}

impl QuotasMut<'_> {
    /// Charges an inode that has no name to the quotas of this directory.
    pub(crate) fn charge(&mut self, step: Step, id: FileId, directory: FileId) {
        let quotas = self.read().to_charge(step, directory);
        self.ledger.add(id, QuotaCharge { quotas, put: None });
    }

    /// Charges the file of a put, which will have at least `announced` bytes.
    pub(crate) fn charge_put(&mut self, step: Step, file: FileId, destination: Destination, announced: u64) {
        let quotas = self.read().to_charge(step, destination.directory());
        self.ledger.add(
            file,
            QuotaCharge {
                quotas,
                put: Some(Box::new(PendingPut { destination, announced_bytes: announced })),
            },
        );
    }

    /// Books what was changed since the last call.
    pub(crate) fn settle_ledger(&mut self, step: Step) {
        self.ledger.settle(step, self.tree, self.unnamed, self.trash);
    }
}
