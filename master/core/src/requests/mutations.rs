//! The descriptions of all changes. The match has no wildcard, so a new mutation must be described before it
//! compiles.

use super::{Answerer, Description, FileUse, Limited, PathUse};
use crate::requests::keys::{keys_of_deletions, keys_of_put};
use crate::{Metadata, Need};
use common::fence::is_of_holder;
use common::limits::{CLAIM_RANGES_MAX, NAME_BYTES_MAX, PATH_BYTES_MAX, XATTR_VALUE_BYTES_MAX};
use common::wire::client_master::{
    ACL_XATTRS, Condition, Conditional, Mutation, NameChange, ORPHANS_MAX, PUNCH_CHUNKS_MAX, REPORT_FILES_MAX,
};
use common::wire::delegation::{ChangeKind, DelegationRequest};
use common::wire::objects::{DELETIONS_MAX, KEY_BYTES_MAX, LEFT_OUT_MAX, Source};
use common::{Feature, FileId};

/// A change that limited clients may not send.
fn not_for_limited<'a>(need: Need) -> Description<'a> {
    Description::new(need, Answerer::Log)
}

/// A change by any client that may write.
fn writer<'a>() -> Description<'a> {
    not_for_limited(Need::Write).limited(Limited::Within)
}

/// A change by any client: of locks, or for files that it has open.
fn reader<'a>() -> Description<'a> {
    not_for_limited(Need::Read).limited(Limited::Within)
}

fn writes<'a>(file: &FileId) -> Description<'a> {
    writer().file(*file, FileUse::Writes)
}

fn rename<'a>(from: &'a [u8], to: &'a [u8]) -> Description<'a> {
    writer().path(from, PathUse::Moves).path(to, PathUse::Removes)
}

fn exchange<'a>(a: &'a [u8], b: &'a [u8]) -> Description<'a> {
    writer().path(a, PathUse::Moves).path(b, PathUse::Moves).without_subject()
}

fn unlink(path: &[u8], how: PathUse) -> Description<'_> {
    writer().path(path, how).also_on_full_disk().without_subject()
}

