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

struct Plan {
    /// Directories that all mounts use. `own` has one more for each mount.
    shared: Vec<FileId>,
    own: Vec<FileId>,
    /// Programs, mounts and clients that have not ended.
    left: Cell<u32>,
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

    fn limit(&self) -> Span {
        Span(OPERATION_TIMEOUT.0 + self.world.plan.delay().0)
    }

    /// Makes a change. Returns nothing if its outcome is unknown.
    async fn change(&self, mutation: Mutation) -> Option<MasterReply> {
        match self.client.mutate(mutation.clone(), self.limit()).await {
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

    async fn look(&self, request: MasterRequest) {
        let reply = self.world.query(Requester::Other, request.clone(), self.limit()).await;
        assert!(reply.is_some(), "the masters do not answer {request:?}");
    }

    async fn work(self, plan: Rc<Plan>) {
        let tasks = &self.world.tasks;
        let pause = [100, 1500, 6000][tasks.random(0..3) as usize];
        while tasks.now() < self.world.plan.work {
            tasks.sleep_ms(tasks.random(5..pause)).await;
            let directory = any(&self.world, &[&plan.shared[..], &plan.own[..], &[FileId::ROOT]].concat());
            let path = entry_path(directory, name(&self.world));
            match tasks.random(0..8) {
                0 | 1 => self.look(MasterRequest::Lookup { path }).await,
                2 => {
                    let path = inode_path(directory);
                    self.look(MasterRequest::List { path, after: vec![], limit: 1000 }).await;
                }
                3 => drop(self.mkdir(path).await),
                4 => {
                    let to = entry_path(any(&self.world, &plan.shared), name(&self.world));
                    self.change(Mutation::Rename { from: path, to, replace: true }).await;
                }
                5 | 6 => {
                    let only = ExpectedKind::Anything;
                    self.change(Mutation::Unlink { path, recursive: true, only }).await;
                }
                _ => {
                    let (path, name) = (inode_path(directory), b"s".to_vec());
                    self.change(Mutation::Snapshot { path: path.clone(), name: name.clone() }).await;
                    self.change(Mutation::DeleteSnapshot { path, name }).await;
                }
            }
        }
        plan.left.set(plan.left.get() - 1);
    }
}

fn any(world: &World, directories: &[FileId]) -> FileId {
    directories[world.tasks.random(0..directories.len() as u64) as usize]
}

fn name(world: &World) -> &'static [u8] {
    NAMES[world.tasks.random(0..NAMES.len() as u64) as usize]
}

struct Program {
    mount: Rc<Mount>,
    known: Vec<FileId>,
    /// A file that the program has open.
    open: Option<FileId>,
}

impl Program {
    async fn work(mut self, plan: Rc<Plan>) {
        let world = self.mount.world.clone();
        // Some programs work without a pause.
        let pause = [2, 20, 200][world.tasks.random(0..3) as usize];
        while world.tasks.now() < world.plan.work {
            world.poll_delay(world.tasks.random(0..pause)).await;
            if self.step(&plan).await == Err(OpError::Lost) {
                break;
            }
        }
        if let Some(file) = self.open.take() {
            // After a loss, the program gets an error here, too.
            let _ = self.mount.close(file).await;
        }
        plan.left.set(plan.left.get() - 1);
    }

    /// Looks up names in one directory, also while other programs wait for stores that hang.
    async fn look(self, plan: Rc<Plan>) {
        let world = self.mount.world.clone();
        let mount = &self.mount;
        while world.tasks.now() < world.plan.work && !mount.is_lost.get() {
            world.tasks.sleep_ms(world.tasks.random(1..50)).await;
            let place = Place { directory: self.known[0], name: name(&world).to_vec() };
            let found = mount.core.borrow_mut().look_up(place.directory, &place.name, mount.now());
            if matches!(found, Found::Attr(_) | Found::Absent) {
                // The mount answers this without waiting, and compares it with the reference.
                let _ = mount.look_up(&place).await;
            }
        }
        plan.left.set(plan.left.get() - 1);
    }

    fn place(&self, plan: &Plan) -> Place {
        let world = &self.mount.world;
        let directory = match world.tasks.random(0..10) {
            0..7 => any(world, &self.known),
            7..9 => any(world, &plan.shared),
            _ => FileId::ROOT,
        };
        Place { directory, name: name(world).to_vec() }
    }

    fn learn(&mut self, directory: FileId) {
        if self.known.len() == DIRECTORIES_MAX {
            // Keep the first directory, which is the mount's own.
            self.known.remove(1);
        }
        self.known.push(directory);
    }

