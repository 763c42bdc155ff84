//! Chunks that are younger than the store's lease. A store asks the masters about each chunk once in each
//! lease, because it can have missed a removal while it had none. That cannot apply to a chunk that the
//! masters have created during this lease: they tell the store of each removal before they extend the lease.

use common::{ChunkHandle, Mutant, SessionId};

#[derive(Clone, Debug, Default)]
pub(crate) struct YoungChunks {
    /// The present lease, and the first handle that the masters have given out during it.
    first_of_lease: Option<(SessionId, ChunkHandle)>,
    need_confirmation: bool,
}

impl YoungChunks {
    /// The masters have granted a lease, and give new chunks this handle or a higher one.
    pub fn on_new_lease(&mut self, session: SessionId, next_chunk: ChunkHandle) {
        let earlier = self.first_of_lease.filter(|_| Mutant::YoungForEver.on());
        self.first_of_lease = Some((session, earlier.map_or(next_chunk, |(_, first)| first)));
    }

    /// Disables the shortcut: from now on, young chunks need the masters' confirmation, too.
    pub fn require_confirmation(&mut self) {
        self.need_confirmation = true;
    }

    /// The current lease, if the masters created the chunk during it. Such a chunk counts as confirmed when
    /// its first write creates it here.
    pub fn lease_of(&self, handle: ChunkHandle) -> Option<SessionId> {
        let (session, first) = self.first_of_lease?;
        (handle >= first && !self.need_confirmation).then_some(session)
    }
}
