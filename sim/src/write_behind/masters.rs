//! The leading master: the real state machine, admission of changes and delegation leases, inside a model of
//! the server. No mount here caches names, so no change waits for invalidations.

use super::World;
use super::model::{Model, Op, describe};
use crate::world::register;
use common::limits::LOCK_WAIT_MS;
use common::wire::chunk_master::ReportedChunk;
use common::wire::client_master::{Attr, ExpectedKind, FileKind, MasterReply, MasterRequest, Mutation};
use common::wire::delegation::{DELEGATION_SILENT_MS, DelegationReply, DelegationRequest, Place};
use common::wire::path::{Route, inode_path};
use common::{ChunkHandle, ClientId, Code, FileId, RequestId, Span, StoreId, Time};
use master_core::leader::{Admission, DelegationLeases, PollOutcome, RECALL_WAIT_MAX, still_delegated};
use master_core::recovery::StoreSurvey;
use master_core::{Command, DelegationConflict, ExpiryCutoffs, LogCommand, Metadata, Reply, Requester};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

const STORES: usize = 3;
const LOG_CLOCK_SPEEDUP: u64 = 20;

#[derive(Default)]
pub struct Masters {
    pub state: Metadata,
    leases: DelegationLeases,
    /// Increases with each leader.
    term: u64,
    term_began: Time,
    /// There is no leader before this time.
    leaderless_until: Time,
    pub holders: BTreeMap<ClientId, HolderProgress>,
    /// The state before the trailing log entries that only grant delegations. A recovery may lose those.
    before_delegated: Option<Metadata>,
    was_recovered: bool,
}

/// The simulator's records of a client with delegations.
#[derive(Clone, Copy, Debug, Default)]
pub struct HolderProgress {
    last_batch: u64,
    /// How many changes the masters have got.
    pub applied_changes: u64,
    /// Number of changes that a sync has confirmed to a program as durable.
    pub synced_changes: u64,
    last_contact: Time,
    pub is_over: bool,
}

/// The stores' reports of their chunks after a loss of the masters. The bytes of files are simulated
/// elsewhere.
fn all_copies(state: &Metadata) -> StoreSurvey {
    let mut survey = StoreSurvey::default();
    for (id, store) in state.storage().all_stores() {
        survey.add_store(id, store.register.clone(), None);
    }
    for config in
        (1..state.storage().next_chunk().0).filter_map(|n| state.storage().config(ChunkHandle(n)).ok())
    {
        for member in config.members.clone() {
            survey.add_copy(member, ReportedChunk { config: config.clone(), removed: false, length: 0 });
        }
    }
    survey
}

fn unavailable(why: &str) -> MasterReply {
    MasterReply::refused(Code::Unavailable, why)
}

fn place(path: &[u8]) -> Place {
    let Route { from, names } = Route::of(path).expect("the simulator sends valid paths");
    let [name] = names[..] else { panic!("{path:?} has not one name") };
    Place { directory: from, name: name.to_vec() }
}

impl World {
    pub fn apply(&self, command: Command) -> Reply {
        let now = self.tasks.now();
        let salt = self.tasks.random(0..u64::MAX);
        // The log's time passes faster, so that a directory is soon delegated again after a recall.
        let entry =
            LogCommand { log_time_ns: now.0 * LOG_CLOCK_SPEEDUP, wall_ns: now.0 as i64, salt, command };
        let masters = &mut *self.masters.borrow_mut();
        let delegate = |command: &Command| {
            let Command::Mutate { mutation, .. } = command else { return false };
            matches!(mutation, Mutation::Delegation(DelegationRequest::Delegate { .. }))
        };
        if delegate(&entry.command) {
            _ = masters.before_delegated.get_or_insert_with(|| masters.state.clone())
        } else {
            masters.before_delegated = None
        }
        masters.state.apply(&entry)
    }

