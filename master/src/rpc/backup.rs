//! Sends backups of the masters' state. The leader sends a copy in pieces, and continues meanwhile: the copy
//! shares its memory with the state, and a thread of its own encodes it no faster than the client fetches the
//! pieces.

use super::denied::RpcResult;
use crate::leader::Leader;
use crate::server::Master;
use common::Code;
use common::wire::client_master::MasterReply;
use common::wire::client_master::backups::BackupStatus;
use master_core::Metadata;
use master_core::backup::BackupHeader;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Minimum length of each piece but the last. Pieces are shorter than twice this length.
const PIECE_BYTES: usize = 512 * 1024;
/// Pieces that are encoded in advance.
const PIECES_AHEAD: usize = 2;
/// Maximum number of concurrent backups.
const BACKUPS_MAX: usize = 4;
/// A backup is dropped if its client has not asked for anything for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// After this idle time, a backup gives its place to a new one. A client that fails does not say so.
const YIELDS_AFTER: Duration = Duration::from_secs(5);

struct Transfer {
    pieces: mpsc::Receiver<Vec<u8>>,
    /// The last piece sent, kept for a retry after a lost reply.
    last_piece: Vec<u8>,
    last_offset: u64,
}

impl Transfer {
    fn is_finished(&self) -> bool {
        self.last_offset > 0 && self.last_piece.is_empty()
    }

    /// The piece at this offset. An empty one is the end.
    async fn piece(&mut self, from: u64) -> Option<Vec<u8>> {
        let next = self.last_offset + self.last_piece.len() as u64;
        if from == next {
            self.last_piece = self.pieces.recv().await.unwrap_or_default();
            self.last_offset = from;
        }
        (from == self.last_offset).then(|| self.last_piece.clone())
    }
}

/// Backups by the number that the client has chosen, and when each had its last request or reply.
type Transfers = BTreeMap<u64, (Instant, Arc<tokio::sync::Mutex<Transfer>>)>;

/// Forgets one backup that its client probably needs no more, and returns whether there was one. Finished backups
/// go first: they are only kept in case the last reply was lost.
fn make_room(known: &mut Transfers) -> bool {
    let unused = known.iter().filter_map(|(id, (last_used, transfer))| {
        let is_finished = transfer.try_lock().ok()?.is_finished();
        (is_finished || last_used.elapsed() >= YIELDS_AFTER).then_some((!is_finished, *last_used, *id))
    });
    unused.min().and_then(|(_, _, id)| known.remove(&id)).is_some()
}

#[derive(Clone, Default)]
struct Backups(Arc<Mutex<Transfers>>);

impl Backups {
    /// A piece of a backup. The first request begins the backup, with what `copy` returns.
    async fn piece(
        &self,
        id: u64,
        from: u64,
        copy: impl FnOnce() -> (BackupHeader, Metadata),
    ) -> MasterReply {
        let transfer = {
            let mut known = self.0.lock();
            known.retain(|_, (last_used, _)| last_used.elapsed() < IDLE_TIMEOUT);
            if from == 0 && !known.contains_key(&id) {
                if known.len() >= BACKUPS_MAX && !make_room(&mut known) {
                    return MasterReply::refused(Code::Busy, "other backups are being made");
                }
                let (description, state) = copy();
                match start_encoder(description, state) {
                    Ok(transfer) => drop(known.insert(id, (Instant::now(), transfer))),
                    Err(error) => return MasterReply::refused(Code::Unavailable, error),
                }
                common_net::task::spawn(self.clone().expire(id));
            }

            match known.get_mut(&id) {
                Some((last_used, transfer)) => {
                    *last_used = Instant::now();
                    transfer.clone()
                }
                // The backup was begun by another leader, or was idle for too long.
                None => return MasterReply::refused(Code::NotFound, "this backup"),
            }
        };

        let mut transfer = transfer.lock().await;
        let piece = transfer.piece(from).await;
        self.0.lock().entry(id).and_modify(|(last_used, _)| *last_used = Instant::now());
        match piece {
            Some(bytes) => MasterReply::Backup(bytes),
            None => MasterReply::refused(Code::BadArgument, "a piece that was not next"),
        }
    }

