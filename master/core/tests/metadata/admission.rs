//! What the leader decides about a change before and after its log entry.

use common::wire::client_master::{MasterReply, Mutation, Owner};
use common::wire::delegation::DelegationRequest;
use common::{ClientId, Code, FileId, RequestId, Span, Time};
use master_core::leader::{Admission, CacheBounds, CacheLeases, Invalidation, InvalidationStep};
use master_core::{Command, LogCommand, Metadata, RULES, Reply};
use std::ops::ControlFlow;

const HOLDER: ClientId = ClientId(7);
const REQUEST: RequestId = RequestId { client: ClientId(1), seq: 1 };
const DELEGATE: DelegationRequest = DelegationRequest::Delegate { holder: HOLDER, directory: FileId::ROOT };

fn at(ms: u64) -> Time {
    Time(0) + Span::from_ms(ms)
}

fn mkdir() -> Mutation {
    Mutation::Mkdir { path: b"/d".to_vec(), parents: false, mode: 0o755, owner: Owner { uid: 0, gid: 0 } }
}

fn command(request: RequestId, mutation: Mutation) -> Command {
    Command::Mutate { request, lowest: 1, mutation }
}

/// The state after these commands.
fn state_after(commands: impl IntoIterator<Item = Command>) -> Metadata {
    let mut state = Metadata::new();
    for command in [Command::Rules { number: RULES }].into_iter().chain(commands) {
        let reply = state.apply(&LogCommand { log_time_ns: 0, wall_ns: 0, salt: 0, command });
        assert!(!matches!(reply, Reply::Client(MasterReply::Refused { .. })), "{reply:?}");
    }
    state
}

fn delegate_root() -> [Command; 2] {
    let begin = DelegationRequest::Begin { holder: HOLDER, name: "mount".into() };
    [(1, begin), (2, DELEGATE)]
        .map(|(seq, request)| command(RequestId { client: HOLDER, seq }, Mutation::Delegation(request)))
}

#[test]
fn a_retry_of_an_applied_change_recalls_and_invalidates_nothing() {
    let admission = Admission::new(at(0), REQUEST, mkdir());
    let unapplied = state_after(delegate_root());
    assert_eq!(admission.next_recall(&unapplied).map(|conflict| conflict.holder), Some(HOLDER));
    assert!(admission.affected_entries(&unapplied).is_some());

    let applied = state_after([command(REQUEST, mkdir())].into_iter().chain(delegate_root()));
    assert_eq!(admission.next_recall(&applied), None);
    assert_eq!(admission.affected_entries(&applied), None);
}

#[test]
fn a_change_that_meets_a_new_delegation_is_repeated_by_the_leader_or_by_its_client() {
    let refused = |code| MasterReply::refused(code, "the root");
    let outcome = |mutation, has_delegations, ms| {
        let (_, proposed) = Admission::new(at(0), REQUEST, mutation).propose(has_delegations);
        proposed.on_applied(at(ms), refused(Code::Delegated)).map_continue(|again| again.recall_deadline())
    };

    assert_eq!(outcome(mkdir(), true, 999), ControlFlow::Continue(at(1000)));
    assert_eq!(outcome(mkdir(), true, 1000), ControlFlow::Break(refused(Code::Unavailable)));
    assert_eq!(outcome(mkdir(), false, 1), ControlFlow::Break(refused(Code::Unavailable)));
    assert_eq!(
        outcome(Mutation::Delegation(DELEGATE), true, 1),
        ControlFlow::Break(refused(Code::Delegated))
    );
}

#[test]
fn a_change_behind_a_stuck_one_waits_until_its_timeout_or_the_end_of_the_term() {
    let state = state_after([]);
    let admission = Admission::new(at(0), REQUEST, mkdir());
    let advance = |change: &Invalidation, caches: &mut CacheLeases, ms| {
        let affected = |state: &Metadata| admission.affected_entries(state);
        change.advance(at(ms), &state, caches, affected, || command(REQUEST, mkdir()))
    };

    let caches = &mut CacheLeases::new(1, CacheBounds::default());
    let stuck = Invalidation::begin(at(0), 1, caches, None);
    let second = Invalidation::begin(at(0), 1, caches, None);
    assert!(matches!(advance(&stuck, caches, 0), InvalidationStep::Propose(Some(_))));
    assert!(matches!(advance(&second, caches, 1000), InvalidationStep::Wait(_)));
    assert_eq!(advance(&second, caches, 1001), InvalidationStep::TimedOut);

    let of_next_term = &mut CacheLeases::new(2, CacheBounds::default());
    assert_eq!(advance(&second, of_next_term, 1), InvalidationStep::TermEnded);
}
