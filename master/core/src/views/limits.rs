//! Confines a limited client to one directory, its *root*. Anything else looks to it as if it did not exist.
//!
//! Each request names places: paths, inodes and chunks. A path that begins at `/` is changed so that it
//! begins at the root's inode (`/x/a` becomes `@f7/a`). From there names only lead down, so one rule is
//! enough: the inode at which a path begins must lie within the root. A path that is only the root's inode
//! has no last name, so the client cannot rename or delete its root.
//!
//! The client still sees the addresses and sizes of all stores, the number of files and chunks, and the
//! policy, quota and free space that follow from directories above its root. If a file has a name outside,
//! too, it sees the policy that the file has there. What leaves the root, or a snapshot that is deleted, can
//! be read until its capabilities end (20 minutes at most). The client always reads over the network, and its
//! copies within the cluster share no data.
//!
//! A client that must keep history (`history.rs`) is limited in the same way, and its root can be `/`.

use super::refuse;
use crate::requests::{Confinement, FileUse, PathRewrites, PathUse};
use crate::tree::inode::NO_PARENT;
use crate::tree::require_at;
use crate::{Answer, ClientScope, Description, LogCommand, Metadata, describe, describe_mutation, require};
use common::wire::access::Rights;
use common::wire::client_master::{MasterReply, MasterRequest, Mutation, NameChange};
use common::wire::delegation::DelegationRequest;
use common::wire::path::{PathBytes, Route, entry_path, inode_path};
use common::{ChunkHandle, ClientNumber, Code, Feature, FileId, PeerIdentity, Principal, Refusal, RequestId};

/// The path field of a request, for rewriting. Paths of requests that are not listed here are still checked,
/// but stay as the client wrote them.
fn request_paths(request: &mut MasterRequest) -> Option<&mut PathBytes> {
    use MasterRequest::{List, ListPlus, Lookup, Policy, Space, Stat, Usage, Xattrs};
    match request {
        Stat { path } | Lookup { path } | List { path, .. } | ListPlus { path, .. } => Some(path),
        Xattrs { path } | Policy { path } | Usage { path } | Space { path } => Some(path),
        _ => None,
    }
}

/// The path fields of a mutation, in the order of its `Description`. Each mutation that records its path in
/// the trash must be listed: the inode at which that path begins decides which limited clients see the entry.
fn mutation_paths(mutation: &mut Mutation) -> Vec<&mut PathBytes> {
    match mutation {
        Mutation::Mkdir { path, .. }
        | Mutation::Create { path, .. }
        | Mutation::CreateUnnamed { like: path, .. }
        | Mutation::BeginPut { path, .. }
        | Mutation::Symlink { path, .. }
        | Mutation::MakeSpecial { path, .. }
        | Mutation::SetAttr { path, .. }
        | Mutation::SetXattr { path, .. }
        | Mutation::Undelete { to: path, .. }
        | Mutation::Unlink { path, .. }
        | Mutation::ByUser { change: NameChange::Unlink { path, .. }, .. } => vec![path],
        Mutation::Rename { from: a, to: b, .. }
        | Mutation::Replace { from: a, to: b }
        | Mutation::Link { from: a, to: b }
        | Mutation::Exchange { a, b }
        | Mutation::ByUser {
            change: NameChange::Rename { from: a, to: b, .. } | NameChange::Exchange { a, b },
            ..
        } => vec![a, b],
        _ => vec![],
    }
}

impl super::Access {
    /// Whether a client is limited to this directory.
    pub(crate) fn is_client_root(&self, directory: FileId) -> bool {
        self.client_roots.contains_key(&directory)
    }
}

fn refuse_no_right<T>(about: impl std::fmt::Display) -> Answer<T> {
    refuse(Code::NoRight, about)
}

fn path_text(path: &[u8]) -> String {
    Refusal::new(Code::NoRight, String::from_utf8_lossy(path)).about
}