    /// Recovers from one surviving master, which may lack the latest delegations. Its namespace is complete,
    /// so that it can be compared with the reference.
    pub fn lose_masters(&self, ms: u64) {
        if std::mem::replace(&mut self.masters.borrow_mut().was_recovered, true) {
            return;
        }

        self.election(ms);
        let before: Vec<ClientId> = self.masters.borrow().state.sharing().delegation_holders().collect();
        {
            let masters = &mut *self.masters.borrow_mut();
            if let Some(state) = masters.before_delegated.take() {
                masters.state = state;
            }
            let survey = all_copies(&masters.state);
            masters.state.recover(survey, &[], 0).expect("no store is lost");
        }

        for n in 0..STORES {
            self.apply(Command::Register(register(n, Some(StoreId(n as u32 + 1)), 1)));
        }
        for holder in before {
            let is_there = self.masters.borrow().state.sharing().is_delegation_holder(holder);
            if !is_there && !self.with_progress(holder, |known| known.is_over) {
                self.on_holder_ended(holder);
            }
        }
    }

    /// Sets up a cluster with three stores and the latest state machine version.
    pub fn bootstrap(&self) {
        self.apply(Command::Rules { number: master_core::RULES });
        for n in 0..STORES {
            self.apply(Command::Register(register(n, None, 1)));
        }
    }

    /// Forgets the clients that have changed nothing since then.
    pub fn forget_clients(&self, since: Time) {
        let before = ExpiryCutoffs { clients_ns: since.0 * LOG_CLOCK_SPEEDUP, ..ExpiryCutoffs::default() };
        self.apply(Command::Expire { before, budget: 100 });
    }

    pub fn election(&self, ms: u64) {
        let mut masters = self.masters.borrow_mut();
        masters.term += 1;
        masters.leaderless_until = self.tasks.now() + Span::from_ms(ms);
        masters.term_began = masters.leaderless_until;
        let term = masters.term;
        masters.leases.enter_term(term);
    }

    fn term(&self) -> Option<u64> {
        let masters = self.masters.borrow();
        (self.tasks.now() >= masters.leaderless_until).then_some(masters.term)
    }

    pub async fn serve(&self, by: Requester, request: MasterRequest) -> MasterReply {
        let Some(term) = self.term() else { return unavailable("no leader") };
        match request {
            MasterRequest::Mutate { request, lowest, mutation } => {
                self.mutate(term, request, lowest, mutation).await
            }
            MasterRequest::DelegationRecalls { holder } => self.poll_recalls(term, holder).await,
            request => self.read(term, by, request).await,
        }
    }

    async fn read(&self, term: u64, by: Requester, request: MasterRequest) -> MasterReply {
        let until = self.tasks.now() + RECALL_WAIT_MAX;
        loop {
            if self.term() != Some(term) {
                return unavailable("another leader");
            }
            let conflict = self.masters.borrow().state.conflicts().delegation_conflict(by, &request);
            let Some(conflict) = conflict else { break };
            if !self.wait_for_return(term, conflict, until).await {
                return still_delegated(&conflict);
            }
        }
        let answer = self.masters.borrow().state.answer(None, request.clone());
        let reply = answer.unwrap_or_else(|refusal| MasterReply::refused(refusal.code, refusal.about));
        self.check_answer(by, &request, &reply);
        reply
    }

    async fn mutate(&self, term: u64, request: RequestId, lowest: u64, mutation: Mutation) -> MasterReply {
        let mut admission = Admission::new(self.tasks.now(), request, mutation);
        loop {
            let recall = admission.next_recall(&self.masters.borrow().state);
            if let Some(conflict) = recall {
                if !self.wait_for_return(term, conflict, admission.recall_deadline()).await {
                    return still_delegated(&conflict);
                }
                continue;
            }

            // The entry is written to the log. If the leader is deposed, the next leader may find it there.
            let has_delegations = self.masters.borrow().state.sharing().has_delegations();
            let (mutation, proposed) = admission.propose(has_delegations);
            self.tasks.sleep(Span(self.tasks.random(10_000..2_000_000))).await;
            let is_lost = self.term() != Some(term);
            if is_lost && (self.term().is_some() || self.tasks.chance(0.5)) {
                return unavailable("another leader");
            }
            let reply = self.apply_change(request, lowest, &mutation);
            if is_lost {
                return unavailable("another leader");
            }

            if let Mutation::Delegation(about) = &mutation {
                let holder = about.holder();
                let masters = &mut *self.masters.borrow_mut();
                masters
                    .leases
                    .on_returned(holder, |at| masters.state.sharing().delegated_to(at) == Some(holder));
            }
            match proposed.on_applied(self.tasks.now(), reply) {
                ControlFlow::Continue(again) => admission = again,
                ControlFlow::Break(reply) => return reply,
            }
        }
    }

