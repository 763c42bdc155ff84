//! Random frames, most of them well-formed.

use common::wire::access::AccessRequest;
use common::wire::chunk_chunk::{Answer, Answers, CopyId, Origin, Peer, WriteOp};
use common::wire::chunk_master::{ReplicaRemoval, StoreHeartbeat, StoreRequest, TruncationCursor};
use common::wire::client_chunk::{Capability, ClientChunk, LimitedRequest};
use common::wire::client_master::{
    ExpectedKind, FileKind, MasterRequest, Mutation, NameChange, Owner, Policy, Quota, SetTime, WriteReport,
};
use common::wire::delegation::{Change, ChangeKind, DelegationRequest, NewNode, Place};
use common::wire::frame::{Header, Kind};
use common::wire::{self, ChunkConfig, Message, Piece};
use common::*;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

/// A sender of hostile frames.
pub struct Hostile {
    pub rng: StdRng,
    pub cluster: ClusterId,
    /// The file that must survive, and its chunk.
    pub kept_file: FileId,
    pub kept_chunk: ChunkHandle,
    /// Whether the messages name that file, its chunk and the servers that store it. Otherwise they avoid
    /// them.
    pub aims: bool,
    /// For other chunks, to which the sender has access.
    pub capabilities: Vec<Capability>,
}

impl Hostile {
    /// With a random generator that repeats its numbers for the same seed.
    pub fn new(seed: u64, cluster: ClusterId, kept_file: FileId, kept_chunk: ChunkHandle) -> Hostile {
        let rng = StdRng::seed_from_u64(seed);
        Hostile { rng, cluster, kept_file, kept_chunk, aims: false, capabilities: vec![] }
    }

    pub fn frame<M: Message>(&self, request: u64, msg: &M, payload: &[u8]) -> Vec<u8> {
        let mut frame = wire::frame(self.cluster, request, 1, msg, payload.len());
        frame.extend_from_slice(payload);
        frame
    }

    /// A number that is small, large, or close to a limit.
    pub fn number(&mut self) -> u64 {
        let edges = [0, 1, 2, 4095, 4096, 1 << 20, (1 << 26) - 1, 1 << 26, 1 << 32, 1 << 63, u64::MAX - 1];
        match self.rng.random_range(0..4) {
            0 => *edges.choose(&mut self.rng).unwrap(),
            1 => u64::MAX,
            2 => self.rng.random_range(0..16),
            _ => self.rng.random(),
        }
    }

    pub fn flag(&mut self) -> bool {
        self.rng.random()
    }

    fn owner(&mut self) -> Owner {
        Owner { uid: self.number() as u32, gid: self.number() as u32 }
    }

    fn time(&mut self) -> SetTime {
        [SetTime::Keep, SetTime::Now, SetTime::At(self.number() as i64)][self.rng.random_range(0..3)]
    }

    fn only(&mut self) -> ExpectedKind {
        [ExpectedKind::Anything, ExpectedKind::NoDirectory, ExpectedKind::Directory]
            [self.rng.random_range(0..3)]
    }

    fn kind(&mut self) -> FileKind {
        let kinds = [FileKind::File, FileKind::Fifo, FileKind::Socket, FileKind::CharacterDevice];
        kinds[self.rng.random_range(0..kinds.len())]
    }

    pub fn maybe(&mut self) -> Option<u64> {
        if self.flag() { Some(self.number()) } else { None }
    }

    fn handle(&mut self) -> ChunkHandle {
        if self.aims && self.flag() {
            return self.kept_chunk;
        }
        let handle =
            if self.flag() { ChunkHandle(self.rng.random_range(2..60)) } else { ChunkHandle(self.number()) };
        if handle == self.kept_chunk { ChunkHandle::HOLE } else { handle }
    }

    pub fn file(&mut self) -> FileId {
        if self.aims && self.flag() {
            return self.kept_file;
        }
        let file = if self.flag() { FileId(self.rng.random_range(0..300)) } else { FileId(self.number()) };
        if file == self.kept_file { FileId(0) } else { file }
    }

    /// The number of a server or store. Unless the frames aim at the kept file, there is none with this
    /// number, so that its chunk stays where it is.
    fn victim(&mut self) -> u32 {
        if self.aims { self.rng.random_range(1..5) } else { 1000 + self.number() as u32 % 1000 }
    }

