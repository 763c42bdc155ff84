//! Handles the masters' responses to a replica's queries, and the replica's removal from this store.

use crate::context::{Context, Task, refused};
use crate::replica::ReplicaMut;
use crate::store::OnDurable;
use common::wire::ChunkConfig;
use common::wire::chunk_master::ReplicaRemoval;
use common::wire::client_chunk::ClientChunkReply;
use common::{Code, Epoch, Mutant, Refusal};

impl ReplicaMut<'_> {
    /// The masters have answered the open query. If a placeholder becomes a replica, the node creates it
    /// instead.
    pub fn on_master_answer(&mut self, mut answer: Result<ChunkConfig, Refusal>, cx: &mut Context) {
        let handle = self.chunk.handle();
        let known = self.chunk.epoch();
        let was_report = cx.lists.reporting_corruption.remove(&handle);
        let mut has_resumed = false;
        if let Err(refusal @ Refusal { code: Code::RepairVoid, .. }) = &mut answer {
            has_resumed = self.primary.as_mut().is_some_and(|primary| {
                primary.on_repair_cancelled(&self.chunk, cx) || primary.end_switch(&self.chunk, cx)
            });
            // Waiting clients may get the refusal, too. The end of a repair is no reason for them to give up.
            refusal.code = Code::Reconfiguring;
        } else if was_report && answer.as_ref().is_err_and(|refusal| refusal.code != Code::NoSuchChunk) {
            // That a corrupt replica has to stay is no answer to the requests that have arrived meanwhile.
            self.chunk.resume(cx);
            has_resumed = true;
        } else if answer.is_err() && Mutant::RefusalNotFinal.on() {
            has_resumed = self.primary.as_mut().is_some_and(|primary| primary.end_switch(&self.chunk, cx));
        }

        let sealed = match &answer {
            Err(refusal) => Err(refusal.clone()),
            Ok(config) if config.epoch != known => Err(Refusal::new(Code::StaleEpoch, handle)),
            Ok(config) => Ok(config.sealed),
        };
        let truncating = self.primary.as_mut().map(|primary| primary.on_length_answer(handle, &sealed, cx));

        // A response from before the known epoch does not say whether this store is a replica now. In that
        // case the waiting requests are resumed, and ask the masters again.
        let is_removed =
            matches!(&answer, Ok(config) if config.epoch >= known && !config.members.contains(&cx.id));
        match answer {
            Err(refusal) => self.on_refusal(refusal, has_resumed, cx),
            Ok(ChunkConfig { epoch, .. }) if is_removed => {
                cx.defer(Task::RemoveReplica(ReplicaRemoval { handle, epoch, discard: false }))
            }
            Ok(config) => {
                self.on_config(config, cx);
                if let Some(primary) = self.primary {
                    primary.continue_seal(&mut self.chunk, cx);
                }
            }
        }

        let reply = match sealed {
            Ok(sealed) => {
                ClientChunkReply::Sealed { length: sealed.unwrap_or(self.chunk.state.length as u64) }
            }
            Err(refusal) => ClientChunkReply::Refused(refusal),
        };
        cx.reply_all(truncating.into_iter().flatten(), reply);
        if let Some(primary) = self.primary.as_mut().filter(|_| !is_removed) {
            primary.query_postponed_length(&mut self.chunk, cx);
        }
    }

    fn on_config(&mut self, config: ChunkConfig, cx: &mut Context) {
        let known = self.chunk.epoch();
        let chunk = &mut self.chunk;
        if config.epoch > known && config.primary == cx.id {
            return self.begin_takeover(config, cx);
        }
        if config.epoch > known {
            // The new primary will send `NewEpoch`. Until then, refuse the requests that wait for the epoch.
            // If the new primary was restarted and gets no writes, only a request of another replica makes it
            // start the takeover.
            let nonce = cx.store.next_nonce();
            chunk.request_commit_point(config.primary, config.epoch, nonce, cx);
            return chunk.refuse_waiting(refused(Code::Reconfiguring, config.handle), cx);
        }

        if config.epoch == known {
            chunk.refuse_waiting_for_later_epochs(cx);
            chunk.set_confirmed(cx.current_lease());
            let mut sealing = vec![];
            if let Some(primary) = self.primary {
                primary.on_fork_refused();
                primary.on_fence_wait(chunk, config.wait_ms, cx);
                sealing = config.sealed.map_or(vec![], |_| primary.take_seal_waiters());
            }

            // Reply to waiting seal requests even if the sealed length is unchanged: the current epoch may
            // have begun with the chunk already sealed.
            if let Some(length) = config.sealed
                && (!sealing.is_empty() || chunk.config().sealed != config.sealed)
            {
                chunk.set_config(config, OnDurable::None, cx);
                cx.reply_all(sealing, ClientChunkReply::Sealed { length });
            }
        }

        chunk.resume(cx);
    }

    /// With `has_resumed`, the waiting requests continue instead of getting the refusal.
    fn on_refusal(&mut self, refusal: Refusal, has_resumed: bool, cx: &mut Context) {
        let is_deleted = refusal.code == Code::NoSuchChunk;
        if is_deleted {
            self.chunk.answer_waiting_truncations(cx);
        }
        if !has_resumed {
            self.chunk.refuse_waiting(ClientChunkReply::Refused(refusal), cx);
        }
        if let Some(primary) = self.primary {
            primary.on_query_refused(&self.chunk, is_deleted, cx);
        }
    }

    /// From this epoch on, the store is no replica of the chunk. Ends all that is in progress.
    pub fn on_removed(&mut self, epoch: Epoch, cx: &mut Context) {
        let handle = self.chunk.handle();
        let is_deleted = epoch == Epoch::DELETED;
        // Clients take `StaleEpoch` as proof that a write had no effect. But the next primary may still
        // commit admitted writes, so their clients get `Reconfiguring`.
        self.step_down(if is_deleted { Code::NoSuchChunk } else { Code::Reconfiguring }, cx);
        let code = if is_deleted { Code::NoSuchChunk } else { Code::StaleEpoch };
        self.chunk.refuse_waiting(refused(code, handle), cx);
        self.chunk.fail_reads(code, cx);
        self.chunk.discard_queued_applies(cx);
        cx.lists.corrupt.remove(&handle);
        cx.lists.reporting_corruption.remove(&handle);
        cx.lists.corrupt_before_restart.remove(&handle);
    }
}
