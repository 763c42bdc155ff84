//! The faults of a soak. Each one ends by itself, and destroys nothing that was synced.

use super::action::Action;
use super::causes::Effect;
use super::locked;
use super::plan::Step;
use super::run::{Ongoing, POLL_INTERVAL, Phase, Run};
use super::site::services::{Hold, ServiceId, Unit};
use super::site::{Host, MASTERS, STORE_PORT};
use crate::drill::faults::sick::{DESCRIPTORS_MAX, limit_descriptors};
use crate::drill::faults::{HEALTH_REPORT_TIMEOUT, throttle_process};
use crate::timeline;
use anyhow::{Context, anyhow, ensure};
use common::problem::ProblemCode::{self, *};
use ops::cluster::{STOP_WITHIN, signal};
use ops::net::Net;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::cell::Cell;
use std::time::Duration;

/// What health may say of a master or a store that does not work.
const MASTER_SIGNS: &[ProblemCode] = &[MasterDown, MasterBehind];
pub(super) const STORE_SIGNS: &[ProblemCode] = &[StoreDown, DiskFailed];

/// What has become of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Ending {
    Done,
    /// Cairn has said no, and the administrator has accepted that. Or an error has ended the step.
    Declined,
    /// The step did not fit the cluster as it was, or other steps that were under way.
    Skipped,
}

/// A step that is under way.
pub(super) struct Scene<'a> {
    pub run: &'a Run<'a>,
    pub step: &'a Step,
    pub rng: StdRng,
    has_begun: Cell<bool>,
}

impl<'a> Scene<'a> {
    pub fn new(run: &'a Run<'a>, step: &'a Step) -> Scene<'a> {
        Scene { run, step, rng: StdRng::seed_from_u64(step.seed.into()), has_begun: Cell::new(false) }
    }

    /// The hosts that the step can use, in the order in which it prefers them.
    pub fn hosts(&self) -> impl Iterator<Item = &'a Host> + use<'a> {
        self.run.site.members_from(self.step.host)
    }

    /// Records that the step really begins, and what it acts on.
    pub fn announce(&self, target: &str) {
        let Step { episode, at, action, seconds, .. } = self.step;
        self.has_begun.set(true);
        locked(&self.run.summary).begin_step(*action);
        timeline::mark_failure(format!("{}: {target}", action.name()));
        self.run
            .log(format_args!("episode {episode}, {} at {at} s for {seconds} s: {target}", action.name()));
    }

    pub fn has_begun(&self) -> bool {
        self.has_begun.get()
    }

    /// What it does to the cluster if these hosts are off, or cut off.
    pub fn effect_of_absent(&self, hosts: &[&Host]) -> Effect {
        let site = &self.run.site;
        let mount_machines = site.mount_machines();
        Effect {
            masters: hosts.iter().filter(|host| host.has_master()).map(|host| host.index).collect(),
            stores: hosts.iter().map(|host| host.index).collect(),
            cut_clients: hosts
                .iter()
                .map(|host| host.name.clone())
                .filter(|name| site.net().is_some() && mount_machines.contains(&name.as_str()))
                .collect(),
            ..Effect::default()
        }
    }

    /// Lets a fault last for the step's time. If that is long enough, health has to report one of the `signs`
    /// about the host.
    pub fn last(&self, cause: &Ongoing<'_>, host: &Host, signs: &[ProblemCode]) -> anyhow::Result<()> {
        self.last_while(cause, host, signs, || true)
    }

    /// Like `last`, for a fault that another step can end.
    fn last_while(
        &self,
        cause: &Ongoing<'_>,
        host: &Host,
        signs: &[ProblemCode],
        is_in_effect: impl Fn() -> bool,
    ) -> anyhow::Result<()> {
        let run = self.run;
        let began = run.now();
        let mut is_named = signs.is_empty();
        let end = began + self.length();
        while run.now() < end && run.sleep_before(Phase::Ending, 4 * POLL_INTERVAL) && is_in_effect() {
            let view = locked(&run.view).clone();
            if is_named || view.asked < began {
                continue;
            }

            is_named =
                view.health.problems().any(|(code, items)| signs.contains(&code) && host.is_named_in(items));
            if is_named {
                run.causes().set_named(cause.id);
                run.count("faults named by health", 1);
            } else if view.asked > began + HEALTH_REPORT_TIMEOUT {
                let is_due =
                    run.causes().is_undisturbed(cause.id, view.asked - HEALTH_REPORT_TIMEOUT..run.now());
                ensure!(
                    !is_due,
                    "health does not name {} with one of {signs:?}, but says: {}",
                    host.name,
                    view.health
                );
            }
        }
        Ok(())
    }

    pub fn length(&self) -> Duration {
        Duration::from_secs(self.step.seconds)
    }

    /// Kills servers, which stay down while the result is kept.
    pub fn kill(&self, servers: &[ServiceId]) -> anyhow::Result<Hold<'a>> {
        let hold = self.run.site.services.hold(servers);
        hold.signal("KILL")?;
        self.wait_for_end(&hold, super::run::PATIENCE);
        Ok(hold)
    }

