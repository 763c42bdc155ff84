//! Keeps the servers of a soak running, as systemd would.

use crate::soak::locked;
use anyhow::Context;
use ops::cluster::{child_of, signal};
use std::collections::BTreeMap;
use std::process::{Child, Command, ExitStatus};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// A server that has ended starts again after this time.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// A kind of server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::soak) enum Unit {
    Master,
    Chunkserver,
    Gateway,
}

impl Unit {
    pub fn name(self) -> &'static str {
        match self {
            Unit::Master => "master",
            Unit::Chunkserver => "chunkserver",
            Unit::Gateway => "gateway",
        }
    }
}

/// A server, by the index of its host and its kind.
pub(in crate::soak) type ServiceId = (usize, Unit);

#[derive(Default)]
struct Service {
    /// How to start it, while it is installed.
    command: Option<Command>,
    process: Option<Child>,
    /// Whether the drill has signalled this process to end.
    is_ending: bool,
    /// The number of faults and procedures that keep it from starting.
    holds: u32,
    ended_at: Option<Instant>,
}

#[derive(Default)]
pub(in crate::soak) struct Services(Mutex<BTreeMap<ServiceId, Service>>);

/// Keeps servers from starting until it is dropped.
#[must_use]
pub(in crate::soak) struct Hold<'a> {
    services: &'a Services,
    ids: Vec<ServiceId>,
}

impl Services {
    fn with<T>(&self, id: ServiceId, work: impl FnOnce(&mut Service) -> T) -> T {
        work(locked(&self.0).entry(id).or_default())
    }

    /// Sets how a server is started. With `None`, it is started no more.
    pub fn install(&self, id: ServiceId, command: Option<Command>) {
        self.with(id, |service| service.command = command);
    }

    /// Starts the servers that should run, and returns those that have ended by themselves. The calling thread
    /// must outlive the servers, which die with it.
    pub fn supervise(&self) -> anyhow::Result<Vec<(ServiceId, ExitStatus)>> {
        let mut crashed = vec![];
        for (id, service) in locked(&self.0).iter_mut() {
            if let Some(status) = service.process.as_mut().map(Child::try_wait).transpose()?.flatten() {
                service.process = None;
                service.ended_at = Some(Instant::now());
                crashed.extend((!std::mem::take(&mut service.is_ending)).then_some((*id, status)));
            }

            let is_due = service.ended_at.is_none_or(|ended| ended.elapsed() >= RESTART_DELAY);
            let may_start = service.process.is_none() && service.holds == 0 && is_due;
            if let Some(command) = service.command.as_mut().filter(|_| may_start) {
                service.process = Some(command.spawn().with_context(|| format!("start a {}", id.1.name()))?);
            }
        }
        Ok(crashed)
    }

    /// The process that does a server's work, if it runs. For a chunkserver, that is the worker.
    pub fn pid(&self, id: ServiceId) -> Option<u32> {
        let pid = self.with(id, |service| service.process.as_ref().map(Child::id))?;
        if id.1 == Unit::Chunkserver { child_of(pid) } else { Some(pid) }
    }

    /// All servers that run, each with the process that does its work.
    pub fn running(&self) -> Vec<(ServiceId, u32)> {
        let ids = Vec::from_iter(locked(&self.0).keys().copied());
        ids.into_iter().filter_map(|id| Some((id, self.pid(id)?))).collect()
    }

    pub fn hold(&self, ids: &[ServiceId]) -> Hold<'_> {
        ids.iter().for_each(|id| self.with(*id, |service| service.holds += 1));
        Hold { services: self, ids: ids.into() }
    }
}

impl Hold<'_> {
    /// Sends a signal that ends the servers.
    pub fn signal(&self, name: &str) -> anyhow::Result<()> {
        self.signal_by(name, Some)
    }

    /// Kills the workers of chunkservers. Their parents report that to the masters, and end.
    pub fn kill_workers(&self) -> anyhow::Result<()> {
        self.signal_by("KILL", |parent| child_of(parent).or(Some(parent)))
    }

    fn signal_by(&self, name: &str, target: impl Fn(u32) -> Option<u32>) -> anyhow::Result<()> {
        self.ids.iter().try_for_each(|id| {
            self.services.with(*id, |service| {
                service.is_ending = service.process.is_some();
                let pid = service.process.as_ref().and_then(|process| target(process.id()));
                pid.map_or(Ok(()), |pid| signal(pid, name))
            })
        })
    }

    pub fn have_ended(&self) -> bool {
        self.ids.iter().all(|id| self.services.with(*id, |service| service.process.is_none()))
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.ids.iter().for_each(|id| self.services.with(*id, |service| service.holds -= 1));
    }
}

impl Drop for Services {
    fn drop(&mut self) {
        for mut process in std::mem::take(&mut *locked(&self.0)).into_values().filter_map(|s| s.process) {
            // The process may already have ended.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
