//! Disaster recovery: builds a new master's directory from a backup or from the directory of a master whose
//! Raft group is lost. First it stands in for the masters while all stores report their chunks. No store gets
//! a lease until the recovery has ended.

mod certificate;

use crate::config::Config;
use crate::raft::{LogId, image, log};
use anyhow::{Context, bail, ensure};
use certificate::Certificate;
pub use certificate::CertificateSource;
use common::limits::RECOVERY_TERMS;
use common::wire::Late;
use common::wire::access::{
    AccessList, AccessReply, AccessRequest, Applicant, CLIENTS_MAX, Role, StoreRight,
};
use common::wire::chunk_master::{Register, ReplicaRemoval, ReportedChunk, StoreReply, StoreRequest};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::wire::frame::Kind;
use common::wire::strips::{RememberedCluster, ReportedStrip};
use common::{
    ChunkHandle, ClusterId, Code, PeerIdentity, Principal, PublicKey, Refusal, Secret, ServerId, StoreId,
};
use common_net::{Authority, Credential, Credentials, Frame, Handler, Reply, ReplyFuture, Token, hash_of};
use master_core::recovery::{RecoveryReport, StoreSurvey};
use master_core::{Metadata, RULES};
use openraft::entry::EntryPayload;
use openraft::impls::leader_id_std::LeaderId;
use openraft::vote::RaftLeaderId;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

/// Upper bound for the chunkservers that were admitted since the recovered state.
const NEWER_SERVERS_MAX: u32 = 1 << 16;
/// How often the recovery checks which stores have not reported yet.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What is left of a lost group: the contents of a master's directory, or of a backup.
struct OldGroupState {
    state: Metadata,
    last_log_id: LogId,
    term: u64,
}

