//! `Metadata` holds the six owners, applies the entries of the log, and lends the owners to views and
//! operations. The rules themselves are in `state`, `views` and `ops`.

use crate::legacy::repair_target_v13;
use crate::ops::chunks::ChunkOps;
use crate::ops::expiry::ExpiryOps;
use crate::ops::members::MemberOps;
use crate::ops::objects::ObjectOps;
use crate::ops::recovery::Recovery;
use crate::ops::requests::Requests;
use crate::ops::snapshots::SnapshotOps;
use crate::ops::writes::WriteOps;
use crate::recovery::{RecoveryReport, StoreSurvey};
use crate::requests::command::{NO_CLIENT, refuse_store};
use crate::tree::Tree;
use crate::views::objects::Objects;
use crate::views::queries::Queries;
use crate::{
    Access, AccessCommand, Answer, AuthorityKey, Caches, Callers, ClientScope, Command, Conflicts, Contents,
    ExpiryCutoffs, History, Journal, Keys, Limits, LogCommand, Lookup, Namespace, NewEvent, RULES,
    RecoveredMaster, Reply, Sharing, Step, Storage, Trees,
};
use common::wire::chunk_master::StoreReply;
use common::wire::client_master::{MasterReply, MasterRequest, Mutation};
use common::wire::health::events::{EventKind, EventNote, RESTORED_EVENT};
use common::{ClientId, Code, Feature, Principal, PublicKey, Refusal, Rules, StoreId};

/// The whole state of the masters.
#[derive(Clone, Debug)]
pub struct Metadata {
    step: Step,
    namespace: Namespace,
    storage: Storage,
    history: History,
    sharing: Sharing,
    access: Access,
    journal: Journal,
}

impl Default for Metadata {
    fn default() -> Self {
        Metadata::new()
    }
}

impl Metadata {
    /// The state before the first entry: an empty root.
    pub fn new() -> Metadata {
        Metadata {
            step: Step::default(),
            namespace: Namespace::new(Tree::new()),
            storage: Storage::new(),
            history: History::new(),
            sharing: Sharing::default(),
            access: Access::default(),
            journal: Journal::default(),
        }
    }

    pub(crate) fn from_owners(
        step: Step,
        namespace: Namespace,
        storage: Storage,
        history: History,
        sharing: Sharing,
        access: Access,
        journal: Journal,
    ) -> Metadata {
        Metadata { step, namespace, storage, history, sharing, access, journal }
    }

    /// Applies one entry of the log. The same entry on the same state gives the same reply and the same new
    /// state, on every machine.
    pub fn apply(&mut self, entry: &LogCommand) -> Reply {
        // No two entries have the same time.
        self.step.clock_ns = (self.step.clock_ns + 1).max(entry.log_time_ns);
        let next = self.namespace.next_file();
        let has_age_policies = self.namespace.has_age_policies(self.step);
        self.namespace.tree_mut().record_data_times(has_age_policies);
        if self.write_ops().end_overwriting() {
            self.sharing.remember_changes(self.step, &self.namespace, Some(NO_CLIENT), next);
            self.namespace.tree_mut().clear_changed();
        }
        let reply = self.dispatch(entry);
        self.namespace.quotas_mut().settle_ledger(self.step);
        self.sharing.remember_changes(self.step, &self.namespace, entry.command.author(), next);
        self.namespace.tree_mut().clear_changed();
        self.journal.count_entry(&reply);
        reply
    }

