//! The real masters' state with simulated disks, which follow instructions and report their usage late.

use super::{Stats, checks};
use common::limits::REPLICATION_DEFAULT;
use common::wire::chunk_master::{Register, StoreReply};
use common::wire::client_master::{ExpectedKind, MasterReply, Mutation, Owner, Policy};
use common::wire::space::ColdPolicy;
use common::wire::strips::JobReport;
use common::{ChunkHandle, ClientId, Epoch, Feature, RequestId, Span, StoreId, Time};
use master_core::leader::{Conversions, NextRepair, Repairs, StoreObservations};
use master_core::planner::PendingRepair;
use master_core::{
    CodingJob, Command, ExpiryCutoffs, JobPlan, LogCommand, Metadata, ReclaimSearch, Reply, report_cutoff_ns,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};

/// Time between two rounds of the leader while something moves, and otherwise.
const TICK: Span = Span::from_ms(250);
const IDLE_TICK: Span = Span::from_ms(2000);
/// Stores report their use at this interval.
const REPORT_EVERY: Span = Span::from_ms(2000);
/// All strips of a store that has been down for so long are rebuilt.
const STRIPS_DEAD_AFTER: Span = Span::from_ms(40_000);
/// The cluster is at rest if the leader has proposed nothing for so long.
const QUIET_PERIOD: Span = Span::from_ms(12_000);
/// Time limit for the cluster to settle.
const SETTLES_WITHIN: Span = Span::from_ms(900_000);
/// The chance that a copy or a part of a job ends in a round.
const COMPLETION_CHANCE: f64 = 0.6;
/// With one seed in this many, finished copies fail to join their chunks, each with the chance below.
const SEEDS_PER_FAILING_JOINS: u64 = 7;
const JOIN_FAILURE_CHANCE: f64 = 0.2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskCondition {
    Up,
    Off,
    Failed,
}

pub struct Disk {
    pub register: Register,
    pub condition: DiskCondition,
    pub label: &'static str,
    /// The length of each replica or strip on the disk, and the epoch in which it was made.
    copies: BTreeMap<ChunkHandle, (u64, Epoch)>,
    used: u64,
}

impl Disk {
    /// The bytes of the disk's complete replicas and strips.
    pub fn used(&self) -> u64 {
        self.used
    }

    /// The replicas and strips on the disk, also those that no chunk uses.
    pub fn copies(&self) -> impl Iterator<Item = ChunkHandle> {
        self.copies.keys().copied()
    }

    fn put(&mut self, copy: ChunkHandle, bytes: u64, epoch: Epoch) {
        self.used =
            self.used + bytes - self.copies.insert(copy, (bytes, epoch)).map_or(0, |(bytes, _)| bytes);
    }
}

/// A file with one chunk.
pub struct File {
    pub path: String,
    directory: String,
    label: String,
    pub replicas: usize,
    /// How many of these replicas the file has had. The others are only wished for.
    pub attained: usize,
}

pub struct Cluster {
    pub state: Metadata,
    pub stats: Stats,
    pub trace: Vec<String>,
    /// The bytes of all copies and rebuilds that have begun.
    pub moved_bytes: u64,
    /// The pending repairs, as the leader lists them for administrators.
    pub pending_repairs: Vec<PendingRepair>,
    repairs: Repairs,
    conversions: Conversions,
    disks: BTreeMap<StoreId, Disk>,
    files: BTreeMap<ChunkHandle, File>,
    /// The policy of each directory.
    policies: BTreeMap<String, Policy>,
    cold_labels: BTreeMap<String, &'static str>,
    crowded: ReclaimSearch,
    rng: StdRng,
    now: Time,
    usage_reported_at: Time,
    last_proposal_at: Time,
    request_count: u64,
    /// The last repair attempt whose target the state machine chose, as versions without the planner do.
    last_unplanned_repair: u64,
    has_failing_joins: bool,
}

