//! The command line and its help texts, with one file for each group of commands. This module only parses,
//! and imports no other module of the crate.

mod admin;
mod files;
mod help;
mod mirror;
mod mount;
mod servers;
mod tools;

pub use admin::erasure::ErasureArg;
pub use admin::security::{CertsCommand, ClientCommand, DAY_MS, NewClient, SecurityCommand};
pub use admin::{Admin, Background, BackupArgs, MasterCommand, Part, TypedName};
pub use files::{Fs, Hold, Snapshot};
pub use mirror::{Mirror, MirrorCommand, Receive, Send, Sides, split_side};
pub use mount::Mount;
pub use servers::{Chunkserver, Master, Up, s3};
pub use tools::bench::{Bench, BenchCommand};
pub use tools::{Drill, Sim};

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::error::{ContextKind, ContextValue};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use common_net::config::parse_bytes as bytes;
use std::ffi::OsString;
use std::path::PathBuf;

/// Cairn, a distributed file system
///
/// Paths start at the root of the cluster. In a mount, relative paths start at the working directory, and an
/// absolute path through a mount works, too, unless the cluster has that path itself.
///
/// Exit status: 0 if everything was done, 1 if something was not (standard error says why), 2 if the command
/// line is wrong.
#[derive(Parser)]
#[command(name = "cairn", version = common::version())]
pub struct Cairn {
    /// Cluster to use: a client's file, a directory made by `cairn up`, or addresses of masters
    /// (host:port,host:port)
    ///
    /// Without it, `./cairn-data` is used, or else the cluster of the mount in which the command works.
    #[arg(long, global = true, env = "CAIRN_CLUSTER", help_heading = help::GLOBAL_OPTIONS)]
    pub cluster: Option<String>,
    /// Print JSON, one object per line
    ///
    /// The help of each command lists the fields of its objects. File contents (`cat`, `get FILE -`) are
    /// printed as they are.
    #[arg(long, global = true, help_heading = help::GLOBAL_OPTIONS)]
    pub json: bool,
    #[command(subcommand)]
    pub command: Command,
}

