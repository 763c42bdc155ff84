//! Commands that take hardware out of the cluster: `drain` empties a chunkserver or a single store, and
//! `forget` removes stores from the list.

use super::{WaitProgress, fetch_health};
use crate::admin::names::Hosts;
use crate::admin::replicas;
use crate::admin::strips::CodedRepairs;
use crate::args::{Part, TypedName};
use crate::support::failures::refusal;
use crate::support::output::{plural, print_json};
use client::{Client, RepairItem};
use common::wire::StoreInfo;
use common::{Code, Principal, ServerId, StoreId};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// What a drain empties.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Subject {
    Server(ServerId),
    Store(StoreId),
}

impl Subject {
    fn resolve(hosts: &Hosts, name: &TypedName) -> anyhow::Result<Subject> {
        match hosts.store_or_server(name)? {
            Part::Store(store) => Ok(Subject::Store(store)),
            Part::Member(Principal::Server(server)) => Ok(Subject::Server(server)),
            Part::Member(_) => unreachable!("the parser allows no other members"),
        }
    }

    fn part(self) -> Part {
        match self {
            Subject::Server(server) => Part::Member(Principal::Server(server)),
            Subject::Store(store) => Part::Store(store),
        }
    }

    fn covers(self, store: &StoreInfo) -> bool {
        self == Subject::Server(store.server) || self == Subject::Store(store.store)
    }

    async fn set_drain(self, client: &Client, on: bool) -> client::Result<()> {
        match self {
            Subject::Server(server) => client.admin().drain(server, on).await,
            Subject::Store(store) => client.admin().drain_store(store, on).await,
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.part().fmt(f)
    }
}

/// A drain, with the chunks that it still has to move and the outdated copies that it has to delete.
struct Drain {
    subject: Subject,
    chunks: u64,
    copies: u64,
}

impl Drain {
    fn is_done(&self) -> bool {
        self.chunks + self.copies == 0
    }

    fn remaining(&self) -> String {
        let copies = plural(self.copies, "outdated copy", "outdated copies");
        format!("{} to move, {copies} to delete", replicas::format_chunks(self.chunks))
    }

    fn progress(&self, stores: &[StoreInfo]) -> String {
        let subject = self.subject;
        let line = format!("{subject}: {}", self.remaining());
        if stores.iter().any(|store| subject.covers(store) && store.up) {
            return line;
        }
        format!("{line}; it is down: start it, or take it off the list with `cairn admin forget {subject}`")
    }

    fn show(&self, stores: &[StoreInfo], hosts: &Hosts, json: bool) {
        // Administrators may not know the ids, which the masters assign, so show the addresses, too.
        let covered = || stores.iter().filter(|store| self.subject.covers(store));
        let addrs = covered().map(|store| store.addr.to_string()).collect::<Vec<_>>().join(", ");
        let host = hosts.host_of(self.subject.part());
        if !json {
            let host = host.map(|host| format!(" on {host}")).unwrap_or_default();
            let state = if self.is_done() { "empty, can be removed".into() } else { self.remaining() };
            println!("{} at {addrs}{host}: {state}", self.subject);
            return;
        }

        // A store's object names no server, so that no script takes the whole server for empty.
        let mut object = json!({"chunks": self.chunks, "copies": self.copies, "safe": self.is_done(), "addrs": addrs, "host": host});
        match self.subject {
            Subject::Server(server) => object["server"] = json!(server.0),
            Subject::Store(store) => object["store"] = json!(store.0),
        }
        print_json(&object);
    }

