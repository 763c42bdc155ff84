//! Requests of chunkservers: leases, reports, and requests of primaries.

#![expect(clippy::result_large_err, reason = "both sides of a `StoreResult` are the same reply")]

use super::authorizer::Authorizer;
use super::capabilities::access_list_for;
use super::denied::Denied;
use super::reader::{StateReader, UNSUPPORTED};
use super::slow::SlowRequests;
use crate::leader::{Leader, NotServing};
use crate::raft::state_machine::LastEntry;
use crate::server::Master;
use crate::server::invalidation::InvalidationProof;
use common::limits::NAME_BYTES_MAX;
use common::wire::Late;
use common::wire::chunk_master::{
    HeartbeatExtras, LogEntry, Register, RenewalExtras, StoreDetails, StoreHeartbeat, StoreReply,
    StoreRequest, TruncationCursor,
};
use common::wire::health::events::{EventKind, EventNote};
use common::wire::slow::SlowRequest;
use common::wire::strips::{JobFailure, JobReport};
use common::{
    ChunkHandle, Code, Epoch, Feature, PeerIdentity, Refusal, ServerId, SessionId, Span, StoreId, Time,
};
use master_core::leader::{
    AccessListVersion, CorruptionReport, Heartbeat, Judgement, Leadership, RenewedLease, ReplicaReport,
    waiting_store,
};
use master_core::{Answer, Command, Decision, FailureKind, Metadata, Reply, require};
use std::sync::Arc;
use std::time::Instant;

/// The answer to a store, or the reply with which its request has ended early.
pub(super) type StoreResult = Result<StoreReply, StoreReply>;

fn not_serving(not_here: NotServing) -> StoreReply {
    StoreReply::Refused { refusal: not_here.code.into(), leader: not_here.leader }
}

fn refused(refusal: Refusal) -> StoreReply {
    StoreReply::Refused { refusal, leader: None }
}

fn heartbeat(
    beat: StoreHeartbeat,
    heard: TruncationCursor,
    access: Option<AccessListVersion>,
    late: HeartbeatExtras,
) -> Heartbeat {
    let Late((fences, Late(table))) = late.fences_and_table;
    Heartbeat { beat, truncation_cursor: heard, access, supports_strips: late.knows_strips, fences, table }
}

/// Authorizes and answers each `StoreRequest`.
pub(super) struct StoreRequests {
    master: Arc<Master>,
    leader: Arc<Leader>,
    reader: StateReader,
    authorizer: Arc<Authorizer>,
    slow: Arc<SlowRequests>,
    last_entry: LastEntry,
}

impl StoreRequests {
    pub(super) fn new(
        master: &Arc<Master>,
        authorizer: Arc<Authorizer>,
        slow: Arc<SlowRequests>,
        last_entry: LastEntry,
    ) -> StoreRequests {
        StoreRequests {
            master: master.clone(),
            leader: master.leader.clone(),
            reader: StateReader::new(master),
            authorizer,
            slow,
            last_entry,
        }
    }

    /// Answers a request that was received at this time, if the caller may send it.
    pub(super) async fn on_store_request(
        &self,
        caller: PeerIdentity,
        request: StoreRequest,
        received: Instant,
    ) -> StoreReply {
        // The wait begins before the authorization, which itself may need the majority.
        let waiting = waiting_store(&request).filter(|_| self.authorizer.seems_to_own(&caller, &request));
        let answer = self.authorize_and_serve(caller, request, received);
        match waiting {
            Some((store, session)) => self.leader.while_store_waits(store, session, received, answer).await,
            None => answer.await,
        }
    }

    async fn authorize_and_serve(
        &self,
        caller: PeerIdentity,
        request: StoreRequest,
        received: Instant,
    ) -> StoreReply {
        let server = match self.authorizer.authorize_server(&caller).await {
            Ok(server) => server,
            Err(Denied::Refused(why)) => return refused(why),
            Err(Denied::NotServing(elsewhere)) => return not_serving(elsewhere),
        };
        let may = server
            .map_or(Ok(()), |server| self.leader.state().storage().authorize_store_request(server, &request));
        match (may, &request) {
            (Ok(()), _) => self.serve_store(request, received, server).await.unwrap_or_else(|reply| reply),
            // `Lapsed` makes the store register again, and that reply names the chunkserver that owns it.
            (
                Err(why),
                StoreRequest::Heartbeat(_)
                | StoreRequest::HeartbeatSince { .. }
                | StoreRequest::HeartbeatAccess { .. },
            ) if why.code == Code::NotInSession => StoreReply::Lapsed,
            (Err(why), _) => refused(why),
        }
    }

