//! The administrator of a soak, who follows the manual with the real commands, and acts on each yes at once.

use super::action::Action;
use super::causes::Effect;
use super::faults::{Ending, STORE_SIGNS, Scene};
use super::locked;
use super::plan::DISKS;
use super::run::{Ongoing, Phase, Run};
use super::site::services::Unit;
use super::site::{Hardware, Host};
use super::users::{NO_ANSWER_AFTER, archive};
use anyhow::{Context, bail, ensure};
use common::wire::StoreInfo;
use common::{Principal, ServerId, StoreId};
use rand::RngExt;
use std::sync::MutexGuard;
use std::time::Duration;

/// The administrator cancels a drain that has moved nothing for this long.
const DRAIN_STALL_MAX: Duration = Duration::from_secs(45);
/// No host is removed if the others would then be fuller than this.
const FULL_PERCENT_MAX: u64 = 80;

/// Installs a host's servers as `docs/deploy.md` says. Its disks must be empty.
pub(super) fn join(run: &Run<'_>, host: &Host) -> anyhow::Result<()> {
    let units = if host.has_master() { &[Unit::Master, Unit::Chunkserver][..] } else { &[Unit::Chunkserver] };
    units.iter().try_for_each(|unit| join_server(run, host, *unit))?;
    host.set_in_cluster(true);
    wait_for_disks(run, host)
}

pub(super) fn join_server(run: &Run<'_>, host: &Host, unit: Unit) -> anyhow::Result<()> {
    let config = run.site.config_path(host, unit);
    run.retry(|| {
        // Each removal of a server ends all tokens, so each attempt has a new one.
        let line = if unit == Unit::Master { "admin token --master" } else { "admin token" };
        let printed = run.cairn(line)?.into_yes(line)?;
        let token = printed.lines().find(|line| !line.contains(' ')).context("no token was printed")?;
        // The command writes to the disks, which must stay mounted meanwhile.
        let _hardware = locked(&host.hardware);
        let line = format!("{} --config {config} --init --join", unit.name());
        run.cairn_on(&host.name, &format!("{line} {token}"))?.into_yes(&line)
    })?;
    run.site.enable(host, unit)
}

/// Waits until `cairn admin servers` would show each disk of a host as up.
pub(super) fn wait_for_disks(run: &Run<'_>, host: &Host) -> anyhow::Result<()> {
    run.retry(|| {
        let disks = locked(&host.hardware).disks.len();
        let up = run.stores()?.iter().filter(|store| store.up && store.addr.ip() == host.addr).count();
        ensure!(up == disks, "{up} of the {disks} disks of {} are up", host.name);
        Ok(())
    })
}

impl<'a> Scene<'a> {
    pub fn administer(&mut self) -> anyhow::Result<Ending> {
        if self.step.action == Action::AddHost {
            return self.add_host();
        }
        let can_leave = |host: &&Host| self.step.action != Action::RemoveHost || !host.has_master();
        let Some((host, _turn)) = self.hosts().filter(can_leave).find_map(claim) else {
            return Ok(Ending::Skipped);
        };
        match self.step.action {
            Action::Restart => {
                self.announce(&host.name);
                let _cause = self.run.begin(Effect { cut_clients: vec![], ..self.effect_of_absent(&[host]) });
                self.stop(&host.servers()).map(|_| Ending::Done)
            }
            Action::Maintenance => self.maintain(host),
            Action::DrainDisk => self.drain_disk(host),
            Action::RemoveHost => self.remove_host(host),
            Action::ReplaceDisk => self.replace_disk(host),
            Action::ReplaceHost => self.replace_host(host),
            Action::AddDisk => self.add_disk(host),
            Action::SwapDisks => self.swap_disks(host),
            other => unreachable!("{other:?} is no procedure for a host"),
        }
    }

