//! Checks the guarantees when the simulated cluster is at rest.

use super::World;
use super::parts::servers::store_index;
use bytes::Bytes;
use chunkserver_core::io::Input;
use client_core::{RetryAction, retry_action};
use common::limits::{MIN_REPLICAS, PIECE_BYTES_MAX};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::{ChunkHandle, Code, Span, StoreId};

/// Maximum number of changes to a chunk's replicas while it is checked.
const REPLICA_CHANGES_MAX: u32 = 10;
/// The connection of the checker.
pub(super) const CHECKER_CONN: u64 = u64::MAX;
/// Request ids of the checker: a read, and a `Stat` that only makes the store activate the chunk.
const READ_REQUEST_ID: u64 = 1;
const STAT_REQUEST_ID: u64 = 0;
const RETRY_INTERVAL: Span = Span::from_ms(5);
/// Maximum time for a read when the cluster is at rest.
const READ_TIMEOUT: Span = Span::from_ms(20_000);

impl World {
    /// The whole chunk as one replica serves it, or its refusal.
    pub fn read_from(&mut self, handle: ChunkHandle, store: StoreId) -> Result<Vec<u8>, Code> {
        let mut all = vec![];
        loop {
            let part = self.read_part(handle, store, all.len() as u64)?;
            if part.is_empty() {
                return Ok(all);
            }
            all.extend(part);
        }
    }

    fn read_part(&mut self, handle: ChunkHandle, store: StoreId, offset: u64) -> Result<Vec<u8>, Code> {
        let deadline = self.now + READ_TIMEOUT;
        let mut refused = None;
        while self.now < deadline {
            let config = self.masters.config(handle);
            if !config.members.contains(&store) {
                return Err(Code::StaleEpoch);
            }

            // Replicas discard truncated data, whereas strips keep it.
            let end = config.sealed.filter(|_| config.code().is_none()).unwrap_or(u64::MAX);
            let len = end.saturating_sub(offset).min(PIECE_BYTES_MAX as u64) as u32;
            if len == 0 {
                return Ok(vec![]);
            }

            self.checker_reply = None;
            let read = ClientChunk::Read { handle, offset, len, stale: false, from_disk: Default::default() };
            self.send_as_checker(handle, store, READ_REQUEST_ID, read);
            while self.checker_reply.is_none() && self.now < deadline {
                self.run_next_event();
            }

            match self.checker_reply.take() {
                Some(Err(code))
                    if matches!(retry_action(code), RetryAction::RefreshConfig | RetryAction::Wait) =>
                {
                    refused = Some(code);
                    // A restarted primary takes over its chunk only on a request, so send it one.
                    let primary = self.masters.config(handle).primary;
                    self.send_as_checker(handle, primary, STAT_REQUEST_ID, ClientChunk::Stat { handle });
                    let again = self.now + RETRY_INTERVAL;
                    while self.now < again {
                        self.run_next_event();
                    }
                }
                Some(done) => return done,
                None => {}
            }
        }
        panic!(
            "a read of {store} has no answer but {refused:?}; {handle} has {:?}",
            self.masters.config(handle)
        );
    }

    fn send_as_checker(&mut self, handle: ChunkHandle, store: StoreId, request: u64, msg: ClientChunk) {
        let epoch = self.masters.config(handle).epoch;
        let n = store_index(store);
        self.step(
            n,
            Input::Client { conn: CHECKER_CONN, request, epoch, snapshot: 0, msg, data: Bytes::new() },
        );
    }

    pub(super) fn on_checker_reply(&mut self, request: u64, msg: ClientChunkReply, data: Vec<Bytes>) {
        if request != READ_REQUEST_ID {
            return;
        }
        self.checker_reply = match msg {
            ClientChunkReply::Data { pieces } => {
                let mut at = 0;
                let all = data.concat();
                for piece in &pieces {
                    let end = at + piece.len as usize;
                    piece.verify(&all[at..end]).expect("served bytes match their checksums");
                    at = end;
                }
                Some(Ok(all))
            }
            ClientChunkReply::Refused(refusal) => Some(Err(refusal.code)),
            _ => return,
        };
    }

