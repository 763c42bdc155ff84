//! Drills in which a server or the network fails only in part. No call may fail, writes must soon go on, and
//! health must name the cause.
//!
//! The cluster has three chunkservers, so no chunk can avoid the victim. All clients are in the victim's
//! rack, which makes it the primary of their chunks.

mod clocks;
mod name_servers;
mod writer;

use super::{HEALTH_REPORT_TIMEOUT, wait_until_repaired};
use crate::drill::load::{self, Load, LoadPlan, PutPattern, Report};
use crate::drill::outcome::format_seconds;
use crate::drill::{LEADER_GRACE, Outcome, Setup, leader, store_of, unprompted_events};
use crate::health;
use crate::timeline::{self, MarkKind};
use anyhow::{Context, ensure};
use client::{Client, Config};
use common::StoreId;
use common::problem::ProblemCode;
use common::wire::StoreInfo;
use name_servers::NameServers;
use ops::cannot_run::CannotRun;
use ops::cluster::{Cluster, Spec};
use ops::net::Net;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use std::path::Path;
use std::time::{Duration, Instant};
use writer::{LATER_WRITES, Writer};

const VICTIM: &str = "cs1";
const VICTIM_RACK: &str = "r1";
/// No operation may wait for longer.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The limit for a client that has met the fault before. To detect it again would take longer.
const LATER_WAIT_MAX: Duration = Duration::from_millis(2500);
/// The load is light, so that the waits come from the fault, and little is left to repair.
const PUTS: PutPattern = PutPattern { blocks: 4, pause: Duration::from_secs(1) };
const OP_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The other hosts send packets of up to 1,500 bytes.
const WRONG_MTU_BYTES: u32 = 1400;
/// Health needs three outages, and does not count one that begins right after an election.
const FLAPS: u32 = 4;
/// How long a flapping link keeps each state after the masters have noticed it.
const FLAP_HOLD_TIME: Duration = Duration::from_secs(3);
/// Every server has more descriptors open than this.
pub(crate) const DESCRIPTORS_MAX: u64 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SickFault {
    ClosedPort,
    WrongMtu,
    ClientMissesServer,
    SilentNameServer,
    WrongClock,
    FlappingLink,
    NoDescriptors,
}

/// Runs each repeat on a new cluster, since masters and health remember these faults for minutes.
pub(in crate::drill) async fn run(
    fault: SickFault,
    setup: Setup<'_>,
    outcome: &mut Outcome,
) -> anyhow::Result<()> {
    let spec = Spec::small(3, 3);
    let mut net = Net::new(spec.names())?;
    std::fs::create_dir_all(setup.home).with_context(|| format!("make {}", setup.home.display()))?;
    let home = setup.home.canonicalize()?;
    let name_servers = match fault {
        SickFault::SilentNameServer => Some(NameServers::start(&mut net, &home).await?),
        _ => None,
    };

    for number in 0..setup.repeats {
        let dir = home.join(format!("round{number}"));
        let mut cluster = Cluster::open_on(&dir, &spec, setup.binary, Some(net))?;
        if fault == SickFault::WrongClock {
            clocks::install(&mut cluster, &home)?;
        }
        cluster.start_all()?;

        let client = health::begin(&mut cluster).await?;
        // Direct reads of the stores' files would bypass the network.
        let config = Config { rack: VICTIM_RACK.into(), reads_here: false, ..cluster.client_config()? };
        let store = store_of(&cluster, VICTIM)?;
        let writer = Writer::prepare(&config, store).await.context("create the writer's files")?;
        let mut round = Round {
            cluster: &mut cluster,
            home: &home,
            name_servers: name_servers.as_ref(),
            client,
            store,
            writer,
            outcome: &mut *outcome,
        };
        round.run(fault, config, number).await.with_context(|| format!("round {number}"))?;

        health::finish(&mut cluster).await?;
        net = cluster.net.take().expect("the cluster was opened on a network");
        std::fs::remove_dir_all(&dir).with_context(|| format!("remove {}", dir.display()))?;
    }
    Ok(())
}

struct Round<'a> {
    cluster: &'a mut Cluster,
    home: &'a Path,
    name_servers: Option<&'a NameServers>,
    client: Client,
    /// The store of `VICTIM`.
    store: StoreId,
    writer: Writer,
    outcome: &'a mut Outcome,
}

