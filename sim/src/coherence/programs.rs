//! Programs on the mounts, with the part of the kernel that carries out their calls; a client without a
//! mount; and faults.

use super::kernel::Dentry;
use super::mount::{DentryUpdate, Mount, inode_of};
use super::{ReadCall, World};
use client_core::RequestCounter;
use client_core::names::{KernelTimes, NameIn};
use common::wire::client_master::{Attr, ExpectedKind, FileKind, MasterReply, Mutation, Owner, SetTime};
use common::wire::delegation::{Change, ChangeKind, DelegationReply, DelegationRequest, NewNode, Place};
use common::wire::path::{entry_path, inode_path};
use common::{ClientId, FileId, RequestId, Span, Time};
use master_core::{Command, RULES};
use std::rc::Rc;

const NAMES: [&[u8]; 4] = [b"a", b"b", b"c", b"d"];
/// The lock that the kernel takes for a rename between two directories.
const RENAME_LOCK: FileId = FileId(0);
/// Number of directories that a program works in.
const DIRECTORIES_MAX: usize = 6;
/// First process ids of mounts and of their programs.
const FIRST_MOUNT_PID: u64 = 10;
const FIRST_PROGRAM_PID: u64 = 100;
const UNCACHED_CLIENT: ClientId = ClientId(1);
/// The id under which the client without a mount holds directory delegations.
const HOLDER: ClientId = ClientId(2);

/// Runs everything for the length of the plan.
pub fn run(world: &Rc<World>) {
    let mut requests = RequestCounter::new(UNCACHED_CLIENT);
    world.apply(RequestId { client: UNCACHED_CLIENT, seq: 0 }, Command::Rules { number: RULES });
    let shared = ["/x", "/y", "/z"].map(|path| {
        let (reply, _) = world.apply_setup(&mut requests, mkdir(path.into()));
        inode_of(&reply).expect("it is new")
    });
    let tasks = &world.tasks;
    tasks.spawn(0, world.clone().write_log());
    for n in 0..world.plan.mount_count {
        let mount = Rc::new(Mount::new(world, FIRST_MOUNT_PID + n));
        tasks.spawn(mount.process, mount.clone().keep_lease());
        for _ in 0..tasks.random(1..4) {
            let program = Program { mount: mount.clone(), directories: shared.to_vec() };
            tasks.spawn(FIRST_PROGRAM_PID + n, program.work());
        }
    }
    tasks.spawn(
        FIRST_PROGRAM_PID - 1,
        UncachedClient { world: world.clone(), requests, last_batch: 0 }.work(),
    );
    if !world.plan.is_fault_free {
        tasks.spawn(0, disturb_masters(world.clone()));
        tasks.spawn(0, disturb_mounts(world.clone()));
    }
    tasks.run(world.plan.ends_at);
}

fn mkdir(path: Vec<u8>) -> Mutation {
    Mutation::Mkdir { path, parents: false, mode: 0o755, owner: Owner { uid: 0, gid: 0 } }
}

async fn disturb_masters(world: Rc<World>) {
    loop {
        world.tasks.sleep_ms(world.tasks.random(100..3000)).await;
        match world.tasks.random(0..3) {
            0 => world.lose_leader().await,
            1 => world.lose_majority().await,
            _ => world.hand_over().await,
        }
    }
}

async fn disturb_mounts(world: Rc<World>) {
    loop {
        world.tasks.sleep_ms(world.tasks.random(50..1500)).await;
        let process = FIRST_MOUNT_PID + world.tasks.random(0..world.plan.mount_count);
        let until = world.tasks.now() + Span::from_ms(world.tasks.random(5..1200));
        let is_stopped = world.tasks.chance(0.5);
        world.add_trace(|| {
            format!("mount {process} until {}: stopped or cut off: {is_stopped}", until.0 / 1_000_000)
        });
        if is_stopped {
            world.tasks.pause(process, until)
        } else {
            _ = world.partitioned_until.borrow_mut().insert(process, until)
        }
    }
}