impl Metadata {
    /// The limits of a caller that `permits` has let in; `None` if it has none. Callers without a
    /// certificate, masters and chunkservers have none: `permits` decides what they may request.
    pub fn limits_of(&self, caller: &PeerIdentity) -> Option<ClientScope> {
        let PeerIdentity::Member { who: Principal::Client(client), key } = caller else { return None };
        let known = self.access.clients.get(client).filter(|known| known.key == *key);
        // A client that was removed after `permits` accepted it sees nothing.
        let Some(known) = known else { return Some(ClientScope { client: *client, root: NO_PARENT }) };
        let is_limited = self.access.is_limited(*client, &known.rights);
        is_limited.then_some(ClientScope { client: *client, root: known.rights.root })
    }

    /// Refuses rights whose root is not a directory, or that combine a root with administration.
    pub(super) fn check_root_rights(&self, rights: &Rights) -> Answer<()> {
        if rights.root == FileId::ROOT {
            return Ok(());
        }
        // Stores authorize a limited client by capabilities, which the masters sign with these secrets.
        let has_secrets = !self.access.secrets.is_empty();
        require(has_secrets, Code::BadArgument, "clients cannot be limited to a directory")?;
        require(!rights.admin, Code::BadArgument, "an administrator cannot be limited to a directory")?;
        self.require_live_directory(rights.root)
    }

    /// Refuses anything but a directory of the live tree.
    pub(super) fn require_live_directory(&self, root: FileId) -> Answer<()> {
        let is_directory = self.tree.inodes().contains_key(&root) && self.tree.is_directory(root);
        require(is_directory && self.tree.is_live(root), Code::NotADirectory, root)
    }

    /// Rewrites a request so that it stays within the client's root, or refuses it. `answer` also filters the
    /// replies to `Trash`, `Snapshots`, `Quotas` and `ChangedByOthers`.
    ///
    /// # Errors
    /// The client may not send this request. Anything outside the root is refused as if it did not exist.
    pub fn limit_request(&self, by: &ClientScope, request: &mut MasterRequest) -> Answer<()> {
        self.confine_request(by, request, &mut PathRewrites::default())
    }

    pub(crate) fn confine_request(
        &self,
        by: &ClientScope,
        request: &mut MasterRequest,
        replaced: &mut PathRewrites,
    ) -> Answer<()> {
        if let MasterRequest::Mutate { mutation, .. } = request {
            return self.confine_mutation(by, mutation, replaced);
        }
        let description = describe(request);
        if let Confinement::Request(judge) = description.limited {
            drop(description);
            return judge(self, by, request);
        }
        let paths = self.confine_described(by, description, replaced)?;
        request_paths(request).into_iter().zip(paths).for_each(|(field, path)| *field = path);
        Ok(())
    }

    /// Confines a mutation to the client's root. Runs again when the entry is applied, because a rename may
    /// be logged first; so the log contains the mutation as the client wrote it.
    fn confine_mutation(
        &self,
        by: &ClientScope,
        mutation: &mut Mutation,
        replaced: &mut PathRewrites,
    ) -> Answer<()> {
        if let Mutation::Conditional(conditional) = mutation {
            return self.confine_mutation(by, &mut conditional.change, replaced);
        }
        self.guard_history(by, mutation)?;
        let description = describe_mutation(mutation);
        if let Confinement::Mutation(judge) = description.limited {
            drop(description);
            return judge(self, by, mutation, replaced);
        }
        let paths = self.confine_described(by, description, replaced)?;
        mutation_paths(mutation).into_iter().zip(paths).for_each(|(field, path)| *field = path);
        Ok(())
    }

