//! Requests of administrators about the members of a cluster with certificates.

use super::Admin;
use crate::admin::s3_keys::S3_KEYS_UNSUPPORTED;
use crate::masters::unpack;
use crate::support::error::{if_supported, needs_upgrade};
use crate::{ClientFile, Error, Result};
use common::wire::Caller;
use common::wire::access::{AccessReply, AccessRequest, Applicant, MemberItem, PlainCaller, Role};
use common::wire::client_master::{MasterReply, MasterRequest, Status};
use common::{ClientNumber, Code, Feature, FileId, Principal, PublicKey, Refusal, Secret};
use common_net::{Conn, NetError, Token, new_key, public_key};
use std::collections::BTreeMap;
use std::time::Duration;

/// Time limit for connecting to a master, and for its answer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// How many paths of typical length fit into one reply.
const PATHS_PER_REQUEST: usize = 256;

/// Who can use a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Security {
    /// Everybody who reaches the ports.
    Open,
    /// Everybody who reaches the ports, although members have certificates already.
    Permissive,
    /// Members with a certificate only.
    Closed,
}

impl Admin<'_> {
    /// Requests a certificate for a new member. Returns the member and its credential file, which holds the
    /// only copy of the locally generated private key.
    pub async fn admit(self, name: &str, role: Role) -> Result<(Principal, ClientFile)> {
        self.admit_with_key(name, role, &new_key().0).await
    }

    /// Like `admit`, with a private key that the caller has made and saved. If the caller is interrupted, it
    /// can repeat the call with that key, and gets the same member.
    pub async fn admit_with_key(
        self,
        name: &str,
        role: Role,
        secret: &Secret,
    ) -> Result<(Principal, ClientFile)> {
        let masters = self.masters_with_certificates().await?;
        let key = public_key(secret).map_err(|error| Refusal::new(Code::BadArgument, error))?;
        // Masters of earlier builds know all roles except history keepers and gateways.
        let why = match role {
            Role::HistoryKeeper { .. } => {
                "the masters do not know clients that keep history yet: upgrade them"
            }
            _ => S3_KEYS_UNSUPPORTED,
        };
        // The request is idempotent: for a known key, the masters return the same certificate.
        let request = AccessRequest::Admit { applicant: Applicant { key, role, name: name.into() } };
        let reply = if_supported(self.client.ask(MasterRequest::Access(request)).await)?
            .ok_or_else(|| needs_upgrade(why))?;
        let MasterReply::Access(AccessReply::Certificate { who, der, authorities }) = reply else {
            return Err(Error::Unexpected("admit"));
        };
        let cluster = self.client.inner.masters.cluster();
        let file = ClientFile::of_member(cluster, &masters, &authorities, &der, secret);
        Ok((who, file))
    }

    /// All members of the cluster that have a certificate.
    pub async fn members(self) -> Result<Vec<MemberItem>> {
        self.masters_with_certificates().await?;
        let request = |last: Option<&MemberItem>| {
            MasterRequest::Access(AccessRequest::Members { after: last.map(|member| member.who) })
        };
        let page = |reply| match reply {
            MasterReply::Access(AccessReply::Members { items, more }) => Ok((items, more)),
            _ => Err(Error::Unexpected("members")),
        };
        self.client.inner.masters.all_pages(request, page).await
    }

    /// For administrators: the clients that cannot destroy snapshots or the trash.
    pub async fn history_keepers(self) -> Result<Vec<ClientNumber>> {
        match if_supported(self.client.ask(MasterRequest::Access(AccessRequest::HistoryKeepers)).await)? {
            Some(MasterReply::Access(AccessReply::HistoryKeepers(clients))) => Ok(clients),
            Some(_) => Err(Error::Unexpected("list clients that keep history")),
            // Masters of an earlier build have no history keepers.
            None => Ok(vec![]),
        }
    }

    /// For administrators: the present paths of directories to which members are limited. Masters of an
    /// earlier build return no paths.
    #[doc(hidden)]
    pub async fn paths_of_directories(self, directories: &[FileId]) -> Result<BTreeMap<FileId, Vec<u8>>> {
        let mut paths = BTreeMap::new();
        for directories in directories.chunks(PATHS_PER_REQUEST) {
            if let Some(reply) =
                if_supported(self.client.ask(MasterRequest::Paths { directories: directories.into() }).await)?
            {
                paths.extend(unpack!(reply, Paths, "paths")?);
            }
        }
        Ok(paths)
    }

    /// Removes a member. When the call returns, all servers refuse that member.
    pub async fn remove_member(self, who: Principal) -> Result<()> {
        self.ask_about_access(AccessRequest::Remove { who }).await.map(drop)
    }

    /// Creates a new certificate authority. All members renew their certificates automatically; certificates
    /// of the old authority are accepted until `finish_rotation`.
    pub async fn rotate_authority(self) -> Result<()> {
        self.ask_about_access(AccessRequest::Rotate).await.map(drop)
    }

    /// Ends trust in all authorities but the latest. Without `anyway`, the masters refuse while a member has
    /// no certificate from the latest authority.
    pub async fn finish_rotation(self, anyway: bool) -> Result<()> {
        let request =
            if anyway { AccessRequest::FinishRotationAnyway } else { AccessRequest::FinishRotation };
        self.ask_about_access(request).await.map(drop)
    }

    /// Whether this client has a certificate.
    pub fn has_certificate(self) -> bool {
        self.client.inner.masters.certificate().exists()
    }

    /// The identity in this client's certificate.
    pub fn principal(self) -> Option<Principal> {
        self.client.inner.masters.certificate().principal()
    }

    /// Who can use the cluster.
    pub async fn security(self) -> Result<Security> {
        let status = self.status().await?;
        if !self.has_certificate() {
            // The masters serve this client without a certificate, so they serve everybody.
            return Ok(Security::Open);
        }
        let ms = CONNECT_TIMEOUT.as_millis() as u64;
        let unknown = |last| Error::unanswered_query("the leading master without a certificate", ms, last);
        let leader = status.masters.iter().find(|(id, ..)| Some(*id) == status.leader);
        let (_, addr, _) = leader.ok_or_else(|| unknown("no master leads".into()))?;
        let limit = self.client.inner.masters.group().round_trip().for_reply(CONNECT_TIMEOUT);
        let conn = match Conn::dial(addr, Caller::Client, self.client.inner.masters.cluster(), limit).await {
            Err(NetError::Refused { .. }) => return Ok(Security::Closed),
            dialled => dialled.map_err(|error| unknown(error.to_string()))?,
        };
        // For a minute after the end of the permissive mode, masters still accept the connection.
        match conn.call(&MasterRequest::Stores, 0, vec![], limit).await {
            Ok((MasterReply::Refused { .. }, _)) | Err(NetError::Refused { .. }) => Ok(Security::Closed),
            Ok(_) => Ok(Security::Permissive),
            Err(error) => Err(unknown(error.to_string())),
        }
    }

    /// Sets whether callers need a certificate. When this returns, all stores act accordingly.
    pub async fn require_certificates(self, required: bool) -> Result<()> {
        self.ask_about_access(AccessRequest::SetSecurity { required }).await.map(drop)
    }

    /// The callers that are connected to the leader without a certificate.
    pub async fn callers_without_certificate(self) -> Result<Vec<PlainCaller>> {
        match self.ask_about_access(AccessRequest::PlainCallers).await? {
            MasterReply::Access(AccessReply::PlainCallers(callers)) => Ok(callers),
            _ => Err(Error::Unexpected("callers without a certificate")),
        }
    }

    /// Makes a join token: a line of text with which another host becomes a chunkserver, and with `masters`
    /// also a master. The masters learn only the hash of its secret.
    pub async fn make_join_token(self, masters: bool) -> Result<String> {
        let addrs = self.masters_with_certificates().await?;
        // A master keeps its credential file up to date, so use the authorities in it. After a restore, a
        // master's request for a certificate would fail for a while.
        let authorities = match self.client.inner.config.credentials.get() {
            Some(own) if matches!(own.principal(), Some(Principal::Master(_))) => own.authorities().to_vec(),
            _ => self.trusted_authorities().await?,
        };
        // Until a rotation is finished, the masters show certificates of the earlier authority.
        let (Some(addr), Some(authority)) = (addrs.into_iter().next(), authorities.last()) else {
            return Err(Error::Unexpected("certify"));
        };
        let token = Token::new(addr, self.client.inner.masters.cluster(), *authority);
        let request = AccessRequest::MakeToken { hash: token.hash(), masters };
        self.client.ask(MasterRequest::Access(request)).await?;
        Ok(token.to_string())
    }

    async fn ask_about_access(&self, request: AccessRequest) -> Result<MasterReply> {
        self.masters_with_certificates().await?;
        self.client.ask(MasterRequest::Access(request)).await
    }

    /// The addresses of all masters, the leader's first. Fails unless all masters support certificates, since
    /// earlier builds cannot decode these requests.
    async fn masters_with_certificates(&self) -> Result<Vec<String>> {
        let status = self.status().await?;
        if !status.has(Feature::Certificates) {
            let about =
                "not all masters know certificates yet; `cairn admin status` names those that are waited for";
            return Err(needs_upgrade(about));
        }
        Ok(master_addresses(status))
    }

    /// Switches to a certificate of the latest authority at once, without the usual wait for all stores to
    /// trust that authority. For an administrator who is about to finish a rotation.
    ///
    /// # Errors
    /// The credential file cannot be written, or the masters do not answer.
    #[doc(hidden)]
    pub async fn renew_now(self) -> std::result::Result<(), String> {
        self.client.inner.masters.certificate().renew_now(&self.client.inner.masters).await
    }

    /// The authorities that the masters trust: two during a rotation, and otherwise one.
    #[doc(hidden)]
    pub async fn trusted_authorities(self) -> Result<Vec<PublicKey>> {
        Ok(self.client.inner.masters.request_certificate().await?.1)
    }
}

/// The addresses of all masters, the leader's first: a join token holds one address, which must be live.
fn master_addresses(mut status: Status) -> Vec<String> {
    common::cold::sort_by_key(&mut status.masters, |(id, ..)| Some(*id) != status.leader);
    status.masters.into_iter().map(|(_, addr, _)| addr).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_join_token_names_the_leader() {
        let status = Status {
            id: 3,
            leader: Some(2),
            term: 1,
            applied: 1,
            last_log: 1,
            snapshot: 0,
            masters: [1, 2, 3].map(|id| (id, format!("10.0.0.{id}:7000"), true)).to_vec(),
            files: 0,
            chunks: 0,
            degraded: 0,
            stores: (0, 0),
            digest: (0, 0),
            rules: (4, 4),
        };
        assert_eq!(master_addresses(status), ["10.0.0.2:7000", "10.0.0.1:7000", "10.0.0.3:7000"]);
    }
}