impl Cluster {
    pub fn new(seed: u64) -> Cluster {
        let mut repairs = Repairs::default();
        repairs.times.strips_dead_after = STRIPS_DEAD_AFTER;
        let now = Time(0) + TICK;
        Cluster {
            state: Metadata::new(),
            stats: Stats::default(),
            trace: vec![],
            moved_bytes: 0,
            pending_repairs: vec![],
            repairs,
            conversions: Conversions::default(),
            disks: BTreeMap::new(),
            files: BTreeMap::new(),
            policies: BTreeMap::new(),
            cold_labels: BTreeMap::new(),
            crowded: ReclaimSearch::default(),
            rng: StdRng::seed_from_u64(!seed),
            now,
            usage_reported_at: now,
            last_proposal_at: now,
            request_count: 0,
            last_unplanned_repair: 0,
            has_failing_joins: seed.is_multiple_of(SEEDS_PER_FAILING_JOINS),
        }
    }

    pub fn add_trace(&mut self, what: String) {
        self.trace.push(format!("{} ms: {what}", self.now.0 / 1_000_000));
    }

    pub fn apply(&mut self, command: Command) -> Reply {
        self.state.apply(&LogCommand {
            log_time_ns: self.now.0,
            wall_ns: 0,
            salt: self.rng.random(),
            command,
        })
    }

    pub fn mutate(&mut self, mutation: Mutation) -> Reply {
        self.request_count += 1;
        let request = RequestId { client: ClientId(1), seq: self.request_count };
        self.apply(Command::Mutate { request, lowest: self.request_count, mutation })
    }

    pub fn mkdir(&mut self, path: &str) {
        let owner = Owner::default();
        self.mutate(Mutation::Mkdir { path: path.into(), parents: false, mode: 0o755, owner });
    }

    pub fn disks(&self) -> impl Iterator<Item = (StoreId, &Disk)> {
        self.disks.iter().map(|(id, disk)| (*id, disk))
    }

    pub fn disk(&self, id: StoreId) -> &Disk {
        &self.disks[&id]
    }

    pub fn files(&self) -> impl Iterator<Item = ChunkHandle> {
        self.files.keys().copied()
    }

    pub fn file(&self, handle: ChunkHandle) -> &File {
        &self.files[&handle]
    }

    pub fn add_disk(&mut self, server_uuid: u128, rack: String, capacity: u64) -> StoreId {
        let number = self.disks.len();
        let addr = ([127, 0, 0, 1], 1).into();
        let defaults = crate::world::register(number, None, 1);
        let register = Register { uuid: number as u128, server_uuid, rack, addr, capacity, ..defaults };
        let Reply::Store(StoreReply::Registered { store, server, .. }) =
            self.apply(Command::Register(register.clone()))
        else {
            panic!("the masters refuse a new disk");
        };
        self.add_trace(format!("{store} of {server} in {} has {} MiB", register.rack, capacity >> 20));
        self.disks.insert(
            store,
            Disk { register, condition: DiskCondition::Up, label: "", copies: BTreeMap::new(), used: 0 },
        );
        store
    }

    pub fn set_condition(&mut self, store: StoreId, condition: DiskCondition) {
        self.add_trace(format!("{store} is {condition:?}"));
        let disk = self.disks.get_mut(&store).expect("it exists");
        disk.condition = condition;
        let register = Register { store: Some(store), used: disk.used, ..disk.register.clone() };
        match self.state.storage().stores().session_of(store) {
            Some(session) => self.apply(Command::StoreDown { store, session }),
            None => self.apply(Command::Register(register)),
        };
    }

    /// Sets a directory's policy, unless the masters refuse it because no rack has its label.
    pub fn set_policy(&mut self, directory: String, policy: Policy) {
        let reply =
            self.mutate(Mutation::SetPolicy { path: directory.clone().into(), policy: policy.clone() });
        if !matches!(reply, Reply::Client(MasterReply::Refused { .. })) {
            self.add_trace(format!("{directory}: {policy:?}"));
            self.policies.insert(directory, policy);
        }
    }

