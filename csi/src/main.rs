//! The Kubernetes driver. One program has all roles, which the chart in `ops/kubernetes` starts:
//!
//! | Role | Runs | Does |
//! |---|---|---|
//! | `node` | On each node, privileged | Mounts volumes for the kubelet, and is the keeper of these mounts |
//! | `hold` | On each node | Keeps the mounts alive while `node` is replaced |
//! | `controller` | Once | Creates, clones, grows and deletes volumes, and renews their credentials |
//! | `server` | In the pods of masters and chunkservers | Founds or joins the cluster, and delays a stop until the cluster can spare the server |

mod api;
mod controller;
mod credential;
mod hold;
mod mount_options;
mod node;
mod one_node;
mod pulse;
mod quantity;
mod records;
mod rpc;
mod server;

use clap::Parser;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::path::PathBuf;
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

/// The log level, unless `CAIRN_LOG` sets another. kube would repeat each error that its caller reports.
const LOG_FILTER_DEFAULT: &str = "info,kube_client=off";

/// The Kubernetes driver of Cairn. The Helm chart starts it.
#[derive(Parser)]
#[command(version)]
enum Role {
    /// Mount volumes for the kubelet of this node
    Node(node::Args),
    /// Keep the mounts of this node alive while `node` is replaced
    Hold(hold::Args),
    /// Create, grow and delete volumes
    Controller(controller::Args),
    /// Steps in the pod of a master or chunkserver
    #[command(subcommand)]
    Server(server::Step),
    /// Check that `node` or `hold` is at work
    Probe(pulse::Probe),
    /// Make one system call that can wait for a mount
    #[command(subcommand, hide = true)]
    Call(node::calls::Call),
}

fn main() -> ExitCode {
    let role = Role::parse();
    let filter = EnvFilter::try_from_env("CAIRN_LOG").unwrap_or_else(|_| EnvFilter::new(LOG_FILTER_DEFAULT));
    tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).with_writer(std::io::stderr).init();
    // Each mount takes several descriptors, and container runtimes may set a soft limit of 1,024.
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    // Exit on any panic: the thread may have been a keeper, whose mount the next process then takes over.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::exit(101);
    }));
    let done = match role {
        Role::Node(args) => run(node::run(args, wait_for_sigterm())),
        Role::Hold(args) => run(hold::run(args, wait_for_sigterm())),
        Role::Controller(args) => run(until_terminated(controller::run(args))),
        Role::Server(step) => run(until_terminated(server::run(step))),
        Role::Probe(probe) => probe.check(),
        Role::Call(call) => return call.execute(),
    };
    done.map_or_else(
        |error| {
            eprintln!("cairn-csi: {error:#}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

/// The path of `cairn`, which lies beside this program.
fn cairn_program() -> anyhow::Result<PathBuf> {
    let program = std::env::current_exe()?.with_file_name("cairn");
    anyhow::ensure!(program.exists(), "{} is missing: the image needs both programs", program.display());
    Ok(program)
}

fn run(role: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let done = runtime.block_on(role);
    runtime.shutdown_background();
    done
}

async fn wait_for_sigterm() {
    signal(SignalKind::terminate()).expect("SIGTERM can be caught").recv().await;
}

/// Runs a role until SIGTERM. PID 1 of a container ignores signals for which it has no handler.
async fn until_terminated(role: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    tokio::select! {
        done = role => done,
        () = wait_for_sigterm() => anyhow::bail!("ended by SIGTERM"),
    }
}
