//! The first step of a large write: sends its data along a chain of stores.

use super::{Attempt, ChunkIo, FailedAttempt, PASSED_OVER_MAX};
use crate::chunk::connections::ConnClass;
use crate::support::inline_start::detached;
use bytes::Bytes;
use client_core::conn_choice::Transfer;
use client_core::push::{Fragment, Fragments};
use client_core::store_window::Traffic;
use client_core::{RetryAction, is_long_wire};
use common::limits::WRITE_SILENT_MS;
use common::wire::ChunkConfig;
use common::wire::client_chunk::ClientChunkReply;
use common::{Code, RequestId, StoreId};
use common_net::{NetError, Patience};
use futures::future::join;
use std::sync::Arc;
use std::time::Duration;

const PATIENCE: Patience = Patience { quiet: Duration::from_millis(WRITE_SILENT_MS), most: PASSED_OVER_MAX };

pub(super) struct Push {
    pub request: RequestId,
    pub config: ChunkConfig,
    pub chain: Vec<StoreId>,
    pub data: Bytes,
    /// Whether the data may take any bulk connection, and so overtake that of other writes.
    pub may_overtake: bool,
}

fn push_again(why: impl ToString) -> FailedAttempt {
    FailedAttempt::new(why, RetryAction::PushAgain)
}

impl Push {
    /// An unreachable primary is reported to the masters. Another store is bypassed.
    fn first_is_away(&self, error: NetError) -> FailedAttempt {
        if self.chain[0] == self.config.primary { error.into() } else { push_again(error) }
    }

    /// Stores of earlier builds are also silent if a later one of the chain is.
    fn is_unanswered(&self, error: NetError) -> FailedAttempt {
        if self.chain.len() > 1 { push_again(error) } else { self.first_is_away(error) }
    }
}

impl ChunkIo {
    /// The stores that forward the data, in order, beginning in the client's rack. The chain is the primary
    /// alone if a replica is suspected, or if the chunk is coded, since its replicas will be on other stores.
    pub(super) fn push_chain(&self, config: &ChunkConfig) -> Vec<StoreId> {
        if config.code().is_some() || self.has_suspect(&config.members) {
            return vec![config.primary];
        }
        self.own_rack_first(config.members.clone())
    }

    fn has_suspect(&self, stores: &[StoreId]) -> bool {
        stores.iter().any(|store| self.conns.is_suspect(self.masters.cluster(), *store))
    }

    /// Ends when all stores of the chain have the data, or at least the primary.
    pub(super) async fn push(self: &Arc<Self>, push: Push) -> Attempt<()> {
        // On a long wire, the connection for the commit is opened while the data travels.
        let primary = push.config.primary;
        let connect = async {
            if self.conns.mark_used(primary, ConnClass::Control)
                && is_long_wire(self.conns.round_trip(&[primary]).time())
            {
                self.connect_early(primary, ConnClass::Control).await;
            }
        };
        join(detached(self.clone().push_in_turn(push)), connect).await.0
    }

    async fn push_in_turn(self: Arc<Self>, mut push: Push) -> Attempt<()> {
        let turn = loop {
            let turn =
                self.wait_for_turn(push.chain[0], Traffic::Pushes, push.config.handle, push.data.len());
            let turn = turn.await.map_err(|error| push.is_unanswered(error))?;
            // Meanwhile, other writes may have learned of a new epoch, or found the chain broken.
            let newer = self.configs.newest().for_read(&push.config, 0, 0);
            if newer.is_some_and(|newer| self.suspect_removed(&push.chain, &newer)) {
                return Err(FailedAttempt::new(
                    "a store of the chain was removed",
                    RetryAction::RefreshConfig,
                ));
            }
            if push.chain.len() == 1 || !self.has_suspect(&push.chain) {
                break turn;
            }
            let first = std::mem::replace(&mut push.chain, vec![push.config.primary])[0];
            if first == push.config.primary {
                break turn;
            }
        };

        let Push { request, ref config, ref chain, ref data, may_overtake } = push;
        let mut conn =
            self.conn(chain[0], ConnClass::Bulk).await.map_err(|error| push.first_is_away(error))?;
        if may_overtake {
            conn = self.conns.spread(chain[0], conn, Transfer::Write);
        }

        let chunk = config.handle;
        tracing::debug!(
            %request, %chunk, to = %chain[0], stores = chain.len(), "sending the data of a write"
        );
        let mut answers = vec![];
        for Fragment { message, payload } in Fragments::new(request, chunk, chain, data) {
            let sent = self.send_to_store(&conn, config, chain[0], message, vec![payload]).await;
            answers.push(sent.map_err(push_again)?);
        }

        for answer in answers {
            match conn.answer_while_moving(answer, PATIENCE).await {
                Ok((ClientChunkReply::Staged, _)) => {}
                Ok((ClientChunkReply::Refused(refusal), _))
                    if refusal.code == Code::NotInSession && chain[0] != config.primary =>
                {
                    return Err(push_again(refusal));
                }
                Ok((ClientChunkReply::Refused(refusal), _)) => {
                    // The next write must know that when it gets this turn.
                    if refusal.code == Code::ChainBroken {
                        self.suspect_chain(chain, config.primary);
                    }
                    return Err(FailedAttempt::refused(refusal));
                }
                Ok(_) => return Err(push_again("an answer that does not fit a push")),
                Err(error) => {
                    turn.on_failed(&error);
                    return Err(push.is_unanswered(error));
                }
            }
        }
        tracing::debug!(%request, %chunk, "the data of a write is staged");
        turn.on_delivered();
        Ok(())
    }

    /// Suspects the stores of a chain that are no replicas any more, and returns whether there are any. One that
    /// was removed as slow still makes progress, so nothing else would keep waiting pushes away from it.
    pub(super) fn suspect_removed(&self, chain: &[StoreId], config: &ChunkConfig) -> bool {
        let removed = Vec::from_iter(chain.iter().copied().filter(|store| !config.members.contains(store)));
        self.suspect_chain(&removed, config.primary);
        !removed.is_empty()
    }

    /// Any store of a broken chain may be the cause, so all but the primary are suspected.
    pub(super) fn suspect_chain(&self, chain: &[StoreId], primary: StoreId) {
        chain.iter().filter(|store| **store != primary).for_each(|store| self.conns.suspect(*store));
    }
}
