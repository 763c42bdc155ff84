//! `cairn admin status`: shows what each master answers, and how safe the chunks are. It works without a
//! leader. It exits with 0 only if there is a leader and every chunk has enough live replicas.

use crate::admin::backup;
use crate::admin::masters::MembershipFindings;
use crate::admin::replicas;
use crate::admin::security::{mode_advice, mode_name};
use crate::admin::strips;
use crate::support::output::{plural, print_json, printable};
use client::{BackupStatus, Client, Config, ErasureReport, Health, Security, Status};
use common::Feature;
use common::limits::ELECTION_MS_MAX;
use common::no_leader::has_majority;
use common::problem::ProblemCode;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

/// Timeout for the leader's reply. Usually covers an election and the stores' first heartbeats.
const LEADER_TIMEOUT: Duration = Duration::from_millis(1500);

/// Additional time if a majority of masters answers that there is no leader, since they will elect one. That
/// one then waits for the leases of silent stores.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(7);

/// A master in the status table.
struct MasterRow<'a> {
    id: Option<u64>,
    addr: String,
    is_voter: bool,
    status: Option<&'a Status>,
}

struct MasterAnswers {
    answers: BTreeMap<u64, Status>,
    /// The software version of each master that has reported one.
    versions: BTreeMap<u64, String>,
    findings: MembershipFindings,
    /// The leader's replica counts. `None` without a leader that has a quorum.
    health: Option<Health>,
    /// The security mode, as reported by the leader.
    security: Option<Security>,
    /// The state of erasure coding, as reported by the leader.
    erasure: Option<ErasureReport>,
    backups: Option<BackupStatus>,
    /// Why the masters refuse this caller.
    refusal: Option<String>,
}

/// The answer of the master with the latest state.
fn latest_status(answers: &BTreeMap<u64, Status>) -> Option<&Status> {
    answers.values().max_by_key(|s| (s.term, s.leader == Some(s.id), s.applied))
}

/// Whether waiting for an election is worthwhile: a quorum replies, and supports health reports.
fn can_elect_leader(answers: &BTreeMap<u64, Status>) -> bool {
    has_majority(answers) && latest_status(answers).is_some_and(|latest| latest.knows(Feature::Health))
}

/// Describes under-replication from the status of an older leader, which does not count live replicas.
fn legacy_replica_problem(leader: &Status) -> Option<String> {
    let Status { degraded, chunks, .. } = leader;
    (*degraded > 0).then(|| format!("{degraded} of {chunks} chunks have too few replicas"))
}

/// Describes the masters that do not keep up. If their logs differ, only the leader knows whether that lasts.
async fn masters_behind(client: &Client, answers: &BTreeMap<u64, Status>) -> Option<String> {
    let applied = latest_status(answers)?.applied;
    if answers.values().all(|status| status.applied >= applied) {
        return None;
    }
    let report = client.within(LEADER_TIMEOUT, client.admin().health_report()).await?.ok()?;
    let behind = report.problems.iter().find(|problem| problem.is(ProblemCode::MasterBehind))?;
    Some(format!(
        "{} cannot keep up with the log: `cairn admin health` says what to do",
        behind.items.join(", ")
    ))
}

impl MasterAnswers {
    /// Concurrently queries the configured masters, and any further masters listed in their replies.
    async fn query(config: &Config) -> anyhow::Result<MasterAnswers> {
        let client = Client::new(config.clone())?;
        let query = |addr: String| {
            let client = &client;
            async move { tokio::join!(client.admin().status_of(&addr), client.admin().version_of(&addr)) }
        };
        let all = async {
            let mut known = config.masters.clone();
            let mut asked: FuturesUnordered<_> = known.iter().cloned().map(query).collect();
            let mut answers = BTreeMap::new();
            let mut versions = BTreeMap::new();
            while let Some((answer, version)) = asked.next().await {
                let Some(status) = answer else { continue };
                for (_, addr, _) in status.masters.iter().filter(|(id, ..)| *id != status.id) {
                    if !known.contains(addr) {
                        known.push(addr.clone());
                        asked.push(query(addr.clone()));
                    }
                }
                versions.extend(version.map(|version| (status.id, version)));
                answers.insert(status.id, status);
            }
            let members = latest_status(&answers).map_or(vec![], |s| s.masters.clone());
            let findings = crate::admin::masters::check_membership(&client, &members, &answers).await;
            (answers, versions, findings)
        };
        let mut asked = std::pin::pin!(client.admin().health());
        let ((answers, versions, mut findings), mut health) =
            tokio::join!(all, client.within(LEADER_TIMEOUT, &mut asked));
        if health.is_none() && can_elect_leader(&answers) {
            health = tokio::time::timeout(ELECTION_TIMEOUT, asked).await.ok();
        }
        if matches!(health, Some(Ok(_))) && !has_majority(&answers) {
            // A leader that has lost its quorum keeps replying for up to one election timeout.
            tokio::time::sleep(Duration::from_millis(ELECTION_MS_MAX)).await;
            health = client.within(LEADER_TIMEOUT, client.admin().health()).await;
        }
        let refusal = match &health {
            Some(Err(client::Error::Refused(refusal))) if answers.is_empty() => Some(refusal.to_string()),
            _ => None,
        };
        let health = health.and_then(Result::ok);
        let mut security = None;
        let mut erasure = None;
        let mut backups = None;
        if health.is_some() {
            findings.problems.extend(masters_behind(&client, &answers).await);
            security = client.within(LEADER_TIMEOUT, client.admin().security()).await.and_then(Result::ok);
            erasure = client.within(LEADER_TIMEOUT, client.admin().erasure(b"/")).await.and_then(Result::ok);
            backups = client
                .within(LEADER_TIMEOUT, client.admin().backup_status())
                .await
                .and_then(|got| got.ok()?);
        }
        Ok(MasterAnswers { answers, versions, findings, health, security, erasure, backups, refusal })
    }