pub fn describe_mutation(mutation: &Mutation) -> Description<'_> {
    match mutation {
        Mutation::Conditional(Conditional { condition, change }) => {
            // Only these changes may be wrapped: the leader tracks locks, delegations and stores by matching
            // on unwrapped mutations.
            let is_allowed = match condition {
                Condition::Before(_) => matches!(
                    **change,
                    Mutation::PutObject(_)
                        | Mutation::DeleteObjects(_)
                        | Mutation::Publish { .. }
                        | Mutation::Rename { .. }
                        | Mutation::Replace { .. }
                        | Mutation::Unlink { .. }
                ),
                Condition::Epochs(_) => {
                    matches!(
                        **change,
                        Mutation::Truncate { .. } | Mutation::Empty { .. } | Mutation::Punch { .. }
                    )
                }
            };
            let change = describe_mutation(change);
            change
                .since(Feature::Conditions)
                .invalid_if(!is_allowed, "this change cannot have this condition")
        }

        // Names and attributes.
        Mutation::Mkdir { path, parents, .. } => {
            writer().path(path, PathUse::CreatesIfMissing).parents(*parents)
        }
        Mutation::Create { path, parents, near, .. } => {
            writer().near(near).path(path, PathUse::Creates).parents(*parents)
        }
        Mutation::CreateUnnamed { like, near, .. } => {
            writer().near(near).path(like, PathUse::ReadsPolicy).without_subject()
        }
        Mutation::BeginPut { path, near, .. } => {
            writer().since(Feature::Ledger).near(near).path(path, PathUse::ReadsPolicy).without_subject()
        }
        Mutation::Publish { file, path, parents, .. } => writer()
            .path(path, PathUse::Creates)
            .parents(*parents)
            .file(*file, FileUse::ChangesUncached)
            .limited(Limited::Mutation(Metadata::limit_publish))
            .invalidates(|places| places.add_other_names()),
        Mutation::Symlink { path, target, parents, .. } => {
            writer().path(path, PathUse::Creates).parents(*parents).text(target, PATH_BYTES_MAX)
        }
        Mutation::MakeSpecial { path, .. } => writer().path(path, PathUse::Creates),
        Mutation::Link { from, to } => {
            writer().path(from, PathUse::SetsAttributes).path(to, PathUse::Creates)
        }
        Mutation::Rename { from, to, .. } => rename(from, to),
        Mutation::Replace { from, to } => rename(from, to).since(Feature::Replace),
        Mutation::Exchange { a, b } => exchange(a, b),
        Mutation::Unlink { path, recursive: false, .. } => unlink(path, PathUse::Removes),
        Mutation::Unlink { path, recursive: true, .. } => unlink(path, PathUse::RemovesTree),
        Mutation::ByUser { change, .. } => match change {
            NameChange::Rename { from, to, .. } => rename(from, to).without_subject(),
            NameChange::Exchange { a, b } => exchange(a, b),
            NameChange::Unlink { path, .. } => unlink(path, PathUse::Removes),
        },
        // The former path is not resolved, so it needs no check: `newest_trashed` only finds entries that a
        // limited client may see.
        Mutation::Undelete { path, to } => writer()
            .text(path, PATH_BYTES_MAX)
            .path(to, PathUse::Creates)
            .parents(true)
            .invalidates(|places| places.add_restored(path, to)),
        Mutation::SetAttr { path, .. } => writer().path(path, PathUse::SetsAttributes),
        Mutation::SetXattr { path, name, value, .. } => {
            let is_long = value.as_ref().is_some_and(|value| value.len() > XATTR_VALUE_BYTES_MAX);
            let how =
                if ACL_XATTRS.contains(&&name[..]) { PathUse::SetsAcl } else { PathUse::SetsAttributes };
            writer().invalid_if(is_long, "value: at most 32 KiB").path(path, how).text(name, NAME_BYTES_MAX)
        }

        // Objects. The `objects` module checks each key against the limits of both the client and the S3 key.
        Mutation::PutObject(put) => {
            let (name, left_out): (&[u8], usize) = match &put.source {
                Source::File { .. } | Source::Empty | Source::Present => (b"", 0),
                Source::Moved { from: name } | Source::CopiedParts { upload: name, .. } => (name, 0),
                Source::Parts { upload, left_out, .. } => (upload, left_out.len()),
            };
            writer()
                .since(Feature::Objects)
                .text(&put.bucket.path, PATH_BYTES_MAX)
                .text(&put.key, KEY_BYTES_MAX)
                .text(name, KEY_BYTES_MAX)
                .invalid_if(left_out > LEFT_OUT_MAX, "at most 2000 parts can be left out")
                .limited(Limited::Mutation(Metadata::limit_object_change))
                .conflicts(|state, _| state.conflict_of_keys(&put.bucket, keys_of_put(put)))
                .invalidates(|places| places.keys(&put.bucket, keys_of_put(put)))
        }
        Mutation::DeleteObjects(request) => writer()
            .since(Feature::Objects)
            .text(&request.bucket.path, PATH_BYTES_MAX)
            .invalid_if(request.deletions.len() > DELETIONS_MAX, "at most 250 deletions")
            .also_on_full_disk()
            .limited(Limited::Mutation(Metadata::limit_object_change))
            .conflicts(|state, _| state.conflict_of_keys(&request.bucket, keys_of_deletions(request)))
            .invalidates(|places| places.keys(&request.bucket, keys_of_deletions(request))),

        // The data of files. The chunks that `Empty` and `Punch` name only count if they belong to the file.
        Mutation::AddChunk { file, near, .. } => {
            writes(file).near(near).limited(Limited::Mutation(Metadata::limit_add_chunk))
        }
        Mutation::AddHole { file, .. } => writes(file),
        Mutation::FillHole { file, near, .. } => writes(file).near(near),
        Mutation::Extend { file, .. } => writes(file).since(Feature::Extend),
        Mutation::Truncate { file, .. } => writes(file).also_on_full_disk(),
        Mutation::Empty { file, near, .. } => writes(file).near(near).also_on_full_disk(),
        Mutation::Overwriting { file, .. } => writes(file).since(Feature::Overwriting).also_on_full_disk(),
        Mutation::BeginWrite { file, .. } => writes(file).since(Feature::BeginWrite).also_on_full_disk(),
        Mutation::Punch { file, chunks } => writes(file)
            .invalid_if(chunks.len() > PUNCH_CHUNKS_MAX, "at most 1000 chunks")
            .since(Feature::Punch)
            .also_on_full_disk(),
        Mutation::ReportLength { handle, .. } => writer().chunk(*handle, 0).also_on_full_disk(),
        Mutation::ReportWrites { files } => files
            .iter()
            .fold(writer(), |all, report| all.file(report.file, FileUse::Writes))
            .invalid_if(files.len() > REPORT_FILES_MAX, "at most 1000 files")
            .limited(Limited::Mutation(Metadata::limit_reports))
            .also_on_full_disk()
            .without_subject(),
        Mutation::KeepOrphans { files } => reader()
            .invalid_if(files.len() > ORPHANS_MAX, "at most 1000 files")
            .limited(Limited::Mutation(Metadata::limit_kept_orphans))
            .invalidates(|places| places.add_orphans(files))
            .also_on_full_disk(),
        // Limited clients may not clone; they copy the data instead.
        Mutation::BeginClone { file, .. } => {
            not_for_limited(Need::Write).file(*file, FileUse::ChangesUncached)
        }
        Mutation::EndClone { to, .. } => {
            not_for_limited(Need::Write).invalidates(|places| places.add_clone_target(*to))
        }

        // Locks. A holder's id needs no access check: it is random, and only its client knows it.
        Mutation::BeginLocks { name, .. } => {
            reader().invalid_if(name.len() > NAME_BYTES_MAX, "name: at most 255 bytes")
        }
        Mutation::Claim { of, range, .. } => reader()
            .invalid_if(range.first > range.last, "a range ends before it begins")
            .file(of.file, FileUse::Reads)
            .without_subject(),
        Mutation::Unclaim { keep, .. } => reader()
            .invalid_if(
                keep.len() > CLAIM_RANGES_MAX || !keep.is_sound(),
                "keep: at most 1024 ranges, in order, none touching another",
            )
            .limited(Limited::Mutation(Metadata::limit_unclaim))
            .also_on_full_disk(),
        Mutation::EndLocks { .. } | Mutation::EndClient => reader().also_on_full_disk(),
        Mutation::Fence { last } => writer()
            .invalid_if(is_of_holder(*last), "only administrators can fence a holder of locks")
            .since(Feature::Fences)
            .also_on_full_disk(),
        Mutation::Evict { .. } => not_for_limited(Need::Admin).since(Feature::Fences).also_on_full_disk(),

        // Delegation requests are checked against the sender's delegations when they are applied.
        Mutation::Delegation(request) => {
            let any =
                writer().since(Feature::Delegations).limited(Limited::Mutation(Metadata::limit_delegation));
            match request {
                DelegationRequest::Begin { .. } | DelegationRequest::Reserve { .. } => any,
                DelegationRequest::Delegate { directory, .. } => {
                    any.invalidates(|places| places.add_delegated(*directory))
                }
                DelegationRequest::DelegateUnderQuota { directory, .. } => {
                    any.since(Feature::WideDelegations).invalidates(|places| places.add_delegated(*directory))
                }
                // A full disk must not refuse a batch, because programs have already seen its changes
                // succeed.
                DelegationRequest::Batch { changes, .. } => {
                    let links = changes.iter().any(|change| matches!(change.kind, ChangeKind::Link { .. }));
                    let any = if links { any.since(Feature::WideDelegations) } else { any };
                    any.also_on_full_disk().invalidates(|places| places.batch(changes))
                }
                DelegationRequest::Return { .. } | DelegationRequest::End { .. } => any.also_on_full_disk(),
            }
        }

        // Snapshots and the trash also protect data from limited clients. Mounts do not cache their names.
        Mutation::Snapshot { path, name } => {
            not_for_limited(Need::Write).path(path, PathUse::ReadsTree).text(name, NAME_BYTES_MAX)
        }
        Mutation::DeleteSnapshot { path, name } => not_for_limited(Need::Write)
            .path(path, PathUse::ReadsDirectory)
            .text(name, NAME_BYTES_MAX)
            .also_on_full_disk()
            .event(true),
        Mutation::EmptyTrash { .. } => not_for_limited(Need::Write).also_on_full_disk().event(true),

        // Recall delegations, whose holders create files with the directory's policy. Caches stay valid:
        // attributes do not contain the policy, and mounts refetch a file's remaining quota when it is opened
        // for writing.
        Mutation::SetPolicy { path, .. } | Mutation::SetQuota { path, .. } => {
            not_for_limited(Need::Admin).path(path, PathUse::ReadsTree)
        }
        Mutation::SetErasure { path, .. } => {
            not_for_limited(Need::Admin).since(Feature::Erasure).path(path, PathUse::ReadsDirectory)
        }
        Mutation::SetColdPolicy { path, policy } => {
            let label = policy.as_ref().map_or("", |policy| &policy.label);
            not_for_limited(Need::Admin)
                .since(Feature::Tiers)
                .path(path, PathUse::ReadsDirectory)
                .text(label.as_bytes(), NAME_BYTES_MAX)
        }
        Mutation::AdoptPolicy { .. } => not_for_limited(Need::Admin).since(Feature::Tiers),
        Mutation::MaintainMaster { .. } => not_for_limited(Need::Admin).since(Feature::MasterMaintenance),
        Mutation::Drain { .. } | Mutation::Maintain { .. } => not_for_limited(Need::Admin),
        Mutation::AcceptSize { .. } => not_for_limited(Need::Admin).since(Feature::AcceptSize),
        Mutation::DeclareLost { .. } | Mutation::Forget { .. } => {
            not_for_limited(Need::Admin).also_on_full_disk()
        }
    }
}
