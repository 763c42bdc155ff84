//! The options behind `-o`, as they stand in fstab(5). Each option of `cairn mount` can be one of them.

use crate::args::Mount;
use anyhow::{Context, bail, ensure};
use clap::Parser;
use mount::{CacheMode, Options};
use std::time::Duration;

/// Options without effect. They are for mount(8) and systemd, control access times, which Cairn does not
/// record, or ask for what a mount does anyway.
const IGNORED_OPTIONS: &str = "defaults auto noauto user nouser users nousers owner noowner group nogroup nofail _netdev \
    _rnetdev silent loud comment helper uhelper \
    relatime norelatime strictatime nostrictatime diratime nodiratime lazytime nolazytime \
    acl posixacl user_xattr default_permissions iversion noiversion nomand symfollow seclabel user_id group_id \
    big_writes use_ino nonempty fg soft intr";

/// Options of other file systems that Cairn cannot support, and why.
const UNSUPPORTED_OPTIONS: [(&str, &str); 6] = [
    ("noacl nouser_xattr", "a mount always has access control lists and extended attributes"),
    ("hard timeo retrans", "`wait=SECONDS` sets how long calls wait for servers"),
    ("bg", "with `nofail,x-systemd.automount` the machine does not wait for the mount"),
    ("nolock", "`local_locks` keeps locks on this machine"),
    ("allow_root", "`allow_other` admits root and all other users"),
    ("uid gid umask", "files have owners and modes of their own; change them with chown and chmod"),
];

/// Labels of SELinux, which the kernel applies.
const SELINUX_OPTIONS: &str = "context fscontext defcontext rootcontext";

/// Parses one option of `cairn mount`.
#[derive(Parser)]
struct OptionParser {
    #[command(flatten)]
    mount: Mount,
}

/// Merges the `-o` options into `args`. Returns the mount options, and the timeout of file system calls.
/// Without `--root`, `root` stays empty, and the worker takes it from the credential file.
pub fn apply(args: &mut Mount) -> anyhow::Result<(Options, Duration)> {
    let lists = std::mem::take(&mut args.options);
    let words: Vec<&str> = lists.iter().flat_map(|list| split(list)).collect();
    let is_sloppy = words.contains(&"sloppy");
    let mut flags: Vec<&str> = vec![];
    for word in words {
        let name = word.split_once('=').map_or(word, |(name, _)| name);
        let is_in = |names: &str| names.split_whitespace().any(|known| known == name);
        if let Some((_, why)) = UNSUPPORTED_OPTIONS.iter().find(|(names, _)| is_in(names)) {
            ensure!(is_sloppy, "-o {word}: not supported; {why}");
        } else if mount::mount_option(word).is_some() || is_in(SELINUX_OPTIONS) {
            // As with mount(8), the last of two opposite options (`ro`, `rw`) wins.
            flags.retain(|earlier| canonical_flag(earlier) != canonical_flag(word));
            flags.push(word);
        } else if !(word.is_empty() || is_in(IGNORED_OPTIONS) || name.to_lowercase().starts_with("x-")) {
            let is_known = set_argument(args, name, word)?;
            ensure!(
                is_known || is_sloppy,
                "-o {word}: unknown option; `cairn mount --help` lists the options"
            );
        }
    }
    if args.read_only {
        flags.retain(|flag| *flag != "rw");
        flags.push("ro");
    }
    ensure!(
        !args.write_behind || !(args.strict || flags.contains(&"sync") || flags.contains(&"dirsync")),
        "--write-behind cannot be combined with --strict, -o sync or -o dirsync, which make each change at once"
    );
    ensure!(
        !(args.write_behind && args.nfs),
        "--write-behind cannot be combined with --nfs, since a crash could lose what the NFS server has confirmed"
    );
    let for_kernel = |flag| mount::mount_option(flag).unwrap_or_else(|| mount::kernel_option(flag));
    let options = Options {
        root: args.root.as_deref().map(crate::support::paths::parse_path).unwrap_or_default(),
        cache: if args.strict { CacheMode::Strict } else { CacheMode::CloseToOpen },
        allow_other: args.allow_other,
        local_locks: args.local_locks,
        nfs: args.nfs,
        source: args.source.clone().unwrap_or_else(|| "cairn".into()),
        threads: args.threads.map_or_else(mount::default_fuse_threads, usize::from),
        read_ahead_kib: args.read_ahead,
        mount_options: flags.into_iter().map(for_kernel).collect(),
        metrics: None,
        write_behind: args.write_behind,
    };
    Ok((options, Duration::from_secs(args.wait.max(1).into())))
}

/// The options in a list. A comma between double quotes belongs to a value.
pub fn split(list: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    list.split(move |c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    })
}

