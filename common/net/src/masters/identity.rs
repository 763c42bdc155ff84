//! Asks a master for its identity.

use crate::{Conn, NetError};
use common::wire::client_master::{
    KnownMaster, MasterIdentity, MasterReply, MasterRequest, MasterVitals, Status,
};
use common::{Code, Refusal};
use futures::future::BoxFuture;
use std::time::Duration;

impl Conn {
    /// The status of the connected master; `None` on an error or timeout.
    pub fn status(&self, limit: Duration) -> BoxFuture<'_, Option<Status>> {
        Box::pin(async move {
            let (reply, _) = self.call(&MasterRequest::Status, 0, vec![], limit).await.ok()?;
            if let MasterReply::Status(status) = reply { Some(status) } else { None }
        })
    }

    /// What the master on the other side says of itself. Earlier builds refuse this with `BadBody`.
    pub fn vitals(&self, limit: Duration) -> BoxFuture<'_, Result<MasterVitals, NetError>> {
        Box::pin(async move {
            match self.call::<_, MasterReply>(&MasterRequest::Vitals, 0, vec![], limit).await? {
                (MasterReply::Vitals(vitals), _) => Ok(vitals),
                (reply, _) => Err(self.unexpected(reply)),
            }
        })
    }

    /// The identity of the master on the other side, and what it knows of its group.
    pub fn identify(&self, limit: Duration) -> BoxFuture<'_, Result<MasterIdentity, NetError>> {
        Box::pin(async move {
            match self.call::<_, MasterReply>(&MasterRequest::Identify, 0, vec![], limit).await {
                Ok((MasterReply::Identity(identity), _)) => return Ok(identity),
                // Masters of earlier builds do not know the request.
                Err(NetError::Refused { refusal, .. }) if refusal.code == Code::BadBody => {}
                Ok((reply, _)) => return Err(self.unexpected(reply)),
                Err(error) => return Err(error),
            }
            match self.call::<_, MasterReply>(&MasterRequest::Status, 0, vec![], limit).await? {
                (MasterReply::Status(status), _) => {
                    let known = |(id, addr, _)| KnownMaster { id, addr, directory: None };
                    Ok(MasterIdentity {
                        id: status.id,
                        directory: None,
                        listen: self.addr().into(),
                        leader: status.leader,
                        wall_ns: 0,
                        members: status.masters.into_iter().map(known).collect(),
                    })
                }
                (reply, _) => Err(self.unexpected(reply)),
            }
        })
    }

    fn unexpected(&self, reply: MasterReply) -> NetError {
        let refusal = match reply {
            MasterReply::Refused { code, about, .. } => Refusal { code, about },
            _ => Code::Unexpected.into(),
        };
        self.refused(refusal)
    }
}