    fn dispatch(&mut self, entry: &LogCommand) -> Reply {
        let store = |answer: Answer<_>| Reply::Store(answer.unwrap_or_else(refuse_store));
        match &entry.command {
            Command::Mutate { request, lowest, mutation } => {
                Reply::Client(self.requests().mutate_once(entry, *request, *lowest, mutation, None))
            }
            Command::MutateFor { client, request, lowest, mutation } => {
                Reply::Client(self.requests().mutate_for_limited(entry, *client, *request, *lowest, mutation))
            }
            Command::Register(register) => {
                store(self.storage.register_store(self.step, &self.access, register, None))
            }
            Command::RegisterBy { server, register } => {
                store(self.storage.register_store(self.step, &self.access, register, Some(*server)))
            }
            Command::Access(command) => {
                if let AccessCommand::Remove { who: Principal::Client(client) } = command {
                    self.namespace.before_removal_of(&self.access, *client);
                }
                Reply::Client(self.member_ops().change_access(command).unwrap_or_else(
                    |Refusal { code, about }| MasterReply::Refused { code, about, leader: None },
                ))
            }
            Command::StoreDown { store: id, session } => store(self.storage.end_store_lease(*id, *session)),
            Command::Usage { stores } => store(self.storage.stores_mut().set_usage(stores)),
            Command::Confirmed { store: id, session, removals } => {
                store(self.storage.confirm_removals(*id, *session, removals))
            }
            Command::Reconfigure { handle, epoch, remove, primary } => {
                store(self.storage.reconfigure(self.step, *handle, *epoch, remove, *primary))
            }
            Command::Suspect { store: id, suspected } => {
                store(self.storage.stores_mut().set_suspected(*id, *suspected))
            }
            Command::Seal { handle, epoch, length } => store(self.chunk_ops().seal(*handle, *epoch, *length)),
            Command::BeginRepair { handle, epoch } => {
                let target = repair_target_v13(self.contents(), *handle, *epoch, entry.salt);
                let begun =
                    target.map(|target| self.storage.begin_attempt(self.step, *handle, *epoch, target));
                store(begun.map(|()| StoreReply::Done))
            }
            Command::Move { handle, epoch, from } => {
                store(self.storage.begin_move(self.step, *handle, *epoch, *from))
            }
            Command::EndMove { handle } => {
                self.storage.end_move(self.step, *handle);
                store(Ok(StoreReply::Done))
            }
            Command::Copy { handle, epoch, target, replaces } => {
                store(self.storage.begin_copy(self.step, *handle, *epoch, *target, *replaces))
            }
            Command::EndRepair { handle, attempt } => {
                self.storage.end_repair(*handle, *attempt);
                store(Ok(StoreReply::Done))
            }
            Command::Join { handle, epoch, replica, attempt } => {
                store(self.storage.join_replica(self.step, *handle, *epoch, *replica, *attempt))
            }
            Command::Recode { handle, epoch, plan } => {
                store(self.storage.begin_job(self.step, *handle, *epoch, plan))
            }
            Command::Recoded { handle, epoch, store: id, report } => {
                store(self.chunk_ops().on_job_report(*handle, *epoch, *id, *report))
            }
            Command::Overwritten { handle } => {
                self.write_ops().on_overwritten(*handle);
                store(Ok(StoreReply::Done))
            }
            Command::Fork { handle, epoch } => store(self.snapshot_ops().begin_fork(*handle, *epoch)),
            Command::Forked { handle, epoch, to, length } => {
                store(self.snapshot_ops().end_fork(*handle, *epoch, *to, *length))
            }
            Command::Condemn { handle, epoch, store: id } => {
                store(self.storage.remove_corrupt_replica(self.step, *handle, *epoch, *id))
            }
            Command::Expire { before, budget } => {
                self.journal.clients_mut().remove_idle_clients(before.clients_ns, *budget);
                self.expiry_ops().expire(before, *budget, entry.wall_ns);
                Reply::Client(MasterReply::Done)
            }
            Command::Reclaim(reclaim) => {
                self.namespace.reclaim(self.step, reclaim);
                Reply::Client(MasterReply::Done)
            }
            Command::StoreDetails { store: id, details } => {
                store(self.storage.stores_mut().record_details(self.step.rules, *id, details))
            }
            Command::StoreLabel { store: id, label } => {
                store(self.storage.stores_mut().record_label(self.step.rules, *id, label))
            }
            Command::StorePosition { store: id, session, position } => {
                store(self.storage.stores_mut().record_position(self.step.rules, *id, *session, *position))
            }
            Command::EndLocks { holder } => {
                self.sharing.locks_mut().release(*holder, self.step.clock_ns);
                Reply::Client(MasterReply::Done)
            }
            Command::Fence { holder } => {
                if self.step.has(Feature::LapsedClaims) {
                    self.sharing.locks_mut().fence_silent(*holder);
                } else {
                    self.sharing.locks_mut().fence(*holder);
                }
                Reply::Client(MasterReply::Done)
            }
            Command::ForgetLapsedClaims { of } => {
                self.sharing.locks_mut().forget_lapsed(*of);
                Reply::Client(MasterReply::Done)
            }
            Command::EndDelegations { holder } => {
                self.sharing.delegations_mut().remove_holder(*holder);
                Reply::Client(MasterReply::Done)
            }
            Command::Event(event) => {
                let NewEvent { note, path, change } = &**event;
                let roots = self.namespace.client_roots().above(&self.access, path.as_deref());
                let is_repeated =
                    entry.command.request().is_some_and(|request| self.journal.is_answered(request));
                let reply = match change.clone() {
                    Some(command) => self.dispatch(&LogCommand { command, ..*entry }),
                    None => Reply::Client(MasterReply::Done),
                };
                if !is_repeated && !matches!(reply, Reply::Client(MasterReply::Refused { .. })) {
                    self.journal.events_mut().add(note, roots, entry.wall_ns, self.step.clock_ns);
                }
                reply
            }
            Command::Trend(minute) => {
                self.journal.trends_mut().add(entry.wall_ns, minute.clone());
                Reply::Client(MasterReply::Done)
            }
            Command::Load(minute) => {
                self.journal.load_history_mut().add(entry.wall_ns, *minute);
                Reply::Client(MasterReply::Done)
            }
            Command::ScheduledSnapshot { directory, interval, name } => {
                if self.conflicts().conflict_below(*directory).is_none() {
                    self.snapshot_ops().take_scheduled_snapshot(*directory, *interval, name, entry.wall_ns);
                }
                Reply::Client(MasterReply::Done)
            }
            Command::ExpireObjects { bucket, revision, deletions } => {
                let answer = self.object_ops().expire_objects(*bucket, *revision, deletions, entry.wall_ns);
                Reply::Client(answer.unwrap_or_else(|why| MasterReply::refused(why.code, why.about)))
            }
            Command::Rules { number } => {
                assert!(*number <= RULES, "the caller stops at a version that this build does not know");
                if Rules(*number).has(Feature::GuardedTransfers) && !self.has(Feature::GuardedTransfers) {
                    // Nothing has recorded whether others have written beside them.
                    self.history.retention_mut().forbid_resuming();
                }
                self.step.rules = Rules(self.step.rules.0.max(*number));
                Reply::Client(MasterReply::Done)
            }
        }
    }