/// Maps a mount flag and its opposite to the same name: `nosuid` to `suid`, `rw` to `ro`.
pub fn canonical_flag(flag: &str) -> &str {
    match flag {
        "rw" => "ro",
        "async" => "sync",
        flag => flag.strip_prefix("no").unwrap_or(flag),
    }
}

/// Applies the `-o` option `word` to the flag of the same name (`read_ahead` is `--read-ahead`). Returns
/// `false` if there is no such flag.
fn set_argument(args: &mut Mount, name: &str, word: &str) -> anyhow::Result<bool> {
    let long = name.replace('_', "-");
    let take: fn(&mut Mount, Mount) = match long.as_str() {
        "allow-other" => |args, given| args.allow_other = given.allow_other,
        "http" => |args, given| args.http = given.http,
        "local-locks" => |args, given| args.local_locks = given.local_locks,
        "log" => |args, given| args.log = given.log,
        "nfs" => |args, given| args.nfs = given.nfs,
        "no-local-reads" => |args, given| args.no_local_reads = given.no_local_reads,
        "read-ahead" => |args, given| args.read_ahead = given.read_ahead,
        "read-only" => |args, given| args.read_only = given.read_only,
        "root" => |args, given| args.root = given.root,
        "strict" => |args, given| args.strict = given.strict,
        "threads" => |args, given| args.threads = given.threads,
        "wait" => |args, given| args.wait = given.wait,
        "write-behind" => |args, given| args.write_behind = given.write_behind,
        _ => return Ok(false),
    };
    let argument = format!("--{long}{}", word[name.len()..].replace('"', ""));
    match OptionParser::try_parse_from(["mount", ".", &argument]) {
        Ok(line) => take(args, line.mount),
        Err(error) => {
            let text = error.to_string();
            let cause = text.lines().next().context("clap gives no reason")?;
            bail!("-o {word}: {}", cause.trim_start_matches("error: "))
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    fn parsed(list: &str) -> anyhow::Result<(Mount, Options, Duration)> {
        let mut args = OptionParser::try_parse_from(["mount", "-o", list, "/mnt"]).unwrap().mount;
        let (options, wait) = apply(&mut args)?;
        Ok((args, options, wait))
    }

    #[test]
    fn options_of_mount_and_systemd_are_accepted() {
        let (_, options, wait) = parsed(&IGNORED_OPTIONS.replace(' ', ",")).unwrap();
        assert_eq!((options.mount_options.len(), wait), (0, Duration::from_secs(600)));
        let list =
            "ro,x-systemd.automount,X-a=\"b,c\",comment=disk,user=ann,wait=7,allow_other,acl,user_xattr";
        let (_, options, wait) = parsed(list).unwrap();
        assert!(options.mount_options.len() == 1 && options.allow_other && wait == Duration::from_secs(7));
        for bad in ["nonsense", "wait=long", "wait", "relatimes", "threads=0", "strict=no", "noacl"] {
            let Err(error) = parsed(bad) else { panic!("{bad} is accepted") };
            assert!(error.to_string().contains(&format!("-o {bad}: ")), "{error}");
        }
        assert!(parsed("nonsense,noacl,sloppy").is_ok());
    }

    #[test]
    fn each_option_of_the_command_can_stand_in_fstab() {
        let command = OptionParser::command();
        let shown = command.get_arguments().filter(|argument| !argument.is_hide_set());
        // `--detach` and `--restart` control the command, not the mount.
        let is_option = |long: &str| !["detach", "restart"].contains(&long);
        for argument in shown.filter(|argument| argument.get_long().is_some_and(is_option)) {
            let value = match argument.get_id().as_str() {
                "http" => "=127.0.0.1:7300",
                _ if argument.get_action().takes_values() => "=4",
                _ => "",
            };
            let word = format!("{}{value}", argument.get_id());
            assert!(parsed(&word).is_ok(), "{word}");
        }
        let (args, options, _) = parsed("rw,read_ahead=128,log=/a_b,threads=2,read_only").unwrap();
        assert_eq!((options.read_ahead_kib, options.threads, args.log), (128, 2, Some("/a_b".into())));
        assert_eq!(options.mount_options, [mount::mount_option("ro").unwrap()]);
    }

    #[test]
    fn the_last_of_two_opposites_counts() {
        let (_, options, _) = parsed("rw,nosuid,sync,write_behind,ro,suid,async").unwrap();
        assert_eq!(
            options.mount_options,
            ["ro", "suid", "async"].map(|flag| mount::mount_option(flag).unwrap())
        );
        assert!(parsed("async,write_behind,sync").is_err());
    }

    #[test]
    fn the_unit_mounts_after_the_network_is_up() {
        let unit = include_str!("../../../ops/systemd/mnt-cairn.mount");
        let list = unit.lines().find_map(|line| line.strip_prefix("Options=")).unwrap();
        assert!(list.split(',').any(|option| option == "_netdev") && parsed(list).is_ok());
    }
}
