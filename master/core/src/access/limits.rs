//! What a client that is limited to a directory may ask for and change: only what lies within that directory,
//! its *root*. Anything else looks to it as if it did not exist.
//!
//! Each request names places: paths, inodes and chunks. A path that begins at `/` is changed so that it begins
//! at the root's inode (`/x/a` becomes `@f7/a`). From there names only lead down, so one rule is enough: the
//! inode at which a path begins must lie within the root. A path that is only the root's inode has no last name,
//! so the client cannot rename or delete its root.
//!
//! The tables here name every request and every change, so that a new one must be judged before it compiles.
//!
//! The client still sees the addresses and sizes of all stores, the number of files and chunks, and the policy, quota and
//! free space that follow from directories above its root. If a file has a name outside, too, it sees the policy that the
//! file has there. What leaves the root, or a snapshot that is deleted, can be read until its capabilities end (20 minutes
//! at most). The client always reads over the network, and its copies within the cluster share no data.

use crate::inode::NOWHERE;
use crate::snapshots::Snapshot;
use crate::{Answer, LogCommand, Metadata, need_of_mutation};
use common::wire::access::{ACCESS_RULES, AccessRequest, Rights};
use common::wire::client_master::{MasterReply, MasterRequest, Mutation, NameChange};
use common::wire::path::{PathBytes, Route, entry_path, inode_path};
use common::{
    ChunkHandle, ClientId, ClientNumber, Code, FileId, Lockable, PeerIdentity, Principal, Refusal, RequestId,
};

/// A client, and the directory to which it is limited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The client.
    pub client: ClientNumber,
    /// The directory.
    pub root: FileId,
}

/// Paths that were replaced: how refusals name them, and how the client does.
#[derive(Default)]
pub(crate) struct Replaced(Vec<(String, String)>);

impl Replaced {
    /// A refusal names a path as the client wrote it.
    pub fn restore(&self, refusal: Refusal) -> Refusal {
        match self.0.iter().find(|(replaced, _)| *replaced == refusal.about) {
            Some((_, written)) => Refusal { about: written.clone(), ..refusal },
            None => refusal,
        }
    }
}

/// What a change does to the last name of a path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Last {
    /// Nothing: the change is about the inode, or only adds what is missing.
    Stays,
    /// It creates, removes or replaces the name, which belongs to the directory above.
    Changes,
}

fn no_right<T>(about: impl std::fmt::Display) -> Answer<T> {
    Err(Refusal::new(Code::NoRight, about))
}

fn text(path: &[u8]) -> String {
    Refusal::new(Code::NoRight, String::from_utf8_lossy(path)).about
}

impl Snapshot {
    /// Whether an inode is the snapshot's directory, or lies below it.
    fn contains(&self, inode: FileId) -> bool {
        let is_below =
            |dir: FileId| dir == self.head.root || self.tree.above(dir).any(|d| d == self.head.root);
        inode == self.head.root || self.tree.parents(inode).into_iter().any(is_below)
    }
}

impl Metadata {
    /// The limits of a caller that `permits` has let in; `None` if it may see the whole tree. Callers without a
    /// certificate, masters and chunkservers have none: `permits` decides what they may request.
    pub fn limits(&self, caller: &PeerIdentity) -> Option<Limits> {
        let PeerIdentity::Member { who: Principal::Client(client), key } = caller else { return None };
        let known = self.access.clients.get(client).filter(|known| known.key == *key);
        // A client that was removed since then sees nothing.
        let root = known.map_or(NOWHERE, |known| known.rights.root);
        (root != FileId::ROOT).then_some(Limits { client: *client, root })
    }

    /// Refuses a client that is limited to something else than a directory, or not only limited to it.
    pub(super) fn may_limit(&self, rights: &Rights) -> Answer<()> {
        if rights.root == FileId::ROOT {
            return Ok(());
        }
        // Stores check the requests of such a client by capabilities, which the masters make from these.
        if self.access.secrets.is_empty() {
            let why = "clients cannot be limited to a directory";
            return Err(Refusal::new(Code::BadArgument, why));
        }
        if rights.admin {
            let why = "an administrator cannot be limited to a directory";
            return Err(Refusal::new(Code::BadArgument, why));
        }
        self.may_be_root(rights.root)
    }

