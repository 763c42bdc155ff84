//! Records the lengths and times of written files, and the periods in which files are overwritten in place.

use crate::ops::chunks::ChunkOps;
use crate::{History, Namespace, Sharing, Step, Storage};
use common::wire::client_master::WriteReport;
use common::{ChunkHandle, ClientId, Feature, FileId};

/// Records the writes that clients and stores report.
pub(crate) struct WriteOps<'a> {
    pub(crate) namespace: &'a mut Namespace,
    pub(crate) storage: &'a mut Storage,
    pub(crate) history: &'a History,
    pub(crate) sharing: &'a mut Sharing,
    pub(crate) step: Step,
}

impl WriteOps<'_> {
    pub(crate) fn apply_write_report(&mut self, report: &WriteReport, by: Option<ClientId>, now: i64) {
        let tree = self.namespace.tree();
        let Some(inode) = tree.inodes().get(&report.file).filter(|_| tree.file(report.file).is_some()) else {
            return;
        };
        let mtime_ns = inode.mtime_ns;
        let ctime_ns = inode.ctime_ns;
        if !self.step.has(Feature::WriterSetsTimes) {
            return self.apply_write_report_v2(report, mtime_ns, now);
        }

        if let Some((handle, length)) = report.open {
            let _ = self.chunk_ops().grow_chunk(handle, length);
        }
        if let Some(at_ns) = report.mtime_ns {
            self.namespace.clear_object_metadata_if_tagged(self.step, report.file);
            let (mtime_ns, later) = self.times_after_write(mtime_ns, ctime_ns, at_ns);
            let was_marked = self.sharing.overwriting_mut().on_report(report.file, by, mtime_ns);
            self.namespace.tree_mut().touch(
                report.file,
                mtime_ns,
                later.max(ctime_ns.saturating_add(was_marked.into())),
            );
        }
    }

    /// Modification and change time of a file after a write at `at_ns`.
    fn times_after_write(&self, mtime_ns: i64, ctime_ns: i64, at_ns: i64) -> (i64, i64) {
        if self.step.has(Feature::WritesRaiseTimes) {
            return common::time::after_write(mtime_ns, ctime_ns, at_ns);
        }
        Self::times_after_write_v9(mtime_ns, ctime_ns, at_ns)
    }

    pub(crate) fn begin_write(&mut self, file: FileId, mtime_ns: i64, by: Option<ClientId>, now: i64) {
        if self.namespace.tree().file(file).is_some() {
            self.namespace.clear_object_metadata(self.step, file);
            self.apply_write_report(&WriteReport { file, open: None, mtime_ns: Some(mtime_ns) }, by, now);
        }
    }

    /// Begins a period in which a client may overwrite a file without reporting each write.
    pub(crate) fn begin_overwriting(
        &mut self,
        file: FileId,
        by: Option<ClientId>,
        mtime_ns: Option<i64>,
        now: i64,
    ) {
        let tree = self.namespace.tree();
        let Some(inode) = tree.inodes().get(&file).filter(|_| tree.file(file).is_some()) else {
            return;
        };
        let before = inode.mtime_ns;
        let ctime_ns = inode.ctime_ns;
        let (new, later) =
            mtime_ns.map_or((before, now), |at_ns| self.times_after_write(before, ctime_ns, at_ns));
        self.namespace.clear_object_metadata_if_tagged(self.step, file);
        self.namespace.tree_mut().touch(file, new, later.max(ctime_ns + 1));
        self.sharing.begin_overwrite_period(self.step, file, by, mtime_ns.map(|_| new));
    }

    /// Ends the expired overwrite periods. Their last writes may never be reported, so this advances the
    /// files' times, for the sake of caches and incremental backups. Returns whether any file changed.
    pub(crate) fn end_overwriting(&mut self) -> bool {
        let mut any = false;
        while let Some((file, period)) = self.sharing.take_ended_overwrite_period(self.step) {
            if let Some(inode) = self.namespace.tree().inodes().get(&file) {
                let mtime_ns = inode.mtime_ns;
                let ctime_ns = inode.ctime_ns;
                let is_of_write = period.mtime_ns == Some(mtime_ns);
                self.namespace.tree_mut().touch(file, mtime_ns + i64::from(is_of_write), ctime_ns + 1);
                any = true;
            }
        }
        any
    }

    /// Handles a primary's report that a sealed chunk was overwritten. Advances the change time by 1 ns, and
    /// the modification time too, since mounts of build 7d5ff7c compare only that. The client's own report
    /// sets the real time later.
    pub(crate) fn on_overwritten(&mut self, handle: ChunkHandle) {
        let Some(file) = self.storage.chunks().get(&handle).map(|chunk| chunk.file) else { return };
        // The chunk may survive only in a snapshot, without its file.
        let Some(inode) = self.namespace.tree().inodes().get(&file) else { return };
        let before = inode.mtime_ns;
        let ctime_ns = inode.ctime_ns;
        let mtime_ns = before.saturating_add(1);
        self.namespace.clear_object_metadata_if_tagged(self.step, file);
        self.namespace.tree_mut().touch(file, mtime_ns, ctime_ns.saturating_add(1));
        self.sharing.advance_overwrite_time(file, before, mtime_ns);
    }

    pub(crate) fn chunk_ops(&mut self) -> ChunkOps<'_> {
        let Self { namespace, storage, history, step, .. } = self;
        ChunkOps { namespace, storage, history, step: *step }
    }
}
