//! The invariants of `Storage`, for tests and the simulator.

use super::Storage;

impl Storage {
    /// Panics if an invariant does not hold.
    pub(crate) fn check(&self) {
        self.check_chunks();
        self.check_jobs();
        self.check_removals();
    }

    fn check_chunks(&self) {
        for (handle, chunk) in self.chunks.iter() {
            let members = self.chunks.holders(chunk).stores();
            assert!(!members.is_empty(), "{handle} has no replicas");
            assert!(members.contains(&chunk.primary), "{handle}: its primary is no replica");
        }
        assert!(self.chunks.index().is_index_of(self.chunks.iter()), "the index of chunks is wrong");

        for (handle, repair) in &self.repairs.tables().repairs {
            let chunk = self.chunks.get(handle).expect("what is repaired exists");
            assert_eq!(chunk.epoch, repair.epoch, "{handle}: a repair of an older epoch");
            assert!(
                !self.chunks.holders(chunk).stores().contains(&repair.target),
                "{handle}: the target of a repair is a replica already"
            );
        }

        for (handle, from) in &self.repairs.tables().moves {
            let chunk = self.chunks.get(handle).expect("what is moved exists");
            assert!(
                self.chunks.holders(chunk).stores().contains(from),
                "{handle} is moved off a store without a replica"
            );
        }
        self.repairs.check();
    }

    fn check_removals(&self) {
        for (store, handle) in self.removals.tables().unconfirmed.keys() {
            if self.chunks.contains_key(&handle.chunk()) {
                assert!(
                    !self.chunks.copies(handle.chunk()).contains(&(*store, *handle)),
                    "{store} is needed for {handle}, but shall give it up"
                );
            }
        }
    }
}