    /// Answers a request of a chunkserver. `server` is its number if it has a certificate.
    async fn serve_store(
        &self,
        request: StoreRequest,
        received: Instant,
        server: Option<ServerId>,
    ) -> StoreResult {
        Ok(match request {
            StoreRequest::Register(register) => {
                if register.rack.is_empty() || register.rack.len() > 255 {
                    return Err(refused(Refusal::new(Code::BadArgument, "rack: 1-255 bytes")));
                }
                let is_new = self.leader.state().storage().stores().by_uuid(register.uuid).is_none();
                if is_new {
                    self.leader
                        .decide(|leadership, state, _| leadership.leases.may_add_store(state))
                        .map_err(refused)?;
                }

                // Stores that are added before the first chunk exists cause no event.
                let is_added = is_new && self.leader.state().storage().next_chunk() > ChunkHandle(1);
                let rack = register.rack.clone();
                let command = match server {
                    Some(server) => Command::RegisterBy { server, register },
                    None => Command::Register(register),
                };
                let reply = self.propose(command, None).await;

                if let StoreReply::Registered { store, session, server, .. } = reply {
                    if is_added {
                        let text = format!("the new store {store} of {server} was added in the rack {rack}");
                        self.master.record_in_background(EventNote::new(
                            EventKind::Cluster,
                            "STORE_ADDED",
                            &store.to_string(),
                            &text,
                        ));
                    }
                    self.leader.on_registered(store, session, received).await;
                }
                reply
            }
            StoreRequest::Heartbeat(beat) => {
                let heartbeat =
                    heartbeat(beat, TruncationCursor::default(), None, HeartbeatExtras::default());
                StoreReply::Renewed(self.heartbeat(&heartbeat, received).await?.renewal)
            }
            StoreRequest::HeartbeatSince { beat, heard, late: Late(late) } => {
                let RenewedLease { renewal, truncation_cursor: heard, truncated, jobs, fences, table } =
                    self.heartbeat(&heartbeat(beat, heard, None, late), received).await?;
                let late = Late(RenewalExtras { jobs, fences_and_table: Late((fences, Late(table))) });
                StoreReply::RenewedSince { renewal, heard, truncated, late }
            }
            StoreRequest::HeartbeatAccess { beat, heard, access: version, knows: form, late: Late(late) } => {
                let heartbeat =
                    heartbeat(beat, heard, Some(AccessListVersion { version, format: form }), late);
                let RenewedLease { renewal, truncation_cursor: heard, truncated, jobs, fences, table } =
                    self.heartbeat(&heartbeat, received).await?;
                let state = self.leader.state();
                let is_old = state.access().version() != version;
                let access = is_old.then(|| access_list_for(state.access(), heartbeat.beat.store));
                let late = Late(RenewalExtras { jobs, fences_and_table: Late((fences, Late(table))) });
                StoreReply::RenewedAccess { renewal, heard, truncated, access, late }
            }
            StoreRequest::Exited { uuid, incarnation } => {
                self.on_store_exit(uuid, incarnation, |_| true).await?
            }
            StoreRequest::ExitedFrom { uuid, incarnation, boot_id, dev_ino } => {
                self.on_store_exit(uuid, incarnation, |known| {
                    known.boot_id == boot_id && known.dev_ino == dev_ino
                })
                .await?
            }
            StoreRequest::OutOfService { store, session } => {
                let reply = self.propose(Command::StoreDown { store, session }, None).await;
                self.leader.observations.on_out_of_service(store);
                reply
            }
            StoreRequest::Condition { store, condition } => {
                self.read(|state| require(state.storage().store(store).is_some(), Code::NoSuchStore, store))
                    .await?;
                StoreReply::Faults(self.leader.observations.on_condition(&self.leader, store, &condition))
            }
            StoreRequest::FindStore { uuid } => {
                self.read(|state| state.storage().stores().locate(uuid)).await?
            }
            StoreRequest::Late { store, session, ms } => self.on_slow_disk(store, session, ms).await?,
            StoreRequest::Details { uuid, incarnation, details } => {
                self.on_store_details(uuid, incarnation, details).await?
            }
            StoreRequest::Label { store, label } => self.on_store_label(store, label).await?,
            StoreRequest::CheckLog { store, last_known: heard } => self.check_log(store, heard).await?,
            StoreRequest::Silent { store: reporter, handle, epoch, suspects } => {
                let what = FailureKind::Silent;
                self.on_failure_report(ReplicaReport { reporter, handle, epoch, suspects, failure: what })
                    .await?
            }
            StoreRequest::Slow { store: reporter, handle, epoch, suspect } => {
                let suspects = vec![suspect];
                let what = FailureKind::Slow;
                self.on_failure_report(ReplicaReport { reporter, handle, epoch, suspects, failure: what })
                    .await?
            }
            StoreRequest::Corrupt { store, handle, epoch } => {
                self.replace_corrupt_replica(store, handle, epoch, true).await?
            }
            StoreRequest::Figures { store, session, figures, scrub_and_disk } => {
                if self.read(|state| Ok(state.storage().stores().session_of(store))).await? != Some(session) {
                    return Err(refused(Refusal::new(Code::NotInSession, store)));
                }
                self.leader
                    .decide(|leadership, _, _| leadership.on_copied_bytes(store, figures.copied_bytes));
                let (scrub_per_mille, disk) = scrub_and_disk.0;
                self.master.load_histories.add(store, figures, scrub_per_mille, Instant::now());
                if let Some(times) = disk.0 {
                    self.leader.observations.overload().on_disk_times(self.leader.now(), store, times);
                }
                StoreReply::Done
            }
            StoreRequest::SlowRequests { requests, .. } if requests.iter().any(SlowRequest::is_too_long) => {
                refused(Refusal::new(Code::BadArgument, "a description of a slow request is too long"))
            }
            StoreRequest::SlowRequests { store, requests } => {
                self.read(|_| Ok(())).await?;
                self.slow.on_store_report(store, requests);
                StoreReply::Done
            }
            StoreRequest::Job { store, handle, epoch, report } => {
                if let JobReport::GaveUp(why @ (JobFailure::ReplicasDiffer | JobFailure::BadData)) = report {
                    tracing::error!(%store, %handle, ?why, "a job for a coded chunk has met wrong data, and changes nothing: run `cairn admin audit`");
                }
                if report == JobReport::GaveUp(JobFailure::ReplicasDiffer) {
                    self.leader.observations.on_different_replicas(handle, epoch);
                }
                self.decide(|leadership, state, now| {
                    leadership.on_job_report(now, state, store, handle, epoch, report)
                })
                .await?
            }
            StoreRequest::Uncode { store, handle, epoch } => {
                self.decide(|leadership, state, _| leadership.on_uncode(state, store, handle, epoch)).await?
            }
            StoreRequest::Overwritten { handle, .. } => match self
                .read(|state| state.contents().decide(&request))
                .await?
            {
                Decision::Propose(command) => {
                    let places = |state: &Metadata| Some(state.caches().entries_affected_by_chunk(handle));
                    let dropped = self.master.invalidate_caches(None, places, || command.clone()).await;
                    let InvalidationProof { term, mark, .. } = dropped.map_err(not_serving)?;
                    self.leader.propose_marked(command, Some(term), Some(mark)).await.map_err(not_serving)?;
                    StoreReply::Done
                }
                decision => self.execute(decision, None).await,
            },
            // Stores send this only during a recovery.
            StoreRequest::ReportChunks { .. }
            | StoreRequest::ReportStrips { .. }
            | StoreRequest::ReportAccess { .. } => refused(Code::Unexpected.into()),
            StoreRequest::Confirm { .. }
            | StoreRequest::Takeover { .. }
            | StoreRequest::Join { .. }
            | StoreRequest::Fork { .. }
            | StoreRequest::Forked { .. }
            | StoreRequest::AskPosition { .. }
            | StoreRequest::RecordPosition { .. }
            | StoreRequest::ListCopies { .. }
            | StoreRequest::Seal { .. } => {
                let decision = self.read(|state| state.contents().decide(&request)).await?;
                self.execute(decision, None).await
            }
        })
    }

