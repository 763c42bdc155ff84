//! The control task of one store: registers it with the masters, and passes on its requests and their
//! responses. `heartbeat.rs` renews its lease (session).

use crate::control::condition::ConditionReports;
use crate::control::heartbeat::{Lease, STALL_POLL, probe};
use crate::control::master_state_file::{MasterStateFile, report_refusal};
use crate::control::position::PositionReports;
use crate::control::{
    HEARTBEAT_TIMEOUT, REJOIN_HINT, REQUEST_TIMEOUT, Server, ask, boot_id, callers_file, details, load,
    moved_disk,
};
use crate::directory::credential::OwnCredential;
use crate::directory::record_owner;
use crate::now;
use crate::shard::{FromShard, LeaseEvent, ShardHandle, ToShard, direct_read};
use anyhow::Context;
use chunkserver_core::io::Input;
use chunkserver_core::registration::{NextStep, Registration, RetryReason};
use common::wire::chunk_master::condition::OutageCause;
use common::wire::chunk_master::{Register, StoreReply, StoreRequest};
use common::wire::strips::RememberedCluster;
use common::{ChunkHandle, Code, Refusal, SessionId, Span, StoreId};
use common_net::{Masters, Unanswered};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, mpsc, oneshot, watch};

/// Interval at which a chunkserver repeats to the masters that a store has failed.
const FAILURE_REPORT_INTERVAL: Duration = Duration::from_secs(20);
/// Logged while the masters refuse a chunkserver without a certificate. Their refusal names the remedy for
/// clients.
const NO_CERTIFICATE_HINT: &str = "the masters refuse this chunkserver, because it has no certificate. `cairn admin token` \
                              makes a token: stop the chunkserver, give the command `cairn chunkserver --config FILE \
                              --init --join TOKEN`, and start the chunkserver again";
/// Pause before masters that are older than the store are asked again.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);
/// Pause before masters that are being recovered are asked for a lease again.
const MASTER_RECOVERY_PAUSE: Duration = Duration::from_millis(500);

/// What `relay_shard_messages` and `keep_session` share.
#[derive(Default)]
struct SharedState {
    /// The store's id and its last lease.
    last_lease: Mutex<(StoreId, SessionId)>,
    disk_error: Mutex<Option<String>>,
    heartbeat_now: Notify,
    /// Whether a damaged copy was reported since the store last fetched its faults from the leader.
    has_new_damage: Arc<AtomicBool>,
}

/// Registers a store, renews its lease and passes on its requests, until the server stops or the store fails.
pub async fn store(
    server: &Server,
    mut shard: ShardHandle,
    mut stopped: watch::Receiver<bool>,
) -> anyhow::Result<()> {
    let dir = server.dir_of(&shard);
    let mut newest = tokio::select! {
        newest = MasterStateFile::open(dir, shard.files.clone(), &server.config.masters) => newest,
        // The shard ends when its handle is dropped.
        _ = stopped.wait_for(|stop| *stop) => return Ok(()),
    };

    let (to_renew, events) = mpsc::unbounded_channel();
    let shared = SharedState::default();
    let share = shard.share.clone();
    let trust = relay_trust_changes(&server.credential, shard.sender.clone());
    let to = shard.sender.clone();
    let fail = move |why| drop(to.send(ToShard::Node(Input::FileLost(why))));
    let files = shard.files.clone().watch(dir, fail);
    let mut positions = PositionReports::new(&shard, dir);
    let condition = ConditionReports::new(server, &shard, &shared.last_lease);
    let session = async {
        let from = std::mem::replace(&mut shard.receiver, mpsc::unbounded_channel().1);
        let answering = relay_shard_messages(&server.masters, shard.sender.clone(), from, to_renew, &shared);
        let keeping = keep_session(server, &mut shard, &mut newest, &mut positions, events, &shared);
        tokio::select! {
            done = keeping => done,
            _ = answering => match shared.disk_error.lock().clone() {
                Some(why) => Err(anyhow::anyhow!("the disk has failed: {why}")),
                None => Err(anyhow::anyhow!("the store's thread has ended; see the log")),
            },
            never = share.watch(dir) => match never {},
            never = files => match never {},
            never = trust => match never {},
            never = condition.keep_reporting(&shared.has_new_damage) => match never {},
            never = condition.keep_saving() => match never {},
        }
    };
    let outcome = tokio::select! {
        done = session => done,
        _ = stopped.wait_for(|stop| *stop) => Ok(()),
    };
    if outcome.is_ok() {
        positions.close(&server.masters).await;
    }
    // The send fails only if the shard has already ended.
    let _ = shard.sender.send(ToShard::Stop);
    let has_disk_failed = shared.disk_error.lock().is_some();
    // A write to a disk that has failed may take for ever.
    if outcome.is_ok() {
        tokio::join!(condition.close(OutageCause::Stopped), newest.close());
    } else if has_disk_failed {
        condition.close(OutageCause::DiskFailed).await;
    }
    outcome
}

