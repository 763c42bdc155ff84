//! S3 keys: clients with a shared secret, which gateways check.

use super::Admin;
use crate::masters::unpack;
use crate::objects::S3Key;
use crate::support::error::{if_supported, needs_upgrade};
use crate::{Error, Result};
use common::ClientNumber;
use common::wire::access::{AccessReply, AccessRequest};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::wire::s3_keys::{NewS3Key, S3KeyItem};

pub(super) const S3_KEYS_UNSUPPORTED: &str = "the masters do not know S3 keys and gateways yet: upgrade them";

impl Admin<'_> {
    /// The valid S3 keys whose directories lie within that of this client, which must be a gateway.
    #[doc(hidden)]
    pub async fn s3_keys(self) -> Result<Vec<S3Key>> {
        let request = |last: Option<&S3Key>| {
            MasterRequest::Access(AccessRequest::S3Keys { after: last.map(|key| key.client) })
        };
        let page = |reply| match reply {
            MasterReply::Access(AccessReply::S3Keys { items, more }) => Ok((items, more)),
            _ => Err(Error::Unexpected("fetch S3 keys")),
        };
        if_supported(self.client.inner.masters.all_pages(request, page).await)?
            .ok_or_else(|| needs_upgrade(S3_KEYS_UNSUPPORTED))
    }

    /// Adds an S3 key, as an administrator. `remove_member` revokes it.
    pub async fn add_s3_key(self, key: NewS3Key) -> Result<ClientNumber> {
        key.check()?;
        match self.ask_about_s3(AccessRequest::AddS3Key(key)).await? {
            Some(AccessReply::S3KeyAdded(client)) => Ok(client),
            Some(_) => Err(Error::Unexpected("add an S3 key")),
            None => Err(needs_upgrade(S3_KEYS_UNSUPPORTED)),
        }
    }

    /// For administrators: all S3 keys, or those that a gateway gets, without their secrets.
    pub async fn list_s3_keys(self, known_to: Option<ClientNumber>) -> Result<Vec<S3KeyItem>> {
        let mut all: Vec<S3KeyItem> = vec![];
        loop {
            let request = AccessRequest::S3KeyItems { known_to, after: all.last().map(|key| key.client) };
            let (items, more) = match self.ask_about_s3(request).await? {
                Some(AccessReply::S3KeyItems { items, more }) => (items, more),
                Some(_) => return Err(Error::Unexpected("list S3 keys")),
                None => (vec![], false),
            };
            let is_last = !more || items.is_empty();
            all.extend(items);
            if is_last {
                return Ok(all);
            }
        }
    }

    /// For administrators: the clients that are gateways.
    pub async fn gateways(self) -> Result<Vec<ClientNumber>> {
        match self.ask_about_s3(AccessRequest::Gateways).await? {
            Some(AccessReply::Gateways(gateways)) => Ok(gateways),
            Some(_) => Err(Error::Unexpected("list gateways")),
            None => Ok(vec![]),
        }
    }

    /// Sends a request about S3 keys. Returns `None` if the masters are too old to decode it.
    async fn ask_about_s3(&self, request: AccessRequest) -> Result<Option<AccessReply>> {
        let reply = if_supported(self.client.ask(MasterRequest::Access(request)).await)?;
        reply.map(|reply| unpack!(reply, Access, "ask about S3 keys")).transpose()
    }
}
