//! Copies files and trees: `put`, `get` and `cp`. This folder owns temporary files and progress, and imports
//! `through_mount` and `support`. This file has what the three commands share.

pub(crate) mod copy;
pub(crate) mod destination;
pub(crate) mod expiry;
pub(crate) mod free_space;
pub(crate) mod get;
pub(crate) mod parallel_files;
pub(crate) mod put;
pub(crate) mod self_copy;
pub(crate) mod sparse;

use crate::support::failures::FileFailures;
use crate::support::output::{format_bytes, plural, print_json};
use anyhow::bail;
use client::{Attr, Client, DirEntry, FileKind};
use common::Code;
use common::wire::path::inode_path;
use destination::finish_overwriting;
use indicatif::{ProgressBar, ProgressStyle};
use parallel_files::ParallelFiles;
use serde_json::json;
use std::collections::HashMap;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

/// The set-user-ID and set-group-ID bits of a mode.
pub const SET_ID_BITS: u32 = 0o6000;

/// If a copy takes longer than this, its source is checked for concurrent growth.
const LENGTH_RECHECK_AFTER: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
pub struct CopyOptions {
    pub recursive: bool,
    /// Skip files that the target has already.
    pub skip_unchanged: bool,
}

/// The existing entries of a target directory in the cluster, for `--update`.
pub struct ExistingEntries(HashMap<Vec<u8>, Attr>);

impl ExistingEntries {
    pub async fn list(client: &Client, dir: &[u8], is_needed: bool) -> ExistingEntries {
        let listed = if is_needed { client.list_exact(dir).await } else { Ok(vec![]) };
        // Treat a missing directory as empty.
        let there = listed.unwrap_or_default().into_iter().filter(|entry| !entry.known.lacks_length());
        ExistingEntries(there.map(|entry| (entry.name, entry.known.attr)).collect())
    }

    /// Whether the file with this name has the same length and modification time.
    pub fn has_file(&self, name: &[u8], length: u64, mtime_ns: i64) -> bool {
        self.0.get(name).is_some_and(|there| {
            there.kind == FileKind::File && (there.length, there.mtime_ns) == (length, mtime_ns)
        })
    }

    /// Whether the symbolic link with this name has the same text.
    pub fn has_link(&self, name: &[u8], target: &[u8]) -> bool {
        self.0.get(name).is_some_and(|there| there.kind == FileKind::Symlink && there.target == target)
    }
}

/// Lists a source directory. Only `--update` needs exact lengths, which cost more requests.
pub async fn list_source(client: &Client, dir: &[u8], options: CopyOptions) -> client::Result<Vec<DirEntry>> {
    if options.skip_unchanged {
        return client.list_exact(dir).await;
    }
    Ok(client.list(dir).await?.into_iter().map(DirEntry::from).collect())
}

/// Fails if the source's length changed during the copy, which is possible while its last chunk is open.
/// Short copies are not checked, since they reflect a very recent state.
pub async fn check_length(client: &Client, attr: &Attr, copied: u64, began: Instant) -> anyhow::Result<()> {
    if attr.open.is_some()
        && began.elapsed() > LENGTH_RECHECK_AFTER
        && client.stat(&inode_path(attr.file)).await?.length != copied
    {
        bail!("it changed while it was copied, so the copy may lack its end; copy it again");
    }
    Ok(())
}

/// Makes a directory in the cluster, with missing ones above it. Returns whether it is new.
pub async fn make_directory(client: &Client, path: &[u8], mode: u32) -> client::Result<bool> {
    match client.make_directory(path.to_vec(), mode, client.owner()).await {
        Ok(_) => Ok(true),
        Err(error) => {
            // The directory already exists, or its parent is missing.
            client.mkdir(path, true, mode).await?;
            Ok(error.code() == Some(Code::NotFound))
        }
    }
}

/// Runs a copy until it finishes or a signal arrives. Cancellation removes incomplete temporary files, but
/// lets in-place overwrites finish.
pub async fn until_interrupted<T>(copy: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let asked = ops::shutdown::shutdown_signal()?;
    tokio::select! {
        done = copy => done,
        _ = asked => {
            finish_overwriting();
            bail!("interrupted")
        }
    }
}

pub struct TransferProgress {
    pub bar: ProgressBar,
    began: Instant,
    pub files: u64,
    pub bytes: u64,
    skipped: u64,
    pub failures: FileFailures,
}

impl TransferProgress {
    pub fn new() -> TransferProgress {
        let is_shown = std::io::stderr().is_terminal();
        let bar = if is_shown { ProgressBar::no_length() } else { ProgressBar::hidden() };
        let style = ProgressStyle::with_template("{bytes} {bytes_per_sec}");
        bar.set_style(style.expect("a fixed template"));
        let failures = FileFailures::new(bar.clone());
        TransferProgress { bar, began: Instant::now(), files: 0, bytes: 0, skipped: 0, failures }
    }

    pub fn set_total_bytes(&self, bytes: u64) {
        let style = ProgressStyle::with_template("{bar:30} {bytes}/{total_bytes} {bytes_per_sec} {eta}");
        self.bar.set_length(bytes);
        self.bar.set_style(style.expect("a fixed template"));
    }

    pub fn record_skipped(&mut self, bytes: u64) {
        self.bar.inc(bytes);
        self.skipped += 1;
    }

    pub fn record_result(&mut self, file: anyhow::Result<u64>) -> anyhow::Result<()> {
        if let Some(bytes) = self.failures.ok_or_print(file)? {
            self.bytes += bytes;
            self.files += 1;
        }
        Ok(())
    }

    /// Waits until another file can start.
    pub async fn wait_for_slot(&mut self, in_flight: &mut ParallelFiles<u64>) -> anyhow::Result<()> {
        while in_flight.is_full()
            && let Some(file) = in_flight.join_next().await
        {
            self.record_result(file)?;
        }
        Ok(())
    }

    pub async fn wait_for_all(&mut self, in_flight: &mut ParallelFiles<u64>) -> anyhow::Result<()> {
        while let Some(file) = in_flight.join_next().await {
            self.record_result(file)?;
        }
        Ok(())
    }

    /// Prints a summary. `to_stderr` is set when standard output carries file data.
    pub fn finish(self, json: bool, to_stderr: bool) -> anyhow::Result<()> {
        self.bar.finish_and_clear();
        let secs = self.began.elapsed().as_secs_f64();
        if json {
            let done = json!({"files": self.files, "bytes": self.bytes, "seconds": secs,
                "skipped": self.skipped, "failed": self.failures.count});
            if to_stderr { eprintln!("{done}") } else { print_json(&done) }
        } else if std::io::stderr().is_terminal() {
            let rate = format_bytes((self.bytes as f64 / secs.max(1e-6)) as u64);
            let files = format_file_counts(self.files, self.skipped);
            eprintln!("{files}, {} in {secs:.1} s ({rate}/s)", format_bytes(self.bytes));
        }
        self.failures.into_result()
    }
}

pub fn format_file_counts(files: u64, skipped: u64) -> String {
    let files = plural(files, "file", "files");
    if skipped == 0 { files } else { format!("{files} (and {skipped} unchanged)") }
}

/// The mode of a copy. Clears the set-user-ID and set-group-ID bits if the copy has another owner.
pub fn copied_mode(mode: u32, same_owner: bool) -> u32 {
    if same_owner { mode & 0o7777 } else { mode & 0o7777 & !SET_ID_BITS }
}
