//! Warns if a lifecycle rule is about to delete a file that a command brings into a bucket. Such a file keeps
//! its modification time, by which the rules judge.

use crate::support::output::{notice, now_ns, printable};
use crate::support::paths::join;
use client::objects::{OBJECT_PAGE_MAX, names_of_key};
use client::{Attr, Client, FileKind};
use common::wire::objects::lifecycle::{LifecycleRule, SECONDS_PER_DAY};
use futures::future::join_all;
use std::collections::HashMap;
use std::time::Duration;

/// A file that expires within this time gets a warning. With more, a rule of one day would warn of new files.
const SOON_NS: i64 = SECONDS_PER_DAY * 1_000_000_000;
/// How long a command waits for what only the warning needs.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The warning of one command. Any directory can be a bucket, so it asks once for each that lies above a file.
/// Errors only cost the warning.
#[derive(Default)]
pub struct ExpiryWarning {
    /// The rules that can delete a file without tags, by the path of their directory with a final `/`.
    rules: HashMap<Vec<u8>, Vec<LifecycleRule>>,
    /// Whether the warning was printed, or the masters have not answered.
    is_over: bool,
}

impl ExpiryWarning {
    /// Saves the request for a directory that the command has made.
    pub fn on_new_directory(&mut self, path: &[u8]) {
        self.rules.insert(join(path, b""), vec![]);
    }

    /// Checks a regular file that gets this path.
    pub async fn check_file(&mut self, client: &Client, path: &[u8], length: u64, mtime_ns: i64) {
        self.fetch_rules(client, path).await;
        self.warn_if_due(path, length, mtime_ns);
    }

    /// Checks what has got another name. Of a directory, only the first page of files is checked, since a
    /// rename takes no longer for a large tree.
    pub async fn check_new_name(mut self, client: &Client, path: &[u8], attr: &Attr) {
        self.fetch_rules(client, path).await;
        if attr.kind == FileKind::File {
            self.warn_if_due(path, attr.length, attr.mtime_ns);
        } else if attr.kind == FileKind::Directory && self.rules.values().any(|rules| !rules.is_empty()) {
            let tree = client.bucket(path);
            let listing = tree.list_page(b"", b"", false, OBJECT_PAGE_MAX);
            let Ok(Ok(page)) = tokio::time::timeout(ANSWER_TIMEOUT, listing).await else { return };
            for file in page.items.iter().filter(|item| !item.key.ends_with('/')) {
                self.warn_if_due(
                    &join(path, file.key.as_bytes()),
                    file.info.version.length,
                    file.info.mtime_ns,
                );
            }
        }
    }

    async fn fetch_rules(&mut self, client: &Client, path: &[u8]) {
        // Above the directory of a limited client, the masters would refuse, and record that as an event.
        let top = join(client.directory(), b"");
        let unknown: Vec<&[u8]> = directories_above(path)
            .filter(|dir| dir.starts_with(&top) && !self.rules.contains_key(*dir))
            .collect();
        if self.is_over || unknown.is_empty() {
            return;
        }
        let requests = Vec::from_iter(unknown.into_iter().map(|dir| rules_of(client, dir.to_vec())));
        match tokio::time::timeout(ANSWER_TIMEOUT, join_all(requests)).await {
            Ok(found) => self.rules.extend(found),
            Err(_) => self.is_over = true,
        }
    }

    fn warn_if_due(&mut self, path: &[u8], length: u64, mtime_ns: i64) {
        if self.is_over {
            return;
        }
        for dir in directories_above(path) {
            let key = &path[dir.len()..];
            let mut rules = self.rules.get(dir).into_iter().flatten();
            if let Some(rule) = rules.find(|rule| rule.expires(key, length, mtime_ns, now_ns() + SOON_NS))
                && names_of_key(key).is_ok()
            {
                let path = printable(path);
                let bucket = printable(without_slash(dir));
                let id = &rule.id;
                let when =
                    if rule.expires(key, length, mtime_ns, now_ns()) { "at once" } else { "within a day" };
                notice(format_args!(
                    "warning: {path}: the lifecycle rule {id:?} of {bucket} deletes this file {when}, and \
                     others like it. Files keep their modification times, from which rules count days. To keep \
                     such files, store them elsewhere, or change the rule first"
                ));
                self.is_over = true;
                return;
            }
        }
    }
}

/// The directories above a path, each with its final `/`.
fn directories_above(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    (1..path.len()).map(move |end| &path[..end]).filter(|dir| dir.ends_with(b"/"))
}

fn without_slash(dir: &[u8]) -> &[u8] {
    &dir[..(dir.len() - 1).max(1)]
}

async fn rules_of(client: &Client, dir: Vec<u8>) -> (Vec<u8>, Vec<LifecycleRule>) {
    if crate::support::paths::is_above_own_directory(client, &dir) {
        return (dir, vec![]);
    }
    let mut rules = client.bucket(without_slash(&dir)).lifecycle().await.unwrap_or_default();
    rules.retain(|rule| rule.is_enabled && rule.expiration.is_some() && rule.filter.tags.is_empty());
    (dir, rules)
}
