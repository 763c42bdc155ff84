//! `cairn admin health`: one line for each problem of the cluster, with what to do about it.

pub(crate) mod what_if;

use crate::admin::strips;
use crate::support::failures::AlreadyPrinted;
use crate::support::output::{format_age, format_bytes, print_json, printable};
use client::{Client, Config, HealthReport, IncidentReport, Problem, Severity};
use common::limits::REPLICATION_DEFAULT;
use common::problem::ProblemCode;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// A problem younger than this is marked as new, since it may be transient, as during a restart.
const NEW_PROBLEM_MS: u64 = 60_000;

/// The warnings that `cairn admin accept-size` silences.
const SIZE_WARNINGS: [ProblemCode; 2] = [ProblemCode::MastersFew, ProblemCode::ReplicasFew];

fn format_problem(problem: &Problem) -> String {
    format!("{}. {}", format_effect(problem), printable(problem.remedy.as_bytes()))
}

/// A problem without its remedy.
fn format_effect(problem: &Problem) -> String {
    let Problem { code, severity, items, count, ms, .. } = problem;
    let named: Vec<String> = items.iter().map(|item| printable(item.as_bytes())).collect();
    let items = match (count.saturating_sub(named.len() as u64), named.is_empty()) {
        (_, true) => format!("{count} affected"),
        (0, false) => named.join(", "),
        (_, false) => format!("{count}, such as {}", named.join(", ")),
    };
    let new = if *ms < NEW_PROBLEM_MS { " (new)" } else { "" };
    let severity = severity.text();
    let age = format_age(*ms);
    format!("{severity} {code} for {age}{new}: {items}")
}

/// The lines for those problems of a report that are `shown`. An incident has its effects below it.
fn lines_of(report: &IncidentReport, shown: &[Problem]) -> Vec<String> {
    let is_shown = |problem: &&Problem| shown.contains(problem);
    let others = |severity| report.other_problems(severity).filter(is_shown).map(format_problem).collect();
    let mut blocks = vec![others(Severity::Critical)];
    for incident in &report.incidents {
        let effects = Vec::from_iter(report.effects_of(incident).filter(is_shown).map(format_effect));
        if !effects.is_empty() {
            let [title, remedy] = [&incident.title, &incident.remedy].map(|text| printable(text.as_bytes()));
            blocks.push([vec![format!("{title}:")], effects, vec![format!("What to do: {remedy}")]].concat());
        }
    }
    blocks.push(others(Severity::Warning));
    blocks.concat()
}

/// Whether a problem makes the command fail. A burst of load does not, since everything works meanwhile, and
/// scripts wait for success before they go on.
fn is_failure(problem: &Problem) -> bool {
    !problem.is(ProblemCode::Overloaded) || problem.ms >= NEW_PROBLEM_MS
}

fn as_json(problem: &Problem) -> Value {
    let Problem { code, severity, items, count, ms, remedy } = problem;
    let severity = severity.text();
    json!({"code": code, "severity": severity, "items": items, "count": count, "ms": ms, "remedy": remedy})
}

fn healthy_summary(report: &HealthReport) -> String {
    let lacking = report.chunks.iter().filter(|(want, live, _)| live < want).map(|(.., chunks)| chunks);
    let lacking: u64 = lacking.sum();
    let replicas = match lacking {
        0 => "every chunk has all its live replicas".into(),
        1 => "1 chunk lacks live replicas at the moment (`cairn admin repair`)".into(),
        _ => format!("{lacking} chunks lack live replicas at the moment (`cairn admin repair`)"),
    };
    format!("no problems: {replicas}; {} can still be stored", format_bytes(report.usable_free))
}

/// Suggests a higher replication factor if the cluster now has enough chunkservers for it.
async fn replication_hint(client: &Client) -> Option<String> {
    if crate::support::paths::is_above_own_directory(client, b"/") {
        return None;
    }
    let wanted = client.admin().policy(b"/").await.ok()?.replication.unwrap_or(REPLICATION_DEFAULT);
    let stores = client.admin().stores().await.ok()?;
    let servers: BTreeSet<_> = stores.iter().filter(|store| store.up).map(|store| store.server).collect();
    let possible = REPLICATION_DEFAULT.min(u8::try_from(servers.len()).unwrap_or(u8::MAX));
    (wanted < possible).then(|| {
        let replicas = if wanted == 1 { "replica" } else { "replicas" };
        format!("files have {wanted} {replicas}, and {possible} are possible: `cairn admin policy / --replication {possible}`")
    })
}

/// Keeps the problems that have lasted for `lasting` minutes, and are not ignored. A missing leader always
/// stays, since its duration is unknown if no master answers. If it leaves any out, it returns the line to
/// print in place of "no problems".
fn select_problems(problems: &mut Vec<Problem>, lasting: u64, ignored: &[ProblemCode]) -> Option<String> {
    let all = problems.len();
    problems.retain(|problem| !ignored.iter().any(|code| problem.is(*code)));
    let heeded = problems.len();
    problems.retain(|problem| problem.ms / 60_000 >= lasting || problem.is(ProblemCode::NoMajority));

    match (all - heeded, heeded - problems.len()) {
        (0, 0) => None,
        (0, newer) => {
            Some(format!("no problem has lasted for {lasting} min; `cairn admin health` shows {newer} newer"))
        }
        (hidden, 0) => Some(format!("nothing to report; `cairn admin health` shows {hidden} ignored")),
        (hidden, newer) => {
            Some(format!("nothing to report; `cairn admin health` shows {hidden} ignored and {newer} newer"))
        }
    }
}

