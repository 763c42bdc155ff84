//! The experiment of the GFS paper (section 6.1, "Micro-benchmarks"), with hosts in network namespaces: 16
//! chunkservers and the masters on one switch, 16 clients on another, 100 Mbit/s to each host and 1 Gbit/s
//! between the switches. The limits are those of the paper: the capacity of the links, without protocol
//! headers.

use crate::load::CpuTicks;
use crate::report::{STEAL_WARNING_THRESHOLD, steal_warning};
use anyhow::{Context, ensure};
use client::{Client, Config};
use common::limits::WRITE_BYTES_MAX;
use futures::future::LocalBoxFuture;
use ops::cluster::{Cluster, KilledOnDrop, Security, Spec};
use ops::net::{LinkRates, Net};
use rand::RngExt;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

/// Size of a region that is read, in bytes, as in the paper.
const REGION_BYTES: u64 = 4 << 20;
/// Size of an appended record in bytes: a quarter of a write, so that a chunk contains many, as in the paper.
const RECORD_BYTES: usize = WRITE_BYTES_MAX / 4;
/// Size of each file that is read, in MiB.
const FILE_MIB: u64 = 128;
const FILES: u32 = 16;
const REPLICAS: f64 = 3.0;
/// Number of masters. Together they correspond to the paper's master and its two replicas.
const MASTERS: u32 = 3;

/// The operation that the clients measure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Write the files for `Read`. This is not measured.
    Prepare,
    /// Read random regions of the files.
    Read,
    /// Write a file, one for each client.
    Write,
    /// Append to a single file.
    Append,
}

impl Phase {
    /// The measured parts, with the paper's result for 16 clients in percent of its limit (figure 3).
    const MEASURED: [(Phase, f64); 3] = [(Phase::Read, 75.0), (Phase::Write, 52.0), (Phase::Append, 38.0)];

    /// The name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Phase::Prepare => "prepare",
            Phase::Read => "read",
            Phase::Write => "write",
            Phase::Append => "append",
        }
    }

    pub fn named(name: &str) -> Option<Phase> {
        let measured = Phase::MEASURED.into_iter().map(|(part, _)| part);
        measured.chain([Phase::Prepare]).find(|part| part.name() == name)
    }
}

#[derive(Clone, Debug)]
pub struct Experiment {
    pub servers: u32,
    /// Numbers of clients, one measurement for each.
    pub clients: Vec<u32>,
    /// Capacity of the network.
    pub links: LinkRates,
    pub seconds: u64,
    /// Whether the cluster is closed, so that connections are encrypted.
    pub is_encrypted: bool,
}

impl Experiment {
    /// The limit of the network, in MB/s.
    fn network_limit(&self, part: Phase, clients: u32) -> f64 {
        let mbs = |mbit: u32| f64::from(mbit) / 8.0;
        let link = mbs(self.links.host_mbit);
        let trunk = mbs(self.links.trunk_mbit);
        let all = (f64::from(clients) * link).min(trunk);
        match part {
            Phase::Read => all,
            // Each byte is sent to as many servers as there are replicas.
            Phase::Prepare | Phase::Write => all.min(f64::from(self.servers) * link / REPLICAS),
            // All records go to the few servers of one chunk.
            Phase::Append => all.min(link),
        }
    }

