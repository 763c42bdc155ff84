//! A simulated mount: the real write-behind queue, inside a model of `mount/src/pending/sender.rs`.

use super::client::{Client, NoReply};
use super::scheduler::Process;
use super::{StoreError, World};
use client_core::write_behind::{
    AfterFailure, Change, DelegationReply, DelegationRequest, RESERVED_NUMBERS_MAX, ReservedFile, WriteBehind,
};
use common::wire::client_master::{MasterReply, MasterRequest, Mutation};
use common::wire::path::inode_path;
use common::{ClientId, Code, FileId, Span, Time};
use master_core::Requester;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

/// A program's timeout for the masters. Only a hang of the stores lasts longer.
const LIMIT: Span = Span::from_ms(30_000);
/// A batch without an answer is sent again as a new request after this time.
const BATCH_LIMIT: Span = Span::from_ms(1000);
const REFUSED_FOR: Span = Span::from_ms(2000);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpError {
    Refused(Code),
    /// The mount has lost its changes.
    Lost,
    /// The operation may or may not have taken effect.
    Unknown,
}

pub type Outcome<T> = Result<T, OpError>;

pub struct Mount {
    pub world: Rc<World>,
    pub process: Process,
    pub core: RefCell<WriteBehind>,
    pub holder: Cell<ClientId>,
    client: Client,
    /// Reader-writer lock: the number of operations at the masters, or -1 during a delegation request.
    lock: Cell<i32>,
    exclusive_waiters: Cell<u32>,
    refused: RefCell<BTreeMap<FileId, Time>>,
    reserved: RefCell<VecDeque<ReservedFile>>,
    is_reserving: Cell<bool>,
    waiting: Cell<u32>,
    pub is_lost: Cell<bool>,
    /// How many programs have a file open.
    pub open: RefCell<BTreeMap<FileId, u32>>,
    /// New files of which only this mount knows the length.
    pub pinned: RefCell<BTreeSet<FileId>>,
    /// Speed of this machine's clock, in thousandths of real time.
    rate: u64,
}

/// Resets a counter when an operation ends, also if its process crashes.
pub struct Guard<'a>(&'a Cell<i32>, i32);

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - self.1);
    }
}

impl Mount {
    pub fn start(world: &Rc<World>) -> Rc<Mount> {
        let tasks = &world.tasks;
        let mount = Rc::new(Mount {
            world: world.clone(),
            process: tasks.number(),
            core: RefCell::default(),
            holder: Cell::new(ClientId(0)),
            client: Client::new(world),
            lock: Cell::new(0),
            exclusive_waiters: Cell::new(0),
            refused: RefCell::default(),
            reserved: RefCell::default(),
            is_reserving: Cell::new(false),
            waiting: Cell::new(0),
            is_lost: Cell::new(false),
            open: RefCell::default(),
            pinned: RefCell::default(),
            rate: tasks.random(955..1001),
        });
        tasks.spawn(mount.process, mount.clone().renew());
        tasks.spawn(mount.process, mount.clone().send_changes());
        mount
    }

    pub fn now(&self) -> Time {
        Time(self.world.tasks.now().0 / 1000 * self.rate)
    }

    fn limit(&self) -> Span {
        Span(LIMIT.0 + self.world.plan.delay().0)
    }

    pub fn now_ns(&self) -> i64 {
        self.world.tasks.now().0 as i64
    }

    // --- requests ----------------------------------------------------------------------------------

    async fn delegation(&self, request: DelegationRequest) -> Outcome<Option<DelegationReply>> {
        match self.client.mutate(Mutation::Delegation(request), BATCH_LIMIT).await {
            Ok(MasterReply::Delegation(reply)) => Ok(Some(reply)),
            Ok(MasterReply::Refused { code, .. }) => Err(OpError::Refused(code)),
            Ok(_) => Ok(None),
            Err(_) => Err(OpError::Unknown),
        }
    }

    /// A request about names to the masters. Only for programs, which wait for the answer.
    pub async fn send_request(&self, request: MasterRequest) -> Outcome<MasterReply> {
        match self.world.query(Requester::Holder(self.holder.get()), request, self.limit()).await {
            Some(MasterReply::Refused { code, .. }) => Err(OpError::Refused(code)),
            Some(reply) => Ok(reply),
            None => panic!("the masters do not answer a program"),
        }
    }

    /// A change of names at the masters.
    pub async fn change(&self, mutation: Mutation) -> Outcome<MasterReply> {
        match self.client.mutate(mutation.clone(), self.limit()).await {
            Ok(MasterReply::Refused { code, .. }) => Err(OpError::Refused(code)),
            Ok(reply) => Ok(reply),
            Err(NoReply::RetryWindowOver) => Err(OpError::Unknown),
            Err(NoReply::TimedOut) => panic!("the masters do not carry out {mutation:?}"),
        }
    }

    // --- background tasks --------------------------------------------------------------------------