    fn maintain(&self, host: &Host) -> anyhow::Result<Ending> {
        let run = self.run;
        self.announce(&host.name);
        let known = run.causes().known_to_masters();
        let asked = run.now();
        let answer = run.cairn(&format!("admin maintenance {} --minutes 10", host.name))?;
        let is_late = run.now() - asked > NO_ANSWER_AFTER && !run.causes().lacks_majority(run.since(asked));
        if answer.is_yes {
            let cause = run.begin(self.effect_of_absent(&[host]));
            run.causes().set_safe_beside(cause.id, known);
            let _off = self.stop(&host.servers())?;
            let _cable = run.site.pull_cable(&host.name)?;
            // Health reports no store that is in maintenance.
            self.last(&cause, host, &[])?;
        }

        run.insist(&format!("admin maintenance {} --end", host.name))?;
        ensure!(!is_late, "the masters had a majority, but gave no verdict in time: {}", answer.text);
        Ok(if answer.is_yes { Ending::Done } else { Ending::Declined })
    }

    /// The stores of a host in the order of its slots, once the masters know them.
    fn stores_of(&self, host: &Host) -> anyhow::Result<Vec<StoreInfo>> {
        self.run.retry(|| {
            let known = self.run.stores()?;
            let info = |store: Option<StoreId>| {
                let found =
                    known.iter().find(|info| Some(info.store) == store && info.addr.ip() == host.addr);
                found.cloned().with_context(|| format!("the masters do not know each disk of {}", host.name))
            };
            locked(&host.hardware).disks.iter().map(|disk| info(disk.store()?)).collect()
        })
    }

    /// Drains stores of a host, which `name` stands for. Returns whether they were called empty.
    fn drain(&self, host: &Host, name: &str, stores: &[StoreId]) -> anyhow::Result<bool> {
        let run = self.run;
        let _cause = run.begin(Effect { is_load: true, is_drain: true, ..Effect::default() });
        let began = run.now();
        let before = archive::replicas_on(run, stores)?;
        let mut least = (u64::MAX, began);
        let mut has_stalled = || {
            let view = locked(&run.view);
            let used =
                view.stores.iter().filter(|info| stores.contains(&info.store)).map(|info| info.used).sum();
            if used < least.0 {
                least = (used, run.now());
            }
            run.now() - least.1 > DRAIN_STALL_MAX || run.has_reached(Phase::Ending)
        };

        while !run.cairn_until(&format!("admin drain {name} --wait"), &mut has_stalled)?.is_yes {
            if has_stalled() || !run.sleep_before(Phase::Ending, Duration::from_secs(5)) {
                return run.insist(&format!("admin drain {name} --undo")).map(|_| false);
            }
        }

        if let Some(lack) = archive::find_lack(run, &before, stores)?
            && !run.causes().is_other_host_given_up(host.index, run.since(began))
        {
            run.find(anyhow::anyhow!("the drain has called {name} of {} empty, but {lack}", host.name));
        }
        Ok(true)
    }

    fn drain_disk(&mut self, host: &Host) -> anyhow::Result<Ending> {
        let stores = self.stores_of(host)?;
        let slot = self.rng.random_range(0..stores.len());
        let store = stores[slot].store;
        self.announce(&format!("{store} of {}", host.name));
        if !self.drain(host, &store.to_string(), &[store])? {
            return Ok(Ending::Declined);
        }

        let cause = self.run.begin(Effect { fails_disk: true, ..Effect::on_stores(&[host.index]) });
        locked(&host.hardware).disks[slot].die()?;
        let off = self.stop(&[host.service(Unit::Chunkserver)])?;
        self.insert_new_disk(&cause, host, slot)?;
        drop((off, cause));
        wait_for_disks(self.run, host)?;
        self.forget(&[store]).map(|()| Ending::Done)
    }

    fn remove_host(&self, host: &Host) -> anyhow::Result<Ending> {
        let run = self.run;
        // A loss meanwhile could leave too few hosts for a repair.
        let Ok(_loss) = run.loss.try_lock() else { return Ok(Ending::Skipped) };
        let all = run.stores()?;
        let used: u64 = all.iter().map(|info| info.used).sum();
        let left: u64 = all.iter().filter(|info| info.addr.ip() != host.addr).map(|info| info.capacity).sum();
        if run.site.members().count() <= run.site.layout.hosts_min() || used * 100 > left * FULL_PERCENT_MAX {
            return Ok(Ending::Skipped);
        }

        let infos = self.stores_of(host)?;
        let stores = Vec::from_iter(infos.iter().map(|info| info.store));
        self.announce(&host.name);
        if !self.drain(host, &host.name, &stores)? {
            return Ok(Ending::Declined);
        }
        host.set_in_cluster(false);
        let cause = run.begin(Effect::on_stores(&[host.index]));
        self.destroy(host)?;
        drop(cause);

        self.forget(&stores)?;
        self.revoke(infos[0].server).map(|()| Ending::Done)
    }

