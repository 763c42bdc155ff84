//! The command lines of the commands for files and snapshots.

use super::{bytes, nonempty_path};
use clap::{ArgAction, Subcommand};
use std::ffi::OsString;

#[derive(Subcommand)]
pub enum Fs {
    /// Store local files or directories; `-` is standard input
    ///
    /// An existing file gets the new contents, and keeps its owner and mode; `undelete` restores the old one.
    /// A target that ends with a slash must be a directory. Symbolic links on the command line are followed;
    /// those inside a directory are stored as links. New files get the modes and times of the local ones. If
    /// a file fails, the others are stored, and the exit status is 1.
    ///
    /// JSON: `files`, `bytes`, `seconds`, `skipped` and `failed` (numbers of files).
    #[command(
        override_usage = "cairn put [OPTIONS] <LOCAL>... <PATH>",
        after_help = "Examples:\n  cairn put report.pdf /docs/\n  cairn put -r --update photos /archive/photos\n  tar -c src | cairn put - /backup/src.tar"
    )]
    Put {
        /// Store directories with their contents; `DIR/.` stands for the contents alone
        #[arg(short, long)]
        recursive: bool,
        /// Skip files that the target has with the same length and time; so an interrupted copy continues
        #[arg(short, long)]
        update: bool,
        /// Local files, then their path in the cluster
        #[arg(required = true, num_args = 2.., value_names = ["LOCAL", "PATH"], value_parser = nonempty_path())]
        paths: Vec<OsString>,
    },
    /// Fetch files or directories; `-` is standard output
    ///
    /// The default target is the current directory. An existing local file gets the new contents, and keeps
    /// its owner and mode; a device or pipe gets the bytes. A file gets its name when all of it has arrived.
    /// Symbolic links on the command line are followed, but with -r they are fetched as links, as by cp(1).
    ///
    /// JSON: as for `put`. With `-` as the target, the object goes to standard error.
    #[command(
        override_usage = "cairn get [OPTIONS] <PATH>... [LOCAL]",
        after_help = "Examples:\n  cairn get /docs/report.pdf\n  cairn get -r /archive/photos .\n  cairn get /backup/src.tar - | tar -x"
    )]
    Get {
        /// Fetch directories with their contents; `DIR/.` stands for the contents alone
        #[arg(short, long)]
        recursive: bool,
        /// Skip files that the target has with the same length and time; so an interrupted copy continues
        #[arg(short, long)]
        update: bool,
        /// Paths in Cairn, then the local target, which can be left out if there is one path
        #[arg(required = true, num_args = 1.., value_name = "PATH", value_parser = nonempty_path())]
        paths: Vec<OsString>,
    },
    /// Print files
    Cat {
        /// Paths of the files
        #[arg(required = true, value_parser = nonempty_path())]
        paths: Vec<OsString>,
    },
    /// List a directory
    ///
    /// JSON: one object per entry, as for `stat`.
    #[command(disable_help_flag = true)]
    Ls {
        /// Print help
        #[arg(long, action = ArgAction::Help)]
        help: Option<bool>,
        /// With -l: show sizes like 1.5 MiB
        #[arg(short = 'h', long)]
        human_readable: bool,
        /// Accepted as by ls(1); names that begin with a dot are always listed
        #[arg(short, long, hide = true)]
        all: bool,
        /// Show modes, sizes and times
        #[arg(short, long)]
        long: bool,
        /// Like -l, and show the user and group that own each file
        #[arg(short, long)]
        owners: bool,
        /// Like --owners, with numbers instead of names
        #[arg(short, long = "numeric-uid-gid")]
        numeric: bool,
        /// List subdirectories too
        #[arg(short = 'R', long)]
        recursive: bool,
        /// Directory [default: in a mount the working directory, else / or the one to which this client is
        /// limited]
        path: Option<OsString>,
    },
    /// Show the attributes of files
    ///
    /// JSON, one object per path: `path`, `path_bytes` (if the path is not UTF-8, else null), `id`, `kind`,
    /// `mode`, `uid`, `gid`, `mtime_ns`, `ctime_ns`, `links`, `length`, `count` (chunks of a file, entries of
    /// a directory), `open` (the last chunk can still grow), `target` (of a symbolic link).
    Stat {
        /// Paths
        #[arg(required = true)]
        paths: Vec<OsString>,
    },
    /// Create directories
    Mkdir {
        /// Create missing parents, and accept an existing directory
        #[arg(short, long)]
        parents: bool,
        /// Paths
        #[arg(required = true, value_parser = nonempty_path())]
        paths: Vec<OsString>,
    },
    /// Copy files or directories within the cluster
    ///
    /// The data of large files is shared until one of the copies changes. An existing file gets the new
    /// contents, and without -a or -p it keeps its owner and mode; `undelete` restores the old one. Symbolic
    /// links are copied as links. With -r, named pipes, sockets and devices are created anew.
    ///
    /// JSON: as for `put`, and `by_reference` (bytes that were shared, not copied).
    #[command(override_usage = "cairn cp [OPTIONS] <SOURCE>... <TARGET>")]
    Cp {
        /// Copy directories, and keep all attributes: the same as -r -p
        #[arg(short, long)]
        archive: bool,
        /// Keep owners, modes, times, hard links, access control lists and extended attributes
        #[arg(short, long)]
        preserve: bool,
        /// Copy directories with their contents; `DIR/.` stands for the contents alone
        #[arg(short, long)]
        recursive: bool,
        /// Skip files that the target has with the same length and time; so an interrupted copy continues
        #[arg(short, long)]
        update: bool,
        /// Sources, then the target: a path or an existing directory
        #[arg(required = true, num_args = 2.., value_names = ["SOURCE", "TARGET"], value_parser = nonempty_path())]
        paths: Vec<OsString>,
    },
    /// Rename a file or directory, or move it into a directory
    ///
    /// An existing file is replaced; `undelete` restores the old one.
    Mv {
        /// Do not replace an existing file
        #[arg(short, long)]
        no_clobber: bool,
        /// Old path
        #[arg(value_parser = nonempty_path())]
        from: OsString,
        /// New path, or an existing directory
        #[arg(value_parser = nonempty_path())]
        to: OsString,
    },
    /// Create a hard link, or with -s a symbolic link
    Ln {
        /// Create a symbolic link
        #[arg(short, long)]
        symbolic: bool,
        /// Replace an existing file or symbolic link; `undelete` restores the old one
        #[arg(short, long, requires = "symbolic")]
        force: bool,
        /// Existing file, or with -s the text of the link
        #[arg(value_parser = nonempty_path())]
        target: OsString,
        /// Path of the link
        #[arg(value_parser = nonempty_path())]
        name: OsString,
    },
    /// Delete files; `undelete` restores them for a day
    Rm {
        /// Delete directories with their contents
        #[arg(short, long)]
        recursive: bool,
        /// Ignore paths that do not exist
        #[arg(short, long)]
        force: bool,
        /// Paths
        #[arg(required = true, value_parser = nonempty_path())]
        paths: Vec<OsString>,
    },
    /// Show a directory as a tree
    ///
    /// JSON: one object per entry, as for `stat`.
    Tree {
        /// Directory [default: in a mount the working directory, else / or the one to which this client is
        /// limited]
        path: Option<OsString>,
    },
    /// Show the total size and number of entries below directories, the largest first
    ///
    /// The masters keep these totals, so this takes the same time for every directory.
    ///
    /// JSON, one object per directory: `path`, `bytes`, `entries`, `quota` (`bytes`, `entries`; null: no
    /// limit).
    #[command(
        disable_help_flag = true,
        after_help = "Examples:\n  cairn du --depth 1 /home\n  cairn du /builds /scratch"
    )]
    Du {
        /// Print help
        #[arg(long, action = ArgAction::Help)]
        help: Option<bool>,
        /// Accepted as by du(1); sizes are always readable, and shown alone without --depth
        #[arg(short = 'h', short_alias = 's', long, alias = "summarize", hide = true, action = ArgAction::Count)]
        human_readable: u8,
        /// Also show the directories down to this many levels below
        #[arg(short, long, alias = "max-depth", default_value_t = 0)]
        depth: u32,
        /// Directories [default: in a mount the working directory, else / or the one to which this client is
        /// limited]
        paths: Vec<OsString>,
    },
    /// Show how much can still be stored in a directory
    ///
    /// The figures are bytes of files: they allow for the directory's number of replicas, and for quotas. A
    /// coded file counts as less, by the space that it saves.
    ///
    /// JSON: `path`, `total`, `used`, `free`. With --accounts, one object per line: `path` (null for the
    /// cluster), `max_bytes`, `files`, `open`, `unfinished`, `trash`, `snapshots`.
    #[command(disable_help_flag = true)]
    Df {
        /// Print help
        #[arg(long, action = ArgAction::Help)]
        help: Option<bool>,
        /// Accepted as by df(1); sizes are always readable
        #[arg(short = 'h', long, hide = true)]
        human_readable: bool,
        /// Show what takes the space of the cluster and of each quota: files, open deleted files, unfinished
        /// puts, trash and snapshots
        #[arg(long, conflicts_with = "path")]
        accounts: bool,
        /// Directory [default: in a mount the working directory, else / or the one to which this client is
        /// limited]
        path: Option<OsString>,
    },
    /// Append a record to a file
    ///
    /// The record is appended once and in one piece, however many programs append at the same time.
    ///
    /// JSON, one object per record: `offset`, `bytes`.
    #[command(
        after_help = "Examples:\n  cairn append /log \"one record\"\n  producer | cairn append --lines /log"
    )]
    Append {
        /// Append each line of the input as a record of its own
        #[arg(short, long)]
        lines: bool,
        /// File; created if it does not exist
        #[arg(value_parser = nonempty_path())]
        path: OsString,
        /// Record [default: standard input]
        text: Option<OsString>,
    },
    /// Create empty files, or set the time of existing ones to now
    Touch {
        /// Paths
        #[arg(required = true, value_parser = nonempty_path())]
        paths: Vec<OsString>,
    },
    /// Shorten a file, or extend it with zeros
    Truncate {
        /// File
        #[arg(value_parser = nonempty_path())]
        path: OsString,
        /// New length: 4096, 500M, 10GiB
        #[arg(value_parser = bytes)]
        length: u64,
    },
    /// Restore what was last deleted at a path; without a path, list the trash
    ///
    /// A directory comes back with what was deleted in it just before, also after `rm -r` on a mount, which
    /// deletes file by file. What was deleted more than 10 s earlier is named, and comes back if you repeat
    /// the command.
    ///
    /// JSON of the list, one object per entry: `path`, `path_bytes`, `id`, `deleted_ns`; with --list also
    /// `bytes`.
    #[command(after_help = "Examples:\n  cairn undelete --list /docs\n  cairn undelete /docs/report.pdf")]
    Undelete {
        /// Restore nothing: list what was deleted at or below the path, with sizes
        #[arg(short, long, conflicts_with = "to")]
        list: bool,
        /// Path that the file or directory had
        #[arg(value_parser = nonempty_path())]
        path: Option<OsString>,
        /// Path to restore it at [default: the old one]
        #[arg(value_parser = nonempty_path())]
        to: Option<OsString>,
    },
}

