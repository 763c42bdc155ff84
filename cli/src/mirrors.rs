//! `cairn mirror`, `send` and `receive`. The crate `mirror` does the work; this folder connects and prints.

mod status;
pub(crate) mod streams;

use crate::args::{Mirror, MirrorCommand, Sides, split_side};
use crate::files::snapshot::{open_directory, print_reached, tell};
use crate::support::connect::{run_to_end, with_client};
use crate::support::find_cluster::find;
use crate::support::output::{notice, plural, print_as, printable};
use crate::support::paths::{parse_path, resolve};
use anyhow::{Context, Result, ensure};
use client::Client;
use common::wire::client_master::snapshots::MirrorRole;
use mirror::{FrameReader, FrameWriter, Mismatch, Pair, Permissions, Site, Ssh};
use serde_json::json;
use status::status;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;
use streams::{Meter, async_file};
use tokio::time::Instant;

/// After a failure, a mirror waits for its period, but at most this long.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

pub fn run(mut args: Mirror, cluster: &Option<String>, json: bool) -> Result<()> {
    let Some(mut command) = args.command.take() else { return run_to_end(keep_up(&args, cluster, json)) };
    let cluster = &take_cluster(&mut command)?.or(cluster.clone());
    match command {
        MirrorCommand::Verify(sides) => run_to_end(verify(&sides, cluster, json)),
        MirrorCommand::Status { dir } => with_client(find(cluster)?, |client| status(client, dir, json)),
        MirrorCommand::Promote { dir } => with_client(find(cluster)?, async |client| {
            let (directory, path) = open_directory(&client, &dir).await?;
            let reached = mirror::promote(&directory).await.with_context(|| printable(&path))?;
            let words = if reached.was_done_before {
                "was promoted before, and has changed since its last copy,"
            } else {
                "can be used now; its last copy is"
            };
            print_reached(&path, words, &reached.received, json);
            Ok(())
        }),
        MirrorCommand::End { dir, peer, force } => with_client(find(cluster)?, async |client| {
            let (directory, path) = open_directory(&client, &dir).await?;
            mirror::end_mirror(&directory, peer.as_deref(), force).await.with_context(|| printable(&path))
        }),
        MirrorCommand::Serve { only, send_only } => with_client(find(cluster)?, async |client| {
            let directories = only.iter().map(|dir| parse_path(dir)).collect();
            let input = async_file(std::io::stdin())?;
            let output = async_file(std::io::stdout())?;
            let allowed = Permissions { directories, is_send_only: send_only };
            Ok(mirror::serve(client, tell, allowed, FrameReader::new(input), FrameWriter::new(output))
                .await?)
        }),
    }
}

/// Takes the cluster from the front of a command's only directory, if that is written as `CLUSTER:/DIR`.
fn take_cluster(command: &mut MirrorCommand) -> Result<Option<String>> {
    use MirrorCommand::{End, Promote, Status};
    let (Status { dir: Some(dir) } | Promote { dir } | End { dir, .. }) = command else { return Ok(None) };
    let (Some(cluster), path) = split_side(dir) else { return Ok(None) };
    ensure!(cluster != b"ssh", "this command does not work over ssh; type it on that host");
    let cluster = String::from_utf8_lossy(cluster).into_owned();
    *dir = OsStr::from_bytes(path).into();
    Ok(Some(cluster))
}

async fn connect(sides: &Sides, cluster: &Option<String>) -> Result<Pair> {
    let site = async |typed: &Option<OsString>| {
        let typed = typed.as_deref().expect("the parser requires both sides");
        connect_site(typed, sides, cluster).await.with_context(|| printable(typed.as_bytes()))
    };
    let (source, copy) = tokio::try_join!(site(&sides.from), site(&sides.to))?;
    Ok(Pair { source, copy, tell })
}

async fn connect_site(typed: &OsStr, sides: &Sides, cluster: &Option<String>) -> Result<Site> {
    let name = printable(typed.as_bytes());
    let (cluster, path) = match split_side(typed) {
        (Some(b"ssh"), [b'/', b'/', rest @ ..]) => {
            let slash = rest.iter().position(|byte| *byte == b'/').filter(|slash| *slash > 0);
            let (host, path) = rest.split_at(slash.context("name a host and a directory: ssh://HOST/DIR")?);
            let command = sides.ssh.clone();
            let remote_command = sides.remote_cairn.clone();
            let ssh = Ssh { command, destination: String::from_utf8_lossy(host).into(), remote_command };
            return Ok(Site::over_ssh(name, &ssh, parse_path(OsStr::from_bytes(path)))?);
        }
        (Some(named), path) => {
            let named = String::from_utf8_lossy(named).into_owned();
            let is_cluster = named.contains(':') || std::path::Path::new(&named).exists();
            ensure!(
                is_cluster,
                "there is no credential file or directory {named}; for a host, write ssh://HOST/DIR"
            );
            (Some(named), path)
        }
        (None, path) => {
            // Otherwise `other.toml:home` would be copied into the cluster of the source, under that name.
            let is_plain = path.starts_with(b"/") && !path.contains(&b':');
            ensure!(
                is_plain,
                "write /DIR, CLUSTER:/DIR or ssh://HOST/DIR; a path with a colon needs its cluster"
            );
            (cluster.clone(), path)
        }
    };
    let client = Client::connect(find(&cluster)?).await?;
    let path = resolve(&client, OsStr::from_bytes(path)).await?;
    Ok(Site::of_client(name, client, path, tell))
}

