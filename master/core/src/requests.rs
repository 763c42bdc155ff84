//! One description for each request to the masters. Access rights, limits to a directory, conflicts with
//! delegations, read-only snapshots, the caches of mounts and events all follow from it. This folder
//! also has the entries of the log, and no state.
//!
//! A new request needs its variant, its description, and its code:
//!
//! | Request | Description | Code |
//! |---|---|---|
//! | `Mutation` | `requests/mutations.rs` | `Metadata::try_mutate` |
//! | `MasterRequest` that reads the state | `requests/others.rs` | `Metadata::read` |
//! | Another `MasterRequest` | `requests/others.rs` | `Rpc::client` of the master |
//! | `AccessRequest` | `requests/others.rs` | `Rpc::access` of the master |
//!
//! A request that is an event also needs its words in `events/deeds.rs`.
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

pub(crate) use callers::Replaced;
pub use callers::{Asker, DelegationConflict, Limits, Need};
pub use mutations::describe_mutation;
pub use others::describe;

use crate::sharing::cached_places::Places;
use crate::tree::refuse;
use crate::{Answer, Metadata, require};
use common::limits::{NAME_BYTES_MAX, PATH_BYTES_MAX};
use common::wire::client_master::{MasterRequest, Mutation, SNAPSHOT_DIR};
use common::wire::path::Route;
use common::{ChunkHandle, Code, Feature, FileId, Refusal};
use std::borrow::Cow;

/// All that is known of a request without carrying it out. `Description::new` is the most careful one, and
/// the other methods add to it.
pub struct Description<'a> {
    /// What the caller needs.
    pub need: Need,
    /// Who answers.
    pub answerer: Answerer,
    /// The first state machine version in which all masters know it. The leader refuses it before.
    pub rules: u16,
    /// Whether a change makes the state larger, so that a master with a full disk refuses it.
    pub grows: bool,
    /// Why a change is refused before it takes space in the log.
    pub flaw: Option<Refusal>,
    /// Whether it is an event when it is carried out.
    pub is_event: bool,
    /// The paths, in the order in which they are judged.
    pub(crate) paths: Vec<UsedPath<'a>>,
    /// The files that it names by their ids.
    pub(crate) files: Vec<(FileId, FileUse)>,
    /// The chunk, and the snapshot for which it is read, or 0. A change of it changes its file's attributes.
    pub(crate) chunk: Option<(ChunkHandle, u64)>,
    pub(crate) limited: Limited,
    pub(crate) more_conflicts: Option<Box<MoreConflicts<'a>>>,
    pub(crate) more_places: Option<Box<MorePlaces<'a>>>,
    has_subject: bool,
}

/// The part of a master that answers a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Answerer {
    /// The state machine, when it applies the log entry.
    Log,
    /// `Metadata::answer` at the leader, as soon as no delegation of another client conflicts.
    Names,
    /// `Metadata::answer` at the leader, at once. The answer may lack the last second of changes in delegated
    /// directories.
    State,
    /// Code of the master's process.
    Process,
    /// The same, but only when other clients have done something, or after a while. So it is never slow.
    LongPoll,
}

/// A path in a request. A change is refused if one of its paths leads into a snapshot.
pub(crate) struct UsedPath<'a> {
    pub path: Cow<'a, [u8]>,
    pub how: Use,
    /// Whether missing directories are created. They are removed again if the change is refused.
    pub makes_parents: bool,
}

/// How a request uses a path. All but `Imitates` conflict with the delegation of a directory that the path
/// leads through, or in which the file at the path has a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Use {
    /// It only takes the policy from there.
    Imitates,
    /// It looks the path up. The attributes of a directory may be those of a moment ago.
    Looks,
    /// It reads the names in the directory, or changes something of it that mounts do not cache.
    Enters,
    /// The same for everything below the path.
    Covers,
    /// It changes the attributes of the inode.
    Alters,
    /// The same, and afterwards nobody may create inodes in the directory without the masters.
    Guards,
    /// It creates the last name, but never replaces it. So a limited client may name its own root.
    Ensures,
    /// It creates the last name, or gives it to another file.
    Creates,
    /// It removes or replaces the last name, which may be that of an empty directory.
    Removes,
    /// It removes the last name, with everything below it.
    RemovesTree,
    /// It moves the inode to the request's other path, with everything below it.
    Moves,
}

