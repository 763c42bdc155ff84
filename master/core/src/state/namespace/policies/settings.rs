//! Sets the policy and the cold policy of a directory, and forgets its settings when it is deleted.

use crate::state::Step;
use crate::state::namespace::Namespace;
use crate::{Answer, Storage, require_rules};
use common::wire::client_master::{MasterReply, Policy};
use common::wire::space::ColdPolicy;
use common::{Code, Feature, FileId, Refusal};

impl Namespace {
    pub(crate) fn set_policy(
        &mut self,
        step: Step,
        storage: &Storage,
        path: &[u8],
        policy: &Policy,
    ) -> Answer<MasterReply> {
        if let Some(why) = policy.invalid() {
            return Err(Refusal::new(Code::BadArgument, why));
        }
        let id = self.tree.directory_at(path)?;
        if let Some(label) = &policy.label
            && step.has(Feature::Labels)
        {
            storage.stores().check_label(label)?;
        }
        let own = self.tree.policies().get(&id).filter(|_| step.has(Feature::MergedPolicies)).cloned();
        let policy = match own {
            Some(own) if *policy != Policy::default() => policy.clone().or(&own),
            _ => policy.clone(),
        };
        self.tree.set_policy(id, policy);
        Ok(MasterReply::Policy(self.tree.policy_of(id)))
    }

    /// Forgets the settings of a deleted inode that are kept beside the tree.
    pub(crate) fn forget_settings(&mut self, file: FileId) {
        self.quotas.remove(&file);
        self.erasure_policies.remove(&file);
        self.cold_policies.remove(&file);
        self.lifecycles.remove(file);
    }

    pub(crate) fn set_cold_policy(
        &mut self,
        step: Step,
        storage: &Storage,
        path: &[u8],
        policy: Option<&ColdPolicy>,
    ) -> Answer<MasterReply> {
        require_rules(step.rules, Feature::Tiers, "a label for cold files")?;
        let directory = self.tree.directory_at(path)?;
        match policy {
            Some(policy) => {
                storage.stores().check_label(&policy.label)?;
                self.cold_policies.insert(directory, policy.clone())
            }
            None => self.cold_policies.remove(&directory),
        };
        Ok(MasterReply::Done)
    }

    /// Whether some policy depends on how old the data of files is.
    pub(crate) fn has_age_policies(&self, step: Step) -> bool {
        step.has(Feature::Tiers) && !(self.cold_policies.is_empty() && self.erasure_policies.is_empty())
    }
}
