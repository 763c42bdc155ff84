//! Ties the writes of a mount to its locks, and keeps the ids of these writes in the journal
//! (`common::fence`).

use super::Locks;
use crate::journal::{InheritedRecords, Journal, RecordKind};
use common::ClientId;
use common::fence::WriterIds;
use std::sync::Arc;

fn id_from_words([low, high]: [u64; 2]) -> ClientId {
    ClientId(u128::from(high) << 64 | u128::from(low))
}

impl Locks {
    /// Fences the previous worker's writes in flight, and chooses this worker's writer ids. Call this before
    /// the first write, and before `resume`.
    ///
    /// # Errors
    /// The masters do not answer. The journal is then unchanged.
    pub async fn fence_last_worker(
        self: &Arc<Self>,
        journal: &Arc<Journal>,
        inherited: &mut InheritedRecords,
    ) -> client::Result<()> {
        let earlier: Vec<WriterIds> =
            inherited.peek(RecordKind::WriterId).into_iter().map(id_from_words).map(WriterIds::of).collect();
        // A dirty mark is set before a write is sent, and stays until the stores reply, or the write is given up.
        // In the latter case, the write must still not outlast a claim.
        if [RecordKind::DirtyMark, RecordKind::LockClaim]
            .into_iter()
            .any(|kind| !inherited.peek::<0>(kind).is_empty())
        {
            for ids in &earlier {
                self.client.succession().fence_writes(*ids).await?;
            }
        }

        // Derive the writer ids from the lease holder, so that fencing the holder also fences these writes.
        let holder = inherited.peek(RecordKind::Lease).pop().map(id_from_words);
        let ids = holder.map(|holder| {
            let last = earlier.iter().filter(|ids| ids.belong_to(holder)).max();
            last.map_or(WriterIds::of_holder(holder), |ids| ids.next())
        });
        let locks = Arc::downgrade(self);
        let journal = journal.clone();
        self.client.succession().write_under(ids, move |ids| {
            locks.upgrade().inspect(|locks| locks.table.on_new_writer(ids));
            let id = ids.id(0).0;
            journal.add(RecordKind::WriterId, &[id as u64, (id >> 64) as u64], &[])
        });

        inherited.take::<2>(RecordKind::WriterId).for_each(drop);
        Ok(())
    }
}