    /// Replies or proposes according to `decision`. A decision based on the leader's volatile state is valid
    /// only in `term`.
    async fn execute(&self, decision: Decision, term: Option<u64>) -> StoreReply {
        match decision {
            Decision::Answer(reply) => self.with_lease_wait(reply),
            Decision::Propose(command) => self.propose(command, term).await,
            Decision::NeedsLeader => {
                unreachable!("the caller decides such requests by what this leader knows")
            }
        }
    }

    /// Decides a request from the replicated and the leader's volatile state, and executes the decision.
    async fn decide(
        &self,
        decide: impl FnOnce(&mut Leadership, &Metadata, Time) -> Answer<Decision>,
    ) -> StoreResult {
        let term = self.leader.begin_term_if_new();
        self.leader.ensure_linearizable().await.map_err(not_serving)?;
        let decision = self.leader.decide(decide).map_err(refused)?;
        Ok(self.execute(decision, term).await)
    }

    async fn propose(&self, command: Command, term: Option<u64>) -> StoreReply {
        match self.leader.propose(command, term).await {
            Ok(Reply::Store(reply)) => self.with_lease_wait(reply),
            Ok(Reply::Client(_)) => unreachable!("a store's command has a store's answer"),
            Err(e) => not_serving(e),
        }
    }