    /// Labels a store, unless the state machine version has no tiers yet.
    pub fn set_label(&mut self, store: StoreId, label: &'static str) {
        if self.apply(Command::StoreLabel { store, label: label.into() }) == Reply::Store(StoreReply::Done) {
            self.add_trace(format!("{store} has the label {label}"));
            self.disks.get_mut(&store).expect("it exists").label = label;
        }
    }

    /// Sets a directory's cold label, which applies to all its files at once. Needs a version with tiers.
    pub fn set_cold_label(&mut self, directory: String, label: &'static str) {
        let policy = Some(ColdPolicy { label: label.into(), unchanged_ms: 0 });
        let reply = self.mutate(Mutation::SetColdPolicy { path: directory.clone().into(), policy });
        if reply == Reply::Client(MasterReply::Done) {
            self.add_trace(format!("{directory}: cold label {label:?}"));
            self.cold_labels.insert(directory, label);
        }
    }

    pub fn apply_policy_to_existing(&mut self, directory: &str) {
        let handles: Vec<_> =
            self.files().filter(|handle| self.file(*handle).directory == directory).collect();
        let files = handles
            .iter()
            .map(|handle| self.state.storage().chunk(*handle).expect("it exists").file)
            .collect();
        if self.mutate(Mutation::AdoptPolicy { files, first: 0 })
            == Reply::Client(MasterReply::Unfinished(vec![]))
        {
            self.add_trace(format!("{directory}: its files adopt its policy"));
            for handle in handles {
                let before = self.file(handle);
                let new = self.new_file(directory, self.file(handle).path.clone());
                let kept =
                    if self.state.has(common::Feature::WithdrawnWishes) { before.attained.min(2) } else { 2 };
                let replicas = new.replicas.max(before.replicas.min(kept));
                self.files.insert(handle, File { replicas, attained: before.attained, ..new });
                self.count_replicas(handle);
            }
        }
    }

    /// Updates `File::attained` after a change of a chunk's stores or policy.
    fn count_replicas(&mut self, handle: ChunkHandle) {
        let config = self.state.storage().config(handle).expect("it exists");
        let present = if config.code().is_none() { config.members.len() } else { 0 };
        self.files
            .entry(handle)
            .and_modify(|file| file.attained = file.attained.max(present).min(file.replicas));
    }

    /// The label of the stores on which a chunk should be placed.
    pub fn label(&self, handle: ChunkHandle) -> &str {
        let file = self.file(handle);
        self.cold_labels
            .get(&file.directory)
            .copied()
            .filter(|label| !label.is_empty())
            .unwrap_or(&file.label)
    }

    fn new_file(&self, directory: &str, path: String) -> File {
        let policy = self.policies.get(directory).cloned().unwrap_or_default();
        let replicas = policy.replication.unwrap_or(REPLICATION_DEFAULT).into();
        File {
            path,
            directory: directory.into(),
            label: policy.label.unwrap_or_default(),
            replicas,
            attained: replicas,
        }
    }

    /// Stores a file, and returns whether the masters have accepted it. Disk usage is reported first, as it
    /// would be between the files of a slow writer.
    pub fn add_file(&mut self, directory: &str, length: u64) -> bool {
        self.report_usage();
        let path = format!("{directory}/{}", self.request_count);
        let owner = Owner::default();
        let near = String::new();
        let create = Mutation::Create {
            path: path.clone().into(),
            mode: 0o644,
            owner,
            exclusive: true,
            parents: false,
            chunk: true,
            near,
        };
        let Reply::Client(MasterReply::AttrAndChunk { chunk: Some(chunk), .. }) = self.mutate(create) else {
            self.stats.refused_creates += 1;
            return false;
        };
        let handle = chunk.config.handle;
        let epoch = chunk.config.epoch;
        self.apply(Command::Seal { handle, epoch, length });
        chunk
            .config
            .members
            .iter()
            .for_each(|id| self.disks.get_mut(id).expect("it exists").put(handle, length, epoch));
        let mut file = self.new_file(directory, path);
        if self.state.has(Feature::WishedReplicas) {
            let could_have_one = |(id, disk): &(StoreId, &Disk)| {
                (disk.register.rack.starts_with(&file.label) || disk.label == file.label)
                    && !self.state.storage().is_declared_lost(*id)
                    && !self.state.storage().stores().is_drained(*id)
            };
            let servers = self.disks().filter(could_have_one).map(|(_, disk)| disk.register.server_uuid);
            file.attained = servers.collect::<BTreeSet<_>>().len();
        }
        self.files.insert(handle, file);
        self.count_replicas(handle);
        self.report_usage();
        true
    }

