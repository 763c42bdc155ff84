//! The texts of audit events, for requests that change settings or destroy history. They contain no secrets.

use crate::{Metadata, Need, ROOT, describe, paths_of_directories};
use common::units::{format_age, format_bytes, printable};
use common::wire::access::{AccessRequest, Applicant, Role};
use common::wire::caps::{Cap, CapRequest, Capped};
use common::wire::client_master::backups::BackupChange;
use common::wire::client_master::snapshots::{Adoption, MirrorEvent, SnapshotChange};
use common::wire::client_master::{MasterChange, MasterRequest, Mutation, Policy, Quota};
use common::wire::erasure::ErasurePolicy;
use common::wire::health::events::{EventKind, EventNote, MAINTENANCE_EVENT};
use common::wire::objects::lifecycle::SetLifecycle;
use common::wire::space::POLICY_SETTINGS_MAX;
use common::{FileId, Principal, Refusal};
use std::fmt::Display;

/// The forms of a verb for what was done, and for what was requested or refused.
#[derive(Clone, Copy, Debug)]
struct Verb {
    past: &'static str,
    infinitive: &'static str,
}

const ACCEPT: Verb = Verb { past: "accepted", infinitive: "accept" };
const ADD: Verb = Verb { past: "added", infinitive: "add" };
const APPLY: Verb = Verb { past: "applied", infinitive: "apply" };
const BEGIN: Verb = Verb { past: "began", infinitive: "begin" };
const DECLARE: Verb = Verb { past: "declared", infinitive: "declare" };
const DELETE: Verb = Verb { past: "deleted", infinitive: "delete" };
const EMPTY: Verb = Verb { past: "emptied", infinitive: "empty" };
const END: Verb = Verb { past: "ended", infinitive: "end" };
const EVICT: Verb = Verb { past: "evicted", infinitive: "evict" };
const JOIN: Verb = Verb { past: "joined", infinitive: "join" };
const MAKE: Verb = Verb { past: "made", infinitive: "make" };
const PROMOTE: Verb = Verb { past: "promoted", infinitive: "promote" };
const REMOVE: Verb = Verb { past: "removed", infinitive: "remove" };
const REPLACE: Verb = Verb { past: "replaced", infinitive: "replace" };
const SET: Verb = Verb { past: "set", infinitive: "set" };

/// An administrative action, as the event log describes it.
#[derive(Clone, Debug)]
pub struct AuditedAction {
    kind: EventKind,
    code: &'static str,
    object: String,
    /// `verb` and `complement` form the event's sentence, without its subject.
    verb: Verb,
    complement: String,
    path: Option<Vec<u8>>,
}

fn action(code: &'static str, object: impl Display, verb: Verb, rest: impl Display) -> AuditedAction {
    let object = object.to_string();
    let rest = rest.to_string();
    AuditedAction { kind: EventKind::Change, code, object, verb, complement: rest, path: None }
}

/// Formats a path with a leading `/` or `@`, so that `cairn admin diag` recognizes it in a log.
fn path_text(path: &[u8]) -> String {
    let slash = if path.starts_with(b"/") || path.starts_with(b"@") { "" } else { "/" };
    format!("{slash}{}", printable(path))
}

/// Describes a change to a directory's setting. A `value` of `None` removes the setting.
fn setting_action(code: &'static str, name: &str, path: &[u8], value: Option<String>) -> AuditedAction {
    let directory = path_text(path);
    let action = match value {
        Some(value) => action(code, &directory, SET, format!("the {name} of {directory} to {value}")),
        None => action(code, &directory, REMOVE, format!("the {name} of {directory}")),
    };
    AuditedAction { path: Some(path.into()), ..action }
}

fn lifecycle_action(state: &Metadata, set: &SetLifecycle) -> AuditedAction {
    let count = set.rules.len();
    let value = (count > 0).then(|| format!("{count} {}", if count == 1 { "rule" } else { "rules" }));
    let mut action = setting_action("LIFECYCLE", "lifecycle", &set.bucket.path, value);
    if let Some(key) = set.bucket.s3_key {
        action.complement += &format!(" for the S3 key {}", state.access().name_of(Principal::Client(key)));
    }
    action
}