/// Keeps reporting a store's failure, since a new leader would otherwise know only that the store is down.
pub async fn repeat_failure(server: &Server, store: usize) -> ! {
    loop {
        if let Some((store, session)) = server.monitor.last_lease(store) {
            let _ =
                ask(&server.masters, &StoreRequest::OutOfService { store, session }, REQUEST_TIMEOUT).await;
        }
        tokio::time::sleep(FAILURE_REPORT_INTERVAL).await;
    }
}

/// Tells the shard when the server no longer trusts an authority.
async fn relay_trust_changes(own: &OwnCredential, to: mpsc::UnboundedSender<ToShard>) -> ! {
    let mut ended = own.trust_ended();
    while ended.changed().await.is_ok() {
        let _ = to.send(ToShard::TrustEnded);
    }
    std::future::pending().await
}

/// Passes on the shard's requests to the masters, and the responses to the shard.
async fn relay_shard_messages(
    masters: &Arc<Masters>,
    to: mpsc::UnboundedSender<ToShard>,
    mut from: mpsc::UnboundedReceiver<FromShard>,
    events: mpsc::UnboundedSender<LeaseEvent>,
    SharedState { last_lease: current, disk_error: failed, heartbeat_now, has_new_damage }: &SharedState,
) {
    while let Some(message) = from.recv().await {
        match message {
            FromShard::Query(query) => {
                let masters = masters.clone();
                let to = to.clone();
                let (store, session) = *current.lock();
                let has_new_damage = has_new_damage.clone();
                common_net::task::spawn(async move {
                    let request = query.request(store, session);
                    let began = Instant::now();
                    let answer = match ask(&masters, &request, REQUEST_TIMEOUT).await {
                        Ok(reply) => query.answer(reply, Span(began.elapsed().as_nanos() as u64)),
                        Err(Unanswered::Refused(refusal)) if refusal.code == Code::BadBody => {
                            query.unsupported()
                        }
                        Err(_) => query.unanswered(),
                    };
                    if matches!(request, StoreRequest::Corrupt { .. }) {
                        has_new_damage.store(true, Ordering::Relaxed);
                    }
                    let _ = to.send(ToShard::Node(answer));
                });
            }
            FromShard::StoreTableStale => heartbeat_now.notify_one(),
            FromShard::Lease(of_lease) => {
                let _ = events.send(of_lease);
            }
            FromShard::DiskFailed(why) => {
                tracing::error!(%why, "the disk has failed: the store is out of service; see dmesg. If the disk is broken, replace it (docs/replace.md)");
                *failed.lock() = Some(why);
                heartbeat_now.notify_one();
            }
        }
    }
}

