//! The latest answers to each client, so that a change takes effect once, however often it is requested.

use super::Journal;
use crate::state::Step;
use bincode::{Decode, Encode};
use common::limits::CLIENT_ANSWERS_MAX;
use common::wire::client_master::{MasterReply, Mutation};
use common::wire::delegation::DelegationReply;
use common::{ClientId, Code, Feature, RequestId};
use imbl::OrdMap;
use std::ops::ControlFlow;
use std::sync::Arc;

/// Value of `ClientAnswers::lowest_seq` for a client that abandoned its requests before the masters saw any
/// of them. The client continues under a new id.
const FENCED_SEQ: u64 = u64::MAX;

/// The replies that are kept for a client, to answer its retries.
#[derive(Clone, Debug, Encode, Decode)]
pub(crate) struct ClientAnswers {
    /// Requests below this number were answered, and the answers are forgotten.
    lowest_seq: u64,
    /// Answers from `lowest` on, by number.
    answers: Vec<(u64, Arc<MasterReply>)>,
    /// Log time of the client's last request.
    pub(crate) last_request_ns: u64,
}

/// The clients whose answers are remembered.
#[derive(Clone, Debug, Default)]
pub(crate) struct AnswerCache(OrdMap<ClientId, ClientAnswers>);

impl AnswerCache {
    pub fn all(&self) -> &OrdMap<ClientId, ClientAnswers> {
        &self.0
    }

    pub fn restore(&mut self, list: Vec<(ClientId, ClientAnswers)>) {
        self.0.extend(list);
    }

    /// Forgets the answers that granted delegations, after all delegations have ended. Otherwise a retry
    /// would seem to grant one again.
    pub fn forget_delegation_grants(&mut self) {
        let is_grant = |answer: &MasterReply| {
            let delegated = matches!(
                answer,
                MasterReply::Delegation(
                    DelegationReply::Delegated { .. } | DelegationReply::DelegatedUnderQuota { .. }
                )
            );
            delegated || matches!(answer, MasterReply::Claimed { .. })
        };
        let had_some = |(_, known): &(&ClientId, &ClientAnswers)| {
            known.answers.iter().any(|(_, answer)| is_grant(answer))
        };
        for id in self.0.iter().filter(had_some).map(|(id, _)| *id).collect::<Vec<_>>() {
            let known = self.0.get_mut(&id).expect("it was just found");
            known.answers.retain(|(_, answer)| !is_grant(answer));
        }
    }

    /// Removes clients whose last change was before this log time, at most `budget`.
    pub fn remove_idle_clients(&mut self, before_ns: u64, budget: u32) {
        let idle = self.0.iter().filter(|(_, c)| c.last_request_ns < before_ns).map(|(id, _)| *id);
        for id in idle.take(budget as usize).collect::<Vec<_>>() {
            self.0.remove(&id);
        }
    }
}

impl Journal {
    /// Whether this request was carried out, and its answer is remembered.
    pub fn is_answered(&self, request: RequestId) -> bool {
        let client = self.clients.0.get(&request.client);
        client.is_some_and(|c| c.answers.binary_search_by_key(&request.seq, |(seq, _)| *seq).is_ok())
    }

    /// The number of clients whose answers are remembered.
    pub fn client_count(&self) -> u64 {
        self.clients.0.len() as u64
    }

    /// Breaks with the reply if the request was answered before or cannot be accepted. Otherwise continues
    /// with the record of its client, for `remember_answer`.
    pub(crate) fn admit_request(
        &mut self,
        step: Step,
        request: RequestId,
        lowest: u64,
        mutation: &Mutation,
    ) -> ControlFlow<MasterReply, ClientAnswers> {
        let mut client = match self.clients.0.get(&request.client) {
            Some(client) if client.lowest_seq == FENCED_SEQ && step.has(Feature::Objects) => {
                return ControlFlow::Break(MasterReply::refused(Code::Forgotten, request));
            }
            Some(client) => client.clone(),
            None if lowest == 1 => ClientAnswers { lowest_seq: 1, answers: vec![], last_request_ns: 0 },
            // Earlier versions use the same code as for lock delegations that have ended.
            None if !step.has(Feature::ForgottenClients) => {
                return ControlFlow::Break(MasterReply::refused(Code::ClientEnded, request));
            }
            None => {
                // Fence the id, or a delayed duplicate of the client's first change would pass as a request
                // of a new client.
                let is_fence = matches!(mutation, Mutation::DeleteObjects(all) if all.deletions.is_empty());
                if is_fence && step.has(Feature::Objects) {
                    let fenced = ClientAnswers {
                        lowest_seq: FENCED_SEQ,
                        answers: vec![],
                        last_request_ns: step.clock_ns,
                    };
                    self.clients.0.insert(request.client, fenced);
                }
                return ControlFlow::Break(MasterReply::refused(Code::Forgotten, request));
            }
        };

        if request.seq < client.lowest_seq {
            return ControlFlow::Break(MasterReply::refused(Code::OutsideWindow, request));
        }
        if let Ok(at) = client.answers.binary_search_by_key(&request.seq, |(seq, _)| *seq) {
            return ControlFlow::Break((*client.answers[at].1).clone());
        }

        client.lowest_seq = client.lowest_seq.max(lowest.min(request.seq));
        if request.seq - client.lowest_seq >= CLIENT_ANSWERS_MAX {
            return ControlFlow::Break(MasterReply::refused(Code::OutsideWindow, request));
        }
        ControlFlow::Continue(client)
    }

    pub(crate) fn remember_answer(
        &mut self,
        step: Step,
        request: RequestId,
        mut client: ClientAnswers,
        reply: &MasterReply,
    ) {
        let floor = client.lowest_seq;
        client.answers.retain(|(seq, _)| *seq >= floor);
        let at = client.answers.partition_point(|(seq, _)| *seq < request.seq);
        client.answers.insert(at, (request.seq, Arc::new(reply.clone())));
        client.last_request_ns = step.clock_ns;
        self.clients.0.insert(request.client, client);
    }

    pub(crate) fn forget_client(&mut self, client: ClientId) {
        self.clients.0.remove(&client);
    }
}
