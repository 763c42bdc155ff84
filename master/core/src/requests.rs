//! One description for each request to the masters. Access rights, limits to a directory, conflicts with
//! delegations, read-only snapshots, the caches of mounts and events all follow from it. This folder
//! also has the entries of the log, and no state.
//!
//! A new request needs its variant, its description, and its code:
//!
//! | Request | Description | Code |
//! |---|---|---|
//! | `Mutation` | `requests/mutations.rs` | `Mutations::try_mutate` |
//! | `MasterRequest` that reads the state | `requests/others.rs` | `Queries::run_query` |
//! | Another `MasterRequest` | `requests/others.rs` | `Rpc::serve_client` of the master |
//! | `AccessRequest` | `requests/others.rs` | `AccessRequests::on_access_request` of the master |
//! | `CapRequest` | `requests/others.rs` | `CapRequests::on_cap_request` of the master |
//!
//! A request that is an event also needs its text in `events/deeds.rs`.
//!
//! A new `MasterReply` must also enter the match of `configs` in `master/src/rpc/capabilities.rs`, which says
//! what chunks it names. The compiler asks for that.
//!
//! A description depends only on the request, and is made several times for each. It is also used when a log
//! entry is applied, so that of a released change must keep its effect.

mod callers;
pub mod command;
pub(crate) mod keys;
mod mutations;
mod others;

pub(crate) use callers::PathRewrites;
pub use callers::{ClientScope, DelegationConflict, Need, Requester};
pub use mutations::describe_mutation;
pub use others::describe;

use crate::tree::refuse;
use crate::views::caches::AffectedEntries;
use crate::{Answer, Conflicts, Limits, Lookup, require};
use common::limits::{NAME_BYTES_MAX, PATH_BYTES_MAX};
use common::wire::client_master::{MasterRequest, Mutation, SNAPSHOT_DIR};
use common::wire::path::Route;
use common::{ChunkHandle, Code, Feature, FileId, Refusal};
use std::borrow::Cow;

/// The static properties of a request. `Description::new` gives the most restrictive defaults, and the
/// builder methods add to them.
pub struct Description<'a> {
    pub needed_right: Need,
    pub answerer: Answerer,
    /// The first state machine version that supports the request. The leader refuses it in earlier versions.
    pub rules_min: u16,
    /// Whether a change makes the state larger, so that a master with a full disk refuses it.
    pub grows_state: bool,
    /// Set if the change is malformed, so that the leader refuses it without logging it.
    pub validation_error: Option<Refusal>,
    /// Whether the request is recorded in the event log.
    pub is_event: bool,
    /// The request's paths, in the order in which they are checked.
    pub(crate) paths: Vec<UsedPath<'a>>,
    /// The files that the request names by id.
    pub(crate) files: Vec<(FileId, FileUse)>,
    /// The chunk that the request names, and the snapshot for which it is read, or 0. Changing the chunk
    /// changes its file's attributes.
    pub(crate) chunk: Option<(ChunkHandle, u64)>,
    pub(crate) limited: Confinement,
    pub(crate) conflict_finder: Option<Box<ConflictFinder<'a>>>,
    pub(crate) invalidation_finder: Option<Box<InvalidationFinder<'a>>>,
    shows_target: bool,
}

/// The part of a master that answers a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answerer {
    /// The state machine, when it applies the log entry.
    Log,
    /// `Metadata::answer` at the leader, as soon as no delegation of another client conflicts.
    StateAfterRecall,
    /// `Metadata::answer` at the leader, at once. The answer may lack the last second of changes in delegated
    /// directories.
    State,
    /// The master's RPC layer, outside this crate.
    Process,
    /// The master's RPC layer, after an event or a timeout. Such a request is never reported as slow.
    LongPoll,
}

/// A path in a request. A change is refused if one of its paths leads into a snapshot.
pub(crate) struct UsedPath<'a> {
    pub path: Cow<'a, [u8]>,
    pub usage: PathUse,
    /// Whether missing directories are created. They are removed again if the change is refused.
    pub makes_parents: bool,
}

/// How a request uses a path. All but `ReadsPolicy` conflict with the delegation of a directory that the path
/// leads through, or in which the file at the path has a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PathUse {
    /// Only reads the policy that applies at the path.
    ReadsPolicy,
    /// Looks the path up. The attributes of a directory may be slightly stale.
    LooksUp,
    /// Lists the directory, or changes a setting of it that mounts do not cache.
    ReadsDirectory,
    /// Like `ReadsDirectory`, for the whole tree below the path.
    ReadsTree,
    SetsAttributes,
    /// Changes an ACL, after which no client may create inodes in the directory under a delegation.
    SetsAcl,
    /// Creates the last name, but never replaces it. So a limited client may name its own root.
    CreatesIfMissing,
    /// Creates the last name, or gives it to another file.
    Creates,
    /// Removes or replaces the last name, which may be an empty directory.
    Removes,
    /// Removes the last name, with everything below it.
    RemovesTree,
    /// Moves the inode to the request's other path, with everything below it.
    Moves,
}

/// How a request uses a file that it names by id. Such a use never conflicts with a delegation, since the
/// client has already looked the file up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileUse {
    /// Reads or locks the file, which may be in a snapshot.
    Reads,
    /// Changes the file, but nothing that a mount can have in its cache.
    ChangesUncached,
    /// Changes the file's data, length or times.
    Writes,
}