/// A client without a cache, which also removes whole trees, and holds directory delegations for a while.
struct UncachedClient {
    world: Rc<World>,
    requests: RequestCounter,
    /// The number of the last batch of changes in delegated directories.
    last_batch: u64,
}

impl UncachedClient {
    async fn work(mut self) {
        let world = self.world.clone();
        self.change(Mutation::Delegation(DelegationRequest::Begin { holder: HOLDER, name: String::new() }))
            .await;
        loop {
            world.tasks.sleep_ms(world.tasks.random(10..2000)).await;
            let name = || NAMES[world.tasks.random(0..4) as usize];
            let top = || [b"/", &[b"xyz"[world.tasks.random(0..3) as usize]][..]].concat();
            let path = || [&top()[..], b"/", name()].concat();
            match world.tasks.random(0..4) {
                0 => {
                    let only = ExpectedKind::Anything;
                    self.change(Mutation::Unlink { path: path(), recursive: true, only }).await;
                }
                1 => {
                    let from = path();
                    let to = [&path()[..], b"/", name()].concat();
                    self.change(Mutation::Rename { from, to, replace: true }).await;
                }
                2 => _ = self.change(mkdir(path())).await,
                _ => self.change_under_delegation(&top(), name()).await,
            }
        }
    }

    async fn change(&mut self, mutation: Mutation) -> Option<MasterReply> {
        let request = self.requests.begin();
        let change = |world: Rc<World>| world.serve_change(None, request, request.seq, mutation.clone());
        let done = self.world.send_request(Span::from_ms(2000), change).await;
        self.requests.end(request);
        let reply = done?.reply;
        let position = self.world.log_positions.borrow().get(&request).copied();
        self.world.seen_position.set(self.world.seen_position.get().max(position?));
        Some(reply)
    }

    /// Acquires a directory's delegation and creates a name under it. Such a creation sends no invalidation.
    async fn change_under_delegation(&mut self, path: &[u8], name: &[u8]) {
        let world = self.world.clone();
        let inode = |path: &[u8]| world.masters.borrow().state.lookup().stat(path).ok().map(|attr| attr.file);
        let Some(directory) = inode(path) else { return };
        let request = |request| Mutation::Delegation(request);
        self.change(request(DelegationRequest::Delegate { holder: HOLDER, directory })).await;
        let like = directory;
        let near = String::new();
        let reserve = DelegationRequest::Reserve { holder: HOLDER, numbers: 1, files: 0, like, near };
        let reserved = self.change(request(reserve)).await;
        world.tasks.sleep_ms(world.tasks.random(0..200)).await;
        let place = Place { directory, name: name.to_vec() };
        let has_directory = world.masters.borrow().state.sharing().delegated_to(directory) == Some(HOLDER);
        let is_free = world.masters.borrow().state.lookup().stat(&entry_path(directory, name)).is_err();
        if let Some(MasterReply::Delegation(DelegationReply::Reserved { first: inode, .. })) = reserved
            && has_directory
            && is_free
        {
            let node = NewNode::Directory;
            let mode = 0o755;
            let owner = Owner { uid: 0, gid: 0 };
            let kind = ChangeKind::Make { inode, place, node, mode, owner };
            let changes = vec![Change { time_ns: world.tasks.now().0 as i64, kind }];
            self.last_batch += 1;
            let batch = DelegationRequest::Batch { holder: HOLDER, number: self.last_batch, changes };
            while self.change(request(batch.clone())).await.is_none() {}
        }
        loop {
            let held = |directory: &FileId| {
                world.masters.borrow().state.sharing().delegated_to(*directory) == Some(HOLDER)
            };
            let directories: Vec<FileId> =
                inode(&entry_path(directory, name)).into_iter().chain([directory]).filter(held).collect();
            if directories.is_empty() {
                return;
            }
            let give_back = DelegationRequest::Return { holder: HOLDER, directories, recalled: false };
            self.change(request(give_back)).await;
        }
    }
}