    /// The next step to remove a store of this drain that is still in service.
    fn advice(&self, store: StoreId) -> String {
        let subject = self.subject;
        let stop = match subject {
            Subject::Server(server) => format!("stop {server}"),
            Subject::Store(_) => "delete its entry in `data`, restart its chunkserver".into(),
        };
        match self.chunks + self.copies {
            0 => format!(
                "{store} is empty, but in service: {stop}, and repeat the command. In a cluster of `cairn up`, `cairn down` stops it; \
                 delete its directory, which `cairn admin servers` shows, before the next `cairn up`"
            ),
            left => format!(
                "{store} is in service, and {} to leave {subject}: `cairn admin drain {subject} --wait` returns when it is empty. \
                 Then {stop}, and repeat the command",
                replicas::chunks_have(left)
            ),
        }
    }
}

/// All drains of a cluster, those of servers first.
pub struct Drains(Vec<Drain>);

impl Drains {
    pub async fn fetch(client: &Client) -> client::Result<Drains> {
        let mut all = vec![];
        for item in client.admin().drains().await? {
            all.push(Drain {
                subject: Subject::Server(item.server),
                chunks: item.chunks,
                copies: item.copies,
            });
        }
        for item in client.admin().store_drains().await? {
            all.push(Drain { subject: Subject::Store(item.store), chunks: item.chunks, copies: item.copies });
        }
        Ok(Drains(all))
    }

    /// Whether a store is being drained, alone or with its server.
    pub fn cover(&self, store: &StoreInfo) -> bool {
        self.0.iter().any(|drain| drain.subject.covers(store))
    }

