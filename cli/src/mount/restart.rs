//! `cairn mount --restart`: hands a live mount over to the installed binary. `mount -o remount` and
//! `systemctl reload` of a mount unit do the same.

use crate::args::{Cairn, Command, Mount};
use crate::mount::{canonical_point, options};
use crate::support::output::{eprint_line, print_line};
use anyhow::{Context, anyhow, bail, ensure};
use clap::parser::ValueSource;
use clap::{CommandFactory, Parser};
use mount::KeeperConnection;
use std::collections::BTreeSet;

const REMOUNT: &str = "remount";
/// Options that `effective_options` leaves out. As flags, they conflict with `--restart`.
const UNCOMPARED_OPTIONS: [&str; 2] = ["log", "root"];

pub fn is_requested(args: &Mount) -> bool {
    args.restart || args.options.iter().any(|list| options::split(list).any(|word| word == REMOUNT))
}

pub fn run(mut args: Mount) -> anyhow::Result<()> {
    let missing =
        || anyhow!("cannot restart the mount on {}: there is no such directory", args.point.display());
    let point = canonical_point(&args.point)?.ok_or_else(missing)?;
    let about = || format!("cannot restart the mount on {}", point.display());
    let keeper = KeeperConnection::open(&point).with_context(about)?;
    let is_remount = !args.restart;
    for list in &mut args.options {
        *list = options::split(list).filter(|word| *word != REMOUNT).collect::<Vec<_>>().join(",");
    }
    let named = explicit_options(&args);
    let wanted = effective_options(args)?;
    if is_remount || !named.is_empty() {
        let present = effective_options(parse_mount_args(keeper.command_line().with_context(about)?)?)?;
        // A remount lists all options. With `--restart`, compare only the options that the user gave.
        let changed = wanted.symmetric_difference(&present).map(|setting| option_name(setting));
        let changed = changed.filter(|name| is_remount || named.contains(options::canonical_flag(name)));
        let unknown = UNCOMPARED_OPTIONS.into_iter().filter(|name| !is_remount && named.contains(*name));
        let changed: Vec<&str> = changed.chain(unknown).collect::<BTreeSet<_>>().into_iter().collect();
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
    if rustix::fs::getxattr(&point, mount::SYNC_XATTR, &mut [0; 0]) == Err(rustix::io::Errno::IO) {
        eprint_line(format_args!(
            "warning: the mount on {} cannot send changes; if its log says that some are lost, unmount and mount again",
            point.display()
        ));
    }
    Ok(())
}

/// The name of an option or a setting, without its value.
fn option_name(word: &str) -> &str {
    word.split(['=', '(']).next().unwrap_or(word)
}

/// The base names of the options that the user gave explicitly, even if set to their defaults.
fn explicit_options(args: &Mount) -> BTreeSet<String> {
    let mut names: Vec<String> = args
        .options
        .iter()
        .flat_map(|list| options::split(list))
        .map(|word| option_name(word).into())
        .collect();
    // Parsing may fail under mount(8), which uses another syntax and passes all options with `-o`.
    if let Ok(line) = Cairn::command().try_get_matches()
        && let Some(given) = line.subcommand_matches("mount")
    {
        let is_given = |id: &&str| given.value_source(id) == Some(ValueSource::CommandLine);
        let is_option = |id: &&str| !["Mount", "cluster", "options", "point", "restart"].contains(id);
        names.extend(given.ids().map(|id| id.as_str()).filter(is_option).filter(is_given).map(String::from));
    }
    let subject = |name: String| match &*name.replace('-', "_") {
        "read_only" => "ro".into(),
        label if label.ends_with("context") => "custom".into(),
        name => options::canonical_flag(name).into(),
    };
    names.into_iter().filter(|name| !name.is_empty()).map(subject).collect()
}

fn parse_mount_args(
    words: impl IntoIterator<Item: Into<std::ffi::OsString> + Clone>,
) -> anyhow::Result<Mount> {
    match Cairn::try_parse_from(words).map(|line| line.command) {
        Ok(Command::Mount(args)) => Ok(args),
        _ => bail!("the options of the mount are unknown, so use `cairn mount --restart` without any"),
    }
}

/// The options that have an effect on programs, in a form that can be compared.
fn effective_options(mut args: Mount) -> anyhow::Result<BTreeSet<String>> {
    let (options, wait) = options::apply(&mut args)?;
    let defaults = ["rw", "nosuid", "nodev", "exec", "atime", "async"].map(mount::mount_option);
    let flags = options.mount_options.into_iter().filter(|flag| !defaults.contains(&Some(flag.clone())));
    let others = [
        format!("allow_other={}", args.allow_other),
        format!("http={:?}", args.http),
        format!("local_locks={}", args.local_locks),
        format!("nfs={}", args.nfs),
        format!("no_local_reads={}", args.no_local_reads),
        format!("read_ahead={}", args.read_ahead),
        format!("strict={}", args.strict),
        format!("threads={}", options.threads),
        format!("wait={wait:?}"),
        format!("write_behind={}", args.write_behind),
    ];
    Ok(flags.map(|flag| format!("{flag:?}").to_lowercase()).chain(others).collect())
}