struct Program {
    mount: Rc<Mount>,
    directories: Vec<FileId>,
}

impl Program {
    async fn work(mut self) {
        let world = self.mount.world.clone();
        loop {
            let is_idle = world.tasks.chance(0.02);
            let pause = if is_idle { 2500 } else { world.plan.pause_ms_max };
            world.tasks.sleep(Span(world.tasks.random(1000..pause * 1_000_000))).await;
            self.step().await;
        }
    }

    fn random_name(&self) -> NameIn {
        let tasks = &self.mount.world.tasks;
        let directory = self.directories[tasks.random(0..self.directories.len() as u64) as usize];
        (directory, NAMES[tasks.random(0..4) as usize].to_vec())
    }

    async fn step(&mut self) {
        let tasks = &self.mount.world.tasks;
        let place = self.random_name();
        let only = ExpectedKind::Anything;
        match tasks.random(0..40) {
            0..20 => {
                let call = self.mount.world.begin_call();
                if let Some(inode) = self.resolve(call, &place, false).await {
                    let attr = self.attr(call, inode).await;
                    let is_directory = attr.is_some_and(|attr| attr.kind == FileKind::Directory);
                    if is_directory && !self.directories.contains(&inode) {
                        self.directories.truncate(DIRECTORIES_MAX - 1);
                        self.directories.push(inode);
                    }
                }
            }
            20..23 => {
                self.attr(self.mount.world.begin_call(), place.0).await;
                self.list(place.0).await;
            }
            23..27 => {
                let path = entry_path(place.0, &place.1);
                let owner = Owner { uid: 0, gid: 0 };
                let target = b"t".to_vec();
                let parents = false;
                self.make(place, Mutation::Symlink { path, target, parents, owner }).await;
            }
            27..29 => self.make(place.clone(), mkdir(entry_path(place.0, &place.1))).await,
            29..33 => {
                let mutation =
                    Mutation::Unlink { path: entry_path(place.0, &place.1), recursive: false, only };
                self.remove(place, mutation).await;
            }
            33..37 => self.rename(place, self.random_name()).await,
            37 => self.link(place, self.random_name()).await,
            _ => self.set_mode(place).await,
        }
    }

    // --- calls that read -------------------------------------------------------------------------

    /// Looks up a name, as `fuse_dentry_revalidate` and `fuse_lookup` do.
    async fn resolve(&self, call: ReadCall, place: &NameIn, is_locked: bool) -> Option<FileId> {
        let mount = &self.mount;
        let world = &self.mount.world;
        let inode = loop {
            let known = mount.kernel.names.borrow().get(place).copied();
            match known {
                Some(known) if known.valid_until > mount.now() => {
                    world.update_stats(|done| done.kernel_hits += 1);
                    break known.inode;
                }
                // A positive entry is revalidated without the directory lock.
                Some(Dentry { inode: Some(before), id, .. }) => {
                    let (attr, until) = self.look_up(place).await;
                    let is_same = attr.is_some_and(|attr| attr.file == before);
                    let mut names = mount.kernel.names.borrow_mut();
                    match names.get_mut(place).filter(|known| known.id == id) {
                        Some(known) if is_same => known.valid_until = until,
                        Some(_) => _ = names.remove(place),
                        // Invalidated meanwhile: only this call may use the reply.
                        None => {}
                    }
                    if is_same {
                        break Some(before);
                    }
                }
                _ => {
                    if !is_locked {
                        mount.kernel.lock(world, place.0, false, Time::NEVER).await;
                    }
                    let known = mount.kernel.names.borrow().get(place).copied();
                    let inode = match known.filter(|known| known.valid_until > mount.now()) {
                        Some(known) => known.inode,
                        None => {
                            let (attr, until) = self.look_up(place).await;
                            let inode = attr.map(|attr| attr.file);
                            self.add_dentry(place, inode, until);
                            inode
                        }
                    };
                    if !is_locked {
                        mount.kernel.unlock(place.0);
                    }
                    break inode;
                }
            }
        };
        world.update_stats(|done| done.reads += 1);
        let by = format!("mount {}", mount.process);
        world.check_name(call, &mount.own_changes_since(call.began), place.0, &place.1, inode, &by);
        inode
    }