    fn replace_disk(&mut self, host: &Host) -> anyhow::Result<Ending> {
        let Ok(_loss) = self.run.loss.try_lock() else { return Ok(Ending::Skipped) };
        let stores = self.stores_of(host)?;
        let slot = self.rng.random_range(0..stores.len());
        let store = stores[slot].store;
        let mut hardware = locked(&host.hardware);
        self.announce(&format!("{store} of {}", host.name));
        let cause = self.run.begin(Effect { fails_disk: true, ..Effect::on_stores(&[host.index]) });
        hardware.disks[slot].die()?;
        drop(hardware);

        let lasted = self.last(&cause, host, STORE_SIGNS);
        self.insert_new_disk(&cause, host, slot)?;
        wait_for_disks(self.run, host)?;
        self.repair_without(&[store]).and(lasted).map(|()| Ending::Done)
    }

    fn insert_new_disk(&self, cause: &Ongoing<'_>, host: &Host, slot: usize) -> anyhow::Result<()> {
        let mut hardware = locked(&host.hardware);
        self.release(cause, host, || hardware.disks[slot].remove())?;
        hardware.disks[slot].forget_device();
        hardware.disks[slot] = self.run.site.new_disk(host, slot)?;
        Ok(())
    }

    fn replace_host(&self, host: &Host) -> anyhow::Result<Ending> {
        let run = self.run;
        let Ok(_loss) = run.loss.try_lock() else { return Ok(Ending::Skipped) };
        let infos = self.stores_of(host)?;
        self.announce(&host.name);
        let off = run.begin(self.effect_of_absent(&[host]));
        let cable = run.site.pull_cable(&host.name)?;
        self.destroy(host)?;
        let lasted = self.last(&off, host, STORE_SIGNS);

        let absent = run.begin(Effect { cut_clients: vec![], ..self.effect_of_absent(&[host]) });
        drop((cable, off));
        self.remove_master(host)?;
        self.revoke(infos[0].server)?;
        run.site.equip(host, &mut locked(&host.hardware))?;
        join(run, host)?;
        wait_for_masters(run)?;

        let _repair = run.begin(Effect::on_stores(&[host.index]));
        drop(absent);
        let stores = Vec::from_iter(infos.iter().map(|info| info.store));
        self.repair_without(&stores).and(lasted).map(|()| Ending::Done)
    }

    /// Switches a host off, and erases its disks.
    fn destroy(&self, host: &Host) -> anyhow::Result<()> {
        let mut hardware = locked(&host.hardware);
        host.servers().into_iter().for_each(|id| self.run.site.services.install(id, None));
        let _off = self.kill(&host.servers())?;
        hardware.all().try_for_each(|disk| self.run.retry(|| disk.remove()))?;
        *hardware = Hardware::default();
        Ok(())
    }

    /// Types a command until its work is done. An attempt without an answer may have had its effect.
    fn insist_while(&self, line: &str, is_due: impl Fn() -> anyhow::Result<bool>) -> anyhow::Result<()> {
        self.run.retry(|| if is_due()? { self.run.cairn(line)?.into_yes(line).map(drop) } else { Ok(()) })?;
        Ok(())
    }

    fn remove_master(&self, host: &Host) -> anyhow::Result<()> {
        let masters = || anyhow::Ok(self.run.wait(self.run.client().admin().status())?.masters);
        let Some((id, ..)) = masters()?.into_iter().find(|(_, addr, _)| *addr == host.master_addr()) else {
            return Ok(());
        };
        self.insist_while(&format!("admin master remove {id}"), || {
            Ok(masters()?.iter().any(|one| one.0 == id))
        })
    }

    fn revoke(&self, server: ServerId) -> anyhow::Result<()> {
        self.insist_while(&format!("admin certs revoke {server}"), || {
            let members = self.run.wait(self.run.client().admin().members())?;
            Ok(members.iter().any(|member| member.who == Principal::Server(server)))
        })
    }

