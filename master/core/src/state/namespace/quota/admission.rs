//! Decides whether quotas allow a change. One that does not raise what they count is always allowed.

use super::Quotas;
use super::credit::Destination;
use crate::Answer;
use crate::state::Step;
use crate::state::namespace::descriptions::{ATTRIBUTE_PREFIX, attributes_len};
use crate::tree::Tree;
use crate::tree::totals::Totals;
use common::wire::objects::Attributes;
use common::{Code, Feature, FileId, Refusal};

/// The usage that a change would remove from and add to a quota.
#[derive(Clone, Copy)]
pub(crate) struct QuotaDemand<'a> {
    pub freed: Totals,
    pub added: Totals,
    pub kind: DemandKind<'a>,
    /// Whether `plus` has extended attributes that are new in the cluster.
    pub adds_attributes: bool,
}

/// The kind of change, which decides how unfinished puts are counted.
#[derive(Clone, Copy)]
pub(crate) enum DemandKind<'a> {
    Other,
    /// Data that is already stored gets a name in this directory. Unfinished puts are ignored, so that the
    /// first of several concurrent puts to finish succeeds.
    NewName {
        directory: FileId,
    },
    /// The bytes extend a put, for which the quota counts `bytes` so far.
    Put {
        destination: &'a Destination,
        bytes: u128,
    },
}

impl QuotaDemand<'_> {
    pub fn new(minus: Totals, plus: Totals) -> QuotaDemand<'static> {
        QuotaDemand { freed: minus, added: plus, kind: DemandKind::Other, adds_attributes: false }
    }
}

/// The quota usage of an inode and everything below it.
pub(crate) fn subtree_cost(step: Step, tree: &Tree, id: FileId) -> Totals {
    tree.subtree_totals(id) + attribute_cost(step, tree.attribute_bytes(id))
}

/// The quota usage of this many bytes of extended attributes.
pub(crate) fn attribute_cost(step: Step, bytes: u64) -> Totals {
    Totals::of_bytes(if step.has(Feature::Ledger) { bytes } else { 0 })
}

