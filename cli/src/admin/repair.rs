//! Commands about replicas: repair, and stores declared lost.

pub(crate) mod drains;

use crate::admin::chunks::explain::describe_owner;
use crate::admin::health::what_if::present_state;
use crate::admin::names::Hosts;
use crate::admin::replicas;
use crate::admin::strips::{self, CodedRepairs};
use crate::args::Part;
use crate::support::output::{eprint_line, format_bytes, print_json, printable};
use client::{Client, Health, Remaining, RepairItem, RepairOutlook};
use common::limits::{DEAD_MS, REPAIR_ATTEMPT_MS};
use common::{Code, Feature, ServerId, StoreId};
use drains::{Drains, with_drain_advice};
use serde_json::json;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Polling interval of `repair --wait` and `drain --wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before the first progress message, and interval between later messages.
const PROGRESS_DELAY: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);
/// Chunks that `repair` lists without `--all`.
const LISTED_CHUNKS_MAX: usize = 10;

/// Prints periodic progress messages while a command polls.
struct WaitProgress {
    next_report_at: Instant,
    last_message: String,
}

impl WaitProgress {
    fn new() -> WaitProgress {
        WaitProgress { next_report_at: Instant::now() + PROGRESS_DELAY, last_message: String::new() }
    }

    fn is_due(&self) -> bool {
        Instant::now() >= self.next_report_at
    }

    /// Prints a progress message if one is due and has changed, then sleeps until the next poll.
    async fn report_and_sleep(&mut self, what: impl FnOnce() -> String) {
        if self.is_due() {
            self.next_report_at = Instant::now() + PROGRESS_INTERVAL;
            let what = what();
            if what != self.last_message {
                eprint_line(format_args!("waiting: {what}"));
                self.last_message = what;
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fetches the replica counts. `None` if the masters are too old to report them.
async fn fetch_health(client: &Client) -> anyhow::Result<Option<Health>> {
    if client.admin().status().await?.knows(Feature::Health) {
        Ok(Some(client.admin().health().await?))
    } else {
        Ok(None)
    }
}

/// Names the file of each listed chunk that has no live replica.
async fn show_unreadable_files(client: &Client, items: &[RepairItem], all: bool) -> anyhow::Result<()> {
    let shown = if all { items.len() } else { LISTED_CHUNKS_MAX };
    let unreadable: Vec<&RepairItem> = items.iter().take(shown).filter(|item| item.live == 0).collect();
    if !unreadable.is_empty() {
        println!("without a live replica:");
    }
    for item in unreadable {
        match client.admin().explain(item.handle).await {
            Ok(report) => println!("  {}", describe_owner(item.handle, &report)),
            Err(error) if error.code() == Some(Code::NoSuchChunk) => {
                println!("  {} has just been deleted.", item.handle);
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Explains why none of the under-replicated chunks can be repaired. `None` if waiting may help.
fn repair_blocker(health: &Health, servers: usize) -> Option<String> {
    let lacking = || health.replicas.iter().filter(|c| c.live < c.want);
    if health.lacking() == 0 {
        return None;
    }
    if health.lacking() == health.lost {
        return Some(format!(
            "{} no store left: delete their files, or restore them from a backup",
            replicas::chunks_have(health.lost)
        ));
    }
    let want = lacking().map(|c| c.want).max()?;
    lacking().all(|c| c.live > 0 && usize::from(c.live) >= servers).then(|| {
        format!("{want} replicas are wanted, each on a server of its own, and there are {servers} servers: add one")
    })
}

/// Explains why no rebuild is possible, if every degraded chunk is coded and needs more servers than exist.
fn rebuild_blocker(items: &[RepairItem], coded: &CodedRepairs, servers: usize) -> Option<String> {
    let lacking = items.iter().filter(|item| item.live < item.want);
    let codes = lacking.map(|item| coded.code(item.handle).filter(|code| code.strips() > servers));
    let code = codes.collect::<Option<Vec<_>>>()?.into_iter().max_by_key(|code| code.strips())?;
    Some(format!(
        "{code} has {} strips, each on a server of its own, and there are {servers} servers: add one",
        code.strips()
    ))
}

/// Number of chunks that `repair --wait` waits for: the under-replicated ones, and those being spread over
/// more racks. Older masters report no `health`, so all copies count there, even those that only balance
/// stores.
fn pending_chunks(health: Option<&Health>, lacking: u64, copied: u64) -> u64 {
    lacking + health.map_or(copied, |health| health.crowded)
}

pub async fn repair(client: &Client, wait: bool, all: bool, json: bool) -> anyhow::Result<()> {
    let mut waiting = WaitProgress::new();
    // The lowest count so far of chunks with too many replicas in one rack, and when it was reached.
    let mut spread = (u64::MAX, Instant::now());
    loop {
        let health = fetch_health(client).await?;
        let lacking = match &health {
            Some(health) => health.lacking(),
            None => client.admin().status().await?.degraded,
        };
        let (items, count) = client.admin().repairs().await?;
        let coded = CodedRepairs::fetch(client, &items).await?;
        let in_vain = match &health {
            Some(health) if wait && lacking > 0 => {
                let servers = Drains::fetch(client).await?.usable_servers(&client.admin().stores().await?);
                repair_blocker(health, servers).or_else(|| rebuild_blocker(&items, &coded, servers))
            }
            _ => None,
        };
        let crowded = health.as_ref().map_or(0, |health| health.crowded);
        if lacking > 0 || crowded < spread.0 {
            spread = (if lacking > 0 { u64::MAX } else { crowded }, Instant::now());
        }
        let in_vain = in_vain.or_else(|| {
            let is_stuck = crowded > 0 && spread.1.elapsed() > Duration::from_millis(2 * REPAIR_ATTEMPT_MS);
            is_stuck.then(|| {
                "crowded chunks do not move; `cairn admin audit /` shows whether they are damaged".into()
            })
        });
        if !wait || pending_chunks(health.as_ref(), lacking, count) == 0 || in_vain.is_some() {
            show_repairs(health.as_ref(), &items, count, &coded, all, json);
            if !json {
                show_unreadable_files(client, &items, all).await?;
                if let Some(now) =
                    present_state(client).await.filter(|now| lacking == 0 && !now.doubts.is_empty())
                {
                    println!(
                        "but {}: ask `cairn admin maintenance` before you stop a server",
                        now.doubts.join(", ")
                    );
                }
            }
            if let Some(why) = in_vain {
                anyhow::bail!("waiting does not help: {why}");
            }
            let problem = health.as_ref().and_then(replicas::problem_summary);
            anyhow::ensure!(
                lacking == 0,
                problem.unwrap_or(format!("{} too few replicas", replicas::chunks_have(lacking)))
            );
            return Ok(());
        }
        let up: BTreeSet<ServerId> =
            client.admin().stores().await?.iter().filter(|s| s.up).map(|s| s.server).collect();
        let now = if waiting.is_due() { present_state(client).await } else { None };
        if let Some(trash) =
            now.as_ref().map(|now| now.thinned_trash).filter(|trash| lacking > 0 && *trash >= lacking)
            && items.iter().all(|item| item.target.is_none())
            && crowded == 0
        {
            if json {
                show_repairs(health.as_ref(), &items, count, &coded, all, json);
            } else {
                let chunks = replicas::format_chunks(trash);
                println!(
                    "only {chunks} of deleted files lack a replica, since disks are full; all others have their live replicas"
                );
            }
            return Ok(());
        }
        let what = || match &health {
            Some(health) if lacking > 0 => {
                let mut lines = replicas::health_lines(health);
                let want = health.replicas.iter().filter(|c| c.live < c.want).map(|c| c.want).max();
                if want.is_some_and(|want| usize::from(want) > up.len()) {
                    lines.push(format!("only {} servers are up: start the others, or add one", up.len()));
                }
                if let Some(now) = now.filter(|now| matches!(now.repair, RepairOutlook::NoSpace { .. })) {
                    lines.push(format!("{}: add or replace a disk", now.repair_text()));
                }
                if !coded.is_empty() {
                    lines.push(strips::REPLICA_COUNT_NOTE.into());
                }
                lines.join("; ")
            }
            _ => format!("being copied or moved: {}", replicas::format_chunks(count)),
        };
        waiting.report_and_sleep(what).await;
    }
}

pub async fn accept_loss(client: &Client, store: StoreId, yes: bool, json: bool) -> anyhow::Result<()> {
    let Remaining { loss, unreadable, down } = client.admin().remaining(store).await?;
    if yes {
        let done = client.admin().give_up(store).await;
        with_drain_advice(client, store, done).await?;
    }
    if json {
        let mut items = vec![];
        for i in &loss.items {
            let path = i.path.as_ref().map(|p| printable(p));
            items.push(json!({"handle": i.handle.to_string(), "path": path, "length": i.length}));
        }
        print_json(&json!({"store": store.0, "up": loss.up, "chunks": loss.chunks, "single": loss.single,
            "lost": loss.lost, "given_up": yes, "lost_chunks": items, "unreadable": unreadable,
            "down": down.iter().map(|s| s.0).collect::<Vec<_>>()}));
        return Ok(());
    }
    let host = Hosts::of_stores(client).await?.on_host(Part::Store(store));
    println!(
        "{store}{host} has replicas of {}. Without it, and without the stores that were declared lost before:",
        replicas::format_chunks(loss.chunks)
    );
    println!("  {} have at least two live replicas", loss.chunks - loss.single - loss.lost - unreadable);
    println!("  {} have one live replica, which is complete", loss.single);
    println!(
        "  {unreadable} have no live replica now, and can be read again when a store that is down returns"
    );
    println!("  {} are lost{}", loss.lost, if loss.lost > 0 { ": no other store has them" } else { "" });
    for i in &loss.items {
        let path = i.path.as_ref().map_or("a deleted file".into(), |p| printable(p));
        println!("    {} of {path}, {}", i.handle, format_bytes(i.length));
    }
    if loss.lost > loss.items.len() as u64 {
        println!("    and {} more", loss.lost - loss.items.len() as u64);
    }
    if strips::has_coded_chunks(client).await? {
        println!("In these numbers, {}.", strips::REPLICA_COUNT_NOTE);
    }
    if !down.is_empty() {
        println!("Other stores of these chunks are down: {}", replicas::format_stores(&down));
    }
    match (yes, loss.up) {
        (true, _) => println!(
            "{store} is declared lost; `cairn admin repair --wait` waits until all chunks are repaired"
        ),
        (false, true) => {
            println!("The store is in service, and cannot be declared lost. To remove it, drain it.")
        }
        (false, false) => println!("Nothing was changed. If the store will never return, add --yes."),
    }
    Ok(())
}

fn show_repairs(
    health: Option<&Health>,
    items: &[RepairItem],
    count: u64,
    coded: &CodedRepairs,
    all: bool,
    json: bool,
) {
    if json {
        for i in items {
            print_json(&json!({"handle": i.handle.to_string(), "live": i.live, "want": i.want,
                "target": i.target.map(|t| t.0), "ms": i.ms, "why": i.why,
                "code": coded.code(i.handle).map(|code| code.to_string())}));
        }
        let mut last = json!({});
        if let Some(health) = health {
            replicas::add_to_json(&mut last, health);
        }
        last["lacking"] = count.max(health.map_or(0, Health::lacking)).into();
        return print_json(&last);
    }
    let lacking = health.map_or(count, Health::lacking);
    if lacking == 0 {
        println!("every chunk has all its live replicas");
    }
    if let Some(health) = health {
        replicas::health_lines(health).iter().for_each(|line| println!("{line}"));
        if lacking > 0 && !health.down.is_empty() {
            let s = DEAD_MS / 1000;
            println!("a store that is down for {s} s is replaced, unless its server is in maintenance");
        }
        if lacking > 0 && !coded.is_empty() {
            println!(
                "{}; strips wait longer for their store, unless none can be spared",
                strips::REPLICA_COUNT_NOTE
            );
        }
    }
    if items.is_empty() {
        return;
    }
    let copied = items.iter().filter(|i| i.target.is_some()).count();
    println!(
        "{} being repaired or moved, {copied} of them now:",
        replicas::format_chunks(count.max(items.len() as u64))
    );
    let shown = if all { items.len() } else { LISTED_CHUNKS_MAX };
    for i in items.iter().take(shown) {
        let state = match (i.target, i.why.as_str()) {
            (Some(target), _) => format!("being copied to {target}"),
            (None, "") => "next".into(),
            (None, why) => format!("waits: {why}"),
        };
        let live = match coded.code(i.handle) {
            Some(code) => strips::format_live_strips(code, i.live),
            None => format!("{} of {} replicas", i.live, i.want),
        };
        println!("{}  {live}  {:>6.1} s  {state}", i.handle, i.ms as f64 / 1e3);
    }
    let more = count.saturating_sub(shown.min(items.len()) as u64);
    if more > 0 {
        println!("and {more} more{}", if all { "" } else { "; --all shows up to 1000" });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repair_does_not_wait_for_chunks_that_are_only_moved() {
        let health = Health::default();
        assert_eq!(pending_chunks(Some(&health), 0, 7), 0);
        assert_eq!(pending_chunks(Some(&health), 2, 7), 2);
        assert_eq!(pending_chunks(Some(&Health { crowded: 3, ..health }), 0, 7), 3);
        assert_eq!(pending_chunks(None, 0, 7), 7, "the masters do not say why they are copied");
    }
}