    /// Checks that a cached listing is as fresh as a lookup of each name would be.
    async fn list(&self, directory: FileId) {
        let mount = &self.mount;
        let call = self.mount.world.begin_call();
        let Some(entries) = mount.list(directory).await else { return };
        let own = mount.own_changes_since(call.began);
        let by = format!("the listing of mount {}", mount.process);
        for name in NAMES {
            let inode = entries.iter().find(|(listed, _)| listed == name).map(|(_, known)| known.attr.file);
            mount.world.check_name(call, &own, directory, name, inode, &by);
        }
    }

    fn add_dentry(&self, place: &NameIn, inode: Option<FileId>, until: Time) {
        let new = Dentry { inode, valid_until: until, id: self.mount.world.tasks.unique_id() };
        self.mount.kernel.names.borrow_mut().insert(place.clone(), new);
    }

    /// Sends a lookup to the mount. Returns the attributes and the entry's expiry time.
    async fn look_up(&self, place: &NameIn) -> (Option<Attr>, Time) {
        let mount = &self.mount;
        let requested = mount.world.tasks.unique_id();
        let (attr, times) = mount.look_up(place).await;
        mount.maybe_stall().await;
        if let Some(attr) = &attr {
            mount.kernel.cache_attr(attr, mount.now() + times.attr, requested);
        }
        (attr, mount.now() + times.name)
    }

    async fn attr(&self, call: ReadCall, inode: FileId) -> Option<Attr> {
        let mount = &self.mount;
        let world = &self.mount.world;
        let known = mount.kernel.inodes.borrow_mut().entry(inode).or_default().clone();
        let attr = match known.attr.filter(|_| known.valid_until > mount.now()) {
            Some(attr) => {
                world.update_stats(|done| done.kernel_hits += 1);
                Some(attr)
            }
            None => {
                let requested = world.tasks.unique_id();
                let (attr, times) = mount.attr(inode).await;
                mount.maybe_stall().await;
                if let Some(attr) = &attr {
                    mount.kernel.cache_attr(attr, mount.now() + times.attr, requested);
                }
                attr
            }
        };
        world.update_stats(|done| done.reads += 1);
        let by = format!("mount {}", mount.process);
        world.check_attr(call, &mount.own_changes_since(call.began), inode, attr.as_ref(), &by);
        attr
    }

    // --- calls that change something -------------------------------------------------------------

    /// Sends a change. Returns the answer, if it was carried out.
    async fn change(
        &self,
        mutation: Mutation,
        names: Vec<NameIn>,
        inodes: Vec<FileId>,
        then: DentryUpdate,
    ) -> Option<(MasterReply, KernelTimes)> {
        let mount = &self.mount;
        let world = &self.mount.world;
        let directories: Vec<FileId> = names.iter().map(|(directory, _)| *directory).collect();
        let answer = mount.change(mutation, names, inodes.clone(), then).await;
        // Like Linux, invalidate the attributes of all inodes that the change touches.
        for inode in directories.into_iter().chain(inodes) {
            mount.kernel.invalidate_attr(world, inode);
        }
        let answer = answer.filter(|(reply, _)| !matches!(reply, MasterReply::Refused { .. }));
        world.update_stats(|done| done.changes += u64::from(answer.is_some()));
        answer
    }

