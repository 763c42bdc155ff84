//! The caps of clients, of S3 keys and of background work. The state has only the rates: what is used up of
//! them is known to the leader alone.

use super::{Access, refuse};
use crate::state::Step;
use crate::{Answer, require_rules};
use common::wire::caps::{CAPS_MAX, Cap, CapItem, Capped};
use common::wire::client_master::MasterReply;
use common::{Code, Feature, Principal};

impl Access {
    pub fn cap(&self, of: Capped) -> Cap {
        self.caps.get(&of).copied().unwrap_or_default()
    }

    pub(crate) fn caps(&self) -> impl Iterator<Item = (Capped, Cap)> {
        self.caps.iter().map(|(of, cap)| (*of, *cap))
    }

    pub fn cap_items(&self) -> Vec<CapItem> {
        let name = |of| match of {
            Capped::Background => String::new(),
            Capped::Client(client) => self.name_of(Principal::Client(client)),
        };
        self.caps().map(|(of, cap)| CapItem { of, name: name(of), cap }).collect()
    }

    pub(crate) fn set_cap(&mut self, step: Step, of: Capped, cap: Cap) -> Answer<MasterReply> {
        require_rules(step.rules, Feature::Caps, "caps")?;
        cap.check(of)?;
        if let Capped::Client(client) = of
            && !self.has_principal(Principal::Client(client))
        {
            return refuse(Code::NotFound, format!("{client}; `cairn admin client list` shows the clients"));
        }

        if cap == Cap::NONE {
            self.caps.remove(&of);
        } else if self.caps.len() < CAPS_MAX || self.caps.contains_key(&of) {
            self.caps.insert(of, cap);
        } else {
            return refuse(
                Code::BadArgument,
                format!("the cluster has {CAPS_MAX} caps already; remove some"),
            );
        }
        Ok(MasterReply::Done)
    }
}
