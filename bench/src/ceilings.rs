//! `cairn bench ceilings`: what one store, one stream and one mount can reach.
//!
//! On a machine with few cores, all threads compete, so a measured speed says little about a larger one. The
//! CPU time of each thread does: with enough cores, the speed rises until the busiest thread fills its core.
//! Each server has a network namespace of its own, so all data crosses TCP and TLS.

mod delay;
mod figures;
mod loads;
mod mounted;
mod tables;
mod testbed;
mod threads;

use anyhow::Context;
use delay::{DelayLine, Direction};
use figures::{DelayedStream, Figures, Measurement, Setup};
use futures::future::LocalBoxFuture;
use loads::{Access, Load};
use mounted::start_mount;
use std::fs::File;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use testbed::Testbed;

/// Streams with delay last this many times as long, in a file that is this many times as large, since their
/// windows need many round trips to open.
const LONG_STREAM_FACTOR: u32 = 4;

/// The parameters of the benchmark.
#[derive(Clone, Debug)]
pub struct Ceilings {
    /// Size of the file that is read.
    pub mib: u64,
    /// Duration of each load.
    pub duration: Duration,
    /// Number of clusters with lanes, and of those without. It is at least 1.
    pub rounds: u32,
    /// What is added to each round trip of the streams with delay.
    pub delay: Duration,
    /// Limit of each TCP buffer. `None` keeps the limits of this machine.
    pub tcp_buffer_mib: Option<u32>,
    /// The program of the servers and the mount.
    pub program: PathBuf,
    /// Directory for the clusters.
    pub dir: PathBuf,
}

impl Ceilings {
    /// Measures, and shows the results. The caller must have called `ops::net::enter_namespace`.
    pub fn run(self, json: bool, report: Option<PathBuf>) -> LocalBoxFuture<'static, anyhow::Result<()>> {
        Box::pin(async move {
            if let Some(path) = &report {
                ops::files::check_writable(path)?;
            }
            let shutdown = ops::shutdown::shutdown_signal()?;
            let figures = tokio::select! {
                figures = self.measure() => figures?,
                _ = shutdown => anyhow::bail!("interrupted"),
            };
            if json {
                figures.json_lines().iter().for_each(|line| println!("{line}"));
            } else {
                tables::print(&figures);
            }
            if let Some(path) = &report {
                let page = tables::page(&figures, &self.program);
                std::fs::write(path, page).with_context(|| format!("write {}", path.display()))?;
            }
            Ok(())
        })
    }

    async fn measure(&self) -> anyhow::Result<Figures> {
        let mut figures = Figures { measurements: self.compare_lanes().await?, ..Figures::default() };
        show_progress("a mount, and streams with delay");
        let testbed = Testbed::start(self, Setup::Mount, self.mib * u64::from(LONG_STREAM_FACTOR)).await?;
        match open_device("/dev/net/tun") {
            Ok(device) => figures.streams = self.delayed_streams(&testbed, device).await?,
            Err(error) => figures.left_out.push(format!("streams with delay: {error:#}")),
        }
        match open_device("/dev/fuse") {
            Ok(_) => {
                let mount = start_mount(&self.program, testbed.dir())?;
                let access = Access::Mount(mount.point().into());
                figures.measurements.extend(testbed.measure(&access, mount.worker()?, self.duration).await?);
            }
            Err(error) => figures.left_out.push(format!("the mount: {error:#}")),
        }
        Ok(figures)
    }

    /// Clusters with and without lanes take turns, so that a change in the machine's speed affects both.
    async fn compare_lanes(&self) -> anyhow::Result<Vec<Measurement>> {
        let mut all = vec![];
        for round in 1..=self.rounds {
            for setup in [Setup::NoLanes, Setup::Lanes] {
                show_progress(&format!("round {round} of {}: {}", self.rounds, setup.name()));
                let testbed = Testbed::start(self, setup, self.mib).await?;
                let client = testbed.connect().await?;
                let access = Access::Library(client.clone());
                all.extend(testbed.measure(&access, std::process::id(), self.duration).await?);
                client.close().await;
            }
        }
        Ok(figures::medians(all))
    }

    async fn delayed_streams(&self, testbed: &Testbed, device: File) -> anyhow::Result<Vec<DelayedStream>> {
        let line = DelayLine::start(device, self.delay, testbed.net(), testbed.servers()?)?;
        let tcp_send_buffer_bytes = testbed::tcp_send_buffer_bytes()?;
        let mut streams = vec![];
        for (load, direction) in
            [(Load::StreamRead, Direction::ToServers), (Load::StreamWrite, Direction::ToClient)]
        {
            let near = self.stream(testbed, load).await?;
            line.insert(direction)?;
            let far = self.stream(testbed, load).await?;
            line.remove(direction)?;
            streams.push(DelayedStream {
                load,
                delay: self.delay,
                mb_per_s: far,
                undelayed_mb_per_s: near,
                delayed_packets: line.take_packet_count(),
                tcp_send_buffer_bytes,
            });
        }
        Ok(streams)
    }

    /// The speed in MB/s. The client is new, since TCP and the library remember the shortest round trip.
    async fn stream(&self, testbed: &Testbed, load: Load) -> anyhow::Result<f64> {
        let client = testbed.connect().await?;
        let access = Access::Library(client.clone());
        access.run(load, self.duration).await?;
        let began = Instant::now();
        let bytes = access.run(load, self.duration * LONG_STREAM_FACTOR).await?;
        let speed = load.speed(load.units(bytes) / began.elapsed().as_secs_f64());
        client.close().await;
        Ok(speed)
    }
}

fn open_device(path: &str) -> anyhow::Result<File> {
    File::options().read(true).write(true).open(path).with_context(|| format!("open {path}"))
}

fn show_progress(step: &str) {
    if std::io::stderr().is_terminal() {
        eprintln!("{step}");
    }
}

/// Changes a setting of IPv4 on a host of the benchmark's network.
fn set_ipv4(host: &str, setting: &str, value: &str) -> anyhow::Result<()> {
    let mut shell = ops::net::Net::command(host, Path::new("sh"));
    shell.arg("-c").arg(format!("echo '{value}' > /proc/sys/net/ipv4/{setting}"));
    let done = shell.output().context("start nsenter, which must be installed and in PATH")?;
    let why = String::from_utf8_lossy(&done.stderr);
    anyhow::ensure!(done.status.success(), "set {setting} on the host {host}: {}", why.trim());
    Ok(())
}
