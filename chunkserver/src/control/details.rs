//! Reports a store's label to the masters, and its host, directory and device, so that administrators can
//! find the disk.

use crate::control::{REQUEST_TIMEOUT, ask, fetch_rules};
use crate::directory::Meta;
use crate::io::dir_threads::DirThreads;
use common::limits::{NAME_BYTES_MAX, TEXT_BYTES_MAX};
use common::wire::chunk_master::{StoreDetails, StoreReply, StoreRequest};
use common::{Feature, StoreId};
use common_net::Masters;
use std::path::Path;
use std::time::{Duration, Instant};

/// First and longest pause before another attempt. The masters accept the request only when all of them run a
/// new enough build.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(500);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

/// Maximum retry interval for the report of a label. It is short, since policies cannot use the store without
/// its label.
const LABEL_PAUSE_MAX: Duration = Duration::from_secs(5);

/// Sends the details once. Masters of earlier builds do not understand the request, so this asks for their
/// state machine version first.
pub async fn report(masters: &Masters, meta: &Meta, dir: &DirThreads) {
    let Ok(uuid) = u128::from_str_radix(&meta.uuid, 16) else { return };
    let details = dir.look(collect_details).await;
    let request = StoreRequest::Details { uuid, incarnation: meta.incarnation, details };
    let mut pause = RETRY_PAUSE_MIN;
    loop {
        let knows = fetch_rules(masters, Instant::now() + REQUEST_TIMEOUT)
            .await
            .is_some_and(|rules| rules.has(Feature::StoreDetails));
        if knows && matches!(ask(masters, &request, REQUEST_TIMEOUT).await, Ok(StoreReply::Done)) {
            return;
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(RETRY_PAUSE_MAX);
    }
}

/// Reports the store's label, with retries. An empty label is not sent to masters whose version has no
/// labels.
pub async fn report_label(masters: &Masters, store: StoreId, label: String) -> ! {
    let has_label = !label.is_empty();
    let request = StoreRequest::Label { store, label };
    let mut pause = RETRY_PAUSE_MIN;
    loop {
        let is_done = match fetch_rules(masters, Instant::now() + REQUEST_TIMEOUT).await {
            Some(rules) if rules.has(Feature::Tiers) => {
                matches!(ask(masters, &request, REQUEST_TIMEOUT).await, Ok(StoreReply::Done))
            }
            Some(_) => !has_label,
            None => false,
        };
        if is_done {
            std::future::pending::<!>().await;
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(LABEL_PAUSE_MAX);
    }
}

fn collect_details(dir: &Path) -> StoreDetails {
    let whole = std::path::absolute(dir).unwrap_or_else(|_| dir.into());
    let disk = std::fs::read_to_string("/proc/self/mountinfo").ok().and_then(|mounts| {
        let real = dir.canonicalize().ok()?;
        disk_of(&mounts, &real)
    });
    StoreDetails {
        host: truncate(&common_net::host_name(), NAME_BYTES_MAX),
        dir: truncate(&whole.to_string_lossy(), TEXT_BYTES_MAX),
        disk: truncate(&disk.unwrap_or_default(), NAME_BYTES_MAX),
        version: common::version().into(),
    }
}

fn truncate(text: &str, bytes: usize) -> String {
    text[..text.floor_char_boundary(bytes)].into()
}

/// The device that is mounted where a path is, from the content of proc_pid_mountinfo(5): that of the deepest
/// mount point above the path, and the last one if several are mounted there.
fn disk_of(mounts: &str, path: &Path) -> Option<String> {
    let mount = |line: &str| {
        let (before, after) = line.split_once(" - ")?;
        let point = before.split(' ').nth(4)?.replace("\\040", " ");
        Some((point, after.split(' ').nth(1)?.to_owned()))
    };
    let above = mounts.lines().filter_map(mount).filter(|(point, _)| path.starts_with(point));
    above.max_by_key(|(point, _)| point.len()).map(|(_, source)| source)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_of_a_directory_is_what_is_mounted_above_it() {
        let mounts = "22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw\n\
            30 22 8:1 / /srv/disk1 rw - xfs /dev/sda1 rw\n\
            31 22 8:17 / /srv/disk\\0402 rw shared:9 master:1 - ext4 /dev/sdb1 rw\n\
            32 30 8:33 / /srv/disk1 rw - xfs /dev/sdc1 rw\n";
        let disk = |path: &str| disk_of(mounts, Path::new(path)).unwrap();
        assert_eq!(disk("/srv/disk1/cairn"), "/dev/sdc1");
        assert_eq!(disk("/srv/disk 2/cairn"), "/dev/sdb1");
        assert_eq!(disk("/srv/disk10"), "/dev/vda");
    }
}