impl Quotas<'_> {
    /// The `subtree_cost` of an inode, with a name or without.
    pub(crate) fn cost(self, step: Step, id: FileId) -> Totals {
        subtree_cost(step, self.tree, id)
    }

    /// The quota usage of all named inodes below a directory.
    pub(crate) fn usage_below(self, step: Step, directory: FileId) -> Totals {
        self.tree.totals_of(directory) + attribute_cost(step, self.tree.attribute_bytes_below(directory))
    }

    /// The total usage of a directory's quota, before the credit for replaced data (`credit.rs`).
    pub(crate) fn usage(self, step: Step, quota: FileId) -> Totals {
        let sums = self.ledger.sums(quota);
        self.usage_below(step, quota) + sums.open_files + sums.active_puts
    }

    /// Checks the quotas for a change in a directory that removes `minus` and adds `plus`. `skip` selects
    /// directories whose totals the change does not raise.
    pub(crate) fn check_change(
        self,
        step: Step,
        directory: FileId,
        minus: Totals,
        plus: Totals,
        skip: impl Fn(FileId) -> bool,
    ) -> Answer<()> {
        if self.limits.is_empty() {
            return Ok(());
        }
        let demand = QuotaDemand::new(minus, plus);
        self.tree
            .upwards(directory)
            .filter(|at| !skip(*at))
            .try_for_each(|at| self.check_one(step, at, &demand))
    }

    /// Checks that an inode without a name may get one in a directory, where it adds `plus` and replaces
    /// `minus`.
    pub(crate) fn check_name(
        self,
        step: Step,
        id: FileId,
        directory: FileId,
        minus: Totals,
        plus: Totals,
    ) -> Answer<()> {
        if self.limits.is_empty() {
            return Ok(());
        }
        self.tree.upwards(directory).try_for_each(|at| {
            let is_charged = self.ledger.charge(id).is_some_and(|charge| charge.quotas.contains(&at));
            let open = if is_charged { self.ledger.booking(id).open_files.totals() } else { Totals::NOTHING };
            self.check_one(
                step,
                at,
                &QuotaDemand {
                    kind: DemandKind::NewName { directory },
                    ..QuotaDemand::new(minus + open, plus)
                },
            )
        })
    }

    /// Checks that a put of this many bytes may begin.
    pub(crate) fn check_new_put(self, step: Step, destination: &Destination, bytes: u64) -> Answer<()> {
        let kind = DemandKind::Put { destination, bytes: 0 };
        let demand = QuotaDemand { kind, ..QuotaDemand::new(Totals::NOTHING, Totals::of_bytes(bytes)) };
        self.to_charge(step, destination.directory())
            .iter()
            .try_for_each(|at| self.check_one(step, *at, &demand))
    }

    /// Checks a change of the data or the extended attributes of an inode, with a name or without.
    pub(crate) fn check_inode(self, step: Step, id: FileId, mut demand: QuotaDemand) -> Answer<()> {
        if self.limits.is_empty() || demand.added.bytes <= demand.freed.bytes {
            return Ok(());
        }
        self.tree.ancestors(id).try_for_each(|at| self.check_one(step, at, &demand))?;
        let top = self.tree.top_ancestor(id);
        let Some(charge) = self.ledger.charge(top) else { return Ok(()) };
        if let Some(put) = &charge.put {
            let bytes = self.ledger.booking(id).unfinished_bytes();
            let after = self.cost(step, id) + demand.added - demand.freed;
            let plus = Totals { entries: 0, bytes: after.bytes.saturating_sub(bytes) };
            let kind = DemandKind::Put { destination: &put.destination, bytes };
            let demand = QuotaDemand { freed: Totals::NOTHING, added: plus, kind, ..demand };
            return charge.quotas.iter().try_for_each(|at| self.check_one(step, *at, &demand));
        }
        demand.added.bytes += self.unreported_bytes(step, id);
        charge.quotas.iter().try_for_each(|at| self.check_one(step, *at, &demand))
    }

    pub(crate) fn check_growth(self, step: Step, id: FileId, more: Totals) -> Answer<()> {
        self.check_inode(step, id, QuotaDemand::new(Totals::NOTHING, more))
    }

    /// Checks the quotas for replacing an object's attributes. The refusal omits the usage, which the request
    /// may not be allowed to see.
    pub(crate) fn check_object_metadata(self, step: Step, id: FileId, attributes: &Attributes) -> Answer<()> {
        let known = self.tree.extras().get(&id).into_iter().flat_map(|extra| &extra.xattrs);
        let replaced: Attributes =
            known.filter(|(name, _)| name.starts_with(ATTRIBUTE_PREFIX)).cloned().collect();
        let [minus, plus] = [&replaced, attributes].map(|all| attribute_cost(step, attributes_len(all)));
        self.check_inode(step, id, QuotaDemand { adds_attributes: true, ..QuotaDemand::new(minus, plus) })
            .map_err(|refusal| Refusal::new(refusal.code, "it has no room for this metadata"))
    }

    /// The bytes of a deleted file that its quotas do not count, because no client has reported it open.
    /// Quota checks add them when the file grows.
    pub(super) fn unreported_bytes(self, step: Step, id: FileId) -> u128 {
        if self.ledger.is_empty() || self.tree.file(id).is_none() || self.unnamed.is_upload(id) {
            return 0;
        }
        let top = self.tree.top_ancestor(id);
        let is_unreported =
            self.ledger.charge(top).is_some() && !self.ledger.open_reports().contains_key(&(top, id));
        if is_unreported { self.cost(step, id).bytes } else { 0 }
    }

    /// Checks the quota of one directory, if it has one.
    pub(crate) fn check_one(self, step: Step, directory: FileId, demand: &QuotaDemand) -> Answer<()> {
        let is_waived = step.passes_quotas || self.ledger.waives_limits();
        let Some(quota) = self.limits.get(&directory).filter(|_| !is_waived) else {
            return Ok(());
        };
        let refuse = |about: String| {
            self.refusals.on_failed_check(directory);
            Err(Refusal::new(Code::QuotaExceeded, about))
        };

        let sums = self.ledger.sums(directory);

        // Bound the masters' memory: deleted files and their attributes stay there for some seconds, however
        // many they are.
        let deleted = sums.deleted_attributes.bytes;
        if demand.adds_attributes && quota.bytes.is_some_and(|max| deleted > max.into()) {
            return refuse(format!(
                "its deleted files have {deleted} bytes of extended attributes; try again in a minute"
            ));
        }

        let ignored = if matches!(demand.kind, DemandKind::NewName { .. }) {
            sums.active_puts
        } else {
            Totals::NOTHING
        };
        let mut before = self.usage(step, directory) - ignored;
        let mut after = before + demand.added - demand.freed;
        let mut entries = quota.entries.filter(|max| after.entries > before.entries.max(*max));
        let mut bytes = quota.bytes.filter(|max| after.bytes > before.bytes.max((*max).into()));

        if entries.or(bytes).is_some() && step.has(Feature::Ledger) {
            let without_puts = before - sums.active_puts;
            before = before - self.credit(directory, demand, Totals::NOTHING);
            after = after - self.credit(directory, demand, demand.added - demand.freed);
            // Only a put may leave a quota exceeded, and only up to the usage without unfinished puts.
            // Otherwise a tenant could rename one object repeatedly, and get credit for it each time.
            let is_put = matches!(demand.kind, DemandKind::Put { .. });
            let tolerated = if is_put { before.bytes.min(without_puts.bytes) } else { 0 };
            entries = entries.filter(|max| after.entries > *max);
            bytes = bytes.filter(|max| after.bytes > tolerated.max((*max).into()));
        }

        let listed = self.tree.totals_of(directory);
        let hint =
            |has_more: bool| if has_more { ", more than its files (see `cairn df --accounts`)" } else { "" };
        match (entries, bytes) {
            (Some(max), _) => refuse(format!(
                "it holds {} of {max} entries{}",
                before.entries,
                hint(before.entries > listed.entries)
            )),
            (_, Some(max)) => refuse(format!(
                "it holds {} of {max} bytes{}",
                before.bytes,
                hint(before.bytes > listed.bytes)
            )),
            (None, None) => Ok(()),
        }
    }
}