#[derive(Subcommand)]
pub enum Command {
    /// Start a cluster on this machine, or the part of one, each server in a process of its own
    #[command(
        after_help = "Examples:\n  cairn up --detach\n  cairn up --detach --dir /srv/test --masters 1 --chunkservers 3\n\n\
                      Three hosts with one cluster:\n  host1$ cairn up --bind 10.0.0.1\n  host2$ cairn up --bind 10.0.0.2 --join TOKEN\n  \
                      host3$ cairn up --bind 10.0.0.3 --join TOKEN"
    )]
    Up(Up),
    /// Stop the cluster that `cairn up` started; its data stays
    Down {
        /// Directory of the cluster [default: that of --cluster, else ./cairn-data]
        #[arg(long)]
        dir: Option<PathBuf>,
    },
    /// Run a master
    Master(Master),
    /// Run a chunkserver
    Chunkserver(Chunkserver),
    /// Mount the cluster at a local directory
    #[command(
        after_help = "Examples:\n  cairn mount --detach /mnt/cairn\n  cairn --cluster 10.0.0.1:7000 mount --strict --root /home /mnt/home"
    )]
    Mount(Mount),
    /// Serve directories of the cluster as S3 buckets
    ///
    /// It needs the credential file of a gateway, and prints `serving S3 on URL` when it is ready. After
    /// SIGTERM, running requests have 30 s to end. `cairn up --s3` starts a gateway for this machine alone.
    #[command(after_help = "Examples:\n  cairn admin client add gw1 --gateway --path /objects\n  \
                      cairn admin client add backup --s3 --path /objects/backup\n  \
                      cairn --cluster gw1.toml s3 --listen 10.0.0.5:9000 --cert s3.pem --key s3.key")]
    S3(s3::S3),
    #[command(flatten)]
    Fs(Fs),
    /// Create, schedule, compare, restore and delete snapshots of directories
    Snapshot {
        #[command(subcommand)]
        command: Snapshot,
    },
    /// Write a snapshot, or its difference from an earlier one, to standard output
    #[command(
        after_help = "Examples:\n  cairn send /home monday > monday.cairn\n  cairn send /home tuesday --from monday > tuesday.cairn"
    )]
    Send(Send),
    /// Apply the streams of `cairn send` on standard input to a directory
    ///
    /// Each stream ends with a snapshot that equals the one that was sent. The directory must be empty, or equal
    /// to the snapshot on which the stream builds. After an interruption, the same stream continues the transfer.
    ///
    /// JSON, one object per stream: `snapshot`, `diverged`, `changes`, `bytes` (of data) and `ms`.
    #[command(after_help = "Example:\n  cat monday.cairn tuesday.cairn | cairn receive /restored")]
    Receive(Receive),
    /// Keep a copy of a directory in another cluster
    ///
    /// Each round takes a snapshot, sends what has changed since the last one, and deletes the mirror's older
    /// snapshots. An interrupted transfer continues in the next round.
    ///
    /// JSON, one object per round: as for `receive`.
    #[command(
        after_help = "Examples:\n  cairn mirror /home second.toml:/home\n  cairn mirror ssh://first/home /home --every 1m"
    )]
    Mirror(Mirror),
    /// Administer a cluster
    Admin {
        #[command(subcommand)]
        command: Admin,
    },
    /// Measure the performance of a running cluster
    Bench(Bench),
    /// Cause a failure in a new cluster under load, or watch a running one while you do; then verify all data
    ///
    /// `watch` causes no failure. It runs a light load in a directory of its own, shows each pause beside the
    /// cluster's events, and ends after --seconds or with Ctrl-C. Then it verifies all that was acknowledged,
    /// and removes its files. It can run on several machines at once.
    ///
    /// `soak` lets faults, procedures of the manual and bursts overlap in a new cluster with many users, for
    /// minutes or weeks. Its seed chooses the cluster and the steps.
    ///
    /// Exits with 1 if a drill fails.
    ///
    /// JSON, one object per drill: `drill`, `repeats`, `passed`, `reason`, `gap_ms`, `pauses` (`at_ms`, `ms`,
    /// `kinds`), `counts`, `healthy_ms`, `all_members_ms`, `notes`, `health_before`,
    /// `health_after`, `soak` (`seed`, `episodes`, `steps`, `pairs`, `findings`), and `lost`, `duplicated` and `corrupt`
    /// (0, or null if it failed).
    #[command(
        after_help = "Examples:\n  cairn drill list\n  cairn drill leader-kill --report drill.html\n  cairn drill watch --seconds 600 --report cables.html\n  cairn drill soak --seconds 7200 --report soak.html"
    )]
    Drill(Drill),
    /// Simulate clusters with random failures, and check every guarantee
    Sim(Sim),
    /// Speak the JSON protocol of Maelstrom on standard input and output
    ///
    /// `sim/src/jsonl.rs` in the source code lists the requests.
    Node,
    /// Print completions for a shell
    Completions {
        /// Shell
        shell: clap_complete::Shell,
    },
    /// Show an image as a file with the speed of a hard disk, for drills and benchmarks
    #[command(hide = true)]
    HardDisk {
        /// Existing file that holds the data
        image: PathBuf,
        /// New file, which works until the standard input ends
        file: PathBuf,
    },
    /// Run a program of a user of `cairn drill soak`
    #[command(hide = true)]
    DrillJob,
    /// Write the manual pages of all commands, for packages
    #[command(hide = true)]
    ManPages {
        /// Existing directory
        dir: PathBuf,
    },
}

/// Parses the command line. Exits the process after a usage error or `--help`.
pub fn parse() -> Cairn {
    // The custom help layout is slow to build, so try the plain parser first.
    Cairn::try_parse()
        .or_else(|_| Cairn::from_arg_matches(&help::command().try_get_matches()?))
        .unwrap_or_else(|error| with_suggestion(error).exit())
}

/// Suggests `cairn admin status` to somebody who typed `cairn status`, and a mount to somebody who typed
/// `cairn chown`.
fn with_suggestion(mut error: clap::Error) -> clap::Error {
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand) else { return error };
    if matches!(typed.as_str(), "chown" | "chgrp" | "chmod" | "setfacl") {
        let tip = format!("mount the cluster with `cairn mount`, and use {typed}(1) there");
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        return error;
    }
    let found =
        Cairn::command().find_subcommand("admin").is_some_and(|admin| admin.find_subcommand(typed).is_some());
    if found {
        let command = ContextValue::Strings(vec![format!("admin {typed}")]);
        error.insert(ContextKind::SuggestedSubcommand, command);
    }
    error
}

