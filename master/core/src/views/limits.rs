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

mod history;
pub(crate) mod objects;

use crate::requests::{Confinement, PathRewrites, PathUse};
use crate::state::access::refuse;
use crate::tree::{require_at, route};
use crate::{
    Access, Answer, ClientScope, Contents, Description, History, Keys, Namespace, Sharing, Step, Storage,
    Trees, describe, describe_mutation, require,
};
use common::wire::client_master::{MasterRequest, Mutation, NameChange};
use common::wire::delegation::DelegationRequest;
use common::wire::path::{PathBytes, Route, entry_path, inode_path};
use common::{ChunkHandle, Code, Feature, FileId, Refusal};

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

fn refuse_no_right<T>(about: impl std::fmt::Display) -> Answer<T> {
    refuse(Code::NoRight, about)
}

fn path_text(path: &[u8]) -> String {
    Refusal::new(Code::NoRight, String::from_utf8_lossy(path)).about
}

/// Confines the requests of limited clients.
#[derive(Clone, Copy)]
pub struct Limits<'s> {
    pub(crate) namespace: &'s Namespace,
    pub(crate) storage: &'s Storage,
    pub(crate) history: &'s History,
    pub(crate) sharing: &'s Sharing,
    pub(crate) access: &'s Access,
    pub(crate) step: Step,
}

impl<'s> Limits<'s> {
    /// Rewrites a request so that it stays within the client's root, or refuses it. `answer` also filters the
    /// replies to `Trash`, `Snapshots`, `Quotas` and `ChangedByOthers`.
    ///
    /// # Errors
    /// The client may not send this request. Anything outside the root is refused as if it did not exist.
    pub fn limit_request(self, by: &ClientScope, request: &mut MasterRequest) -> Answer<()> {
        self.confine_request(by, request, &mut PathRewrites::default())
    }

    pub(crate) fn confine_request(
        self,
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
    pub(crate) fn confine_mutation(
        self,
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
        self,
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
        request.files.iter().try_for_each(|(file, _)| self.trees().limit_inode(by, *file))?;
        request.chunk.map_or(Ok(()), |(handle, snapshot)| self.limit_chunk(by, handle, snapshot))?;
        Ok(paths)
    }

    /// Checks that a path lies within the client's root. An absolute path is rewritten to begin at the root's
    /// inode.
    fn limit_path(
        self,
        by: &ClientScope,
        path: &mut PathBytes,
        how: PathUse,
        replaced: &mut PathRewrites,
    ) -> Answer<()> {
        let Route { from, names } = route(path)?;
        if from != FileId::ROOT {
            return require_at(self.trees().is_within(by.root, from), Code::NoSuchFileId, path);
        }
        if by.root == FileId::ROOT {
            return Ok(());
        }

        let mut at = from;
        let mut below = names.iter();
        while at != by.root {
            let child = below.next().and_then(|name| self.namespace.tree().child(at, name));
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

    fn limit_chunk(self, by: &ClientScope, handle: ChunkHandle, snapshot: u64) -> Answer<()> {
        require(self.can_see_chunk(by, handle, snapshot), Code::NoSuchChunk, handle)
    }

    /// Whether a snapshot needs the last chunk of a file unchanged, and may take its length from the chunk.
    fn snapshot_needs_last_chunk(self, file: FileId) -> bool {
        let last = self.namespace.tree().file(file).and_then(|body| body.parts().last());
        last.is_some_and(|part| self.contents().snapshot_needs(part.handle))
    }

    /// Whether a chunk belongs to a present file within the root, and if so, whether the client may write to
    /// it.
    pub fn may_write_chunk(self, by: &ClientScope, handle: ChunkHandle) -> Option<bool> {
        let client = self.access.client(by.client)?;
        self.can_see_chunk(by, handle, 0).then_some(client.rights.write)
    }

    /// Whether a chunk belongs to a file within the root: now, or as a snapshot shows it.
    fn can_see_chunk(self, by: &ClientScope, handle: ChunkHandle, snapshot: u64) -> bool {
        if snapshot == 0 {
            // `Chunk::file` alone is not enough. Forks, and chunks that only snapshots keep, name the same
            // file, but have its contents from when it was elsewhere.
            let file = self
                .contents()
                .part_of(handle)
                .and_then(|_| self.storage.chunks().get(&handle))
                .map(|chunk| chunk.file);
            return file.is_some_and(|file| self.trees().is_within(by.root, file));
        }
        let Some(taken) = self.history.snapshots().get(&snapshot) else { return false };
        let seen = self.history.chunk_as_of(snapshot, handle);
        let Some(file) = self.storage.chunks().get(&seen).map(|chunk| chunk.file) else { return false };
        let of = self.history.snapshots().origin_of(seen).map_or(seen, |(of, _)| of);
        self.trees().is_within(by.root, file.in_snapshot(snapshot))
            && taken.holds_chunk(of, file)
            && self.history.chunk_as_of(snapshot, of) == seen
    }

    fn trees(self) -> Trees<'s> {
        Trees { namespace: self.namespace, history: self.history, step: self.step }
    }

    fn contents(self) -> Contents<'s> {
        let Self { namespace, storage, history, step, .. } = self;
        Contents { namespace, storage, history, step }
    }

    fn keys(self) -> Keys<'s> {
        let Self { namespace, history, access, step, .. } = self;
        Keys { namespace, history, access, step }
    }
}

