//! Watches this master's contact with a majority, and keeps its last moment on disk. A leader compares its
//! gaps with those of the others, and records outages as events.

use crate::directory::last_majority;
use crate::server::Master;
use common::Code;
use common::wire::client_master::MajorityContact;
use common_net::{Conn, NetError};
use futures::future::join_all;
use master_core::members::GapVerdict;
use openraft::async_runtime::watch::WatchReceiver;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

const TICK: Duration = Duration::from_millis(200);
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// After a power cut, an outage can seem longer by this much.
const FLUSH_INTERVAL: Duration = Duration::from_secs(10);
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs forever. The loops are separate, since a wait for a disk or a peer must not look like a gap.
pub async fn run(master: Arc<Master>) {
    common_net::task::spawn(keep_saved(master.clone()));
    common_net::task::spawn(record_outages(master.clone()));
    loop {
        tokio::time::sleep(TICK).await;
        master.leader.observe_group();
    }
}

/// Asks a master that calls itself the leader whether a majority follows it. Its heartbeats do not tell.
pub async fn check_leader(master: &Master, leader: &Conn) {
    let has_majority = match leader.vitals(REPLY_TIMEOUT).await {
        Ok(vitals) => vitals.leads_majority,
        // A leader of an earlier build does not know the request, and is believed.
        Err(error) => matches!(error, NetError::Refused { refusal, .. } if refusal.code == Code::BadBody),
    };
    if has_majority {
        master.leader.on_majority_contact();
    }
}

async fn keep_saved(master: Arc<Master>) {
    let mut saved = None;
    let mut flushed_at: Option<Instant> = None;
    let mut has_warned = false;

    loop {
        let Some(moment) = master.leader.group.last_contact().filter(|last| Some(*last) != saved) else {
            tokio::time::sleep(TICK).await;
            continue;
        };
        saved = Some(moment);
        let flushes = flushed_at.is_none_or(|at| at.elapsed() >= FLUSH_INTERVAL);
        if flushes {
            flushed_at = Some(Instant::now());
        }

        let term = master.leader.raft.metrics().borrow_watched().current_term;
        let dir = master.dir.clone();
        let save = common_net::task::spawn_blocking(move || last_majority::save(&dir, term, moment, flushes));
        let done = save.await.map_err(io::Error::other).flatten();

        if !has_warned && let Err(error) = &done {
            let dir = master.dir.display();
            tracing::warn!(%error, %dir, "cannot save the time of the last majority; check this disk");
        }
        has_warned = done.is_err();
        tokio::time::sleep(SAVE_INTERVAL).await;
    }
}

async fn record_outages(master: Arc<Master>) {
    loop {
        tokio::time::sleep(TICK).await;
        let Some(end) = master.leader.gap_to_judge() else { continue };
        if judge_gap(&master).await {
            master.leader.group.on_judged(end);
        } else {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Records the leader's last gap if it was an outage. Returns false if that must be tried again.
async fn judge_gap(master: &Master) -> bool {
    let leader = &master.leader;
    let Some(term) = leader.leading_term() else { return false };
    let outage = match GapVerdict::of(&reports_of_voters(master).await) {
        GapVerdict::TooFewReports => return false,
        GapVerdict::NoOutage => return true,
        GapVerdict::Outage(outage) => outage,
    };
    let is_recorded = || {
        let wall_ns = leader.wall_ns();
        outage.is_recorded(leader.state().journal().events(), wall_ns)
    };
    if !is_recorded() {
        master.record_event(outage.note(), Some(term)).await;
    }
    is_recorded() || !master.keeps_events()
}

/// The report of each voter. All connections are made first, so that the ages refer to the same moment.
async fn reports_of_voters(master: &Master) -> Vec<Option<MajorityContact>> {
    let raft = &master.leader.raft;
    let voters: Vec<u64> =
        raft.metrics().borrow_watched().membership_config.membership().voter_ids().collect();
    let mut dials = vec![];
    for &id in &voters {
        if id != master.id {
            dials.push(master.peers.dial(id, REPLY_TIMEOUT));
        }
    }
    let mut requests = vec![];
    for dialled in join_all(dials).await {
        let conn = dialled.ok().map(|(conn, _)| conn);
        requests.push(report_of(conn));
    }
    let own = voters.contains(&master.id).then(|| master.leader.majority_contact());
    let mut reports = join_all(requests).await;
    reports.extend(own);
    reports
}

async fn report_of(conn: Option<Conn>) -> Option<MajorityContact> {
    let conn = conn?;
    conn.vitals(REPLY_TIMEOUT).await.ok()?.contact
}