/// Brings the copy up to date: once, or with `--every` until the process is ended.
async fn keep_up(args: &Mirror, cluster: &Option<String>, json: bool) -> Result<()> {
    let mut has_connected = false;
    // The period, until the clusters know it.
    let mut unrecorded = args.every;
    loop {
        let mut is_refused = false;
        let done = match connect(&args.sides, cluster).await {
            Ok(mut pair) => {
                has_connected = true;
                let done = run_rounds(&mut pair, &mut unrecorded, args, json).await;
                is_refused =
                    done.as_ref().is_err_and(|error| matches!(error.reason(), mirror::Error::Refused(_)));
                pair.close(done).await.map_err(Into::into)
            }
            Err(error) => Err(error),
        };
        if let Some(period_ms) = unrecorded
            && expect_rounds(&args.sides, cluster, period_ms, !is_refused).await
        {
            unrecorded = None;
        }
        let (Err(error), Some(period_ms), true) = (&done, args.every, has_connected) else { return done };
        let pause = RETRY_PAUSE_MAX.min(Duration::from_millis(period_ms));
        notice(format_args!("{error:#}; trying again in {} s", pause.as_secs()));
        tokio::time::sleep(pause).await;
    }
}

/// Makes health warn of a mirror whose first round has failed. Returns whether any side will.
async fn expect_rounds(sides: &Sides, cluster: &Option<String>, period_ms: u64, creates_copy: bool) -> bool {
    let (Some(from), Some(to)) = (&sides.from, &sides.to) else { return false };
    let record = async |own: &OsString, role, peer: &OsString| {
        ensure!(!own.as_bytes().starts_with(b"ssh://"), "it is behind ssh");
        let site = connect_site(own, sides, cluster).await?;
        Ok(site
            .expect_rounds(
                role,
                &printable(peer.as_bytes()),
                period_ms,
                creates_copy && role == MirrorRole::Copy,
            )
            .await?)
    };
    let (source, copy) =
        tokio::join!(record(from, MirrorRole::Source, to), record(to, MirrorRole::Copy, from));
    tracing::debug!(?source, ?copy, "recording the period");
    source.or(copy).is_ok()
}

async fn run_rounds(
    pair: &mut Pair,
    unrecorded: &mut Option<u64>,
    args: &Mirror,
    json: bool,
) -> mirror::Result<()> {
    loop {
        let began = Instant::now();
        let meter = Meter::new();
        let round = meter.show_during(pair.round(args.every, args.discard_changes, meter.progress())).await?;
        *unrecorded = None;
        meter.print(&round.received, json);
        match args.every {
            _ if round.was_resumed => {}
            Some(period_ms) => tokio::time::sleep_until(began + Duration::from_millis(period_ms)).await,
            None => return Ok(()),
        }
    }
}

async fn verify(sides: &Sides, cluster: &Option<String>, json: bool) -> Result<()> {
    let mut pair = connect(sides, cluster).await?;
    let mut different = 0;
    let mut report = |path: &[u8], mismatch| {
        let what = match mismatch {
            Mismatch::OnlyAtSource => "only at the source",
            Mismatch::OnlyAtCopy => "only at the copy",
            Mismatch::Attributes => "other attributes",
            Mismatch::Data => "other data",
        };
        let path = if path.is_empty() { ".".into() } else { printable(path) };
        different += 1;
        print_as(json, &json!({"path": path, "difference": what}), format_args!("{path}: {what}"));
    };
    let verified = pair.verify(&mut report).await;
    let mirror::Verified { snapshot, names } = pair.close(verified).await?;
    let snapshot = printable(&snapshot);
    let text = format!("{snapshot}: {} compared, {different} different", plural(names, "name", "names"));
    print_as(json, &json!({"snapshot": snapshot, "names": names, "different": different}), text);
    ensure!(
        different == 0,
        "the copy differs; to have a file sent again, replace it at the source by a copy of itself"
    );
    Ok(())
}