    pub fn move_to_trash(&mut self, handle: ChunkHandle) {
        let path = self.file(handle).path.clone().into();
        self.mutate(Mutation::Unlink { path, recursive: false, only: ExpectedKind::Anything });
    }

    /// Purges trash as the leader does, for directories over their quota and for nearly full stores.
    pub fn reclaim(&mut self) {
        let claimed_ns = report_cutoff_ns(self.now.0, u64::MAX);
        let found = self.crowded.run_round(self.state.contents(), claimed_ns);
        let for_stores = found.reclaim;
        for command in found.spared_replicas {
            self.apply(command);
        }
        for reclaim in self.state.namespace().reclaim_for_quotas(claimed_ns).into_iter().chain(for_stores) {
            self.apply(Command::Reclaim(reclaim));
        }
        self.apply(Command::Expire { before: ExpiryCutoffs::default(), budget: 1000 });
        self.files.retain(|handle, _| self.state.storage().chunk(*handle).is_some());
    }

    /// Deletes a file, and empties the trash.
    pub fn delete(&mut self, handle: ChunkHandle) {
        self.move_to_trash(handle);
        self.files.remove(&handle);
        let before = ExpiryCutoffs { trash_ns: u64::MAX, orphans_ns: u64::MAX, ..ExpiryCutoffs::default() };
        self.apply(Command::Expire { before, budget: 16 });
        assert!(self.state.storage().chunk(handle).is_none(), "{handle} outlives its file");
    }

    /// The bytes that running repairs and erasure-coding jobs have yet to add to each disk.
    pub fn incoming_bytes(&self) -> BTreeMap<StoreId, u64> {
        let mut bytes = BTreeMap::<StoreId, u64>::new();
        for (handle, repair) in self.state.storage().repairs() {
            *bytes.entry(repair.target).or_default() += self.length(handle);
        }
        for (handle, job) in self.state.storage().jobs() {
            let CodingJob::Building { plan, .. } = job else { continue };
            for (store, _) in plan.targets(*handle) {
                *bytes.entry(store).or_default() += self.built_bytes(*handle, plan);
            }
        }
        bytes
    }

    pub fn length(&self, handle: ChunkHandle) -> u64 {
        self.state.storage().chunk(handle).expect("it exists").length
    }

    /// The bytes that a job writes to each target store.
    pub fn built_bytes(&self, handle: ChunkHandle, plan: &JobPlan) -> u64 {
        let code = match plan {
            JobPlan::Encode { code, .. } => Some(*code),
            JobPlan::Rebuild { .. } => self.state.storage().chunk(handle).and_then(|chunk| chunk.code()),
            JobPlan::Decode { .. } => None,
        };
        code.map_or(self.length(handle), |code| code.strip_bytes(self.length(handle) as u32).into())
    }

    fn report_usage(&mut self) {
        self.usage_reported_at = self.now;
        let incoming = self.incoming_bytes();
        let up = self.disks().filter(|(_, disk)| disk.condition == DiskCondition::Up);
        let used = |(id, disk): (StoreId, &Disk)| {
            (id, disk.register.capacity, disk.used + incoming.get(&id).unwrap_or(&0))
        };
        self.apply(Command::Usage { stores: up.map(used).collect() });
    }

