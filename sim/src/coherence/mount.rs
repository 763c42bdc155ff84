//! A simulated mount around the real name cache: serves the kernel and invalidates its entries.

use super::World;
use super::kernel::Kernel;
use super::masters::LookupResult;
use crate::write_behind::scheduler::ProcessId;
use client_core::RequestCounter;
use client_core::names::{
    CachedInode, CachedNames, ChangeOutcome, KernelInvalidation, KernelTimes, LookupReply, NameIn, NameLookup,
};
use common::wire::cache::CacheReply;
use common::wire::client_master::{Attr, MasterReply, Mutation};
use common::wire::path::{entry_path, inode_path};
use common::{ClientId, FileId, RequestId, Span, Time};
use master_core::leader::ChangeAuthor;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::Future;
use std::rc::Rc;

/// A request that has no answer after this time is sent again.
const ATTEMPT_TIMEOUT: Span = Span::from_ms(1200);
/// Timeout for one attempt of a cache lease request.
const POLL_TIMEOUT: Span = Span::from_ms(250);
/// A change is given up after this time.
const CHANGE_TIMEOUT: Span = Span::from_ms(3000);
/// If a reply takes longer than this to reach the kernel, the mount invalidates the reply's entries.
const DELIVERY_TIMEOUT: Span = Span::from_ms(25);
/// The initial value of each machine's clock.
const BOOT_NS: u64 = 60_000_000_000;

pub struct Mount {
    pub world: Rc<World>,
    pub process: ProcessId,
    /// Speed of this machine's clock, in thousandths of real time.
    clock_permille: u64,
    names: RefCell<CachedNames>,
    pub kernel: Kernel,
    requests: RefCell<RequestCounter>,
    /// Changes by programs of this machine, and when they ended.
    changes: RefCell<Vec<(RequestId, Option<Time>)>>,
}

/// How the kernel updates its dentry cache after a change.
#[derive(Clone, Debug)]
pub enum DentryUpdate {
    Nothing,
    /// The kernel adds the new name.
    Adds(NameIn),
    /// The kernel renames an entry, which keeps its expiry time.
    Moves(NameIn, NameIn),
}

impl Mount {
    pub fn new(world: &Rc<World>, number: u64) -> Mount {
        let id = ClientId(number.into());
        let mut requests = RequestCounter::new(id);
        // Register the client now: the masters would not know it if its first request were abandoned.
        world.apply_setup(&mut requests, Mutation::KeepOrphans { files: vec![] });
        Mount {
            world: world.clone(),
            process: number,
            // The masters' clocks are exact, and those of mounts drift by at most 5 %.
            clock_permille: world.tasks.random(953..1050),
            names: RefCell::new(CachedNames::new(ClientId(u128::MAX - u128::from(number)))),
            kernel: Kernel::default(),
            requests: RefCell::new(requests),
            changes: RefCell::default(),
        }
    }

    /// The time by the clock of this machine.
    pub fn now(&self) -> Time {
        Time(BOOT_NS + self.world.tasks.now().0 / 1000 * self.clock_permille)
    }

    /// Converts a time of this machine's clock to simulation time.
    fn global_time(&self, time: Time) -> Time {
        Time(time.0.saturating_sub(BOOT_NS) / self.clock_permille * 1000)
    }

