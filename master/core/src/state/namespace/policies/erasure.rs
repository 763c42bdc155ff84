//! Which files are coded. Unlike other policies, this one also applies to files that exist already, and
//! follows a file that is moved.

use crate::chunks::placement::racks::spare_servers;
use crate::{Answer, Metadata, require, require_rules};
use common::wire::client_master::MasterReply;
use common::wire::erasure::{ErasurePolicy, ErasureReport};
use common::{Code, ErasureCode, Feature, Refusal};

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
        spare_servers(&state.stores, code, &asked.label_when_cold()).map_err(|lack| {
            Refusal::new(Code::BadArgument, format!("{lack}; add servers, or choose a shorter code"))
        })?;
    }
    match policy {
        Some(policy) => state.erasure_policies.insert(directory, policy),
        None => state.erasure_policies.remove(&directory),
    };
    Ok(MasterReply::Done)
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
            spare_servers(&state.stores, code, &asked.label_when_cold()).unwrap_or(0)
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
