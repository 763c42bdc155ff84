//! The descriptions of all requests other than mutations. The matches have no wildcard, so a new request does
//! not compile until it is described.

use super::Answerer::{LongPoll, Process, State, StateAfterRecall};
use super::{Answerer, Confinement, Description, FileUse, PathUse, describe_mutation};
use crate::Need;
use crate::views::limits::objects::limit_object_request;
use crate::views::limits::{limit_orphans, limit_silence_report};
use common::Feature;
use common::wire::access::AccessRequest;
use common::wire::caps::CapRequest;
use common::wire::client_master::MasterRequest;
use common::wire::path::inode_path;

/// A request that the master's process answers, and that limited clients may not send.
fn not_for_limited<'a>(need: Need) -> Description<'a> {
    Description::new(need, Process)
}

/// A request of any client.
fn for_readers<'a>(answerer: Answerer) -> Description<'a> {
    Description::new(Need::Read, answerer).limited(Confinement::Within)
}

fn admin_query<'a>(answerer: Answerer) -> Description<'a> {
    Description::new(Need::Admin, answerer).event(false)
}

pub fn describe(request: &MasterRequest) -> Description<'_> {
    match request {
        MasterRequest::Mutate { mutation, .. } => describe_mutation(mutation),
        MasterRequest::Access(request) => describe_access(request),
        MasterRequest::Caps(request) => describe_caps(request),
        // The master unwraps these requests, and checks the inner one.
        MasterRequest::As { .. } | MasterRequest::Cached(_) => not_for_limited(Need::Read),

        // Names. `Policy`, `Usage` and `Space` may miss the last second of changes below the path.
        MasterRequest::Stat { path }
        | MasterRequest::Lookup { path }
        | MasterRequest::Xattrs { path }
        | MasterRequest::Policy { path }
        | MasterRequest::Usage { path }
        | MasterRequest::Space { path } => for_readers(StateAfterRecall).path(path, PathUse::LooksUp),
        MasterRequest::List { path, .. } | MasterRequest::ListPlus { path, .. } => {
            for_readers(StateAfterRecall).path(path, PathUse::ReadsDirectory)
        }
        MasterRequest::Parent { root, file } => {
            for_readers(State).file(*file, FileUse::Reads).file(*root, FileUse::Reads)
        }
        // The replies to these requests are filtered for limited clients.
        MasterRequest::Trash { .. }
        | MasterRequest::Snapshots { .. }
        | MasterRequest::Quotas { .. }
        | MasterRequest::Schedules { .. }
        | MasterRequest::ChangedByOthers { .. } => for_readers(State),
        MasterRequest::Accounts { .. } => for_readers(Process),
        MasterRequest::Cache(_) => for_readers(LongPoll),
        MasterRequest::HealthReport
        | MasterRequest::Incidents
        | MasterRequest::Time
        | MasterRequest::Activity(_) => for_readers(Process),
        MasterRequest::Events(_) => for_readers(Process).requires(Feature::Events),
        MasterRequest::Mirrors => for_readers(Process).requires(Feature::Mirrors),
        MasterRequest::RoomToRollBack { .. } => Description::new(Need::Write, State),
        MasterRequest::SnapshotsOf { directory } => {
            for_readers(Process).requires(Feature::Mirrors).file(*directory, FileUse::Reads)
        }
        MasterRequest::Differences { query, .. } => {
            for_readers(LongPoll).requires(Feature::Mirrors).file(query.directory, FileUse::Reads)
        }

        // Objects. The `objects` module checks each key against the limits of both the client and the S3 key.
        MasterRequest::ListObjects(request) | MasterRequest::ListObjectsPlus(request) => {
            for_readers(StateAfterRecall)
                .limited(Confinement::Request(limit_object_request))
                .conflicts(|conflicts, _| conflicts.conflict_of_listing(request))
        }
        MasterRequest::BucketsWithUploads { .. }
        | MasterRequest::Lifecycle(_)
        | MasterRequest::LifecycleWithForm(_) => {
            for_readers(State).limited(Confinement::Request(limit_object_request))
        }
        MasterRequest::StatObject(request) => {
            let need = if request.to_write { Need::Write } else { Need::Read };
            Description { needed_right: need, ..for_readers(StateAfterRecall) }
                .limited(Confinement::Request(limit_object_request))
                .conflicts(|conflicts, _| conflicts.conflict_of_stat(request))
        }

        // The data of files.
        MasterRequest::Layout { file, .. } | MasterRequest::RoomFor { file, .. } => {
            for_readers(State).file(*file, FileUse::Reads)
        }
        MasterRequest::Config { handle, snapshot } => for_readers(State).chunk(*handle, *snapshot),
        MasterRequest::PrimarySilent { handle, .. } => {
            for_readers(Process).chunk(*handle, 0).limited(Confinement::Request(limit_silence_report))
        }
        // Health shows the report of a reader, too. The leader checks the right to write before a move.
        MasterRequest::PrimaryUnreachable { handle, .. } => for_readers(Process).chunk(*handle, 0),
        MasterRequest::Orphans { .. } => for_readers(State).limited(Confinement::Request(limit_orphans)),

        // Locks and delegations. A holder's id needs no access check: it is random, and only its client knows
        // it.
        MasterRequest::Recalls { .. } => for_readers(LongPoll),
        MasterRequest::Claims { .. } => for_readers(State),
        MasterRequest::LockConflict { of, .. } => for_readers(LongPoll).file(of.file, FileUse::Reads),
        MasterRequest::DelegationRecalls { .. } => for_readers(LongPoll),

        // The cluster.
        MasterRequest::Stores | MasterRequest::StoresSince(_) => for_readers(State),
        MasterRequest::SpaceExpected | MasterRequest::Health => for_readers(Process),
        MasterRequest::Status | MasterRequest::Identify | MasterRequest::Version | MasterRequest::Vitals => {
            not_for_limited(Need::Certificate).limited(Confinement::Within)
        }
        MasterRequest::SlowRequests | MasterRequest::HasSpace => not_for_limited(Need::Certificate),
        MasterRequest::Stop { who: None, .. } => not_for_limited(Need::Member),
        MasterRequest::Locks { .. }
        | MasterRequest::LapsedLocks { .. }
        | MasterRequest::StoreDetails { .. } => admin_query(State),
        MasterRequest::Repairs
        | MasterRequest::StoreDrains
        | MasterRequest::Drains
        | MasterRequest::Maintenance
        | MasterRequest::Stops
        | MasterRequest::Stop { who: Some(_), .. }
        | MasterRequest::Loss { .. }
        | MasterRequest::Remaining { .. }
        | MasterRequest::Scrubs
        | MasterRequest::BackupStatus
        | MasterRequest::WhatIf(_)
        | MasterRequest::Minutes
        | MasterRequest::Trends
        | MasterRequest::FiguresOf { .. }
        | MasterRequest::Clients
        | MasterRequest::Paths { .. }
        | MasterRequest::Figures { .. } => admin_query(Process),
        MasterRequest::Erasure { path } | MasterRequest::Largest { path, .. } => {
            admin_query(Process).path(path, PathUse::ReadsPolicy)
        }
        MasterRequest::Tiers { path } => admin_query(State).path(path, PathUse::ReadsPolicy),
        MasterRequest::Survey(survey) => {
            // Only the first page waits for the changes that mounts have delayed.
            let how = if survey.from.0 == 0 { PathUse::ReadsTree } else { PathUse::ReadsPolicy };
            admin_query(Process).path(inode_path(survey.directory), how)
        }
        MasterRequest::Explain { handle } => admin_query(Process).chunk(*handle, 0),
        MasterRequest::Condemn { handle, .. } => not_for_limited(Need::Admin).chunk(*handle, 0),
        MasterRequest::TransferLeader { .. } => not_for_limited(Need::Admin),
        MasterRequest::AddMaster { .. }
        | MasterRequest::RemoveMaster { .. }
        | MasterRequest::ChangeMasters { .. }
        | MasterRequest::Backup { from: 0, .. } => not_for_limited(Need::ChangeMembers),
        // A backup is fetched in many requests, and only the first is an event.
        MasterRequest::Backup { .. } => not_for_limited(Need::ChangeMembers).event(false),
    }
}

