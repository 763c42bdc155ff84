//! `cairn drill watch`: the load and the checks of the drills on a running cluster, whose failures somebody
//! else causes.

use super::faults::DrillKind;
use super::load::{self, Load, LoadPlan, PutPattern, Report};
use super::mounted::MountLoad;
use super::outcome::{Outcome, format_seconds};
use super::{Drill, drill, report};
use crate::{health, timeline};
use anyhow::{Context, anyhow};
use client::{Client, Config, Error};
use common::units::printable;
use common::wire::health::events::{Event, EventQuery};
use ops::scratch::ScratchDir;
use ops::shutdown::shutdown_signal;
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::signal::unix::SignalKind;
use tokio::sync::oneshot;

const WATCH: Drill =
    drill("watch", DrillKind::Watch, "a light load on a running cluster, while others cause failures");
/// The directory of the first shift. Later ones add their number.
const WORK_DIR: &str = "load";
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
/// The report has this many of the latest events.
const EVENTS_MAX: usize = 2000;
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Where and for how long to watch.
pub struct WatchDrill<'a> {
    pub config: Config,
    /// The directory in which the load creates its working directory.
    pub parent_dir: &'a [u8],
    /// That directory on a mount, if programs should also write through it.
    pub mounted_dir: Option<&'a Path>,
    /// How long the load runs, unless a signal ends it earlier.
    pub duration: Duration,
    /// After each such time, the load goes on with new files, and the former ones are verified and deleted.
    pub shift: Duration,
    /// The file that is kept up to date with the report.
    pub report: Option<&'a Path>,
    /// Callback for each progress line, with its kind and text.
    pub on_progress: &'a dyn Fn(&str, &str),
}

/// The load of one shift.
struct Shift {
    plan: LoadPlan,
    load: Load,
    mount_load: Option<MountLoad>,
}

