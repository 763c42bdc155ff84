//! Custom `--help` layout: groups commands under headings, and lists sources and target as separate
//! arguments. Manual pages and completions use the plain `clap` definition.

use super::Cairn;
use clap::{Arg, Command, CommandFactory};
use std::fmt::Write;

/// The heading of the options that every command takes.
pub const GLOBAL_OPTIONS: &str = "Global options";

/// Help headings with their commands. The group with an empty list gets all unlisted commands.
type CommandGroups = [(&'static str, &'static [&'static str])];

const COMMANDS: &CommandGroups = &[
    ("Clusters", &["up", "down", "mount", "s3", "admin", "master", "chunkserver"]),
    ("Show files", &["ls", "tree", "stat", "cat", "du", "df"]),
    ("Copy files", &["put", "get", "cp"]),
    ("Change files", &["mkdir", "mv", "ln", "rm", "touch", "truncate", "append"]),
    ("Back up and restore files", &["undelete", "snapshot", "send", "receive", "mirror"]),
    ("Test a cluster", &["bench", "drill"]),
    ("Other commands", &[]),
    ("For developers", &["sim", "node"]),
];

const ADMIN_COMMANDS: &CommandGroups = &[
    ("Watch the cluster", &["health", "status", "what-if", "events", "servers", "top", "repair", "locks"]),
    ("Directories and metadata", &["policy", "quota", "empty-trash", "backup"]),
    (
        "Servers",
        &["token", "maintenance", "drain", "background", "master", "accept-size", "accept-loss", "forget"],
    ),
    ("Access", &["client", "certs", "security"]),
    ("Find the cause of a problem", &["doctor", "diag", "slow", "audit"]),
    ("Other commands", &[]),
    ("For developers", &["chunks", "locate", "explain"]),
];

/// The command-line definition with the custom `--help` layout.
pub fn command() -> Command {
    let put = [
        Arg::new("LOCAL").num_args(1..).help("Local files or directories; `-` is standard input"),
        Arg::new("PATH").help("Their path in the cluster, or an existing directory there"),
    ];
    let get = [
        Arg::new("PATH").num_args(1..).help("Files or directories in the cluster"),
        Arg::new("LOCAL").help("Local path or directory; `-` is standard output [default for one PATH: .]"),
    ];
    let cp = [
        Arg::new("SOURCE").num_args(1..).help("Files or directories in the cluster"),
        Arg::new("TARGET").help("Path of the copy, or an existing directory"),
    ];
    let root = Cairn::command()
        .mut_subcommand("admin", |admin| with_groups(admin, ADMIN_COMMANDS))
        .mut_subcommand("put", |command| with_arguments(command, put))
        .mut_subcommand("get", |command| with_arguments(command, get))
        .mut_subcommand("cp", |command| with_arguments(command, cp));
    with_groups(root, COMMANDS)
}

fn heading(command: &Command, text: &str) -> String {
    let style = command.get_styles().get_header();
    format!("{style}{text}:{style:#}")
}

/// Puts a text between the usage and the rest of the help.
fn with_section(command: Command, section: &str, rest: &str) -> Command {
    let template =
        format!("{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{{before-help}}{rest}{{after-help}}");
    command.before_help(section.trim_end().to_owned()).help_template(template)
}

fn with_groups(command: Command, groups: &CommandGroups) -> Command {
    let visible = || command.get_subcommands().filter(|sub| !sub.is_hide_set());
    let is_named = |name: &str| groups.iter().any(|(_, names)| names.contains(&name));
    let mut list = Command::new("list").disable_help_subcommand(true);
    let mut firsts = vec![];
    for (title, names) in groups {
        let members: Vec<&Command> = match names {
            [] => visible().filter(|sub| !is_named(sub.get_name())).collect(),
            _ => names.iter().filter_map(|name| command.find_subcommand(name)).collect(),
        };
        firsts.extend(members.first().map(|first| (first.get_name(), title)));
        for member in members {
            let order = list.get_subcommands().count();
            list = list.subcommand(member.clone().display_order(order));
        }
    }
    // All groups are laid out together, so that their columns are the same.
    let list = list.help_template("Commands\n{subcommands}").render_help();
    let mut section = String::new();
    for (plain, styled) in list.to_string().lines().zip(list.ansi().to_string().lines()).skip(1) {
        let name = plain.strip_prefix("  ").and_then(|rest| rest.split(' ').next());
        if let Some((_, title)) = firsts.iter().find(|(first, _)| Some(*first) == name) {
            let _ = writeln!(section, "\n{}", heading(&command, title));
        }
        let _ = writeln!(section, "{styled}");
    }
    let options = format!("{}\n{{options}}", heading(&command, GLOBAL_OPTIONS));
    with_section(command, section.trim_start(), &options)
}

/// Lists sources and target separately in the help. They are parsed as one list, since `clap` would otherwise
/// take a source for the target if the next path begins with `-`.
fn with_arguments(command: Command, arguments: [Arg; 2]) -> Command {
    let list = Command::new("list").args(arguments.map(|argument| argument.required(true)));
    let list =
        list.help_template(format!("{}\n{{positionals}}", heading(&command, "Arguments"))).render_help();
    with_section(command.mut_arg("paths", |paths| paths.hide(true)), &list.ansi().to_string(), "{all-args}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn help(words: &[&str]) -> String {
        let error = command().try_get_matches_from([&["cairn"], words, &["--help"]].concat()).unwrap_err();
        error.render().to_string()
    }

    #[test]
    fn each_command_stands_in_one_group_and_those_for_developers_come_last() {
        let root = Cairn::command();
        let admin = root.find_subcommand("admin").unwrap();
        for (command, groups, text) in
            [(&root, COMMANDS, help(&[])), (admin, ADMIN_COMMANDS, help(&["admin"]))]
        {
            for sub in command.get_subcommands() {
                let count = text.matches(&format!("\n  {} ", sub.get_name())).count();
                assert_eq!(count, usize::from(!sub.is_hide_set()), "{}: {text}", sub.get_name());
            }
            for name in groups.iter().flat_map(|(_, names)| *names) {
                assert!(command.find_subcommand(name).is_some(), "there is no command {name}");
            }
            let headings: Vec<&str> =
                text.lines().filter(|l| l.ends_with(':') && !l.starts_with(' ')).collect();
            assert!(headings.ends_with(&["For developers:", "Global options:"]), "{text}");
        }
    }

    #[test]
    fn a_command_shows_its_arguments_and_options_before_the_global_ones() {
        let text = help(&["put"]);
        let parts = ["Arguments:\n  <LOCAL>...", "\n  <PATH>", "--update\n", "Global options:", "--cluster"];
        let places = parts.map(|part| text.find(part).unwrap_or_else(|| panic!("{part}: {text}")));
        assert!(places.is_sorted() && !text.contains("PATHS"), "{text}");
    }
}
