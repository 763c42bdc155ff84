//! Encodes the tables of `Access`, and restores them.

use super::Access;
use crate::state::parts::{Part, Sink, Stopped, parts, rows_of};

impl Access {
    pub(crate) fn emit_members(&self, out: &mut Sink<Part>) -> Result<(), Stopped> {
        if self.version > 0 {
            out(Part::Access(self.version, self.authorities.clone(), self.next_client))?;
        }
        parts(rows_of(&self.masters), Part::CertifiedMasters, out)?;
        parts(rows_of(&self.used_master_ids), Part::UsedMasterIds, out)?;
        parts(rows_of(&self.servers), Part::CertifiedServers, out)?;
        parts(rows_of(&self.clients), Part::CertifiedClients, out)?;
        parts(rows_of(&self.tokens), Part::JoinTokens, out)?;
        if self.is_permissive || !self.secrets.is_empty() {
            out(Part::Security(self.is_permissive, self.secrets.clone()))?;
        }
        parts(rows_of(&self.removed_servers), Part::RemovedServers, out)
    }

    pub(crate) fn emit_rotation(&self, out: &mut Sink<Part>) -> Result<(), Stopped> {
        parts(rows_of(&self.renewed_members), Part::RenewedMembers, out)?;
        parts(rows_of(&self.old_master_keys), Part::OldMasterKeys, out)
    }

    pub(crate) fn emit_roles(&self, out: &mut Sink<Part>) -> Result<(), Stopped> {
        parts(rows_of(&self.s3_keys), Part::S3Keys, out)?;
        parts(rows_of(&self.gateways), Part::Gateways, out)?;
        parts(rows_of(self.history_keepers.all()), Part::HistoryKeepers, out)?;
        parts(rows_of(&self.caps), Part::Caps, out)
    }

    /// Takes the rows of a part, or returns the part if it belongs to another owner.
    pub(crate) fn take_part(&mut self, part: Part) -> Option<Part> {
        match part {
            Part::Access(version, authorities, next_client) => {
                self.version = version;
                self.authorities = authorities;
                self.next_client = next_client;
            }
            Part::CertifiedMasters(list) => self.masters.extend(list),
            Part::UsedMasterIds(list) => self.used_master_ids.extend(list),
            Part::CertifiedServers(list) => self.servers.extend(list),
            Part::CertifiedClients(list) => self.clients.extend(list),
            Part::JoinTokens(list) => self.tokens.extend(list),
            Part::Security(is_permissive, secrets) => {
                self.is_permissive = is_permissive;
                self.secrets = secrets;
            }
            Part::RemovedServers(list) => self.removed_servers.extend(list),
            Part::RenewedMembers(list) => self.renewed_members.extend(list),
            Part::OldMasterKeys(list) => self.old_master_keys.extend(list),
            Part::S3Keys(list) => self.s3_keys.extend(list),
            Part::Gateways(list) => self.gateways.extend(list),
            Part::HistoryKeepers(list) => list.into_iter().for_each(|(id, ())| self.history_keepers.add(id)),
            Part::Caps(list) => self.caps.extend(list),
            other => return Some(other),
        }
        None
    }
}
