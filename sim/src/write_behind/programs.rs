//! Random programs on two or three mounts, a client without delegations, and fault injection.

use super::World;
use super::client::{CLIENT_EXPIRY, Client, NoReply};
use super::mount::{Mount, OpError, Outcome};
use super::operations;
use client_core::write_behind::Found;
use common::wire::client_master::{ExpectedKind, MasterReply, MasterRequest, Mutation, Owner};
use common::wire::delegation::{DELEGATION_SILENT_MS, Place};
use common::wire::path::{entry_path, inode_path};
use common::{FileId, Span, Time};
use master_core::Requester;
use std::cell::Cell;
use std::rc::Rc;

/// All programs end within this time after they have begun their last operation.
const FINISH_TIMEOUT: Span = Span::from_ms(50_000);
/// Time limit for an operation, apart from paused mounts and hung stores.
const OPERATION_TIMEOUT: Span = Span::from_ms(25_000);
const NAMES: [&[u8]; 6] = [b"a", b"b", b"c", b"d", b"e", b"f"];
/// Maximum number of directories that a program works in.
const DIRECTORIES_MAX: usize = 6;

struct Workload {
    /// Directories that all mounts use. `own` has one more for each mount.
    shared_dirs: Vec<FileId>,
    private_dirs: Vec<FileId>,
    /// Programs, mounts and clients that have not ended.
    running_tasks: Cell<u32>,
}

/// A client like the `cairn` commands.
struct PlainClient {
    world: Rc<World>,
    client: Client,
}

impl PlainClient {
    fn new(world: &Rc<World>) -> PlainClient {
        PlainClient { world: world.clone(), client: Client::new(world) }
    }

    fn request_timeout(&self) -> Span {
        Span(OPERATION_TIMEOUT.0 + self.world.plan.hang_duration().0)
    }

    /// Makes a change. Returns nothing if its outcome is unknown.
    async fn change(&self, mutation: Mutation) -> Option<MasterReply> {
        match self.client.mutate(mutation.clone(), self.request_timeout()).await {
            Ok(reply) => Some(reply),
            Err(NoReply::RetryWindowOver) => None,
            Err(NoReply::TimedOut) => panic!("the masters do not carry out {mutation:?}"),
        }
    }

    async fn mkdir(&self, path: Vec<u8>) -> Option<FileId> {
        let owner = Owner { uid: 5, gid: 5 };
        match self.change(Mutation::Mkdir { path, parents: false, mode: 0o755, owner }).await {
            Some(MasterReply::Attr(attr)) => Some(attr.file),
            _ => None,
        }
    }

    async fn query(&self, request: MasterRequest) {
        let reply = self.world.query(Requester::Other, request.clone(), self.request_timeout()).await;
        assert!(reply.is_some(), "the masters do not answer {request:?}");
    }

    async fn work(self, plan: Rc<Workload>) {
        let tasks = &self.world.tasks;
        let pause = [100, 1500, 6000][tasks.random(0..3) as usize];
        while tasks.now() < self.world.plan.workload_end {
            tasks.sleep_ms(tasks.random(5..pause)).await;
            let directory = pick_directory(
                &self.world,
                &[&plan.shared_dirs[..], &plan.private_dirs[..], &[FileId::ROOT]].concat(),
            );
            let path = entry_path(directory, random_name(&self.world));
            match tasks.random(0..8) {
                0 | 1 => self.query(MasterRequest::Lookup { path }).await,
                2 => {
                    let path = inode_path(directory);
                    self.query(MasterRequest::List { path, after: vec![], limit: 1000 }).await;
                }
                3 => drop(self.mkdir(path).await),
                4 => {
                    let to =
                        entry_path(pick_directory(&self.world, &plan.shared_dirs), random_name(&self.world));
                    self.change(Mutation::Rename { from: path, to, replace: true }).await;
                }
                5 | 6 => {
                    let only = ExpectedKind::Anything;
                    self.change(Mutation::Unlink { path, recursive: true, only }).await;
                }
                _ => {
                    let path = inode_path(directory);
                    let name = b"s".to_vec();
                    self.change(Mutation::Snapshot { path: path.clone(), name: name.clone() }).await;
                    self.change(Mutation::DeleteSnapshot { path, name }).await;
                }
            }
        }
        plan.running_tasks.set(plan.running_tasks.get() - 1);
    }
}

fn pick_directory(world: &World, directories: &[FileId]) -> FileId {
    directories[world.tasks.random(0..directories.len() as u64) as usize]
}

fn random_name(world: &World) -> &'static [u8] {
    NAMES[world.tasks.random(0..NAMES.len() as u64) as usize]
}

struct Program {
    mount: Rc<Mount>,
    directories: Vec<FileId>,
    open_file: Option<FileId>,
}