/// Rejects an empty path, which usually comes from an unset variable in a script. Read-only commands do not
/// use this parser, and treat an empty path as the root.
fn nonempty_path() -> impl TypedValueParser<Value = OsString> {
    let refuse = |path: OsString| if path.is_empty() { Err("the path is empty") } else { Ok(path) };
    OsStringValueParser::new().try_map(refuse)
}

/// The number of a store: `s3`, or `3`.
fn store_id(text: &str) -> Result<u32, String> {
    let number = text.strip_prefix(['s', 'S']).unwrap_or(text);
    number.parse().map_err(|_| "a store is named as `admin servers` shows it: s3".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masters_have_the_names_that_other_commands_print() {
        for command in
            [&["remove", "m4"][..], &["transfer", "4"], &["move", "m4", "h:1"], &["add", "m4", "h:1"]]
        {
            let parsed = Cairn::try_parse_from([&["cairn", "admin", "master"], command].concat());
            let Ok(Cairn { command: Command::Admin { command: Admin::Master { command } }, .. }) = parsed
            else {
                panic!("{command:?} is refused")
            };
            match command {
                MasterCommand::Add { id, .. } => assert_eq!(id, 4),
                MasterCommand::Remove { id, .. }
                | MasterCommand::Move { id, .. }
                | MasterCommand::Transfer { id } => {
                    assert_eq!(id.part, Part::parse("m4"))
                }
            }
        }
    }

    #[test]
    fn sizes_have_the_usual_units() {
        for (text, expected) in [
            ("4096", 4096),
            ("5M", 5 << 20),
            ("10 GiB", 10 << 30),
            ("10gb", 10 << 30),
            ("1.5TiB", 3 << 39),
            ("0", 0),
        ] {
            assert_eq!(bytes(text), Ok(expected), "{text}");
        }
        for text in ["10GiBB", "", "G", "1.5", "-1", "1.2.3G", "10iB", "10 G 1", "99999999P"] {
            assert!(bytes(text).is_err(), "{text}");
        }
        for command in [&["truncate", "/f", "5M"][..], &["up", "--segment-bytes", "1GiB"]] {
            assert!(Cairn::try_parse_from([&["cairn"], command].concat()).is_ok(), "{command:?}");
        }
    }

    #[test]
    fn options_of_ls_and_du_have_their_usual_meaning() {
        for options in
            [&["ls", "-lh"][..], &["ls", "-la", "/"], &["du", "-h"], &["du", "-sh", "/"], &["ls", "-lah"]]
        {
            assert!(Cairn::try_parse_from([&["cairn"], options].concat()).is_ok(), "{options:?}");
        }
        let help = Cairn::try_parse_from(["cairn", "ls", "--help"]).err().unwrap();
        assert_eq!(help.kind(), clap::error::ErrorKind::DisplayHelp);
    }

    #[test]
    fn a_command_of_administrators_is_found_without_its_first_word() {
        for typed in ["status", "health", "quota"] {
            let error = with_suggestion(Cairn::try_parse_from(["cairn", typed]).err().unwrap());
            assert!(error.to_string().contains(&format!("admin {typed}")), "{error}");
        }
        let error = with_suggestion(Cairn::try_parse_from(["cairn", "chown"]).err().unwrap()).to_string();
        assert!(error.contains("chown(1)") && !error.contains("down"), "{error}");
    }

    /// The manual pages are made from the help.
    #[test]
    fn the_manual_explains_every_command_and_option() {
        fn check(command: &clap::Command, name: &str) {
            assert!(command.get_about().is_some(), "`{name}` has no help text");
            for option in command.get_arguments().filter(|option| !option.is_hide_set()) {
                assert!(option.get_help().is_some(), "{} of `{name}` has no help text", option.get_id());
            }
            for sub in command.get_subcommands().filter(|sub| !sub.is_hide_set()) {
                check(sub, &format!("{name} {}", sub.get_name()));
            }
        }
        check(&Cairn::command(), "cairn");
    }
}