    /// Refuses anything but a directory of the live tree.
    pub(super) fn may_be_root(&self, root: FileId) -> Answer<()> {
        match self.tree.inodes.contains_key(&root) && self.tree.is_directory(root) && self.tree.is_live(root)
        {
            true => Ok(()),
            false => Err(Refusal::new(Code::NotADirectory, root)),
        }
    }

    /// Changes a request so that it can only concern what lies within the root, or refuses it. The answers to
    /// `Trash`, `Snapshots` and `ChangedByOthers` need a filter, too: `answer` has it.
    ///
    /// # Errors
    /// The client may not send this. What lies outside is refused as if it did not exist.
    pub fn limit_request(&self, by: &Limits, request: &mut MasterRequest) -> Answer<()> {
        self.judge_request(by, request, &mut Replaced::default())
    }

    /// The same for a change. The log contains the change as the client wrote it, because a rename may come
    /// before it: this is called again when the entry is applied.
    ///
    /// # Errors
    /// As for `limit_request`.
    pub fn limit_mutation(&self, by: &Limits, mutation: &mut Mutation) -> Answer<()> {
        self.judge_mutation(by, mutation, &mut Replaced::default())
    }

    pub(crate) fn judge_request(
        &self,
        by: &Limits,
        request: &mut MasterRequest,
        replaced: &mut Replaced,
    ) -> Answer<()> {
        match request {
            MasterRequest::Mutate { request: _, lowest: _, mutation } => {
                self.judge_mutation(by, mutation, replaced)
            }
            MasterRequest::Stat { path }
            | MasterRequest::Lookup { path }
            | MasterRequest::List { path, after: _, limit: _ }
            | MasterRequest::ListPlus { path, after: _, limit: _ }
            | MasterRequest::Xattrs { path }
            | MasterRequest::Policy { path }
            | MasterRequest::Usage { path }
            | MasterRequest::Space { path } => self.limit_path(by, path, Last::Stays, replaced),
            MasterRequest::Layout { file, from: _, limit: _ } => self.limit_inode(by, *file),
            MasterRequest::Config { handle, snapshot } => self.limit_chunk(by, *handle, *snapshot),
            MasterRequest::PrimarySilent { handle, epoch: _ } => self.limit_silent(by, *handle),
            MasterRequest::Orphans { files } => {
                files.retain(|file| self.is_within(by.root, *file));
                Ok(())
            }
            MasterRequest::LockConflict { holder: _, of, range: _, patient: _ } => self.limit_inode(by, of.file),
            // Only the client knows the random id of a holder or of another client.
            MasterRequest::Recalls { holder: _ }
            | MasterRequest::ChangedByOthers { client: _, since_ns: _ }
            // `answer` leaves out what lies outside.
            | MasterRequest::Trash { after: _, limit: _ }
            | MasterRequest::Snapshots { after: _, limit: _ }
            // The answer names only what it may see.
            | MasterRequest::Cache(_)
            // Every client needs these.
            | MasterRequest::Stores
            | MasterRequest::SpaceExpected
            | MasterRequest::Status
            | MasterRequest::Health
            // The leader leaves out the names of items.
            | MasterRequest::HealthReport
            | MasterRequest::Identify => Ok(()),
            MasterRequest::Access(request) => match request {
                AccessRequest::Certify => Ok(()),
                AccessRequest::Admit { .. }
                | AccessRequest::Join { .. }
                | AccessRequest::MakeToken { .. }
                | AccessRequest::HandOver { .. }
                | AccessRequest::Members { .. }
                | AccessRequest::Remove { .. }
                | AccessRequest::Rotate
                | AccessRequest::FinishRotation
                | AccessRequest::FinishRotationAnyway
                | AccessRequest::ReplaceKey { .. }
                | AccessRequest::Close { .. }
                | AccessRequest::Enroll { .. }
                | AccessRequest::SetSecurity { .. }
                | AccessRequest::PlainCallers => no_right(by.client),
            },
            // A limited client gets no delegations of directories.
            MasterRequest::DelegationRecalls { .. }
            | MasterRequest::As { .. }
            | MasterRequest::Cached(_)
            | MasterRequest::AddMaster { .. }
            | MasterRequest::RemoveMaster { .. }
            | MasterRequest::TransferLeader { .. }
            | MasterRequest::ChangeMasters { .. }
            | MasterRequest::Repairs
            | MasterRequest::Drains
            | MasterRequest::Maintenance
            | MasterRequest::Explain { .. }
            | MasterRequest::Condemn { .. }
            | MasterRequest::Loss { .. }
            | MasterRequest::Remaining { .. }
            | MasterRequest::Locks { .. }
            | MasterRequest::Figures { .. }
            | MasterRequest::SlowRequests
            | MasterRequest::HasSpace
            | MasterRequest::Backup { .. }
            | MasterRequest::StoreDetails { .. } => no_right(by.client),
        }
    }

