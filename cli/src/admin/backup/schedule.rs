//! `cairn admin backup --every`: keeps a directory with one backup of each period.
//!
//! A file is named after its cluster and the start of its period. So several hosts can share the directory
//! without a lock: if two make the same backup, one whole file replaces the other.

use super::{PARTIAL_PREFIX, describe, write};
use crate::support::output::{eprint_line, print_as, printable_path};
use anyhow::{Context, ensure};
use chrono::{DateTime, NaiveDateTime};
use client::{BackupChange, BackupStatus, Client};
use master::backup::{BackupHeader, InvalidBackup};
use serde_json::json;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::time::Duration;

const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S";
/// A partial backup that has not grown for this long was left by a process that was killed.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);
const NOT_RECORDED: &str =
    "the masters watch backups only from state machine version 16 on: finish their upgrade";

pub async fn run(client: &Client, dir: &Path, period_ms: u64, keep: usize, json: bool) -> anyhow::Result<()> {
    // List the files before reading the masters' clock. Then only a wrong clock can have named one after that time.
    let names = names_in(dir);
    let status = client.admin().backup_status().await?.context(
        "no backup was made, since the leading master is of an earlier version: upgrade it, or leave out --every",
    )?;
    let known = status.record.schedule;
    // Record a new or shorter period first, so that health also reports a backup that never succeeds. A longer
    // period is recorded only after a success, or a failed command would end the warning.
    if known.is_none_or(|known| known.period_ms > period_ms)
        && !client.admin().record_backups(BackupChange::Schedule { period_ms }).await?
    {
        eprint_line(format_args!("cairn: {NOT_RECORDED}"));
    }
    let names = names.with_context(|| {
        format!("read the directory {}, which must exist and be writable for this user", printable_path(dir))
    })?;

    remove_abandoned(dir, &names);
    let mut series = Series::new(names, &status, period_ms);
    let path = dir.join(&series.current);
    let found = whole_backup(&path)?;
    let is_new = found.is_none();
    let mut deleted = vec![];
    let (bytes, made) = match found {
        Some(found) => found,
        None => {
            // A killed run may have left one backup more than `keep`, and so no space for the new one.
            deleted = remove(dir, series.take_surplus(keep))?;
            write(client, &path, true).await?
        }
    };
    // After a change to a longer period, the file that was found need not be the newest.
    let is_newest = is_new || series.others.last().is_none_or(|other| *other < series.current);
    deleted.extend(remove(dir, series.take_surplus((keep - 1).max(usize::from(!is_newest))))?);

    if known.is_some_and(|known| known.period_ms < period_ms) {
        client.admin().record_backups(BackupChange::Schedule { period_ms }).await?;
    }
    if known.and_then(|known| known.last_ns) != Some(made.taken_ns) {
        client
            .admin()
            .record_backups(BackupChange::Made { taken_ns: made.taken_ns, is_scheduled: true })
            .await?;
    }

    let (mut object, mut text) = describe(&path, bytes, &made);
    if !is_new {
        text += "\nthat is the backup of this period, so no new one was made";
    }
    deleted.iter().for_each(|old| text += &format!("\ndeleted {old}"));
    object["made"] = is_new.into();
    object["deleted"] = deleted.into();
    print_as(json, &object, text);
    Ok(())
}

pub async fn end(client: &Client, json: bool) -> anyhow::Result<()> {
    ensure!(client.admin().record_backups(BackupChange::EndSchedule).await?, NOT_RECORDED);
    let text = "the masters expect no backups until `cairn admin backup --every` runs again";
    print_as(json, &json!({"scheduled": false}), text);
    Ok(())
}

fn names_in(dir: &Path) -> io::Result<Vec<String>> {
    let entries: Vec<_> = std::fs::read_dir(dir)?.collect::<io::Result<_>>()?;
    Ok(entries.into_iter().filter_map(|entry| entry.file_name().into_string().ok()).collect())
}