    /// Checks that the paths, files and chunk of a request lie within the client's root. Returns the paths,
    /// rewritten to begin there.
    fn confine_described(
        &self,
        by: &ClientScope,
        request: Description,
        replaced: &mut PathRewrites,
    ) -> Answer<Vec<PathBytes>> {
        let Confinement::Within = request.limited else { return refuse_no_right(by.client) };
        let mut paths = vec![];
        for used in request.paths {
            let mut path = used.path.into_owned();
            self.limit_path(by, &mut path, used.usage, replaced)?;
            paths.push(path);
        }
        request.files.iter().try_for_each(|(file, _)| self.limit_inode(by, *file))?;
        request.chunk.map_or(Ok(()), |(handle, snapshot)| self.limit_chunk(by, handle, snapshot))?;
        Ok(paths)
    }

    /// Checks that a path lies within the client's root. An absolute path is rewritten to begin at the root's
    /// inode.
    pub(crate) fn limit_path(
        &self,
        by: &ClientScope,
        path: &mut PathBytes,
        how: PathUse,
        replaced: &mut PathRewrites,
    ) -> Answer<()> {
        let Route { from, names } = crate::tree::route(path)?;
        if from != FileId::ROOT {
            return require_at(self.is_within(by.root, from), Code::NoSuchFileId, path);
        }
        if by.root == FileId::ROOT {
            return Ok(());
        }
        let mut at = from;
        let mut below = names.iter();
        while at != by.root {
            let child = below.next().and_then(|name| self.tree.child(at, name));
            let Some(child) = child else { return refuse_no_right(path_text(path)) };
            at = child;
        }
        let below = below.as_slice();
        // The root's own name belongs to the directory above.
        if below.is_empty()
            && matches!(how, PathUse::Creates | PathUse::Removes | PathUse::RemovesTree | PathUse::Moves)
        {
            return refuse_no_right(path_text(path));
        }
        let now = match below {
            [] => inode_path(at),
            names => entry_path(at, &names.join(&b'/')),
        };
        replaced.0.push((path_text(&now), path_text(path)));
        *path = now;
        Ok(())
    }

    pub(crate) fn limit_inode(&self, by: &ClientScope, inode: FileId) -> Answer<()> {
        require(self.is_within(by.root, inode), Code::NoSuchFileId, inode)
    }

    fn limit_chunk(&self, by: &ClientScope, handle: ChunkHandle, snapshot: u64) -> Answer<()> {
        require(self.can_see_chunk(by, handle, snapshot), Code::NoSuchChunk, handle)
    }

    // --- requests with checks of their own ---

    pub(crate) fn limit_publish(
        &self,
        by: &ClientScope,
        change: &mut Mutation,
        replaced: &mut PathRewrites,
    ) -> Answer<()> {
        let Mutation::Publish { file, path, .. } = change else { return refuse_no_right(by.client) };
        self.limit_path(by, path, PathUse::Creates, replaced)?;
        self.limit_inode(by, *file)?;
        // `Publish` sets the length of the last chunk, on which a snapshot may depend. New files are in no
        // snapshot.
        require(!self.snapshot_needs_last_chunk(*file), Code::BadArgument, file)
    }

    pub(crate) fn limit_add_chunk(
        &self,
        by: &ClientScope,
        change: &mut Mutation,
        _: &mut PathRewrites,
    ) -> Answer<()> {
        let Mutation::AddChunk { file, declare, .. } = change else { return refuse_no_right(by.client) };
        self.limit_inode(by, *file)?;
        if self.snapshot_needs_last_chunk(*file) {
            // A snapshot may depend on the last chunk's length, so the primary must seal the chunk; the
            // client may not declare the length.
            *declare = None;
        }
        Ok(())
    }

    /// Removes the write reports for files outside the root, and keeps the rest. `answer_write_reports` lists
    /// the removed files in the reply.
    pub(crate) fn limit_write_reports(
        &self,
        by: &ClientScope,
        change: &mut Mutation,
        _: &mut PathRewrites,
    ) -> Answer<()> {
        let Mutation::ReportWrites { files } = change else { return refuse_no_right(by.client) };
        files.retain_mut(|report| {
            // The reported chunk could belong to another file, so it is checked separately.
            report.open = report.open.filter(|(handle, _)| self.can_see_chunk(by, *handle, 0));
            self.is_within(by.root, report.file)
        });
        Ok(())
    }