pub async fn run(config: Config, lasting: u64, ignored: &[ProblemCode], json: bool) -> anyhow::Result<()> {
    // `Client::new` does not wait for a leader, so the command also works without one.
    let client = Client::new(config)?;
    let whole = client.admin().incidents().await?;
    let mut report = whole.health.clone();
    let left_out = select_problems(&mut report.problems, lasting, ignored);
    if json {
        report.problems.iter().for_each(|problem| print_json(&as_json(problem)));
    } else {
        lines_of(&whole, &report.problems).iter().for_each(|line| println!("{line}"));
    }
    if report.problems.iter().any(is_failure) {
        return Err(AlreadyPrinted.into());
    }
    if json || !report.problems.is_empty() {
        return Ok(());
    }
    println!("{}", left_out.unwrap_or_else(|| healthy_summary(&report)));
    for line in [replication_hint(&client).await, what_if::advice(&client).await].into_iter().flatten() {
        println!("{line}");
    }
    if let Ok(report) = client.admin().erasure(b"/").await {
        strips::report_lines(&report).iter().for_each(|line| println!("{line}"));
    }
    Ok(())
}

/// `cairn admin accept-size`.
pub async fn accept_size(client: &Client, undo: bool, json: bool) -> anyhow::Result<()> {
    let before = client.admin().health_report().await?.problems;
    client.admin().accept_size(!undo).await?;
    let accepted =
        before.iter().filter(|problem| !undo && SIZE_WARNINGS.iter().any(|code| problem.is(*code)));
    let accepted: Vec<&str> = accepted.map(|problem| problem.code.as_str()).collect();
    if json {
        print_json(&json!({"accepted": !undo, "warnings": accepted}));
    } else if undo {
        println!("`cairn admin health` warns again if the cluster has too few masters or servers");
    } else {
        println!(
            "the present size is accepted; `cairn admin health` warns again if the cluster gets smaller"
        );
        accepted.iter().for_each(|code| println!("{code} is no longer reported"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_takes_one_line() {
        let mut problem = Problem {
            code: "ONE_REPLICA".into(),
            severity: Severity::Critical,
            items: vec!["/a\nb".into(), "/c".into()],
            count: 2,
            ms: 200_000,
            remedy: "Start cs2.".into(),
        };
        assert_eq!(format_problem(&problem), "critical ONE_REPLICA for 3 min: /a\\nb, /c. Start cs2.");
        problem.ms = 5000;
        assert!(format_problem(&problem).starts_with("critical ONE_REPLICA for 5 s (new): /a"));
        problem.ms = 200_000;
        problem.count = 30;
        assert!(format_problem(&problem).contains("3 min: 30, such as /a\\nb, /c. "));
        problem.items.clear();
        assert!(format_problem(&problem).contains("3 min: 30 affected. Start"));
    }

    #[test]
    fn ignored_and_new_problems_are_left_out_and_counted() {
        let all = [("QUOTA_FULL", 200_000), ("STORE_DOWN", 0), ("OF_A_LATER_BUILD", 200_000)];
        let mut problems = Vec::from(all.map(|(code, ms)| Problem {
            code: code.into(),
            severity: Severity::Warning,
            items: vec![],
            count: 1,
            ms,
            remedy: String::new(),
        }));
        assert_eq!(select_problems(&mut problems, 0, &[ProblemCode::QuotaLow]), None);
        let line = select_problems(&mut problems, 2, &[ProblemCode::QuotaFull]).unwrap();
        assert!(line.ends_with("1 ignored and 1 newer"), "{line}");
        assert_eq!(Vec::from_iter(problems.iter().map(|problem| &*problem.code)), ["OF_A_LATER_BUILD"]);
    }

    #[test]
    fn only_an_overload_has_to_last_before_the_command_fails() {
        let fails = |code: &str, ms| {
            let (items, remedy) = Default::default();
            is_failure(&Problem {
                code: code.into(),
                severity: Severity::Warning,
                items,
                count: 1,
                ms,
                remedy,
            })
        };
        assert!(!fails("OVERLOADED", 59_999) && fails("OVERLOADED", 60_000) && fails("STORE_DOWN", 0));
    }

    #[test]
    fn chunks_that_are_being_repaired_are_no_problem() {
        let mut report = HealthReport { chunks: vec![(3, 3, 7)], usable_free: 1 << 30, ..Default::default() };
        let well = "no problems: every chunk has all its live replicas; 1.0 GiB can still be stored";
        assert_eq!(healthy_summary(&report), well);
        report.chunks.push((3, 2, 1));
        assert!(healthy_summary(&report).starts_with("no problems: 1 chunk lacks live replicas"));
    }
}