    pub fn run_for(&mut self, time: Span) {
        let end = self.now + time;
        while self.now < end {
            self.tick();
        }
    }

    /// Skips ahead in time, and checks that the leader proposes nothing.
    pub fn sleep(&mut self, time: Span) {
        let proposed = self.last_proposal_at;
        self.now = self.now + time;
        self.run_for(QUIET_PERIOD);
        assert_eq!(self.last_proposal_at, proposed, "something moves in a quiet cluster");
    }

    /// Runs until nothing moves any more.
    pub fn settle(&mut self) {
        let began = self.now;
        while self.now < (began + STRIPS_DEAD_AFTER).max(self.last_proposal_at) + QUIET_PERIOD
            || self.is_busy()
        {
            assert!(self.now < began + SETTLES_WITHIN, "the cluster does not come to rest");
            self.tick();
        }
    }

    fn is_busy(&self) -> bool {
        let is_building = |job: &CodingJob| matches!(job, CodingJob::Building { .. });
        self.state.storage().repairs().next().is_some()
            || self.state.storage().moving_chunks().next().is_some()
            || self.state.storage().jobs().values().any(is_building)
    }

    fn tick(&mut self) {
        self.now = self.now
            + if self.is_busy() || self.now < self.last_proposal_at + IDLE_TICK { TICK } else { IDLE_TICK };
        if self.now >= self.usage_reported_at + REPORT_EVERY {
            self.report_usage();
        }
        // Stores receive jobs in heartbeat replies, so no job ends in the round in which it begins.
        let jobs = self.state.storage().jobs().keys().copied().collect();
        self.leader_tick();
        self.end_copies();
        self.end_jobs(&jobs);
        self.delete_copies();
    }

    fn leader_tick(&mut self) {
        let now = self.now;
        let strip_capable =
            self.disks().filter(|(_, disk)| disk.condition == DiskCondition::Up).map(|(id, _)| id).collect();
        let news = StoreObservations { strip_capable, ..StoreObservations::default() };
        self.repairs.on_store_observations(&news);
        self.repairs.begin_round(now, now.0, &self.state);
        if let Some((items, _)) = self.repairs.list(now, &self.state) {
            self.pending_repairs = items;
        }
        for command in self.repairs.end_late_attempts(now, &self.state) {
            self.propose(command);
        }
        loop {
            match self.repairs.next(now, &self.state, self.rng.random()) {
                NextRepair::RoundOver => break,
                NextRepair::Skip => {}
                NextRepair::Propose(chunk, command) => {
                    self.add_trace(format!("{:?}", chunk.0));
                    let reply = self.propose(command);
                    self.repairs.on_reply(now, chunk, &reply);
                }
            }
        }
        self.conversions.on_store_observations(now, &self.state, news);
        for command in self.conversions.end_late_jobs(now, &self.state) {
            self.propose(command);
        }
        self.conversions.search(now, i64::MAX, &self.state);
        while let Some(command) = self.conversions.next_job(now, i64::MAX, &self.state) {
            self.propose(command);
        }
    }

    fn propose(&mut self, command: Command) -> Reply {
        self.add_trace(format!("{command:?}"));
        self.last_proposal_at = self.now;
        checks::check_command(self, &command);
        match &command {
            Command::Copy { handle, target, replaces, .. } => {
                let server = |id: &StoreId| self.disks[id].register.server_uuid;
                self.stats.intra_server_moves +=
                    u64::from(replaces.as_ref().map(server) == Some(server(target)));
                self.moved_bytes += self.length(*handle);
            }
            Command::Recode { handle, plan, .. } => self.moved_bytes += self.built_bytes(*handle, plan),
            _ => {}
        }
        let is_unplanned = matches!(command, Command::BeginRepair { .. });
        let reply = self.apply(command);
        if is_unplanned {
            self.last_unplanned_repair =
                self.state.storage().repairs().map(|(_, repair)| repair.attempt).max().unwrap_or(0);
        }
        assert!(
            !matches!(reply, Reply::Store(StoreReply::Refused { .. })),
            "the leader's own entry gets {reply:?}"
        );
        reply
    }

