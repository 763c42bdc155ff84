//! The arguments of `cairn admin backup`.

use crate::args::mirror::period_ms;
use clap::Args;
use std::path::PathBuf;

#[derive(Args)]
pub struct BackupArgs {
    /// File, which appears when the backup is complete; with --every, a directory
    #[arg(required_unless_present = "end_schedule")]
    pub file: Option<PathBuf>,
    /// Replace an existing file
    #[arg(long)]
    pub replace: bool,
    /// Make a backup unless the directory has one of this period, and have the masters expect one in each: 6h, 1d
    #[arg(long, value_name = "TIME", value_parser = period_ms, conflicts_with = "replace")]
    pub every: Option<u64>,
    /// With --every: delete the oldest backups beyond this number, once the new one is complete
    #[arg(long, value_name = "N", requires = "every", default_value_t = 14, value_parser = clap::value_parser!(u32).range(1..))]
    pub keep: u32,
    /// Only check that the file is a whole backup; this needs no server
    #[arg(long, conflicts_with_all = ["replace", "every", "keep"])]
    pub check: bool,
    /// Tell the masters to expect no more scheduled backups; stop the timers first
    #[arg(long, conflicts_with_all = ["file", "replace", "every", "keep", "check"])]
    pub end_schedule: bool,
}