impl Program {
    async fn work(mut self, plan: Rc<Workload>) {
        let world = self.mount.world.clone();
        // Some programs work without a pause.
        let pause = [2, 20, 200][world.tasks.random(0..3) as usize];
        while world.tasks.now() < world.plan.workload_end {
            world.poll_delay(world.tasks.random(0..pause)).await;
            if self.step(&plan).await == Err(OpError::Lost) {
                break;
            }
        }
        if let Some(file) = self.open_file.take() {
            // Closing fails if the mount has lost its changes.
            let _ = self.mount.close(file).await;
        }
        plan.running_tasks.set(plan.running_tasks.get() - 1);
    }

    /// Looks up names in one directory, also while other programs wait for stores that hang.
    async fn repeat_lookups(self, plan: Rc<Workload>) {
        let world = self.mount.world.clone();
        let mount = &self.mount;
        while world.tasks.now() < world.plan.workload_end && !mount.has_lost_changes.get() {
            world.tasks.sleep_ms(world.tasks.random(1..50)).await;
            let place = Place { directory: self.directories[0], name: random_name(&world).to_vec() };
            let found = mount.core.borrow_mut().look_up(place.directory, &place.name, mount.now());
            if matches!(found, Found::Attr(_) | Found::Absent) {
                // This lookup is answered locally, so it cannot block. `look_up` checks the result.
                let _ = mount.look_up(&place).await;
            }
        }
        plan.running_tasks.set(plan.running_tasks.get() - 1);
    }

    fn random_place(&self, plan: &Workload) -> Place {
        let world = &self.mount.world;
        let directory = match world.tasks.random(0..10) {
            0..7 => pick_directory(world, &self.directories),
            7..9 => pick_directory(world, &plan.shared_dirs),
            _ => FileId::ROOT,
        };
        Place { directory, name: random_name(world).to_vec() }
    }

    fn add_directory(&mut self, directory: FileId) {
        if self.directories.len() == DIRECTORIES_MAX {
            // Keep the first directory, which is the mount's own.
            self.directories.remove(1);
        }
        self.directories.push(directory);
    }

    async fn step(&mut self, plan: &Workload) -> Outcome<()> {
        let mount = self.mount.clone();
        let place = self.random_place(plan);
        let world = &mount.world;
        match world.tasks.random(0..20) {
            0..5 => match self.open_file {
                Some(file) => {
                    mount.write(file, world.tasks.random(1..1000)).await?;
                    if world.tasks.chance(0.7) {
                        self.open_file = None;
                        mount.close(file).await?;
                    } else if world.tasks.chance(0.3) {
                        mount.close_duplicate(file);
                    }
                }
                None => self.open_file = Some(mount.create(&place).await?),
            },
            5..7 => {
                let made = mount.mkdir(&place).await?;
                self.add_directory(made);
            }
            7 => drop(mount.symlink(&place).await?),
            8..10 => mount.unlink(&place, false).await?,
            10..12 => mount.unlink(&place, true).await?,
            12..14 => mount.rename(&place, &self.random_place(plan), world.tasks.chance(0.8)).await?,
            14 => mount.list(place.directory).await?,
            15 => mount.send_all().await?,
            kind => {
                let Some(inode) = mount.look_up(&place).await? else { return Ok(()) };
                let is_directory = world.model.borrow().directory(inode).is_some();
                match kind {
                    16 => {
                        mount.chmod(inode, place.directory, world.tasks.random(0o400..0o1000) as u32).await?
                    }
                    17 if !is_directory
                        && self.open_file.is_none()
                        && operations::has_chunk(world, inode) =>
                    {
                        mount.open(inode).await?;
                        self.open_file = Some(inode);
                    }
                    _ if is_directory => self.add_directory(inode),
                    18 => mount.link(inode, &self.random_place(plan)).await?,
                    _ => mount.link(inode, &Place { name: random_name(world).to_vec(), ..place }).await?,
                }
            }
        }
        Ok(())
    }
}