    fn forget(&self, stores: &[StoreId]) -> anyhow::Result<()> {
        stores.iter().try_for_each(|store| {
            let is_listed = || Ok(self.run.stores()?.iter().any(|info| info.store == *store));
            self.insist_while(&format!("admin forget {store}"), is_listed)
        })
    }

    /// Waits for the repair after the loss of these stores, and takes them off the list.
    fn repair_without(&self, stores: &[StoreId]) -> anyhow::Result<()> {
        // Otherwise the repair of coded chunks would wait for ten minutes.
        for store in stores.iter().filter(|_| self.run.site.layout.data_strips().is_some()) {
            let is_due = || Ok(self.run.stores()?.iter().any(|info| info.store == *store && !info.given_up));
            self.insist_while(&format!("admin accept-loss {store} --yes"), is_due)?;
        }
        self.run.insist("admin repair --wait")?;
        self.forget(stores)
    }

    fn add_host(&self) -> anyhow::Result<Ending> {
        let site = &self.run.site;
        let free = site.hosts.iter().take(site.layout.hosts + 1).filter_map(claim);
        let Some((host, _turn)) = free.into_iter().find(|(host, _)| !host.is_in_cluster()) else {
            return Ok(Ending::Skipped);
        };
        self.announce(&host.name);
        site.equip(host, &mut locked(&host.hardware))?;
        join(self.run, host).map(|()| Ending::Done)
    }

    fn add_disk(&self, host: &Host) -> anyhow::Result<Ending> {
        let site = &self.run.site;
        let mut hardware = locked(&host.hardware);
        if hardware.disks.len() == *DISKS.end() {
            return Ok(Ending::Skipped);
        }
        self.announce(&host.name);
        let disk = site.new_disk(host, hardware.disks.len())?;
        hardware.disks.push(disk);
        site.configure_chunkserver(host, &hardware)?;
        drop(hardware);

        let cause = self.run.begin(Effect::on_stores(&[host.index]));
        drop((self.stop(&[host.service(Unit::Chunkserver)])?, cause));
        wait_for_disks(self.run, host).map(|()| Ending::Done)
    }

    fn swap_disks(&mut self, host: &Host) -> anyhow::Result<Ending> {
        let run = self.run;
        // Until the replicas have moved apart again, the loss of one host could take two of a chunk.
        let (Ok(_loss), Some((other, _turn))) = (run.loss.try_lock(), self.hosts().skip(1).find_map(claim))
        else {
            return Ok(Ending::Skipped);
        };
        let pair = if host.index < other.index { [host, other] } else { [other, host] };
        let hardware = pair.map(|host| locked(&host.hardware));
        self.announce(&format!("{} and {}", host.name, other.name));
        let _cause = run.begin(Effect::on_stores(&pair.map(|host| host.index)));
        let off = self.stop(&pair.map(|host| host.service(Unit::Chunkserver)))?;
        let [one, another] =
            hardware.each_ref().map(|it| &it.disks[self.rng.random_range(0..it.disks.len())]);
        one.swap_with(another)?;
        drop((off, hardware));

        pair.iter().try_for_each(|host| wait_for_disks(run, host))?;
        let first = self.stores_of(host)?;
        let second = self.stores_of(other)?;
        let is_one_server = |stores: &[StoreInfo]| stores.iter().all(|info| info.server == stores[0].server);
        if first[0].server == second[0].server || !is_one_server(&first) || !is_one_server(&second) {
            let servers = [first, second]
                .map(|stores| Vec::from_iter(stores.iter().map(|info| info.server.to_string())));
            bail!("the disks of {} and {} now belong to the servers {servers:?}", host.name, other.name);
        }
        run.retry(|| archive::check_replicas(run))?;
        run.insist("admin repair --wait").map(|_| Ending::Done)
    }
}

/// Waits until each of the first hosts has a master that votes.
pub(super) fn wait_for_masters(run: &Run<'_>) -> anyhow::Result<()> {
    run.retry(|| {
        let masters = run.wait(run.client().admin().status())?.masters;
        let voters = masters.iter().filter(|(_, _, votes)| *votes).count();
        ensure!(voters == super::site::MASTERS, "the masters are {masters:?}");
        Ok(())
    })
}

fn claim(host: &Host) -> Option<(&Host, MutexGuard<'_, ()>)> {
    Some((host, host.work.try_lock().ok()?))
}