fn describe_access(request: &AccessRequest) -> Description<'_> {
    match request {
        AccessRequest::Join { .. } => not_for_limited(Need::Join),
        // In a permissive cluster, a chunkserver asks for its certificate without having one.
        AccessRequest::Enroll { .. } => not_for_limited(Need::Server).event(true),
        AccessRequest::Admit { .. }
        | AccessRequest::AddS3Key(_)
        | AccessRequest::Remove { .. }
        | AccessRequest::MakeToken { .. }
        | AccessRequest::Rotate
        | AccessRequest::FinishRotation
        | AccessRequest::FinishRotationAnyway
        | AccessRequest::ReplaceKey { .. }
        | AccessRequest::SetSecurity { .. } => not_for_limited(Need::ChangeMembers),
        AccessRequest::Close { .. } => not_for_limited(Need::Certificate),
        AccessRequest::Certify => not_for_limited(Need::Member).limited(Confinement::Within),
        AccessRequest::HandOver { .. } => not_for_limited(Need::Server),
        AccessRequest::Members { .. }
        | AccessRequest::PlainCallers
        | AccessRequest::S3KeyItems { .. }
        | AccessRequest::HistoryKeepers
        | AccessRequest::Gateways => admin_query(Process),
        // `s3_keys_for` refuses all but gateways, and leaves out what lies outside their directories.
        AccessRequest::S3Keys { .. } => for_readers(Process),
    }
}

fn describe_caps(request: &CapRequest) -> Description<'_> {
    match request {
        CapRequest::Set { .. } => not_for_limited(Need::Admin).requires(Feature::Caps),
        CapRequest::List => admin_query(Process),
        // `Callers` gives a caller only its own cap, and a gateway those of its S3 keys.
        CapRequest::Own | CapRequest::Draw { .. } => {
            not_for_limited(Need::Member).limited(Confinement::Within)
        }
        CapRequest::BackgroundShare { .. } => not_for_limited(Need::Server),
    }
}