    /// Answers a read-only request. `by` is set for a client that is limited to a directory; the check and
    /// the read use the same state, so that no change comes between them.
    ///
    /// # Errors
    /// The request is refused. `Unexpected` means that it is a mutation, or needs data that only the leader
    /// has.
    pub fn answer(&self, by: Option<&ClientScope>, request: MasterRequest) -> Answer<MasterReply> {
        self.queries().answer(by, request)
    }

    /// The state machine version in effect.
    pub fn rules(&self) -> u16 {
        self.step.rules.0
    }

    /// Whether the state machine version in effect has a feature.
    pub fn has(&self, feature: Feature) -> bool {
        self.step.has(feature)
    }

    /// The log's time, in nanoseconds.
    pub fn clock_ns(&self) -> u64 {
        self.step.clock_ns
    }

    /// The number of inodes, of chunks, and of chunks with fewer replicas in service than they want.
    pub fn inode_and_chunk_counts(&self) -> (u64, u64, u64) {
        let degraded = self
            .storage
            .replica_counts(|id| self.storage.stores().is_up(id))
            .into_iter()
            .filter(|c| c.live < c.want);
        (
            self.namespace.tree().inodes().len() as u64,
            self.storage.chunks().len() as u64,
            degraded.map(|c| c.chunks).sum(),
        )
    }

    /// Panics if an invariant does not hold. For tests and the simulator: it reads the whole state.
    pub fn check(&self) {
        self.storage.check();
        self.namespace.check(self.step, &self.access);
        self.history.check_snapshots(&self.namespace, &self.storage);
        self.sharing.check(self.namespace.tree());
        self.trees().check_objects();
        self.contents().check_files();
    }

    /// Whether `expire` would find work, given these log times.
    pub fn has_expired(&self, before: &ExpiryCutoffs) -> bool {
        self.namespace.trash().expired(before, self.step.rules).is_some()
            || self.history.snapshots().leftover_chunk().is_some()
            || self.storage.removals().deletions_on(self.storage.stores().declared_lost()).next().is_some()
            || self.history.expired_clone(self.step).is_some()
            || self.namespace.unnamed().expired(before).is_some()
            || self.journal.clients().all().values().any(|c| c.last_request_ns < before.clients_ns)
    }

