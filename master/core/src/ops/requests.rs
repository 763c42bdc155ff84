//! The first stage of a change by a client. It repeats a known answer, or checks delegations, fences and
//! conditions, passes the change on to `mutations`, and remembers the answer.

use crate::ops::mutations::Mutations;
use crate::{
    Access, ClientScope, Conflicts, History, Journal, LogCommand, Lookup, Namespace, Requester, Sharing,
    Step, Storage, describe_mutation,
};
use common::fence::WriterIds;
use common::wire::client_master::{MasterReply, Mutation};
use common::{ClientNumber, Code, Feature, RequestId};
use std::ops::ControlFlow;

/// Applies each request of a client once.
pub(crate) struct Requests<'a> {
    pub(crate) namespace: &'a mut Namespace,
    pub(crate) storage: &'a mut Storage,
    pub(crate) history: &'a mut History,
    pub(crate) sharing: &'a mut Sharing,
    pub(crate) access: &'a Access,
    pub(crate) journal: &'a mut Journal,
    pub(crate) step: Step,
}

impl Requests<'_> {
    /// Carries out a change of a limited client, exactly once.
    pub(crate) fn mutate_for_limited(
        &mut self,
        entry: &LogCommand,
        client: ClientNumber,
        request: RequestId,
        lowest: u64,
        mutation: &Mutation,
    ) -> MasterReply {
        if !self.step.has(Feature::Certificates) {
            return MasterReply::refused(Code::UnknownVersion, "not all masters know it yet");
        }
        let known = self.access.client(client);
        let known = known.filter(|known| known.expires_ns.is_none_or(|until| self.step.clock_ns < until));
        let Some(rights) = known.map(|known| known.rights) else {
            return MasterReply::refused(Code::CredentialRemoved, client);
        };
        let need = describe_mutation(mutation).needed_right;
        if !self.access.is_limited(client, &rights) || !need.is_covered_by(&rights) {
            return MasterReply::refused(Code::NoRight, client);
        }
        self.mutate_once(entry, request, lowest, mutation, Some(&ClientScope { client, root: rights.root }))
    }

    /// Carries out a change, or repeats the answer if that was done before. `by` is the client if it is
    /// limited to a directory.
    pub(crate) fn mutate_once(
        &mut self,
        entry: &LogCommand,
        request: RequestId,
        lowest: u64,
        mutation: &Mutation,
        by: Option<&ClientScope>,
    ) -> MasterReply {
        let whole = mutation;
        let mutation = mutation.unconditional();
        let client = match self.journal.admit_request(self.step, request, lowest, mutation) {
            ControlFlow::Continue(client) => client,
            ControlFlow::Break(reply) => return reply,
        };

        if let Some(conflict) =
            self.conflicts().mutation_conflict(Requester::Client(request.client), mutation)
        {
            // This refusal is not remembered, so that a retry can succeed once the delegation is returned.
            return MasterReply::refused(Code::Delegated, conflict.directory);
        }
        if *mutation == Mutation::EndClient {
            self.journal.forget_client(request.client);
            return MasterReply::Done;
        }
        if WriterIds::of(request.client).is_revocable()
            && self.sharing.locks().fences().covering(request.client).is_some()
        {
            return MasterReply::refused(Code::ClientEnded, request);
        }
        self.namespace.quota_refusals_mut().begin_change();
        let reply = match (self.lookup().check_condition(entry, by, whole), by) {
            // This refusal is remembered, so no duplicate of the request is applied, whatever clock the next
            // leader has.
            (Err(refusal), _) => MasterReply::refused(refusal.code, refusal.about),
            (Ok(()), Some(by)) => self.mutations().mutate_within(entry, mutation, by),
            (Ok(()), None) => {
                // A rollback shortens files before it fills them, so its steps can grow where its result does
                // not. `check_room_to_roll_back` has judged the result.
                let passes_quotas = self.step.has(Feature::RollbacksPassQuotas)
                    && WriterIds::of(request.client).is_revocable()
                    && self.history.retention().is_rolling_back(request.client);
                let step = Step { passes_quotas, ..self.step };
                Mutations { step, ..self.mutations() }.mutate(entry, mutation, None)
            }
        };
        self.namespace.quota_refusals_mut().on_reply(&reply, self.step.clock_ns);
        self.journal.remember_answer(self.step, request, client, &reply);
        reply
    }

    fn lookup(&self) -> Lookup<'_> {
        let Self { namespace, storage, history, sharing, step, .. } = self;
        Lookup { namespace, storage, history, sharing, step: *step }
    }

    fn conflicts(&self) -> Conflicts<'_> {
        let Self { namespace, storage, history, sharing, access, step, .. } = self;
        Conflicts { namespace, storage, history, sharing, access, step: *step }
    }

    fn mutations(&mut self) -> Mutations<'_> {
        let Self { namespace, storage, history, sharing, access, step, .. } = self;
        Mutations { namespace, storage, history, sharing, access, step: *step }
    }
}