    pub fn path(&mut self) -> Vec<u8> {
        if self.aims && self.flag() {
            let by_number = format!("@{}", self.kept_file);
            let names = ["/", "/kept", "//kept", "/kept/", "/inside", "/inside/../kept", &by_number];
            return names.choose(&mut self.rng).unwrap().as_bytes().to_vec();
        }
        let parts = ["a", "b", "..", ".", "", "\0", "\u{fffd}", "long", ".snapshot"];
        let mut path = String::from("/nonsense");
        for _ in 0..self.rng.random_range(0..6) {
            path.push('/');
            match *parts.choose(&mut self.rng).unwrap() {
                "long" => path.push_str(&"x".repeat(self.rng.random_range(0..600))),
                part => path.push_str(part),
            }
        }
        path.into_bytes()
    }

    pub fn text(&mut self) -> String {
        "n".repeat(*[0, 1, 255, 256, 1000].choose(&mut self.rng).unwrap())
    }

    fn store(&mut self) -> StoreId {
        StoreId(self.rng.random_range(0..6))
    }

    fn stores(&mut self) -> Vec<StoreId> {
        (0..self.rng.random_range(0..7)).map(|_| self.store()).collect()
    }

    fn request(&mut self) -> RequestId {
        RequestId { client: ClientId(self.rng.random_range(0..50)), seq: self.number() }
    }

    /// Often an epoch that a young chunk has, so that the message gets as far as possible.
    fn epoch(&mut self) -> Epoch {
        if self.rng.random_bool(0.7) { Epoch(self.rng.random_range(1..4)) } else { Epoch(self.number()) }
    }

    fn serial(&mut self) -> Serial {
        if self.rng.random_bool(0.7) { Serial(self.rng.random_range(0..5)) } else { Serial(self.number()) }
    }

    fn piece(&mut self, payload: &[u8]) -> Piece {
        let mut piece = Piece::of(payload);
        match self.rng.random_range(0..8) {
            0 => piece.len = self.number() as u32,
            1 => piece.crcs.push(7),
            2 => piece.crcs.iter_mut().for_each(|c| *c ^= 1),
            _ => {}
        }
        piece
    }

    fn payload(&mut self) -> Vec<u8> {
        let len = *[0, 1, 100, 4096, 5000].choose(&mut self.rng).unwrap();
        vec![7; len]
    }

    fn config(&mut self) -> ChunkConfig {
        let sensible = self.rng.random_bool(0.8);
        ChunkConfig {
            handle: self.handle(),
            epoch: self.epoch(),
            primary: StoreId(self.rng.random_range(1..4)),
            members: if sensible { vec![StoreId(1), StoreId(2), StoreId(3)] } else { self.stores() },
            sealed: if sensible { None } else { self.maybe() },
            wait_ms: if sensible { 0 } else { self.number() },
        }
    }

    pub fn client_chunk(&mut self) -> Vec<u8> {
        let payload = self.payload();
        let handle = self.handle();
        let request = self.request();
        let piece = self.piece(&payload);
        let msg = match self.rng.random_range(0..9) {
            0 => ClientChunk::Push {
                request,
                handle,
                index: self.number() as u16,
                total: if self.flag() { payload.len() as u32 } else { self.number() as u32 },
                chain: self.stores(),
                piece,
            },
            1 => ClientChunk::Write {
                request,
                lowest: self.number(),
                handle,
                offset: self.maybe(),
                len: if self.flag() { payload.len() as u32 } else { self.number() as u32 },
                inline: self.flag().then_some(piece),
                create: if self.flag() { Some(ChunkConfig { handle, ..self.config() }) } else { None },
            },
            2 => ClientChunk::Read {
                handle,
                offset: self.number(),
                len: self.number() as u32,
                stale: self.flag(),
                from_disk: common::wire::Late(self.flag()),
            },
            3 => ClientChunk::Stat { handle },
            4 => ClientChunk::Locate { handle, offset: self.number(), len: self.number() as u32 },
            5 => ClientChunk::Fork { handle, to: self.config() },
            6 => ClientChunk::Truncated { handle, within: self.flag() },
            7 => ClientChunk::ReadStrip {
                handle,
                offset: self.number(),
                len: self.number() as u32,
                from_disk: common::wire::Late(self.flag()),
            },
            _ => ClientChunk::Seal { handle },
        };
        let id = self.rng.random_range(1000..u64::MAX);
        match self.capabilities.choose(&mut self.rng).copied() {
            Some(mut capability) if self.flag() => {
                if self.flag() {
                    capability.0[self.rng.random_range(0..16)] ^= 1 << self.rng.random_range(0..8);
                }
                self.frame(id, &LimitedRequest { capability, request: msg }, &payload)
            }
            _ => self.frame(id, &msg, &payload),
        }
    }

