//! Which files are coded. Unlike other policies, this one also applies to files that exist already, and
//! follows a file that is moved.

use crate::{Answer, Metadata, require, require_rules};
use common::wire::client_master::MasterReply;
use common::wire::erasure::{ErasurePolicy, ErasureReport};
use common::{Code, ErasureCode, Feature, Refusal, ServerId};
use std::collections::{BTreeMap, BTreeSet};

/// Sets the policy of a directory. It is refused if no file there could be coded.
pub(crate) fn set(state: &mut Metadata, path: &[u8], policy: Option<ErasurePolicy>) -> Answer<MasterReply> {
    require_rules(state.rules, Feature::Erasure, "erasure coding")?;
    let directory = state.tree.directory_at(path)?;
    if let Some(ErasurePolicy::On { code, .. }) = policy {
        let asked = state.asked_by(directory);
        let replicas = asked.policy().replication.expect("an effective policy is complete");
        let why =
            format_args!("{code} needs more space than the {replicas} replicas of these files, or as much");
        require(saves_space(code, replicas.into()), Code::BadArgument, why)?;
        spare_servers(state, code, &asked.label_when_cold()).map_err(|lack| {
            Refusal::new(Code::BadArgument, format!("{lack}; add servers, or choose a shorter code"))
        })?;
    }
    match policy {
        Some(policy) => state.erasure_policies.insert(directory, policy),
        None => state.erasure_policies.remove(&directory),
    };
    Ok(MasterReply::Done)
}

/// The servers in each rack that a label allows, also those that are down.
fn servers_by_rack<'a>(state: &'a Metadata, label: &str) -> BTreeMap<&'a str, BTreeSet<ServerId>> {
    let mut racks = BTreeMap::<_, BTreeSet<_>>::new();
    for (_, store) in state.stores.in_use().filter(|(id, _)| state.stores.is_in_label(*id, label)) {
        racks.entry(store.register.rack.as_str()).or_default().insert(store.server);
    }
    racks
}

/// The maximum number of a chunk's strips per rack. With several racks, strips must survive the loss of one,
/// as replicas do.
fn strips_per_rack_max(state: &Metadata, code: ErasureCode, label: &str) -> usize {
    if servers_by_rack(state, label).len() > 1 { code.parity() } else { code.strips() }
}

/// The number of servers beyond those that a code needs, or a message that says what the cluster lacks.
fn spare_servers(state: &Metadata, code: ErasureCode, label: &str) -> Result<usize, String> {
    let racks = servers_by_rack(state, label);
    let rack_max = strips_per_rack_max(state, code, label);
    let strips = code.strips();
    let servers = racks.values().flatten().collect::<BTreeSet<_>>().len();
    let within = if label.is_empty() { String::new() } else { format!(" within the label {label}") };
    if servers < strips {
        return Err(format!("{code} needs {strips} servers{within}, and there are {servers}"));
    }
    match racks.values().map(|servers| servers.len().min(rack_max)).sum::<usize>() {
        places if places < strips => Err(format!(
            "{code} needs {strips} servers{within} of which at most {rack_max} share a rack, and the {} racks have {places}",
            racks.len()
        )),
        _ => Ok(servers - strips),
    }
}

/// Whether strips take less space than so many replicas.
pub(crate) fn saves_space(code: ErasureCode, replicas: usize) -> bool {
    code.strips() < code.data() * replicas
}

/// The erasure policy at a path, and the totals of coded chunks. The leader adds the chunks that wait for
/// conversion.
pub fn erasure_report(state: &Metadata, path: &[u8]) -> Answer<ErasureReport> {
    let asked = state.asked_of(&state.tree, state.tree.resolve(path)?);
    let policy = asked.and_then(|asked| asked.erasure());
    let spare = match asked.zip(policy) {
        Some((asked, ErasurePolicy::On { code, .. })) => {
            spare_servers(state, code, &asked.label_when_cold()).unwrap_or(0)
        }
        _ => 0,
    };
    Ok(ErasureReport {
        policy,
        spare_servers: spare as u64,
        policies: state.erasure_policies.len() as u64,
        coded: state.chunks.coded_totals(),
        jobs: state.jobs.len() as u64,
        waiting: None,
    })
}