/// Snapshots of directories. One appears as DIR/.snapshot/NAME, and can be read like any directory.
#[derive(Subcommand)]
pub enum Snapshot {
    /// Take a snapshot
    ///
    /// It contains every write that was acknowledged before, and none that is made after it. Taking it copies
    /// nothing.
    ///
    /// JSON: as for `snapshot list` without `identity` and `holds`, and `ms` (the time that it took).
    #[command(
        after_help = "Examples:\n  cairn snapshot create /docs monday\n  cairn ls /docs/.snapshot/monday"
    )]
    Create {
        /// Directory
        dir: OsString,
        /// Name [default: the current time]
        name: Option<OsString>,
    },
    /// List snapshots, with the space that only they use
    ///
    /// A snapshot keeps the data that was changed or deleted since. Data that several snapshots need counts
    /// under the last one.
    ///
    /// JSON, one object per snapshot: `number`, `dir`, `name`, `seen_as` (the path in which it appears),
    /// `taken_ns`, `kept_chunks` and `kept_bytes` (held only by snapshots), `identity` (the same for a
    /// snapshot and its received copies) and `holds`.
    List {
        /// Only those of this directory
        dir: Option<OsString>,
    },
    /// Restore files from a snapshot, with their owners, modes, times, links and extended attributes
    ///
    /// Files that were created after the snapshot stay, and so do files that were neither changed nor
    /// restored since. The others are replaced, and go to the trash. To restore something under another name,
    /// use `cairn cp -a DIR/.snapshot/NAME/FILE OTHER`.
    ///
    /// JSON: as for `cp`.
    #[command(
        after_help = "Examples:\n  cairn snapshot restore /home monday /home/ann/thesis\n  cairn snapshot restore /docs monday"
    )]
    Restore {
        /// Directory of which the snapshot was taken
        #[arg(value_parser = nonempty_path())]
        dir: OsString,
        /// Name of the snapshot
        name: OsString,
        /// Files or directories to restore, by the paths that they had [default: all of DIR]
        #[arg(value_parser = nonempty_path())]
        paths: Vec<OsString>,
    },
    /// Delete snapshots
    Delete {
        /// Directory; or without names the path of a snapshot, DIR/.snapshot/NAME
        dir: OsString,
        /// Names
        names: Vec<OsString>,
        /// Also delete snapshots that are held
        #[arg(long)]
        force: bool,
    },
    /// List what differs between two snapshots, or between a snapshot and the present
    ///
    /// Each line begins with added, removed, moved, linked, changed (the file was written to) or attributes (only
    /// these differ). The time grows with the changes, not with the number of files.
    ///
    /// JSON, one object per line: `change`, `path` and `to`; `path_bytes` and `to_bytes` if these are not UTF-8.
    Diff {
        /// Directory of which the snapshots were taken
        dir: OsString,
        /// Name of the first snapshot
        from: OsString,
        /// Name of the second one [default: the present state]
        to: Option<OsString>,
    },
    /// Make a directory equal to one of its snapshots
    ///
    /// Unlike `restore`, this also removes newer files. The present state stays in a held snapshot
    /// `diverged-TIME`, and so do all other snapshots. Stop the programs that write to the directory first.
    ///
    /// JSON: `snapshot` and `diverged`.
    Rollback {
        /// Directory of which the snapshot was taken
        #[arg(value_parser = nonempty_path())]
        dir: OsString,
        /// Name of the snapshot
        name: OsString,
    },
    /// Show or set how often the masters take snapshots of a directory, and how many they keep
    ///
    /// The first ones are taken at once, and the others when an hour, a day or a week begins in UTC. A schedule
    /// deletes only its own snapshots, and none that is held. With 0, it neither takes nor deletes any.
    ///
    /// JSON: `dir`, `hourly`, `daily` and `weekly`.
    #[command(after_help = "Example:\n  cairn snapshot schedule /home --hourly 24 --daily 14")]
    Schedule {
        /// Directory; without one, all schedules are listed
        #[arg(value_parser = nonempty_path())]
        dir: Option<OsString>,
        /// Hourly snapshots to keep
        #[arg(long, value_name = "COUNT", requires = "dir")]
        hourly: Option<u16>,
        /// Daily snapshots to keep
        #[arg(long, value_name = "COUNT", requires = "dir")]
        daily: Option<u16>,
        /// Weekly snapshots to keep
        #[arg(long, value_name = "COUNT", requires = "dir")]
        weekly: Option<u16>,
    },
    /// Protect a snapshot from schedules, from mirrors, and from `delete` without --force
    Hold(Hold),
    /// End a hold
    Release(Hold),
}

#[derive(clap::Args)]
pub struct Hold {
    /// Directory of which the snapshot was taken
    pub dir: OsString,
    /// Name of the snapshot
    pub name: OsString,
    /// Name of the hold; a snapshot can have 8
    #[arg(default_value = "keep")]
    pub hold: String,
}