    fn judge_mutation(&self, by: &Limits, mutation: &mut Mutation, replaced: &mut Replaced) -> Answer<()> {
        let mut path = |path: &mut PathBytes, last| self.limit_path(by, path, last, replaced);
        match mutation {
            Mutation::Mkdir { path: at, parents: _, mode: _, owner: _ }
            | Mutation::SetAttr { path: at, mode: _, atime: _, mtime: _, uid: _, gid: _ }
            | Mutation::SetXattr { path: at, name: _, value: _, there: _ }
            | Mutation::CreateUnnamed { like: at, chunk: _, near: _ } => path(at, Last::Stays),
            Mutation::Create { path: at, mode: _, owner: _, exclusive: _, parents: _, chunk: _, near: _ }
            | Mutation::Symlink { path: at, target: _, parents: _, owner: _ }
            | Mutation::MakeSpecial { path: at, kind: _, device: _, mode: _, owner: _ }
            | Mutation::Unlink { path: at, recursive: _, only: _ } => path(at, Last::Changes),
            Mutation::Rename { from, to, replace: _ } | Mutation::Replace { from, to } => {
                path(from, Last::Changes)?;
                path(to, Last::Changes)
            }
            Mutation::Link { from, to } => {
                path(from, Last::Stays)?;
                path(to, Last::Changes)
            }
            Mutation::Exchange { a, b } => {
                path(a, Last::Changes)?;
                path(b, Last::Changes)
            }
            Mutation::ByUser { user: _, change } => match change {
                NameChange::Rename { from: a, to: b, replace: _ } | NameChange::Exchange { a, b } => {
                    path(a, Last::Changes)?;
                    path(b, Last::Changes)
                }
                NameChange::Unlink { path: at, only: _ } => path(at, Last::Changes),
            },
            // The former path stays as it is. `newest_trashed` finds only what lies within.
            Mutation::Undelete { path: _, to } => path(to, Last::Changes),
            Mutation::Publish { file, path: at, length: _, mode: _, owner: _, mtime_ns: _, parents: _ } => {
                path(at, Last::Changes)?;
                self.limit_inode(by, *file)?;
                // It sets the length of the last chunk, which a snapshot may take from there. New files are in no
                // snapshot.
                match self.has_needed_end(*file) {
                    true => Err(Refusal::new(Code::BadArgument, file)),
                    false => Ok(()),
                }
            }
            Mutation::AddChunk { file, index: _, declare, near: _ } => {
                self.limit_inode(by, *file)?;
                if self.has_needed_end(*file) {
                    // The same: the client has the primary seal the chunk.
                    *declare = None;
                }
                Ok(())
            }
            // The chunks that `Empty` and `Punch` name only count if they belong to the file.
            Mutation::AddHole { file, index: _, length: _ }
            | Mutation::FillHole { file, offset: _, near: _ }
            | Mutation::Truncate { file, length: _ }
            | Mutation::Extend { file, length: _ }
            | Mutation::Overwriting { file, mtime_ns: _ }
            | Mutation::Empty { file, only: _, chunk: _, near: _ }
            | Mutation::Punch { file, chunks: _ } => self.limit_inode(by, *file),
            Mutation::ReportLength { handle, length: _ } => self.limit_chunk(by, *handle, 0),
            Mutation::ReportWrites { files } => {
                files.retain_mut(|report| {
                    // The chunk counts, whatever file it belongs to.
                    report.open = report.open.filter(|(handle, _)| self.has_chunk(by, *handle, 0));
                    self.is_within(by.root, report.file)
                });
                Ok(())
            }
            Mutation::KeepOrphans { files } => {
                files.retain(|file| self.is_within(by.root, *file));
                Ok(())
            }
            Mutation::Claim { holder: _, of, range: _, patient: _ } => self.limit_inode(by, of.file),
            Mutation::Unclaim { holder, of, keep: _, recalled: _ } => self.limit_unclaim(by, *holder, *of),
            // Only the client knows the random id of a holder.
            Mutation::BeginLocks { holder: _, name: _ }
            | Mutation::EndLocks { holder: _ }
            | Mutation::EndClient => Ok(()),
            // Such a client sends each change at once.
            Mutation::Delegation(_)
            // The client copies the data instead.
            | Mutation::BeginClone { .. }
            | Mutation::EndClone { .. }
            // Snapshots and the trash also protect data from this client.
            | Mutation::Snapshot { .. }
            | Mutation::DeleteSnapshot { .. }
            | Mutation::EmptyTrash { .. }
            | Mutation::SetPolicy { .. }
            | Mutation::SetQuota { .. }
            | Mutation::Drain { .. }
            | Mutation::Maintain { .. }
            | Mutation::DeclareLost { .. }
            | Mutation::Forget { .. } => no_right(by.client),
        }
    }