    /// Drops a backup when its client has left. Then the thread that encodes it ends as well.
    async fn expire(self, id: u64) {
        while self.0.lock().get(&id).is_some_and(|(last_used, _)| last_used.elapsed() < IDLE_TIMEOUT) {
            tokio::time::sleep(IDLE_TIMEOUT / 4).await;
        }
        self.0.lock().remove(&id);
    }
}

fn start_encoder(
    description: BackupHeader,
    state: Metadata,
) -> std::io::Result<Arc<tokio::sync::Mutex<Transfer>>> {
    let (out, pieces) = mpsc::channel(PIECES_AHEAD);
    std::thread::Builder::new().name("backup".into()).spawn(move || {
        crate::raft::state_machine::lower_priority();
        let mut piece = Vec::with_capacity(PIECE_BYTES);
        let sent = description.encode(&state, |bytes| {
            // A part of the state can be longer than a reply.
            bytes.chunks(PIECE_BYTES).try_for_each(|bytes| {
                piece.extend_from_slice(bytes);
                if piece.len() < PIECE_BYTES { Ok(()) } else { out.blocking_send(std::mem::take(&mut piece)) }
            })
        });
        // Sending fails only if the client has gone away.
        let _ = sent.and_then(|()| out.blocking_send(piece));
    })?;
    Ok(Arc::new(tokio::sync::Mutex::new(Transfer { pieces, last_piece: vec![], last_offset: 0 })))
}

/// Copies the state for a new backup, and sends the pieces of running ones.
pub(super) struct BackupRequests {
    master: Arc<Master>,
    leader: Arc<Leader>,
    backups: Backups,
}

impl BackupRequests {
    pub(super) fn new(master: &Arc<Master>) -> BackupRequests {
        BackupRequests { master: master.clone(), leader: master.leader.clone(), backups: Backups::default() }
    }

    pub(super) async fn backup(&self, id: u64, from: u64) -> RpcResult {
        if from == 0 {
            self.leader.ensure_linearizable().await?;
        }
        Ok(self.backups.piece(id, from, || self.copy_state()).await)
    }

    pub(super) async fn status(&self) -> RpcResult {
        self.leader.ensure_linearizable().await?;
        let record = self.leader.state().history().backups();
        let now_ns = self.leader.wall_ns();
        Ok(MasterReply::BackupStatus(BackupStatus { cluster: self.master.cluster, now_ns, record }))
    }

    fn copy_state(&self) -> (BackupHeader, Metadata) {
        let metrics = self.leader.raft.metrics();
        let metrics = metrics.borrow_watched();
        let masters = metrics.membership_config.membership().nodes();
        let description = BackupHeader {
            cluster: self.master.cluster,
            taken_ns: self.leader.wall_ns(),
            term: metrics.current_term,
            log_index: metrics.last_applied.map_or(0, |id| id.index),
            masters: masters.map(|(id, node)| (*id, node.addr.clone())).collect(),
            build: common::version().into(),
        };
        // Whoever has a copy must not be able to make certificates.
        (description, self.leader.state().clone().without_secrets())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy() -> (BackupHeader, Metadata) {
        let cluster = common::ClusterId(1);
        let masters = Default::default();
        let build = String::new();
        (BackupHeader { cluster, taken_ns: 0, term: 1, log_index: 1, masters, build }, Metadata::new())
    }

    #[tokio::test]
    async fn only_unfinished_backups_keep_another_one_from_beginning() {
        let backups = Backups::default();
        let most = BACKUPS_MAX as u64;
        for id in 0..2 * most {
            let MasterReply::Backup(all) = backups.piece(id, 0, copy).await else {
                panic!("{id} is refused")
            };
            if id < most {
                assert_eq!(backups.piece(id, all.len() as u64, copy).await, MasterReply::Backup(vec![]));
            }
        }
        assert!(matches!(
            backups.piece(2 * most, 0, copy).await,
            MasterReply::Refused { code: Code::Busy, .. }
        ));
    }
}