    async fn poll_recalls(&self, term: u64, holder: ClientId) -> MasterReply {
        let heard = self.tasks.now();
        let until = self.tasks.now() + Span::from_ms(LOCK_WAIT_MS);
        if !self.masters.borrow().state.sharing().is_delegation_holder(holder) {
            return MasterReply::refused(Code::ClientEnded, holder);
        }

        let poll = self.masters.borrow_mut().leases.on_poll(holder, heard);
        match poll {
            PollOutcome::Refused(why) if !self.plan.answers_late_polls => return unavailable(why),
            // Masters of earlier builds reply to such a poll, but do not renew the lease.
            PollOutcome::Refused(_) => {}
            PollOutcome::First | PollOutcome::Renewed => {
                self.with_progress(holder, |known| known.last_contact = heard)
            }
        }

        loop {
            if self.term() != Some(term) {
                return unavailable("another leader");
            }
            let recalls = self.masters.borrow_mut().leases.recalls(holder, self.tasks.now());
            if !recalls.is_empty() || self.tasks.now() >= until {
                return MasterReply::Delegation(DelegationReply::Recalls(recalls));
            }
            self.poll_delay(5).await;
        }
    }

    async fn wait_for_return(&self, term: u64, conflict: DelegationConflict, until: Time) -> bool {
        loop {
            if self.term() != Some(term) {
                return false;
            }

            let now = self.tasks.now();
            let is_over = {
                let masters = &mut *self.masters.borrow_mut();
                if masters.state.sharing().delegated_to(conflict.directory) != Some(conflict.holder) {
                    return true;
                }
                if masters.leases.recall(conflict, now) {
                    self.add_trace(|| format!("recall {conflict:?}"));
                }
                masters.leases.is_expired(conflict.holder, now, masters.term_began)
            };
            if is_over {
                self.end_silent_holder(conflict);
            } else if now >= until {
                return false;
            }
            self.poll_delay(self.tasks.random(1..10)).await;
        }
    }

    fn end_silent_holder(&self, conflict: DelegationConflict) {
        let silent = self.tasks.now().since(self.with_progress(conflict.holder, |known| known.last_contact));
        if silent <= Span::from_ms(DELEGATION_SILENT_MS) {
            panic!("a mount that the masters heard {} ms ago does not return {conflict:?}", silent.ms_up());
        }
        self.apply(Command::EndDelegations { holder: conflict.holder });
        self.on_holder_ended(conflict.holder);
    }

    pub fn with_progress<T>(&self, holder: ClientId, change: impl FnOnce(&mut HolderProgress) -> T) -> T {
        change(self.masters.borrow_mut().holders.entry(holder).or_default())
    }

    /// Ends a mount's delegations. Its unsent changes are lost, and so removed from the reference.
    fn on_holder_ended(&self, holder: ClientId) {
        let known = self.with_progress(holder, |known| {
            std::mem::replace(known, HolderProgress { is_over: true, ..*known })
        });
        let lost = self.model.borrow().last_change_of(holder).saturating_sub(known.applied_changes);
        self.add_trace(|| format!("{holder:?} ends, {lost} changes are lost"));
        assert!(
            known.synced_changes <= known.applied_changes,
            "changes are lost that had been sent: {known:?}"
        );
        if lost > 0 {
            let model = self
                .model
                .borrow()
                .filter_changes(|by, number| by != holder || number <= known.applied_changes);
            *self.model.borrow_mut() = model;
        }
        self.check_names();
    }

    // --- changes -----------------------------------------------------------------------------------