    /// Judges a path. One that begins at `/` and leads through the client's root begins there afterwards.
    fn limit_path(
        &self,
        by: &Limits,
        path: &mut PathBytes,
        last: Last,
        replaced: &mut Replaced,
    ) -> Answer<()> {
        let Route { from, names } = crate::tree::route(path)?;
        if from != FileId::ROOT {
            return match self.is_within(by.root, from) {
                true => Ok(()),
                false => Err(Refusal::new(Code::NoSuchFileId, text(path))),
            };
        }
        let mut at = from;
        let mut below = names.iter();
        while at != by.root {
            let child = below.next().and_then(|name| self.tree.child(at, name));
            match child {
                Some(child) => at = child,
                None => return no_right(text(path)),
            }
        }
        let below = below.as_slice();
        if below.is_empty() && last == Last::Changes {
            return no_right(text(path));
        }
        let now = match below {
            [] => inode_path(at),
            names => entry_path(at, &names.join(&b'/')),
        };
        replaced.0.push((text(&now), text(path)));
        *path = now;
        Ok(())
    }

    fn limit_inode(&self, by: &Limits, inode: FileId) -> Answer<()> {
        match self.is_within(by.root, inode) {
            true => Ok(()),
            false => Err(Refusal::new(Code::NoSuchFileId, inode)),
        }
    }

    fn limit_chunk(&self, by: &Limits, handle: ChunkHandle, snapshot: u64) -> Answer<()> {
        match self.has_chunk(by, handle, snapshot) {
            true => Ok(()),
            false => Err(Refusal::new(Code::NoSuchChunk, handle)),
        }
    }

    /// The request names no snapshot, although the client may read the chunk for one. Then the chunk itself must
    /// serve that snapshot. If a fork does, the chunk may belong to anybody by now.
    fn limit_silent(&self, by: &Limits, handle: ChunkHandle) -> Answer<()> {
        let serves =
            |snapshot: &u64| self.as_of(*snapshot, handle) == handle && self.has_chunk(by, handle, *snapshot);
        match self.snapshots.keys().any(serves) {
            true => Ok(()),
            false => self.limit_chunk(by, handle, 0),
        }
    }