/// Describes the start of a server's maintenance, or its end if `ms` is 0.
fn maintenance_action(who: Principal, ms: u64) -> AuditedAction {
    match ms {
        0 => action(MAINTENANCE_EVENT, who, END, format!("the maintenance of {who}")),
        ms => action(MAINTENANCE_EVENT, who, BEGIN, format!("a maintenance of {who} for {}", format_age(ms))),
    }
}

fn comma_separated<const N: usize>(parts: [Option<String>; N]) -> Option<String> {
    parts.into_iter().flatten().reduce(|all, part| format!("{all}, {part}"))
}

impl AuditedAction {
    /// Describes a request, if it is to be recorded as an event. `state` is the state before the request.
    pub fn of(state: &Metadata, request: &MasterRequest) -> Option<AuditedAction> {
        let described = describe(request);
        let is_member = matches!(request, MasterRequest::Access(AccessRequest::Join { applicant, .. })
            if state.access().member_with_key(&applicant.key).is_some());
        if !described.is_event || is_member {
            return None;
        }

        let action = match request {
            MasterRequest::Mutate { mutation: Mutation::SetPolicies { .. }, .. } => {
                AuditedAction::of_settings(state, request).into_iter().next()
            }
            MasterRequest::Mutate { mutation: Mutation::ManageSnapshots { path, change }, .. } => {
                // Clients name the directory by its id, which means little to a reader.
                let named = state
                    .namespace()
                    .tree()
                    .directory_at(path)
                    .ok()
                    .and_then(|id| state.namespace().tree().path_for_event(id));
                snapshots_action(named.as_ref().unwrap_or(path), change)
            }
            MasterRequest::Mutate { mutation, .. }
                if let Mutation::SetLifecycle(set) | Mutation::SetLifecycleWithForm(set, _) =
                    mutation.unconditional() =>
            {
                Some(lifecycle_action(state, set))
            }
            MasterRequest::Mutate { mutation, .. } => mutation_action(mutation.unconditional()),
            MasterRequest::Access(request) => access_action(state, request),
            MasterRequest::Caps(CapRequest::Set { of, cap }) => Some(cap_action(state, *of, *cap)),
            MasterRequest::AddMaster { id, addr } => {
                Some(masters_action(&MasterChange::Add { id: *id, addr: addr.clone() }))
            }
            MasterRequest::RemoveMaster { id } => Some(masters_action(&MasterChange::Remove { id: *id })),
            MasterRequest::TransferLeader { id } => Some(masters_action(&MasterChange::Lead { id: *id })),
            MasterRequest::ChangeMasters { change, .. } => Some(masters_action(change)),
            MasterRequest::Backup { .. } => Some(action("BACKUP", "", BEGIN, "a backup of the metadata")),
            MasterRequest::Condemn { handle, store, .. } => {
                Some(action("COPY_REPLACED", handle, REPLACE, format!("the copy of {handle} on {store}")))
            }
            _ => None,
        };
        let action = action.unwrap_or_else(|| self::action("OTHER", "", MAKE, "a change for administrators"));

        let is_about_access =
            matches!(described.needed_right, Need::ChangeMembers | Need::Join | Need::Server);
        let action = action.with_absolute_path(state);
        Some(if is_about_access { AuditedAction { kind: EventKind::Access, ..action } } else { action })
    }

    /// Describes each setting of a `Mutation::SetPolicies`, of which `of` describes only the first.
    pub fn of_settings(state: &Metadata, request: &MasterRequest) -> Vec<AuditedAction> {
        let MasterRequest::Mutate { request, lowest, mutation: Mutation::SetPolicies { path, settings } } =
            request
        else {
            return vec![];
        };
        let alone = |mutation| MasterRequest::Mutate { request: *request, lowest: *lowest, mutation };
        let settings = settings.iter().take(POLICY_SETTINGS_MAX);
        settings.filter_map(|setting| AuditedAction::of(state, &alone(setting.mutation(path)))).collect()
    }

