//! Audit events for requests: who has changed settings or destroyed history, and who was refused.

use super::authorizer::Authorizer;
use super::denied::RpcResult;
use super::reader::StateReader;
use crate::leader::Leader;
use crate::server::Master;
use crate::server::callers::PeerConn;
use common::wire::access::{AccessReply, AccessRequest};
use common::wire::client_master::snapshots::SnapshotChange;
use common::wire::client_master::{MasterChange, MasterReply, MasterRequest, Mutation};
use common::wire::health::events::{EventNote, EventQuery};
use common::{Code, PeerIdentity, Principal, Refusal};
use master_core::events::{AuditedAction, EventViewer};
use master_core::{ClientScope, Command, Need, NewEvent, describe};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Minimum interval between two refusal events for one caller.
const REFUSAL_EVENT_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of callers that are rate-limited separately. All further callers share one limit.
const REFUSED_CALLERS_MAX: usize = 64;

/// The time of each member's last refusal event. All callers without a certificate count as one.
#[derive(Default)]
struct RecentRefusals(Mutex<BTreeMap<Option<Principal>, Instant>>);

impl RecentRefusals {
    /// Whether the rate limit allows a refusal event for this caller now.
    fn admit(&self, caller: &PeerIdentity, now: Instant) -> bool {
        let mut recent = self.0.lock();
        recent.retain(|_, at| now < *at + REFUSAL_EVENT_INTERVAL);
        let who = match caller {
            PeerIdentity::Member { who, .. }
                if recent.len() < REFUSED_CALLERS_MAX || recent.contains_key(&Some(*who)) =>
            {
                Some(*who)
            }
            _ => None,
        };
        let is_new = !recent.contains_key(&who);
        recent.entry(who).or_insert(now);
        is_new
    }
}

/// The event of a request that is about to be carried out.
pub(super) struct PendingEvent {
    note: EventNote,
    /// The events of the other settings, if the request changes several.
    further_notes: Vec<EventNote>,
    path: Option<Vec<u8>>,
    /// Whether the event is part of the mutation's log entry. Otherwise it gets a separate entry afterwards.
    shares_log_entry: bool,
    /// The number of the latest event when the request began.
    last_event: u64,
}

impl PendingEvent {
    /// Wraps `change` with the event, if both go into one log entry.
    pub fn wrap(&self, change: Command) -> Command {
        if self.shares_log_entry {
            std::iter::once(&self.note).chain(&self.further_notes).cloned().fold(change, |change, note| {
                Command::Event(Box::new(NewEvent { note, path: self.path.clone(), change: Some(change) }))
            })
        } else {
            change
        }
    }
}

/// Records the audit events of requests, and lists events.
pub(super) struct Auditor {
    master: Arc<Master>,
    leader: Arc<Leader>,
    reader: StateReader,
    authorizer: Arc<Authorizer>,
    /// Rate limit for the audit events about refused callers.
    refusals: RecentRefusals,
}

/// Whether Cairn's tools try this request, and do without it if they lack the right. A copy reads and writes
/// what it cannot clone, and `cairn send` goes on without its temporary hold.
fn is_optional_step(request: &MasterRequest) -> bool {
    let MasterRequest::Mutate { mutation, .. } = request else { return false };
    match mutation {
        Mutation::BeginClone { .. } => true,
        Mutation::ManageSnapshots { change, .. } => {
            matches!(**change, SnapshotChange::Hold { ms: Some(_), .. })
        }
        _ => false,
    }
}

impl Auditor {
    pub(super) fn new(master: &Arc<Master>, authorizer: Arc<Authorizer>) -> Auditor {
        Auditor {
            master: master.clone(),
            leader: master.leader.clone(),
            reader: StateReader::new(master),
            authorizer,
            refusals: RecentRefusals::default(),
        }
    }

    /// A note with this caller as its actor.
    fn with_actor(&self, caller: &PeerConn, note: EventNote) -> EventNote {
        let actor = match caller.peer.identity {
            PeerIdentity::Member { who, .. } => self.leader.state().access().name_of(who),
            PeerIdentity::Open | PeerIdentity::Stranger => "a caller without a certificate".into(),
        };
        note.with_actor(&actor, &caller.host())
    }

