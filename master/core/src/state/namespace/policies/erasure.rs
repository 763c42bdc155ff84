//! Which files are coded. Unlike other policies, this one also applies to files that exist already, and
//! follows a file that is moved.

use crate::state::Step;
use crate::state::namespace::Namespace;
use crate::state::storage::placement::racks::spare_servers;
use crate::{Answer, Storage, require, require_rules};
use common::wire::client_master::MasterReply;
use common::wire::erasure::ErasurePolicy;
use common::{Code, ErasureCode, Feature, Refusal};

impl Namespace {
    /// Sets the policy of a directory. It is refused if no file there could be coded.
    pub(crate) fn set_erasure_policy(
        &mut self,
        step: Step,
        storage: &Storage,
        path: &[u8],
        policy: Option<ErasurePolicy>,
    ) -> Answer<MasterReply> {
        require_rules(step.rules, Feature::Erasure, "erasure coding")?;
        let directory = self.tree.directory_at(path)?;
        if let Some(ErasurePolicy::On { code, .. }) = policy {
            let asked = self.asked_by(directory);
            let replicas = asked.policy().replication.expect("an effective policy is complete");
            let why = format_args!(
                "{code} needs more space than the {replicas} replicas of these files, or as much"
            );
            require(saves_space(code, replicas.into()), Code::BadArgument, why)?;
            spare_servers(storage.stores(), code, &asked.label_when_cold()).map_err(|lack| {
                Refusal::new(Code::BadArgument, format!("{lack}; add servers, or choose a shorter code"))
            })?;
        }
        match policy {
            Some(policy) => self.erasure_policies.insert(directory, policy),
            None => self.erasure_policies.remove(&directory),
        };
        Ok(MasterReply::Done)
    }
}

/// Whether strips take less space than so many replicas.
pub(crate) fn saves_space(code: ErasureCode, replicas: usize) -> bool {
    code.strips() < code.data() * replicas
}