    async fn send_changes(self: Rc<Self>) {
        while !self.is_lost.get() {
            let returned = self.core.borrow().to_return();
            if !returned.is_empty() {
                self.return_directories(returned).await;
                continue;
            }
            let urgent = self.waiting.get() > 0 || self.core.borrow().has_to_return();
            let batch = self.core.borrow_mut().next_batch(urgent, self.now());
            match batch {
                Some((number, changes)) => self.send(number, changes).await,
                None => self.world.poll_delay(5).await,
            }
            if self.core.borrow().numbers_left() < 100 && !self.is_reserving.get() {
                self.is_reserving.set(true);
                self.world.tasks.spawn(self.process, self.clone().reserve_numbers());
            }
        }
    }

    async fn send(&self, number: u64, changes: Vec<Change>) {
        let holder = self.holder.get();
        let request = DelegationRequest::Batch { holder, number, changes };
        match self.delegation(request).await {
            Ok(_) => {
                for named in self.core.borrow_mut().answered() {
                    self.pinned.borrow_mut().remove(&named.file);
                }
            }
            Err(OpError::Refused(Code::ClientEnded)) => self.lose(holder),
            Err(_) => self.world.tasks.sleep_ms(50).await,
        }
    }

    async fn return_directories(&self, directories: Vec<FileId>) {
        let holder = self.holder.get();
        let request = DelegationRequest::Return { holder, directories: directories.clone(), recalled: true };
        match self.delegation(request).await {
            Ok(_) => self.core.borrow_mut().returned(&directories),
            Err(OpError::Refused(Code::ClientEnded)) => self.lose(holder),
            Err(_) => self.world.tasks.sleep_ms(50).await,
        }
    }

    async fn renew(self: Rc<Self>) {
        self.begin().await;
        while !self.is_lost.get() {
            let sent = self.now();
            let asked = MasterRequest::DelegationRecalls { holder: self.holder.get() };
            match self.world.query(Requester::Other, asked, Span::from_ms(5000)).await {
                Some(MasterReply::Delegation(DelegationReply::Recalls(recalls))) => {
                    let (core, now) = (&mut *self.core.borrow_mut(), self.now());
                    core.renewed(sent);
                    if !recalls.is_empty() {
                        core.recalled(&recalls, now);
                    }
                }
                Some(MasterReply::Refused { code: Code::ClientEnded, .. }) => {
                    self.lose(self.holder.get());
                    self.begin().await;
                }
                _ => self.world.tasks.sleep_ms(50).await,
            }
        }
    }

    async fn begin(&self) {
        while !self.is_lost.get() {
            let holder = ClientId(self.world.tasks.number().into());
            let request = DelegationRequest::Begin { holder, name: "mount".into() };
            if self.delegation(request).await.is_ok() {
                self.world.add_trace(|| format!("mount {} is {holder:?}", self.process));
                return self.holder.set(holder);
            }
            self.world.tasks.sleep_ms(50).await;
        }
    }

    /// Handles a failed flush of a closed file. Returns whether to retry it.
    pub fn failed(&self, file: FileId, why: StoreError) -> bool {
        let after = self.core.borrow_mut().failed(file, why == StoreError::Refused);
        if after == AfterFailure::Lost {
            assert_eq!(why, StoreError::Refused, "{file} is lost, although no store has refused it");
            self.world.add_trace(|| format!("mount {} loses its changes: {file} is refused", self.process));
            self.core.borrow_mut().lose();
            self.is_lost.set(true);
        }
        after == AfterFailure::SendAgain
    }

    /// Discards the delegations that the masters have ended. Ignores late replies about an earlier holder.
    fn lose(&self, holder: ClientId) {
        if holder != self.holder.get() {
            return;
        }
        let has_lost = self.core.borrow_mut().lose();
        self.world
            .add_trace(|| format!("mount {} loses its delegations, and changes: {has_lost}", self.process));
        self.is_lost.set(self.is_lost.get() || has_lost);
        self.reserved.borrow_mut().clear();
    }

    async fn reserve_numbers(self: Rc<Self>) {
        let (holder, numbers, losses) =
            (self.holder.get(), RESERVED_NUMBERS_MAX, self.core.borrow().losses());
        let request =
            DelegationRequest::Reserve { holder, numbers, files: 0, like: FileId::ROOT, near: String::new() };
        let reserved = self.delegation(request).await;
        let is_same = self.core.borrow().losses() == losses;
        if let Ok(Some(DelegationReply::Reserved { first, .. })) = reserved
            && is_same
        {
            self.core.borrow_mut().add_numbers(first, numbers);
        }
        self.is_reserving.set(false);
    }

    /// Takes a reserved file. All directories have the same policy.
    pub async fn take_file(&self) -> Option<ReservedFile> {
        if let Some(taken) = self.reserved.borrow_mut().pop_front() {
            return Some(taken);
        }
        let (holder, like) = (self.holder.get(), FileId::ROOT);
        let request = DelegationRequest::Reserve { holder, numbers: 0, files: 16, like, near: String::new() };
        let Ok(Some(DelegationReply::Reserved { files, chunk_bytes, .. })) = self.delegation(request).await
        else {
            return None;
        };
        let files = files.into_iter().map(|(file, _)| ReservedFile { file, chunk_bytes });
        self.reserved.borrow_mut().extend(files);
        self.reserved.borrow_mut().pop_front()
    }

