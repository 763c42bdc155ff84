//! The stages of a soak outside its faults: the deployment, the rest after each episode, and the last checks.

use super::monitor;
use super::procedures::{join_server, wait_for_disks, wait_for_masters};
use super::run::{Phase, Run};
use super::site::services::Unit;
use super::users::archive::{self, Archive};
use super::users::{Users, remove_tree};
use super::{locked, site};
use crate::health::Health;
use anyhow::{Context, anyhow, ensure};
use common::limits::ORPHAN_MS;
use common::units::format_bytes;
use std::time::Duration;

/// The space that the users' shifts take on the disks, with what they have just deleted.
const USERS_BYTES: u64 = 768 << 20;
/// The part of a small store that new chunks do not get.
const RESERVE_BYTES: u64 = 128 << 20;
/// When all chunks have their replicas, health has to be content within this time.
const CONTENT_WITHIN: Duration = Duration::from_secs(120);
/// Deleted data stays for a minute, and a store returns memory within about as long.
const RETURN_WITHIN: Duration = Duration::from_secs(180);
/// A file that was open when it was deleted stays for ten minutes.
const ORPHANS_RETURN_WITHIN: Duration = Duration::from_millis(ORPHAN_MS);
/// The data of a small put that has given up stays for an hour.
const PUTS_RETURN_WITHIN: Duration = Duration::from_secs(3600);
/// A run that is shorter than `LONG_RUN` does not wait for either if the stores soon use no more than this.
const LEFT_BYTES_MAX: u64 = 128 << 20;
const LONG_RUN: Duration = Duration::from_secs(3600);

/// Makes the cluster as `docs/deploy.md` says.
pub(super) fn deploy(run: &Run<'_>) -> anyhow::Result<()> {
    let site = &run.site;
    let hosts = &site.hosts[..site.layout.hosts];
    hosts.iter().try_for_each(|host| site.equip(host, &mut locked(&host.hardware)))?;

    let first = &hosts[0];
    let line = format!("master --config {} --init", site.config_path(first, Unit::Master));
    run.cairn_on(&first.name, &line)?.into_yes(&line)?;
    let made =
        locked(&first.hardware).master_disk.as_ref().context("no master")?.data().join("master/admin.toml");
    std::fs::copy(&made, site.launcher.admin_file()).with_context(|| format!("copy {}", made.display()))?;
    site.enable(first, Unit::Master)?;

    hosts[1..site::MASTERS].iter().try_for_each(|host| join_server(run, host, Unit::Master))?;
    hosts.iter().try_for_each(|host| join_server(run, host, Unit::Chunkserver))?;
    hosts.iter().for_each(|host| host.set_in_cluster(true));
    run.connect()?;
    wait_for_masters(run)?;
    hosts.iter().try_for_each(|host| wait_for_disks(run, host))
}

/// Stores the old data, and the files in the trash.
pub(super) fn fill(run: &Run<'_>) -> anyhow::Result<Archive> {
    let usable: u64 = run.stores()?.iter().map(|info| info.capacity.saturating_sub(RESERVE_BYTES)).sum();
    let bytes = (usable * run.site.layout.full_percent / 100).saturating_sub(USERS_BYTES).max(256 << 20);
    run.tell("setup", &format!("filling {} of the disks", format_bytes(bytes)));
    let archive = Archive::fill(run, bytes)?;
    archive::cycle_trash(run)?;
    Ok(archive)
}

/// Waits until the cluster has recovered from an episode that began at `began`, and checks it. The users go on.
pub(super) fn rest(run: &Run<'_>, began: Duration) -> anyhow::Result<()> {
    let line = "admin repair --wait";
    if let Err(error) = run.retry_for(CONTENT_WITHIN, || run.cairn(line)?.into_yes(line)) {
        run.find(error.context("the cluster does not recover"));
        // Further faults could exceed what Cairn promises to survive.
        run.advance(Phase::Over);
    }
    run.retry_for(CONTENT_WITHIN, || {
        let health = run.wait(async { anyhow::Ok(Health::of(run.client()).await) })?;
        let health = monitor::excuse_trash(run, run.client(), &run.stores()?, health);
        let problems = health.worse_than(&Health::default());
        ensure!(problems.is_empty(), "all faults are over, but health says: {}", problems.join("; "));
        Ok(())
    })?;
    run.retry_for(CONTENT_WITHIN, || archive::check_replicas(run))?;

    // Otherwise the faults of this episode would explain the waits of the next one.
    run.retry_for(CONTENT_WITHIN, || {
        ensure!(!run.causes().is_unsettled(), "the masters never show the cluster as whole");
        Ok(())
    })?;

    let missing = archive::cycle_trash(run).context("restore files from the trash")?;
    ensure!(
        missing == 0 || run.causes().lacks_space(run.since(began)),
        "{missing} files have left the trash early, although two hosts had space all the time"
    );
    Ok(())
}

/// Verifies all old data, deletes everything, and checks that space, memory and descriptors return.
pub(super) fn check_at_the_end(run: &Run<'_>, archive: &Archive, users: &Users) -> anyhow::Result<()> {
    run.site.net().iter().try_for_each(|net| net.unlimit_links())?;
    run.attempt("verify the old files", || archive.verify_all(run));
    run.attempt("compare the replicas", || {
        let line = "admin audit --rate 2048 /";
        run.cairn(line)?.into_yes(line).map(drop)
    });

    run.tell("checks", "deleting all files, and waiting for their space");
    for entry in run.wait(run.client().list(b"/"))? {
        remove_tree(run, &format!("/{}", String::from_utf8_lossy(&entry.name)))?;
    }
    run.insist("admin empty-trash")?;
    wait_for_return(run, users)
}

/// Waits until the space of the deleted files, and the memory and descriptors of all processes, have returned.
fn wait_for_return(run: &Run<'_>, users: &Users) -> anyhow::Result<()> {
    let check_space = |left_max: u64| {
        run.attempt("measure", || monitor::measure(run, users));
        let used: u64 = run.stores()?.iter().map(|info| info.used).sum();
        ensure!(used <= left_max, "all files are deleted, but the stores use {}", format_bytes(used));
        Ok(())
    };
    let check_processes = || locked(&run.summary).excess().map_or(Ok(()), |excess| Err(anyhow!(excess)));

    let soon = run.retry_for(RETURN_WITHIN, || check_space(LEFT_BYTES_MAX).and_then(|()| check_processes()));
    if run.has_reached(Phase::Over) || soon.is_ok() && run.now() < LONG_RUN {
        return soon;
    }
    check_processes()?;

    run.tell(
        "checks",
        "waiting for the last of the space, which takes about ten minutes, and rarely an hour",
    );
    run.retry_for(ORPHANS_RETURN_WITHIN, || check_space(LEFT_BYTES_MAX))?;
    run.retry_for(PUTS_RETURN_WITHIN + RETURN_WITHIN, || check_space(0))
}
