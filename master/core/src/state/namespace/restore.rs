//! Restores `Namespace` from the parts of an encoded state.

use super::Namespace;
use crate::Step;
use crate::state::parts::{Part, StateHeader, as_diff};

impl Namespace {
    pub(crate) fn take_head(&mut self, head: &StateHeader) {
        self.next_file = head.next_ids.file;
    }

    /// Takes the rows of a part, or returns the part if it belongs to another owner.
    pub(crate) fn take_part(&mut self, part: Part) -> Option<Part> {
        match part {
            Part::Inodes(list) => self.tree.restore_inodes(as_diff(list)),
            Part::Dentries(list) => self.tree.restore_dentries(as_diff(list)),
            Part::Policies(list) => self.tree.restore_policies(as_diff(list)),
            Part::ErasurePolicies(list) => self.erasure_policies.extend(list),
            Part::Trash(list) => list.into_iter().for_each(|(key, trashed)| self.trash.put(key, trashed)),
            Part::UnnamedFiles(list) => {
                for (file, (seen, why)) in list {
                    self.unnamed.put(file, seen, why);
                }
            }
            Part::Charges(list) => list.into_iter().for_each(|(id, charge)| self.ledger.add(id, charge)),
            Part::OpenFileReports(list) => {
                list.into_iter().for_each(|((top, file), at_ns)| self.ledger.report_open(top, file, at_ns))
            }
            Part::TrashQuotas(list) => {
                list.into_iter().for_each(|(key, quota)| self.trash.set_quota(key, Some(quota)))
            }
            Part::Extra(id, extra) => self.tree.restore_extra(id, Some(extra)),
            Part::Extras(list) => {
                list.into_iter().for_each(|(id, extra)| self.tree.restore_extra(id, Some(extra)))
            }
            Part::FilePolicies(list) => {
                list.into_iter().for_each(|(n, policy)| self.file_policies.put(n, policy))
            }
            Part::Totals(list) => self.tree.restore_totals(as_diff(list)),
            Part::Quotas(list) => self.quotas.extend(list),
            Part::TrashEmptiedNs(ns) => self.trash.empty_before(ns),
            Part::Lifecycles(list) => self.lifecycles.restore(list),
            Part::LifecycleForms(list) => self.lifecycles.restore_forms(list),
            Part::ColdPolicies(list) => self.cold_policies.extend(list),
            Part::DataTimes(list) => self.tree.restore_data_times(list),
            Part::OrphanRoots(list) => self.orphan_roots.extend(list),
            Part::Tags(list) => list.into_iter().for_each(|(id, tag)| self.tree.set_tag(id, Some(tag))),
            other => return Some(other),
        }
        None
    }

    /// Computes what is not encoded, after the last part.
    pub(crate) fn finish_restore(&mut self, step: Step) {
        self.tree.rebuild_indexes();
        self.quotas_mut().settle_ledger(step);
    }
}