pub(crate) fn limit_publish(
    limits: Limits,
    by: &ClientScope,
    change: &mut Mutation,
    replaced: &mut PathRewrites,
) -> Answer<()> {
    let Mutation::Publish { file, path, .. } = change else { return refuse_no_right(by.client) };
    limits.limit_path(by, path, PathUse::Creates, replaced)?;
    limits.trees().limit_inode(by, *file)?;
    // `Publish` sets the length of the last chunk, on which a snapshot may depend. New files are in no
    // snapshot.
    require(!limits.snapshot_needs_last_chunk(*file), Code::BadArgument, file)
}

pub(crate) fn limit_add_chunk(
    limits: Limits,
    by: &ClientScope,
    change: &mut Mutation,
    _: &mut PathRewrites,
) -> Answer<()> {
    let Mutation::AddChunk { file, declare, .. } = change else { return refuse_no_right(by.client) };
    limits.trees().limit_inode(by, *file)?;
    if limits.snapshot_needs_last_chunk(*file) {
        // A snapshot may depend on the last chunk's length, so the primary must seal the chunk; the
        // client may not declare the length.
        *declare = None;
    }
    Ok(())
}

/// Removes the write reports for files outside the root, and keeps the rest. `answer_write_reports` lists
/// the removed files in the reply.
pub(crate) fn limit_write_reports(
    limits: Limits,
    by: &ClientScope,
    change: &mut Mutation,
    _: &mut PathRewrites,
) -> Answer<()> {
    let Mutation::ReportWrites { files } = change else { return refuse_no_right(by.client) };
    files.retain_mut(|report| {
        // The reported chunk could belong to another file, so it is checked separately.
        report.open = report.open.filter(|(handle, _)| limits.can_see_chunk(by, *handle, 0));
        limits.trees().is_within(by.root, report.file)
    });
    Ok(())
}

pub(crate) fn limit_kept_orphans(
    limits: Limits,
    by: &ClientScope,
    change: &mut Mutation,
    _: &mut PathRewrites,
) -> Answer<()> {
    let Mutation::KeepOrphans { files } = change else { return refuse_no_right(by.client) };
    files.retain(|file| limits.trees().is_within(by.root, *file));
    Ok(())
}

/// Confines a delegation request to the client's root. A batch is checked later, change by change, since
/// it can create the directories that it changes.
pub(crate) fn limit_delegation(
    limits: Limits,
    by: &ClientScope,
    change: &mut Mutation,
    _: &mut PathRewrites,
) -> Answer<()> {
    use DelegationRequest::{Delegate, DelegateUnderQuota, Reserve};
    let Mutation::Delegation(request) = change else { return refuse_no_right(by.client) };
    match request {
        _ if !limits.step.has(Feature::WideDelegations) => refuse_no_right(by.client),
        Delegate { directory, .. }
        | DelegateUnderQuota { directory, .. }
        | Reserve { files: 1.., like: directory, .. } => limits.trees().limit_inode(by, *directory),
        _ => Ok(()),
    }
}

pub(crate) fn limit_orphans(limits: Limits, by: &ClientScope, request: &mut MasterRequest) -> Answer<()> {
    let MasterRequest::Orphans { files } = request else { return refuse_no_right(by.client) };
    files.retain(|file| limits.trees().is_within(by.root, *file));
    Ok(())
}

/// Checks a `PrimarySilent` report. The report names no snapshot, so the chunk may belong to any snapshot
/// that the client can read. A chunk that a fork has replaced in the snapshot does not count: another
/// tenant may own it by now.
pub(crate) fn limit_silence_report(
    limits: Limits,
    by: &ClientScope,
    request: &mut MasterRequest,
) -> Answer<()> {
    let MasterRequest::PrimarySilent { handle, .. } = *request else { return refuse_no_right(by.client) };
    let serves = |snapshot: &u64| {
        limits.history.chunk_as_of(*snapshot, handle) == handle && limits.can_see_chunk(by, handle, *snapshot)
    };
    if limits.history.snapshots().keys().any(serves) { Ok(()) } else { limits.limit_chunk(by, handle, 0) }
}

/// A client can always return its lock delegations. Otherwise a file that was moved out of its root would
/// stay locked.
pub(crate) fn limit_unclaim(
    limits: Limits,
    by: &ClientScope,
    change: &mut Mutation,
    _: &mut PathRewrites,
) -> Answer<()> {
    let Mutation::Unclaim { holder, of, .. } = *change else { return refuse_no_right(by.client) };
    if limits.sharing.locks().tables().claims.contains_key(&(of, holder)) {
        Ok(())
    } else {
        limits.trees().limit_inode(by, of.file)
    }
}