    /// Mounts name a directory by its id, which tells a reader nothing. This puts its path there.
    fn with_absolute_path(self, state: &Metadata) -> AuditedAction {
        let tree = state.namespace().tree();
        let Some(path) = self.path.as_deref().filter(|path| path.starts_with(b"@")) else { return self };
        let Some(absolute) = tree.directory_at(path).ok().and_then(|id| tree.path_for_event(id)) else {
            return self;
        };

        let by_id = path_text(path);
        let by_name = path_text(&absolute);
        let rename = |text: &str| match text.split_once(by_id.trim_end_matches('/')) {
            Some((before, below)) if by_name == "/" && below.starts_with('/') => format!("{before}{below}"),
            Some((before, below)) => format!("{before}{by_name}{below}"),
            None => text.to_owned(),
        };
        AuditedAction { object: rename(&self.object), complement: rename(&self.complement), ..self }
    }

    pub fn path(&self) -> Option<Vec<u8>> {
        self.path.clone()
    }

    /// The event for the completed action. The caller fills in the actor.
    pub fn done_note(&self) -> EventNote {
        EventNote::new(self.kind, self.code, &self.object, &format!("{} {}", self.verb.past, self.complement))
    }

    /// The event for an action that is requested, but not done yet. The caller fills in the actor.
    pub fn requested_note(&self) -> EventNote {
        EventNote::new(
            self.kind,
            self.code,
            &self.object,
            &format!("asked to {} {}", self.verb.infinitive, self.complement),
        )
    }

    /// The event for a request that was refused for lack of rights. Without an action, the text gives only
    /// the reason.
    pub fn refusal_note(action: Option<&AuditedAction>, why: &Refusal) -> EventNote {
        let text = match action {
            Some(AuditedAction { verb, complement: rest, .. }) => {
                format!("was not allowed to {} {rest}", verb.infinitive)
            }
            None if why.about.is_empty() => format!("was refused: {}", why.code.text()),
            None => format!("was refused: {why}"),
        };
        EventNote::new(EventKind::Refusal, "REFUSED", action.map_or("", |action| &action.object), &text)
    }
}

/// Describes an action on a snapshot. `words` stand between the verb and the snapshot.
fn snapshot_action(code: &'static str, verb: Verb, words: &str, path: &[u8], name: &[u8]) -> AuditedAction {
    let snapshot = format!("{}/.snapshot/{}", path_text(path).trim_end_matches('/'), printable(name));
    AuditedAction {
        path: Some(path.into()),
        ..action(code, &snapshot, verb, format!("{words}the snapshot {snapshot}"))
    }
}

fn snapshots_action(path: &[u8], change: &SnapshotChange) -> Option<AuditedAction> {
    let of_directory = |code, verb, words: &str| {
        let directory = path_text(path);
        AuditedAction {
            path: Some(path.into()),
            ..action(code, &directory, verb, format!("{words} {directory}"))
        }
    };

    Some(match change {
        SnapshotChange::Hold { snapshot, .. } => {
            snapshot_action("SNAPSHOT_HOLD", ADD, "a hold to ", path, snapshot)
        }
        SnapshotChange::Release { snapshot, .. } => {
            snapshot_action("SNAPSHOT_HOLD", REMOVE, "a hold from ", path, snapshot)
        }
        SnapshotChange::DeleteByForce { snapshot } => {
            snapshot_action("SNAPSHOT_DELETED", DELETE, "by force ", path, snapshot)
        }
        SnapshotChange::Inherit { .. }
        | SnapshotChange::InheritStamp { .. }
        | SnapshotChange::InheritHome { .. } => return None,
        SnapshotChange::Schedule(schedule) => {
            setting_action("SNAPSHOT_SCHEDULE", "schedule of snapshots", path, Some(schedule.to_string()))
        }
        SnapshotChange::Mirrors { adoption: Some(Adoption { name, replaces: true, .. }), .. } => {
            snapshot_action("SNAPSHOT_REPLACED", REPLACE, "", path, name)
        }
        SnapshotChange::Mirrors { event, .. } => match (*event)? {
            MirrorEvent::Began => of_directory("MIRROR", BEGIN, "a mirror of"),
            MirrorEvent::Ended => of_directory("MIRROR", END, "a mirror of"),
            MirrorEvent::Promoted => of_directory("MIRROR", PROMOTE, "the copy"),
            MirrorEvent::RollsBack => of_directory("ROLLBACK", BEGIN, "a rollback of"),
        },
    })
}

