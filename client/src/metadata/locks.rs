//! Lock delegations: ranges of files in which a mount may lock on behalf of its programs.

use crate::chunk::writer_ids::random_writer_ids;
use crate::masters::unpack;
use crate::{Client, Error, Result};
use common::fence::WriterIds;
use common::limits::LIST_PAGE_MAX;
use common::wire::client_master::{LockItem, MasterReply, MasterRequest, Mutation};
use common::{ClientId, Code, Feature, LockRange, LockRanges, Lockable};
use std::time::Instant;

impl Client {
    /// Registers this client for lock delegations under a new id. Regular calls of `recalls` renew the
    /// delegations. If the delegations are lost, the stores fence the writes begun after this call.
    #[doc(hidden)]
    pub async fn begin_locks(&self, name: String) -> Result<ClientId> {
        let ids = random_writer_ids();
        self.inner.io.writer().switch_to(ids);
        let holder = ids.holder();
        self.mutate(Mutation::BeginLocks { holder, name }).await.map(|_| holder)
    }

    /// Gets the delegations back that no other client has taken since the lease ran out. Returns the holder's
    /// present id, which later writes belong to, and its files. `None` if all are lost. After an error, ask again.
    #[doc(hidden)]
    pub async fn reclaim_locks(&self, former: ClientId) -> Result<Option<(ClientId, Vec<Lockable>)>> {
        if let Err(error) = self.mutate(Mutation::ReclaimLocks { holder: former }).await {
            let may_pass = matches!(error.code(), None | Some(Code::Busy | Code::TooManyLocks));
            return if may_pass { Err(error) } else { Ok(None) };
        }
        let MasterReply::Claims { holder, files } =
            self.ask(MasterRequest::Claims { holder: former }).await?
        else {
            return Err(Error::Unexpected("claims"));
        };
        if holder != former {
            self.inner.io.writer().switch_to(WriterIds::of_holder(holder));
        }
        Ok(Some((holder, files)))
    }

    /// Requests the delegation of a range. Returns all ranges that are delegated in the file, and whether
    /// that is the whole file only because no other client has asked. Refused with `Locked` or `Recalled`:
    /// then `lock_conflict` waits. With `patient`, the request waits behind those that came before.
    #[doc(hidden)]
    pub async fn claim(
        &self,
        holder: ClientId,
        of: Lockable,
        range: LockRange,
        patient: bool,
    ) -> Result<(LockRanges, bool)> {
        match self.mutate(Mutation::Claim { holder, of, range, patient }).await? {
            MasterReply::Claimed { ranges, wide } => Ok((ranges, wide)),
            _ => Err(Error::Unexpected("claim")),
        }
    }

    /// Releases a file's delegated ranges except for `keep`. `recalled` means another client wants them.
    #[doc(hidden)]
    pub async fn unclaim(
        &self,
        holder: ClientId,
        of: Lockable,
        keep: LockRanges,
        recalled: bool,
    ) -> Result<()> {
        self.fence_doubtful_writes().await?;
        self.mutate(Mutation::Unclaim { holder, of, keep, recalled }).await.map(drop)
    }

    /// Releases all lock delegations, and ends the registration.
    #[doc(hidden)]
    pub async fn end_locks(&self, holder: ClientId) -> Result<()> {
        self.fence_doubtful_writes().await?;
        self.mutate(Mutation::EndLocks { holder }).await.map(drop)
    }

    /// Has the writes that are in flight now fenced before the next release of a delegation.
    #[doc(hidden)]
    pub fn doubt_writes_in_flight(&self) {
        let writer = self.inner.io.writer();
        writer.mark_doubtful(&writer.session());
    }

    /// Makes the stores refuse the writes that this client has given up. The network could still deliver them,
    /// over the data of a lock's next holder. Other writes that the fence hits are repeated.
    async fn fence_doubtful_writes(&self) -> Result<()> {
        for ids in self.inner.io.writer().retire_doubtful() {
            self.fence_writes(ids).await?;
            self.inner.io.writer().on_fence_enforced(ids);
        }
        Ok(())
    }

    /// Asks which delegations this client shall return, and renews its lock lease. Refused with `ClientEnded`
    /// if the lease has ended.
    #[doc(hidden)]
    pub async fn recalls(&self, holder: ClientId, deadline: Instant) -> Result<Vec<Lockable>> {
        let reply = self.inner.masters.ask_until(&MasterRequest::Recalls { holder }, deadline).await?;
        unpack!(reply, Recalls, "recalls")
    }

    /// Waits until a range can probably be delegated (`None`), or until the conflicting lock is known. With
    /// `patient` it also waits for locks that are in use. Refused with `Recalled` if neither happens within
    /// `LOCK_WAIT_MS`: then ask again.
    #[doc(hidden)]
    pub async fn lock_conflict(
        &self,
        holder: ClientId,
        of: Lockable,
        range: LockRange,
        patient: bool,
    ) -> Result<Option<LockRange>> {
        let reply = self.ask(MasterRequest::LockConflict { holder, of, range, patient }).await?;
        unpack!(reply, LockConflict, "locks")
    }

    /// For administrators: revokes all locks of a holder. On return, the holder's outstanding writes are
    /// fenced, and other clients can acquire the locks.
    pub async fn evict(&self, holder: ClientId) -> Result<()> {
        self.wait_for_feature(Feature::Fences, |what| tracing::info!("waiting for {what}")).await?;
        self.mutate(Mutation::Evict { holder }).await.map(drop)
    }

    /// All lock delegations.
    pub async fn locks(&self) -> Result<Vec<LockItem>> {
        self.all_locks(|after| MasterRequest::Locks { after, limit: LIST_PAGE_MAX }).await
    }

    /// The lock delegations that silent clients get back on their return, unless others take them first.
    pub async fn lapsed_locks(&self) -> Result<Vec<LockItem>> {
        match self.all_locks(|after| MasterRequest::LapsedLocks { after, limit: LIST_PAGE_MAX }).await {
            Err(error) if error.code() == Some(Code::BadBody) => Ok(vec![]),
            listed => listed,
        }
    }

    async fn all_locks(
        &self,
        after: fn(Option<(Lockable, ClientId)>) -> MasterRequest,
    ) -> Result<Vec<LockItem>> {
        let request = |last: Option<&LockItem>| after(last.map(|item| (item.of, item.holder)));
        let page = |reply| match reply {
            MasterReply::Locks { items, more } => Ok((items, more)),
            _ => Err(Error::Unexpected("locks")),
        };
        self.inner.masters.all_pages(request, page).await
    }
}