    /// A client can always return what it has claimed. Otherwise, the locks of a file that was moved out would
    /// stay.
    fn limit_unclaim(&self, by: &Limits, holder: ClientId, of: Lockable) -> Answer<()> {
        match self.claims.contains_key(&(of, holder)) {
            true => Ok(()),
            false => self.limit_inode(by, of.file),
        }
    }

    /// Whether a snapshot needs the last chunk of a file unchanged, and may take its length from the chunk.
    fn has_needed_end(&self, file: FileId) -> bool {
        let last = self.tree.file(file).and_then(|body| body.parts().last());
        last.is_some_and(|part| self.is_needed(part.handle))
    }

    /// Whether an inode of the live tree or of a snapshot lies within a directory. In a snapshot, it must lie
    /// below the snapshot's own directory: only there the snapshot protects the contents of files.
    pub(crate) fn is_within(&self, root: FileId, inode: FileId) -> bool {
        match inode.snapshot_and_file() {
            (0, inode) => self.is_live_within(root, inode),
            // The list of a directory's snapshots.
            (FileId::SNAPSHOT_MAX, directory) => self.is_live_within(root, directory),
            (number, inode) => self.snapshots.get(&number).is_some_and(|snapshot| {
                self.is_live_within(root, snapshot.head.root) && snapshot.contains(inode)
            }),
        }
    }

    fn is_live_within(&self, root: FileId, inode: FileId) -> bool {
        if inode == root {
            return true;
        }
        let mut above = self.tree.parents(inode);
        if above.is_empty() {
            above.extend(self.homes.get(&inode));
        }
        above.into_iter().any(|directory| self.is_directory_within(root, directory))
    }

    fn is_directory_within(&self, root: FileId, directory: FileId) -> bool {
        let mut at = directory;
        // No home leads back to the same inode, so there are at most as many steps as homes.
        for _ in 0..=self.homes.len() {
            if at == root || self.tree.above(at).any(|dir| dir == root) {
                return true;
            }
            let top = self.tree.above(at).last().unwrap_or(at);
            match self.homes.get(&top) {
                Some(home) => at = *home,
                None => return false,
            }
        }
        false
    }

    /// Whether a chunk belongs to a present file within the root, and if so, whether the client may write to it.
    pub fn may_write_chunk(&self, by: &Limits, handle: ChunkHandle) -> Option<bool> {
        let client = self.access.clients.get(&by.client)?;
        self.has_chunk(by, handle, 0).then_some(client.rights.write)
    }

    /// Whether a chunk belongs to a file within the root: now, or as a snapshot shows it.
    fn has_chunk(&self, by: &Limits, handle: ChunkHandle, snapshot: u64) -> bool {
        if snapshot == 0 {
            // `Chunk::file` alone is not enough. Forks, and chunks that only snapshots keep, name the same file,
            // but have its contents from when it was elsewhere.
            let file = self.part_of(handle).and_then(|_| self.chunks.get(&handle)).map(|chunk| chunk.file);
            return file.is_some_and(|file| self.is_within(by.root, file));
        }
        let Some(taken) = self.snapshots.get(&snapshot) else { return false };
        let seen = self.as_of(snapshot, handle);
        let Some(file) = self.chunks.get(&seen).map(|chunk| chunk.file) else { return false };
        let of = self.fork_of.get(&seen).map_or(seen, |(of, _)| *of);
        self.is_within(by.root, file.in_snapshot(snapshot))
            && taken.holds(of, file)
            && self.as_of(snapshot, of) == seen
    }

    // --- changes ---------------------------------------------------------------------------

    /// Carries out a change of a limited client, exactly once.
    pub(crate) fn mutate_for(
        &mut self,
        entry: &LogCommand,
        client: ClientNumber,
        request: RequestId,
        lowest: u64,
        mutation: &Mutation,
    ) -> MasterReply {
        if self.rules < ACCESS_RULES {
            return MasterReply::refused(Code::UnknownVersion, "not all masters know it yet");
        }
        let known = self.access.clients.get(&client);
        let known = known.filter(|known| known.until_ns.is_none_or(|until| self.clock_ns < until));
        let Some(rights) = known.map(|known| known.rights) else {
            return MasterReply::refused(Code::CredentialRemoved, client);
        };
        let need = need_of_mutation(mutation);
        if rights.root == FileId::ROOT || !need.is_covered_by(&rights) {
            return MasterReply::refused(Code::NoRight, client);
        }
        self.mutate_once(entry, request, lowest, mutation, Some(&Limits { client, root: rights.root }))
    }