    fn store_copy(&mut self, id: StoreId, copy: ChunkHandle, bytes: u64, epoch: Epoch) {
        self.count_replicas(copy.chunk());
        self.disks.get_mut(&id).expect("it exists").put(copy, bytes, epoch);
    }

    /// Checks that a disk is not over capacity. Earlier state machine versions are exempt, since they ignore
    /// copies in progress.
    fn check_capacity(&self, id: StoreId) {
        let may_overflow = self.state.rules() < master_core::RULES;
        assert!(self.disk(id).used <= self.disk(id).register.capacity || may_overflow, "{id} overflows");
    }

    fn end_copies(&mut self) {
        for (handle, repair) in self.state.storage().repairs().collect::<Vec<_>>() {
            if self.rng.random_bool(COMPLETION_CHANCE) {
                let epoch = repair.epoch;
                let replica = repair.target;
                let attempt = repair.attempt;
                let primary = self.state.storage().chunk(handle).expect("it exists").primary;
                let may_fail = self.has_failing_joins && attempt > self.last_unplanned_repair;
                if may_fail && self.rng.random_bool(JOIN_FAILURE_CHANCE) {
                    self.add_trace(format!("the copy of {handle} on {replica} does not join"));
                    self.moved_bytes -= self.length(handle);
                    self.apply(Command::EndRepair { handle, attempt });
                } else {
                    self.apply(Command::Join { handle, epoch, replica, attempt });
                }
                let stays = self.state.storage().chunk(handle).is_some_and(|chunk| chunk.primary == primary);
                assert!(stays, "nobody tells {replica} that it has joined {handle}");
                self.store_copy(replica, handle, self.length(handle), epoch);
                if attempt > self.last_unplanned_repair {
                    self.check_capacity(replica);
                }
                self.stats.copies += 1;
            }
        }
    }

    fn end_jobs(&mut self, known: &BTreeSet<ChunkHandle>) {
        for (handle, job) in self.state.storage().jobs().clone() {
            let chunk = self.state.storage().chunk(handle).expect("it exists").clone();
            let report = |store, report| Command::Recoded { handle, epoch: chunk.epoch, store, report };
            match job {
                _ if !known.contains(&handle) || !self.rng.random_bool(COMPLETION_CHANCE) => {}
                CodingJob::Settling { .. } => _ = self.apply(report(chunk.primary, JobReport::TakenOver)),
                CodingJob::Building { plan, .. } => {
                    let targets = plan.targets(handle);
                    let bytes = self.built_bytes(handle, &plan);
                    targets.iter().for_each(|(store, _)| _ = self.apply(report(*store, JobReport::Built)));
                    if matches!(plan, JobPlan::Encode { .. }) {
                        self.apply(report(chunk.primary, JobReport::Switch { length: chunk.length as u32 }));
                    }
                    for (store, copy) in targets {
                        self.store_copy(store, copy, bytes, chunk.epoch);
                        self.check_capacity(store);
                    }
                    self.stats.erasure_jobs += 1;
                }
            }
        }
    }

    fn delete_copies(&mut self) {
        for store in self.disks.keys().copied().collect::<Vec<_>>() {
            let Some(session) = self.state.storage().stores().session_of(store) else { continue };
            let (removals, _) = self.state.storage().removals_for(store, usize::MAX);
            let disk = self.disks.get_mut(&store).expect("it exists");
            for removal in removals.iter().filter(|removal| removal.discard) {
                if let Some((bytes, _)) =
                    disk.copies.get(&removal.handle).filter(|(_, epoch)| *epoch < removal.epoch)
                {
                    disk.used -= bytes;
                    disk.copies.remove(&removal.handle);
                }
            }
            if !removals.is_empty() {
                self.apply(Command::Confirmed { store, session, removals });
            }
        }
    }
}
