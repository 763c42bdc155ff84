//! The descriptions of all changes. The match has no wildcard, so a new mutation must be described before it
//! compiles.

use super::{Answerer, Confinement, Description, FileUse, PathUse};
use crate::Need;
use crate::requests::keys::{UsedKey, keys_of_deletions, keys_of_put};
use crate::views::limits::objects::limit_object_change;
use crate::views::limits::{
    limit_add_chunk, limit_delegation, limit_kept_orphans, limit_publish, limit_unclaim, limit_write_reports,
};
use common::fence::is_holder_fence;
use common::limits::{CLAIM_RANGES_MAX, NAME_BYTES_MAX, PATH_BYTES_MAX, XATTR_VALUE_BYTES_MAX};
use common::wire::client_master::backups::BackupChange;
use common::wire::client_master::snapshots::{MirrorEvent, Schedule, SnapshotChange, is_snapshot_of_mirror};
use common::wire::client_master::{
    ACL_XATTRS, Condition, Conditional, Mutation, NameChange, ORPHANS_MAX, PUNCH_CHUNKS_MAX, REPORT_FILES_MAX,
};
use common::wire::delegation::{ChangeKind, DelegationRequest};
use common::wire::encoded_len;
use common::wire::objects::lifecycle::{LIFECYCLE_BYTES_MAX, LIFECYCLE_RULES_MAX, SetLifecycle};
use common::wire::objects::{DELETIONS_MAX, Deletion, KEY_BYTES_MAX, LEFT_OUT_MAX, Source};
use common::wire::space::POLICY_SETTINGS_MAX;
use common::{Feature, FileId};

/// A change that limited clients may not send.
fn not_for_limited<'a>(need: Need) -> Description<'a> {
    Description::new(need, Answerer::Log)
}

/// A change by any client that may write.
fn for_writers<'a>() -> Description<'a> {
    not_for_limited(Need::Write).limited(Confinement::Within)
}

/// A change by any client: of locks, or for files that it has open.
fn for_readers<'a>() -> Description<'a> {
    not_for_limited(Need::Read).limited(Confinement::Within)
}

fn writes_file<'a>(file: &FileId) -> Description<'a> {
    for_writers().file(*file, FileUse::Writes)
}

fn rename<'a>(from: &'a [u8], to: &'a [u8]) -> Description<'a> {
    for_writers().path(from, PathUse::Moves).path(to, PathUse::Removes)
}

fn exchange<'a>(a: &'a [u8], b: &'a [u8]) -> Description<'a> {
    for_writers().path(a, PathUse::Moves).path(b, PathUse::Moves).without_target()
}

fn unlink(path: &[u8], how: PathUse) -> Description<'_> {
    for_writers().path(path, how).also_on_full_disk().without_target()
}

