//! The health of a drill's cluster before and after the drill.

use crate::timeline;
use client::Client;
use common::problem::ProblemCode;
use common_pages::text::counted;
use ops::cluster::Cluster;
use std::fmt;
use std::time::{Duration, Instant};

/// How long a cluster gets to recover after the last check of its data.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// A line names at most this many things that have its problem.
const ITEMS_MAX: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What the masters say is wrong with a cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Health {
    /// The code of each problem, and the things that it names.
    problems: Vec<(String, Vec<String>)>,
    /// The number of chunks that wait for a replica.
    lacking: u64,
}

impl Health {
    /// A cluster that gives no report counts as one with a problem.
    pub async fn of(client: &Client) -> Health {
        Health::ask(client).await.unwrap_or_else(|error| Health {
            problems: vec![("no report".into(), vec![error.to_string()])],
            lacking: 0,
        })
    }

    async fn ask(client: &Client) -> client::Result<Health> {
        let report = client.admin().health_report().await?;
        let lacking = report.chunks.iter().filter(|(want, live, _)| live < want).map(|row| row.2).sum();
        let problems = report.problems.into_iter().map(|problem| (problem.code, problem.items)).collect();
        Ok(Health { problems, lacking })
    }

    pub fn lacking(&self) -> u64 {
        self.lacking
    }

    /// Leaves out the chunks that lack a replica, and keeps the other problems.
    pub fn without_lacking(self) -> Health {
        Health { lacking: 0, ..self }
    }

    /// The problems that this build knows, each with the things that it names.
    pub fn problems(&self) -> impl Iterator<Item = (ProblemCode, &[String])> {
        self.problems.iter().filter_map(|(code, items)| Some((ProblemCode::from_name(code)?, &items[..])))
    }

    /// Whether a leader has made this report.
    pub fn is_from_leader(&self) -> bool {
        self.problems().count() == self.problems.len()
            && self.problems().all(|(code, _)| code != ProblemCode::NoMajority)
    }

    /// One line for each problem.
    pub fn lines(&self) -> Vec<String> {
        self.lines_of(|_, _| true, self.lacking > 0)
    }

    /// One line for each problem that `before` did not have, and that a recovery would end.
    pub fn worse_than(&self, before: &Health) -> Vec<String> {
        let is_new = |code: &str, items: &[String]| {
            let earlier = before.problems.iter().find(|(earlier, _)| earlier == code);
            earlier.is_none_or(|(_, earlier)| earlier.len() < items.len())
                && !ProblemCode::from_name(code).is_some_and(outlasts_recovery)
        };
        self.lines_of(is_new, self.lacking > 0 && before.lacking == 0)
    }

    fn lines_of(&self, is_wanted: impl Fn(&str, &[String]) -> bool, with_lacking: bool) -> Vec<String> {
        let line = |(code, items): &(String, Vec<String>)| match items.len() {
            0 => code.clone(),
            1..=ITEMS_MAX => format!("{code}: {}", items.join(", ")),
            _ => format!("{code}: {}, and more", items[..ITEMS_MAX].join(", ")),
        };
        let problems = self.problems.iter().filter(|(code, items)| is_wanted(code, items)).map(line);
        let lacking =
            || format!("{} too few live replicas", counted(self.lacking, "chunk has", "chunks have"));
        problems.chain(with_lacking.then(lacking)).collect()
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines = self.lines();
        f.write_str(&if lines.is_empty() { "no problems".into() } else { lines.join("; ") })
    }
}

/// Whether a cluster that has recovered can have this problem. The masters remember some failures for minutes
/// or hours, and the use of space is up to the users.
fn outlasts_recovery(code: ProblemCode) -> bool {
    use ProblemCode::*;
    code.is_about_quota()
        || matches!(code, ServersFlapping | StoreUnreachable | DiskErrors | Corruption | SpaceLow | RackFull)
}

/// Records the health before the drill.
pub(crate) async fn record_before(client: &Client) {
    timeline::set_health_before(Health::of(client).await);
}

/// Waits until a new cluster is healthy, and records its health.
pub(crate) async fn begin(cluster: &mut Cluster) -> anyhow::Result<Client> {
    let client = cluster.wait_until_healthy().await?;
    record_before(&client).await;
    Ok(client)
}

/// Gives the cluster some time to recover, and records its health after the drill.
pub(crate) async fn record_after(client: &Client) {
    let before = timeline::health_before().unwrap_or_default();
    let began = Instant::now();
    loop {
        let health = Health::of(client).await;
        if health.worse_than(&before).is_empty() || began.elapsed() > RECOVERY_TIMEOUT {
            return timeline::set_health_after(health);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Records the health of a drill's own cluster, and stops it.
pub(crate) async fn finish(cluster: &mut Cluster) -> anyhow::Result<()> {
    record_after(&Client::new(cluster.client_config()?)?).await;
    cluster.stop_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn health(problems: &[(&str, &[&str])], lacking: u64) -> Health {
        let owned = |(code, items): &(&str, &[&str])| {
            (code.to_string(), items.iter().map(|item| item.to_string()).collect())
        };
        Health { problems: problems.iter().map(owned).collect(), lacking }
    }

    #[test]
    fn only_new_problems_that_a_recovery_ends_count_against_a_cluster() {
        let before = health(&[("MASTERS_FEW", &[]), ("STORE_DOWN", &["s1"])], 0);
        let remembered = health(&[("STORE_DOWN", &["s1"]), ("SERVERS_FLAPPING", &["cs2"])], 0);
        assert!(remembered.worse_than(&before).is_empty());

        let worse =
            health(&[("MASTERS_FEW", &[]), ("STORE_DOWN", &["s1", "s2"]), ("OF_A_LATER_BUILD", &[])], 1);
        let expected = ["STORE_DOWN: s1, s2", "OF_A_LATER_BUILD", "1 chunk has too few live replicas"];
        assert_eq!(worse.worse_than(&before), expected);
    }
}