impl Shift {
    async fn until_failed(&self) {
        let on_mount = async {
            while !self.mount_load.as_ref().is_some_and(MountLoad::has_failed) {
                tokio::time::sleep(STALL_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = self.load.until_failed() => {}
            () = on_mount => {}
        }
    }
}

/// The results until now.
#[derive(Default)]
struct Tally {
    counts: BTreeMap<&'static str, u64>,
    notes: Vec<String>,
    events: VecDeque<Event>,
}

impl Tally {
    fn count(&mut self, what: &'static str, more: u64) {
        *self.counts.entry(what).or_default() += more;
    }

    fn outcome(&self, client: &Client) -> Outcome {
        let mut outcome = Outcome::new(&WATCH, 1);
        outcome.cluster = format!("{} with the masters {}", client.cluster_id(), client.masters().join(", "));
        outcome.notes = self.notes.clone();
        outcome.events = self.events.iter().cloned().collect();
        self.counts.iter().for_each(|(what, count)| outcome.count(what, *count));
        outcome
    }
}

impl WatchDrill<'_> {
    /// Runs the load, and verifies it. An error means that the load could not begin.
    pub async fn run(&self) -> anyhow::Result<Outcome> {
        let client = Client::connect(self.config.clone()).await?;
        let name = format!("cairn-watch-{:08x}", rand::random::<u32>());
        let home =
            [self.parent_dir.strip_suffix(b"/").unwrap_or(self.parent_dir), b"/", name.as_bytes()].concat();
        let place = printable(&home);
        let stopped = shutdown_signal()?;
        let scratch = ScratchDir::create(&client, &home, WORK_DIR, 0o700)
            .await
            .with_context(|| format!("make its directory {place}"))?;
        let mounted_home = self.mounted_dir.map(|dir| dir.join(&name));
        let shifts = Shifts {
            drill: self,
            client: &client,
            scratch: &scratch,
            mounted_home,
            tally: RefCell::default(),
        };

        let mut query = EventQuery { newest_max: Some(0), ..EventQuery::default() };
        shifts.report_events(&mut query).await;
        timeline::begin();
        health::record_before(&client).await;
        let first = match shifts.begin(0).await {
            Ok(first) => first,
            Err(error) => {
                if let Err(left) = scratch.remove().await {
                    (self.on_progress)("load", &format!("{place} could not be removed: {left}"));
                }
                return Err(error.context(format!("begin the load in {place}")));
            }
        };

        let time = self.duration.as_secs();
        (self.on_progress)(
            "load",
            &format!("runs in {place} for {time} s, or until Ctrl-C; cause the failures now"),
        );
        let verified = tokio::select! {
            verified = shifts.work(first, stopped) => verified,
            never = self.report_pauses() => match never {},
            never = self.report_standstills() => match never {},
            never = shifts.follow_events(&mut query) => match never {},
            never = shifts.keep_report() => match never {},
        };

        if verified.is_ok() {
            shifts.report_events(&mut query).await;
        }
        let mut outcome = shifts.tally.into_inner().outcome(&client);
        if verified.is_ok()
            && let Err(error) = scratch.remove().await
        {
            outcome.notes.push(format!("{place} could not be removed: {error}"));
        }
        Ok(outcome.finish(verified, &format!("; the files are left in {place}")))
    }

    async fn report_pauses(&self) -> ! {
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

    async fn report_standstills(&self) -> ! {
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
}

/// A watch that is under way.
struct Shifts<'a> {
    drill: &'a WatchDrill<'a>,
    client: &'a Client,
    scratch: &'a ScratchDir,
    mounted_home: Option<PathBuf>,
    tally: RefCell<Tally>,
}

impl Shifts<'_> {
    fn tell(&self, text: &str) {
        (self.drill.on_progress)("load", text);
    }

    async fn begin(&self, round: u32) -> anyhow::Result<Shift> {
        let name = if round == 0 { WORK_DIR.into() } else { format!("{WORK_DIR}-{round}") };
        let dir = [self.scratch.home(), b"/", name.as_bytes()].concat();
        let plan = LoadPlan { dir, round, puts: PUTS, op_interval: OP_INTERVAL, fails_on_error: false };
        let load = Load::start(self.drill.config.clone(), plan.clone()).await?;

        let mounted = self.mounted_home.as_ref().map(|home| home.join(name));
        if let Some(dir) = mounted.as_ref().filter(|_| round == 0) {
            let remedy = "--mount needs a directory of a mount of this cluster, to which this user may write";
            tokio::fs::metadata(dir).await.with_context(|| format!("{remedy}: {}", dir.display()))?;
        }
        Ok(Shift { plan, load, mount_load: mounted.as_deref().map(MountLoad::start) })
    }

    /// Runs the shifts. After a signal they end, and a following Ctrl-C gives up their verification.
    async fn work(&self, first: Shift, stopped: impl Future<Output = SignalKind>) -> anyhow::Result<()> {
        let (stop, why) = oneshot::channel();
        let given_up = async {
            let is_ctrl_c = stopped.await == SignalKind::interrupt();
            // The shifts may have ended already.
            let _ = stop.send(if is_ctrl_c {
                "by Ctrl-C"
            } else {
                "by a signal, or with the program that started it"
            });
            tokio::signal::ctrl_c().await
        };
        tokio::select! {
            verified = self.work_until(first, why) => verified,
            _ = given_up => Err(anyhow!("not verified, because of Ctrl-C")),
        }
    }

    /// Runs one shift after another. Each begins before the last one ends, so that no pause goes unnoticed.
    async fn work_until(&self, mut shift: Shift, mut stopped: oneshot::Receiver<&str>) -> anyhow::Result<()> {
        let end = Instant::now() + self.drill.duration;
        let mut round = 0;
        let mut next = Instant::now() + self.drill.shift;
        let why = loop {
            tokio::select! {
                why = &mut stopped => break why?,
                () = shift.until_failed() => break "after a wrong result",
                () = tokio::time::sleep_until(next.min(end).into()) => {}
            }
            if Instant::now() >= end {
                break "after its time";
            }

            round += 1;
            next = Instant::now() + self.drill.shift;
            let begun = tokio::select! {
                why = &mut stopped => break why?,
                begun = self.begin(round) => begun,
            };
            match begun {
                Ok(new) => {
                    let dir = self.verify(std::mem::replace(&mut shift, new)).await?;
                    let text = match self.scratch.remove_part(&dir).await {
                        Ok(()) => "is verified and deleted".into(),
                        Err(error) => format!("is verified, and stays until the end: {error}"),
                    };
                    self.tell(&format!("{} {text}", printable(&dir)));
                }
                Err(error) => self.tell(&format!(
                    "goes on with its present files, since no new ones can be made: {error:#}"
                )),
            }
        };

        self.tally.borrow_mut().notes.push(format!("the load ended {why}"));
        self.tell(&format!("ends {why}; verifying all that was acknowledged, unless Ctrl-C follows"));
        let finish = async {
            self.verify(shift).await?;
            health::record_after(self.client).await;
            Ok(())
        };
        // Only Ctrl-C aborts the verification, since a closing terminal sends several other signals.
        tokio::select! {
            verified = finish => verified,
            _ = tokio::signal::ctrl_c() => Err(anyhow!("not verified, because of Ctrl-C")),
        }
    }

    async fn keep_report(&self) -> ! {
        loop {
            if let Some(path) = self.drill.report {
                let page = report(&[self.tally.borrow().outcome(self.client).so_far(None)]);
                if let Err(error) = ops::files::replace(path, &page) {
                    tracing::warn!(error = format!("{error:#}"), "the report is not up to date");
                }
            }
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }

    async fn follow_events(&self, query: &mut EventQuery) -> ! {
        loop {
            tokio::time::sleep(EVENT_POLL_INTERVAL).await;
            self.report_events(query).await;
        }
    }

    /// Fetches and reports new events. Errors are ignored: the next call retries, and the verdict does not
    /// depend on events.
    async fn report_events(&self, query: &mut EventQuery) {
        let Ok(page) = self.client.admin().events(*query).await else { return };
        *query = EventQuery { after: page.next_after, ..EventQuery::default() };
        for event in &page.events {
            (self.drill.on_progress)(event.note.kind.text(), &event.note.to_string());
        }
        let events = &mut self.tally.borrow_mut().events;
        events.extend(page.events);
        events.drain(..events.len().saturating_sub(EVENTS_MAX));
    }

    /// Ends a shift, and reads all its files. Returns their directory.
    async fn verify(&self, shift: Shift) -> anyhow::Result<Vec<u8>> {
        let Shift { plan, load, mount_load } = shift;
        let on_mount = async { if let Some(load) = mount_load { load.stop().await } else { Ok(vec![]) } };
        let (Report { acked, registers, errors, .. }, written) = tokio::try_join!(load.stop(), on_mount)?;
        {
            let mut tally = self.tally.borrow_mut();
            if let Some((count, first)) = errors {
                if !tally.counts.contains_key(load::ERRORS_LABEL) {
                    tally.notes.push(format!("the first error: {first}"));
                }
                tally.count(load::ERRORS_LABEL, count);
            }
            tally.count("operations acknowledged", acked.len() as u64);
            tally.count(load::LINEARIZABLE_LABEL, registers.check(&std::env::temp_dir())?);
        }

        let end = Instant::now() + VERIFY_TIMEOUT;
        loop {
            let read = async {
                let blocks = MountLoad::verify(self.client, &plan.dir, &written).await?;
                anyhow::Ok((load::verify(self.client, &plan, &acked).await?, blocks))
            };
            let error = match read.await {
                Ok((operations, blocks)) => {
                    let mut tally = self.tally.borrow_mut();
                    tally.count("operations verified", operations);
                    if !written.is_empty() {
                        tally.count("blocks from the mount verified", blocks);
                    }
                    return Ok(plan.dir);
                }
                Err(error) => error,
            };

            if !matches!(error.downcast_ref(), Some(Error::Unknown { .. } | Error::Unreadable { .. })) {
                return Err(error);
            }
            if Instant::now() > end {
                return Err(error.context("not verified, because the cluster does not answer"));
            }
            self.tell(&format!("cannot be verified yet; bring all servers back: {error}"));
            tokio::time::sleep(EVENT_POLL_INTERVAL).await;
        }
    }
}