    /// Runs `work` in the mount's process, so that it stalls while that process is paused.
    async fn run_in_process<T: 'static>(&self, work: impl Future<Output = T> + 'static) -> T {
        let done = Rc::new(RefCell::new(None));
        let world = self.world.clone();
        let requester = self.world.tasks.current();
        let result = done.clone();
        self.world.tasks.spawn(self.process, async move {
            let answer = work.await;
            *result.borrow_mut() = Some(answer);
            world.tasks.wake(requester);
        });
        loop {
            if let Some(answer) = done.take() {
                return answer;
            }
            self.world.tasks.wait(Time::NEVER).await;
        }
    }

    /// Occasionally simulates a scheduling delay.
    pub async fn maybe_stall(&self) {
        if !self.world.plan.is_fault_free && self.world.tasks.chance(0.05) {
            self.world.tasks.sleep(Span(self.world.tasks.random(0..20_000_000))).await;
        }
    }

    /// Delivers a reply to the kernel. Returns the cache timeouts, which are zero if the delivery was late.
    async fn reply_to_kernel(&self, place: Option<&NameIn>, known: Option<&CachedInode>) -> KernelTimes {
        self.maybe_stall().await;
        let now = self.now();
        let place = place.map(|(directory, name)| (*directory, &name[..]));
        let inode = known.map(|known| known.attr.file);
        let read_ns = known.map_or(0, |known| known.read_ns);
        let times = self.names.borrow_mut().on_kernel_reply(now, place, inode, read_ns);
        self.maybe_stall().await;
        if self.now().since(now) > DELIVERY_TIMEOUT { KernelTimes::default() } else { times }
    }

    // --- requests of the kernel ------------------------------------------------------------------

    /// Looks up a name in the mount's cache. `None` is a miss, and `Some(None)` a negative entry.
    fn cached_entry(&self, place: &NameIn) -> Option<Option<CachedInode>> {
        let (directory, name) = place;
        let names = &mut *self.names.borrow_mut();
        let now = self.now();
        match names.look_up(now, *directory, name) {
            NameLookup::Found(inode) => names.attr(now, inode).cloned().map(Some),
            NameLookup::Absent => Some(None),
            NameLookup::Unknown => None,
        }
    }

    pub async fn look_up(self: &Rc<Self>, place: &NameIn) -> (Option<Attr>, KernelTimes) {
        let mount = self.clone();
        let place = place.clone();
        self.run_in_process(async move {
            let known = match mount.cached_entry(&place) {
                Some(known) => {
                    mount.world.update_stats(|done| done.mount_hits += 1);
                    known
                }
                None => mount.fetch(place.0, Some(&place.1)).await,
            };
            let times = mount.reply_to_kernel(Some(&place), known.as_ref()).await;
            (known.map(|known| known.attr), times)
        })
        .await
    }

    /// Lists a directory, if the cache has all of it.
    pub async fn list(self: &Rc<Self>, directory: FileId) -> Option<Vec<(Vec<u8>, CachedInode)>> {
        let mount = self.clone();
        let listed = async move { mount.names.borrow_mut().list(mount.now(), directory, b"", usize::MAX) };
        self.run_in_process(listed).await.map(|(entries, _)| entries)
    }

    /// Looks up a name or inode at the masters, retrying until they reply.
    async fn fetch(&self, directory: FileId, name: Option<&[u8]>) -> Option<CachedInode> {
        let path = name.map_or_else(|| inode_path(directory), |name| entry_path(directory, name));
        loop {
            let asked = self.names.borrow_mut().begin_lookup(self.now());
            let reply = self
                .world
                .send_request(ATTEMPT_TIMEOUT, |world| world.serve_lookup(asked.lease, path.clone()))
                .await;
            if let Some(LookupResult { inode: known, read_ns, may_cache: may }) = reply {
                let answer = LookupReply { inode: known.clone(), read_ns, may_cache: may };
                self.names.borrow_mut().on_lookup_reply(self.now(), &asked, directory, name, answer);
                return known;
            }
            self.world.tasks.sleep_ms(20).await;
        }
    }

    pub async fn attr(self: &Rc<Self>, inode: FileId) -> (Option<Attr>, KernelTimes) {
        let mount = self.clone();
        self.run_in_process(async move {
            let cached = mount.names.borrow_mut().attr(mount.now(), inode).cloned();
            let known = match cached {
                Some(known) => {
                    mount.world.update_stats(|done| done.mount_hits += 1);
                    Some(known)
                }
                None => mount.fetch(inode, None).await,
            };
            let times = mount.reply_to_kernel(None, known.as_ref()).await;
            (known.map(|known| known.attr), times)
        })
        .await
    }

    /// Sends a change of these names and inodes to the masters. Returns `None` if its outcome is unknown.
    pub async fn change(
        self: &Rc<Self>,
        mutation: Mutation,
        names: Vec<NameIn>,
        inodes: Vec<FileId>,
        then: DentryUpdate,
    ) -> Option<(MasterReply, KernelTimes)> {
        let mount = self.clone();
        let request = self.requests.borrow_mut().begin();
        self.changes.borrow_mut().push((request, None));
        let answer = self.run_in_process(async move {
            let own = mount.names.borrow_mut().begin_change(mount.now(), names, inodes);
            let author = ChangeAuthor {
                mount: mount.names.borrow().mount(),
                lease: own.pending.lease,
                change_number: own.number,
            };
            let limit = mount.world.tasks.now() + CHANGE_TIMEOUT;
            let mut changed = None;
            while changed.is_none() && mount.world.tasks.now() < limit {
                let lowest = mount.requests.borrow().ticket(request).lowest_unanswered;
                let send =
                    |world: Rc<World>| world.serve_change(Some(author), request, lowest, mutation.clone());
                changed = mount.world.send_request(ATTEMPT_TIMEOUT, send).await;
                if changed.is_none() {
                    mount.world.tasks.sleep_ms(20).await;
                }
            }
            mount.requests.borrow_mut().end(request);
            let reply = changed.as_ref().map(|changed| changed.reply.clone());
            let seen =
                changed.map(|changed| ChangeOutcome { effects: changed.seen, read_ns: changed.read_ns });
            let drop = mount.names.borrow_mut().end_change(mount.now(), own, seen);
            for (inode, _) in &drop.inodes {
                mount.kernel.invalidate_attr(&mount.world, *inode);
            }
            mount.world.tasks.spawn(mount.process, mount.clone().invalidate(drop));
            let reply = reply?;
            let is_refused = matches!(reply, MasterReply::Refused { .. });
            match then {
                // The attributes in the reply may be stale by now, so use the cached ones.
                DentryUpdate::Adds(place) if !is_refused => match mount.cached_entry(&place).flatten() {
                    Some(known) if Some(known.attr.file) == inode_of(&reply) => {
                        let times = mount.reply_to_kernel(Some(&place), Some(&known)).await;
                        Some((MasterReply::Attr(known.attr), times))
                    }
                    _ => Some((reply, KernelTimes::default())),
                },
                DentryUpdate::Moves(from, to) if !is_refused => {
                    let is_dropped = mount.names.borrow_mut().on_renamed(mount.now(), &from, &to);
                    let name = if is_dropped { 0 } else { 1 };
                    Some((reply, KernelTimes { name: Span(name), attr: Span::default() }))
                }
                _ => Some((reply, KernelTimes::default())),
            }
        });
        let answer = answer.await;
        if answer.is_some() {
            let position = self.world.log_positions.borrow()[&request];
            self.world.seen_position.set(self.world.seen_position.get().max(position));
        }
        let now = self.world.tasks.now();
        let mut changes = self.changes.borrow_mut();
        changes.retain(|(_, ended)| ended.is_none_or(|ended| now.since(ended) < Span::from_ms(10_000)));
        changes.iter_mut().filter(|(known, _)| *known == request).for_each(|(_, ended)| *ended = Some(now));
        answer
    }

    /// The log positions of this machine's changes that were still in progress at or after `began`.
    pub fn own_changes_since(&self, began: Time) -> BTreeSet<usize> {
        let positions = self.world.log_positions.borrow();
        let changes = self.changes.borrow();
        let own = changes.iter().filter(|(_, ended)| ended.is_none_or(|ended| ended >= began));
        own.filter_map(|(request, _)| positions.get(request).copied()).collect()
    }

    // --- the lease -------------------------------------------------------------------------------

    pub async fn keep_lease(self: Rc<Self>) {
        loop {
            if !self.poll_lease().await {
                self.world.tasks.sleep_ms(1).await;
            }
        }
    }

    /// Sends the next cache lease request, and handles the reply. Returns `false` if no request is due.
    async fn poll_lease(self: &Rc<Self>) -> bool {
        let sent = self.now();
        let Some(request) = self.names.borrow_mut().next_request(sent) else { return false };
        let reply =
            self.world.send_request(POLL_TIMEOUT, |world| world.serve_cache_request(request.clone())).await;
        let Some(reply) = reply else { return true };
        let drops = self.names.borrow_mut().on_lease_reply(self.now(), sent, &request, &reply);
        self.world.update_stats(|done| done.invalidations += drops.len() as u64);
        if !drops.is_empty() || !matches!(reply, CacheReply::Renewed { .. }) {
            self.world.add_trace(|| {
                format!("mount {}: {request:?} -> {reply:?}, the kernel drops {drops:?}", self.process)
            });
        }
        for drop in drops {
            self.world.tasks.spawn(self.process, self.clone().invalidate(drop));
        }
        // Let most invalidations finish, so that the next poll acknowledges them.
        self.world.tasks.sleep(Span(20_000)).await;
        true
    }

    async fn invalidate(self: Rc<Self>, drop: KernelInvalidation) {
        let began = self.world.tasks.now();
        let until = self.global_time(drop.until);
        if !self.world.plan.is_fault_free && self.world.tasks.chance(0.002) {
            // The invalidating thread hangs, while the mount keeps polling.
            self.world.tasks.sleep_ms(5000).await;
        }
        for place in &drop.names {
            if self.kernel.lock(&self.world, place.0, true, until).await {
                self.kernel.names.borrow_mut().remove(place);
                self.kernel.unlock(place.0);
            }
        }
        if !drop.expired.is_empty() {
            self.world.tasks.sleep(self.global_time(drop.expire_from).since(self.world.tasks.now())).await;
        }
        for place in &drop.expired {
            if self.kernel.lock(&self.world, place.0, true, until).await {
                self.kernel
                    .names
                    .borrow_mut()
                    .entry(place.clone())
                    .and_modify(|name| name.valid_until = Time(0));
                self.kernel.unlock(place.0);
            }
        }
        for (inode, on_its_way) in &drop.inodes {
            while !self.kernel.invalidate_attr(&self.world, *inode) && self.now() < *on_its_way {
                self.world.tasks.sleep(Span(100_000)).await;
            }
        }
        self.names.borrow_mut().on_invalidated(&drop);
        if self.world.tasks.now() > began {
            // The pending poll was sent too early to acknowledge this invalidation, so send another.
            self.poll_lease().await;
        }
    }
}

pub fn inode_of(reply: &MasterReply) -> Option<FileId> {
    match reply {
        MasterReply::Attr(attr) | MasterReply::AttrAndChunk { attr, .. } => Some(attr.file),
        _ => None,
    }
}
