//! The leader logs the latest state machine version that all masters allow. The version takes effect at that
//! entry, so every replay of the log gives the same state. Until then, each master watches the limits of the
//! others, since it may lead when they are gone.

use crate::directory::version_limits;
use crate::server::Master;
use common::wire::client_master::{MasterReply, MasterRequest};
use futures::future::join_all;
use master_core::leader::{VersionAnswer, VersionLimits};
use master_core::members::common_rules;
use master_core::{Command, RULES};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often the other masters are asked, and how long each may take.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Replaces `POLL_INTERVAL` as the pause while the requests to a new cluster wait for its version.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long the leader of a new cluster waits for a master that does not answer. That master may be older,
/// so the cluster then serves without the latest version.
const SILENT_MASTER_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs while the version can still change. `configured` is the `rules` of this master's configuration, and
/// `saved` what its directory has.
pub async fn run(master: Arc<Master>, configured: Option<u16>, mut saved: VersionLimits) {
    raise(&master, configured, &mut saved).await;
    save(&master, &mut saved, &VersionLimits::default()).await;

    let Some(configured) = configured.filter(|configured| *configured < RULES) else { return };
    while master.leader.state().rules() <= configured {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let in_effect = master.leader.state().rules();
    tracing::warn!(
        configured,
        in_effect,
        "`rules` in the configuration is below the version in effect, and keeps no way back beyond that: set it to that version, or remove the line to allow later ones"
    );
}

/// Runs until the latest version is in effect that this master may use.
async fn raise(master: &Master, configured: Option<u16>, saved: &mut VersionLimits) {
    let mut logged = None;
    let mut limits = saved.clone();
    let mut next_poll = Instant::now();
    loop {
        let is_awaited = master.first_version.is_pending(&master.leader);
        tokio::time::sleep(if is_awaited { FIRST_POLL_INTERVAL } else { POLL_INTERVAL }).await;
        let hold = master.leader.state().rules();
        if hold >= master.rules_max {
            return;
        }
        let term = master.leader.leading_term();
        if term.is_none() && Instant::now() < next_poll {
            continue;
        }

        let masters = master.status().await.masters;
        let others = masters.iter().filter(|(id, _, _)| *id != master.id);
        let requests = others
            .clone()
            .map(|(id, addr, _)| async { (*id, ask(master, addr).await.unwrap_or(VersionAnswer::Silent)) });
        let answers: BTreeMap<_, _> = join_all(requests).await.into_iter().collect();
        next_poll = Instant::now() + POLL_INTERVAL;
        limits.update(hold, &answers);
        save(master, saved, &limits).await;
        let Some(term) = term else { continue };

        let versions: Vec<_> = others.map(|(id, _, votes)| (*id, *votes, answers[id].version())).collect();
        // `None` if a voting master does not answer: it may be down for an upgrade.
        let present = common_rules(master.id, master.rules_max, &versions);
        // A `rules` line of the leader itself overrides the limits that it only remembers.
        let remembered = limits.lowest().filter(|_| configured.is_none());
        let (least, of) = remembered.map_or(present, |(version, id)| present.min((Some(version), id)));
        let number = least.unwrap_or(0).min(master.rules_max);
        if number > hold {
            // Without a majority nothing is decided, and the next round tries again.
            if master.leader.propose(Command::Rules { number }, Some(term)).await.is_ok() {
                tracing::info!(number, "all masters support this version of the rules: it is in effect now");
            }
            continue;
        }

        if least.is_some() || master.leader.led_for() >= SILENT_MASTER_TIMEOUT {
            master.first_version.accept();
        }
        let is_removed = of != master.id && !answers.contains_key(&of);
        if logged.replace((least, of, is_removed)) == Some((least, of, is_removed)) {
            continue;
        }
        if is_removed {
            tracing::warn!(
                hold,
                master = of,
                "the `rules` of a removed master keep the way back until it is replaced: give its replacement that line, too (docs/upgrade.md)"
            );
        } else {
            tracing::info!(hold, latest = master.rules_max, master = of, knows = ?least, "a master does not support the latest version of the rules yet");
        }
    }
}

/// Writes `limits` to the master's directory if they differ from `saved`.
async fn save(master: &Master, saved: &mut VersionLimits, limits: &VersionLimits) {
    if saved == limits {
        return;
    }
    let dir = master.dir.clone();
    let copy = limits.clone();
    let written = common_net::task::spawn_blocking(move || version_limits::save(&dir, &copy)).await;
    match written.map_err(anyhow::Error::from).flatten() {
        Ok(()) => saved.clone_from(limits),
        Err(error) => {
            tracing::warn!(error = format!("{error:#}"), "cannot save the `rules` of other masters")
        }
    }
}

/// Asks another master for the latest state machine version that it may use.
async fn ask(master: &Master, addr: &str) -> Option<VersionAnswer> {
    let (conn, _) = master.peers.identify(addr, POLL_INTERVAL).await.ok()?;
    let version = conn.status(POLL_INTERVAL).await?.rules.1;
    if version >= RULES {
        return Some(VersionAnswer::Unlimited(version));
    }
    Some(match conn.call::<_, MasterReply>(&MasterRequest::Version, 0, vec![], POLL_INTERVAL).await {
        Ok((MasterReply::Version(build), _)) if build == common::version() => VersionAnswer::Limited(version),
        _ => VersionAnswer::OtherBuild(version),
    })
}