/// Registers the store and sends heartbeats. Registers it again when its lease has ended.
async fn keep_session(
    server: &Server,
    shard: &mut ShardHandle,
    newest: &mut MasterStateFile,
    positions: &mut PositionReports,
    mut events: mpsc::UnboundedReceiver<LeaseEvent>,
    SharedState { last_lease: current, disk_error: failed, heartbeat_now, .. }: &SharedState,
) -> anyhow::Result<()> {
    let boot_id = boot_id();
    let config = &server.config;
    let masters = &server.lease_conn;
    let mut local = tokio::task::JoinSet::new();
    let mut registration = Registration::default();
    server.monitor.on_opened(shard.store_index, shard.last_scrub);
    loop {
        // A store that took itself out of service registers again only when its disk works.
        let stats = loop {
            match probe(shard).await {
                Some(report) if !report.health.is_disk_late() => break report.stats,
                _ => tokio::time::sleep(STALL_POLL).await,
            }
        };
        let register = Register {
            store: (shard.meta.store != 0).then_some(StoreId(shard.meta.store)),
            uuid: u128::from_str_radix(&shard.meta.uuid, 16)?,
            server_uuid: server.uuid,
            incarnation: shard.meta.incarnation,
            boot_id,
            dev_ino: shard.dev_ino,
            rack: config.rack.clone(),
            addr: shard.addr,
            capacity: shard.share.capacity(&stats),
            used: stats.used_bytes,
        };
        let answer = positions.compare_and_register(server, stats.log_position, register).await?;
        registration.has_certificate = server.credential.copy().is_some();
        registration.generation = shard.meta.generation;
        let (store, session, next_chunk) = match registration.on_answer(now(), answer) {
            NextStep::BeginLease(store, session, next_chunk) => (store, session, next_chunk),
            NextStep::ReportChunks(after) => {
                report_chunks(server, shard, after).await?;
                tokio::time::sleep(MASTER_RECOVERY_PAUSE).await;
                continue;
            }
            NextStep::Retry(reason, pause) => {
                log_retry_reason(&reason, server, shard, registration.has_certificate);
                match reason {
                    RetryReason::PlainConnection(_) => masters.reconnect(),
                    RetryReason::OldMasters(_) => report_refusal(masters, StoreId(shard.meta.store)).await,
                    _ => {}
                }
                tokio::time::sleep(Duration::from_nanos(pause.0)).await;
                continue;
            }
            NextStep::AdoptMovedDisk(refusal) => {
                if moved_disk::take_over(server, shard).await? {
                    continue;
                }
                anyhow::bail!("the masters refuse this store: {refusal}");
            }
            NextStep::GiveUp(refusal) if refusal.code == Code::CredentialRemoved => {
                anyhow::bail!("this chunkserver was removed from the cluster. {REJOIN_HINT}")
            }
            NextStep::GiveUp(refusal) => anyhow::bail!("the masters refuse this store: {refusal}"),
        };
        let generation = session.generation();
        if !newest.accept_lease(masters, store, session, next_chunk).await {
            // End the lease that these masters have just given, so that they do not rely on the store.
            let _ = ask(masters, &StoreRequest::OutOfService { store, session }, HEARTBEAT_TIMEOUT).await;
            tokio::time::sleep(REFUSED_PAUSE).await;
            continue;
        }
        server.is_confirmed.send_replace(true);
        if local.is_empty() {
            let uuid = server.uuid;
            let credential = server.credential.copy();
            server.dir_of(shard).run(move |path| record_owner(path, uuid, credential.as_ref())).await;
        }
        if shard.meta.store != store.0 || shard.meta.cluster.is_empty() || shard.meta.generation != generation
        {
            shard.meta.generation = generation;
            shard.meta.store = store.0;
            shard.meta.cluster = masters.cluster().to_string();
            server.dir_of(shard).run(shard.meta_writer(shard.meta.clone())).await?;
        }
        tracing::info!(%store, %session, addr = %shard.addr, "in session");
        server.monitor.on_registered(shard.store_index, store, session);
        *current.lock() = (store, session);
        let _ = shard.sender.send(ToShard::Registered(store, masters.cluster(), session, next_chunk));
        if local.is_empty() {
            let dir = server.dir_of(shard).clone();
            let conn = server.masters.clone();
            let meta = shard.meta.clone();
            local.spawn(async move { details::report(&conn, &meta, &dir).await });

            let credentials = server.credential.to_peers.clone();
            let conns_max = server.fd_limits.local_conns;
            local.spawn(direct_read::serve(
                masters.cluster(),
                store,
                direct_read::Segments::new(server.dir_of(shard).clone(), shard.files.clone()),
                shard.validity_table.clone(),
                shard.ticket,
                credentials,
                conns_max,
            ));
        }
        // Other masters may answer in the next lease, for example after a restore.
        let takes_late_fields = &AtomicBool::new(true);
        let reports = load::report(server, shard.store_index, store, session, takes_late_fields);
        let label = config.label_of(shard.store_index);
        let has_background_work = &Notify::new();
        let cap =
            super::background_cap::follow(&server.masters, store, has_background_work, shard.sender.clone());
        let lease = Lease {
            server,
            shard,
            store,
            session,
            master_state: newest,
            events: &mut events,
            disk_error: failed,
            heartbeat_now,
            has_background_work,
            sends_late_fields: takes_late_fields,
        };
        tokio::select! {
            ended = lease.renew() => ended?,
            never = cap => match never {},
            never = reports => match never {},
            never = details::report_label(&server.masters, store, label) => match never {},
            never = positions.keep_reporting(&server.masters, store, session) => match never {},
        }
        server.monitor.on_lease_lost(shard.store_index);
        tracing::warn!(%store, %session, "the lease has expired; registering again");
    }
}

