//! A simulated mount: the real write-behind queue, inside a model of `mount/src/pending/sender.rs`.

use super::client::{Client, NoReply};
use super::scheduler::ProcessId;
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
const REQUEST_TIMEOUT: Span = Span::from_ms(30_000);
/// A batch without an answer is sent again as a new request after this time.
const BATCH_TIMEOUT: Span = Span::from_ms(1000);
const REFUSAL_BACKOFF: Span = Span::from_ms(2000);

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
    pub process: ProcessId,
    pub core: RefCell<WriteBehind>,
    pub holder: Cell<ClientId>,
    client: Client,
    /// Reader-writer lock: the number of operations at the masters, or -1 during a delegation request.
    lock_count: Cell<i32>,
    exclusive_waiters: Cell<u32>,
    refused_at: RefCell<BTreeMap<FileId, Time>>,
    reserved: RefCell<VecDeque<ReservedFile>>,
    is_reserving: Cell<bool>,
    flush_waiters: Cell<u32>,
    pub has_lost_changes: Cell<bool>,
    /// How many programs have a file open.
    pub open: RefCell<BTreeMap<FileId, u32>>,
    /// New files of which only this mount knows the length.
    pub unsent_files: RefCell<BTreeSet<FileId>>,
    /// Speed of this machine's clock, in thousandths of real time.
    clock_permille: u64,
}

/// Releases the mount's reader-writer lock when dropped, even if the process crashes.
pub struct LockGuard<'a>(&'a Cell<i32>, i32);

impl Drop for LockGuard<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - self.1);
    }
}

impl Mount {
    pub fn start(world: &Rc<World>) -> Rc<Mount> {
        let tasks = &world.tasks;
        let mount = Rc::new(Mount {
            world: world.clone(),
            process: tasks.unique_id(),
            core: RefCell::default(),
            holder: Cell::new(ClientId(0)),
            client: Client::new(world),
            lock_count: Cell::new(0),
            exclusive_waiters: Cell::new(0),
            refused_at: RefCell::default(),
            reserved: RefCell::default(),
            is_reserving: Cell::new(false),
            flush_waiters: Cell::new(0),
            has_lost_changes: Cell::new(false),
            open: RefCell::default(),
            unsent_files: RefCell::default(),
            clock_permille: tasks.random(955..1001),
        });
        tasks.spawn(mount.process, mount.clone().renew_lease());
        tasks.spawn(mount.process, mount.clone().send_changes());
        mount
    }

    pub fn now(&self) -> Time {
        Time(self.world.tasks.now().0 / 1000 * self.clock_permille)
    }

    fn request_timeout(&self) -> Span {
        Span(REQUEST_TIMEOUT.0 + self.world.plan.hang_duration().0)
    }

    pub fn now_ns(&self) -> i64 {
        self.world.tasks.now().0 as i64
    }

    // --- requests ----------------------------------------------------------------------------------

    async fn call_delegation(&self, request: DelegationRequest) -> Outcome<Option<DelegationReply>> {
        match self.client.mutate(Mutation::Delegation(request), BATCH_TIMEOUT).await {
            Ok(MasterReply::Delegation(reply)) => Ok(Some(reply)),
            Ok(MasterReply::Refused { code, .. }) => Err(OpError::Refused(code)),
            Ok(_) => Ok(None),
            Err(_) => Err(OpError::Unknown),
        }
    }

    /// A request about names to the masters. Only for programs, which wait for the answer.
    pub async fn send_request(&self, request: MasterRequest) -> Outcome<MasterReply> {
        match self.world.query(Requester::Holder(self.holder.get()), request, self.request_timeout()).await {
            Some(MasterReply::Refused { code, .. }) => Err(OpError::Refused(code)),
            Some(reply) => Ok(reply),
            None => panic!("the masters do not answer a program"),
        }
    }

    /// A change of names at the masters.
    pub async fn change(&self, mutation: Mutation) -> Outcome<MasterReply> {
        match self.client.mutate(mutation.clone(), self.request_timeout()).await {
            Ok(MasterReply::Refused { code, .. }) => Err(OpError::Refused(code)),
            Ok(reply) => Ok(reply),
            Err(NoReply::RetryWindowOver) => Err(OpError::Unknown),
            Err(NoReply::TimedOut) => panic!("the masters do not carry out {mutation:?}"),
        }
    }

    // --- background tasks --------------------------------------------------------------------------

