//! The further bulk connections to stores for which one is not enough. A task opens and closes them, so that no
//! request waits for one. If one cannot be opened, the store does not count as unreachable.

use super::{ConnClass, StoreConns};
use crate::support::boot_time::boot_time;
use client_core::conn_choice::{BULK_CONNS_MAX, ConnTurns, StoreRate, Transfer, needs_several_conns};
use common::{ClusterId, Span, StoreId, Time};
use common_net::{Conn, NetError};
use futures::future::join_all;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, Weak};
use std::time::Duration;

/// At most this many stores have further connections, since a program may have only 1,024 descriptors.
const GROUPS_MAX: usize = 32;
/// The further connections to a store are closed when they were not needed for this time.
const UNNEEDED_MAX: Span = Span::from_ms(10_000);
/// How often broken connections are replaced.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);

static CORES: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));

pub(super) struct ExtraConns {
    table: Mutex<Table>,
    /// Whether the table has a group. Most clients never have one, and their small reads skip the lock.
    has_groups: AtomicBool,
}

#[derive(Default)]
struct Table {
    /// The number of bulk connections that each store gets whatever its rate.
    forced: Option<usize>,
    rates: HashMap<StoreId, StoreRate>,
    /// Each group has one task, which alone removes it.
    groups: HashMap<StoreId, Group>,
}

/// The further connections to one store.
#[derive(Default)]
struct Group {
    conns: Vec<Conn>,
    turns: ConnTurns,
    needed_at: Time,
}

fn forced_by_environment() -> Option<usize> {
    let value = std::env::var_os("CAIRN_CONNECTIONS")?;
    let count = value.to_string_lossy().parse::<usize>().ok().filter(|n| (1..=BULK_CONNS_MAX).contains(n));
    if count.is_none() {
        tracing::warn!(?value, "CAIRN_CONNECTIONS is ignored: set it to a number from 1 to {BULK_CONNS_MAX}");
    }
    count
}

impl ExtraConns {
    pub fn from_environment() -> ExtraConns {
        let table = Table { forced: forced_by_environment(), ..Table::default() };
        ExtraConns { table: Mutex::new(table), has_groups: AtomicBool::new(false) }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().expect("never poisoned")
    }

    fn with_group<T>(&self, store: StoreId, act: impl FnOnce(&mut Group) -> T) -> Option<T> {
        if !self.has_groups.load(Ordering::Relaxed) {
            return None;
        }
        self.table().groups.get_mut(&store).map(act)
    }

    /// The sum of `measure` over the further connections to a store.
    pub fn sum(&self, store: StoreId, measure: impl Fn(&Conn) -> usize) -> usize {
        self.with_group(store, |group| group.conns.iter().map(measure).sum::<usize>()).unwrap_or(0)
    }

    pub fn retain_stores(&self, exists: impl Fn(&StoreId) -> bool) {
        self.table().rates.retain(|store, _| exists(store));
    }
}

impl StoreConns {
    /// Gives each store this many bulk connections after its first large request.
    pub fn force_bulk_conns(&self, count: usize) {
        self.extra.table().forced = Some(count.clamp(1, BULK_CONNS_MAX));
    }

    /// The number of open bulk connections to a store.
    pub fn bulk_conns(&self, store: StoreId) -> usize {
        self.sum(store, ConnClass::Bulk, |conn| usize::from(!conn.is_closed()))
    }

    /// The connection whose turn it is: `first`, which is the store's first bulk connection, or a further one.
    pub fn spread(&self, store: StoreId, first: Conn, transfer: Transfer) -> Conn {
        let further = self.extra.with_group(store, |group| {
            let index = group.turns.choose(transfer, 1 + group.conns.len());
            Some(group.conns[index.checked_sub(1)?].clone())
        });
        further.flatten().filter(|conn| self.is_usable(conn, first.addr())).unwrap_or(first)
    }

    /// Records a large request that has just succeeded, and opens further connections if the store needs them.
    pub fn on_transferred(self: &Arc<Self>, cluster: ClusterId, store: StoreId, bytes: usize, began: Time) {
        let now = boot_time();
        let mut table = self.extra.table();
        let forced = table.forced;
        let rate = table.rates.entry(store).or_default().on_ended(bytes as u64, began, now);
        drop(table);

        let is_high = |rate| needs_several_conns(rate, self.round_trip(&[store]).time(), *CORES);
        if !forced.map_or_else(|| rate.is_some_and(is_high), |count| count > 1) {
            return;
        }
        let mut table = self.extra.table();
        if let Some(group) = table.groups.get_mut(&store) {
            group.needed_at = now;
        } else if table.groups.len() < GROUPS_MAX {
            table.groups.insert(store, Group { needed_at: now, ..Group::default() });
            self.extra.has_groups.store(true, Ordering::Relaxed);
            common_net::task::spawn(keep_group(Arc::downgrade(self), cluster, store));
        }
    }

    /// Drops the broken connections of a group, and returns how many it lacks. Removes the group instead if it
    /// is no longer needed, or if its store has no address any more. Requests in flight keep their connections.
    fn prune_group(&self, store: StoreId, addr: Option<&str>) -> Option<usize> {
        let mut table = self.extra.table();
        let wanted = table.forced.unwrap_or(BULK_CONNS_MAX) - 1;
        let group = table.groups.get_mut(&store)?;
        if let Some(addr) = addr
            && boot_time().since(group.needed_at) < UNNEEDED_MAX
        {
            group.conns.retain(|conn| self.is_usable(conn, addr));
            return Some(wanted.saturating_sub(group.conns.len()));
        }
        table.groups.remove(&store);
        self.extra.has_groups.store(!table.groups.is_empty(), Ordering::Relaxed);
        None
    }

    fn add_to_group(&self, store: StoreId, dialled: Result<Conn, NetError>) {
        match dialled {
            Ok(conn) => {
                self.extra.with_group(store, |group| group.conns.push(conn));
            }
            Err(error) => tracing::debug!(%store, %error, "cannot open a further connection"),
        }
    }
}

/// Keeps the connections of a group open while they are needed. They are opened together, since the slow start
/// of each new one holds up a stream.
async fn keep_group(owner: Weak<StoreConns>, cluster: ClusterId, store: StoreId) {
    while let Some(conns) = owner.upgrade() {
        let known = conns.stores.lock().expect("never poisoned").get(&store).cloned();
        let missing = conns.prune_group(store, known.as_ref().map(|known| known.addr.as_str()));
        let Some((known, missing)) = known.zip(missing) else { return };

        let dials: Vec<_> = (0..missing).map(|_| conns.dial(cluster, &known.addr, known.expected)).collect();
        for dialled in join_all(dials).await {
            conns.add_to_group(store, dialled);
        }
        drop(conns);
        tokio::time::sleep(UPKEEP_INTERVAL).await;
    }
}