    fn op(&mut self) -> WriteOp {
        WriteOp {
            origin: Origin { epoch: self.epoch(), incarnation: self.number() },
            serial: self.serial(),
            request: self.request(),
            lowest: self.number(),
            offset: self.number(),
            len: self.number() as u32,
        }
    }

    pub fn peer(&mut self) -> Vec<u8> {
        let mut payload = vec![];
        let handle = self.handle();
        let epoch = self.epoch();
        let serial = self.serial();
        let code = *Code::ALL.choose(&mut self.rng).unwrap();
        let copy = CopyId { handle, epoch, attempt: self.number() };
        let nonce = self.number();
        let committed = (self.op().origin, serial);
        let msg = match self.rng.random_range(0..21) {
            0 => {
                payload = vec![9; self.rng.random_range(1..5000)];
                Peer::Forward {
                    request: self.request(),
                    handle,
                    index: self.number() as u16,
                    total: payload.len() as u32,
                    chain: self.stores(),
                    piece: Piece::of(&payload),
                }
            }
            1 => Peer::PieceStaged {
                request: self.request(),
                index: self.number() as u16,
                refused: self.flag().then_some(code),
            },
            2 => {
                payload = vec![9; self.rng.random_range(1..5000)];
                Peer::Apply {
                    handle,
                    epoch,
                    op: WriteOp { len: payload.len() as u32, ..self.op() },
                    after: self.op().origin,
                    inline: Some(Piece::of(&payload)),
                    committed: serial,
                    create: if self.flag() { Some(ChunkConfig { handle, ..self.config() }) } else { None },
                }
            }
            3 => {
                let op = self.op();
                let after = self.op().origin;
                Peer::Apply { handle, epoch, op, after, inline: None, committed: serial, create: None }
            }
            4 => Peer::Applied { handle, epoch, serial },
            5 => Peer::ApplyRefused { handle, epoch, applied: serial, code },
            6 => Peer::Commit { handle, epoch, committed: serial, nonce: self.number() },
            7 if self.flag() => Peer::LastRecord { handle, nonce, last: self.flag().then_some(committed) },
            7 => Peer::AskCommit { handle, epoch, nonce: self.number() },
            8 => Peer::NewEpoch { config: self.config() },
            9 => {
                let points = self.rng.random_range(0..5);
                let tail = (0..points).map(|_| (self.op().origin, self.serial())).collect();
                Peer::Tail { handle, epoch, committed: serial, tail, last: (self.op().origin, serial) }
            }
            10 => Peer::Adopt { handle, epoch, keep: self.serial(), committed: serial },
            11 => Peer::Adopted { handle, epoch },
            12 => Peer::Copy {
                copy,
                nonce,
                since: serial,
                from: self.number() as u32,
                is_last_round: self.rng.random_bool(0.2),
            },
            13 => {
                payload = vec![9; self.rng.random_range(1..5000)];
                let piece = self.flag().then(|| (self.number() as u32, Piece::of(&payload)));
                if piece.is_none() {
                    payload = vec![];
                }
                Peer::CopyData { copy, nonce, piece, committed, length: self.number() as u32 }
            }
            14 => Peer::CopyAnswers { copy, nonce, after: self.flag().then_some(ClientId(1)) },
            15 => {
                let answer = Answer { seq: self.number(), offset: self.number(), len: 1, serial };
                let client = ClientId(self.rng.random_range(0..50));
                let answers = vec![Answers { client, lowest: self.number(), answers: vec![answer; 3] }];
                Peer::CopiedAnswers { copy, nonce, answers, more: self.flag() }
            }
            16 => Peer::Copied { copy, point: committed },
            17 => Peer::CopyRefused { copy, code },
            18 => Peer::Fork { handle, epoch, point: committed, config: self.config() },
            19 => Peer::Forked { handle, epoch, to: self.handle() },
            _ => {
                if self.flag() {
                    Peer::Fetch { handle, epoch, serial, index: self.number() as u16 }
                } else {
                    payload = vec![9; self.rng.random_range(1..5000)];
                    let piece = Some(Piece::of(&payload));
                    Peer::Fetched { handle, epoch, op: self.op(), index: self.number() as u16, piece }
                }
            }
        };
        self.frame(0, &msg, &payload)
    }

