//! `cairn admin backup --every`: keeps a directory with one backup of each period.
//!
//! A file is named after its cluster and the start of its period. So several hosts can share the directory
//! without a lock: if two make the same backup, one whole file replaces the other.

use super::{PARTIAL_PREFIX, describe, write};
use crate::support::output::{eprint_line, print_as, printable_path};
use anyhow::{Context, ensure};
use chrono::{DateTime, NaiveDateTime};
use client::{BackupChange, BackupSchedule, BackupStatus, Client};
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
    let BackupStatus { cluster, now_ns, record } =
        client.admin().backup_status().await?.context(NOT_RECORDED)?;
    // The masters learn of the schedule first, so that they also miss a backup that never succeeds.
    if record.schedule.is_none_or(|known| known.period_ms != period_ms)
        && !client.admin().record_backups(BackupChange::Schedule { period_ms }).await?
    {
        eprint_line(format_args!("cairn: {NOT_RECORDED}"));
    }
    let schedule = BackupSchedule {
        period_ms,
        began_ns: now_ns,
        last_ns: record.schedule.and_then(|known| known.last_ns),
    };
    let start_ns = schedule.period_start_ns(now_ns);
    let prefix = format!("cairn-{cluster}-");
    let name = format!("{prefix}{}", DateTime::from_timestamp_nanos(start_ns).format(TIME_FORMAT));
    let path = dir.join(&name);

    let names = names_in(dir).with_context(|| {
        format!("read the directory {}, which must exist and be writable for this user", printable_path(dir))
    })?;
    let is_recorded = schedule.last_ns.is_some_and(|last_ns| schedule.period_start_ns(last_ns) == start_ns);
    if is_recorded && names.contains(&name) {
        let object = json!({"file": path.to_string_lossy(), "made": false, "deleted": []});
        print_as(json, &object, format!("{} is the backup of this period", printable_path(&path)));
        return Ok(());
    }

    remove_abandoned(dir, &names);
    let (bytes, made) = write(client, &path, true).await?;
    client.admin().record_backups(BackupChange::Made { taken_ns: made.taken_ns, is_scheduled: true }).await?;
    let deleted = surplus(names, &prefix, &name, keep);
    for old in deleted.iter().map(|old| dir.join(old)) {
        match std::fs::remove_file(&old) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            done => {
                done.with_context(|| format!("the backup is made, but {} stays", printable_path(&old)))?
            }
        }
    }

    let (mut object, mut text) = describe(&path, bytes, &made);
    deleted.iter().for_each(|old| text += &format!("\ndeleted {old}"));
    object["made"] = true.into();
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

/// The backups to delete, so that `keep` are left with the `new` one. Those with a later name than that go
/// first: they come from a wrong clock, and would otherwise take up places for ever.
fn surplus(mut names: Vec<String>, prefix: &str, new: &str, keep: usize) -> Vec<String> {
    let is_time = |rest: &str| NaiveDateTime::parse_from_str(rest, TIME_FORMAT).is_ok();
    names.retain(|name| name != new && name.strip_prefix(prefix).is_some_and(is_time));
    names.sort_by_cached_key(|name| (name.as_str() < new, name.clone()));
    names.truncate((names.len() + 1).saturating_sub(keep));
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    fn day(number: u32) -> String {
        format!("cairn-aa-2027-01-{number:02}T00-00-00")
    }

    #[test]
    fn only_the_oldest_backups_of_this_cluster_are_deleted() {
        let others =
            ["cairn-bb-2020-01-01T00-00-00".into(), format!("{}.kept", day(1)), "cairn-aa-notes".into()];
        let names = [&others[..], &[3, 1, 4, 2].map(day)].concat();
        assert_eq!(surplus(names.clone(), "cairn-aa-", &day(5), 3), [1, 2].map(day));
        assert_eq!(surplus(names.clone(), "cairn-aa-", &day(4), 1), [1, 2, 3].map(day));
        assert!(surplus(names, "cairn-aa-", &day(5), 5).is_empty());
    }

    #[test]
    fn backups_from_the_future_go_first() {
        assert_eq!(surplus([1, 2, 30, 31].map(day).into(), "cairn-aa-", &day(3), 4), [day(30)]);
    }
}
