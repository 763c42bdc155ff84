//! Which arguments of each command are paths in the cluster, and what the command does with them.

use super::table::{Mount, MountTable};
use super::walk;
use crate::args::{Admin, ClientCommand, Command, Fs, MirrorCommand, Sides, Snapshot};
use crate::support::paths::{has_dir_suffix, is_stdout};
use std::ffi::OsString;

/// What a command does with a symbolic link at the end of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FinalSymlink {
    /// The command acts on the link itself.
    NotFollowed,
    /// The command acts on the link's target.
    Followed,
    /// The command follows a link to a directory, and replaces any other link.
    FollowedToDirectory,
    /// The command reads the link's target, but names the result after the link.
    ReadThrough,
}

/// What a command does with a path.
#[derive(Clone, Copy, Debug)]
pub struct PathUse {
    pub link: FinalSymlink,
    /// Whether the command modifies the path, or grants access to it.
    pub modifies: bool,
    /// Whether the command looks the path up in the trash.
    pub in_trash: bool,
}

const READS_ENTRY: PathUse = PathUse { link: FinalSymlink::NotFollowed, modifies: false, in_trash: false };
const READS_TARGET: PathUse = PathUse { link: FinalSymlink::Followed, ..READS_ENTRY };
const READS_THROUGH: PathUse = PathUse { link: FinalSymlink::ReadThrough, ..READS_ENTRY };
const CHANGES_NAME: PathUse = PathUse { modifies: true, ..READS_ENTRY };
const CHANGES_TARGET: PathUse = PathUse { link: FinalSymlink::Followed, ..CHANGES_NAME };
const CREATES_INSIDE: PathUse = PathUse { link: FinalSymlink::FollowedToDirectory, ..CHANGES_NAME };
const UNDELETES: PathUse = PathUse { in_trash: true, ..CHANGES_NAME };

impl PathUse {
    /// Whether to follow a final symbolic link that lies outside any mount, as `$PWD` can. A command that
    /// deletes or renames a link must never act on its target.
    pub fn follows_local_link(self) -> bool {
        !self.modifies || self.link != FinalSymlink::NotFollowed
    }
}

pub struct PathArgument<'a> {
    pub text: &'a mut OsString,
    pub usage: PathUse,
}

impl PathArgument<'_> {
    /// The Cairn mount into which the path leads, if the path is absolute.
    pub fn entered_mount<'t>(&self, table: &'t MountTable) -> Option<&'t Mount> {
        walk::entered_mount(table, self.text, self.usage.follows_local_link())
    }
}

fn used_as<'a>(paths: impl IntoIterator<Item = &'a mut OsString>, how: PathUse) -> Vec<PathArgument<'a>> {
    paths.into_iter().map(|typed| PathArgument { text: typed, usage: how }).collect()
}

fn concat<'a>(mut first: Vec<PathArgument<'a>>, second: Vec<PathArgument<'a>>) -> Vec<PathArgument<'a>> {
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
pub fn cluster_paths(command: &mut Command) -> Vec<PathArgument<'_>> {
    match command {
        Command::Fs(command) => fs_paths(command),
        Command::Snapshot { command } => snapshot_paths(command),
        Command::Admin { command } => admin_paths(command),
        Command::Send(send) => used_as([&mut send.dir], READS_TARGET),
        Command::Receive(receive) => used_as(&mut receive.dir, CHANGES_TARGET),
        Command::Mirror(mirror) => match &mut mirror.command {
            None => mirror_paths(&mut mirror.sides),
            Some(MirrorCommand::Verify(sides)) => mirror_paths(sides),
            Some(MirrorCommand::Status { dir }) => used_as(dir.as_mut().filter(is_plain_path), READS_TARGET),
            Some(MirrorCommand::Promote { dir } | MirrorCommand::End { dir, .. }) => {
                used_as(Some(dir).filter(is_plain_path), CHANGES_TARGET)
            }
            Some(MirrorCommand::Serve { .. }) => vec![],
        },
        Command::Mount(mount) => used_as(&mut mount.root, CHANGES_TARGET),
        Command::Drill(drill) => {
            // The drill needs the directory of `--mount` both as a local path and as one in the cluster.
            let mounted =
                drill.mount.as_ref().map(|dir| std::path::absolute(dir).unwrap_or_else(|_| dir.clone()));
            drill.path = drill.path.take().or(mounted.map(OsString::from));
            used_as(&mut drill.path, CHANGES_TARGET)
        }
        Command::S3(gateway) => used_as(&mut gateway.root, CHANGES_TARGET),
        _ => vec![],
    }
}