/// Frees the space of partial backups. One that cannot be removed is no reason to make no backup.
fn remove_abandoned(dir: &Path, names: &[String]) {
    for path in names.iter().filter(|name| name.starts_with(PARTIAL_PREFIX)).map(|name| dir.join(name)) {
        let age = path.metadata().and_then(|meta| meta.modified()).ok().and_then(|at| at.elapsed().ok());
        if age.is_some_and(|age| age > ABANDONED_AFTER) {
            let _ = std::fs::remove_file(path);
        }
    }
}

/// The size and the description of a backup, unless it is missing or damaged. A whole one is never replaced:
/// after a restore, it can be the only one with the latest names.
fn whole_backup(path: &Path) -> anyhow::Result<Option<(u64, BackupHeader)>> {
    if !path.try_exists()? {
        return Ok(None);
    }
    match master::backup::verify(path) {
        Ok(made) => Ok(Some((path.metadata()?.len(), made))),
        Err(error)
            if matches!(error.downcast_ref(), Some(InvalidBackup::Damaged | InvalidBackup::NotABackup)) =>
        {
            eprint_line(format_args!("cairn: {} is damaged, and is made again", printable_path(path)));
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Deletes backups, and returns their names. Another host may have been faster.
fn remove(dir: &Path, names: Vec<String>) -> anyhow::Result<Vec<String>> {
    for path in names.iter().map(|name| dir.join(name)) {
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            done => done.with_context(|| format!("delete the old backup {}", printable_path(&path)))?,
        }
    }
    Ok(names)
}

/// The names of one cluster's backups in a directory.
struct Series {
    /// The name for the present period.
    current: String,
    /// The existing others, in the order in which they go. Those from the future come first, or they would take
    /// up places for ever.
    others: Vec<String>,
}

impl Series {
    fn new(mut names: Vec<String>, status: &BackupStatus, period_ms: u64) -> Series {
        let prefix = format!("cairn-{}-", status.cluster);
        let name_at = |ns| format!("{prefix}{}", DateTime::from_timestamp_nanos(ns).format(TIME_FORMAT));
        // Periods are counted from 1970, so that all hosts agree on them.
        let current = name_at(status.now_ns - status.now_ns.rem_euclid(period_ms as i64 * 1_000_000));
        let now = name_at(status.now_ns);

        let is_time = |rest: &str| NaiveDateTime::parse_from_str(rest, TIME_FORMAT).is_ok();
        names.retain(|name| *name != current && name.strip_prefix(&prefix).is_some_and(is_time));
        names.sort_by_cached_key(|name| (*name <= now, name.clone()));
        Series { current, others: names }
    }

    /// The names to delete, so that this many others are left.
    fn take_surplus(&mut self, left: usize) -> Vec<String> {
        self.others.drain(..self.others.len().saturating_sub(left)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: u64 = 86_400_000;

    fn day(number: u32) -> String {
        format!("cairn-00000000000000aa-1970-01-{number:02}T00-00-00")
    }

    /// The series at noon of a day.
    fn series(names: Vec<String>, today: i64, period_ms: u64) -> Series {
        let now_ns = (2 * today - 1) * DAY_MS as i64 * 500_000;
        let status = BackupStatus { cluster: common::ClusterId(0xaa), now_ns, record: Default::default() };
        Series::new(names, &status, period_ms)
    }

    #[test]
    fn only_the_oldest_backups_of_this_cluster_are_deleted() {
        let others = [day(1).replace("aa", "bb"), format!("{}.kept", day(1)), "notes".into()];
        let mut series = series([&others[..], &[3, 1, 5, 4, 2].map(day)].concat(), 5, DAY_MS);
        assert_eq!(series.current, day(5));
        assert!(series.take_surplus(4).is_empty());
        assert_eq!(series.take_surplus(2), [1, 2].map(day));
        assert_eq!(series.take_surplus(0), [3, 4].map(day));
    }

    #[test]
    fn backups_from_the_future_go_first() {
        assert_eq!(series([1, 2, 30, 31].map(day).into(), 3, DAY_MS).take_surplus(3), [day(30)]);
    }

    #[test]
    fn a_longer_period_keeps_the_newest_backups() {
        let mut series = series([7, 9, 10].map(day).into(), 10, 7 * DAY_MS);
        assert_eq!((series.take_surplus(2), series.current), (vec![day(7)], day(8)));
    }
}