    pub(crate) fn mutate_within(
        &mut self,
        entry: &LogCommand,
        mutation: &Mutation,
        by: &Limits,
    ) -> MasterReply {
        let (mut mutation, mut replaced) = (mutation.clone(), Replaced::default());
        let reply = match self.judge_mutation(by, &mut mutation, &mut replaced) {
            Ok(()) => self.mutate(entry, &mutation, Some(by)),
            Err(refusal) => return MasterReply::refused(refusal.code, refusal.about),
        };
        match (reply, &mutation) {
            (MasterReply::Refused { code, about, leader }, _) => {
                let Refusal { code, about } = replaced.restore(Refusal { code, about });
                let is_hidden = code == Code::QuotaExceeded && self.is_foreign_quota(by, &mutation);
                MasterReply::Refused { code, about: if is_hidden { String::new() } else { about }, leader }
            }
            (MasterReply::AttrAndChunk { attr, chunk }, Mutation::CreateUnnamed { .. }) => {
                self.homes.insert(attr.file, by.root);
                MasterReply::AttrAndChunk { attr, chunk }
            }
            (reply, _) => reply,
        }
    }

    /// Whether a quota that refuses a change may also count what lies outside the root: one above the root, or
    /// one of another directory in which the file has a name, too.
    fn is_foreign_quota(&self, by: &Limits, mutation: &Mutation) -> bool {
        let owner = match mutation {
            Mutation::AddChunk { file, .. }
            | Mutation::AddHole { file, .. }
            | Mutation::FillHole { file, .. }
            | Mutation::Truncate { file, .. }
            | Mutation::Extend { file, .. }
            | Mutation::Empty { file, .. } => self.tree.inodes.get(file).map(|inode| inode.parent),
            _ => None,
        };
        self.tree.above(by.root).any(|dir| self.quotas.contains_key(&dir))
            || owner.is_some_and(|dir| !self.is_within(by.root, dir))
    }

    // --- homes -------------------------------------------------------------------------------

    /// An inode has lost its last name, which was in this directory: remembers the nearest root of a client
    /// above it. The directory itself may be deleted for good while a program still has the file open.
    pub(crate) fn remember_home(&mut self, inode: FileId, directory: FileId) {
        if self.access.roots.is_empty() {
            return;
        }
        let is_root = |dir: &FileId| self.access.roots.contains_key(dir);
        let nearest = std::iter::once(directory).chain(self.tree.above(directory)).find(is_root);
        let top = || self.tree.above(directory).last().unwrap_or(directory);
        let home = nearest.or_else(|| self.homes.get(&top()).copied());
        if let Some(home) = home {
            self.homes.insert(inode, home);
        }
    }

    /// An inode is deleted for good. If it is a root, files that lost their names in it may still be open, and
    /// clients of directories above it reach them through it.
    pub(crate) fn forget_home(&mut self, inode: FileId) {
        if !self.access.roots.contains_key(&inode) {
            self.homes.remove(&inode);
        }
    }

    /// A client was removed, which had this root.
    pub(crate) fn forget_root(&mut self, root: FileId) {
        if self.access.roots.is_empty() {
            self.homes = imbl::OrdMap::new();
        } else if !self.tree.inodes.contains_key(&root) {
            self.forget_home(root);
        }
    }

    pub(crate) fn check_homes(&self) {
        for (inode, home) in &self.homes {
            assert_ne!(inode, home, "{inode} is its own home");
            let is_gone = !self.tree.inodes.contains_key(inode) && self.access.roots.contains_key(inode);
            let is_nameless = self.tree.inodes.get(inode).is_some_and(|inode| inode.parent == NOWHERE);
            assert!(is_gone || is_nameless, "{inode} has a home, and a name or no inode");
        }
    }
}
