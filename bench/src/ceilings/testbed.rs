//! A new cluster with a host for each server, whose threads are timed during loads.

use super::delay::ROUTER;
use super::figures::{Measurement, Setup, ThreadCosts};
use super::loads::{Access, DATA_FILE, Load, MIB, write_file};
use super::threads::Sample;
use super::{Ceilings, set_ipv4};
use crate::load::CpuTicks;
use anyhow::Context;
use client::{Client, Config};
use ops::cluster::{Cluster, Spec};
use ops::net::Net;
use rustix::fs::{Advice, SeekFrom, fadvise, seek};
use rustix::io::Errno;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The default number of replicas, so each store takes part in each write.
const STORES: u32 = 3;

pub(super) struct Testbed {
    cluster: Cluster,
    setup: Setup,
    /// Comes last, so that the servers end before their directory is removed.
    _home: TempDir,
}

impl Testbed {
    /// Starts the cluster with a file of this size, which all stores have in the page cache.
    pub async fn start(options: &Ceilings, setup: Setup, mib: u64) -> anyhow::Result<Testbed> {
        let home = tempfile::Builder::new().prefix("cairn-bench-").tempdir_in(&options.dir);
        let home = home.with_context(|| format!("make a directory in {}", options.dir.display()))?;
        let spec = Spec { chunkserver_extra: String::new(), ..Spec::small(1, STORES) };
        let net = Net::new([spec.names(), vec![ROUTER.to_string()]].concat())?;
        if let Some(limit) = options.tcp_buffer_mib {
            set_tcp_buffers(&spec.names(), limit)?;
        }
        let mut cluster = Cluster::open_on(&home.path().join("cluster"), &spec, &options.program, Some(net))?;
        match setup {
            Setup::NoLanes => cluster.set_variable("CAIRN_LANES", Path::new("0")),
            Setup::Lanes => cluster.set_variable("CAIRN_LANES", Path::new("2")),
            Setup::Mount => {}
        }
        cluster.start_all_interruptibly().await?;
        let client = cluster.wait_until_healthy().await?;
        write_file(&client, DATA_FILE, |len| len < mib * MIB as u64).await?;
        client.close().await;
        for name in cluster.chunkservers()? {
            let dir = cluster.dir().join(name).join("data/extents");
            fill_page_cache(&dir).with_context(|| format!("read the files in {}", dir.display()))?;
        }
        Ok(Testbed { cluster, setup, _home: home })
    }

    pub fn dir(&self) -> &Path {
        self.cluster.dir()
    }

    pub fn net(&self) -> &Net {
        self.cluster.net.as_ref().expect("the cluster was opened on a network")
    }

    pub fn servers(&self) -> anyhow::Result<Vec<String>> {
        self.cluster.names()
    }

    pub async fn connect(&self) -> anyhow::Result<Client> {
        Ok(Client::connect(Config { reads_here: false, ..self.cluster.client_config()? }).await?)
    }

    /// Runs each load, and times the threads of the stores and of the client's process.
    pub async fn measure(
        &self,
        access: &Access,
        client_pid: u32,
        duration: Duration,
    ) -> anyhow::Result<Vec<Measurement>> {
        let mut measurements = vec![];
        for load in Load::ALL {
            // Connections are opened and move to their lanes, and pools of buffers fill.
            access.run(load, duration / 4).await?;
            let stores = self.sample_stores()?;
            let client = Sample::take(client_pid)?;
            let ticks = CpuTicks::now();
            let began = Instant::now();
            let units = load.units(access.run(load, duration).await?);
            let speed = load.speed(units / began.elapsed().as_secs_f64());

            let client = ThreadCosts::new(client.used_us()?, units);
            let mut used = vec![];
            for store in &stores {
                used.extend(store.used_us()?);
            }
            let stores_per_unit = if load.is_write() { STORES } else { 1 };
            let store = ThreadCosts::new(used, units * f64::from(stores_per_unit));
            let cpu_steal = ticks.steal_since();
            measurements.push(Measurement { load, setup: self.setup, speed, store, client, cpu_steal });
        }
        Ok(measurements)
    }

    fn sample_stores(&self) -> anyhow::Result<Vec<Sample>> {
        let mut samples = vec![];
        for name in self.cluster.chunkservers()? {
            let pid = self
                .cluster
                .worker_pid(&name)
                .with_context(|| format!("the chunkserver {name} has ended"))?;
            samples.push(Sample::take(pid)?);
        }
        Ok(samples)
    }
}

impl Drop for Testbed {
    /// `Cluster` would not wait for the workers, which could then create files while `_home` is removed.
    fn drop(&mut self) {
        while let Some(name) = self.cluster.processes.last().map(|process| process.name.clone()) {
            if let Err(error) = self.cluster.kill(&name) {
                eprintln!("cairn: end {name}: {error:#}");
            }
        }
    }
}

/// Reads the written parts of a store's segments. A client would reach only the replicas that it chooses.
fn fill_page_cache(dir: &Path) -> anyhow::Result<()> {
    let mut block = vec![0; MIB];
    for entry in std::fs::read_dir(dir)? {
        let file = match File::open(entry?.path()) {
            // The store has renamed or removed an empty segment meanwhile.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            opened => opened?,
        };
        // Unwritten space counts as data once it is cached, so read-ahead would lead through the whole file.
        fadvise(&file, 0, None, Advice::Random)?;
        let mut offset = 0;
        loop {
            offset = match seek(&file, SeekFrom::Data(offset)) {
                Err(Errno::NXIO) => break,
                found => found?,
            };
            offset += file.read_at(&mut block, offset)? as u64;
        }
    }
    Ok(())
}

/// Sets the limits of TCP's buffers on these hosts, and in the network namespace of this process.
fn set_tcp_buffers(hosts: &[String], mib: u32) -> anyhow::Result<()> {
    let sizes = format!("4096 131072 {}", mib << 20);
    for setting in ["tcp_rmem", "tcp_wmem"] {
        let path = format!("/proc/sys/net/ipv4/{setting}");
        std::fs::write(&path, &sizes).with_context(|| format!("write {path}"))?;
        hosts.iter().try_for_each(|host| set_ipv4(host, setting, &sizes))?;
    }
    Ok(())
}

/// The most that a connection can send in one round trip.
pub(super) fn tcp_send_buffer_bytes() -> anyhow::Result<u64> {
    let path = "/proc/sys/net/ipv4/tcp_wmem";
    let sizes = std::fs::read_to_string(path).with_context(|| format!("read {path}"))?;
    let limit = sizes.split_whitespace().nth(2).and_then(|size| size.parse::<u64>().ok());
    limit.with_context(|| format!("{path} has no third number"))
}