fn mutation_action(mutation: &Mutation) -> Option<AuditedAction> {
    let switch = |is_on: bool| if is_on { BEGIN } else { END };
    Some(match mutation {
        Mutation::DeleteSnapshot { path, name } => {
            snapshot_action("SNAPSHOT_DELETED", DELETE, "", path, name)
        }
        Mutation::EmptyTrash { .. } => action("TRASH_EMPTIED", "", EMPTY, "the trash"),
        Mutation::SetQuota { path, quota: Quota { entries, bytes } } => {
            let limits = comma_separated([
                bytes.map(format_bytes),
                entries.map(|entries| format!("{entries} entries")),
            ]);
            setting_action("QUOTA_SET", "quota", path, limits)
        }
        Mutation::SetPolicy {
            path,
            policy: Policy { replication, chunk_bytes, label, trash, memory: _ },
        } => {
            let fields = comma_separated([
                replication.map(|replicas| format!("replication {replicas}")),
                chunk_bytes.map(|bytes| format!("chunks of {}", format_bytes(bytes))),
                label.as_ref().map(|label| format!("label {label:?}")),
                trash.map(|is_on| format!("trash {}", if is_on { "on" } else { "off" })),
            ]);
            setting_action("POLICY_SET", "policy", path, fields)
        }
        Mutation::SetErasure { path, policy } => {
            let value = policy.map(|policy| match policy {
                ErasurePolicy::Off => "off".into(),
                ErasurePolicy::On { code, after_ms } => format!("{code} after {}", format_age(after_ms)),
            });
            setting_action("POLICY_SET", "erasure code", path, value)
        }
        Mutation::SetColdPolicy { path, policy } => {
            let value = policy.as_ref().map(|cold| match cold.label.as_str() {
                "" => "off".into(),
                label => format!("{label:?} after {}", format_age(cold.unchanged_ms)),
            });
            setting_action("POLICY_SET", "cold label", path, value)
        }
        Mutation::AdoptPolicy { files, .. } => {
            action("POLICY_APPLIED", "", APPLY, format!("the policy to {} existing files", files.len()))
        }
        Mutation::DrainStore { store, on } => {
            action("DRAIN", store, switch(*on), format!("the drain of {store}"))
        }
        Mutation::Drain { server, on } => {
            action("DRAIN", server, switch(*on), format!("the drain of {server}"))
        }
        Mutation::Maintain { server, ms } => maintenance_action(Principal::Server(*server), *ms),
        Mutation::MaintainMaster { id, ms } => maintenance_action(Principal::Master(*id), *ms),
        Mutation::AcceptSize { voters: Some(_) } => action("SIZE", "", ACCEPT, "the size of the cluster"),
        Mutation::AcceptSize { voters: None } => {
            action("SIZE", "", END, "the acceptance of the cluster's size")
        }
        Mutation::Backups(BackupChange::Schedule { period_ms }) => {
            action("BACKUP_SCHEDULE", "", SET, format!("the period of backups to {}", format_age(*period_ms)))
        }
        Mutation::Backups(BackupChange::EndSchedule) => {
            action("BACKUP_SCHEDULE", "", END, "the schedule of backups")
        }
        Mutation::DeclareLost { store } => action("STORE_LOST", store, DECLARE, format!("{store} lost")),
        Mutation::Forget { store } => {
            action("STORE_FORGOTTEN", store, REMOVE, format!("{store} from the list of stores"))
        }
        Mutation::Evict { holder } => {
            action("EVICTED", holder, EVICT, format!("the holder of locks {holder}"))
        }
        _ => return None,
    })
}