    /// A change of who may do what, or of the masters.
    fn access_request(&mut self) -> MasterRequest {
        let id = u64::from(self.victim());
        let who = match self.rng.random_range(0..3) {
            0 => Principal::Master(id),
            1 => Principal::Server(ServerId(id as u32)),
            _ => Principal::Client(ClientNumber(1)),
        };
        MasterRequest::Access(match self.rng.random_range(0..8) {
            0 => AccessRequest::Remove { who },
            1 => AccessRequest::MakeToken { hash: [7; 32], masters: self.flag() },
            2 => AccessRequest::HandOver { store: u128::from(self.number()), to: ServerId(id as u32) },
            3 => AccessRequest::Rotate,
            4 => AccessRequest::FinishRotationAnyway,
            5 => AccessRequest::SetSecurity { required: self.flag() },
            6 => return MasterRequest::RemoveMaster { id },
            _ => return MasterRequest::TransferLeader { id },
        })
    }

    pub fn master_request(&mut self) -> Vec<u8> {
        let path = self.path();
        let msg = match self.rng.random_range(0..25) {
            _ if self.aims && self.rng.random_bool(0.1) => self.access_request(),
            22 => self.object_request(),
            // With random numbers of requests, the masters would refuse most without looking at them.
            23 | 24 => MasterRequest::Mutate {
                request: RequestId { client: ClientId(self.rng.random()), seq: 1 },
                lowest: 1,
                mutation: self.object_mutation(),
            },
            0 => MasterRequest::Stat { path },
            16 => MasterRequest::Recalls { holder: self.request().client },
            20 => MasterRequest::DelegationRecalls { holder: self.request().client },
            21 => {
                let inner = if self.flag() {
                    MasterRequest::Lookup { path }
                } else {
                    MasterRequest::As { holder: self.request().client, request: path }
                };
                MasterRequest::As { holder: self.request().client, request: common::wire::to_vec(&inner) }
            }
            17 => MasterRequest::LockConflict {
                holder: self.request().client,
                of: self.lockable(),
                range: self.lock_range(),
                patient: self.flag(),
            },
            18 => {
                let after = self.flag().then(|| (self.lockable(), self.request().client));
                MasterRequest::Locks { after, limit: self.number() as u32 }
            }
            1 => MasterRequest::List { path, after: vec![b'z'; 300], limit: self.number() as u32 },
            19 => MasterRequest::ListPlus { path, after: vec![b'a'; 3], limit: self.number() as u32 },
            2 => MasterRequest::Layout {
                file: self.file(),
                from: self.number() as u32,
                limit: self.number() as u32,
            },
            3 => MasterRequest::Config { handle: self.handle(), snapshot: self.number() },
            4 if self.flag() => MasterRequest::PrimaryUnreachable {
                handle: self.handle(),
                epoch: self.epoch(),
                to: self.store(),
            },
            4 => MasterRequest::PrimarySilent { handle: self.handle(), epoch: self.epoch() },
            5 => MasterRequest::Trash { after: (self.number(), self.file()), limit: self.number() as u32 },
            6 => MasterRequest::Policy { path },
            7 => MasterRequest::Repairs,
            8 => MasterRequest::Drains,
            11 => MasterRequest::Maintenance,
            12 => MasterRequest::Loss { store: self.store() },
            14 => MasterRequest::Condemn { handle: self.handle(), epoch: self.epoch(), store: self.store() },
            13 => MasterRequest::Usage { path },
            10 => MasterRequest::Explain { handle: self.handle() },
            9 => MasterRequest::Snapshots { after: self.number(), limit: self.number() as u32 },
            _ => MasterRequest::Mutate {
                request: self.request(),
                lowest: if self.flag() { 1 } else { self.number() },
                mutation: self.mutation(),
            },
        };
        let id = self.rng.random_range(1000..u64::MAX);
        self.frame(id, &msg, &[])
    }