/// How a request uses a file that it names by its id. That needs no delegation: the client has looked the
/// file up before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileUse {
    /// It reads or locks the file, which may be in a snapshot.
    Reads,
    /// It changes the file, but nothing that a mount can have in its cache.
    Prepares,
    /// It changes the file's data, length or times.
    Writes,
}

/// Whether a client that is limited to a directory may send a request.
#[derive(Clone, Copy)]
pub(crate) enum Limited {
    /// No.
    Refused,
    /// If all paths, files and chunks of the description lie within its directory.
    Within,
    /// This code decides instead, and may change the request so that it concerns only what lies within.
    Request(fn(&Metadata, &Limits, &mut MasterRequest) -> Answer<()>),
    /// The same for a change.
    Mutation(fn(&Metadata, &Limits, &mut Mutation, &mut Replaced) -> Answer<()>),
}

type MoreConflicts<'a> = dyn Fn(&Metadata, Asker) -> Option<DelegationConflict> + Send + Sync + 'a;
type MorePlaces<'a> = dyn Fn(&mut Places) + Send + Sync + 'a;

impl<'a> Description<'a> {
    /// A request that names nothing, and that limited clients may not send. It is an event if it is for
    /// administrators or joins the cluster.
    fn new(need: Need, answerer: Answerer) -> Description<'a> {
        Description {
            need,
            answerer,
            rules: 0,
            grows: answerer == Answerer::Log,
            flaw: None,
            is_event: matches!(need, Need::Admin | Need::Control | Need::Join),
            paths: vec![],
            files: vec![],
            chunk: None,
            limited: Limited::Refused,
            more_conflicts: None,
            more_places: None,
            has_subject: true,
        }
    }

    /// Adds a path, which may be borrowed or computed.
    fn path(self, path: impl Into<Cow<'a, [u8]>>, how: Use) -> Self {
        let path = path.into();
        let mut this = self.text(&path, PATH_BYTES_MAX);
        this.paths.push(UsedPath { path, how, makes_parents: false });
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

    fn limited(self, limited: Limited) -> Self {
        Description { limited, ..self }
    }

    fn since(self, feature: Feature) -> Self {
        Description { rules: self.rules.max(feature.version()), ..self }
    }

    /// The change deletes or returns something, or is needed to continue with existing files.
    fn also_on_full_disk(self) -> Self {
        Description { grows: false, ..self }
    }

    fn event(self, is_event: bool) -> Self {
        Description { is_event, ..self }
    }

    /// Refuses a change with `BadArgument`. The first flaw counts.
    fn invalid_if(mut self, is_invalid: bool, why: &str) -> Self {
        if is_invalid {
            self.flaw.get_or_insert_with(|| Refusal::new(Code::BadArgument, why));
        }
        self
    }

    /// Refuses a change with a name or path that is too long for any file.
    fn text(mut self, text: &[u8], bytes_max: usize) -> Self {
        if text.len() > bytes_max {
            self.flaw.get_or_insert_with(|| Refusal::new(Code::BadName, String::from_utf8_lossy(text)));
        }
        self
    }

    /// Refuses a change if the client's rack or host is too long.
    fn near(self, near: &str) -> Self {
        self.invalid_if(near.len() > NAME_BYTES_MAX, "near: at most 255 bytes")
    }

    /// Names code that finds a conflict where the paths do not tell it, because it depends on the state. It
    /// runs after the paths were judged, and only if there are delegations. `Metadata::conflict_at` helps.
    pub fn conflicts(
        self,
        find: impl Fn(&Metadata, Asker) -> Option<DelegationConflict> + Send + Sync + 'a,
    ) -> Self {
        Description { more_conflicts: Some(Box::new(find)), ..self }
    }

    /// Names code that adds what else mounts must drop from their caches, after the places of the paths,
    /// files and chunk.
    fn drops(self, add: impl Fn(&mut Places) + Send + Sync + 'a) -> Self {
        Description { more_places: Some(Box::new(add)), ..self }
    }

    /// The list of slow requests shows no file: there are several, or the path leads elsewhere afterwards.
    fn without_subject(self) -> Self {
        Description { has_subject: false, ..self }
    }

    /// The file and the chunk that the list of slow requests shows, after the request was answered.
    pub fn subject(&self, state: &Metadata) -> (Option<FileId>, Option<ChunkHandle>) {
        if !self.has_subject {
            return (None, None);
        }
        let named = || Some(state.stat(&self.paths.last()?.path).ok()?.file);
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