/// What a recovery waits for.
pub enum RecoveryProgress<'a> {
    /// The chunk reports of these stores.
    AwaitingStores(&'a [StoreId]),
    /// All chunkservers, which have to join with this token.
    AwaitingJoins(&'a Token),
    /// This store was refused, so its replicas are ignored.
    StoreRefused(StoreId, &'a Refusal),
}

/// The data loss that an administrator has agreed to.
#[derive(Clone, Debug, Default)]
pub struct AcceptedLoss {
    /// Stores that will never return.
    pub stores: Vec<StoreId>,
    /// Files continue with outdated copies of chunks if nothing else is left. Otherwise they cannot be read.
    pub recent_changes: bool,
}

/// Creates the directory of a new master from `from`, which is the directory of another master or a backup.
/// `on_progress` reports what the recovery is waiting for.
///
/// # Errors
/// A directory cannot be used, or a store that is accepted as lost is in service.
pub fn recover(
    config: &Config,
    from: &Path,
    source: &CertificateSource,
    accepted: &AcceptedLoss,
    mut on_progress: impl FnMut(RecoveryProgress),
) -> anyhow::Result<RecoveryReport> {
    std::fs::create_dir_all(&config.dir).with_context(|| format!("make {}", config.dir.display()))?;
    ensure!(!super::belongs_to_master(config)?, "{} has a master already: start it", config.dir.display());
    // Existing files may belong to anybody: a chunkserver's directory has a `log`, too.
    let is_empty = std::fs::read_dir(&config.dir)?.next().is_none();
    let dir = config.dir.display();
    ensure!(is_empty, "{dir} is not empty: a recovered master begins in a directory of its own");

    // The lock is held until the new directory is complete.
    let (mut old, _lock) = if from.is_file() {
        (read_backup(config, from)?, None)
    } else {
        let lock = lock_old_directory(config, from)?;
        (read_old_directory(from)?, Some(lock))
    };

    let certificate = Certificate::new(config, &mut old.state, source)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let credential = certificate.as_ref().map(|own| Credential::of(&own.file).map_err(anyhow::Error::msg));
    let credentials = Credentials::from(credential.transpose()?.flatten());

    let joining = certificate.as_ref().and_then(|own| own.rejoin_authority.as_ref()).map(|authority| {
        let token = Token::new(config.listen.clone(), config.cluster_id(), authority.public());
        on_progress(RecoveryProgress::AwaitingJoins(&token));
        let authority = Authority::from_secret(&authority.secret()).expect("it is valid");
        CertificateIssuer {
            authority,
            cluster: config.cluster_id(),
            token_hash: token.hash(),
            joined_keys: Mutex::default(),
        }
    });

    let lost = &accepted.stores;
    let survey = survey_stores(config, &old.state, credentials, joining, lost, &mut on_progress);
    let mut survey = runtime.block_on(survey)?;
    if accepted.recent_changes {
        survey.accept_outdated();
    }

    let wall =
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).context("the clock is before 1970")?;
    let (lost, unknown): (Vec<StoreId>, _) =
        lost.iter().partition(|id| old.state.storage().store(**id).is_some());
    survey.add_newer_stores(unknown, old.state.storage());
    let recovered = old.state.recover(survey, &lost, wall.as_nanos() as i64);
    let recovered = recovered.map_err(|refusal| anyhow::anyhow!("{refusal}"))?;
    old.state.record_restore(&from.display().to_string(), wall.as_nanos() as i64);

    if let Some(certificate) = &certificate {
        certificate.save(config, &mut old.state)?;
    }
    let term = old.term + RECOVERY_TERMS;
    runtime.block_on(super::seed::write_snapshot(config, &old.state, old.last_log_id, term))?;
    // The identity is written last: a master starts only from a directory that has one.
    crate::directory::claim(config)?;
    Ok(recovered)
}

const USED_ID_MESSAGE: &str =
    "the `id` in the configuration was in use; choose one that no master of this cluster had";

/// Locks the directory of a master of this cluster that is not running.
fn lock_old_directory(config: &Config, from: &Path) -> anyhow::Result<File> {
    ensure!(from.exists(), "{}: no such file or directory", from.display());
    let old = super::identity_in(from)?.with_context(|| format!("{} holds no master", from.display()))?;
    let same_cluster = old.starts_with(&format!("cluster {}\n", config.cluster));
    ensure!(same_cluster, "{} belongs to another cluster: {}", from.display(), old.replace('\n', " "));
    ensure!(old != super::identity(config), "{USED_ID_MESSAGE}");
    let lock = File::open(from.join("LOCK")).with_context(|| format!("open {}/LOCK", from.display()))?;
    ensure!(lock.try_lock().is_ok(), "the master of {} is running: stop it first", from.display());
    Ok(lock)
}

/// The state in a backup.
fn read_backup(config: &Config, from: &Path) -> anyhow::Result<OldGroupState> {
    let (made, state) = crate::directory::backup::read(from)?;
    let cluster = made.cluster;
    ensure!(cluster == config.cluster_id(), "{} is of another cluster: {cluster}", from.display());
    let is_new = made.masters.iter().all(|(id, _)| *id != config.id);
    ensure!(is_new, "{USED_ID_MESSAGE}");
    let leader = LeaderId::new(made.term, config.id).to_committed();
    Ok(OldGroupState { state, last_log_id: LogId::new(leader, made.log_index), term: made.term })
}

/// The state after the last entry of the log. Nobody knows whether that entry was acknowledged, so it has to
/// be included.
fn read_old_directory(from: &Path) -> anyhow::Result<OldGroupState> {
    let image = image::read(&from.join("snapshot")).context("read the last image")?;
    let (vote, entries) = log::read(&from.join("log")).context("read the Raft log")?;
    let (mut last, mut state) = match image {
        Some((meta, state)) => (meta.last_log_id, state),
        None => (None, Metadata::new()),
    };

    for entry in entries {
        let next = last.map_or(0, |id| id.index + 1);
        if entry.log_id.index < next {
            continue;
        }
        ensure!(entry.log_id.index == next, "entry {next} is neither in the Raft log nor in the image");
        last = Some(entry.log_id);
        if let EntryPayload::Normal(logged) = entry.payload {
            if let master_core::Command::Rules { number } = logged.0.command {
                ensure!(number <= RULES, "the masters followed rules {number}, this build knows {RULES}");
            }
            state.apply(&logged.0);
        }
    }

    let last = last.context("the master had heard of nothing")?;
    let term = vote.map_or(0, |vote| vote.leader_id.term).max(last.leader_id.term);
    Ok(OldGroupState { state, last_log_id: last, term })
}

/// Answers at the address of the master until all stores that are not lost have listed their chunks.
async fn survey_stores(
    config: &Config,
    state: &Metadata,
    credentials: Credentials,
    joining: Option<CertificateIssuer>,
    lost: &[StoreId],
    on_progress: &mut impl FnMut(RecoveryProgress),
) -> anyhow::Result<StoreSurvey> {
    let listener = tokio::net::TcpListener::bind(&config.listen).await;
    let listener = listener.with_context(|| format!("bind {}; is the port in use?", config.listen))?;

    let is_awaited = |id: &StoreId| !lost.contains(id) && !state.storage().is_declared_lost(*id);
    let known: BTreeSet<StoreId> =
        state.storage().all_stores().map(|(id, _)| id).filter(is_awaited).collect();

    let state = state.clone();
    let lost = lost.to_vec();
    let listings = Mutex::default();
    let server = Arc::new(SurveyServer { state, lost_stores: lost, joining, listings });
    let serving = common_net::task::spawn(common_net::serve_as(
        listener,
        config.cluster_id(),
        credentials,
        server.clone(),
    ));

    let mut before = None;
    let mut refused = BTreeMap::new();
    loop {
        let missing: Vec<StoreId> = {
            let listings = server.listings.lock().expect("never poisoned");
            for (store, refusal) in listings.refused.iter().filter(|(store, _)| is_awaited(store)) {
                if refused.insert(*store, refusal.clone()).is_none() {
                    on_progress(RecoveryProgress::StoreRefused(*store, refusal));
                }
            }

            let has_reported = |id: &StoreId| listings.cursors.get(id) == Some(&None);
            let mut missing: Vec<StoreId> = known.iter().copied().filter(|id| !has_reported(id)).collect();
            if missing.is_empty() {
                // Some stores may be newer than the recovered state.
                missing.extend(
                    listings
                        .survey
                        .referenced_stores()
                        .into_iter()
                        .filter(|id| is_awaited(id) && !has_reported(id)),
                );
            }
            missing
        };
        if missing.is_empty() {
            break;
        }

        if before.as_ref() != Some(&missing) {
            on_progress(RecoveryProgress::AwaitingStores(&missing));
            before = Some(missing);
        }
        tokio::select! {
            _ = tokio::time::sleep(POLL_INTERVAL) => {}
            _ = tokio::signal::ctrl_c() => bail!("stopped; nothing was changed"),
        }
    }

    serving.abort();
    let listings = std::mem::take(&mut *server.listings.lock().expect("never poisoned"));
    Ok(listings.survey)
}

/// The stores' chunk reports so far. `after` has the last chunk received from each store, or `None` once its
/// report is complete.
#[derive(Default)]
struct StoreListings {
    survey: StoreSurvey,
    cursors: BTreeMap<StoreId, Option<ChunkHandle>>,
    /// The stores that have registered, and the chunkserver of each if it has a certificate.
    stores_by_uuid: BTreeMap<u128, (StoreId, Option<ServerId>)>,
    /// The stores whose copies do not count, and why.
    refused: BTreeMap<StoreId, Refusal>,
    /// The access lists that have been received in part, by the reporting store's UUID and its chunkserver.
    access_lists: BTreeMap<(u128, Option<ServerId>), AccessList>,
}

/// A chunkserver's id and the key in its certificate.
type CertifiedServer = (ServerId, PublicKey);

/// One page of a store's report.
#[derive(Default)]
struct ListingPage {
    chunks: Vec<ReportedChunk>,
    strips: Vec<ReportedStrip>,
    /// The removals of these strips.
    removals: Vec<ReplicaRemoval>,
    cluster: RememberedCluster,
}

/// Stands in for the masters to collect the stores' reports.
struct SurveyServer {
    state: Metadata,
    lost_stores: Vec<StoreId>,
    joining: Option<CertificateIssuer>,
    listings: Mutex<StoreListings>,
}

/// Gives chunkservers new certificates, because none of the masters' private keys is left.
struct CertificateIssuer {
    authority: Authority,
    cluster: ClusterId,
    /// SHA-256 of the token's secret.
    token_hash: [u8; 32],
    /// The public keys of the chunkservers that have joined, in order of arrival.
    joined_keys: Mutex<Vec<PublicKey>>,
}

impl CertificateIssuer {
    /// `next` is the first number that no chunkserver had in the recovered state.
    fn admit(&self, next: ServerId, secret: &Secret, applicant: &Applicant) -> MasterReply {
        if hash_of(secret) != self.token_hash {
            return MasterReply::refused(Code::NoRight, "the join token is of another recovery");
        }
        let Role::Server { .. } = applicant.role else {
            let why = "until the recovery has ended, only chunkservers can join";
            return MasterReply::refused(Code::NoRight, why);
        };
        let mut keys = self.joined_keys.lock().expect("never poisoned");
        let known = keys.iter().position(|key| *key == applicant.key);
        let index = known.unwrap_or_else(|| {
            keys.push(applicant.key);
            keys.len() - 1
        });
        let who = Principal::Server(ServerId(next.0 + NEWER_SERVERS_MAX + index as u32));
        let der = self.authority.sign(self.cluster, who, &applicant.key);
        MasterReply::Access(AccessReply::Certificate { who, der, authorities: vec![self.authority.public()] })
    }
}

impl SurveyServer {
    /// Whether a caller is a chunkserver. One that joined after the last change in the recovered state is
    /// accepted, and one that was removed before is not.
    fn is_chunkserver(&self, caller: &PeerIdentity) -> bool {
        match caller {
            PeerIdentity::Open => !self.state.access().has_authority(),
            PeerIdentity::Member { who: Principal::Server(_), .. } => {
                !self.state.callers().is_removed(caller)
            }
            PeerIdentity::Member { .. } | PeerIdentity::Stranger => false,
        }
    }

    fn on_register(&self, register: Register, by: Option<CertifiedServer>) -> StoreReply {
        let id = match self.state.storage().stores().may_report_chunks(&register, &self.lost_stores) {
            Ok(Some(id)) => id,
            Ok(None) => return StoreReply::RequestChunks { after: None },
            Err(refusal) => {
                if let Some((id, _)) = self.state.storage().stores().by_uuid(register.uuid) {
                    self.listings.lock().expect("never poisoned").refused.insert(id, refusal.clone());
                }
                return StoreReply::Refused { refusal, leader: None };
            }
        };
        let mut listings = self.listings.lock().expect("never poisoned");
        listings.stores_by_uuid.insert(register.uuid, (id, by.map(|(server, _)| server)));
        listings.survey.add_store(id, register, by);
        StoreReply::RequestChunks { after: *listings.cursors.entry(id).or_insert(Some(ChunkHandle::HOLE)) }
    }

    /// Handles one page of a store's report. Chunks come first, then strips.
    fn on_listing(
        &self,
        uuid: u128,
        ListingPage { chunks, strips, removals, cluster }: ListingPage,
        last: bool,
        by: Option<ServerId>,
    ) -> StoreReply {
        let mut listings = self.listings.lock().expect("never poisoned");
        let known = listings.stores_by_uuid.get(&uuid).filter(|(_, server)| *server == by);
        let Some((id, _)) = known.copied() else { return unavailable() };
        if chunks.iter().any(|held| held.config.invalid().is_some())
            || !strips.iter().all(ReportedStrip::is_sound)
        {
            return StoreReply::Refused { refusal: Code::BadArgument.into(), leader: None };
        }

        let after = strips
            .last()
            .map(|held| held.strip)
            .or(chunks.last().map(|held| held.config.handle))
            .filter(|_| !last);

        listings.survey.add_remembered_cluster(cluster, self.state.storage());
        strips.into_iter().for_each(|held| listings.survey.add_strip(id, held));
        removals.into_iter().for_each(|removal| listings.survey.add_strip_removal(id, removal));
        for held in chunks {
            listings.survey.add_copy(id, held);
        }
        listings.cursors.insert(id, after);
        StoreReply::RequestChunks { after }
    }
}

impl StoreListings {
    /// Adds one page of the access list that the store's chunkserver last received.
    fn add_access(&mut self, uuid: u128, server: Option<ServerId>, part: AccessList, last: bool) {
        let from = (uuid, server);
        let mut list =
            self.access_lists.remove(&from).filter(|list| list.version == part.version).unwrap_or_default();
        list.version = part.version;
        list.clients.extend(part.clients);
        list.removed.extend(part.removed);
        if last {
            self.survey.add_access(server, list);
        } else if list.clients.len() <= CLIENTS_MAX {
            self.access_lists.insert(from, list);
        }
    }
}

fn unavailable() -> StoreReply {
    StoreReply::Refused { refusal: Code::Unavailable.into(), leader: None }
}

impl Handler for SurveyServer {
    type State = PeerIdentity;

    fn connected(&self, identity: &PeerIdentity) -> PeerIdentity {
        *identity
    }

    fn handle(&self, caller: &mut PeerIdentity, frame: Frame) -> ReplyFuture {
        let by = match *caller {
            PeerIdentity::Member { who: Principal::Server(server), key } => Some((server, key)),
            _ => None,
        };
        let server = by.map(|(server, _)| server);

        let reply = match frame.header.kind {
            Kind::StoreRequest if !self.is_chunkserver(caller) => Code::NoRight.into(),
            Kind::StoreRequest => match common::wire::decode(&frame.body) {
                Ok(StoreRequest::Register(register)) => Reply::new(self.on_register(register, by), vec![]),
                Ok(StoreRequest::AskPosition { uuid }) => {
                    Reply::new(StoreReply::Position(self.state.storage().log_position_of(uuid)), vec![])
                }
                Ok(StoreRequest::ReportChunks { uuid, chunks, last }) => Reply::new(
                    self.on_listing(uuid, ListingPage { chunks, ..ListingPage::default() }, last, server),
                    vec![],
                ),
                Ok(StoreRequest::ReportStrips { uuid, strips, cluster, last, removals: Late(removals) }) => {
                    let listing = ListingPage { chunks: vec![], strips, removals, cluster };
                    Reply::new(self.on_listing(uuid, listing, last, server), vec![])
                }
                Ok(StoreRequest::ReportAccess { uuid, version, clients, removed, last }) => {
                    let clients = clients.into_iter().map(|id| (id, StoreRight::Read)).collect();
                    let part = AccessList { version, clients, removed, ..AccessList::default() };
                    self.listings.lock().expect("never poisoned").add_access(uuid, server, part, last);
                    Reply::new(StoreReply::Done, vec![])
                }
                // A chunkserver must not wait for this answer, since the recovery waits for its stores.
                Ok(StoreRequest::FindStore { .. }) => {
                    Reply::new(StoreReply::Refused { refusal: Code::Unexpected.into(), leader: None }, vec![])
                }
                // This makes the store register.
                Ok(
                    StoreRequest::Heartbeat(_)
                    | StoreRequest::HeartbeatSince { .. }
                    | StoreRequest::HeartbeatAccess { .. },
                ) => Reply::new(StoreReply::Lapsed, vec![]),
                Ok(_) => Reply::new(unavailable(), vec![]),
                Err(code) => code.into(),
            },
            Kind::MasterRequest => {
                let reply = match (common::wire::decode(&frame.body), &self.joining) {
                    (Ok(MasterRequest::Access(AccessRequest::Join { secret, applicant })), Some(joining)) => {
                        joining.admit(self.state.storage().stores().next_server(), &secret, &applicant)
                    }
                    _ => MasterReply::refused(Code::Unavailable, ""),
                };
                Reply::new(reply, vec![])
            }
            _ => Code::Unexpected.into(),
        };
        Box::pin(std::future::ready(reply))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::disk_space::DiskSpace;
    use crate::raft::log::LogStore;
    use crate::raft::{Logged, Membership, RaftEntry, SnapshotMeta, TypeConfig};
    use common::wire::client_master::{Mutation, Owner};
    use common::{ClientId, RequestId};
    use master_core::{Command, LogCommand};
    use openraft::storage::{IOFlushed, RaftLogStorage};
    use openraft::type_config::TypeConfigExt;
    use std::os::unix::fs::FileExt;

    /// Creates a directory, or sets a long attribute of one, so that the log has several segments.
    fn entry(index: u64) -> LogCommand {
        let path = format!("/d{index}").into_bytes();
        let name = b"user.a".to_vec();
        let mutation = match index % 2 {
            0 => Mutation::Mkdir { path, parents: false, mode: 0o755, owner: Owner::default() },
            _ => {
                let path = format!("/d{}", index - 1).into_bytes();
                Mutation::SetXattr { path, name, value: Some(vec![7; 32 * 1024]), there: None }
            }
        };
        let request = RequestId { client: ClientId(1), seq: index + 1 };
        let command = match index {
            // With the latest version, the Raft snapshot has pages.
            1 => Command::Rules { number: RULES },
            _ => Command::Mutate { request, lowest: index + 1, mutation },
        };
        LogCommand { log_time_ns: index, wall_ns: 1, salt: 1, command }
    }

    fn log_id(index: u64) -> LogId {
        LogId::new(LeaderId::new(1, 1).to_committed(), index)
    }

    async fn append(log: &mut LogStore, entries: std::ops::Range<u64>) {
        for first in entries.clone().step_by(50) {
            let (sender, flushed) = TypeConfig::oneshot();
            let some = (first..entries.end.min(first + 50)).map(|index| RaftEntry {
                log_id: log_id(index),
                payload: EntryPayload::Normal(Logged(Arc::new(entry(index)))),
            });
            log.append(some, IOFlushed::signal(sender)).await.expect("there is space");
            flushed.await.expect("it is told").expect("it is written");
            log.save_committed(Some(log_id(first))).await.expect("it is noted");
        }
    }

    /// The state after this many entries.
    fn after(entries: u64) -> Metadata {
        let mut state = Metadata::new();
        (0..entries).for_each(|index| drop(state.apply(&entry(index))));
        state
    }

    #[tokio::test]
    async fn recovery_works_from_everything_that_a_master_can_start_from() {
        const ENTRIES: u64 = 3000;
        let home = tempfile::TempDir::new().expect("a directory");
        let dir = home.path();
        let images = home.path().join("snapshot");
        let is_after = |entries: u64, what: &str| {
            let old = read_old_directory(dir).unwrap_or_else(|error| panic!("{what}: {error:#}"));
            assert_eq!(old.last_log_id.index, entries - 1, "{what}");
            assert_eq!(
                old.state.journal().checkpoint_digest(),
                after(entries).journal().checkpoint_digest(),
                "{what}"
            );
            let last = format!("/d{}", (entries - 1) / 2 * 2);
            assert!(old.state.lookup().stat(last.as_bytes()).is_ok(), "{what}");
        };
        let disk_space = DiskSpace::open(&images).expect("there is space");
        let mut log = LogStore::open(&dir.join("log"), 1, disk_space.clone()).expect("an empty log opens");
        append(&mut log, 0..ENTRIES).await;
        is_after(ENTRIES, "many segments, no image");

        std::fs::write(images.join("snapshot.tmp"), "half an im").expect("there is space");
        std::fs::write(images.join("incoming-0"), "half an im").expect("there is space");
        is_after(ENTRIES, "killed while it wrote its first image");

        let (made, _) = image::Images::open(disk_space.clone()).expect("there is none");
        let meta = SnapshotMeta { last_log_id: Some(log_id(1999)), last_membership: Membership::default() };
        let mut state = after(1900);
        made.write(&SnapshotMeta { last_log_id: Some(log_id(1899)), ..meta.clone() }, &state)
            .expect("there is space");
        (1900..2000).for_each(|index| drop(state.apply(&entry(index))));
        made.write(&meta, &state).expect("there is space");
        assert!(images.join("pages-1").exists());
        is_after(ENTRIES, "an image, and the whole log");
        log.purge(log_id(1500)).await.expect("it is written");
        is_after(ENTRIES, "an image, and the log since before it");
        log.purge(log_id(1999)).await.expect("it is written");
        is_after(ENTRIES, "an image, and the log since then");

        append(&mut log, ENTRIES..ENTRIES + 1).await;
        drop(log);
        let last =
            std::fs::read_dir(dir.join("log")).expect("it is there").flatten().map(|entry| entry.path());
        let last = last.filter(|path| path.extension().is_some_and(|e| e == "log")).max().expect("a segment");
        let bytes = std::fs::read(&last).expect("it is there");
        let torn =
            bytes.chunks(4096).rposition(|block| block.starts_with(b"CRL2")).expect("a group") * 4096 + 40;
        let file = File::options().write(true).open(&last).expect("it is there");
        file.write_all_at(&[!bytes[torn]], torn as u64).expect("it is written");
        is_after(ENTRIES, "an incomplete last batch");
    }
}
