//! Samples once a second for what clients wait. `master_core::overload` decides whether that is an overload.

use crate::server::Master;
use crate::server::callers::host_label;
use common::{ChunkHandle, Span};
use common_net::GateClient;
use master_core::overload::{Consumer, LoadSample, OverloadWatch};
use std::sync::Arc;
use std::time::{Duration, Instant};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

fn span(duration: Duration) -> Span {
    Span(duration.as_nanos() as u64)
}

pub async fn run(master: Arc<Master>) {
    let leader = &master.leader;
    let mut last_term = None;
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let turns = master.gate.take_report();
        leader.observations.on_longest_wait(turns.waited);

        let term = leader.leading_term();
        if std::mem::replace(&mut last_term, term) != term {
            *leader.observations.overload() = OverloadWatch::default();
        }
        if term.is_none() {
            continue;
        }

        let usage = |(client, used): (GateClient, Duration)| {
            (Consumer { who: client.who, host: host_label(client.host) }, span(used))
        };
        let sample = LoadSample {
            leader_wait: span(turns.waited),
            leader_use: turns.used.into_iter().map(usage).collect(),
            reports: master.callers.recent_reports(Instant::now()),
        };
        let state = leader.state();
        let replicas_of =
            |handle: ChunkHandle| state.storage().config(handle).map_or(vec![], |config| config.members);
        leader.observations.overload().on_sample(leader.now(), sample, &replicas_of);
    }
}