    /// Creates network, cluster and clients below `dir`, measures, prints the results, and removes
    /// everything. It must run in a network namespace of its own.
    pub fn run<'a>(
        &'a self,
        dir: &'a Path,
        binary: &'a Path,
        json: bool,
    ) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        Box::pin(async move {
            let home = dir.join(format!("cairn-gfs-{:08x}", rand::random::<u32>()));
            let shutdown = ops::shutdown::shutdown_signal()?;
            let done = tokio::select! {
                done = self.measure(&home, binary, json) => done,
                _ = shutdown => Err(anyhow::anyhow!("interrupted")),
            };
            // Report the first error. A failure to remove files may only follow from it.
            done.and(std::fs::remove_dir_all(&home).with_context(|| format!("remove {}", home.display())))
        })
    }

    async fn measure(&self, home: &Path, binary: &Path, json: bool) -> anyhow::Result<()> {
        let security = if self.is_encrypted { Security::Closed } else { Security::Open };
        // All servers are in one rack, as in the paper.
        let spec = Spec { racks: 1, security, ..Spec::small(MASTERS, self.servers) };
        let most = self.clients.iter().copied().max().context("no clients")?;
        let hosts: Vec<String> = (1..=most).map(|n| format!("c{n}")).collect();
        let net = Net::shaped(spec.names(), hosts.clone(), self.links)?;
        let mut cluster = Cluster::open_on(home, &spec, binary, Some(net))?;
        cluster.start_all()?;
        let client = cluster.wait_until_healthy().await?;
        client.mkdir(b"/gfs", false, 0o755).await?;
        self.run_on_all_clients(&cluster, binary, &hosts, Phase::Prepare)?;
        if !json {
            println!(
                "{:<8} {:>7} {:>9} {:>9} {:>8} {:>7}  {:>15}",
                "", "clients", "MB/s", "limit", "percent", "paper", "MB/s a client"
            );
        }
        for (part, paper) in Phase::MEASURED {
            for clients in &self.clients {
                let cores = CpuTicks::now();
                let rates = self.run_on_all_clients(&cluster, binary, &hosts[..*clients as usize], part)?;
                let mbs: f64 = rates.iter().sum();
                let slowest = rates.iter().copied().fold(f64::MAX, f64::min);
                let fastest = rates.iter().copied().fold(0.0, f64::max);
                let limit = self.network_limit(part, *clients);
                let percent = 100.0 * mbs / limit;
                let paper = (*clients == 16).then_some(paper);
                let took = cores.steal_since();
                if json {
                    println!(
                        "{}",
                        json!({"part": part.name(), "clients": clients, "servers": self.servers, "mb_per_s": mbs,
                        "limit_mb_per_s": limit, "percent": percent, "paper_percent": paper,
                        "slowest_client_mb_per_s": slowest, "fastest_client_mb_per_s": fastest,
                        "host_mbit": self.links.host_mbit, "trunk_mbit": self.links.trunk_mbit, "host_took": took})
                    );
                } else {
                    let paper = paper.map_or("-".into(), |p| format!("{p:.0}"));
                    println!(
                        "{:<8} {clients:>7} {mbs:>9.1} {limit:>9.1} {percent:>8.1} {paper:>7}  {slowest:>6.2} - {fastest:<6.2}",
                        part.name()
                    );
                    if took > STEAL_WARNING_THRESHOLD {
                        println!("{:<8} {}", "", steal_warning(took));
                    }
                }
            }
        }
        client.close().await;
        cluster.stop_all()
    }

    /// Runs a phase on all clients concurrently, and returns their rates in MB/s. Each client is timed
    /// separately, so that a slow one does not lower the rates of the others.
    fn run_on_all_clients(
        &self,
        cluster: &Cluster,
        binary: &Path,
        hosts: &[String],
        part: Phase,
    ) -> anyhow::Result<Vec<f64>> {
        let round = rand::random::<u32>();
        let start = |(n, host): (usize, &String)| {
            let mut command = Net::command(host, binary);
            command.arg("--cluster").arg(cluster.dir()).args(["bench", "gfs-part", part.name()]);
            command.args(["--round", &round.to_string(), "--client", &n.to_string()]);
            command.args(["--seconds", &self.seconds.to_string(), "--of", &hosts.len().to_string()]);
            Ok(ClientProcess::new(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?))
        };
        let mut hosts = hosts.iter().enumerate().map(start).collect::<anyhow::Result<Vec<_>>>()?;
        // All clients are connected before any of them begins.
        hosts.iter_mut().try_for_each(|host| host.read_line().map(drop))?;
        hosts.iter_mut().try_for_each(ClientProcess::signal_start)?;
        let rate = |host: &mut ClientProcess| {
            let result: Value = serde_json::from_str(&host.read_line()?).context("what a client says")?;
            Ok(result["bytes"].as_f64().context("bytes")?
                / result["seconds"].as_f64().context("seconds")?
                / 1e6)
        };
        hosts.iter_mut().map(rate).collect()
    }
}