fn log_retry_reason(reason: &RetryReason, server: &Server, shard: &ShardHandle, has_certificate: bool) {
    match reason {
        // Logged for all stores together.
        RetryReason::NoAnswer | RetryReason::StoreInUse { is_new: false, .. } => {}
        RetryReason::StoreInUse { refusal, .. } => {
            tracing::warn!(%refusal, "the masters refuse this store for now: waiting for the end of its last lease")
        }
        RetryReason::NoCertificate => tracing::warn!("{NO_CERTIFICATE_HINT}"),
        RetryReason::PlainConnection(refusal) => tracing::warn!(%refusal, "connecting to the masters again"),
        RetryReason::WrongMasters(refusal) => {
            let remedy = remedy(refusal, has_certificate);
            tracing::warn!(%refusal, "the masters refuse this server; {remedy}")
        }
        RetryReason::OldMasters(generation) => {
            let known = shard.meta.generation;
            let path = server.dir_of(shard);
            tracing::error!(generation, known, %path, "these masters are older than the last recovery: stop them for good")
        }
    }
}

/// The remedy for the log if the masters refuse a chunkserver.
fn remedy(refusal: &Refusal, has_certificate: bool) -> String {
    match refusal.code {
        Code::CredentialRemoved => format!("it was removed from the cluster. {REJOIN_HINT}"),
        Code::WrongCluster if has_certificate => format!(
            "check its addresses. If they are right, all certificates were replaced while it was down. {REJOIN_HINT}"
        ),
        _ => "check its addresses".into(),
    }
}

/// Tells masters that are being recovered which chunks the store holds, from the handle for which they ask.
async fn report_chunks(
    server: &Server,
    shard: &ShardHandle,
    mut after: Option<ChunkHandle>,
) -> anyhow::Result<()> {
    let uuid = u128::from_str_radix(&shard.meta.uuid, 16)?;
    if after == Some(ChunkHandle::HOLE) {
        callers_file::report(server, uuid).await;
    }
    while let Some(from) = after {
        let (answer, page) = oneshot::channel();
        let stores = shard.meta.stores.iter().copied().map(StoreId).collect();
        let cluster = RememberedCluster { generation: shard.meta.generation, stores };
        let _ = shard.sender.send(ToShard::ListChunks { uuid, cluster, after: from, answer });
        let request = page.await.context("the shard has ended")?;
        after = match ask(&server.lease_conn, &request, HEARTBEAT_TIMEOUT).await {
            Ok(StoreReply::RequestChunks { after }) => after,
            // The store registers again, and the masters then say where to continue.
            _ => None,
        };
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chunkserver_with_a_refused_certificate_names_the_remedy() {
        let joins =
            |code: Code, has_certificate| remedy(&code.into(), has_certificate).contains("--join TOKEN");
        assert!(joins(Code::CredentialRemoved, true) && joins(Code::WrongCluster, true));
        assert!(!joins(Code::WrongCluster, false) && !joins(Code::UnknownVersion, true));
    }
}
