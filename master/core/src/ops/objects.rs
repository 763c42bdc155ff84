//! Changes of objects. Each is one entry of the log, and is validated before anything changes.
//! `views::objects` says how keys map to names.

mod delete;
mod lifecycle;
mod parts;
mod put;

use crate::ops::chunks::ChunkOps;
use crate::ops::expiry::ExpiryOps;
use crate::ops::names::NameOps;
use crate::tree::inode::Origin;
use crate::views::objects::Objects;
use crate::{Access, Conflicts, History, Keys, Namespace, Sharing, Step, Storage, Trees};
use common::FileId;

/// Puts and deletes objects.
pub(crate) struct ObjectOps<'a> {
    pub(crate) namespace: &'a mut Namespace,
    pub(crate) storage: &'a mut Storage,
    pub(crate) history: &'a mut History,
    pub(crate) sharing: &'a mut Sharing,
    pub(crate) access: &'a Access,
    pub(crate) step: Step,
}

impl ObjectOps<'_> {
    /// Changes the entries of a directory but preserves `Origin::Put`, so that an implicit directory is still
    /// removed with its last entry.
    fn change_keeping_origin<T>(&mut self, directory: FileId, change: impl FnOnce(&mut Self) -> T) -> T {
        let origin = self.namespace.tree().inodes()[&directory].origin();
        let done = change(self);
        if origin == Origin::Put {
            self.namespace.tree_mut().change(directory, |inode| inode.set_origin(origin));
        }
        done
    }

    fn trees(&self) -> Trees<'_> {
        Trees { namespace: self.namespace, history: self.history, step: self.step }
    }

    fn keys(&self) -> Keys<'_> {
        let Self { namespace, history, access, step, .. } = self;
        Keys { namespace, history, access, step: *step }
    }

    fn objects(&self) -> Objects<'_> {
        let Self { namespace, storage, history, sharing, access, step } = self;
        Objects { namespace, storage, history, sharing, access, step: *step }
    }

    fn conflicts(&self) -> Conflicts<'_> {
        let Self { namespace, storage, history, sharing, access, step } = self;
        Conflicts { namespace, storage, history, sharing, access, step: *step }
    }

    fn name_ops(&mut self) -> NameOps<'_> {
        let Self { namespace, storage, history, sharing, access, step } = self;
        NameOps { namespace, storage, history, sharing, access, step: *step }
    }

    fn chunk_ops(&mut self) -> ChunkOps<'_> {
        let Self { namespace, storage, history, step, .. } = self;
        ChunkOps { namespace, storage, history, step: *step }
    }

    fn expiry_ops(&mut self) -> ExpiryOps<'_> {
        let Self { namespace, storage, history, access, step, .. } = self;
        ExpiryOps { namespace, storage, history, access, step: *step }
    }

    fn with_step(&mut self, step: Step) -> ObjectOps<'_> {
        let Self { namespace, storage, history, sharing, access, .. } = self;
        ObjectOps { namespace, storage, history, sharing, access, step }
    }
}