    /// Checks guarantees P1, P3 and P4 on the idle cluster: all replicas serve the same data. Each
    /// acknowledged append is there once and complete. Overwritten ranges contain the write with the highest
    /// sequence number.
    pub fn check_guarantees(&mut self) {
        self.fencing.check_order(self.oracle.acked());
        self.check_puts();
        for handle in self.handles.clone() {
            match self.masters.is_lost(handle) {
                true => self.check_lost(handle),
                false if self.truncations.is_truncated_away(handle, self.now) => {}
                false => self.check_chunk(handle),
            }
        }
    }

    /// A chunk may only be lost together with all stores that held its last replicas, which is beyond the
    /// fault model. The masters must report it as lost.
    fn check_lost(&mut self, handle: ChunkHandle) {
        if self.plan.options.recoveries > 0 && self.oracle.acked_in(handle).is_empty() {
            // If no store learned of the last epoch change, a recovery cannot prove that the chunk is empty,
            // and may report it as lost.
            return;
        }
        let config = self.masters.config(handle);
        let (members, left): (Vec<StoreId>, Vec<StoreId>) =
            config.members.iter().partition(|m| self.servers.is_lost(**m));
        let needed = config.code().map_or(1, |code| code.data());
        assert!(left.len() < needed, "{handle} is declared lost although {left:?} have it");
        let lost = self.servers.iter().filter(|s| s.lost).count();
        let least = MIN_REPLICAS.min(self.plan.options.replicas as usize);
        assert!(lost >= least, "{handle} is lost with {lost} stores");
        let said = master_core::leader::Outlook::of_leases(&self.masters.state)
            .remaining_without(members[0])
            .expect("it is known")
            .loss
            .items;
        assert!(said.iter().any(|i| i.handle == handle), "the masters do not report {handle} as lost");
        self.stats.lost_chunks += 1;
    }

    /// Reads the first `left` bytes of a chunk from all replicas, checks that they agree, and returns them.
    /// Starts over if a replica is replaced meanwhile.
    pub(super) fn read_replicas(&mut self, handle: ChunkHandle, left: u64) -> Vec<u8> {
        for _ in 0..REPLICA_CHANGES_MAX {
            self.run();
            let members = self.masters.config(handle).members;
            let code = self.masters.config(handle).code();
            let live: Vec<_> = members.iter().copied().filter(|m| !self.servers.is_lost(*m)).collect();
            let read: Vec<_> = live.iter().map(|m| (*m, self.read_from(handle, *m))).collect();

            if self.plan.options.has_damage() && read.iter().any(|(_, read)| *read == Err(Code::Corrupt)) {
                let is_replaced = |world: &World| world.masters.config(handle).members != members;
                self.run_until("a corrupt replica is not replaced", is_replaced);
            }
            if self.masters.config(handle).members != members || self.masters.config(handle).code() != code {
                continue;
            }

            if let (Some(code), Some((_, Ok(whole)))) = (code, read.first()) {
                self.check_strips(handle, code, whole);
            }

            // Nobody reads data beyond a truncation, so replicas may differ there.
            let mut served = read.into_iter().map(|(m, read)| {
                let mut bytes = read.expect("a replica serves it");
                bytes.truncate(left as usize);
                (m, bytes)
            });
            let (first, bytes) = served.next().expect("it has replicas");
            for (other, same) in served {
                let at = bytes.iter().zip(&same).position(|(a, b)| a != b);
                assert!(
                    bytes == same,
                    "{handle}: {first} ({}) and {other} ({}) differ at {at:?}",
                    bytes.len(),
                    same.len()
                );
            }
            return bytes;
        }
        panic!("{handle} does not come to rest");
    }

    fn check_chunk(&mut self, handle: ChunkHandle) {
        let left = self.truncations.length_in_file(handle, self.now);
        let first = self.read_replicas(handle, left);
        assert!(left == u64::MAX || first.len() as u64 == left, "{handle} has less than its file");
        self.oracle.check_content(handle, &first, left, self.plan.options.append);
    }
}