    /// A few holders, so that some of the requests belong together.
    fn delegation(&mut self) -> DelegationRequest {
        let holder = ClientId(self.rng.random_range(1..4));
        match self.rng.random_range(0..8) {
            0 => DelegationRequest::Begin { holder, name: self.text() },
            1 => DelegationRequest::Delegate { holder, directory: self.file() },
            2 => DelegationRequest::Reserve {
                holder,
                numbers: self.number() as u32,
                files: self.rng.random_range(0..3),
                like: self.file(),
                near: self.text(),
            },
            3 => DelegationRequest::Return { holder, directories: vec![self.file()], recalled: self.flag() },
            4 => DelegationRequest::End { holder },
            _ => {
                let changes = (0..self.rng.random_range(0..4)).map(|_| self.delegated_change()).collect();
                DelegationRequest::Batch { holder, number: self.rng.random_range(0..4), changes }
            }
        }
    }

    fn place(&mut self) -> Place {
        Place { directory: self.file(), name: self.path() }
    }

    fn delegated_change(&mut self) -> Change {
        let inode = self.file();
        let place = self.place();
        let mode = self.number() as u32;
        let owner = self.owner();
        let kind = match self.rng.random_range(0..6) {
            0 => {
                let node = match self.rng.random_range(0..3) {
                    0 => NewNode::Directory,
                    1 => NewNode::File,
                    _ => NewNode::Symlink { target: self.path() },
                };
                ChangeKind::Make { inode, place, node, mode, owner }
            }
            1 => {
                let atime_ns = i64::MIN;
                let mtime_ns = self.number() as i64;
                let ctime_ns = i64::MAX;
                let length = self.number();
                ChangeKind::Name { file: inode, place, length, mode, owner, atime_ns, mtime_ns, ctime_ns }
            }
            2 => {
                let atime = self.time();
                let mtime = self.time();
                ChangeKind::SetAttr { inode, mode: Some(mode), uid: None, gid: None, atime, mtime }
            }
            3 => ChangeKind::Rename { from: place, to: self.place() },
            4 => ChangeKind::Unlink { place },
            _ => ChangeKind::Discard { file: inode },
        };
        Change { time_ns: self.number() as i64, kind }
    }

    fn lockable(&mut self) -> Lockable {
        Lockable { file: self.file(), flock: self.flag() }
    }

    fn lock_range(&mut self) -> LockRange {
        // Includes invalid ranges.
        LockRange { first: self.number(), last: self.number(), exclusive: self.flag() }
    }