/// A client process on a host of its own.
struct ClientProcess {
    child: KilledOnDrop,
    output: BufReader<std::process::ChildStdout>,
}

impl ClientProcess {
    fn new(mut child: Child) -> ClientProcess {
        let output = BufReader::new(child.stdout.take().expect("it is piped"));
        ClientProcess { child: KilledOnDrop(child), output }
    }

    fn read_line(&mut self) -> anyhow::Result<String> {
        let mut line = String::new();
        ensure!(self.output.read_line(&mut line)? != 0, "a client ended without a word");
        Ok(line)
    }

    fn signal_start(&mut self) -> anyhow::Result<()> {
        Ok(self.child.0.stdin.as_mut().expect("it is piped").write_all(b"go\n")?)
    }
}

fn read_path(n: u32) -> Vec<u8> {
    format!("/gfs/read-{n}").into_bytes()
}

/// One client of a measurement.
#[derive(Clone, Copy, Debug)]
pub struct ClientRun {
    /// Makes the file names unique to this measurement.
    pub round: u32,
    pub client_index: u32,
    pub client_count: u32,
    pub seconds: u64,
}

/// Runs a part as one client: waits for a line of input, works, and prints the number of bytes.
pub fn run_client(
    config: Config,
    part: Phase,
    run: ClientRun,
) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    Box::pin(async move {
        let ClientRun { round, client_index: me, client_count: of, seconds } = run;
        let client = Client::connect(config).await?;
        println!("ready");
        client::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new())).await??;
        let began = Instant::now();
        let time = Duration::from_secs(seconds);
        let bytes = match part {
            Phase::Prepare => {
                let block: bytes::Bytes = vec![7; WRITE_BYTES_MAX].into();
                for n in (me..FILES).step_by(of as usize) {
                    let mut file = client.put(&read_path(n));
                    for _ in 0..FILE_MIB {
                        file.write_block(block.clone()).await?;
                    }
                    file.finish(0o644, 0, false).await?;
                }
                FILE_MIB << 20
            }
            Phase::Read => {
                // Like in the paper, a client remembers where the chunks of a file are.
                let mut files = vec![];
                for n in 0..FILES {
                    files.push(client.open(&read_path(n)).await?);
                }
                let mut bytes = 0;
                while began.elapsed() < time {
                    let file = &files[rand::random_range(0..FILES as usize)];
                    let regions = (FILE_MIB << 20) / REGION_BYTES;
                    let at = rand::rng().random_range(0..regions) * REGION_BYTES;
                    bytes += file.read_at(at, REGION_BYTES).await?.len() as u64;
                }
                bytes
            }
            Phase::Write => {
                let mut file = client.put(format!("/gfs/write-{round}-{me}").as_bytes());
                let block: bytes::Bytes = vec![me as u8; WRITE_BYTES_MAX].into();
                while began.elapsed() < time {
                    file.write_block(block.clone()).await?;
                }
                file.finish(0o644, 0, false).await?.length
            }
            Phase::Append => {
                let mut appender = client.appender(format!("/gfs/append-{round}").as_bytes()).await?;
                let record = vec![me as u8; RECORD_BYTES];
                let mut bytes = 0;
                while began.elapsed() < time {
                    appender.append(&record).await?;
                    bytes += record.len() as u64;
                }
                bytes
            }
        };
        println!("{}", json!({"bytes": bytes, "seconds": began.elapsed().as_secs_f64()}));
        client.close().await;
        Ok(())
    })
}