    async fn make(&self, place: NameIn, mutation: Mutation) {
        let mount = &self.mount;
        let world = &self.mount.world;
        let call = world.begin_call();
        mount.kernel.lock(world, place.0, true, Time::NEVER).await;
        if self.resolve(call, &place, true).await.is_none() {
            let then = DentryUpdate::Adds(place.clone());
            mount.kernel.names.borrow_mut().remove(&place);
            if let Some((reply, times)) = self.change(mutation, vec![place.clone()], vec![], then).await {
                let now = mount.now();
                self.add_dentry(&place, inode_of(&reply), now + times.name);
                if let MasterReply::Attr(attr) = &reply {
                    mount.kernel.cache_attr(attr, now + times.attr, u64::MAX);
                }
            }
        }
        mount.kernel.unlock(place.0);
    }

    async fn remove(&self, place: NameIn, mutation: Mutation) {
        let mount = &self.mount;
        let world = &self.mount.world;
        let call = world.begin_call();
        mount.kernel.lock(world, place.0, true, Time::NEVER).await;
        if let Some(inode) = self.resolve(call, &place, true).await
            && self.change(mutation, vec![place.clone()], vec![inode], DentryUpdate::Nothing).await.is_some()
        {
            mount.kernel.names.borrow_mut().remove(&place);
        }
        mount.kernel.unlock(place.0);
    }

    async fn rename(&self, from: NameIn, to: NameIn) {
        let mount = &self.mount;
        let world = &self.mount.world;
        let call = world.begin_call();
        let mut locks = vec![from.0.min(to.0)];
        if from.0 != to.0 {
            locks = vec![RENAME_LOCK, from.0.min(to.0), from.0.max(to.0)];
        }
        for lock in &locks {
            mount.kernel.lock(world, *lock, true, Time::NEVER).await;
        }
        let inode = self.resolve(call, &from, true).await;
        let replaced = self.resolve(call, &to, true).await;
        if let Some(inode) = inode.filter(|inode| Some(*inode) != replaced) {
            let a = entry_path(from.0, &from.1);
            let b = entry_path(to.0, &to.1);
            let mutation = Mutation::Rename { from: a, to: b, replace: true };
            let inodes = [Some(inode), replaced].into_iter().flatten().collect();
            let then = DentryUpdate::Moves(from.clone(), to.clone());
            let answer = self.change(mutation, vec![from.clone(), to.clone()], inodes, then).await;
            if let Some((_, times)) = answer {
                let mut names = mount.kernel.names.borrow_mut();
                names.remove(&to);
                // The mount invalidates the new name at once unless it may be cached.
                if let Some(moved) = names.remove(&from).filter(|_| times.name > Span::default()) {
                    names.insert(to, moved);
                }
            }
        }
        locks.iter().for_each(|lock| mount.kernel.unlock(*lock));
    }

    async fn link(&self, from: NameIn, to: NameIn) {
        let mount = &self.mount;
        let world = &self.mount.world;
        let call = world.begin_call();
        let Some(inode) = self.resolve(call, &from, false).await else { return };
        mount.kernel.lock(world, to.0, true, Time::NEVER).await;
        if self.resolve(call, &to, true).await.is_none() {
            let mutation = Mutation::Link { from: inode_path(inode), to: entry_path(to.0, &to.1) };
            mount.kernel.names.borrow_mut().remove(&to);
            let answer =
                self.change(mutation, vec![to.clone()], vec![inode], DentryUpdate::Adds(to.clone())).await;
            if let Some((_, times)) = answer {
                self.add_dentry(&to, Some(inode), mount.now() + times.name);
            }
        }
        mount.kernel.unlock(to.0);
    }

    async fn set_mode(&self, place: NameIn) {
        let mount = &self.mount;
        let world = &self.mount.world;
        let Some(inode) = self.resolve(world.begin_call(), &place, false).await else { return };
        let mode = Some(0o700 + world.tasks.random(0..64) as u32);
        let atime = SetTime::Keep;
        let mtime = SetTime::Keep;
        let path = inode_path(inode);
        let mutation = Mutation::SetAttr { path, mode, atime, mtime, uid: None, gid: None };
        self.change(mutation, vec![], vec![inode], DentryUpdate::Nothing).await;
        mount.kernel.invalidate_attr(world, inode);
    }
}
