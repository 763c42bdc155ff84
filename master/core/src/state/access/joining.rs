//! Admits new members: by a join token, or on behalf of an administrator.

use super::{Access, ClientRecord, JoinToken, MemberRecord, check_name, refuse};
use crate::state::Step;
use crate::{Answer, require};
use common::wire::access::{Applicant, CLIENTS_MAX, Rights, Role};
use common::wire::client_master::MasterReply;
use common::{ClientNumber, Code, Principal, PublicKey};

/// How long a join token is valid, in nanoseconds of the log's time.
const TOKEN_LIFETIME_NS: u64 = 3600 * 1_000_000_000;
/// A token for masters lets the cluster grow to this many masters, or by one if it has that many already.
const MASTERS_DEFAULT: u64 = 3;
const TOKENS_MAX: usize = 1024;

/// Checks that a member that retries its request asks for the role that it already has.
pub(crate) fn check_role(known: Principal, role: &Role) -> Answer<()> {
    match (known, role) {
        (Principal::Master(_), Role::Master { .. })
        | (Principal::Server(_), Role::Server { .. })
        | (Principal::Client(_), Role::Client { .. } | Role::Gateway { .. } | Role::HistoryKeeper { .. }) => {
            Ok(())
        }
        _ => refuse(Code::Exists, format!("{known} has this key")),
    }
}

impl Access {
    /// Checks that a join token admits an applicant, and returns the applicant's identity if it is a member
    /// already. A member that retries after a lost reply needs the token, too: otherwise any old credential
    /// file could get a new certificate.
    pub fn may_join(
        &self,
        token: &[u8; 32],
        applicant: &Applicant,
        now_ns: u64,
    ) -> Answer<Option<Principal>> {
        let again = match applicant.role {
            Role::Master { .. } => "`cairn admin token --master` makes another one",
            Role::Server { .. } | Role::Client { .. } | Role::Gateway { .. } | Role::HistoryKeeper { .. } => {
                "`cairn admin token` makes another one"
            }
        };
        let too_old = || refuse(Code::NoRight, format!("the join token is unknown or too old; {again}"));

        // Anybody can send a wrong token, so check it before the costly search among all members.
        let Some(token) = self.tokens.get(token) else { return too_old() };
        let known = self.member_with_key(&applicant.key);
        // An expired token is still good for the retry of a member that it has admitted.
        if now_ns >= token.expires_ns && known.is_none() {
            return too_old();
        }
        if let Some(known) = known.filter(|_| applicant.role.rights().is_none()) {
            return check_role(known, &applicant.role).map(|()| Some(known));
        }

        match applicant.role {
            Role::Server { .. } => Ok(None),
            Role::Master { .. } if (self.masters.len() as u64) < token.masters_max => Ok(None),
            Role::Master { .. } => refuse(
                Code::NoRight,
                "the join token admits no further master; `cairn admin token --master` makes one that does",
            ),
            Role::Client { .. } | Role::Gateway { .. } | Role::HistoryKeeper { .. } => {
                refuse(Code::NoRight, "a join token admits no clients; use `cairn admin client add`")
            }
        }
    }

    /// Refuses a name that no client can have, or that a client or an S3 key has already.
    pub(crate) fn may_name_client(&self, name: &str) -> Answer<()> {
        check_name(name)?;
        require(!name.is_empty() && !name.contains('/'), Code::BadName, format_args!("{name:?}"))?;
        let is_taken = self.clients().any(|(_, client)| client.name == name)
            || self.s3_keys.values().any(|key| key.name == name);
        require(!is_taken, Code::Exists, format_args!("client {name}"))
    }

    pub(crate) fn make_token(&mut self, hash: [u8; 32], masters: bool, now: u64) -> Answer<MasterReply> {
        let valid = self.tokens.iter().filter(|(_, token)| now < token.expires_ns);
        self.tokens = valid.map(|(hash, token)| (*hash, token.clone())).collect();
        if self.tokens.len() >= TOKENS_MAX && !self.tokens.contains_key(&hash) {
            return refuse(Code::Busy, "too many join tokens were made within an hour");
        }
        let more = MASTERS_DEFAULT.max(self.masters.len() as u64 + 1);
        let token =
            JoinToken { masters_max: if masters { more } else { 0 }, expires_ns: now + TOKEN_LIFETIME_NS };
        // A repeated request leaves the token as it is.
        self.tokens.get_or_insert(hash, token);
        Ok(MasterReply::Done)
    }

    pub(crate) fn add_client(
        &mut self,
        step: Step,
        key: PublicKey,
        name: String,
        rights: Rights,
        ms: Option<u64>,
    ) -> Answer<ClientNumber> {
        if self.clients.len() >= CLIENTS_MAX {
            return refuse(Code::Busy, "the cluster has its most clients; remove some");
        }
        let id = ClientNumber(self.next_client);
        self.put_client(id, ClientRecord { key, name, rights, expires_ns: step.log_time_after(ms) });
        Ok(id)
    }

    pub(crate) fn admit_master(
        &mut self,
        id: Option<u64>,
        key: PublicKey,
        name: String,
    ) -> Answer<Principal> {
        let is_used = |id: &u64| self.used_master_ids.contains_key(id);
        let lowest = || (1..).find(|id| !is_used(id)).expect("there are more numbers than masters");
        let id = id.unwrap_or_else(lowest);
        if id == 0 || is_used(&id) {
            return refuse(Code::Exists, format!("master {id}: choose an id that no master had"));
        }
        self.put_master(id, MemberRecord { key, name });
        Ok(Principal::Master(id))
    }

    pub(crate) fn mark_as_gateway(&mut self, id: ClientNumber) {
        self.gateways.insert(id, ());
    }

    pub(crate) fn mark_as_history_keeper(&mut self, id: ClientNumber) {
        self.history_keepers.add(id);
    }
}