    pub(crate) fn limit_kept_orphans(
        &self,
        by: &ClientScope,
        change: &mut Mutation,
        _: &mut PathRewrites,
    ) -> Answer<()> {
        let Mutation::KeepOrphans { files } = change else { return refuse_no_right(by.client) };
        files.retain(|file| self.is_within(by.root, *file));
        Ok(())
    }

    /// Confines a delegation request to the client's root. A batch is checked later, change by change, since
    /// it can create the directories that it changes.
    pub(crate) fn limit_delegation(
        &self,
        by: &ClientScope,
        change: &mut Mutation,
        _: &mut PathRewrites,
    ) -> Answer<()> {
        use DelegationRequest::{Delegate, DelegateUnderQuota, Reserve};
        let Mutation::Delegation(request) = change else { return refuse_no_right(by.client) };
        match request {
            _ if !self.rules.has(Feature::WideDelegations) => refuse_no_right(by.client),
            Delegate { directory, .. }
            | DelegateUnderQuota { directory, .. }
            | Reserve { files: 1.., like: directory, .. } => self.limit_inode(by, *directory),
            _ => Ok(()),
        }
    }

    pub(crate) fn limit_orphans(&self, by: &ClientScope, request: &mut MasterRequest) -> Answer<()> {
        let MasterRequest::Orphans { files } = request else { return refuse_no_right(by.client) };
        files.retain(|file| self.is_within(by.root, *file));
        Ok(())
    }

    /// Checks a `PrimarySilent` report. The report names no snapshot, so the chunk may belong to any snapshot
    /// that the client can read. A chunk that a fork has replaced in the snapshot does not count: another
    /// tenant may own it by now.
    pub(crate) fn limit_silence_report(&self, by: &ClientScope, request: &mut MasterRequest) -> Answer<()> {
        let MasterRequest::PrimarySilent { handle, .. } = *request else { return refuse_no_right(by.client) };
        let serves = |snapshot: &u64| {
            self.chunk_as_of(*snapshot, handle) == handle && self.can_see_chunk(by, handle, *snapshot)
        };
        if self.snapshots.keys().any(serves) { Ok(()) } else { self.limit_chunk(by, handle, 0) }
    }

    /// A client can always return its lock delegations. Otherwise a file that was moved out of its root would
    /// stay locked.
    pub(crate) fn limit_unclaim(
        &self,
        by: &ClientScope,
        change: &mut Mutation,
        _: &mut PathRewrites,
    ) -> Answer<()> {
        let Mutation::Unclaim { holder, of, .. } = *change else { return refuse_no_right(by.client) };
        if self.locks.tables().claims.contains_key(&(of, holder)) {
            Ok(())
        } else {
            self.limit_inode(by, of.file)
        }
    }

    /// Whether a snapshot needs the last chunk of a file unchanged, and may take its length from the chunk.
    fn snapshot_needs_last_chunk(&self, file: FileId) -> bool {
        let last = self.tree.file(file).and_then(|body| body.parts().last());
        last.is_some_and(|part| self.snapshot_needs(part.handle))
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
        if inode == root || root == FileId::ROOT {
            return true;
        }
        let mut above = self.tree.parents(inode);
        if above.is_empty() {
            above.extend(self.orphan_roots.get(&inode));
        }
        above.into_iter().any(|directory| self.is_directory_within(root, directory))
    }

    fn is_directory_within(&self, root: FileId, directory: FileId) -> bool {
        // Without a removed tree on the way, one walk is enough.
        self.tree.encloses(root, directory) || self.enclosing_dirs(directory).any(|at| at == root)
    }