    /// Whether a dry run shows that a change has no effect, or fails because of its names. Then it needs no
    /// invalidations.
    pub fn has_no_effect(&self, command: &Command) -> bool {
        if let Command::Mutate { mutation, .. } | Command::MutateFor { mutation, .. } = command
            && matches!(mutation, Mutation::KeepOrphans { .. })
        {
            // `KeepOrphans` changes no attributes, but ends their caching (`AffectedEntries::add_orphans`).
            return false;
        }
        let mut trial = self.clone();
        let entry = LogCommand { log_time_ns: 0, wall_ns: 0, salt: 0, command: command.clone() };
        let Reply::Client(reply) = trial.apply(&entry) else { return false };
        match reply {
            MasterReply::Refused { code, .. } => matches!(
                code,
                Code::NotFound | Code::Exists | Code::NotEmpty | Code::IsADirectory | Code::NotADirectory
            ),
            // A delegation changes no inode, but must clear the directory from all caches.
            MasterReply::Delegation(_) => false,
            _ => !trial.sharing.last_entry_changed_inodes(trial.step),
        }
    }

    /// Whether a client is remembered under this id: for its changes, its locks or its delegations.
    pub fn remembers_client(&self, id: ClientId) -> bool {
        self.journal.clients().all().contains_key(&id)
            || self.sharing.locks().is_holder(id)
            || self.sharing.is_delegation_holder(id)
    }
}

/// Changes outside the log, for backups and recoveries.
impl Metadata {
    /// Records that this state was restored from a file or a directory, which happens outside the log.
    pub fn record_restore(&mut self, from: &str, wall_ns: i64) {
        if self.has(Feature::Events) {
            let text = format!(
                "the masters were restored from {from}; what that did not contain is missing here, too"
            );
            self.journal.events_mut().add(
                &EventNote::new(EventKind::Cluster, RESTORED_EVENT, "", &text),
                vec![],
                wall_ns,
                self.step.clock_ns,
            );
        }
    }

    /// Starts the next generation, with what the stores hold, and without the stores that are lost.
    ///
    /// # Errors
    /// A lost store is unknown.
    pub fn recover(&mut self, survey: StoreSurvey, lost: &[StoreId], wall_ns: i64) -> Answer<RecoveryReport> {
        self.recovery().recover(survey, lost, wall_ns)
    }

    /// Installs a new authority, for when no private key is left with which the masters could authenticate to
    /// the members. All members have to join again.
    pub fn replace_authority(&mut self, new: AuthorityKey) {
        self.member_ops().replace_authority(new);
    }

    /// Trusts these authorities alone. Their private keys are lost, unless the state has them.
    pub fn trust_authorities(&mut self, authorities: &[PublicKey]) {
        self.access.trust_authorities(authorities);
    }

    /// Leaves `master` as the only master, and discards all join tokens. `new` begins a rotation, after which
    /// no member trusts a lost master.
    pub fn recover_masters(&mut self, master: RecoveredMaster, new: Option<AuthorityKey>) {
        self.access.recover_masters(master, new);
    }

    /// The state without private keys, tokens and S3 keys, for a copy that leaves the masters.
    pub fn without_secrets(mut self) -> Metadata {
        self.member_ops().remove_secrets();
        self
    }
}

/// The owners, and the views and operations that borrow them.
impl Metadata {
    pub fn step(&self) -> Step {
        self.step
    }

    pub fn namespace(&self) -> &Namespace {
        &self.namespace
    }

    pub fn storage(&self) -> &Storage {
        &self.storage
    }

    pub fn history(&self) -> &History {
        &self.history
    }

    pub fn sharing(&self) -> &Sharing {
        &self.sharing
    }