    /// Adds for how long removed replicas may still serve the chunk, as far as this leader knows.
    fn with_lease_wait(&self, reply: StoreReply) -> StoreReply {
        match reply {
            StoreReply::Config(mut config) => {
                config.wait_ms = self.reader.lease_wait_ms(config.handle);
                StoreReply::Config(config)
            }
            other => other,
        }
    }

    async fn read<T>(&self, read: impl FnOnce(&Metadata) -> Result<T, Refusal>) -> Result<T, StoreReply> {
        self.leader.ensure_linearizable().await.map_err(not_serving)?;
        read(&self.leader.state()).map_err(refused)
    }

    /// Renews a lease. For that, a majority must confirm the leader after the heartbeat has arrived, and the
    /// state must then contain this lease.
    async fn heartbeat(&self, heartbeat: &Heartbeat, received: Instant) -> Result<RenewedLease, StoreReply> {
        let StoreHeartbeat { store, capacity, used, .. } = heartbeat.beat;
        heartbeat.check_build(&self.leader.state()).map_err(refused)?;
        if let Some(command) = heartbeat.removal_confirmation()
            && let StoreReply::Refused { refusal, leader } = self.propose(command, None).await
        {
            return Err(match refusal.code {
                Code::NotInSession => StoreReply::Lapsed,
                _ => StoreReply::Refused { refusal, leader },
            });
        }
        self.leader.ensure_linearizable().await.map_err(not_serving)?;
        let renewed = self.leader.renew_lease(heartbeat, received).ok_or(StoreReply::Lapsed)?;
        self.master.usage.record(store, capacity, used);
        Ok(renewed)
    }

    /// A store reports a slow disk. The reply says whether to take itself out of service. Then the store
    /// stops serving first, and ends its lease itself.
    async fn on_slow_disk(&self, store: StoreId, session: SessionId, ms: u64) -> StoreResult {
        self.leader.ensure_linearizable().await.map_err(not_serving)?;
        let decided = self.leader.decide(|leadership, state, now| {
            leadership.suspicions.on_slow_disk(now, state, store, session, Span::from_ms(ms))
        });
        if !decided.map_err(refused)? {
            return Err(refused(Refusal::new(Code::Busy, "too many stores are stalled or down")));
        }
        tracing::warn!(%store, ms, "the disk of this store is stalled: its chunks continue without it");
        Ok(StoreReply::Done)
    }

    /// Checks that this master has everything that the masters had acknowledged when a store last heard from
    /// them. If not, it was started from an older copy of its directory, or elected by a master that was.
    async fn check_log(&self, store: StoreId, heard: Option<LogEntry>) -> StoreResult {
        self.leader.ensure_linearizable().await.map_err(not_serving)?;
        let lacks = match heard {
            Some(entry) => self.master.log.lacks(entry).await,
            None => Ok(false),
        };
        let lacks = lacks
            .map_err(|error| refused(Refusal::new(Code::Busy, format!("read the Raft log: {error}"))))?;
        if self.leader.state().storage().store(store).is_some() {
            self.leader.observations.on_log_checked(store, lacks);
        }
        if lacks {
            let entry = heard.filter(|entry| *entry != LogEntry::IN_NO_LOG).map(|entry| entry.index);
            tracing::error!(%store, entry, "this master lacks changes that were acknowledged, says a \
                store: a master was started from an old copy of its directory. Stop the masters (docs/backup.md)");
        }
        let last = *self.last_entry.lock();
        Ok(StoreReply::LogChecked { is_entry_missing: lacks, last })
    }