/// Whether a client that is limited to a directory may send a request.
#[derive(Clone, Copy)]
pub(crate) enum Confinement {
    Refused,
    /// Allowed if all the request's paths, files and chunks lie within the client's directory.
    Within,
    /// This function decides, and may rewrite the request to stay within the client's directory.
    Request(fn(Limits, &ClientScope, &mut MasterRequest) -> Answer<()>),
    /// Like `Request`, for a mutation.
    Mutation(fn(Limits, &ClientScope, &mut Mutation, &mut PathRewrites) -> Answer<()>),
}

type ConflictFinder<'a> = dyn Fn(Conflicts, Requester) -> Option<DelegationConflict> + Send + Sync + 'a;
type InvalidationFinder<'a> = dyn Fn(&mut AffectedEntries) + Send + Sync + 'a;

impl<'a> Description<'a> {
    /// A request that names nothing, and that limited clients may not send. It is an event if it is for
    /// administrators or joins the cluster.
    fn new(need: Need, answerer: Answerer) -> Description<'a> {
        Description {
            needed_right: need,
            answerer,
            rules_min: 0,
            grows_state: answerer == Answerer::Log,
            validation_error: None,
            is_event: matches!(need, Need::Admin | Need::ChangeMembers | Need::Join),
            paths: vec![],
            files: vec![],
            chunk: None,
            limited: Confinement::Refused,
            conflict_finder: None,
            invalidation_finder: None,
            shows_target: true,
        }
    }

    fn path(self, path: impl Into<Cow<'a, [u8]>>, how: PathUse) -> Self {
        let path = path.into();
        let mut this = self.max_len(&path, PATH_BYTES_MAX);
        this.paths.push(UsedPath { path, usage: how, makes_parents: false });
        this
    }

    /// Says whether the missing directories of the path that was added last are created.
    fn parents(mut self, are_made: bool) -> Self {
        self.paths.last_mut().expect("a path was added").makes_parents = are_made;
        self
    }

    fn file(mut self, file: FileId, how: FileUse) -> Self {
        self.files.push((file, how));
        self
    }

    fn chunk(self, handle: ChunkHandle, snapshot: u64) -> Self {
        Description { chunk: Some((handle, snapshot)), ..self }
    }

    fn limited(self, limited: Confinement) -> Self {
        Description { limited, ..self }
    }

    fn requires(self, feature: Feature) -> Self {
        Description { rules_min: self.rules_min.max(feature.version()), ..self }
    }

    /// Allows the change even if a master's disk is full, because it frees something or is needed to keep
    /// using existing files.
    fn also_on_full_disk(self) -> Self {
        self.also_on_full_disk_if(true)
    }

    fn also_on_full_disk_if(self, is_way_out: bool) -> Self {
        Description { grows_state: self.grows_state && !is_way_out, ..self }
    }

    fn event(self, is_event: bool) -> Self {
        Description { is_event, ..self }
    }

    /// Refuses a change with `BadArgument` if it is invalid. The first reason wins.
    fn invalid_if(mut self, is_invalid: bool, why: &str) -> Self {
        if is_invalid {
            self.validation_error.get_or_insert_with(|| Refusal::new(Code::BadArgument, why));
        }
        self
    }

    /// Refuses a change with a name or path that is too long for any file.
    fn max_len(mut self, text: &[u8], bytes_max: usize) -> Self {
        if text.len() > bytes_max {
            self.validation_error
                .get_or_insert_with(|| Refusal::new(Code::BadName, String::from_utf8_lossy(text)));
        }
        self
    }

    /// Refuses a change whose placement hint (the client's rack or host) is too long.
    fn check_near(self, near: &str) -> Self {
        self.invalid_if(near.len() > NAME_BYTES_MAX, "near: at most 255 bytes")
    }

    /// Sets a callback that finds delegation conflicts which depend on the state, typically with
    /// `Conflicts::conflict_at`. It runs after the paths are checked, and only if there are delegations.
    pub fn conflicts(
        self,
        find: impl Fn(Conflicts, Requester) -> Option<DelegationConflict> + Send + Sync + 'a,
    ) -> Self {
        Description { conflict_finder: Some(Box::new(find)), ..self }
    }

    /// Sets a callback that adds cache entries to invalidate, beyond those of the request's paths, files and
    /// chunk.
    fn invalidates(self, add: impl Fn(&mut AffectedEntries) + Send + Sync + 'a) -> Self {
        Description { invalidation_finder: Some(Box::new(add)), ..self }
    }

    /// Omits the file from the list of slow requests, because there are several, or the path resolves
    /// differently afterwards.
    fn without_target(self) -> Self {
        Description { shows_target: false, ..self }
    }

    /// The file and the chunk that the list of slow requests shows, after the request was answered.
    pub fn target(&self, lookup: Lookup) -> (Option<FileId>, Option<ChunkHandle>) {
        if !self.shows_target {
            return (None, None);
        }
        let named = || Some(lookup.stat(&self.paths.last()?.path).ok()?.file);
        (self.files.first().map(|(file, _)| *file).or_else(named), self.chunk.map(|(handle, _)| handle))
    }

    /// Refuses changes in snapshots, which are read-only.
    pub(crate) fn refuse_in_snapshot(&self) -> Answer<()> {
        let in_one = |path: &&[u8]| {
            Route::of(path).is_ok_and(|r| r.from.snapshot_and_file().0 > 0 || r.names.contains(&SNAPSHOT_DIR))
        };
        if let Some(path) = self.paths.iter().map(|used| &*used.path).find(in_one) {
            return refuse(Code::ReadOnly, path);
        }
        let may_use =
            |(file, how): &(FileId, FileUse)| *how == FileUse::Reads || file.snapshot_and_file().0 == 0;
        require(self.files.iter().all(may_use), Code::ReadOnly, "a file of a snapshot")
    }
}
