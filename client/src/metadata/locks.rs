//! Lock delegations: ranges of files in which a mount may lock on behalf of its programs.

use super::succession::Succession;
use crate::chunk::ChunkIo;
use crate::chunk::writer_ids::random_writer_ids;
use crate::masters::{Masters, unpack};
use crate::{Client, Error, Result};
use common::fence::WriterIds;
use common::wire::client_master::{MasterReply, MasterRequest, Mutation};
use common::{ClientId, Code, LockRange, LockRanges, Lockable};
use std::sync::Arc;
use std::time::Instant;

/// The lock delegations of a mount.
#[derive(Clone, Copy)]
pub struct LockClaims<'a> {
    masters: &'a Arc<Masters>,
    io: &'a ChunkIo,
}

impl Client {
    #[doc(hidden)]
    pub fn lock_claims(&self) -> LockClaims<'_> {
        LockClaims { masters: &self.inner.masters, io: &self.inner.io }
    }
}

impl LockClaims<'_> {
    /// Registers this client for lock delegations under a new id. Regular calls of `recalls` renew the
    /// delegations. If the delegations are lost, the stores fence the writes begun after this call.
    pub async fn begin_locks(self, name: String) -> Result<ClientId> {
        let ids = random_writer_ids();
        self.io.writer().switch_to(ids);
        let holder = ids.holder();
        self.masters.mutate(Mutation::BeginLocks { holder, name }).await.map(|_| holder)
    }

    /// Gets the delegations back that no other client has taken since the lease ran out. Returns the holder's
    /// present id, which later writes belong to, and its files. `None` if all are lost. After an error, ask again.
    pub async fn reclaim_locks(self, former: ClientId) -> Result<Option<(ClientId, Vec<Lockable>)>> {
        if let Err(error) = self.masters.mutate(Mutation::ReclaimLocks { holder: former }).await {
            let may_pass = matches!(error.code(), None | Some(Code::Busy | Code::TooManyLocks));
            return if may_pass { Err(error) } else { Ok(None) };
        }
        let MasterReply::Claims { holder, files } =
            self.masters.ask(MasterRequest::Claims { holder: former }).await?
        else {
            return Err(Error::Unexpected("claims"));
        };
        if holder != former {
            self.io.writer().switch_to(WriterIds::of_holder(holder));
        }
        Ok(Some((holder, files)))
    }

    /// Requests the delegation of a range. Returns all ranges that are delegated in the file, and whether
    /// that is the whole file only because no other client has asked. Refused with `Locked` or `Recalled`:
    /// then `lock_conflict` waits. With `patient`, the request waits behind those that came before.
    pub async fn claim(
        self,
        holder: ClientId,
        of: Lockable,
        range: LockRange,
        patient: bool,
    ) -> Result<(LockRanges, bool)> {
        match self.masters.mutate(Mutation::Claim { holder, of, range, patient }).await? {
            MasterReply::Claimed { ranges, wide } => Ok((ranges, wide)),
            _ => Err(Error::Unexpected("claim")),
        }
    }

    /// Releases a file's delegated ranges except for `keep`. `recalled` means another client wants them.
    pub async fn unclaim(
        self,
        holder: ClientId,
        of: Lockable,
        keep: LockRanges,
        recalled: bool,
    ) -> Result<()> {
        self.fence_doubtful_writes().await?;
        self.masters.mutate(Mutation::Unclaim { holder, of, keep, recalled }).await.map(drop)
    }

    /// Releases all lock delegations, and ends the registration.
    pub async fn end_locks(self, holder: ClientId) -> Result<()> {
        self.fence_doubtful_writes().await?;
        self.masters.mutate(Mutation::EndLocks { holder }).await.map(drop)
    }

    /// Has the writes that are in flight now fenced before the next release of a delegation.
    pub fn doubt_writes_in_flight(self) {
        let writer = self.io.writer();
        writer.mark_doubtful(&writer.session());
    }

    /// Makes the stores refuse the writes that this client has given up. The network could still deliver them,
    /// over the data of a lock's next holder. Other writes that the fence hits are repeated.
    async fn fence_doubtful_writes(&self) -> Result<()> {
        for ids in self.io.writer().retire_doubtful() {
            Succession { masters: self.masters, io: self.io }.fence_writes(ids).await?;
            self.io.writer().on_fence_enforced(ids);
        }
        Ok(())
    }

    /// Asks which delegations this client shall return, and renews its lock lease. Refused with `ClientEnded`
    /// if the lease has ended.
    pub async fn recalls(self, holder: ClientId, deadline: Instant) -> Result<Vec<Lockable>> {
        let reply = self.masters.ask_until(&MasterRequest::Recalls { holder }, deadline).await?;
        unpack!(reply, Recalls, "recalls")
    }

    /// Waits until a range can probably be delegated (`None`), or until the conflicting lock is known. With
    /// `patient` it also waits for locks that are in use. Refused with `Recalled` if neither happens within
    /// `LOCK_WAIT_MS`: then ask again.
    pub async fn lock_conflict(
        self,
        holder: ClientId,
        of: Lockable,
        range: LockRange,
        patient: bool,
    ) -> Result<Option<LockRange>> {
        let reply = self.masters.ask(MasterRequest::LockConflict { holder, of, range, patient }).await?;
        unpack!(reply, LockConflict, "locks")
    }
}
