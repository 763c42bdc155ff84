//! `cairn drill watch`: the load and the checks of the drills on a running cluster, whose failures somebody
//! else causes.

use super::faults::DrillKind;
use super::load::{self, Load, LoadPlan, PutPattern, Report};
use super::outcome::{Outcome, format_seconds};
use super::{Drill, drill};
use crate::timeline;
use anyhow::{Context, anyhow};
use client::{Client, Config, Error};
use common::units::printable;
use common::wire::health::events::{Event, EventQuery};
use ops::scratch::ScratchDir;
use ops::shutdown::shutdown_signal;
use std::convert::Infallible;
use std::time::{Duration, Instant};
use tokio::signal::unix::SignalKind;

const WATCH: Drill =
    drill("watch", DrillKind::Watch, "a light load on a running cluster, while others cause failures");
/// With these pauses, the load stores 1.5 GB and 20,000 files in an hour.
const OP_INTERVAL: Duration = Duration::from_millis(200);
const PUTS: PutPattern = PutPattern { blocks: 1, pause: Duration::from_secs(4) };
/// Polling intervals for stalled operations and for the masters' events.
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(100);
const EVENT_POLL_INTERVAL: Duration = Duration::from_secs(1);
const STANDSTILL_REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// After `SHORT_PAUSES_MAX` pauses that are shorter than this, only longer ones are printed.
const LONG_PAUSE_MIN: Duration = Duration::from_secs(2);
const SHORT_PAUSES_MAX: u32 = 5;

/// How long the verification waits for servers that are still away.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(600);

/// Where and for how long to watch.
pub struct WatchDrill<'a> {
    pub config: Config,
    /// The directory in which the load creates its working directory.
    pub parent_dir: &'a [u8],
    /// How long the load runs, unless a signal ends it earlier.
    pub duration: Duration,
    /// Callback for each progress line, with its kind and text.
    pub on_progress: &'a dyn Fn(&str, &str),
}

