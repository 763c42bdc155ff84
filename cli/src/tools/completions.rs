//! Completions of command lines for shells, also of paths in the cluster. The script of a shell calls this
//! program with the words of the command line.

use crate::support::find_cluster;
use crate::through_mount::{CompletionSource, completion_source};
use clap::builder::ValueParser;
use clap::{Arg, Command, CommandFactory};
use clap_complete::engine::{ArgValueCompleter, CompletionCandidate, PathCompleter, ValueCompleter};
use clap_complete::env::{CompleteEnv, Shells};
use client::{Client, Config, FileKind};
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io::{self, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::sync::mpsc;
use std::time::Duration;

/// The environment variable in which the completion script passes the shell's name.
const SHELL_ENV_VAR: &str = "CAIRN_COMPLETE";
/// Timeout for completing cluster paths. It is short because the user is typing.
const COMPLETION_TIMEOUT: Duration = Duration::from_millis(300);
const CANDIDATES_MAX: u32 = 1000;
/// Arguments of type `OsString` that are not paths.
const NON_PATH_ARGS: [&str; 3] = ["text", "name", "names"];

/// Makes bash put paths into quotes where they need them.
const BASH_QUOTING_SCRIPT: &[u8] = br#"_cairn() {
    _clap_complete_cairn "$@" 2>/dev/null
    if [[ "${COMPREPLY-}" == */* ]]; then compopt -o filenames 2>/dev/null; fi
}
complete -o nospace -o bashdefault -F _cairn cairn
"#;
/// zsh loads the script at the first Tab, so the script must also serve that first completion.
const ZSH_FIRST_COMPLETION: &[u8] =
    br#"if [ "$funcstack[1]" = _cairn ]; then _clap_dynamic_completer_cairn "$@"; fi
"#;

/// Prints the script that registers this program as a shell's completer.
pub fn print_script(shell: clap_complete::Shell) -> io::Result<()> {
    let shells = Shells::builtins();
    let mut script = vec![];
    let shell = shells.completer(&shell.to_string()).expect("both lists have the same shells");
    shell.write_registration(SHELL_ENV_VAR, "cairn", "cairn", "cairn", &mut script)?;
    script.extend_from_slice(match shell.name() {
        "bash" => BASH_QUOTING_SCRIPT,
        "zsh" => ZSH_FIRST_COMPLETION,
        _ => b"",
    });
    io::stdout().write_all(&script)
}

/// Prints completions and returns `true` if a shell requested them. Errors are not printed, since they would
/// garble the user's command line.
pub fn complete_if_requested() -> bool {
    if std::env::var_os(SHELL_ENV_VAR).is_none_or(|shell| shell.is_empty() || shell == "0") {
        return false;
    }
    let command = || with_path_completion(crate::args::Cairn::command());
    let answer = CompleteEnv::with_factory(command).var(SHELL_ENV_VAR);
    let _ = answer.try_complete(std::env::args_os(), std::env::current_dir().ok().as_deref());
    true
}

/// Adds the completion of paths in the cluster.
fn with_path_completion(command: Command) -> Command {
    // `put` and `get` take both local and cluster paths.
    let is_transfer = matches!(command.get_name(), "put" | "get");
    let complete = |arg: Arg| {
        let can_be_path = arg.get_value_parser().type_id() == ValueParser::os_string().type_id();
        if can_be_path && !NON_PATH_ARGS.contains(&arg.get_id().as_str()) {
            arg.add(ArgValueCompleter::new(move |typed: &OsStr| complete_path(typed, is_transfer)))
        } else {
            arg
        }
    };
    command.mut_args(complete).mut_subcommands(with_path_completion)
}

/// Completes `typed` with cluster paths, if a master replies in time, and optionally with local paths.
fn complete_path(typed: &OsStr, also_local: bool) -> Vec<CompletionCandidate> {
    let cluster = named_cluster(std::env::args_os());
    let plain = without_backslashes(typed.as_bytes());
    let names = completion_source(OsStr::from_bytes(&plain));
    if names == CompletionSource::Mount {
        return PathCompleter::any().complete(typed);
    }
    let also_local = also_local || names == CompletionSource::Both;
    let (found, answer) = mpsc::channel();
    std::thread::spawn(move || found.send(cluster_matches(&cluster, &plain)));
    let found = answer.recv_timeout(COMPLETION_TIMEOUT).ok().flatten().unwrap_or_default();
    let there = found.into_iter().map(|path| CompletionCandidate::new(OsString::from_vec(path)));
    let here = if also_local { PathCompleter::any().complete(typed) } else { vec![] };
    let all: BTreeSet<CompletionCandidate> = there.chain(here).collect();
    all.into_iter().collect()
}

fn cluster_matches(cluster: &Option<String>, typed: &[u8]) -> Option<Vec<Vec<u8>>> {
    let config = Config { deadline: COMPLETION_TIMEOUT, ..find_cluster::find_silently(cluster).ok()? };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().ok()?;
    runtime.block_on(async {
        let client = Client::connect(config).await.ok()?;
        let (above, begin) = typed.split_at(typed.iter().rposition(|b| *b == b'/').map_or(0, |at| at + 1));
        let dir = crate::support::paths::parse_path(OsStr::from_bytes(above));
        let mut entries = client.list_page(&dir, begin, CANDIDATES_MAX).await.ok()?.0;
        if !begin.is_empty()
            && let Ok(attr) =
                client.lookup(&crate::support::paths::parse_path(OsStr::from_bytes(typed))).await
        {
            // The listing starts after the typed name, so add the exact match separately.
            entries.insert(0, client::Entry { name: begin.into(), attr });
        }
        let fitting = entries.into_iter().filter(|entry| entry.name.starts_with(begin));
        let path = |entry: client::Entry| {
            let slash: &[u8] = if entry.attr.kind == FileKind::Directory { b"/" } else { b"" };
            [above, &entry.name, slash].concat()
        };
        Some(fitting.map(path).collect())
    })
}

/// The cluster in the command line, or else in the environment.
fn named_cluster(words: impl Iterator<Item = OsString>) -> Option<String> {
    let mut words = words.map(|word| word.to_string_lossy().into_owned()).skip_while(|word| word != "--");
    let mut named = None;
    while let Some(word) = words.next() {
        match word.strip_prefix("--cluster") {
            Some("") => named = words.next(),
            Some(value) => named = value.strip_prefix('=').map(str::to_owned),
            None => {}
        }
    }
    let plain = |word: String| {
        let word = word.replace(['"', '\'', '\\'], "");
        match (word.strip_prefix("~/"), std::env::home_dir()) {
            (Some(below), Some(home)) => home.join(below).to_string_lossy().into_owned(),
            _ => word,
        }
    };
    named.map(plain).or_else(|| std::env::var("CAIRN_CLUSTER").ok())
}

/// Removes the shell's backslash escapes from a word.
fn without_backslashes(word: &[u8]) -> Vec<u8> {
    let mut is_quoted = false;
    let plain = |b: &&u8| {
        is_quoted = **b == b'\\' && !is_quoted;
        !is_quoted
    };
    word.iter().filter(plain).copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_read_as_the_shell_reads_them() {
        assert_eq!(without_backslashes(br"/it\'s\ \\\ \$x"), br"/it's \ $x");
        let named = |line: &str| named_cluster(line.split(' ').map(OsString::from));
        assert_eq!(named("cairn -- cairn --cluster a:1 ls /").as_deref(), Some("a:1"));
        assert_eq!(named("cairn -- cairn ls / --cluster='dir'").as_deref(), Some("dir"));
    }
}