fn fs_paths(command: &mut Fs) -> Vec<PathArgument<'_>> {
    match command {
        Fs::Put { paths, .. } => used_as(paths.last_mut(), CHANGES_TARGET),
        Fs::Get { paths, recursive, .. } => {
            let sources = paths.len().saturating_sub(1).max(1);
            let how = match paths.get(sources) {
                Some(to) if is_stdout(to) => READS_TARGET,
                _ if *recursive => READS_ENTRY,
                _ => READS_THROUGH,
            };
            used_as(paths.iter_mut().take(sources), how)
        }
        Fs::Cat { paths } => used_as(paths, READS_TARGET),
        Fs::Ls { path, .. } | Fs::Tree { path } => used_as(path, READS_ENTRY),
        Fs::Df { path, .. } => used_as(path, READS_TARGET),
        Fs::Stat { paths } | Fs::Du { paths, .. } => used_as(paths, READS_ENTRY),
        Fs::Mkdir { paths, parents } => used_as(paths, if *parents { CREATES_INSIDE } else { CHANGES_NAME }),
        Fs::Cp { paths, .. } => match paths.split_last_mut() {
            Some((to, sources)) => concat(used_as(sources, READS_ENTRY), used_as([to], CHANGES_TARGET)),
            None => vec![],
        },
        Fs::Mv { from, to, .. } => concat(used_as([from], CHANGES_NAME), used_as([to], CREATES_INSIDE)),
        Fs::Ln { symbolic, target, name, .. } => {
            let how = if has_dir_suffix(name) { CREATES_INSIDE } else { CHANGES_NAME };
            // The target of a symbolic link is only text.
            concat(used_as((!*symbolic).then_some(target), CHANGES_NAME), used_as([name], how))
        }
        Fs::Rm { paths, .. } | Fs::Touch { paths } => used_as(paths, CHANGES_NAME),
        Fs::Append { path, .. } | Fs::Truncate { path, .. } => used_as([path], CHANGES_TARGET),
        Fs::Undelete { path, list: true, .. } => used_as(path, PathUse { modifies: false, ..UNDELETES }),
        Fs::Undelete { path, to, .. } => concat(used_as(path, UNDELETES), used_as(to, CREATES_INSIDE)),
    }
}

/// Whether a side of a mirror names no cluster or host.
fn is_plain_path(side: &&mut OsString) -> bool {
    !side.as_encoded_bytes().contains(&b':')
}

fn mirror_paths(sides: &mut Sides) -> Vec<PathArgument<'_>> {
    let both = sides.from.iter_mut().chain(&mut sides.to);
    used_as(both.filter(is_plain_path), CHANGES_TARGET)
}

fn snapshot_paths(command: &mut Snapshot) -> Vec<PathArgument<'_>> {
    match command {
        Snapshot::Create { dir, .. } | Snapshot::Delete { dir, .. } | Snapshot::Rollback { dir, .. } => {
            used_as([dir], CHANGES_TARGET)
        }
        Snapshot::Schedule { dir, .. } => used_as(dir, CHANGES_TARGET),
        Snapshot::Hold(hold) | Snapshot::Release(hold) => used_as([&mut hold.dir], CHANGES_TARGET),
        Snapshot::Diff { dir, .. } => used_as([dir], READS_TARGET),
        Snapshot::List { dir } => used_as(dir, READS_TARGET),
        Snapshot::Restore { dir, paths, .. } => {
            concat(used_as([dir], CHANGES_TARGET), used_as(paths, CHANGES_NAME))
        }
    }
}

fn admin_paths(command: &mut Admin) -> Vec<PathArgument<'_>> {
    match command {
        Admin::Chunks { path } | Admin::Locate { path, .. } => used_as([path], READS_TARGET),
        Admin::Audit { path, from, .. } => concat(used_as([path], READS_ENTRY), used_as(from, READS_ENTRY)),
        Admin::Policy { path, .. } => used_as([path], CHANGES_TARGET),
        Admin::Quota { path, .. } => used_as(path, CHANGES_TARGET),
        Admin::Client { command: ClientCommand::Add { new, .. } } => used_as(&mut new.path, CHANGES_TARGET),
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
            "snapshot diff P x y",
            "send P x --from y",
            "mirror P x:/y",
            "mirror verify ssh://x/y P",
            "admin audit P --from P --save x",
            "admin policy P --label x",
            "admin quota P",
            "admin backup x",
            "admin client add x --s3 --path P --from y",
            "mount x --root P",
            "s3 --root P",
        ] {
            let mut args = Cairn::try_parse_from(["cairn"].into_iter().chain(line.split(' '))).unwrap();
            let paths: Vec<OsString> =
                cluster_paths(&mut args.command).iter().map(|path| path.text.clone()).collect();
            assert_eq!(paths, vec!["P"; line.matches('P').count()], "{line}");
        }
    }
}
