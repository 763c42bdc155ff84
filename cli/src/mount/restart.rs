//! `cairn mount --restart`: has the installed program take a mount over. mount(8) asks for the same by `-o remount`, and so does
//! `systemctl reload` for a mount unit.

use crate::args::{Cairn, Command, Mount};
use crate::mount::{options, resolve};
use crate::support::output::print_line;
use anyhow::{Context, anyhow, bail, ensure};
use clap::Parser;
use mount::KeeperConnection;
use std::collections::BTreeSet;

const REMOUNT: &str = "remount";

pub fn is_wanted(args: &Mount) -> bool {
    args.restart || args.options.iter().any(|list| options::split(list).any(|word| word == REMOUNT))
}

pub fn run(mut args: Mount) -> anyhow::Result<()> {
    let missing =
        || anyhow!("cannot restart the mount on {}: there is no such directory", args.point.display());
    let point = resolve(&args.point)?.ok_or_else(missing)?;
    let about = || format!("cannot restart the mount on {}", point.display());
    let keeper = KeeperConnection::open(&point).with_context(about)?;
    let is_remount = !args.restart;
    for list in &mut args.options {
        *list = options::split(list).filter(|word| *word != REMOUNT).collect::<Vec<_>>().join(",");
    }
    let wanted = settings(args)?;
    let defaults = settings(parse(["cairn", "mount", "."])?)?;
    if is_remount || wanted != defaults {
        let present = settings(parse(keeper.command_line().with_context(about)?)?)?;
        // mount(8) names all options, and a user only some.
        let is_named =
            |setting: &&String| is_remount || wanted.contains(*setting) && !defaults.contains(*setting);
        let changed =
            wanted.symmetric_difference(&present).filter(is_named).map(|setting| setting.split('=').next());
        let changed: Vec<&str> = changed.flatten().collect::<BTreeSet<_>>().into_iter().collect();
        ensure!(
            changed.is_empty(),
            "{}: unmount and mount again to change options ({})",
            about(),
            changed.join(", ")
        );
    }
    let program = keeper.restart().with_context(about)?;
    if !is_remount {
        print_line(format_args!("restarted the mount on {} with {program}", point.display()));
    }
    Ok(())
}

fn parse(words: impl IntoIterator<Item: Into<std::ffi::OsString> + Clone>) -> anyhow::Result<Mount> {
    match Cairn::try_parse_from(words).map(|line| line.command) {
        Ok(Command::Mount(args)) => Ok(args),
        _ => bail!("the options of the mount are unknown, so use `cairn mount --restart` without any"),
    }
}

/// The options that have an effect on programs, in a form that can be compared.
fn settings(mut args: Mount) -> anyhow::Result<BTreeSet<String>> {
    let (options, wait) = options::apply(&mut args)?;
    let defaults = ["rw", "nosuid", "nodev", "exec", "atime", "async"].map(mount::mount_option);
    let flags = options.mount.into_iter().filter(|flag| !defaults.contains(&Some(flag.clone())));
    let others = [
        format!("allow_other={}", args.allow_other),
        format!("http={:?}", args.http),
        format!("local_locks={}", args.local_locks),
        format!("no_local_reads={}", args.no_local_reads),
        format!("read_ahead={}", args.read_ahead),
        format!("strict={}", args.strict),
        format!("threads={}", options.threads),
        format!("wait={wait:?}"),
        format!("write_behind={}", args.write_behind),
    ];
    Ok(flags.map(|flag| format!("{flag:?}").to_lowercase()).chain(others).collect())
}
