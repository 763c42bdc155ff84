//! The newest state of the masters that a store has seen. With it, the store refuses masters that were
//! started from an older copy.

use common::wire::chunk_master::LogEntry;
use common::{ChunkHandle, SessionId};

/// The newest state of the masters that a store has seen. Every leader knows all committed changes, and no
/// number is assigned twice. So `session` and `next_chunk` never decrease, and `entry` stays in the log,
/// unless the masters were started from an older state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MasterState {
    /// The last lease that the store received.
    pub session: SessionId,
    /// The handle that the next chunk would have received.
    pub next_chunk: ChunkHandle,
    /// The last entry of the masters' log that was applied.
    pub last_entry: Option<LogEntry>,
}

impl MasterState {
    /// Adopts the state in a response of the masters. Returns false, and changes nothing, if that state is
    /// older.
    pub fn try_advance(&mut self, session: SessionId, next_chunk: ChunkHandle) -> bool {
        let is_recovered = session.generation() > self.session.generation();
        let is_newer = is_recovered || (session >= self.session && next_chunk >= self.next_chunk);
        if is_newer {
            // Recovered masters start a new log.
            let entry = self.last_entry.filter(|_| !is_recovered);
            *self = MasterState { session, next_chunk, last_entry: entry };
        }
        is_newer
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_masters_are_recognised_by_either_number_until_they_are_recovered() {
        let state = |generation: u16, session: u64, chunk: u64| {
            (SessionId(SessionId::first(generation).0 + session), ChunkHandle(chunk))
        };
        let mut newest = MasterState::default();
        for (session, next) in [state(0, 3, 10), state(0, 3, 10), state(0, 3, 17), state(0, 8, 17)] {
            assert!(newest.try_advance(session, next), "{session} {next} after {newest:?}");
        }

        let entry = Some(LogEntry { index: 70, salt: 5 });
        newest.last_entry = entry;
        let known = newest;
        for (session, next) in [state(0, 8, 16), state(0, 7, 17), state(0, 90, 16)] {
            assert!(!newest.try_advance(session, next) && newest == known, "{session} {next}");
        }
        assert_eq!(known.last_entry, entry);

        let (session, next) = state(1, 0, 5);
        assert!(newest.try_advance(session, next), "they were recovered");
        assert_eq!(newest.last_entry, None, "recovered masters have a new log");
        let (session, next) = state(0, 90, 17);
        assert!(!newest.try_advance(session, next), "a master from before the recovery");
    }
}