impl WatchDrill<'_> {
    /// Runs the load, and verifies it. An error means that the load could not begin.
    pub async fn run(&self) -> anyhow::Result<Outcome> {
        let client = Client::connect(self.config.clone()).await?;
        let name = format!("/cairn-watch-{:08x}", rand::random::<u32>());
        let home = [self.parent_dir.strip_suffix(b"/").unwrap_or(self.parent_dir), name.as_bytes()].concat();
        let mut outcome = Outcome::new(&WATCH, 1);
        outcome.cluster = format!("{} with the masters {}", client.cluster_id(), client.masters().join(", "));
        let stopped = shutdown_signal()?;
        let scratch = ScratchDir::create(&client, &home, "load", 0o700)
            .await
            .with_context(|| format!("make its directory {}", printable(&home)))?;
        let plan = LoadPlan {
            dir: scratch.work().to_vec(),
            round: 0,
            puts: PUTS,
            op_interval: OP_INTERVAL,
            fails_on_error: false,
        };
        let mut query = EventQuery { newest_max: Some(0), ..EventQuery::default() };
        self.report_events(&client, &mut query, &mut vec![]).await;
        timeline::begin();
        let load = match Load::start(self.config.clone(), plan.clone()).await {
            Ok(load) => load,
            Err(error) => {
                if let Err(left) = scratch.remove().await {
                    (self.on_progress)("load", &format!("{} could not be removed: {left}", printable(&home)));
                }
                return Err(error.context(format!("begin the load in {}", printable(&home))));
            }
        };
        let place = printable(&home);
        let time = self.duration.as_secs();
        (self.on_progress)(
            "load",
            &format!("runs in {place} for {time} s, or until Ctrl-C; cause the failures now"),
        );
        let mut events = vec![];
        let course = async {
            let why = tokio::select! {
                signal = stopped => if signal == SignalKind::interrupt() { "by Ctrl-C" } else { "by a signal, or with the program that started it" },
                () = tokio::time::sleep(self.duration) => "after its time",
                () = load.until_failed() => "after a wrong result",
            };
            outcome.notes.push(format!("the load ended {why}"));
            (self.on_progress)(
                "load",
                &format!("ends {why}; verifying all that was acknowledged, unless Ctrl-C follows"),
            );
            // Only Ctrl-C aborts the verification, since a closing terminal sends several other signals.
            tokio::select! {
                verified = self.verify(&client, load, &plan, &mut outcome) => verified,
                _ = tokio::signal::ctrl_c() => Err(anyhow!("not verified, because of Ctrl-C")),
            }
        };
        let verified = tokio::select! {
            verified = course => verified,
            never = self.report_pauses() => match never {},
            never = self.report_standstills() => match never {},
            never = self.follow_events(&client, &mut query, &mut events) => match never {},
        };
        if verified.is_ok() {
            self.report_events(&client, &mut query, &mut events).await;
            if let Err(error) = scratch.remove().await {
                outcome.notes.push(format!("{place} could not be removed: {error}"));
            }
        }
        outcome.events = events;
        Ok(outcome.finish(verified, &format!("; the files are left in {place}")))
    }

    async fn report_pauses(&self) -> Infallible {
        let mut reported_until = Duration::ZERO;
        let mut is_paused = false;
        let mut short_pauses: u32 = 0;
        loop {
            tokio::time::sleep(STALL_POLL_INTERVAL).await;
            let (waiting, ended) = timeline::stalls_and_pauses(reported_until);
            if !waiting.is_empty() && !is_paused && short_pauses < SHORT_PAUSES_MAX {
                (self.on_progress)(
                    "pause",
                    &format!("operations wait: {}", Vec::from_iter(waiting.iter().copied()).join(", ")),
                );
            }
            is_paused = !waiting.is_empty();
            for pause in ended.into_iter().filter(|_| !is_paused) {
                reported_until = pause.to;
                let length = pause.to - pause.from;
                let is_short = length < LONG_PAUSE_MIN;
                if is_short && short_pauses >= SHORT_PAUSES_MAX {
                    continue;
                }

                let kinds = Vec::from_iter(pause.kinds).join(", ");
                (self.on_progress)("pause", &format!("ended after {}: {kinds}", format_seconds(length)));
                short_pauses += u32::from(is_short);
                if is_short && short_pauses == SHORT_PAUSES_MAX {
                    let limit = format_seconds(LONG_PAUSE_MIN);
                    (self.on_progress)("pause", &format!("further pauses below {limit} are only counted"));
                }
            }
        }
    }

    async fn report_standstills(&self) -> Infallible {
        let mut index = 0;
        let mut next_report = Duration::ZERO;
        loop {
            tokio::time::sleep(STALL_POLL_INTERVAL).await;
            let Some((length, has_ended)) = timeline::standstill(index) else { continue };
            let time = format_seconds(length);
            if has_ended {
                (self.on_progress)("ended", &format!("writes succeed again, after a standstill of {time}"));
                index += 1;
                next_report = Duration::ZERO;
            } else if length >= next_report {
                (self.on_progress)("critical", &format!("standstill: no write has succeeded for {time}"));
                next_report = length + STANDSTILL_REPORT_INTERVAL;
            }
        }
    }

    async fn follow_events(
        &self,
        client: &Client,
        query: &mut EventQuery,
        all: &mut Vec<Event>,
    ) -> Infallible {
        loop {
            tokio::time::sleep(EVENT_POLL_INTERVAL).await;
            self.report_events(client, query, all).await;
        }
    }

    /// Fetches and reports new events. Errors are ignored: the next call retries, and the verdict does not
    /// depend on events.
    async fn report_events(&self, client: &Client, query: &mut EventQuery, all: &mut Vec<Event>) {
        let Ok(page) = client.admin().events(*query).await else { return };
        *query = EventQuery { after: page.next_after, ..EventQuery::default() };
        page.events
            .iter()
            .for_each(|event| (self.on_progress)(event.note.kind.text(), &event.note.to_string()));
        all.extend(page.events);
    }

    async fn verify(
        &self,
        client: &Client,
        load: Load,
        plan: &LoadPlan,
        outcome: &mut Outcome,
    ) -> anyhow::Result<()> {
        let Report { acked, registers, errors, .. } = load.stop().await?;
        if let Some((count, first)) = errors {
            outcome.count(load::ERRORS_LABEL, count);
            outcome.notes.push(format!("the first error: {first}"));
        }
        outcome.count("operations acknowledged", acked.len() as u64);
        outcome.count(load::LINEARIZABLE_LABEL, registers.check(&std::env::temp_dir())?);
        let end = Instant::now() + VERIFY_TIMEOUT;
        loop {
            let error = match load::verify(client, plan, &acked).await {
                Ok(verified) => {
                    outcome.count("operations verified", verified);
                    return Ok(());
                }
                Err(error) => error,
            };
            if !matches!(error.downcast_ref(), Some(Error::Unknown { .. } | Error::Unreadable { .. })) {
                return Err(error);
            }
            if Instant::now() > end {
                return Err(error.context("not verified, because the cluster does not answer"));
            }
            (self.on_progress)("load", &format!("cannot be verified yet; bring all servers back: {error}"));
            tokio::time::sleep(EVENT_POLL_INTERVAL).await;
        }
    }
}
