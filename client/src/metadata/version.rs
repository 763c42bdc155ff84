//! Waits until the masters have agreed on a state machine version.

use crate::support::error::needs_upgrade;
use crate::{Client, Error, Result};
use common::Feature;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[doc(hidden)]
impl Client {
    /// Like `wait_for_rules`, for the state machine version that introduces this feature.
    pub async fn wait_for_feature(&self, feature: Feature, waits: impl FnMut(&str)) -> Result<Vec<String>> {
        self.wait_for_rules(feature.version(), waits).await
    }

    /// Waits until the masters have agreed on this state machine version or a later one, which takes seconds
    /// after an upgrade. Calls `waits` with what this waits for, whenever that changes. Returns
    /// the masters' addresses.
    ///
    /// # Errors
    /// A master does not know the version, or the time limit of this client is over.
    pub async fn wait_for_rules(&self, rules: u16, mut waits: impl FnMut(&str)) -> Result<Vec<String>> {
        let until = Instant::now() + self.time_limit();
        let mut last = String::new();
        loop {
            let status = self.admin().status().await?;
            if status.rules.0 >= rules {
                return Ok(status.masters.into_iter().map(|(_, addr, _)| addr).collect());
            }

            let mut wanting = "the masters to agree on their common version".to_owned();
            for (id, addr, votes) in &status.masters {
                match self.admin().status_of(addr).await {
                    Some(own) if own.rules.1 < rules => {
                        let why = format!(
                            "master {id} at {addr} is of an earlier version: restart it with the new build, without `rules` in \
                             its configuration"
                        );
                        return Err(needs_upgrade(why));
                    }
                    None if *votes => {
                        wanting =
                            format!("the master at {addr}, which does not answer: start it, or remove it");
                    }
                    Some(_) | None => {}
                }
            }

            if Instant::now() > until {
                let ms = self.time_limit().as_millis() as u64;
                let action = format!("wait for {wanting}");
                return Err(Error::Unknown { action, ms, last: String::new() });
            }
            if wanting != last {
                waits(&wanting);
                last = wanting;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