    // --- waits -------------------------------------------------------------------------------------

    pub fn check(&self) -> Outcome<()> {
        if self.is_lost.get() { Err(OpError::Lost) } else { Ok(()) }
    }

    async fn wait(&self, is_over: impl Fn(&WriteBehind, Time) -> bool) -> Outcome<()> {
        let until = self.world.tasks.monotonic_now() + self.limit();
        loop {
            self.check()?;
            if is_over(&self.core.borrow(), self.now()) {
                return Ok(());
            }
            assert!(
                self.world.tasks.monotonic_now() < until,
                "a program waits for ever for its changes to be sent"
            );
            self.waiting.set(self.waiting.get() + 1);
            self.world.poll_delay(2).await;
            self.waiting.set(self.waiting.get() - 1);
        }
    }

    pub async fn send_all(&self) -> Outcome<()> {
        let (last, losses) = (self.core.borrow().last_change(), self.core.borrow().losses());
        self.wait(|core, _| core.losses() != losses || core.is_sent(last)).await?;
        if self.core.borrow().losses() == losses {
            self.world.progress(self.holder.get(), |known| known.synced = known.synced.max(last));
        }
        Ok(())
    }

    /// Waits until the masters have all changes to these inodes.
    pub async fn flush_for(&self, inodes: &[FileId]) -> Outcome<()> {
        if inodes.iter().any(|inode| self.core.borrow().is_pending(*inode)) {
            self.send_all().await
        } else {
            self.check()
        }
    }

    // --- delegations -------------------------------------------------------------------------------

    /// Takes the lock in shared mode, for a change at the masters. This excludes requests for delegations.
    pub async fn lock_shared(&self) -> Guard<'_> {
        while self.lock.get() < 0 || self.exclusive_waiters.get() > 0 {
            self.world.poll_delay(1).await;
        }
        self.lock.set(self.lock.get() + 1);
        Guard(&self.lock, 1)
    }

    async fn lock_exclusive(&self) -> Guard<'_> {
        self.exclusive_waiters.set(self.exclusive_waiters.get() + 1);
        while self.lock.get() != 0 {
            self.world.poll_delay(1).await;
        }
        self.exclusive_waiters.set(self.exclusive_waiters.get() - 1);
        self.lock.set(-1);
        Guard(&self.lock, -1)
    }

    pub async fn may_change(&self, directory: FileId) -> Outcome<bool> {
        self.check()?;
        if self.core.borrow().is_full(self.now()) {
            self.wait(|core, now| !core.is_full(now)).await?;
        }
        if !self.core.borrow_mut().holds(directory, self.now()) {
            self.get_delegation(directory).await;
        }
        Ok(self.core.borrow_mut().holds(directory, self.now()))
    }

    async fn get_delegation(&self, directory: FileId) {
        let was_refused = || {
            let at = self.refused.borrow().get(&directory).copied();
            at.is_some_and(|at| self.now().since(at) < REFUSED_FOR)
        };
        if was_refused() {
            return;
        }
        let _lock = self.lock_exclusive().await;
        if was_refused() || !self.core.borrow_mut().begin_request(directory, self.now()) {
            return;
        }
        let mut ahead = self.world.tasks.random(0..4) as usize;
        let mut requested = vec![directory];
        while !requested.is_empty() {
            for directory in &requested {
                self.request_delegation(*directory).await;
            }
            let below = self.core.borrow().directories_below(&requested).into_iter();
            let may_request = |next: &FileId| self.core.borrow_mut().begin_request(*next, self.now());
            requested = below.filter(may_request).take(ahead).collect();
            ahead -= requested.len();
        }
    }

    async fn request_delegation(&self, directory: FileId) {
        let holder = self.holder.get();
        let granted = self.delegation(DelegationRequest::Delegate { holder, directory }).await;
        if let Ok(Some(DelegationReply::Delegated { attr, policy })) = granted {
            let listed = MasterRequest::List { path: inode_path(directory), after: vec![], limit: 1000 };
            if let Ok(MasterReply::Entries { entries, .. }) = self.send_request(listed).await {
                let entries = entries.into_iter().map(|entry| (entry.name, entry.attr)).collect();
                return self.core.borrow_mut().add_directory(attr, policy, entries, self.now());
            }
        }
        self.core.borrow_mut().end_request(directory);
        self.refused.borrow_mut().insert(directory, self.now());
    }

    /// Sends everything, and ends the delegations.
    pub async fn end(&self) -> Outcome<()> {
        self.send_all().await?;
        let left = self.reserved.take();
        left.into_iter().for_each(|left| self.core.borrow_mut().discard(left.file, self.now()));
        self.send_all().await?;
        self.delegation(DelegationRequest::End { holder: self.holder.get() }).await.map(drop)
    }
}