    /// A directory and its ancestors. Above the top of a deleted tree, the walk continues at the client root
    /// in which it was deleted (`orphan_roots`).
    pub(crate) fn enclosing_dirs(&self, directory: FileId) -> impl Iterator<Item = FileId> {
        let home =
            |at: &FileId| self.orphan_roots.get(&self.tree.ancestors(*at).last().unwrap_or(*at)).copied();
        // `orphan_roots` has no cycles, so its size bounds the number of steps.
        let starts = std::iter::successors(Some(directory), home).take(self.orphan_roots.len() + 1);
        starts.flat_map(|at| self.tree.upwards(at))
    }

    /// Whether a chunk belongs to a present file within the root, and if so, whether the client may write to
    /// it.
    pub fn may_write_chunk(&self, by: &ClientScope, handle: ChunkHandle) -> Option<bool> {
        let client = self.access.clients.get(&by.client)?;
        self.can_see_chunk(by, handle, 0).then_some(client.rights.write)
    }

    /// Whether a chunk belongs to a file within the root: now, or as a snapshot shows it.
    fn can_see_chunk(&self, by: &ClientScope, handle: ChunkHandle, snapshot: u64) -> bool {
        if snapshot == 0 {
            // `Chunk::file` alone is not enough. Forks, and chunks that only snapshots keep, name the same
            // file, but have its contents from when it was elsewhere.
            let file = self.part_of(handle).and_then(|_| self.chunks.get(&handle)).map(|chunk| chunk.file);
            return file.is_some_and(|file| self.is_within(by.root, file));
        }
        let Some(taken) = self.snapshots.get(&snapshot) else { return false };
        let seen = self.chunk_as_of(snapshot, handle);
        let Some(file) = self.chunks.get(&seen).map(|chunk| chunk.file) else { return false };
        let of = self.snapshots.origin_of(seen).map_or(seen, |(of, _)| of);
        self.is_within(by.root, file.in_snapshot(snapshot))
            && taken.holds_chunk(of, file)
            && self.chunk_as_of(snapshot, of) == seen
    }

    // --- changes ---------------------------------------------------------------------------

    /// Carries out a change of a limited client, exactly once.
    pub(crate) fn mutate_for_limited(
        &mut self,
        entry: &LogCommand,
        client: ClientNumber,
        request: RequestId,
        lowest: u64,
        mutation: &Mutation,
    ) -> MasterReply {
        if !self.rules.has(Feature::Certificates) {
            return MasterReply::refused(Code::UnknownVersion, "not all masters know it yet");
        }
        let known = self.access.clients.get(&client);
        let known = known.filter(|known| known.expires_ns.is_none_or(|until| self.clock_ns < until));
        let Some(rights) = known.map(|known| known.rights) else {
            return MasterReply::refused(Code::CredentialRemoved, client);
        };
        let need = describe_mutation(mutation).needed_right;
        if !self.access.is_limited(client, &rights) || !need.is_covered_by(&rights) {
            return MasterReply::refused(Code::NoRight, client);
        }
        self.mutate_once(entry, request, lowest, mutation, Some(&ClientScope { client, root: rights.root }))
    }

    pub(crate) fn mutate_within(
        &mut self,
        entry: &LogCommand,
        mutation: &Mutation,
        by: &ClientScope,
    ) -> MasterReply {
        let requested = mutation;
        let mut mutation = mutation.clone();
        let mut replaced = PathRewrites::default();
        let reply = match self.confine_mutation(by, &mut mutation, &mut replaced) {
            Ok(()) => self.keeping_history(self.access.history_keepers.contains(by.client), |state| {
                state.mutate(entry, &mutation, Some(by))
            }),
            Err(refusal) => return MasterReply::refused(refusal.code, refusal.about),
        };
        match (reply, &mutation) {
            (MasterReply::Refused { code, about, leader }, _) => {
                let Refusal { code, about } = replaced.restore(Refusal { code, about });
                let is_hidden = code == Code::QuotaExceeded && self.is_foreign_quota(by, &mutation);
                MasterReply::Refused { code, about: if is_hidden { String::new() } else { about }, leader }
            }
            (
                MasterReply::AttrAndChunk { attr, chunk },
                Mutation::CreateUnnamed { .. } | Mutation::BeginPut { .. },
            ) if by.root != FileId::ROOT => {
                self.orphan_roots.insert(attr.file, by.root);
                MasterReply::AttrAndChunk { attr, chunk }
            }
            (MasterReply::Done, Mutation::ReportWrites { .. }) => self.answer_write_reports(by, requested),
            (reply, _) => reply,
        }
    }

