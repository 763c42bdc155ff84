//! Rotations of the authority: from `Rotate` to `FinishRotation`, all authorities are trusted, and each
//! member gets a certificate of the latest one. Each master also gets a new key, because whoever has read the
//! authority's private key on a master's disk has that master's own one, too.

use super::{Access, MemberRecord, refuse};
use crate::{Answer, require, require_rules};
use common::wire::client_master::MasterReply;
use common::{Code, Feature, Principal, PublicKey, Rules};

impl Access {
    /// Whether more than one authority is trusted.
    pub fn is_rotating(&self) -> bool {
        self.authorities.len() > 1
    }

    /// Whether `renewed_members` is complete: during a rotation, and with `Feature::RotationEndsTokens` also
    /// after it. In the second case the list is not empty, since it contains the masters.
    pub fn tracks_renewals(&self) -> bool {
        self.is_rotating() || !self.renewed_members.is_empty()
    }

    /// Whether a member has missed the rotation, and so has no access once it ends: a chunkserver or client
    /// without a certificate of the latest authority, or, during the rotation, a master without a new key.
    pub fn needs_renewal(&self, who: Principal) -> bool {
        let is_asked = match who {
            Principal::Master(_) => self.is_rotating(),
            Principal::Server(_) | Principal::Client(_) => self.tracks_renewals(),
        };
        is_asked && !self.renewed_members.contains_key(&who)
    }

    /// Whether a member has this key. During a rotation, masters have two.
    pub(crate) fn has_key(&self, who: Principal, key: &PublicKey) -> bool {
        let earlier = match who {
            Principal::Master(id) => self.old_master_keys.get(&id),
            Principal::Server(_) | Principal::Client(_) => None,
        };
        self.key_of(who) == Some(*key) || earlier == Some(key)
    }

    /// Marks a newly admitted member as renewed: its key is new, and its certificate is from the latest
    /// authority. Masters sign for themselves.
    pub(super) fn mark_admitted_as_renewed(&mut self, rules: Rules, who: Principal) {
        if self.tracks_renewals() && rules.has(Feature::LimitedClients) {
            self.renewed_members.insert(who, ());
        }
    }

    pub(crate) fn mark_renewed(
        &mut self,
        rules: Rules,
        authority: &PublicKey,
        members: &[Principal],
    ) -> Answer<MasterReply> {
        require_rules(rules, Feature::LimitedClients, "it")?;
        let is_latest = self.authority().is_some_and(|latest| latest.public == *authority);
        if self.tracks_renewals() && is_latest {
            for who in members.iter().filter(|who| !matches!(who, Principal::Master(_))) {
                if self.key_of(*who).is_some() {
                    self.renewed_members.insert(*who, ());
                }
            }
        }
        Ok(MasterReply::Done)
    }

    pub(crate) fn replace_key(&mut self, rules: Rules, master: u64, key: PublicKey) -> Answer<MasterReply> {
        require_rules(rules, Feature::LimitedClients, "it")?;
        let who = Principal::Master(master);
        let Some(record) = self.masters.get(&master).cloned() else {
            return refuse(Code::CredentialRemoved, who);
        };
        if record.key == key {
            return Ok(MasterReply::Done);
        }

        require(self.is_rotating(), Code::Unexpected, "no rotation is in progress")?;
        if !self.needs_renewal(who) {
            let why = format!(
                "another host has given master {master} a new key: remove this master, and add one with a new id"
            );
            return refuse(Code::Exists, why);
        }
        if let Some(other) = self.member_with_key(&key) {
            return refuse(Code::Exists, format!("{other} has this key"));
        }

        self.old_master_keys.insert(master, record.key);
        self.masters.insert(master, MemberRecord { key, ..record });
        self.renewed_members.insert(who, ());
        Ok(MasterReply::Done)
    }

    pub(crate) fn finish_rotation(&mut self, rules: Rules) {
        // With its old key, a master could get a new certificate.
        let masters = self.masters().map(|(id, _)| Principal::Master(id));
        for who in masters.filter(|who| self.needs_renewal(*who)).collect::<Vec<_>>() {
            self.forget(who);
        }
        self.authorities.truncate(1);
        self.old_master_keys = Default::default();
        if !rules.has(Feature::RotationEndsTokens) {
            self.renewed_members = Default::default();
            return;
        }
        // Revoke all tokens. The masters check only a token's secret, so an old token would still work if its
        // holder edited the authority in it.
        self.tokens = Default::default();
    }
}