    /// Prepares a request's audit event, if any. If the request ends this master's leadership, records the
    /// event at once.
    pub(super) async fn begin_event(
        &self,
        caller: &PeerConn,
        request: &MasterRequest,
    ) -> Option<PendingEvent> {
        let deed = AuditedAction::of(&self.leader.state(), request)?;
        let ends_leadership = match request {
            MasterRequest::TransferLeader { id }
            | MasterRequest::ChangeMasters { change: MasterChange::Lead { id }, .. } => *id != self.master.id,
            MasterRequest::RemoveMaster { id }
            | MasterRequest::ChangeMasters { change: MasterChange::Remove { id }, .. } => {
                *id == self.master.id
            }
            _ => false,
        };
        if ends_leadership {
            self.master.record_event(self.with_actor(caller, deed.requested_note()), None).await;
            return None;
        }

        let is_in_change = matches!(request, MasterRequest::Mutate { .. }) && self.master.keeps_events();
        let last_event = self.leader.state().journal().events().last_number();
        // This note is recorded only if the request succeeds, so the token of a join was valid.
        let note = match request {
            MasterRequest::Access(AccessRequest::Join { .. }) => {
                deed.done_note().with_actor("a host with a valid token", &caller.host())
            }
            _ => self.with_actor(caller, deed.done_note()),
        };
        let settings = AuditedAction::of_settings(&self.leader.state(), request);
        Some(PendingEvent {
            note,
            further_notes: settings
                .iter()
                .skip(1)
                .map(|it| self.with_actor(caller, it.done_note()))
                .collect(),
            path: deed.path(),
            shares_log_entry: is_in_change,
            last_event,
        })
    }

    /// Completes the event of a request that has got this reply.
    pub(super) async fn end_event(&self, caller: &PeerConn, event: PendingEvent, reply: &MasterReply) {
        match reply {
            // A bad join token passes `authorize`, and shows up only as this refusal.
            MasterReply::Refused { code, about, .. } => {
                self.on_refusal(caller, None, &Refusal { code: *code, about: about.clone() })
            }
            _ if event.shares_log_entry => {
                self.master.event_log.log_after(event.last_event, self.leader.state().journal().events())
            }
            MasterReply::Access(AccessReply::Certificate { who, .. }) => {
                let text = format!("{} ({who})", event.note.text);
                self.master.record_event(EventNote { text, ..event.note }, None).await
            }
            _ => self.master.record_event(event.note, None).await,
        }
    }

    /// Records a refusal if the caller lacks a right. Routine probes are left out: commands show more to
    /// administrators than to others, and a host that joins looks for the leader before it has a certificate.
    pub(super) fn on_refusal(&self, caller: &PeerConn, request: Option<&MasterRequest>, why: &Refusal) {
        let is_tried = |request| {
            let described = describe(request);
            !described.is_event && matches!(described.needed_right, Need::Certificate | Need::Admin)
        };
        if matches!(why.code, Code::NoRight | Code::CredentialRemoved)
            && !request.is_some_and(is_tried)
            && !(why.code == Code::NoRight && request.is_some_and(is_optional_step))
            && self.refusals.admit(&caller.peer.identity, Instant::now())
        {
            let deed = request.and_then(|request| AuditedAction::of(&self.leader.state(), request));
            self.master.record_in_background(
                self.with_actor(caller, AuditedAction::refusal_note(deed.as_ref(), why)),
            );
        }
    }

    /// The events that a caller may see.
    pub(super) async fn events(
        &self,
        caller: &PeerIdentity,
        by: Option<ClientScope>,
        query: EventQuery,
    ) -> RpcResult {
        let viewer = if self.authorizer.reauthorize(caller, Need::Admin).is_ok() {
            EventViewer::Administrator
        } else {
            EventViewer::Client(by)
        };
        self.reader.query(|state| Ok(MasterReply::Events(state.journal().events().page(viewer, query)))).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::{ClientNumber, PublicKey};

    #[test]
    fn a_caller_that_is_refused_all_the_time_is_an_event_now_and_then() {
        let refusals = RecentRefusals::default();
        let began = Instant::now();
        let member =
            |id| PeerIdentity::Member { who: Principal::Client(ClientNumber(id)), key: PublicKey([7; 32]) };
        let admits = |caller, s| refusals.admit(&caller, began + Duration::from_secs(s));
        assert_eq!((0..30).filter(|s| admits(member(1), *s)).collect::<Vec<_>>(), [0, 10, 20]);
        assert_eq!((2..1000).filter(|id| admits(member(*id), 29)).count(), REFUSED_CALLERS_MAX);
    }
}