    fn rows(&self, config: &Config) -> Vec<MasterRow<'_>> {
        let Some(latest) = latest_status(&self.answers) else {
            let row = |addr| MasterRow { id: None, addr, is_voter: true, status: None };
            return config.masters.iter().cloned().map(row).collect();
        };
        let row = |(id, addr, votes)| MasterRow {
            id: Some(id),
            addr,
            is_voter: votes,
            status: self.answers.get(&id),
        };
        latest.masters.iter().cloned().map(row).collect()
    }

    /// Whether the leader is of an earlier version, which does not count live replicas.
    fn has_legacy_leader(&self) -> bool {
        let leads = |s: &&Status| s.leader == Some(s.id);
        self.health.is_none() && self.answers.values().find(leads).is_some_and(|s| !s.knows(Feature::Health))
    }

    /// Why there is no reliable leader; none if there is one.
    fn no_leader_reason(&self, rows: &[MasterRow]) -> Option<String> {
        if self.health.is_some() || self.has_legacy_leader() {
            return None;
        }
        let voters = rows.iter().filter(|row| row.is_voter).count();
        let answer = rows.iter().filter(|row| row.is_voter && row.status.is_some()).count();
        Some(match (answer, answer > voters / 2) {
            (0, _) => match &self.refusal {
                Some(refusal) => format!("the masters refuse this caller: {refusal}"),
                None => "no master answers: are they running, and are these their addresses?".into(),
            },
            (_, false) => format!(
                "no majority: {answer} of {voters} masters answer, so that nothing can be read or changed; start the others"
            ),
            (_, true) => "the masters have no leader now: an election may be under way, or they do not reach each other".into(),
        })
    }

    /// Returns the problems, which make the command fail, and informational notes.
    fn find_problems(&self, no_leader: Option<String>) -> (Vec<String>, Vec<String>) {
        let has_leader = no_leader.is_none();
        let mut notes = self.findings.notes.clone();
        let mut problems: Vec<String> = no_leader.into_iter().collect();
        problems.extend(self.findings.problems.iter().cloned());
        if self.digests_differ() {
            problems.push("a master has another state than the others".into());
        }
        if has_leader {
            let masters = latest_status(&self.answers).map_or(&[][..], |s| &s.masters);
            let silent = masters.iter().filter(|(id, _, votes)| *votes && !self.answers.contains_key(id));
            problems.extend(silent.map(|(id, addr, _)| {
                format!(
                    "master {id} at {addr} does not answer: start it on that host. If its disk is lost, \
                     `cairn admin master remove {id}` makes way for a new one. If it has another address now, \
                     `cairn admin master move {id} ADDRESS` tells the others"
                )
            }));
        }
        match (&self.health, latest_status(&self.answers)) {
            (Some(health), _) => problems.extend(replicas::problem_summary(health)),
            (None, Some(status)) if has_leader => {
                problems.extend(legacy_replica_problem(status));
                let note =
                    "how many replicas are live is not known: the leading master is of an earlier version";
                notes.push(note.into());
            }
            (None, _) => {}
        }
        (problems, notes)
    }

    fn digests_differ(&self) -> bool {
        let digests: Vec<(u64, u64)> = self.answers.values().map(|s| s.digest).collect();
        digests.iter().any(|a| digests.iter().any(|b| a.0 == b.0 && a.1 != b.1))
    }
}