    pub fn access(&self) -> &Access {
        &self.access
    }

    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    pub fn trees(&self) -> Trees<'_> {
        Trees { namespace: &self.namespace, history: &self.history, step: self.step }
    }

    pub fn contents(&self) -> Contents<'_> {
        Contents {
            namespace: &self.namespace,
            storage: &self.storage,
            history: &self.history,
            step: self.step,
        }
    }

    pub fn lookup(&self) -> Lookup<'_> {
        Lookup {
            namespace: &self.namespace,
            storage: &self.storage,
            history: &self.history,
            sharing: &self.sharing,
            step: self.step,
        }
    }

    pub fn keys(&self) -> Keys<'_> {
        Keys { namespace: &self.namespace, history: &self.history, access: &self.access, step: self.step }
    }

    pub(crate) fn objects(&self) -> Objects<'_> {
        Objects {
            namespace: &self.namespace,
            storage: &self.storage,
            history: &self.history,
            sharing: &self.sharing,
            access: &self.access,
            step: self.step,
        }
    }

    pub fn limits(&self) -> Limits<'_> {
        Limits {
            namespace: &self.namespace,
            storage: &self.storage,
            history: &self.history,
            sharing: &self.sharing,
            access: &self.access,
            step: self.step,
        }
    }

    pub fn callers(&self) -> Callers<'_> {
        Callers {
            namespace: &self.namespace,
            storage: &self.storage,
            history: &self.history,
            access: &self.access,
            step: self.step,
        }
    }

    pub fn conflicts(&self) -> Conflicts<'_> {
        Conflicts {
            namespace: &self.namespace,
            storage: &self.storage,
            history: &self.history,
            sharing: &self.sharing,
            access: &self.access,
            step: self.step,
        }
    }

    pub fn caches(&self) -> Caches<'_> {
        Caches {
            namespace: &self.namespace,
            storage: &self.storage,
            history: &self.history,
            sharing: &self.sharing,
            step: self.step,
        }
    }

    fn queries(&self) -> Queries<'_> {
        Queries {
            namespace: &self.namespace,
            storage: &self.storage,
            history: &self.history,
            sharing: &self.sharing,
            access: &self.access,
            step: self.step,
        }
    }

    fn chunk_ops(&mut self) -> ChunkOps<'_> {
        ChunkOps {
            namespace: &mut self.namespace,
            storage: &mut self.storage,
            history: &self.history,
            step: self.step,
        }
    }

    fn write_ops(&mut self) -> WriteOps<'_> {
        WriteOps {
            namespace: &mut self.namespace,
            storage: &mut self.storage,
            history: &self.history,
            sharing: &mut self.sharing,
            step: self.step,
        }
    }

    pub(crate) fn snapshot_ops(&mut self) -> SnapshotOps<'_> {
        SnapshotOps {
            namespace: &self.namespace,
            storage: &mut self.storage,
            history: &mut self.history,
            step: self.step,
        }
    }

    fn expiry_ops(&mut self) -> ExpiryOps<'_> {
        ExpiryOps {
            namespace: &mut self.namespace,
            storage: &mut self.storage,
            history: &mut self.history,
            access: &self.access,
            step: self.step,
        }
    }

    fn object_ops(&mut self) -> ObjectOps<'_> {
        ObjectOps {
            namespace: &mut self.namespace,
            storage: &mut self.storage,
            history: &mut self.history,
            sharing: &mut self.sharing,
            access: &self.access,
            step: self.step,
        }
    }

    fn member_ops(&mut self) -> MemberOps<'_> {
        MemberOps {
            namespace: &mut self.namespace,
            storage: &mut self.storage,
            history: &self.history,
            access: &mut self.access,
            step: self.step,
        }
    }

    fn requests(&mut self) -> Requests<'_> {
        Requests {
            namespace: &mut self.namespace,
            storage: &mut self.storage,
            history: &mut self.history,
            sharing: &mut self.sharing,
            access: &self.access,
            journal: &mut self.journal,
            step: self.step,
        }
    }

    fn recovery(&mut self) -> Recovery<'_> {
        Recovery {
            namespace: &mut self.namespace,
            storage: &mut self.storage,
            history: &mut self.history,
            sharing: &mut self.sharing,
            access: &mut self.access,
            journal: &mut self.journal,
            step: &mut self.step,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tests of this crate build states that would take too many entries.
    impl Metadata {
        pub(crate) fn namespace_mut(&mut self) -> &mut Namespace {
            &mut self.namespace
        }

        pub(crate) fn sharing_mut(&mut self) -> &mut Sharing {
            &mut self.sharing
        }
    }
}