impl Round<'_> {
    async fn run(&mut self, fault: SickFault, config: Config, number: u32) -> anyhow::Result<()> {
        let plan = LoadPlan { op_interval: OP_INTERVAL, ..LoadPlan::of_round(number, PUTS) };
        let load = Load::start(config, plan.clone()).await.context("start the load")?;
        tokio::time::sleep(LEADER_GRACE).await;

        load.mark_fault();
        let struck = Instant::now();
        timeline::mark_failure(self.outcome.drill.description);
        self.inject(fault).await.context("during the fault")?;

        // The load stops first, since the end of the fault could release a client that is stuck.
        load.mark_end_of_fault();
        let Report { percent_during_fault, op_stats, acked, registers, .. } =
            load.stop().await.context("finish the load")?;
        self.outcome.add_op_stats(op_stats);
        for (kind, percent) in percent_during_fault {
            self.outcome.add_load_during_fault(kind, percent);
        }
        self.end(fault).context("end the fault")?;
        timeline::mark_recovery(MarkKind::Step, "the failure is over");

        let client = self.cluster.wait_until_healthy().await?;
        wait_until_repaired(&client).await.context("wait for the repair")?;
        self.outcome.repair_times.push(struck.elapsed());
        self.outcome.events.extend(unprompted_events(&client).await?);

        self.outcome.count(load::LINEARIZABLE_LABEL, registers.check(self.cluster.dir())?);
        self.outcome.count("operations acknowledged", acked.len() as u64);
        let verified = load::verify(&client, &plan, &acked).await.context("verify the data")?;
        self.outcome.count("operations verified", verified);
        self.writer.verify(&client).await.context("verify the data")?;
        check_waits(self.outcome)
    }

    async fn inject(&mut self, fault: SickFault) -> anyhow::Result<()> {
        match fault {
            SickFault::ClosedPort => {
                let port = self.store_info().await?.addr.port();
                self.filter_packets(&format!("tcp dport {port}")).await
            }
            // A veth passes offloaded segments of any size, so a filter drops what a real card would.
            SickFault::WrongMtu => self.filter_packets(&format!("meta length > {WRONG_MTU_BYTES}")).await,
            SickFault::ClientMissesServer => {
                self.filter_packets(&format!("ip saddr {}", Net::own_addr())).await?;
                let info = self.store_info().await?;
                ensure!(info.up && !info.doubted, "{VICTIM} is down or suspected, but only clients miss it");
                Ok(())
            }
            SickFault::SilentNameServer => self.silence_name_server().await,
            SickFault::WrongClock => self.shift_clocks().await,
            SickFault::FlappingLink => self.flap_link().await,
            SickFault::NoDescriptors => {
                self.starve_chunkserver().await?;
                self.starve_leader().await
            }
        }
    }

    /// Undoes what `inject` has left in place.
    fn end(&mut self, fault: SickFault) -> anyhow::Result<()> {
        match fault {
            SickFault::ClosedPort | SickFault::WrongMtu | SickFault::ClientMissesServer => {
                self.net().remove_packet_loss(VICTIM)
            }
            SickFault::SilentNameServer => {
                self.name_servers().set_first_silent(false);
                let mut killed = self.cluster.names()?;
                killed.retain(|name| self.cluster.pid(name).is_none());
                killed.iter().try_for_each(|name| self.cluster.start(name))
            }
            SickFault::WrongClock | SickFault::FlappingLink | SickFault::NoDescriptors => Ok(()),
        }
    }

    /// Drops the packets to the victim that match an expression of nftables.
    async fn filter_packets(&mut self, expression: &str) -> anyhow::Result<()> {
        self.net().drop_incoming(VICTIM, expression)?;
        self.writer.write_all(self.outcome).await?;
        self.count_effect("packets dropped", self.net().dropped_packets(VICTIM)?)?;
        self.expect_problem(ProblemCode::StoreUnreachable, VICTIM).await
    }

    /// Only new connections need names, so the leader is killed, too. Health knows nothing of name servers.
    async fn silence_name_server(&mut self) -> anyhow::Result<()> {
        let name = leader(&self.client).await?;
        self.name_servers().set_first_silent(true);
        self.cluster.kill(&name)?;
        self.writer.write_all(self.outcome).await?;
        self.count_effect("DNS queries unanswered", self.name_servers().take_unanswered())?;
        self.expect_problem(ProblemCode::MasterDown, &name).await
    }

    async fn shift_clocks(&mut self) -> anyhow::Result<()> {
        let name = leader(&self.client).await?;
        let _leader = clocks::shift(self.home, self.cluster.pid(&name).context("the leader does not run")?)?;
        let _victim = clocks::shift(self.home, self.worker_pid()?)?;
        self.writer.write_all(self.outcome).await?;
        self.expect_problem(ProblemCode::ClocksDiffer, &format!("{name} at ")).await?;
        clocks::check_new_directory(&self.client).await
    }

    async fn flap_link(&mut self) -> anyhow::Result<()> {
        for flap in 0..FLAPS {
            self.net().disconnect(VICTIM)?;
            timeline::mark_failure(format!("the link of {VICTIM} is down"));
            if flap == 0 {
                self.writer.write_all(self.outcome).await?;
            }
            self.wait_for_store(false).await?;
            tokio::time::sleep(FLAP_HOLD_TIME).await;

            self.net().reconnect(VICTIM)?;
            timeline::mark_recovery(MarkKind::Step, format!("the link of {VICTIM} is up"));
            self.wait_for_store(true).await?;
            tokio::time::sleep(FLAP_HOLD_TIME).await;
        }
        self.expect_problem(ProblemCode::ServersFlapping, VICTIM).await
    }

    /// The servers notice their lack of descriptors when the writer connects.
    async fn starve_chunkserver(&mut self) -> anyhow::Result<()> {
        let pid = self.worker_pid()?;
        let before = limit_descriptors(pid, Some(DESCRIPTORS_MAX))?;
        self.writer.write_all(self.outcome).await?;
        self.wait_for_store(false).await?;
        self.expect_problem(ProblemCode::StoreNoDescriptors, VICTIM).await?;

        limit_descriptors(pid, before)?;
        timeline::mark_recovery(MarkKind::Step, format!("{VICTIM} has descriptors again"));
        self.wait_for_store(true).await
    }

    async fn starve_leader(&mut self) -> anyhow::Result<()> {
        let name = leader(&self.client).await?;
        let pid = self.cluster.pid(&name).context("the leader does not run")?;
        timeline::mark_failure(format!("{name} has no descriptors"));
        let before = limit_descriptors(pid, Some(DESCRIPTORS_MAX))?;
        let client = self.writer.write_all(self.outcome).await?;
        ensure!(leader(&client).await? != name, "{name} still leads, although it has no descriptors");
        limit_descriptors(pid, before).map(drop)
    }

    /// Records the evidence that the fault has taken effect.
    fn count_effect(&mut self, what: &'static str, count: u64) -> anyhow::Result<()> {
        ensure!(count > 0, CannotRun(format!("the fault has no effect on this machine: 0 {what}")));
        self.outcome.count(what, count);
        Ok(())
    }

    /// Waits until health reports a problem with this code that names `subject`, and blames no disk.
    async fn expect_problem(&mut self, code: ProblemCode, subject: &str) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let problems =
                self.client.admin().health_report().await.context("ask for the cluster's health")?.problems;
            let blames_disk = problems.iter().any(|problem| problem.is(ProblemCode::DiskFailed));
            let with_code = problems.iter().filter(|problem| problem.is(code));
            let found = with_code.flat_map(|problem| &problem.items).find(|item| item.contains(subject));
            if let Some(item) = found.filter(|_| !blames_disk) {
                self.outcome.notes.push(format!("health reported {code}: {item}"));
                return Ok(());
            }
            ensure!(
                began.elapsed() <= HEALTH_REPORT_TIMEOUT,
                "health should report {code} for {subject} and no failed disk, but reports {:?}",
                Vec::from_iter(problems.iter().map(|problem| (&problem.code, &problem.items)))
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn wait_for_store(&self, is_up: bool) -> anyhow::Result<()> {
        let began = Instant::now();
        let state = if is_up { "out of service" } else { "in service" };
        while self.store_info().await?.up != is_up {
            ensure!(began.elapsed() <= HEALTH_REPORT_TIMEOUT, "the store of {VICTIM} stays {state}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn store_info(&self) -> anyhow::Result<StoreInfo> {
        let stores = self.client.admin().stores().await?;
        let info = stores.iter().find(|info| info.store == self.store);
        info.cloned().with_context(|| format!("the masters do not know {}", self.store))
    }

    fn worker_pid(&self) -> anyhow::Result<u32> {
        self.cluster.worker_pid(VICTIM).with_context(|| format!("the worker of {VICTIM} does not run"))
    }

    fn net(&self) -> &Net {
        self.cluster.net.as_ref().expect("the cluster was opened on a network")
    }

    fn name_servers(&self) -> &NameServers {
        self.name_servers.expect("the drill that silences a name server has started two")
    }
}

/// Sets a server's soft limit on open files, and returns the former one. `None` means no limit.
pub(crate) fn limit_descriptors(pid: u32, current: Option<u64>) -> anyhow::Result<Option<u64>> {
    let process = pid.try_into().ok().and_then(Pid::from_raw).with_context(|| format!("no process {pid}"))?;
    // The server has inherited its hard limit from this process.
    let limit = Rlimit { current, ..getrlimit(Resource::Nofile) };
    let before = prlimit(Some(process), Resource::Nofile, limit);
    Ok(before.with_context(|| format!("limit the open files of process {pid}"))?.current)
}

fn check_waits(outcome: &Outcome) -> anyhow::Result<()> {
    for (kind, waits) in &outcome.waits {
        let limit = if *kind == LATER_WRITES { LATER_WAIT_MAX } else { WAIT_MAX };
        let longest = waits.longest_after.iter().copied().max().unwrap_or_default();
        ensure!(
            longest <= limit,
            "the data is intact, but the longest wait of {kind} was {}, and the limit is {}",
            format_seconds(longest),
            format_seconds(limit)
        );
    }
    Ok(())
}
