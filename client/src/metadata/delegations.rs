//! Delegations of directories, for mounts that send their changes of names later.

use crate::masters::Masters;
use crate::{Client, Error, Result};
use common::ClientId;
use common::wire::client_master::{MasterReply, MasterRequest, Mutation};
use common::wire::delegation::{DelegationReply, DelegationRequest, DirectoryRecalls};
use std::sync::Arc;
use std::time::Instant;

/// The directories that are delegated to a mount.
#[derive(Clone, Copy)]
pub struct Delegations<'a> {
    masters: &'a Arc<Masters>,
}

impl Client {
    #[doc(hidden)]
    pub fn delegations(&self) -> Delegations<'_> {
        Delegations { masters: &self.inner.masters }
    }
}

impl Delegations<'_> {
    /// Registers this client for delegations of directories, under a new id. From now on its requests about
    /// names do not make the masters recall its own delegations.
    pub async fn begin_delegations(self, name: String) -> Result<ClientId> {
        let holder = ClientId(rand::random());
        self.delegation(DelegationRequest::Begin { holder, name }).await?;
        self.masters.set_delegation_holder(holder);
        Ok(holder)
    }

    /// Sends a request about delegations. Returns `None` if the reply is a plain acknowledgement.
    pub async fn delegation(self, request: DelegationRequest) -> Result<Option<DelegationReply>> {
        match self.masters.mutate(Mutation::Delegation(request)).await? {
            MasterReply::Delegation(reply) => Ok(Some(reply)),
            MasterReply::Done => Ok(None),
            _ => Err(Error::Unexpected("delegation")),
        }
    }

    /// Polls for recalled directories, and renews the delegations. `ClientEnded` means that they are lost.
    pub async fn delegation_recalls(self, holder: ClientId, deadline: Instant) -> Result<DirectoryRecalls> {
        match self.masters.ask_until(&MasterRequest::DelegationRecalls { holder }, deadline).await? {
            MasterReply::Delegation(DelegationReply::Recalls(recalls)) => Ok(recalls),
            _ => Err(Error::Unexpected("recalls of directories")),
        }
    }
}