    fn mutation(&mut self) -> Mutation {
        let path = self.path();
        let file = self.file();
        let mode = self.number() as u32;
        let near = self.text();
        let index = self.number() as u32;
        match self.rng.random_range(0..39) {
            37 | 38 => Mutation::Delegation(self.delegation()),
            0 => Mutation::Mkdir { path, parents: self.flag(), mode, owner: self.owner() },
            29 => Mutation::BeginLocks { holder: self.request().client, name: self.text() },
            30 => Mutation::Claim {
                holder: self.request().client,
                of: self.lockable(),
                range: self.lock_range(),
                patient: self.flag(),
            },
            31 => Mutation::Unclaim {
                holder: self.request().client,
                of: self.lockable(),
                keep: [self.lock_range(), self.lock_range()].into_iter().collect(),
                recalled: self.flag(),
            },
            32 => Mutation::EndLocks { holder: self.request().client },
            33 => {
                Mutation::BeginClone { of: self.handle(), snapshot: self.number(), file, at: self.number() }
            }
            34 => Mutation::EndClone { to: self.handle(), length: self.maybe() },
            1 => Mutation::Create {
                path,
                mode,
                owner: self.owner(),
                exclusive: self.flag(),
                parents: self.flag(),
                chunk: self.flag(),
                near,
            },
            2 => Mutation::CreateUnnamed { like: path, chunk: self.flag(), near },
            3 => Mutation::Publish {
                file,
                path,
                length: self.number(),
                mode,
                owner: self.owner(),
                mtime_ns: self.number() as i64,
                parents: self.flag(),
            },
            4 => Mutation::AddChunk { file, index, declare: self.maybe(), near },
            5 => Mutation::AddHole { file, index, length: self.number() },
            6 => Mutation::ReportLength { handle: self.handle(), length: self.number() },
            7 => Mutation::SetAttr {
                path,
                mode: self.maybe().map(|n| n as u32),
                atime: self.time(),
                mtime: self.time(),
                uid: self.maybe().map(|n| n as u32),
                gid: self.maybe().map(|n| n as u32),
            },
            8 if self.flag() => Mutation::Replace { from: path, to: self.path() },
            8 => Mutation::Rename { from: path, to: self.path(), replace: self.flag() },
            9 => Mutation::Unlink { path, recursive: self.flag(), only: self.only() },
            10 => Mutation::Undelete { path, to: self.path() },
            11 if self.flag() => Mutation::Extend { file, length: self.number() },
            11 => Mutation::Truncate { file, length: self.number() },
            35 => {
                Mutation::Empty { file, only: self.flag().then(|| self.handle()), chunk: self.flag(), near }
            }
            36 => {
                let change = match self.rng.random_range(0..3) {
                    0 => NameChange::Rename { from: path, to: self.path(), replace: self.flag() },
                    1 => NameChange::Unlink { path, only: self.only() },
                    _ => NameChange::Exchange { a: path, b: self.path() },
                };
                Mutation::ByUser { user: self.number() as u32, change }
            }
            12 => Mutation::Symlink {
                path,
                target: self.text().into_bytes(),
                parents: self.flag(),
                owner: self.owner(),
            },
            21 => Mutation::Link { from: path, to: self.path() },
            22 => Mutation::Exchange { a: path, b: self.path() },
            23 => Mutation::MakeSpecial {
                path,
                kind: self.kind(),
                device: self.number() as u32,
                mode,
                owner: self.owner(),
            },
            24 => Mutation::SetXattr {
                path,
                name: near.into_bytes(),
                value: self.flag().then(|| self.text().into_bytes()),
                there: self.maybe().map(|n| n % 2 == 1),
            },
            25 => Mutation::FillHole { file, offset: self.number(), near },
            27 => {
                let mut report = || WriteReport {
                    file,
                    open: self.flag().then(|| (self.handle(), self.number())),
                    mtime_ns: self.maybe().map(|n| n as i64),
                };
                Mutation::ReportWrites { files: vec![report(), report()] }
            }
            26 => Mutation::KeepOrphans { files: vec![file; self.rng.random_range(0..4)] },
            13 => Mutation::SetPolicy {
                path,
                policy: Policy {
                    replication: self.maybe().map(|n| n as u8),
                    chunk_bytes: self.maybe(),
                    memory: self.maybe().map(|n| n % 2 == 1),
                    label: self.flag().then_some(near),
                    trash: self.flag().then_some(self.flag()),
                },
            },
            14 => Mutation::EmptyTrash { before_ns: self.number() },
            18 => Mutation::Maintain { server: ServerId(self.victim()), ms: self.number() },
            20 => Mutation::SetQuota {
                path: [&path[..], b"/q"].concat(),
                quota: Quota { entries: self.maybe(), bytes: self.maybe() },
            },
            19 => Mutation::DeclareLost { store: StoreId(self.victim()) },
            16 => Mutation::Snapshot { path, name: self.text().into_bytes() },
            17 => Mutation::DeleteSnapshot { path, name: self.text().into_bytes() },
            15 => Mutation::Drain { server: ServerId(self.victim()), on: self.flag() },
            _ => Mutation::EndClient,
        }
    }