    /// A store reports its host and directory. Nothing is written to the log if that is known already.
    async fn on_store_details(&self, uuid: u128, incarnation: u64, details: StoreDetails) -> StoreResult {
        if details.is_too_long() {
            return Err(refused(Refusal::new(Code::BadArgument, "a store's details are too long")));
        }
        let news = self.read(|state| {
            require(state.has(Feature::StoreDetails), Code::UnknownVersion, UNSUPPORTED)?;
            let found =
                state.storage().stores().by_uuid(uuid).filter(|(_, s)| s.register.incarnation == incarnation);
            let (id, _) = found.ok_or(Code::NoSuchStore)?;
            Ok((state.storage().stores().details(id) != Some(&details)).then_some(id))
        });
        let Some(store) = news.await? else { return Ok(StoreReply::Done) };
        Ok(self.propose(Command::StoreDetails { store, details }, None).await)
    }

    /// A store reports its label. Nothing is written to the log if that is known already.
    async fn on_store_label(&self, store: StoreId, label: String) -> StoreResult {
        let has_changed = self.read(|state| {
            require(label.len() <= NAME_BYTES_MAX, Code::BadArgument, "a label has at most 255 bytes")?;
            require(state.storage().store(store).is_some(), Code::NoSuchStore, store)?;
            let has_changed = state.storage().stores().label(store) != label;
            require(!has_changed || state.has(Feature::Tiers), Code::UnknownVersion, UNSUPPORTED)?;
            Ok(has_changed)
        });
        if !has_changed.await? {
            return Ok(StoreReply::Done);
        }
        Ok(self.propose(Command::StoreLabel { store, label }, None).await)
    }

    /// Ends the lease of a store whose parent process saw it exit, provided that its registration `matches`.
    async fn on_store_exit(
        &self,
        uuid: u128,
        incarnation: u64,
        matches: impl Fn(&Register) -> bool,
    ) -> StoreResult {
        let found = self.read(|state| {
            let found =
                state.storage().stores().by_uuid(uuid).filter(|(_, s)| s.register.incarnation == incarnation);
            let found = found.filter(|(_, s)| matches(&s.register));
            Ok(found.and_then(|(id, s)| s.session().map(|session| (id, session))))
        });
        let Some((store, session)) = found.await? else { return Ok(StoreReply::Done) };
        Ok(self.propose(Command::StoreDown { store, session }, None).await)
    }

    /// A replica is corrupt: its own store reports it, or somebody has compared it with the others. It is
    /// replaced if others are live.
    pub(super) async fn replace_corrupt_replica(
        &self,
        store: StoreId,
        handle: ChunkHandle,
        epoch: Epoch,
        by_itself: bool,
    ) -> StoreResult {
        let term = self.leader.begin_term_if_new();
        self.leader.ensure_linearizable().await.map_err(not_serving)?;
        let report = CorruptionReport { store, handle, epoch, is_self_reported: by_itself };
        if report.is_damage(&self.leader.state()) {
            self.leader.observations.on_corruption(store, handle, self.leader.wall_ns());
        }
        let corrupt = self.leader.observations.corrupt_copies_of(handle);
        let decided = self
            .leader
            .decide(|leadership, state, now| leadership.on_corruption(now, state, report, &corrupt));
        let decision = decided.map_err(refused)?;
        if matches!(decision, Decision::Propose(_)) {
            tracing::warn!(%store, %handle, by_itself, "a replica or strip is corrupt: replacing it");
        }
        match self.execute(decision, term).await {
            // The chunk is being moved away from the store, which keeps its replica until that is done.
            StoreReply::Done => Err(refused(Refusal::new(Code::Busy, handle))),
            reply => Ok(reply),
        }
    }

    /// A primary reports that replicas do not answer, or are slow.
    async fn on_failure_report(&self, report: ReplicaReport) -> StoreResult {
        let term = self.leader.begin_term_if_new();
        self.leader.ensure_linearizable().await.map_err(not_serving)?;
        let Judgement { new_suspects: suspect, decision } =
            self.leader.decide(|leadership, state, now| leadership.judge(now, state, &report));
        tracing::debug!(?report, ?suspect, ?decision, "a failure report");
        for store in suspect {
            let ReplicaReport { reporter, suspects, failure: what, .. } = &report;
            tracing::warn!(%store, %reporter, ?suspects, ?what, "a store is suspected to be faulty: check its disk and network");
            self.leader.propose_suspected(store, true).await;
        }
        Ok(self.execute(decision.map_err(refused)?, term).await)
    }
}