    async fn send_changes(self: Rc<Self>) {
        while !self.has_lost_changes.get() {
            let returned = self.core.borrow().to_return();
            if !returned.is_empty() {
                self.return_directories(returned).await;
                continue;
            }
            let urgent = self.flush_waiters.get() > 0 || self.core.borrow().has_to_return();
            let batch = self.core.borrow_mut().next_batch(urgent, self.now());
            match batch {
                Some((number, changes)) => self.send_batch(number, changes).await,
                None => self.world.poll_delay(5).await,
            }
            if self.core.borrow().numbers_left() < 100 && !self.is_reserving.get() {
                self.is_reserving.set(true);
                self.world.tasks.spawn(self.process, self.clone().reserve_inode_numbers());
            }
        }
    }

    async fn send_batch(&self, number: u64, changes: Vec<Change>) {
        let holder = self.holder.get();
        let request = DelegationRequest::Batch { holder, number, changes };
        match self.call_delegation(request).await {
            Ok(_) => {
                for named in self.core.borrow_mut().answered() {
                    self.unsent_files.borrow_mut().remove(&named.file);
                }
            }
            Err(OpError::Refused(Code::ClientEnded)) => self.lose_delegations(holder),
            Err(_) => self.world.tasks.sleep_ms(50).await,
        }
    }

    async fn return_directories(&self, directories: Vec<FileId>) {
        let holder = self.holder.get();
        let request = DelegationRequest::Return { holder, directories: directories.clone(), recalled: true };
        match self.call_delegation(request).await {
            Ok(_) => self.core.borrow_mut().returned(&directories),
            Err(OpError::Refused(Code::ClientEnded)) => self.lose_delegations(holder),
            Err(_) => self.world.tasks.sleep_ms(50).await,
        }
    }

    async fn renew_lease(self: Rc<Self>) {
        self.register_holder().await;
        while !self.has_lost_changes.get() {
            let sent = self.now();
            let asked = MasterRequest::DelegationRecalls { holder: self.holder.get() };
            match self.world.query(Requester::Other, asked, Span::from_ms(5000)).await {
                Some(MasterReply::Delegation(DelegationReply::Recalls(recalls))) => {
                    let core = &mut *self.core.borrow_mut();
                    let now = self.now();
                    core.renewed(sent);
                    if !recalls.is_empty() {
                        core.recalled(&recalls, now);
                    }
                }
                Some(MasterReply::Refused { code: Code::ClientEnded, .. }) => {
                    self.lose_delegations(self.holder.get());
                    self.register_holder().await;
                }
                _ => self.world.tasks.sleep_ms(50).await,
            }
        }
    }

    async fn register_holder(&self) {
        while !self.has_lost_changes.get() {
            let holder = ClientId(self.world.tasks.unique_id().into());
            let request = DelegationRequest::Begin { holder, name: "mount".into() };
            if self.call_delegation(request).await.is_ok() {
                self.world.add_trace(|| format!("mount {} is {holder:?}", self.process));
                return self.holder.set(holder);
            }
            self.world.tasks.sleep_ms(50).await;
        }
    }

    /// Handles a failed flush of a closed file. Returns whether to retry it.
    pub fn on_flush_failed(&self, file: FileId, why: StoreError) -> bool {
        let after = self.core.borrow_mut().failed(file, why == StoreError::Refused);
        if after == AfterFailure::Lost {
            assert_eq!(why, StoreError::Refused, "{file} is lost, although no store has refused it");
            self.world.add_trace(|| format!("mount {} loses its changes: {file} is refused", self.process));
            self.core.borrow_mut().lose();
            self.has_lost_changes.set(true);
        }
        after == AfterFailure::SendAgain
    }

    /// Discards the delegations that the masters have ended. Ignores late replies about an earlier holder.
    fn lose_delegations(&self, holder: ClientId) {
        if holder != self.holder.get() {
            return;
        }
        let has_lost = self.core.borrow_mut().lose();
        self.world
            .add_trace(|| format!("mount {} loses its delegations, and changes: {has_lost}", self.process));
        self.has_lost_changes.set(self.has_lost_changes.get() || has_lost);
        self.reserved.borrow_mut().clear();
    }