    /// Replies with the files whose write reports `limit_write_reports` has removed. Refusing the whole
    /// request would lose the other reports, since released clients do not resend them.
    fn answer_write_reports(&self, by: &ClientScope, requested: &Mutation) -> MasterReply {
        let Mutation::ReportWrites { files } = requested else { return MasterReply::Done };
        let left_out: Vec<FileId> =
            files.iter().map(|report| report.file).filter(|file| !self.is_within(by.root, *file)).collect();
        if self.rules.has(Feature::BindingAnnouncements) && !left_out.is_empty() {
            MasterReply::Orphans(left_out)
        } else {
            MasterReply::Done
        }
    }

    /// Whether the quota that refused a change may count files outside the client's root: it is above the
    /// root, or belongs to another directory with a hard link to the file.
    fn is_foreign_quota(&self, by: &ClientScope, mutation: &Mutation) -> bool {
        let written = describe_mutation(mutation).files.into_iter().find(|(_, how)| *how == FileUse::Writes);
        let owner = written.and_then(|(file, _)| self.tree.inodes().get(&file)).map(|inode| inode.parent);
        self.tree.ancestors(by.root).any(|dir| self.quotas.contains_key(&dir))
            || owner.is_some_and(|dir| !self.is_within(by.root, dir))
    }

    // --- the client roots of deleted inodes ---

    /// Records the nearest client root above `directory`, in which the inode has lost its last name. The
    /// directory itself may be purged while the file is still open.
    pub(crate) fn record_orphan_root(&mut self, inode: FileId, directory: FileId) {
        if self.access.client_roots.is_empty() {
            return;
        }
        let is_root = |dir: &FileId| self.access.client_roots.contains_key(dir);
        let nearest = self.tree.upwards(directory).find(is_root);
        let top = || self.tree.ancestors(directory).last().unwrap_or(directory);
        let home = nearest.or_else(|| self.orphan_roots.get(&top()).copied());
        if let Some(home) = home {
            self.orphan_roots.insert(inode, home);
        }
    }

    /// Forgets the client root of a permanently deleted inode, unless the inode is a root itself: files that
    /// were deleted in it may still be open, and clients of higher directories reach them through its entry.
    pub(crate) fn forget_orphan_root(&mut self, inode: FileId) {
        if !self.access.client_roots.contains_key(&inode) {
            self.orphan_roots.remove(&inode);
        }
    }

    /// Cleans up `orphan_roots` after a client with this root was removed.
    pub(crate) fn forget_client_root(&mut self, root: FileId) {
        if self.access.client_roots.is_empty() {
            self.orphan_roots = imbl::OrdMap::new();
        } else if !self.tree.inodes().contains_key(&root) {
            self.forget_orphan_root(root);
        }
    }

    pub(crate) fn check_orphan_roots(&self) {
        for (inode, home) in &self.orphan_roots {
            assert_ne!(inode, home, "{inode} is its own home");
            let is_gone =
                !self.tree.inodes().contains_key(inode) && self.access.client_roots.contains_key(inode);
            let is_nameless = self.tree.inodes().get(inode).is_some_and(|inode| inode.parent == NO_PARENT);
            assert!(is_gone || is_nameless, "{inode} has a home, and a name or no inode");
        }
    }
}