    fn apply_change(&self, request: RequestId, lowest: u64, mutation: &Mutation) -> MasterReply {
        let (was_answered, had) = {
            let state = &self.masters.borrow().state;
            let holder = match mutation {
                Mutation::Delegation(about) => state.sharing().is_delegation_holder(about.holder()),
                _ => false,
            };
            (state.journal().is_answered(request), holder)
        };
        if !was_answered {
            self.check_tree(request, mutation);
        }

        let command = Command::Mutate { request, lowest, mutation: mutation.clone() };
        let Reply::Client(reply) = self.apply(command) else { panic!("no client's answer") };
        let code = match &reply {
            MasterReply::Refused { code, .. } => Some(*code),
            _ => None,
        };
        if was_answered || matches!(code, Some(Code::Delegated | Code::OutsideWindow | Code::Forgotten)) {
            return reply;
        }

        let is_first = self.applied_changes.borrow_mut().insert(self.change_of_request.borrow()[&request]);
        // A recovery ends all delegations, and forgets the answers that granted one, so that their retries are refused.
        let is_forgotten_grant = matches!(mutation, Mutation::Delegation(DelegationRequest::Delegate { .. }))
            && self.masters.borrow().was_recovered
            && code == Some(Code::ClientEnded);
        assert!(is_first || is_forgotten_grant, "a change is carried out twice: {mutation:?}");
        match mutation {
            Mutation::Delegation(DelegationRequest::Batch { holder, number, changes }) if had => {
                assert!(
                    code.is_none(),
                    "a batch of a mount with delegations is refused: {reply:?}, {}",
                    describe(changes)
                );
                let is_new = self.with_progress(*holder, |known| {
                    let is_new = *number > known.last_batch;
                    if is_new {
                        known.last_batch = *number;
                        known.applied_changes += changes.len() as u64;
                    }
                    is_new
                });
                self.add_trace(|| {
                    format!("batch {number} of {holder:?}, new: {is_new}: {}", describe(changes))
                });
                if self.tasks.chance(0.05) {
                    self.check_names();
                }
            }
            Mutation::Delegation(DelegationRequest::End { holder }) if had => self.on_holder_ended(*holder),
            Mutation::Delegation(about) => self.add_trace(|| format!("{about:?}: {code:?}")),
            _ => self.check_change(mutation, &reply, code),
        }
        reply
    }

    /// Compares what the masters have changed with the reference.
    fn check_change(&self, mutation: &Mutation, reply: &MasterReply, code: Option<Code>) {
        let inode = match reply {
            MasterReply::Attr(attr) | MasterReply::AttrAndChunk { attr, .. } => attr.file,
            _ => FileId(0),
        };
        let make = |path: &[u8], kind, mode| Op::Make { place: place(path), inode, kind, mode };
        let op = match mutation {
            Mutation::Mkdir { path, mode, .. } => make(path, FileKind::Directory, *mode),
            Mutation::Create { path, mode, .. } => make(path, FileKind::File, *mode),
            Mutation::Symlink { path, .. } => make(path, FileKind::Symlink, 0o777),
            Mutation::Unlink { path, recursive, .. } => {
                Op::Remove { place: place(path), recursive: *recursive }
            }
            Mutation::Rename { from, to, replace } => {
                Op::Rename { from: place(from), to: place(to), replace: *replace }
            }
            Mutation::SetAttr { path, mode: Some(mode), .. } => {
                let inode = Route::of(path).expect("a valid path").from;
                if self.model.borrow().node(inode).is_none() {
                    // The masters keep removed files for a while.
                    return;
                }
                Op::SetMode { inode, mode: *mode }
            }
            _ => return,
        };

        self.add_trace(|| format!("masters: {op:?} -> {code:?}"));
        let expects_kind =
            matches!(mutation, Mutation::Unlink { only, .. } if *only != ExpectedKind::Anything);
        if code == Some(Code::HasSnapshots) || code.is_some() && expects_kind {
            // The reference does not model these refusals.
            return;
        }

        let expected = self.model.borrow_mut().apply(None, op.clone());
        assert_eq!(expected.is_ok(), code.is_none(), "{op:?}: {reply:?}, but expected {expected:?}");
    }

    // --- checks ------------------------------------------------------------------------------------