    pub fn store_request(&mut self) -> Vec<u8> {
        let store = self.store();
        let session = SessionId(self.number());
        let handle = self.handle();
        let epoch = self.epoch();
        let msg = match self.rng.random_range(0..14) {
            n @ (0 | 11) => {
                let beat = StoreHeartbeat {
                    store,
                    session,
                    capacity: self.number(),
                    used: self.number(),
                    confirmed: vec![ReplicaRemoval { handle, epoch, discard: self.flag() }],
                    table: self.number(),
                    snapshot: self.number(),
                };
                let heard = TruncationCursor { term: self.number(), number: self.number() };
                if n == 0 {
                    StoreRequest::Heartbeat(beat)
                } else {
                    StoreRequest::HeartbeatSince {
                        beat,
                        heard,
                        late: common::wire::Late(common::wire::chunk_master::HeartbeatExtras {
                            knows_strips: self.flag(),
                            fences_and_table: Default::default(),
                        }),
                    }
                }
            }
            1 => StoreRequest::Exited { uuid: self.number() as u128, incarnation: self.number() },
            2 => StoreRequest::Confirm { store, session, handle },
            3 => StoreRequest::Takeover { store, handle, epoch },
            4 => StoreRequest::Silent { store, handle, epoch, suspects: self.stores() },
            5 => StoreRequest::Corrupt { store, handle, epoch },
            6 => StoreRequest::Join { store, handle, epoch, replica: self.store(), attempt: self.number() },
            9 => StoreRequest::Slow { store, handle, epoch, suspect: self.store() },
            7 => StoreRequest::Fork { store, handle, epoch },
            8 => StoreRequest::Forked { store, handle, epoch, to: self.handle(), length: self.number() },
            12 => StoreRequest::Late { store, session, ms: self.number() },
            13 => {
                StoreRequest::ReportChunks { uuid: self.number() as u128, chunks: vec![], last: self.flag() }
            }
            _ => StoreRequest::Seal { store, handle, epoch, length: self.number(), serial: self.serial() },
        };
        let id = self.rng.random_range(1000..u64::MAX);
        self.frame(id, &msg, &[])
    }

    /// A frame that is random, or almost valid.
    pub fn garbage(&mut self) -> Vec<u8> {
        let rng = &mut self.rng;
        let mut body: Vec<u8> = (0..rng.random_range(0..60))
            .map(|_| if rng.random_bool(0.3) { rng.random() } else { rng.random_range(0..8) })
            .collect();
        let kind = Kind::ALL[rng.random_range(0..Kind::ALL.len())];
        // Servers ignore bytes after a request, so many bodies would be orders that destroy what the test
        // keeps.
        while is_request(kind, &body) {
            body.pop();
        }
        let large = kind.payload_bytes_max() > 0 && rng.random_bool(0.2);
        let payload = vec![7u8; if large { rng.random_range(0..5000) } else { 0 }];
        let header = Header {
            kind,
            cluster: if rng.random_bool(0.97) { self.cluster } else { ClusterId(rng.random()) },
            request: rng.random(),
            epoch: rng.random_range(0..4),
            snapshot: if rng.random() { 0 } else { rng.random() },
            body_len: body.len() as u32,
            payload_len: payload.len() as u32,
            body_crc: checksum::crc32c(&body),
        };
        let mut head = header.encode();
        if rng.random_bool(0.03) {
            // Lengths that are too large, with a valid checksum.
            head[12..16].copy_from_slice(&rng.random::<u32>().to_le_bytes());
            let crc = checksum::crc32c(&head[..60]);
            head[60..].copy_from_slice(&crc.to_le_bytes());
        }
        let mut frame = [&head[..], &body, &payload].concat();
        if rng.random_bool(0.05) {
            let at = rng.random_range(0..frame.len());
            frame[at] ^= 1 << rng.random_range(0..8);
        }
        frame
    }
}

fn is_request(kind: Kind, body: &[u8]) -> bool {
    match kind {
        Kind::MasterRequest => wire::decode::<MasterRequest>(body).is_ok(),
        Kind::StoreRequest => wire::decode::<StoreRequest>(body).is_ok(),
        Kind::ClientChunk => wire::decode::<ClientChunk>(body).is_ok(),
        Kind::LimitedRequest => wire::decode::<LimitedRequest>(body).is_ok(),
        Kind::Peer => wire::decode::<Peer>(body).is_ok(),
        _ => false,
    }
}