fn set_lifecycle(request: &SetLifecycle) -> Description<'_> {
    let SetLifecycle { bucket, rules, .. } = request;
    let is_large = rules.len() > LIFECYCLE_RULES_MAX || encoded_len(rules) > LIFECYCLE_BYTES_MAX;
    let any = for_writers()
        .requires(Feature::Lifecycles)
        .event(true)
        .max_len(&bucket.path, PATH_BYTES_MAX)
        .invalid_if(is_large, "at most 1000 rules with 48 KiB")
        .limited(Confinement::Mutation(limit_object_change))
        .conflicts(|conflicts, _| {
            conflicts.conflict_of_keys(bucket, [UsedKey { names: vec![], how: PathUse::LooksUp }])
        });
    if rules.is_empty() { any.also_on_full_disk() } else { any }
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
                        | Mutation::SetLifecycle(_)
                        | Mutation::SetLifecycleWithForm(..)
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
                Condition::Holder(_) => change.can_undo_later_changes(),
                Condition::Rights(_) => {
                    matches!(**change, Mutation::SetAttr { .. } | Mutation::SetXattr { .. })
                }
            };
            let feature = match condition {
                Condition::Before(_) | Condition::Epochs(_) => Feature::Conditions,
                Condition::Holder(_) => Feature::HolderConditions,
                Condition::Rights(_) => Feature::RightsConditions,
            };
            describe_mutation(change)
                .requires(feature)
                .invalid_if(!is_allowed, "this change cannot have this condition")
        }

        // Names and attributes.
        Mutation::Mkdir { path, parents, .. } => {
            for_writers().path(path, PathUse::CreatesIfMissing).parents(*parents)
        }
        Mutation::Create { path, parents, near, .. } => {
            for_writers().check_near(near).path(path, PathUse::Creates).parents(*parents)
        }
        Mutation::CreateUnnamed { like, near, .. } => {
            for_writers().check_near(near).path(like, PathUse::ReadsPolicy).without_target()
        }
        Mutation::BeginPut { path, near, .. } => for_writers()
            .requires(Feature::Ledger)
            .check_near(near)
            .path(path, PathUse::ReadsPolicy)
            .without_target(),
        Mutation::Publish { file, path, parents, .. } => for_writers()
            .path(path, PathUse::Creates)
            .parents(*parents)
            .file(*file, FileUse::ChangesUncached)
            .limited(Confinement::Mutation(limit_publish))
            .invalidates(|places| places.add_other_names()),
        Mutation::Symlink { path, target, parents, .. } => {
            for_writers().path(path, PathUse::Creates).parents(*parents).max_len(target, PATH_BYTES_MAX)
        }
        Mutation::MakeSpecial { path, .. } => for_writers().path(path, PathUse::Creates),
        Mutation::Link { from, to } => {
            for_writers().path(from, PathUse::SetsAttributes).path(to, PathUse::Creates)
        }
        Mutation::Rename { from, to, .. } => rename(from, to),
        Mutation::Replace { from, to } => rename(from, to).requires(Feature::Replace),
        Mutation::Exchange { a, b } => exchange(a, b),
        Mutation::Unlink { path, recursive: false, .. } => unlink(path, PathUse::Removes),
        Mutation::Unlink { path, recursive: true, .. } => unlink(path, PathUse::RemovesTree),
        Mutation::ByUser { change, .. } => match change {
            NameChange::Rename { from, to, .. } => rename(from, to).without_target(),
            NameChange::Exchange { a, b } => exchange(a, b),
            NameChange::Unlink { path, .. } => unlink(path, PathUse::Removes),
        },
        // The former path is not resolved, so it needs no check: `newest_trashed` only finds entries that a
        // limited client may see.
        Mutation::Undelete { path, to } => for_writers()
            .max_len(path, PATH_BYTES_MAX)
            .path(to, PathUse::Creates)
            .parents(true)
            .invalidates(|places| places.add_restored(path, to)),
        Mutation::SetAttr { path, .. } => for_writers().path(path, PathUse::SetsAttributes),
        Mutation::SetXattr { path, name, value, .. } => {
            let is_long = value.as_ref().is_some_and(|value| value.len() > XATTR_VALUE_BYTES_MAX);
            let how =
                if ACL_XATTRS.contains(&&name[..]) { PathUse::SetsAcl } else { PathUse::SetsAttributes };
            for_writers()
                .invalid_if(is_long, "value: at most 32 KiB")
                .path(path, how)
                .max_len(name, NAME_BYTES_MAX)
        }

        // Objects. The `objects` module checks each key against the limits of both the client and the S3 key.
        Mutation::PutObject(put) => {
            let (name, left_out): (&[u8], usize) = match &put.source {
                Source::File { .. } | Source::Empty | Source::Present => (b"", 0),
                Source::Moved { from: name } | Source::CopiedParts { upload: name, .. } => (name, 0),
                Source::Parts { upload, left_out, .. } => (upload, left_out.len()),
            };
            for_writers()
                .requires(Feature::Objects)
                .max_len(&put.bucket.path, PATH_BYTES_MAX)
                .max_len(&put.key, KEY_BYTES_MAX)
                .max_len(name, KEY_BYTES_MAX)
                .invalid_if(left_out > LEFT_OUT_MAX, "at most 2000 parts can be left out")
                .limited(Confinement::Mutation(limit_object_change))
                .conflicts(|conflicts, _| conflicts.conflict_of_keys(&put.bucket, keys_of_put(put)))
                .invalidates(|places| places.add_keys(&put.bucket, keys_of_put(put)))
        }
        Mutation::DeleteObjects(request) => {
            let has_tree =
                request.deletions.iter().any(|deletion| matches!(deletion, Deletion::EmptyTree(_)));
            for_writers()
                .requires(if has_tree { Feature::Lifecycles } else { Feature::Objects })
                .invalid_if(has_tree && request.deletions.len() > 1, "a tree must be the only deletion")
                .max_len(&request.bucket.path, PATH_BYTES_MAX)
                .invalid_if(request.deletions.len() > DELETIONS_MAX, "at most 250 deletions")
                .also_on_full_disk()
                .limited(Confinement::Mutation(limit_object_change))
                .conflicts(|conflicts, _| {
                    conflicts.conflict_of_keys(&request.bucket, keys_of_deletions(request))
                })
                .invalidates(|places| places.add_keys(&request.bucket, keys_of_deletions(request)))
        }
        Mutation::SetLifecycle(request) => set_lifecycle(request),
        Mutation::SetLifecycleWithForm(request, form) => set_lifecycle(request)
            .requires(Feature::LifecycleForms)
            .invalid_if(form.rules.len() > request.rules.len(), "at most one form for each rule"),

        // The data of files. The chunks that `Empty` and `Punch` name only count if they belong to the file.
        Mutation::AddChunk { file, near, .. } => {
            writes_file(file).check_near(near).limited(Confinement::Mutation(limit_add_chunk))
        }
        Mutation::AddHole { file, .. } => writes_file(file),
        Mutation::FillHole { file, near, .. } => writes_file(file).check_near(near),
        Mutation::Extend { file, .. } => writes_file(file).requires(Feature::Extend),
        Mutation::Truncate { file, .. } => writes_file(file).also_on_full_disk(),
        Mutation::Empty { file, near, .. } => writes_file(file).check_near(near).also_on_full_disk(),
        Mutation::Overwriting { file, .. } => {
            writes_file(file).requires(Feature::Overwriting).also_on_full_disk()
        }
        Mutation::BeginWrite { file, .. } => {
            writes_file(file).requires(Feature::BeginWrite).also_on_full_disk()
        }
        Mutation::Punch { file, chunks } => writes_file(file)
            .invalid_if(chunks.len() > PUNCH_CHUNKS_MAX, "at most 1000 chunks")
            .requires(Feature::Punch)
            .also_on_full_disk(),
        Mutation::ReportLength { handle, .. } => for_writers().chunk(*handle, 0).also_on_full_disk(),
        Mutation::ReportWrites { files } => files
            .iter()
            .fold(for_writers(), |all, report| all.file(report.file, FileUse::Writes))
            .invalid_if(files.len() > REPORT_FILES_MAX, "at most 1000 files")
            .limited(Confinement::Mutation(limit_write_reports))
            .also_on_full_disk()
            .without_target(),
        Mutation::KeepOrphans { files } => for_readers()
            .invalid_if(files.len() > ORPHANS_MAX, "at most 1000 files")
            .limited(Confinement::Mutation(limit_kept_orphans))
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
            for_readers().invalid_if(name.len() > NAME_BYTES_MAX, "name: at most 255 bytes")
        }
        Mutation::Claim { of, range, .. } => for_readers()
            .invalid_if(range.first > range.last, "a range ends before it begins")
            .file(of.file, FileUse::Reads)
            .without_target(),
        Mutation::Unclaim { keep, .. } => for_readers()
            .invalid_if(
                keep.len() > CLAIM_RANGES_MAX || !keep.is_sound(),
                "keep: at most 1024 ranges, in order, none touching another",
            )
            .limited(Confinement::Mutation(limit_unclaim))
            .also_on_full_disk(),
        Mutation::EndLocks { .. } | Mutation::EndClient => for_readers().also_on_full_disk(),
        Mutation::ReclaimLocks { .. } => for_readers().requires(Feature::LapsedClaims).also_on_full_disk(),
        Mutation::Fence { last } => for_writers()
            .invalid_if(is_holder_fence(*last), "only administrators can fence a holder of locks")
            .requires(Feature::Fences)
            .also_on_full_disk(),
        Mutation::Evict { .. } => not_for_limited(Need::Admin).requires(Feature::Fences).also_on_full_disk(),

        // Delegation requests are checked against the sender's delegations when they are applied.
        Mutation::Delegation(request) => {
            let any =
                for_writers().requires(Feature::Delegations).limited(Confinement::Mutation(limit_delegation));
            match request {
                DelegationRequest::Begin { .. } | DelegationRequest::Reserve { .. } => any,
                DelegationRequest::Delegate { directory, .. } => {
                    any.invalidates(|places| places.add_delegated(*directory))
                }
                DelegationRequest::DelegateUnderQuota { directory, .. } => any
                    .requires(Feature::WideDelegations)
                    .invalidates(|places| places.add_delegated(*directory)),
                // A full disk must not refuse a batch, because programs have already seen its changes
                // succeed.
                DelegationRequest::Batch { changes, .. } => {
                    let links = changes.iter().any(|change| matches!(change.kind, ChangeKind::Link { .. }));
                    let any = if links { any.requires(Feature::WideDelegations) } else { any };
                    any.also_on_full_disk().invalidates(|places| places.add_batch(changes))
                }
                DelegationRequest::Return { .. } | DelegationRequest::End { .. } => any.also_on_full_disk(),
            }
        }

        // Snapshots and the trash also protect data from limited clients. Mounts do not cache their names.
        Mutation::Snapshot { path, name } => {
            not_for_limited(Need::Write).path(path, PathUse::ReadsTree).max_len(name, NAME_BYTES_MAX)
        }
        Mutation::DeleteSnapshot { path, name } => not_for_limited(Need::Write)
            .path(path, PathUse::ReadsDirectory)
            .max_len(name, NAME_BYTES_MAX)
            .also_on_full_disk()
            .event(!is_snapshot_of_mirror(name)),
        Mutation::ManageSnapshots { path, change } => {
            let any =
                not_for_limited(Need::Write).requires(Feature::Mirrors).path(path, PathUse::ReadsPolicy);
            match &**change {
                SnapshotChange::Hold { ms, .. } => any.event(ms.is_none()),
                SnapshotChange::Release { .. } | SnapshotChange::DeleteByForce { .. } => {
                    any.also_on_full_disk().event(true)
                }
                SnapshotChange::Schedule(Schedule([0, 0, 0])) => any.also_on_full_disk().event(true),
                SnapshotChange::Schedule(_) => any.event(true),
                SnapshotChange::Mirrors { state: new, adoption, event } => any
                    // A copy refuses deletions until one of these.
                    .also_on_full_disk_if(matches!(event, Some(MirrorEvent::Promoted | MirrorEvent::Ended)))
                    .event(event.is_some() || adoption.as_ref().is_some_and(|adoption| adoption.replaces))
                    .conflicts(|conflicts, _| conflicts.conflict_of_mirrors(path, new)),
                SnapshotChange::Inherit { .. } => any.requires(Feature::GuardedTransfers),
                SnapshotChange::InheritStamp { file, .. } | SnapshotChange::InheritHome { file, .. } => {
                    any.requires(Feature::FaithfulRestores).file(*file, FileUse::Writes)
                }
            }
        }
        // Limited clients receive no snapshots.
        Mutation::RestoreAttributes { path, attributes, .. } => not_for_limited(Need::Write)
            .requires(Feature::Mirrors)
            .invalid_if(
                attributes.xattrs.iter().any(|(_, value)| value.len() > XATTR_VALUE_BYTES_MAX),
                "value: at most 32 KiB",
            )
            .path(path, PathUse::SetsAcl),
        Mutation::EmptyTrash { .. } => not_for_limited(Need::Write).also_on_full_disk().event(true),

        // Recall delegations, whose holders create files with the directory's policy. Caches stay valid:
        // attributes do not contain the policy, and mounts refetch a file's remaining quota when it is opened
        // for writing.
        Mutation::SetPolicy { path, .. } | Mutation::SetQuota { path, .. } => {
            not_for_limited(Need::Admin).path(path, PathUse::ReadsTree)
        }
        Mutation::SetPolicies { path, settings } => {
            let mut all = not_for_limited(Need::Admin)
                .requires(Feature::AtomicPolicies)
                .path(path, PathUse::ReadsTree)
                .invalid_if(!(1..=POLICY_SETTINGS_MAX).contains(&settings.len()), "1 to 4 settings");
            for single in settings.iter().take(POLICY_SETTINGS_MAX).map(|setting| setting.mutation(path)) {
                let flaw = describe_mutation(&single).validation_error;
                all.validation_error = all.validation_error.or(flaw);
            }
            all
        }
        Mutation::SetErasure { path, .. } => {
            not_for_limited(Need::Admin).requires(Feature::Erasure).path(path, PathUse::ReadsDirectory)
        }
        Mutation::SetColdPolicy { path, policy } => {
            let label = policy.as_ref().map_or("", |policy| &policy.label);
            not_for_limited(Need::Admin)
                .requires(Feature::Tiers)
                .path(path, PathUse::ReadsDirectory)
                .max_len(label.as_bytes(), NAME_BYTES_MAX)
        }
        Mutation::AdoptPolicy { .. } => not_for_limited(Need::Admin).requires(Feature::Tiers),
        Mutation::MaintainMaster { .. } => not_for_limited(Need::Admin).requires(Feature::MasterMaintenance),
        Mutation::DrainStore { .. } => {
            not_for_limited(Need::Admin).requires(Feature::StoreDrains).also_on_full_disk()
        }
        Mutation::Drain { .. } | Mutation::Maintain { .. } => {
            not_for_limited(Need::Admin).also_on_full_disk()
        }
        Mutation::Backups(change) => not_for_limited(Need::ChangeMembers)
            .requires(Feature::BackupRecords)
            .invalid_if(*change == BackupChange::Schedule { period_ms: 0 }, "a schedule needs a period")
            .event(!matches!(change, BackupChange::Made { .. }))
            .also_on_full_disk(),
        Mutation::AcceptSize { .. } => not_for_limited(Need::Admin).requires(Feature::AcceptSize),
        Mutation::DeclareLost { .. } | Mutation::Forget { .. } => {
            not_for_limited(Need::Admin).also_on_full_disk()
        }
    }
}