    async fn reserve_inode_numbers(self: Rc<Self>) {
        let holder = self.holder.get();
        let numbers = RESERVED_NUMBERS_MAX;
        let losses = self.core.borrow().losses();
        let request =
            DelegationRequest::Reserve { holder, numbers, files: 0, like: FileId::ROOT, near: String::new() };
        let reserved = self.call_delegation(request).await;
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
        let holder = self.holder.get();
        let like = FileId::ROOT;
        let request = DelegationRequest::Reserve { holder, numbers: 0, files: 16, like, near: String::new() };
        let Ok(Some(DelegationReply::Reserved { files, chunk_bytes, .. })) =
            self.call_delegation(request).await
        else {
            return None;
        };
        let files = files.into_iter().map(|(file, _)| ReservedFile { file, chunk_bytes });
        self.reserved.borrow_mut().extend(files);
        self.reserved.borrow_mut().pop_front()
    }

    // --- waits -------------------------------------------------------------------------------------

    pub fn check_not_lost(&self) -> Outcome<()> {
        if self.has_lost_changes.get() { Err(OpError::Lost) } else { Ok(()) }
    }

    async fn wait(&self, is_over: impl Fn(&WriteBehind, Time) -> bool) -> Outcome<()> {
        let until = self.world.tasks.monotonic_now() + self.request_timeout();
        loop {
            self.check_not_lost()?;
            if is_over(&self.core.borrow(), self.now()) {
                return Ok(());
            }
            assert!(
                self.world.tasks.monotonic_now() < until,
                "a program waits for ever for its changes to be sent"
            );
            self.flush_waiters.set(self.flush_waiters.get() + 1);
            self.world.poll_delay(2).await;
            self.flush_waiters.set(self.flush_waiters.get() - 1);
        }
    }

    pub async fn send_all(&self) -> Outcome<()> {
        let last = self.core.borrow().last_change();
        let losses = self.core.borrow().losses();
        self.wait(|core, _| core.losses() != losses || core.is_sent(last)).await?;
        if self.core.borrow().losses() == losses {
            self.world.with_progress(self.holder.get(), |known| {
                known.synced_changes = known.synced_changes.max(last)
            });
        }
        Ok(())
    }

    /// Waits until the masters have all changes to these inodes.
    pub async fn flush_for(&self, inodes: &[FileId]) -> Outcome<()> {
        if inodes.iter().any(|inode| self.core.borrow().is_pending(*inode)) {
            self.send_all().await
        } else {
            self.check_not_lost()
        }
    }

    // --- delegations -------------------------------------------------------------------------------

    /// Takes the lock in shared mode, for a change at the masters. This excludes requests for delegations.
    pub async fn lock_shared(&self) -> LockGuard<'_> {
        while self.lock_count.get() < 0 || self.exclusive_waiters.get() > 0 {
            self.world.poll_delay(1).await;
        }
        self.lock_count.set(self.lock_count.get() + 1);
        LockGuard(&self.lock_count, 1)
    }

    async fn lock_exclusive(&self) -> LockGuard<'_> {
        self.exclusive_waiters.set(self.exclusive_waiters.get() + 1);
        while self.lock_count.get() != 0 {
            self.world.poll_delay(1).await;
        }
        self.exclusive_waiters.set(self.exclusive_waiters.get() - 1);
        self.lock_count.set(-1);
        LockGuard(&self.lock_count, -1)
    }

    pub async fn may_change(&self, directory: FileId) -> Outcome<bool> {
        self.check_not_lost()?;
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
            let at = self.refused_at.borrow().get(&directory).copied();
            at.is_some_and(|at| self.now().since(at) < REFUSAL_BACKOFF)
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
        let granted = self.call_delegation(DelegationRequest::Delegate { holder, directory }).await;
        if let Ok(Some(DelegationReply::Delegated { attr, policy })) = granted {
            let listed = MasterRequest::List { path: inode_path(directory), after: vec![], limit: 1000 };
            if let Ok(MasterReply::Entries { entries, .. }) = self.send_request(listed).await {
                let entries = entries.into_iter().map(|entry| (entry.name, entry.attr)).collect();
                return self.core.borrow_mut().add_directory(attr, policy, entries, self.now());
            }
        }
        self.core.borrow_mut().end_request(directory);
        self.refused_at.borrow_mut().insert(directory, self.now());
    }

    /// Sends everything, and ends the delegations.
    pub async fn unmount(&self) -> Outcome<()> {
        self.send_all().await?;
        let left = self.reserved.take();
        left.into_iter().for_each(|left| self.core.borrow_mut().discard(left.file, self.now()));
        self.send_all().await?;
        self.call_delegation(DelegationRequest::End { holder: self.holder.get() }).await.map(drop)
    }
}