    async fn step(&mut self, plan: &Plan) -> Outcome<()> {
        let (mount, place) = (self.mount.clone(), self.place(plan));
        let world = &mount.world;
        match world.tasks.random(0..20) {
            0..5 => match self.open {
                Some(file) => {
                    mount.write(file, world.tasks.random(1..1000)).await?;
                    if world.tasks.chance(0.7) {
                        self.open = None;
                        mount.close(file).await?;
                    } else if world.tasks.chance(0.3) {
                        mount.close_duplicate(file);
                    }
                }
                None => self.open = Some(mount.create(&place).await?),
            },
            5..7 => {
                let made = mount.mkdir(&place).await?;
                self.learn(made);
            }
            7 => drop(mount.symlink(&place).await?),
            8..10 => mount.unlink(&place, false).await?,
            10..12 => mount.unlink(&place, true).await?,
            12..14 => mount.rename(&place, &self.place(plan), world.tasks.chance(0.8)).await?,
            14 => mount.list(place.directory).await?,
            15 => mount.send_all().await?,
            kind => {
                let Some(inode) = mount.look_up(&place).await? else { return Ok(()) };
                let is_directory = world.model.borrow().directory(inode).is_some();
                match kind {
                    16 => {
                        mount.chmod(inode, place.directory, world.tasks.random(0o400..0o1000) as u32).await?
                    }
                    17 if !is_directory && self.open.is_none() && operations::has_chunk(world, inode) => {
                        mount.open(inode).await?;
                        self.open = Some(inode);
                    }
                    _ if is_directory => self.learn(inode),
                    18 => mount.link(inode, &self.place(plan)).await?,
                    _ => mount.link(inode, &Place { name: name(world).to_vec(), ..place }).await?,
                }
            }
        }
        Ok(())
    }
}

/// Runs a mount with its programs. After a crash, or a loss of changes, it is mounted again.
async fn keep_mounted(world: Rc<World>, plan: Rc<Plan>, own: FileId) {
    let tasks = &world.tasks;
    while tasks.now() < world.plan.work {
        let mount = Mount::start(&world);
        let looks = world.plan.delay() > Span(0);
        let left = Cell::new(2 + u32::from(looks));
        let programs = Rc::new(Plan { shared: plan.shared.clone(), own: plan.own.clone(), left });
        world.add_trace(|| format!("mount {} starts", mount.process));
        let program = || Program { mount: mount.clone(), known: vec![own, plan.shared[0]], open: None };
        for _ in 0..2 {
            tasks.spawn(mount.process, program().work(programs.clone()));
        }
        if looks {
            tasks.spawn(mount.process, program().look(programs.clone()));
        }
        let work = world.plan.work;
        let crash =
            if tasks.chance(world.plan.crashes) { Time(tasks.random(0..work.0)) } else { Time::NEVER };
        let mut pause = Time(tasks.random(0..2 * work.0));
        let mut is_lost = false;
        while programs.left.get() > 0 {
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
                if world.plan.suspends {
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
        if !is_lost && !mount.is_lost.get() {
            // Without an answer, the masters end the delegations when somebody needs them.
            let _ = mount.end().await;
        }
        tasks.crash(mount.process);
        tasks.sleep_ms(tasks.random(1..1000)).await;
    }
    plan.left.set(plan.left.get() - 1);
}

/// Elections, a recovery of the masters, and times in which many messages are lost.
async fn disturb(world: Rc<World>) {
    let tasks = &world.tasks;
    while tasks.now() < world.plan.work {
        tasks.sleep_ms(tasks.random(500..8000)).await;
        if world.plan.hangs(tasks.now()) {
            // Each new leader would give mounts ten more minutes to return their directories.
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
            world.losses.set(0.1);
            tasks.sleep_ms(tasks.random(100..2000)).await;
            world.losses.set(0.002);
        }
    }
}

/// The masters forget clients that have changed nothing for a while.
async fn forget_clients(world: Rc<World>) {
    while world.plan.forgets && world.tasks.now() < world.plan.work {
        world.tasks.sleep_ms(200).await;
        world.forget_clients(Time(world.tasks.now().0.saturating_sub(CLIENT_EXPIRY.0)));
    }
}

async fn begin(world: Rc<World>, left: Rc<Cell<bool>>) {
    let other = PlainClient::new(&world);
    let mut made = vec![];
    for name in ["s0", "s1", "m0", "m1", "m2"] {
        made.push(other.mkdir(format!("@{}/{name}", FileId::ROOT).into_bytes()).await.expect("it is new"));
    }
    let mounts = world.tasks.random(2..4) as usize;
    let (shared, own) = (made[..2].to_vec(), made[2..2 + mounts].to_vec());
    let plan = Rc::new(Plan { shared, own: own.clone(), left: Cell::new(1 + mounts as u32) });
    for own in own {
        world.tasks.spawn(0, keep_mounted(world.clone(), plan.clone(), own));
    }
    world.tasks.spawn(0, other.work(plan.clone()));
    world.tasks.spawn(0, disturb(world.clone()));
    world.tasks.spawn(0, forget_clients(world.clone()));
    while plan.left.get() > 0 {
        world.tasks.sleep_ms(50).await;
    }
    left.set(false);
}

/// Runs everything until all programs have ended.
pub fn run(world: &Rc<World>) {
    world.bootstrap();
    let runs = Rc::new(Cell::new(true));
    world.tasks.spawn(0, begin(world.clone(), runs.clone()));
    world.tasks.run(world.plan.work + FINISH_TIMEOUT);
    assert!(!runs.get(), "a program waits for ever");
}