fn masters_action(change: &MasterChange) -> AuditedAction {
    let (id, verb, rest) = match change {
        MasterChange::Add { id, addr } => (id, ADD, format!("m{id} at {addr} to the masters")),
        MasterChange::Remove { id } => (id, REMOVE, format!("m{id} from the masters")),
        MasterChange::Move { id, addr } => (id, SET, format!("the address of m{id} to {addr}")),
        MasterChange::Lead { id } => (id, MAKE, format!("m{id} the leader")),
    };
    action("MASTERS_CHANGED", Principal::Master(*id), verb, rest)
}

fn cap_action(state: &Metadata, of: Capped, cap: Cap) -> AuditedAction {
    let name = match of {
        Capped::Background => "background work".into(),
        Capped::Client(client) => state.access().name_of(Principal::Client(client)),
    };
    match cap {
        Cap::NONE => action("CAP_SET", &name, REMOVE, format!("the cap of {name}")),
        cap => action("CAP_SET", &name, SET, format!("the cap of {name} to {cap}")),
    }
}

fn access_action(state: &Metadata, request: &AccessRequest) -> Option<AuditedAction> {
    let rotation = |verb, rest| action("ROTATION", "", verb, rest);
    Some(match request {
        AccessRequest::Join { applicant, .. } => {
            action("JOINED", &applicant.name, JOIN, format!("as {}", role_phrase(applicant, "")))
        }
        AccessRequest::Enroll { name, .. } => {
            action("JOINED", name, JOIN, format!("as a chunkserver on {name}, without a token"))
        }
        AccessRequest::Admit { applicant } => {
            let within =
                applicant.role.rights().map_or(String::new(), |rights| root_phrase(state, rights.root));
            action("MEMBER_ADDED", &applicant.name, ADD, role_phrase(applicant, &within))
        }
        AccessRequest::AddS3Key(key) => {
            let can = if key.write { "writes" } else { "reads" };
            action(
                "MEMBER_ADDED",
                &key.name,
                ADD,
                format!("the S3 key {}, which {can}{}", key.name, root_phrase(state, key.root)),
            )
        }
        AccessRequest::Remove { who } => {
            let name = state.access().name_of(*who);
            let number = if name == who.to_string() { String::new() } else { format!(" ({who})") };
            action("MEMBER_REMOVED", &name, END, format!("the access of {name}{number}"))
        }
        AccessRequest::MakeToken { masters, .. } => {
            action("TOKEN_MADE", "", MAKE, if *masters { "a join token for masters" } else { "a join token" })
        }
        AccessRequest::Rotate => rotation(BEGIN, "the rotation of all certificates"),
        AccessRequest::FinishRotation => rotation(END, "the rotation of all certificates"),
        AccessRequest::FinishRotationAnyway => rotation(END, "the rotation of all certificates by force"),
        AccessRequest::ReplaceKey { .. } => rotation(REPLACE, "its private key"),
        AccessRequest::SetSecurity { required } => action(
            "SECURITY",
            "",
            MAKE,
            if *required { "certificates required" } else { "certificates optional" },
        ),
        _ => return None,
    })
}

/// The phrase " in PATH" for a member that is limited to a directory, or an empty string.
fn root_phrase(state: &Metadata, root: FileId) -> String {
    if root == ROOT {
        return String::new();
    }
    let path = paths_of_directories(state.trees(), vec![root]).pop();
    format!(" in {}", path.map_or_else(|| format!("@{root}"), |(_, path)| path_text(&path)))
}

fn role_phrase(Applicant { role, name, .. }: &Applicant, within: &str) -> String {
    let host = if name.is_empty() { String::new() } else { format!(" on {name}") };
    match role {
        Role::Master { .. } => format!("a master{host}"),
        Role::Server { .. } => format!("a chunkserver{host}"),
        Role::Client { rights, .. } => {
            let can = if rights.write { "writes" } else { "reads" };
            format!(
                "the client {name}, which {can}{within}{}",
                if rights.admin { " and administers" } else { "" }
            )
        }
        Role::Gateway { .. } => format!("the gateway {name}{within}"),
        Role::HistoryKeeper { .. } => format!("the client {name}, which writes{within} and keeps history"),
    }
}
