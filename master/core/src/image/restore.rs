//! Builds a state from its parts. Each part is offered to the owners in turn, until one takes it. References
//! between tables are checked at the end, because replica sets and policies come after what refers to them.

use super::EncodingVersion;
use crate::state::history::restore::HistoryBuilder;
use crate::state::parts::Part;
use crate::state::sharing::restore::SharingBuilder;
use crate::state::storage::chunks::table::ChunkTables;
use crate::state::storage::restore::StorageBuilder;
use crate::tree::Tree;
use crate::tree::tables::PagedTables;
use crate::{Access, Body, Inode, Journal, Metadata, Namespace, ROOT, RULES, Step};
use common::{Code, Rules};
use std::collections::BTreeSet;

/// Builds a state from its parts, and from the rows that were saved as pages.
pub(super) fn from_parts(
    tree: PagedTables,
    chunks: ChunkTables,
    parts: &mut dyn Iterator<Item = Result<Part, Code>>,
) -> Result<Metadata, Code> {
    let mut builder = Builder::new(tree, chunks);
    for part in parts {
        builder.add(part?)?;
    }
    builder.finish().ok_or(Code::BadBody)
}

struct Builder {
    step: Step,
    namespace: Namespace,
    storage: StorageBuilder,
    history: HistoryBuilder,
    sharing: SharingBuilder,
    access: Access,
    journal: Journal,
    has_head: bool,
    policies: UsedPolicies,
}

impl Builder {
    fn new(tree: PagedTables, chunks: ChunkTables) -> Builder {
        let mut policies = UsedPolicies::default();
        tree.inodes.iter().for_each(|(_, inode)| policies.add(inode));
        Builder {
            step: Step::default(),
            namespace: Namespace::new(Tree::restore(tree)),
            storage: StorageBuilder::new(chunks),
            history: HistoryBuilder::new(),
            sharing: SharingBuilder::default(),
            access: Access::default(),
            journal: Journal::default(),
            has_head: false,
            policies,
        }
    }

    fn add(&mut self, part: Part) -> Result<(), Code> {
        self.policies.add_part(&part);

        let Some(part) = self.namespace.take_part(part) else { return Ok(()) };
        let Some(part) = self.storage.take_part(part) else { return Ok(()) };
        let Some(part) = self.history.take_part(part, self.namespace.tree())? else { return Ok(()) };
        let Some(part) = self.sharing.take_part(part) else { return Ok(()) };
        let Some(part) = self.access.take_part(part) else { return Ok(()) };
        let Some(part) = self.journal.take_part(part) else { return Ok(()) };

        match part {
            Part::Head(head) if head.version == EncodingVersion::V2 as u16 => {
                self.has_head = true;
                self.step.clock_ns = head.clock_ns;
                self.step.generation = head.generation;
                self.namespace.take_head(&head);
                self.storage.take_head(&head);
                self.journal.take_head(&head);
            }
            Part::Rules(number) if number <= RULES => self.step.rules = Rules(number),
            Part::Head(_) | Part::Rules(_) => return Err(Code::UnknownVersion),
            // A fragment within fragments, or a part that is missing from its owner's `take_part`.
            _ => return Err(Code::BadBody),
        }
        Ok(())
    }

    /// Returns `None` if the state is incomplete.
    fn finish(self) -> Option<Metadata> {
        let Builder { step, mut namespace, storage, history, sharing, mut access, journal, .. } = self;
        let has_policies =
            self.policies.all.iter().all(|number| namespace.file_policies().contains_key(number));
        if !self.has_head || !has_policies || !namespace.tree().inodes().contains_key(&ROOT) {
            return None;
        }

        let storage = storage.finish()?;
        let history = history.finish();
        let sharing = sharing.finish(step.clock_ns);
        namespace.finish_restore(step);
        access.count_roots();
        Some(Metadata::from_owners(step, namespace, storage, history, sharing, access, journal))
    }
}

/// The policies that inodes refer to, in all trees. Snapshots are encoded as differences, so this does not
/// visit every inode of every tree.
#[derive(Default)]
struct UsedPolicies {
    all: BTreeSet<u32>,
    last: Option<u32>,
}

impl UsedPolicies {
    fn add_part(&mut self, part: &Part) {
        match part {
            Part::Inodes(list) => list.iter().for_each(|(_, inode)| self.add(inode)),
            Part::InodesDiff(list) => {
                list.iter().flat_map(|(_, inode)| inode).for_each(|inode| self.add(inode))
            }
            _ => {}
        }
    }

    fn add(&mut self, inode: &Inode) {
        if matches!(inode.body, Body::File(_)) && self.last.replace(inode.policy) != Some(inode.policy) {
            self.all.insert(inode.policy);
        }
    }
}