    /// Whether the masters lack changes of this client.
    fn lacks_changes(&self, by: Requester) -> bool {
        let Requester::Holder(holder) = by else { return false };
        self.model.borrow().last_change_of(holder) > self.with_progress(holder, |known| known.applied_changes)
    }

    fn check_answer(&self, by: Requester, request: &MasterRequest, reply: &MasterReply) {
        if self.lacks_changes(by) {
            return;
        }

        let model = self.model.borrow();
        match (request, reply) {
            (MasterRequest::Lookup { path }, reply) => {
                let Route { from, names } = Route::of(path).expect("a valid path");
                if model.node(from).is_none() {
                    // The masters keep removed inodes for a while.
                    return;
                }
                let expected = match names[..] {
                    [name] => model.look_up(&Place { directory: from, name: name.to_vec() }),
                    _ => Some(from),
                };
                let found = match reply {
                    MasterReply::AttrAndChunk { attr, .. } => Some(attr),
                    _ => None,
                };
                let id = found.map(|attr| attr.file);
                assert_eq!(id, expected, "{by:?} looks up {}", String::from_utf8_lossy(path));
                found.iter().for_each(|attr| self.check_attr(&model, attr));
            }
            (MasterRequest::List { path, .. }, MasterReply::Entries { entries, .. }) => {
                let directory = Route::of(path).expect("a valid path").from;
                let Some(known) = model.directory(directory) else { return };
                let found: BTreeMap<Vec<u8>, FileId> =
                    entries.iter().map(|entry| (entry.name.clone(), entry.attr.file)).collect();
                assert_eq!(found, known.entries, "{by:?} lists {directory}");
                entries.iter().for_each(|entry| self.check_attr(&model, &entry.attr));
            }
            _ => {}
        }
    }

    /// Compares attributes with the reference. Skips directories, whose attributes may be slightly stale.
    fn check_attr(&self, model: &Model, attr: &Attr) {
        let Some(node) = model.node(attr.file).filter(|node| node.kind != FileKind::Directory) else {
            return;
        };
        assert_eq!((attr.kind, attr.mode), (node.kind, node.mode), "old attributes of {}", attr.file);
        self.check_length(attr);
    }

    /// Checks that the masters' namespace equals the reference, apart from the mounts' unsent changes.
    pub fn check_names(&self) {
        let progress = self.masters.borrow().holders.clone();
        let has = |holder: ClientId, number| {
            progress.get(&holder).is_some_and(|known| number <= known.applied_changes)
        };
        let model = self.model.borrow().filter_changes(has);
        self.compare_tree(&model, FileId::ROOT);
    }

    /// Checks that the masters have all changes within a tree before they remove it or take a snapshot of it.
    fn check_tree(&self, request: RequestId, mutation: &Mutation) {
        let model = self.model.borrow();
        let by = Requester::Client(request.client);
        let root = match mutation {
            Mutation::Unlink { path, recursive: true, .. } => model.look_up(&place(path)),
            Mutation::Snapshot { path, .. } => Some(Route::of(path).expect("a valid path").from),
            _ => return,
        };
        let has_conflict = self.masters.borrow().state.conflicts().mutation_conflict(by, mutation).is_some();
        if let Some(root) = root.filter(|root| !has_conflict && model.directory(*root).is_some()) {
            self.compare_tree(&model, root);
        }
    }

    fn compare_tree(&self, model: &Model, directory: FileId) {
        let known = model.directory(directory).expect("the caller has seen it");
        let listed = self.masters.borrow().state.lookup().list(&inode_path(directory), &[], 1000);
        let Ok(MasterReply::Entries { entries, .. }) = listed else { panic!("{directory}: {listed:?}") };
        let found: BTreeMap<Vec<u8>, FileId> =
            entries.iter().map(|entry| (entry.name.clone(), entry.attr.file)).collect();
        assert_eq!(found, known.entries, "names in {directory} at the masters");
        for entry in &entries {
            let attr = &entry.attr;
            let node = model.node(entry.attr.file).expect("just compared");
            assert_eq!((attr.kind, attr.mode), (node.kind, node.mode), "attributes of {}", attr.file);
            if attr.kind == FileKind::Directory {
                self.compare_tree(model, attr.file);
            }
        }
    }
}