    /// Number of servers that may hold replicas, now or after their return.
    pub fn usable_servers(&self, stores: &[StoreInfo]) -> usize {
        let usable = stores.iter().filter(|store| !store.given_up && !self.cover(store));
        usable.map(|store| store.server).collect::<BTreeSet<_>>().len()
    }
}

pub async fn drain(
    client: &Client,
    name: Option<TypedName>,
    undo: bool,
    wait: bool,
    json: bool,
) -> anyhow::Result<()> {
    let hosts = Hosts::of_stores(client).await?.in_use();
    let subject = name.map(|name| Subject::resolve(&hosts, &name)).transpose()?;
    match subject {
        Some(subject) if undo => return end_drain(client, subject, json).await,
        Some(subject) => subject.set_drain(client, true).await?,
        None => {}
    }

    let mut waiting = WaitProgress::new();
    loop {
        let drains = Drains::fetch(client).await?;
        let stores = client.admin().stores().await?;
        let mut meant: Vec<&Drain> =
            drains.0.iter().filter(|drain| subject.is_none_or(|subject| subject == drain.subject)).collect();
        if meant.is_empty() {
            // Success would tell a script that the hardware can be removed.
            if let Some(subject) = subject
                && stores.iter().any(|store| subject.covers(store))
            {
                anyhow::bail!(
                    "the drain of {subject} was taken back meanwhile; `cairn admin events` shows by whom"
                );
            }
            if !json {
                println!("no server or disk is being drained");
            }
        }
        if !wait || meant.iter().all(|drain| drain.is_done()) {
            meant.iter().for_each(|drain| drain.show(&stores, &hosts, json));
            return Ok(());
        }

        meant.retain(|drain| !drain.is_done());
        let mut lines: Vec<String> = meant.iter().map(|drain| drain.progress(&stores)).collect();
        lines.extend(obstacle(client, &meant, &stores, drains.usable_servers(&stores)).await?);
        waiting.report_and_sleep(|| lines.join("; ")).await;
    }
}

/// Ends a drain, and names the others that still cover its stores.
async fn end_drain(client: &Client, subject: Subject, json: bool) -> anyhow::Result<()> {
    let Drains(before) = Drains::fetch(client).await?;
    let stores = client.admin().stores().await?;
    subject.set_drain(client, false).await?;
    if json {
        return Ok(());
    }

    let was_drained = before.iter().any(|drain| drain.subject == subject);
    println!(
        "{subject} {}",
        if was_drained { "is no longer being drained" } else { "was not being drained" }
    );
    for other in before.iter().map(|drain| drain.subject).filter(|other| *other != subject) {
        if stores.iter().any(|store| subject.covers(store) && other.covers(store)) {
            println!("but the drain of {other} goes on; `cairn admin drain {other} --undo` ends it");
        }
    }
    Ok(())
}

/// What holds up these unfinished drains, if anything. `others` servers have a store that stays.
///
/// # Errors
/// The drains cannot end without another server.
async fn obstacle(
    client: &Client,
    left: &[&Drain],
    stores: &[StoreInfo],
    others: usize,
) -> anyhow::Result<Option<String>> {
    let health = fetch_health(client).await?.unwrap_or_default();
    let wanted = || health.replicas.iter().map(|count| usize::from(count.want));
    let fewest = wanted().min().unwrap_or(0);
    anyhow::ensure!(
        others >= fewest || left.iter().all(|drain| drain.chunks == 0),
        "waiting does not help: chunks want {fewest} replicas or more, each on a server of its own, and {others} other servers are there; add one, or take the drain back with --undo"
    );

    let is_left = |id: StoreId| {
        stores.iter().any(|store| store.store == id && left.iter().any(|drain| drain.subject.covers(store)))
    };
    let (repairs, _) = client.admin().repairs().await?;
    let coded = CodedRepairs::fetch(client, &repairs).await?;
    if let Some(code) = coded.widest_code_on(is_left).filter(|code| code.strips() > others) {
        anyhow::bail!(
            "waiting does not help: {code} has {} strips, each on a server of its own, and {others} other servers are there; add one, or take the drain back with --undo",
            code.strips()
        );
    }

    let most = wanted().max().unwrap_or(0);
    Ok(if most > others {
        Some(format!("some chunks want {most} replicas, and only {others} other servers are there: add one"))
    } else {
        most_common_reason(&repairs).map(|why| format!("chunks wait: {why}"))
    })
}

/// The most common reason why these repairs are blocked. `None` if any chunk is being copied.
fn most_common_reason(items: &[RepairItem]) -> Option<&str> {
    let mut counts = BTreeMap::<&str, usize>::new();
    items
        .iter()
        .filter(|item| !item.why.is_empty())
        .for_each(|item| *counts.entry(&item.why).or_default() += 1);
    let is_stuck = items.iter().all(|item| item.target.is_none());
    counts.into_iter().max_by_key(|(_, count)| *count).map(|(why, _)| why).filter(|_| is_stuck)
}

/// Removes a store, or all of a chunkserver, from the list.
pub async fn forget(client: &Client, name: TypedName) -> anyhow::Result<()> {
    let hosts = Hosts::of_stores(client).await?;
    let subject = Subject::resolve(&hosts, &name)?;
    let stores = match subject {
        Subject::Store(store) => vec![store],
        Subject::Server(server) => hosts.stores_of(server),
    };
    anyhow::ensure!(!stores.is_empty(), "{subject}: no such chunkserver; `cairn admin servers` lists them");

    // The masters refuse a store that is up or has chunks. Those go first, so that a refused command has
    // changed nothing. The others stay removable, since a store that is down gets no chunks.
    let mut ordered = BTreeSet::new();
    for store in stores {
        let loss = client.admin().loss(store).await?;
        ordered.insert((!loss.up, loss.chunks == 0, store));
    }

    for (.., store) in ordered {
        let done = client.admin().forget_store(store).await;
        with_drain_advice(client, store, done).await?;
    }
    Ok(())
}

/// Improves the error of a request to remove a store. The masters refuse while the store is in service, and
/// advise a drain. If it is already being drained, the error names the next step instead.
pub(super) async fn with_drain_advice(
    client: &Client,
    store: StoreId,
    done: client::Result<()>,
) -> anyhow::Result<()> {
    let Err(error) = done else { return Ok(()) };
    if error.code() == Some(Code::StoreInUse)
        && let Ok(stores) = client.admin().stores().await
        && let Some(info) = stores.iter().find(|info| info.store == store && info.up)
        && let Ok(Drains(drains)) = Drains::fetch(client).await
        && let Some(drain) = drains.iter().find(|drain| drain.subject.covers(info))
    {
        return Err(refusal(Code::StoreInUse, drain.advice(store)));
    }
    Err(error.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_that_is_drained_is_not_to_be_drained_again() {
        let advice = |subject, chunks| Drain { subject, chunks, copies: 0 }.advice(StoreId(3));
        let empty = advice(Subject::Server(ServerId(2)), 0);
        assert!(empty.starts_with("s3 is empty, but in service: stop cs2"), "{empty}");
        let left = advice(Subject::Server(ServerId(2)), 1);
        assert!(left.contains("1 chunk has to leave cs2: `cairn admin drain cs2 --wait`"), "{left}");
        let disk = advice(Subject::Store(StoreId(3)), 1);
        assert!(disk.contains("drain s3 --wait") && disk.contains("restart its chunkserver"), "{disk}");
    }
}