    /// Stops servers in order. They stay down while the result is kept.
    pub fn stop(&self, servers: &[ServiceId]) -> anyhow::Result<Hold<'a>> {
        let hold = self.run.site.services.hold(servers);
        hold.signal("TERM")?;
        self.wait_for_end(&hold, STOP_WITHIN);
        self.kill(servers)
    }

    fn wait_for_end(&self, hold: &Hold<'_>, limit: Duration) {
        let end = self.run.now() + limit;
        while !hold.have_ended() && self.run.now() < end && self.run.sleep_before(Phase::Over, POLL_INTERVAL)
        {
        }
    }

    /// Unmounts a failed disk, which its chunkserver has to let go of. If it does not, it is killed.
    pub fn release(
        &self,
        cause: &Ongoing<'_>,
        host: &Host,
        unmount: impl Fn() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let run = self.run;
        let began = run.now();
        let Err(error) = run.retry_for(HEALTH_REPORT_TIMEOUT, &unmount) else { return Ok(()) };
        if run.causes().is_undisturbed(cause.id, run.since(began)) {
            run.find(anyhow!("the chunkserver of {} does not release its failed disk: {error:#}", host.name));
        }
        let _down = self.kill(&[host.service(Unit::Chunkserver)])?;
        run.retry(unmount)
    }

    pub fn inject(&mut self) -> anyhow::Result<Ending> {
        let host = self.hosts().next().context("the cluster has no host")?;
        match self.step.action {
            Action::KillMaster | Action::PauseMaster => {
                let host = self.choose_master();
                self.strike_masters(&[host], self.step.action == Action::KillMaster)
            }
            Action::MastersAway => {
                let count = self.rng.random_range(2..=MASTERS);
                let hosts = Vec::from_iter(self.hosts().filter(|host| host.has_master()).take(count));
                let kills = self.rng.random();
                self.strike_masters(&hosts, kills)
            }
            Action::KillChunkserver => self.kill_chunkserver(host),
            Action::PauseChunkserver => {
                self.announce(&host.name);
                let cause = self.run.begin(Effect::on_stores(&[host.index]));
                self.pause(&[host.service(Unit::Chunkserver)], &cause, host, STORE_SIGNS)
            }
            Action::SlowChunkserver => self.slow_down(host),
            Action::NoDescriptors => self.take_descriptors(host),
            Action::PowerCut => self.cut_power(&[host]),
            Action::Blackout => self.cut_power(&Vec::from_iter(self.run.site.members())),
            Action::PullCable => {
                self.announce(&host.name);
                let cause = self.run.begin(self.effect_of_absent(&[host]));
                let _cable = self.run.site.pull_cable(&host.name)?;
                self.last(&cause, host, STORE_SIGNS).map(|()| Ending::Done)
            }
            Action::CutOneWay | Action::BadCable | Action::ClosePorts => self.filter_packets(host),
            Action::CutClient => {
                let machine = self.run.site.mount_machines()[0];
                self.announce(machine);
                let cause = self.run.begin(Effect {
                    cut_clients: vec![machine.into()],
                    cuts_lock_holder: true,
                    ..Effect::default()
                });
                let _cable = self.run.site.pull_cable(machine)?;
                self.last(&cause, host, &[]).map(|()| Ending::Done)
            }
            Action::HangMasterDisk => {
                let host = self.choose_master();
                self.fail_disk(host)
            }
            Action::HangDisk | Action::PullDisk => self.fail_disk(host),
            other => unreachable!("{other:?} is no fault"),
        }
    }

    /// The host of the leader, or sometimes that of the step.
    fn choose_master(&mut self) -> &'a Host {
        let leader = locked(&self.run.view).leader.filter(|_| self.rng.random_bool(0.7));
        let own = || self.hosts().find(|host| host.has_master()).map_or(0, |host| host.index);
        &self.run.site.hosts[leader.unwrap_or_else(own)]
    }

    fn strike_masters(&self, hosts: &[&Host], kills: bool) -> anyhow::Result<Ending> {
        self.announce(&names(hosts));
        let cause = self.run.begin(Effect::on_masters(&Vec::from_iter(hosts.iter().map(|host| host.index))));
        let servers = Vec::from_iter(hosts.iter().map(|host| host.service(Unit::Master)));
        let signs = if hosts.len() == 1 { MASTER_SIGNS } else { &[] };
        if !kills {
            return self.pause(&servers, &cause, hosts[0], signs);
        }
        let _down = self.kill(&servers)?;
        self.last(&cause, hosts[0], signs).map(|()| Ending::Done)
    }

    fn kill_chunkserver(&mut self, host: &Host) -> anyhow::Result<Ending> {
        self.announce(&host.name);
        let cause = self.run.begin(Effect::on_stores(&[host.index]));
        let down = self.run.site.services.hold(&[host.service(Unit::Chunkserver)]);
        if self.rng.random() { down.kill_workers() } else { down.signal("KILL") }?;
        self.last(&cause, host, STORE_SIGNS).map(|()| Ending::Done)
    }

    /// Pauses servers, until the step's time is over, or other steps have killed them.
    fn pause(
        &self,
        servers: &[ServiceId],
        cause: &Ongoing<'_>,
        host: &Host,
        signs: &[ProblemCode],
    ) -> anyhow::Result<Ending> {
        let running = || servers.iter().filter_map(|id| self.run.site.services.pid(*id));
        let pids = Vec::from_iter(running());
        let paused = || running().filter(|pid| pids.contains(pid));
        let send = |name| paused().try_for_each(|pid| signal(pid, name));
        // Another step that has paused the same process lets it continue, so the signal is repeated.
        let is_in_effect = || paused().next().is_some() && send("STOP").is_ok();
        let lasted = send("STOP").and_then(|()| self.last_while(cause, host, signs, is_in_effect));
        send("CONT").and(lasted).map(|()| Ending::Done)
    }

    fn slow_down(&self, host: &Host) -> anyhow::Result<Ending> {
        self.announce(&host.name);
        let _cause = self.run.begin(Effect { slows_stores: true, ..Effect::on_stores(&[host.index]) });
        let end = self.run.now() + self.length();
        while self.run.now() < end && !self.run.has_reached(Phase::Ending) {
            // The server may be restarted meanwhile, so each round looks for its process.
            match self.run.site.services.pid(host.service(Unit::Chunkserver)) {
                Some(pid) => self.run.runtime.block_on(throttle_process(pid, POLL_INTERVAL))?,
                None => std::thread::sleep(POLL_INTERVAL),
            }
        }
        Ok(Ending::Done)
    }

    fn take_descriptors(&self, host: &Host) -> anyhow::Result<Ending> {
        let worker = || self.run.site.services.pid(host.service(Unit::Chunkserver));
        let (Ok(_turn), Some(pid)) = (host.filter.try_lock(), worker()) else { return Ok(Ending::Skipped) };
        let cause = self.run.begin(Effect::on_stores(&[host.index]));
        // Another step may end the process at any time.
        let Ok(before) = limit_descriptors(pid, Some(DESCRIPTORS_MAX)) else { return Ok(Ending::Skipped) };
        self.announce(&host.name);
        let lasted = self.last(&cause, host, &[]);
        match worker().filter(|now| *now == pid).map(|pid| limit_descriptors(pid, before)) {
            Some(Err(error)) if worker() == Some(pid) => Err(error),
            _ => lasted.map(|()| Ending::Done),
        }
    }

    fn cut_power(&self, hosts: &[&Host]) -> anyhow::Result<Ending> {
        // A disk that hangs could not be unmounted. All who lock several hosts do so in the order of the site.
        let hardware = Vec::from_iter(hosts.iter().map(|host| locked(&host.hardware)));
        self.announce(&names(hosts));
        let cause = self.run.begin(self.effect_of_absent(hosts));
        let cables = hosts.iter().map(|host| self.run.site.pull_cable(&host.name));
        let cables = cables.collect::<anyhow::Result<Vec<_>>>()?;
        let _down = self.kill(&Vec::from_iter(hosts.iter().flat_map(|host| host.servers())))?;
        hardware.iter().flat_map(|hardware| hardware.all()).try_for_each(|disk| disk.lose_power())?;
        drop(hardware);

        let lasted = self.last(&cause, hosts[0], if hosts.len() == 1 { STORE_SIGNS } else { &[] });
        drop(cables);
        lasted.map(|()| Ending::Done)
    }

    fn filter_packets(&self, host: &Host) -> anyhow::Result<Ending> {
        let Ok(_turn) = host.filter.try_lock() else { return Ok(Ending::Skipped) };
        let net: &Net = self.run.site.net().context("the site has no network")?;
        let lasted = match self.step.action {
            Action::CutOneWay => {
                let other = self.hosts().nth(1).context("the cluster has one host")?;
                self.announce(&format!("{} to {}", host.name, other.name));
                // Cairn can leave either host behind, so this is harmless only while all others work.
                let cause = self.run.begin(self.effect_of_absent(&[host]));
                let _either = self.run.begin(self.effect_of_absent(&[other])).beside(&cause);
                net.block(&host.name, &other.name)?;
                let lasted = self.last(&cause, host, &[]);
                return net.unblock(&host.name, &other.name).and(lasted).map(|()| Ending::Done);
            }
            Action::BadCable => {
                self.announce(&host.name);
                let cause = self.run.begin(Effect { slows_stores: true, ..self.effect_of_absent(&[host]) });
                net.add_packet_loss(&host.name).and_then(|()| self.last(&cause, host, &[]))
            }
            _ => {
                self.announce(&host.name);
                let cause = self.run.begin(Effect::on_stores(&[host.index]));
                net.drop_incoming(&host.name, &format!("tcp dport {STORE_PORT}-{}", STORE_PORT + 9))?;
                self.last(&cause, host, &[StoreUnreachable, DiskSlow, StoreDown])
            }
        };
        net.remove_packet_loss(&host.name).and(lasted).map(|()| Ending::Done)
    }

    fn fail_disk(&mut self, host: &Host) -> anyhow::Result<Ending> {
        let hardware = locked(&host.hardware);
        let (disk, effect) = match self.step.action {
            Action::HangMasterDisk => (hardware.master_disk.as_ref(), Effect::on_masters(&[host.index])),
            _ => (hardware.disks.choose(&mut self.rng), Effect::on_stores(&[host.index])),
        };
        let Some(device) = disk.and_then(|disk| disk.working_device()) else { return Ok(Ending::Skipped) };
        self.announce(&host.name);
        let hangs = self.step.action != Action::PullDisk;
        let cause = self.run.begin(Effect { fails_disk: true, slows_stores: hangs, ..effect });
        if hangs {
            // A server that has nothing to write does not notice this.
            let _frozen = device.freeze()?;
            return self.last(&cause, host, &[]).map(|()| Ending::Done);
        }

        device.unplug()?;
        let lasted = self.last(&cause, host, STORE_SIGNS);
        self.release(&cause, host, || device.unmount())?;
        device.remount().and(lasted).map(|()| Ending::Done)
    }
}

fn names(hosts: &[&Host]) -> String {
    Vec::from_iter(hosts.iter().map(|host| host.name.as_str())).join(", ")
}
