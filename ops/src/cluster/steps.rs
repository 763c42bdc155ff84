//! Tells a drill what is done to the servers of this process's clusters.

use std::sync::OnceLock;

#[derive(Clone, Copy)]
pub enum Step<'a> {
    /// The server of this name is started.
    Started(&'a str),
    Stopped(&'a str),
    Killed(&'a str),
    /// A wait for the cluster's health has ended.
    Healthy,
}

static WATCHER: OnceLock<fn(Step)> = OnceLock::new();

/// Calls `watcher` for each later step. A process keeps its first watcher.
pub fn watch(watcher: fn(Step)) {
    WATCHER.get_or_init(|| watcher);
}

pub(super) fn report(step: Step) {
    WATCHER.get().inspect(|watcher| watcher(step));
}
