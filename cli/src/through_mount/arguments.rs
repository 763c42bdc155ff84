//! Which arguments of each command are paths in the cluster, and what the command does with them.

use super::table::{Mount, Table};
use super::walk;
use crate::args::{Admin, ClientCommand, Command, Fs, Snapshot};
use crate::support::paths::{is_stdout, names_directory};
use std::ffi::OsString;

/// What a command does with a symbolic link at the end of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastLink {
    /// The command acts on the link itself.
    Kept,
    /// The command acts on the link's target.
    Followed,
    /// The command follows a link to a directory, and replaces any other link.
    FollowedToDirectory,
    /// The command reads the link's target, but names the result after the link.
    Fetched,
}

/// What a command does with a path.
#[derive(Clone, Copy, Debug)]
pub struct Use {
    pub link: LastLink,
    /// Whether the command modifies the path, or grants access to it.
    pub changes: bool,
    /// Whether the command looks the path up in the trash.
    pub in_trash: bool,
}

const SHOWS: Use = Use { link: LastLink::Kept, changes: false, in_trash: false };
const READS: Use = Use { link: LastLink::Followed, ..SHOWS };
const FETCHES: Use = Use { link: LastLink::Fetched, ..SHOWS };
const CHANGES_NAME: Use = Use { changes: true, ..SHOWS };
const CHANGES: Use = Use { link: LastLink::Followed, ..CHANGES_NAME };
const ENTERS: Use = Use { link: LastLink::FollowedToDirectory, ..CHANGES_NAME };
const UNDELETES: Use = Use { in_trash: true, ..CHANGES_NAME };

impl Use {
    /// Whether to follow a final symbolic link that lies outside any mount, as `$PWD` can. A command that
    /// deletes or renames a link must never act on its target.
    pub fn follows_local_link(self) -> bool {
        !self.changes || self.link != LastLink::Kept
    }
}

/// A path of the command line.
pub struct Argument<'a> {
    pub typed: &'a mut OsString,
    pub how: Use,
}

impl Argument<'_> {
    /// The Cairn mount into which the path leads, if the path is absolute.
    pub fn entered<'t>(&self, table: &'t Table) -> Option<&'t Mount> {
        walk::entered(table, self.typed, self.how.follows_local_link())
    }
}

fn all<'a>(paths: impl IntoIterator<Item = &'a mut OsString>, how: Use) -> Vec<Argument<'a>> {
    paths.into_iter().map(|typed| Argument { typed, how }).collect()
}

fn both<'a>(mut first: Vec<Argument<'a>>, second: Vec<Argument<'a>>) -> Vec<Argument<'a>> {
    first.extend(second);
    first
}

/// Makes `ls`, `tree`, `df` and `du` default to the working directory.
pub fn default_to_working_directory(command: &mut Command) {
    match command {
        Command::Fs(Fs::Ls { path, .. } | Fs::Tree { path } | Fs::Df { path, .. }) => {
            _ = path.get_or_insert_with(|| ".".into())
        }
        Command::Fs(Fs::Du { paths, .. }) if paths.is_empty() => paths.push(".".into()),
        _ => {}
    }
}

/// The arguments of a command that are paths in the cluster.
pub fn of(command: &mut Command) -> Vec<Argument<'_>> {
    match command {
        Command::Fs(command) => of_fs(command),
        Command::Snapshot { command } => of_snapshot(command),
        Command::Admin { command } => of_admin(command),
        Command::Mount(mount) => all(&mut mount.root, CHANGES),
        Command::Drill(drill) => all(&mut drill.path, CHANGES),
        Command::S3(gateway) => all(&mut gateway.root, CHANGES),
        _ => vec![],
    }
}

fn of_fs(command: &mut Fs) -> Vec<Argument<'_>> {
    match command {
        Fs::Put { paths, .. } => all(paths.last_mut(), CHANGES),
        Fs::Get { paths, recursive, .. } => {
            let sources = paths.len().saturating_sub(1).max(1);
            let how = match paths.get(sources) {
                Some(to) if is_stdout(to) => READS,
                _ if *recursive => SHOWS,
                _ => FETCHES,
            };
            all(paths.iter_mut().take(sources), how)
        }
        Fs::Cat { paths } => all(paths, READS),
        Fs::Ls { path, .. } | Fs::Tree { path } => all(path, SHOWS),
        Fs::Df { path, .. } => all(path, READS),
        Fs::Stat { paths } | Fs::Du { paths, .. } => all(paths, SHOWS),
        Fs::Mkdir { paths, parents } => all(paths, if *parents { ENTERS } else { CHANGES_NAME }),
        Fs::Cp { paths, .. } => match paths.split_last_mut() {
            Some((to, sources)) => both(all(sources, SHOWS), all([to], CHANGES)),
            None => vec![],
        },
        Fs::Mv { from, to, .. } => both(all([from], CHANGES_NAME), all([to], ENTERS)),
        Fs::Ln { symbolic, target, name, .. } => {
            let how = if names_directory(name) { ENTERS } else { CHANGES_NAME };
            // The target of a symbolic link is only text.
            both(all((!*symbolic).then_some(target), CHANGES_NAME), all([name], how))
        }
        Fs::Rm { paths, .. } | Fs::Touch { paths } => all(paths, CHANGES_NAME),
        Fs::Append { path, .. } | Fs::Truncate { path, .. } => all([path], CHANGES),
        Fs::Undelete { path, list: true, .. } => all(path, Use { changes: false, ..UNDELETES }),
        Fs::Undelete { path, to, .. } => both(all(path, UNDELETES), all(to, ENTERS)),
    }
}

fn of_snapshot(command: &mut Snapshot) -> Vec<Argument<'_>> {
    match command {
        Snapshot::Create { dir, .. } | Snapshot::Delete { dir, .. } => all([dir], CHANGES),
        Snapshot::List { dir } => all(dir, READS),
        Snapshot::Restore { dir, paths, .. } => both(all([dir], CHANGES), all(paths, CHANGES_NAME)),
    }
}

fn of_admin(command: &mut Admin) -> Vec<Argument<'_>> {
    match command {
        Admin::Chunks { path } | Admin::Locate { path, .. } => all([path], READS),
        Admin::Audit { path, from, .. } => both(all([path], SHOWS), all(from, SHOWS)),
        Admin::Policy { path, .. } => all([path], CHANGES),
        Admin::Quota { path, .. } => all(path, CHANGES),
        Admin::Client { command: ClientCommand::Add { new, .. } } => all(&mut new.path, CHANGES),
        _ => vec![],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Cairn;
    use clap::Parser;

    #[test]
    fn paths_in_the_cluster_are_told_from_local_paths_and_text() {
        for line in [
            "put x y P",
            "get P",
            "get P P x",
            "cp -a P P P",
            "mv P P",
            "ln P P",
            "ln -s x P",
            "append P x",
            "undelete P P",
            "df P",
            "du P P",
            "snapshot create P x",
            "snapshot delete P x y",
            "snapshot restore P x P P",
            "admin audit P --from P --save x",
            "admin policy P --label x",
            "admin quota P",
            "admin backup x",
            "admin client add x --s3 --path P --from y",
            "mount x --root P",
            "s3 --root P",
        ] {
            let mut args = Cairn::try_parse_from(["cairn"].into_iter().chain(line.split(' '))).unwrap();
            let paths: Vec<OsString> = of(&mut args.command).iter().map(|path| path.typed.clone()).collect();
            assert_eq!(paths, vec!["P"; line.matches('P').count()], "{line}");
        }
    }
}