pub async fn run(config: Config, json: bool) -> anyhow::Result<()> {
    let seen = MasterAnswers::query(&config).await?;
    let rows = seen.rows(&config);
    let no_leader = seen.no_leader_reason(&rows);
    let differ = seen.digests_differ();
    let latest = latest_status(&seen.answers);
    let leader = latest.and_then(|s| s.leader).filter(|_| no_leader.is_none());
    let (problems, notes) = seen.find_problems(no_leader.clone());
    if json {
        let master = |MasterRow { id, addr, is_voter: votes, status: s }: &MasterRow| {
            json!({"id": id, "addr": addr, "votes": votes, "answers": s.is_some(),
                       "applied": s.map(|s| s.applied), "last_log": s.map(|s| s.last_log),
                       "snapshot": s.map(|s| s.snapshot), "rules": s.map(|s| s.rules.1),
                       "version": s.and_then(|s| seen.versions.get(&s.id))})
        };
        let list: Vec<_> = rows.iter().map(master).collect();
        let all_problems: Vec<String> = problems.iter().chain(&notes).cloned().collect();
        let mut all = json!({"leader": leader, "term": latest.map(|s| s.term), "masters": list,
            "files": latest.map(|s| s.files), "chunks": latest.map(|s| s.chunks),
            "degraded": latest.map(|s| s.degraded), "stores": latest.map(|s| s.stores.0),
            "stores_up": latest.map(|s| s.stores.1), "digests_agree": !differ,
            "rules": latest.map(|s| s.rules.0), "majority": no_leader.is_none(), "healthy": problems.is_empty(),
            "problems": all_problems, "security": seen.security.map(mode_name),
            "backup_age_ms": seen.backups.and_then(|status| status.record.age_ms(status.now_ns)),
            "backup_period_ms": seen.backups.and_then(|status| Some(status.record.schedule?.period_ms)),
            "erasure": seen.erasure.as_ref().map(strips::report_json)});
        if let Some(health) = &seen.health {
            all["degraded"] = health.lacking().into();
            replicas::add_to_json(&mut all, health);
        }
        print_json(&all);
    } else {
        print_masters(&rows, &seen.versions, leader, seen.refusal.is_some());
        notes.iter().for_each(|problem| println!("{problem}"));
        if let Some(s) = latest {
            println!(
                "term {}, {}, {}, {} of {} stores up, rules {}, digests {}",
                s.term,
                plural(s.files, "file", "files"),
                replicas::format_chunks(s.chunks),
                s.stores.1,
                s.stores.0,
                s.rules.0,
                if differ { "DIFFER: a master has drifted" } else { "agree" }
            );
        }
        if let Some(health) = &seen.health {
            replicas::health_lines(health).iter().for_each(|line| println!("{line}"));
            if replicas::problem_summary(health).is_none() {
                println!("every chunk has all its live replicas");
            } else if seen.erasure.as_ref().is_some_and(|report| report.coded.chunks > 0) {
                println!("{}", strips::REPLICA_COUNT_NOTE);
            }
        }
        seen.erasure.iter().flat_map(strips::report_lines).for_each(|line| println!("{line}"));
        seen.backups.iter().filter_map(backup::status_line).for_each(|line| println!("{line}"));
        if let Some(line) = seen.security.and_then(mode_advice) {
            println!("{line}");
        }
    }
    anyhow::ensure!(problems.is_empty(), "{}", problems.join("; "));
    Ok(())
}

fn print_masters(
    rows: &[MasterRow],
    versions: &BTreeMap<u64, String>,
    leader: Option<u64>,
    is_refused: bool,
) {
    let silent = if is_refused { "gives no answer to this caller" } else { "does not answer" };
    println!(
        "{:>6}  {:<22} {:<9} {:>10} {:>10} {:>10}  version",
        "master", "address", "role", "applied", "log", "snapshot"
    );
    for MasterRow { id, addr, is_voter: votes, status: s } in rows {
        let role = match (id.is_some() && leader == *id, votes) {
            (true, _) => "leader",
            (_, true) if s.is_none() || leader.is_none() => "voter",
            (_, true) => "follower",
            (_, false) => "learner",
        };
        let id = id.map_or("?".into(), |id| id.to_string());
        match s {
            Some(s) => println!(
                "{id:>6}  {addr:<22} {role:<9} {:>10} {:>10} {:>10}  {}",
                s.applied,
                s.last_log,
                s.snapshot,
                versions.get(&s.id).map_or("unknown".into(), |version| printable(version.as_bytes()))
            ),
            None => println!("{id:>6}  {addr:<22} {role:<9} {silent}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_healthy_cluster_is_healthy_under_a_leader_of_an_earlier_version() {
        let mut leader = Status {
            id: 1,
            leader: Some(1),
            term: 1,
            applied: 1,
            last_log: 1,
            snapshot: 0,
            masters: vec![(1, "127.0.0.1:7000".into(), true)],
            files: 1,
            chunks: 3,
            degraded: 0,
            stores: (3, 3),
            digest: (0, 0),
            rules: (1, Feature::Health.version() - 1),
        };
        let seen = |leader: &Status| MasterAnswers {
            answers: [(1, leader.clone())].into(),
            versions: BTreeMap::new(),
            findings: MembershipFindings { problems: vec![], notes: vec!["something to know".into()] },
            health: None,
            security: None,
            erasure: None,
            backups: None,
            refusal: None,
        };
        let (problems, notes) = seen(&leader).find_problems(None);
        assert_eq!((problems, notes.len()), (vec![], 2));
        leader.degraded = 2;
        assert_eq!(seen(&leader).find_problems(None).0, ["2 of 3 chunks have too few replicas"]);
        assert_eq!(seen(&leader).find_problems(Some("no majority".into())).0, ["no majority"]);

        leader.degraded = 0;
        leader.masters.extend([(2, "127.0.0.1:7001".into(), true), (3, "127.0.0.1:7002".into(), false)]);
        let problems = seen(&leader).find_problems(None).0;
        assert!(matches!(&problems[..], [one] if one.starts_with("master 2 at 127.0.0.1:7001 does not")));
    }
}