/// Runs a mount with its programs. After a crash, or a loss of changes, it is mounted again.
async fn keep_mounted(world: Rc<World>, plan: Rc<Workload>, own: FileId) {
    let tasks = &world.tasks;
    while tasks.now() < world.plan.workload_end {
        let mount = Mount::start(&world);
        let looks = world.plan.hang_duration() > Span(0);
        let left = Cell::new(2 + u32::from(looks));
        let programs = Rc::new(Workload {
            shared_dirs: plan.shared_dirs.clone(),
            private_dirs: plan.private_dirs.clone(),
            running_tasks: left,
        });
        world.add_trace(|| format!("mount {} starts", mount.process));
        let program =
            || Program { mount: mount.clone(), directories: vec![own, plan.shared_dirs[0]], open_file: None };
        for _ in 0..2 {
            tasks.spawn(mount.process, program().work(programs.clone()));
        }
        if looks {
            tasks.spawn(mount.process, program().repeat_lookups(programs.clone()));
        }
        let work = world.plan.workload_end;
        let crash =
            if tasks.chance(world.plan.crash_chance) { Time(tasks.random(0..work.0)) } else { Time::NEVER };
        let mut pause = Time(tasks.random(0..2 * work.0));
        let mut is_lost = false;
        while programs.running_tasks.get() > 0 {
            world.poll_delay(20).await;
            if tasks.now() >= crash && tasks.now() < work {
                world.add_trace(|| format!("mount {} crashes", mount.process));
                tasks.crash(mount.process);
                is_lost = true;
                break;
            }
            if tasks.now() >= pause {
                let ms = tasks.random(100..5000);
                let until = tasks.now() + Span::from_ms(ms);
                if world.plan.suspends_hosts {
                    let until = tasks.now() + Span::from_ms(4 * ms);
                    world.add_trace(|| {
                        format!("the machine of mount {} is suspended for {} ms", mount.process, 4 * ms)
                    });
                    tasks.suspend(mount.process, until);
                    // Peers close their connections to a suspended machine.
                    world.partitioned_until.borrow_mut().insert(mount.process, until);
                } else if tasks.chance(0.5) {
                    world.add_trace(|| format!("mount {} stands still for {ms} ms", mount.process));
                    tasks.pause(mount.process, until);
                } else {
                    world.add_trace(|| format!("mount {} has no network for {ms} ms", mount.process));
                    world.partitioned_until.borrow_mut().insert(mount.process, until);
                }
                pause = Time::NEVER;
            }
        }
        if !is_lost && !mount.has_lost_changes.get() {
            // If this request fails, the masters revoke the delegations once another client needs them.
            let _ = mount.unmount().await;
        }
        tasks.crash(mount.process);
        tasks.sleep_ms(tasks.random(1..1000)).await;
    }
    plan.running_tasks.set(plan.running_tasks.get() - 1);
}

/// Elections, a recovery of the masters, and times in which many messages are lost.
async fn inject_faults(world: Rc<World>) {
    let tasks = &world.tasks;
    while tasks.now() < world.plan.workload_end {
        tasks.sleep_ms(tasks.random(500..8000)).await;
        if world.plan.stores_hang_at(tasks.now()) {
            // No elections during a hang: each would restart the mounts' ten minutes for returning
            // delegations.
            continue;
        }
        if tasks.chance(0.5) {
            let ms = tasks.random(1..1500);
            let are_lost = tasks.chance(0.2);
            world.add_trace(|| format!("no leader for {ms} ms, all masters are lost: {are_lost}"));
            world.election(ms);
            if are_lost {
                // A manual recovery takes longer than the mounts' delegation leases last.
                world.election(2 * DELEGATION_SILENT_MS);
                tasks.sleep_ms(2 * DELEGATION_SILENT_MS - 1).await;
                world.lose_masters(ms);
            }
        } else {
            world.loss_chance.set(0.1);
            tasks.sleep_ms(tasks.random(100..2000)).await;
            world.loss_chance.set(0.002);
        }
    }
}

/// The masters forget clients that have changed nothing for a while.
async fn forget_clients(world: Rc<World>) {
    while world.plan.expires_clients && world.tasks.now() < world.plan.workload_end {
        world.tasks.sleep_ms(200).await;
        world.forget_clients(Time(world.tasks.now().0.saturating_sub(CLIENT_EXPIRY.0)));
    }
}

async fn run_workload(world: Rc<World>, left: Rc<Cell<bool>>) {
    let other = PlainClient::new(&world);
    let mut made = vec![];
    for name in ["s0", "s1", "m0", "m1", "m2"] {
        made.push(other.mkdir(format!("@{}/{name}", FileId::ROOT).into_bytes()).await.expect("it is new"));
    }
    let mounts = world.tasks.random(2..4) as usize;
    let shared = made[..2].to_vec();
    let own = made[2..2 + mounts].to_vec();
    let plan = Rc::new(Workload {
        shared_dirs: shared,
        private_dirs: own.clone(),
        running_tasks: Cell::new(1 + mounts as u32),
    });
    for own in own {
        world.tasks.spawn(0, keep_mounted(world.clone(), plan.clone(), own));
    }
    world.tasks.spawn(0, other.work(plan.clone()));
    world.tasks.spawn(0, inject_faults(world.clone()));
    world.tasks.spawn(0, forget_clients(world.clone()));
    while plan.running_tasks.get() > 0 {
        world.tasks.sleep_ms(50).await;
    }
    left.set(false);
}

/// Runs everything until all programs have ended.
pub fn run(world: &Rc<World>) {
    world.bootstrap();
    let runs = Rc::new(Cell::new(true));
    world.tasks.spawn(0, run_workload(world.clone(), runs.clone()));
    world.tasks.run(world.plan.workload_end + FINISH_TIMEOUT);
    assert!(!runs.get(), "a program waits for ever");
}
