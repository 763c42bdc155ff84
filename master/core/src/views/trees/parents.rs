//! Finds the way from an inode up to a directory. A mount needs that for the file handles of NFS, which name
//! an inode without a path.

use super::Trees;
use crate::Answer;
use common::{Code, FileId, Refusal};
use std::collections::BTreeSet;

impl Trees<'_> {
    /// Answers `MasterRequest::Parent`.
    pub(crate) fn parent_within(self, root: FileId, file: FileId) -> Answer<FileId> {
        // A file can have thousands of names in one deep tree, so no directory is visited twice.
        let mut visited = BTreeSet::new();
        let leads_to_root = |directory: &FileId| {
            let upwards = std::iter::successors(Some(*directory), |at| self.parents(*at).pop());
            upwards.take_while(|at| visited.insert(*at)).any(|at| at == root)
        };
        self.parents(file)
            .into_iter()
            .find(leads_to_root)
            .ok_or_else(|| Refusal::new(Code::NoSuchFileId, file))
    }

    /// The directories in which a lookup finds this inode, also through `.snapshot`.
    fn parents(self, id: FileId) -> Vec<FileId> {
        let tree = self.namespace.tree();
        match id.snapshot_and_file() {
            (0, _) => tree.parents(id),
            (FileId::SNAPSHOT_MAX, directory) => {
                let exists = tree.inodes().contains_key(&directory) && tree.is_directory(directory);
                Vec::from_iter(exists.then_some(directory))
            }
            (number, inner) => match self.history.snapshots().get(&number) {
                Some(snapshot) if snapshot.head.root == inner => {
                    vec![inner.in_snapshot(FileId::SNAPSHOT_MAX)]
                }
                Some(snapshot) => {
                    snapshot.tree.parents(inner).into_iter().map(|at| at.in_snapshot(number)).collect()
                }
                None => vec![],
            },
        }
    }
}
