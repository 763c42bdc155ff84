//! The commands that send snapshots to files and to other clusters.

use super::admin::erasure::time_ms;
use super::nonempty_path;
use clap::{Args, Subcommand};
use mirror::ResumePoint;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;

#[derive(Args)]
pub struct Send {
    /// Directory of which the snapshot was taken
    #[arg(value_parser = nonempty_path())]
    pub dir: OsString,
    /// Name of the snapshot
    #[arg(required_unless_present = "resume")]
    pub snapshot: Option<OsString>,
    /// Send only the difference from this snapshot, which the receiver must have
    #[arg(long, value_name = "EARLIER")]
    pub from: Option<OsString>,
    /// Continue the transfer for which `cairn receive --position` has printed this
    #[arg(long, value_name = "POSITION", conflicts_with_all = ["snapshot", "from"])]
    pub resume: Option<ResumePoint>,
}

#[derive(Args)]
pub struct Receive {
    /// Directory, which is made if it is missing
    #[arg(value_parser = nonempty_path(), required_unless_present = "check")]
    pub dir: Option<OsString>,
    /// If the directory has changes of its own, keep them in a snapshot `diverged-TIME`, and undo them
    #[arg(long)]
    pub discard_changes: bool,
    /// Only print where an interrupted transfer can continue, for `cairn send --resume`
    #[arg(long, conflicts_with = "discard_changes")]
    pub position: bool,
    /// Only check that the streams are undamaged, and that each builds on the one before; this needs no cluster
    #[arg(long, conflicts_with_all = ["dir", "discard_changes", "position"])]
    pub check: bool,
}

#[derive(Args)]
#[command(subcommand_negates_reqs = true)]
pub struct Mirror {
    #[command(subcommand)]
    pub command: Option<MirrorCommand>,
    #[command(flatten)]
    pub sides: Sides,
    /// Keep running, and begin a round this often, such as 1m; health warns after three periods without a copy
    #[arg(long, value_name = "TIME", value_parser = period_ms)]
    pub every: Option<u64>,
    /// If the copy has changes of its own, keep them in a snapshot `diverged-TIME`, and undo them
    #[arg(long)]
    pub discard_changes: bool,
}

/// The two directories of a mirror, and how they are reached.
#[derive(Args)]
pub struct Sides {
    /// The source: /DIR, CLUSTER:/DIR with a cluster as for --cluster, or `ssh://[USER@]HOST[:PORT]/DIR`
    #[arg(value_parser = nonempty_path(), required = true)]
    pub from: Option<OsString>,
    /// The copy, in the same forms
    #[arg(value_parser = nonempty_path(), required = true)]
    pub to: Option<OsString>,
    /// How to run ssh, with its options
    #[arg(long, value_name = "COMMAND", default_value = "ssh")]
    pub ssh: String,
    /// How to run cairn on the other host, such as "cairn --cluster /etc/cairn/mirror.toml"
    #[arg(long, value_name = "COMMAND", default_value = "cairn")]
    pub remote_cairn: String,
}

#[derive(Subcommand)]
pub enum MirrorCommand {
    /// List the mirrors of this cluster, with the age of each copy
    ///
    /// Exits with 1 if a copy is older than three periods.
    ///
    /// JSON, one object per mirror: `dir`, `role` (source, copy or promoted), `peer`, `peer_name`, `snapshot`
    /// (the latest that both sides have), `age_ms`, `period_ms`, `late`, `unfinished` and `diverged` (the
    /// snapshots that keep what rollbacks have undone).
    Status {
        /// Only those of this directory
        dir: Option<OsString>,
    },
    /// Compare the latest snapshot on both sides, with all its data
    ///
    /// Each side reads its own files, so over ssh only names and checksums cross the link. Exits with 1 if
    /// something differs.
    ///
    /// JSON: `path` and `difference` for each name that differs; then `snapshot`, `names` and `different`.
    Verify(Sides),
    /// Make a copy ready for use, when its source is lost or has stopped
    ///
    /// It becomes writable, and equal to its last complete snapshot. Further transfers from the former source
    /// are refused, until that has become a copy of this directory.
    ///
    /// JSON: `snapshot` and `diverged`.
    Promote {
        /// The copy: /DIR or CLUSTER:/DIR
        #[arg(value_parser = nonempty_path())]
        dir: OsString,
    },
    /// Forget the mirror of a directory; files and snapshots stay, and a copy becomes writable
    End {
        /// The source or the copy: /DIR or CLUSTER:/DIR
        #[arg(value_parser = nonempty_path())]
        dir: OsString,
        /// Which of several mirrors: the id or the name of its peer, as `cairn mirror status` shows it
        #[arg(long)]
        peer: Option<String>,
        /// Also forget a transfer or a rollback that is half done, and keep the files as they are
        #[arg(long)]
        force: bool,
    },
    /// Be the far end of a mirror over ssh, on standard input and output
    ///
    /// `cairn mirror` starts this by itself. As the forced command of a key in authorized_keys, it limits what
    /// the other site can do.
    Serve {
        /// Allow only this very directory as a side; can be repeated
        #[arg(long, value_name = "DIR", value_parser = nonempty_path())]
        only: Vec<OsString>,
        /// Send snapshots, but receive none
        #[arg(long)]
        send_only: bool,
    },
}

/// Splits a side of a mirror into what stands before its path, if anything, and the path.
pub fn split_side(side: &OsStr) -> (Option<&[u8]>, &[u8]) {
    let side = side.as_bytes();
    match side.windows(2).position(|pair| pair == b":/") {
        Some(colon) => (Some(&side[..colon]), &side[colon + 1..]),
        None => (None, side),
    }
}

pub(super) fn period_ms(text: &str) -> Result<u64, String> {
    const YEAR_MS: u64 = 365 * super::DAY_MS;
    let ms = time_ms(text).ok().filter(|ms| (1..=YEAR_MS).contains(ms));
    ms.ok_or_else(|| "a period is a whole number with a unit, up to a year: 30s, 1m, 12h or 7d".into())
}
