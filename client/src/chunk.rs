//! Reads and writes one chunk: chooses replicas, repeats requests under the same number, and verifies
//! checksums. The time limits here are those for a local network. They grow with the round trip to the store.

pub(crate) mod connections;
pub(crate) mod direct_read;
pub(crate) mod early_read;

use crate::support::boot_time::boot_time;
use crate::support::error::ASK;
use crate::support::in_flight::{OpenRequest, Requests};
use crate::{Client, Error, Result};
use bytes::Bytes;
use client_core::replica_choice::{first_asked, in_turn};
use client_core::{Attempts, RetryAction, Ticket, next_after};
use common::limits::{INLINE_BYTES_MAX, LOCATED_BYTES_MAX, PIECE_BYTES_MAX};
use common::wire::client_chunk::{ClientChunk, ClientChunkReply};
use common::wire::client_master::{MasterReply, MasterRequest};
use common::wire::local::FileTicket;
use common::wire::{ChunkConfig, Piece};
use common::{Code, Epoch, Refusal, RequestId, Serial, StoreId};
use common_net::{Buffer, Conn, NetError, Patience};
use connections::{Class, is_far};
use direct_read::{LocalRead, LocatedRange, Uncached};
use early_read::EarlyRead;
use futures::future::BoxFuture;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Time limit for one attempt of a write. The primary may be waiting for a new configuration.
pub(crate) const WRITE_LIMIT: Duration = Duration::from_millis(700);
/// A transfer along the chain of stores fails if no fragment has passed the chain for this time, in
/// milliseconds. If writes take long, the limit is longer.
pub(crate) const PUSH_QUIET_MS: u64 = 700;
/// Time limit for such a transfer, even if fragments pass the chain.
const PUSH_MOST: Duration = Duration::from_secs(10);
/// From the third unanswered attempt of a write on, its time limit is doubled, at most this often. The links
/// may be too busy for all who use them.
const DOUBLED_MAX: u32 = 3;
/// Time limits for one attempt of a read: without any progress, and in all.
const READ: Patience = Patience { quiet: Duration::from_millis(1000), most: Duration::from_secs(10) };
/// Time limit for asking a replica for the state of a chunk.
const STAT_LIMIT: Duration = Duration::from_millis(1000);
/// The same on a connection for data. After that, the store is asked again on the other one.
const EARLY_LIMIT: Duration = Duration::from_millis(25);
/// With this many requests waiting there, it would take too long.
const EARLY_WAITING_MAX: usize = 16;
/// Time limit for asking the masters whether a store has another address.
const TABLE_LIMIT: Duration = Duration::from_millis(100);
/// A read of more than this many bytes can take long on a shared link. As long as data arrives from the first
/// replica, the client asks no other one before `SLOW_READ` has passed, since that would only make the links
/// busier.
const LARGE_READ_BYTES: u32 = INLINE_BYTES_MAX as u32;
/// See `LARGE_READ_BYTES`.
const SLOW_READ: Duration = Duration::from_millis(1000);
/// Pause between two attempts: the first, and the maximum.
pub(crate) const RETRY: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));

/// The place of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WritePlace {
    pub offset: u64,
}

/// The state of a chunk at one of its replicas.
#[derive(Clone, Debug)]
pub struct ReplicaView {
    /// Its store.
    pub store: StoreId,
    /// Length of the data that it knows to be committed, in bytes.
    pub length: u64,
    /// The epoch.
    pub epoch: Epoch,
    /// Last sequence number that it knows to be committed.
    pub committed: Serial,
    /// Last sequence number that is durable there.
    pub applied: Serial,
}

/// A failed attempt: the reason, and what to do next.
pub(crate) struct FailedAttempt {
    pub last: String,
    /// The refusal, if a server has answered.
    pub refusal: Option<Refusal>,
    pub next: RetryAction,
    /// Whether the store could not be reached, or serves no requests.
    pub silent: bool,
}

impl FailedAttempt {
    pub fn net(error: NetError) -> FailedAttempt {
        match error {
            NetError::Refused { refusal, .. } => FailedAttempt::refused(refusal),
            other => FailedAttempt {
                last: other.to_string(),
                refusal: None,
                next: RetryAction::Refresh,
                silent: true,
            },
        }
    }

    pub fn refused(refusal: Refusal) -> FailedAttempt {
        let next =
            if refusal.code == Code::NoSuchStore { RetryAction::Refresh } else { next_after(refusal.code) };
        // A store without a lease serves no requests. If a client reports it, the masters choose another
        // primary.
        let silent = refusal.code == Code::NotInSession;
        FailedAttempt { last: refusal.to_string(), refusal: Some(refusal), next, silent }
    }
}

/// The refusal for a write that is not sent because the client has lost its locks.
pub(crate) fn locks_are_lost() -> Refusal {
    Refusal::new(Code::ClientEnded, "locks were lost before this was written")
}

/// Whether the chunk was deleted, or has forgotten the client's requests. In both cases an earlier attempt
/// may have appended the record, and others may have read it.
fn is_gone(refusal: &Refusal) -> bool {
    matches!(refusal.code, Code::NoSuchChunk | Code::OutsideWindow)
}

/// Whether a store that refuses a write with this code has not taken the write. With other codes, it can
/// refuse one that it and other replicas already have.
fn was_refused_at_once(code: Code) -> bool {
    matches!(
        code,
        Code::StaleEpoch
            | Code::UnknownEpoch
            | Code::NotPrimary
            | Code::Busy
            | Code::PieceMissing
            | Code::NoCapability
    )
}

impl Client {
    /// Writes to a chunk, at an offset or at its end. The write takes effect exactly once, because all
    /// attempts have the same request number.
    pub(crate) async fn write_chunk(
        &self,
        config: &mut ChunkConfig,
        offset: Option<u64>,
        data: Bytes,
    ) -> Result<WritePlace> {
        self.write_unless(&AtomicBool::new(false), config, offset, data).await
    }

    /// Like `write_chunk`, but sends nothing (more) after `void` was set.
    pub(crate) async fn write_unless(
        &self,
        void: &AtomicBool,
        config: &mut ChunkConfig,
        offset: Option<u64>,
        data: Bytes,
    ) -> Result<WritePlace> {
        self.write_as(&self.inner.writes, void, config, offset, data).await
    }

    /// Writes at an offset to which a write with an unknown outcome was sent before. It gets an id of its
    /// own, so that other writes need not wait for it.
    pub(crate) async fn write_anew(
        &self,
        void: &AtomicBool,
        config: &mut ChunkConfig,
        offset: u64,
        data: Bytes,
    ) -> Result<WritePlace> {
        self.write_as(&Requests::new(1), void, config, Some(offset), data).await
    }

    fn write_as<'a>(
        &'a self,
        requests: &'a Requests,
        void: &'a AtomicBool,
        config: &'a mut ChunkConfig,
        offset: Option<u64>,
        data: Bytes,
    ) -> BoxFuture<'a, Result<WritePlace>> {
        Box::pin(async move {
            let open = requests.begin().await;
            let (primary, handle) = (config.primary, config.handle);
            let what = std::fmt::from_fn(move |f| write!(f, "{primary} to write to {handle}"));
            self.inner.waits.on(what, self.write_until_answered(void, config, offset, data, &open)).await
        })
    }

    async fn write_until_answered(
        &self,
        void: &AtomicBool,
        config: &mut ChunkConfig,
        offset: Option<u64>,
        data: Bytes,
        open: &OpenRequest<'_>,
    ) -> Result<WritePlace> {
        let request = open.id();
        let began = Instant::now();
        let deadline = began + self.inner.config.deadline;
        let mut pause = RETRY.0;
        let mut chain = self.chain(config);
        let inline = (data.len() <= INLINE_BYTES_MAX).then(|| Piece::of(&data));
        let mut pushed = inline.is_some();
        let mut attempts = Attempts::of_write();
        // An attempt was sent, and it is unknown whether the store has taken it.
        let mut may_be_done = false;
        // The refusal of the data, after an earlier `Write` got no answer.
        let mut refused = None;
        let mut silent = 0u32;
        let handle = config.handle;
        let unknown = |last: String| {
            let action = format!("write {} bytes to {}", data.len(), handle);
            Err(Error::Unknown { action, ms: began.elapsed().as_millis() as u64, last })
        };
        loop {
            let mut sent = false;
            let longer = 1 << silent.saturating_sub(1).min(DOUBLED_MAX);
            let tried = async {
                if !pushed {
                    self.push_timed(config, &chain, request, &data).await?;
                    pushed = true;
                }
                self.look_at_locks();
                if void.load(Ordering::Acquire) {
                    let refusal = locks_are_lost();
                    return Ok(if may_be_done { unknown(refusal.to_string()) } else { Err(refusal.into()) });
                }
                // Nothing is sent until the primary is reached, however long that takes.
                self.conn(config.primary, Class::Control).await.map_err(FailedAttempt::net)?;
                if !attempts.begin(boot_time()) {
                    return Ok(unknown("the chunk may not remember it any more".into()));
                }
                sent = true;
                self.commit(config, offset, &data, open, inline.clone(), WRITE_LIMIT * longer).await
            };
            let tried = tried.await;
            let refusal = match &tried {
                Ok(Err(Error::Refused(refusal))) => Some(refusal),
                Ok(_) => None,
                Err(miss) => miss.refusal.as_ref(),
            };
            // The retry has the same request number, so the write still takes effect only once.
            if refusal.is_some_and(|r| r.code == Code::DiskFull) && self.room_comes(deadline).await {
                continue;
            }
            let miss = match tried {
                Ok(Err(Error::Refused(r))) if may_be_done && offset.is_none() && is_gone(&r) => {
                    return unknown(r.to_string());
                }
                Ok(done) => return done,
                Err(miss) => miss,
            };
            self.inner.counts.on_retry();
            may_be_done |= sent && miss.refusal.as_ref().is_none_or(|r| !was_refused_at_once(r.code));
            tracing::debug!(
                chunk = %config.handle, epoch = config.epoch.0, primary = %config.primary, %request, pushed,
                ms = began.elapsed().as_millis() as u64, next = ?miss.next, last = miss.last, "retrying a write"
            );
            silent += u32::from(sent && miss.refusal.is_none());
            // A final refusal before any `Write` was sent: nothing was written.
            if let (RetryAction::GiveUp, false, Some(refusal)) =
                (miss.next, attempts.have_begun(), &miss.refusal)
            {
                return Err(refusal.clone().into());
            }
            if let (RetryAction::GiveUp, Some(refusal)) = (miss.next, &miss.refusal) {
                // An earlier attempt may have succeeded. If so, the primary answers one more `Write` without
                // data.
                pushed = true;
                refused = Some(refusal.clone());
                continue;
            }
            let lost = refused.is_some() && miss.next == RetryAction::PushAgain;
            if lost || Instant::now() + pause >= deadline {
                return unknown(refused.map_or(miss.last, |r| r.to_string()));
            }
            match miss.next {
                RetryAction::PushAgain => {
                    // A server of the chain does not answer. It is unknown which one.
                    chain.iter().filter(|m| **m != config.primary).for_each(|m| self.inner.conns.suspect(*m));
                    // Send the data to the primary alone, which forwards it to the others.
                    pushed = inline.is_some();
                    chain = vec![config.primary];
                }
                RetryAction::Refresh => {
                    let before = (config.epoch, config.primary);
                    match self.refresh(config, 0, miss.silent, deadline).await {
                        Err(Error::Refused(r)) if may_be_done && offset.is_none() && is_gone(&r) => {
                            return unknown(r.to_string());
                        }
                        refreshed => refreshed?,
                    }
                    if config.primary != before.1 {
                        pushed = inline.is_some() || refused.is_some();
                    }
                    if config.epoch != before.0 {
                        // Replicas that were removed must not be in the chain any more.
                        chain = vec![config.primary];
                        continue;
                    }
                }
                RetryAction::Wait | RetryAction::Elsewhere | RetryAction::GiveUp => {}
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RETRY.1);
        }
    }

    /// The stores that forward the data, in order: those in the client's rack first, whether they are primary
    /// or not. If a replica is suspected, only the primary gets the data, and forwards it to the others.
    fn chain(&self, config: &ChunkConfig) -> Vec<StoreId> {
        if config.members.iter().any(|m| self.inner.conns.is_suspect(self.inner.masters.cluster(), *m)) {
            return vec![config.primary];
        }
        let mut chain = config.members.clone();
        let rack = &self.inner.config.rack;
        if !rack.is_empty() {
            chain.sort_by_key(|s| self.inner.conns.rack(*s).as_ref() != Some(rack));
        }
        chain
    }

    /// Asks the masters where the stores are now. Without an answer, the known addresses are tried.
    fn ask_for_addresses(&self) -> BoxFuture<'_, ()> {
        let asked = async { drop(self.within(TABLE_LIMIT, self.stores()).await) };
        Box::pin(asked)
    }

    pub(crate) async fn conn(&self, store: StoreId, class: Class) -> std::result::Result<Conn, NetError> {
        if self.inner.conns.may_have_moved(store, class) {
            self.ask_for_addresses().await;
        }
        self.inner.conns.get(self.inner.masters.cluster(), store, class).await
    }

    /// A distant client waits until its deadline as long as data moves.
    fn patience_on(&self, conn: &Conn, near: Patience) -> Patience {
        match is_far(conn.round_trip()) {
            true => Patience { most: near.most.max(self.inner.config.deadline), ..near },
            false => near,
        }
    }

    /// Sends data along the chain, and measures the time that it takes.
    async fn push_timed(
        &self,
        config: &ChunkConfig,
        chain: &[StoreId],
        request: RequestId,
        data: &Bytes,
    ) -> std::result::Result<(), FailedAttempt> {
        let timeout = || self.inner.pushing.lock().expect("never poisoned");
        let (began, then) = (Instant::now(), *timeout());
        let patience = Patience { quiet: Duration::from_millis(then.ms()), most: PUSH_MOST };
        let pushed = self.push(config, chain, request, data, patience).await;
        match &pushed {
            Ok(()) => timeout().answered(began.elapsed().as_millis() as u64),
            Err(miss) if miss.refusal.is_none() => timeout().late(then),
            Err(_) => {}
        }
        pushed
    }

    /// Sends the fragments of a write along the chain, all at the same time.
    async fn push(
        &self,
        config: &ChunkConfig,
        chain: &[StoreId],
        request: RequestId,
        data: &Bytes,
        patience: Patience,
    ) -> std::result::Result<(), FailedAttempt> {
        let again =
            |last: String| FailedAttempt { last, refusal: None, next: RetryAction::PushAgain, silent: false };
        let first_is_away = |e: NetError| {
            // The first store of the chain cannot be reached, but the primary may be. If the first store is
            // the primary, the masters must learn of it.
            if chain[0] == config.primary { FailedAttempt::net(e) } else { again(e.to_string()) }
        };
        let conn = self.conn(chain[0], Class::Bulk).await;
        let conn = conn.map_err(first_is_away)?;
        let (passed, patience) = (self.inner.conns.chain(chain), self.patience_on(&conn, patience));
        let mut answers = vec![];
        for (index, at) in (0..data.len()).step_by(PIECE_BYTES_MAX).enumerate() {
            let part = data.slice(at..(at + PIECE_BYTES_MAX).min(data.len()));
            let msg = ClientChunk::Push {
                request,
                handle: config.handle,
                index: index as u16,
                total: data.len() as u32,
                chain: chain[1..].to_vec(),
                piece: Piece::of(&part),
            };
            let chunk = (config, chain[0]);
            let sent = self.send_to_store(&conn, chunk, msg, vec![part], Some(passed.clone())).await;
            answers.push(sent.map_err(|e| again(e.to_string()))?);
        }
        for answer in answers {
            match conn.answer_patiently(answer, patience, &passed).await {
                Ok((ClientChunkReply::Staged, _)) => {}
                Ok((ClientChunkReply::Refused(refusal), _))
                    if refusal.code == Code::NotInSession && chain[0] != config.primary =>
                {
                    return Err(again(refusal.to_string()));
                }
                Ok((ClientChunkReply::Refused(refusal), _)) => return Err(FailedAttempt::refused(refusal)),
                Ok(_) => return Err(again("an answer that does not fit a push".into())),
                // Any server of a longer chain can be the one that does not answer.
                Err(e) if chain.len() > 1 => return Err(again(e.to_string())),
                Err(e) => return Err(first_is_away(e)),
            }
        }
        Ok(())
    }

    async fn commit(
        &self,
        config: &ChunkConfig,
        offset: Option<u64>,
        data: &Bytes,
        open: &OpenRequest<'_>,
        inline: Option<Piece>,
        limit: Duration,
    ) -> std::result::Result<Result<WritePlace>, FailedAttempt> {
        let Ticket { request, lowest } = open.ticket();
        let payload = if inline.is_some() { vec![data.clone()] } else { vec![] };
        let create = config.sealed.is_none().then(|| config.clone());
        let msg = ClientChunk::Write {
            request,
            lowest,
            handle: config.handle,
            offset,
            len: data.len() as u32,
            inline,
            create,
        };
        let conn = self.conn(config.primary, Class::Control).await.map_err(FailedAttempt::net)?;
        let chunk = (config, config.primary);
        match self.call_store(&conn, chunk, msg, payload, limit).await.map_err(FailedAttempt::net)? {
            ClientChunkReply::Written { offset, .. } => Ok(Ok(WritePlace { offset })),
            ClientChunkReply::Refused(refusal) => {
                let miss = FailedAttempt::refused(refusal.clone());
                if miss.next == RetryAction::GiveUp { Ok(Err(refusal.into())) } else { Err(miss) }
            }
            _ => Ok(Err(Error::unexpected("write"))),
        }
    }

    /// Asks the masters for the current configuration of a chunk. If `snapshot` is not 0, the result is the
    /// chunk with the data of that snapshot. `silent` reports that the primary could not be reached.
    pub(crate) fn refresh<'a>(
        &'a self,
        config: &'a mut ChunkConfig,
        snapshot: u64,
        silent: bool,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (handle, before) = (config.handle, config.primary);
            let request = match silent {
                true => MasterRequest::PrimarySilent { handle, epoch: config.epoch },
                false => MasterRequest::Config { handle, snapshot },
            };
            let mut answer = self.inner.masters.ask(&request, deadline).await;
            if silent && snapshot > 0 && answer.is_ok() {
                answer = self.inner.masters.ask(&MasterRequest::Config { handle, snapshot }, deadline).await;
            }
            match answer {
                Ok(MasterReply::Config(now)) => {
                    let sealed = config.sealed.or(now.sealed);
                    *config = ChunkConfig { sealed, ..now };
                }
                Ok(_) => return Err(Error::unexpected("config")),
                // Too few replicas are live. They may return before the deadline.
                Err(Error::Refused(r)) if r.code == Code::Frozen => {}
                Err(e) => return Err(e),
            }
            if config.members.iter().any(|m| self.inner.conns.rack(*m).is_none()) || silent {
                self.stores().await?;
            }
            if silent && config.primary == before {
                self.inner.conns.needs(self.inner.masters.cluster(), before);
            }
            Ok(())
        })
    }

    /// Reads a range of a chunk, or less if the chunk ends before. All data is verified. If `snapshot` is not
    /// 0, the data is that of the snapshot.
    pub(crate) fn read_chunk<'a>(
        &'a self,
        config: &'a ChunkConfig,
        snapshot: u64,
        offset: u64,
        len: u32,
    ) -> BoxFuture<'a, Result<Vec<Bytes>>> {
        Box::pin(async move {
            let deadline = Instant::now() + self.inner.config.deadline;
            let mut config = config.clone();
            let mut pause = RETRY.0;
            let mut tries = 0;
            loop {
                if self.reads_here() && snapshot == 0 {
                    let order = self.local_order(&config, offset, tries);
                    if let Some(data) = self.read_here(&config, &order, offset, len).await {
                        return Ok(vec![data]);
                    }
                }
                let order = self.remote_order(&config, offset, tries);
                let last = match self.read_hedged(&config, &order, offset, len).await {
                    Ok(data) => return Ok(data),
                    Err(miss) => miss,
                };
                if Instant::now() + pause >= deadline {
                    return Err(Error::Unreadable { what: config.handle.to_string(), last });
                }
                self.inner.counts.on_retry();
                // The other replicas may need the primary's commit point. The masters replace it only if it is gone.
                self.refresh(&mut config, snapshot, tries % 2 == 1, deadline).await?;
                // No replica has answered. The servers may have restarted with other addresses.
                self.stores().await?;
                order.iter().for_each(|store| self.inner.conns.needs(self.inner.masters.cluster(), *store));
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(RETRY.1);
                tries += 1;
            }
        })
    }

    /// The replicas in the order of their turns for an offset, but those in the client's rack first.
    fn order(&self, config: &ChunkConfig, offset: u64, stripe_bytes: u64, tries: usize) -> Vec<StoreId> {
        let mut order = in_turn((config.handle, &config.members), offset, stripe_bytes, tries);
        let rack = &self.inner.config.rack;
        if !rack.is_empty() {
            order.sort_by_key(|s| self.inner.conns.rack(*s).as_ref() != Some(rack));
        }
        order
    }

    /// The order for direct reads on this host. It stays the same within a range that a store locates.
    pub(crate) fn local_order(&self, config: &ChunkConfig, offset: u64, tries: usize) -> Vec<StoreId> {
        self.order(config, offset, LOCATED_BYTES_MAX.into(), tries)
    }

    /// The order in which replicas are asked over the network.
    fn remote_order(&self, config: &ChunkConfig, offset: u64, tries: usize) -> Vec<StoreId> {
        let mut order = self.order(config, offset, PIECE_BYTES_MAX as u64, tries);
        let (conns, rack) = (&self.inner.conns, &self.inner.config.rack);
        let near = |store: &StoreId| conns.rack(*store).as_ref() == Some(rack);
        let as_near = order.iter().take_while(|store| rack.is_empty() || near(store) == near(&order[0]));
        let waiting: Vec<usize> = as_near.map(|store| conns.waiting(*store, Class::Bulk)).collect();
        if let Some(passed) = order.get_mut(..=first_asked(&waiting)) {
            passed.rotate_right(1);
        }
        order
    }

    /// Whether the client may read from the disks of stores on this host. Their files contain the data of all, so
    /// stores refuse that to a client that is limited to a directory.
    pub(crate) fn reads_here(&self) -> bool {
        self.inner.config.reads_here && !self.inner.masters.capabilities().are_needed()
    }

    /// Whether the client knows where a range is on the disk of a store on this host. If there is such a
    /// store, the client asks it.
    pub(crate) async fn is_placed(
        &self,
        config: &ChunkConfig,
        order: &[StoreId],
        offset: u64,
        len: u32,
    ) -> bool {
        let (handle, local, len) = (config.handle, &self.inner.local, len as usize);
        if local.knows(handle, offset, len) {
            return true;
        }
        if local.are_away(order) {
            return false;
        }
        let Some(from) = local.wants(handle, offset, len) else { return false };
        // Only one task at a time asks for a range, and the others wait for the answer. So it must not be the
        // caller's: a stream whose reader pauses would keep the turn.
        let (client, config, order) = (self.clone(), config.clone(), order.to_vec());
        let asked = tokio::spawn(async move {
            let local = &client.inner.local;
            let _turn = local.turn(handle, from).lock().await;
            if !local.knows(handle, offset, len)
                && let Some(from) = local.wants(handle, offset, len)
            {
                client.locate(&config, &order, from).await;
            }
        });
        asked.await.is_ok() && local.knows(handle, offset, len)
    }

    /// Reads a range from the disk of a store on this host; `None` if that is not possible for the whole
    /// range.
    async fn read_here(
        &self,
        config: &ChunkConfig,
        order: &[StoreId],
        offset: u64,
        len: u32,
    ) -> Option<Bytes> {
        if !self.is_placed(config, order, offset, len).await {
            return None;
        }
        let (handle, local) = (config.handle, self.inner.local.clone());
        // The read may have to wait for the disk.
        let read = move || {
            let mut out = Buffer::new(len as usize);
            let read = local.read(handle, offset, &mut out, Uncached::Wait);
            matches!(read, LocalRead::Read(_)).then(|| out.into())
        };
        tokio::task::spawn_blocking(read).await.ok()?
    }

    /// Asks the first of these stores that is on this host where a range is, beginning at `from`, and
    /// remembers the answer.
    async fn locate(&self, config: &ChunkConfig, order: &[StoreId], from: u32) {
        let told = async {
            let (handle, cluster, order) = (config.handle, self.inner.masters.cluster(), order.to_vec());
            let local = self.inner.local.clone();
            let is_secured = self.inner.config.credentials.get().is_some();
            // The search for the store may have to wait.
            let search = move || match is_secured {
                true => Some((local.listener(cluster, &order)?, None)),
                false => local.neighbour(cluster, &order).map(|store| (store.id(), Some(store))),
            };
            let (id, store) = tokio::task::spawn_blocking(search).await.ok()??;
            let conn = self.conn(id, Class::Control).await.ok()?;
            if is_secured && !conn.is_near() {
                // Another process has taken the store's name.
                self.inner.local.is_away(id);
                return None;
            }
            let len = LOCATED_BYTES_MAX - from % LOCATED_BYTES_MAX;
            let msg = ClientChunk::Locate { handle, offset: from.into(), len };
            let (reply, frame) = conn.call(&msg, config.epoch.0, vec![], STAT_LIMIT).await.ok()?;
            match reply {
                ClientChunkReply::Located { session, token: stamp, len, places } => {
                    let store = match store {
                        Some(store) => store,
                        None => {
                            let ticket = FileTicket::new(frame.payload[..].try_into().ok()?);
                            let local = self.inner.local.clone();
                            let connect = move || local.store(cluster, id, Some(ticket));
                            tokio::task::spawn_blocking(connect).await.ok()??
                        }
                    };
                    let window = LocatedRange { store, handle, session, token: stamp, from, len, places };
                    window.is_sound().then_some(window)
                }
                _ => None,
            }
        };
        match told.await {
            Some(window) => self.inner.local.add(window),
            None => self.inner.local.not_now(config.handle, from),
        }
    }

    /// Asks replicas in this order. The next one is asked if one refuses, cannot be reached, or is slow.
    async fn read_hedged(
        &self,
        config: &ChunkConfig,
        order: &[StoreId],
        offset: u64,
        len: u32,
    ) -> std::result::Result<Vec<Bytes>, String> {
        use futures::stream::{FuturesUnordered, StreamExt};
        let mut under_way = FuturesUnordered::new();
        let mut rest = order.iter();
        let mut last = String::from("no replica is known");
        let mut asked = None;
        let began = Instant::now();
        let mut asked_at = began;
        let hedge_after = {
            let hedge = self.inner.hedge.lock().expect("never poisoned");
            Duration::from_micros(hedge.after_us())
        };
        let mut wait = hedge_after;
        loop {
            if under_way.is_empty() {
                (asked, asked_at, wait) = (rest.next(), Instant::now(), hedge_after);
                match asked {
                    Some(store) => under_way.push(self.read_one(config, *store, offset, len)),
                    None => return Err(last),
                }
            }
            match tokio::time::timeout(wait, under_way.next()).await {
                Ok(Some(Ok(data))) => {
                    let us = began.elapsed().as_micros() as u64;
                    self.inner.hedge.lock().expect("never poisoned").answered(us);
                    return Ok(data);
                }
                Ok(Some(Err(why))) => last = why,
                Ok(None) => {}
                Err(_) => {
                    let round_trip = self.inner.conns.round_trip(order);
                    let quiet = round_trip.for_transfer(hedge_after);
                    let early = quiet.saturating_sub(asked_at.elapsed());
                    wait = if early.is_zero() { hedge_after } else { early };
                    let comes = |store: &StoreId| self.inner.conns.is_heard(*store, Class::Bulk, quiet);
                    let may_be_slow =
                        is_far(round_trip) || len > LARGE_READ_BYTES && began.elapsed() < SLOW_READ;
                    if !early.is_zero() || may_be_slow && asked.is_some_and(comes) {
                        continue;
                    }
                    if let Some(store) = rest.next() {
                        self.inner.counts.on_hedged_read();
                        (asked, asked_at) = (Some(store), Instant::now());
                        under_way.push(self.read_one(config, *store, offset, len));
                    } else if let Some(answer) = under_way.next().await {
                        match answer {
                            Ok(data) => return Ok(data),
                            Err(why) => last = why,
                        }
                    }
                }
            }
        }
    }

    async fn read_one(
        &self,
        config: &ChunkConfig,
        store: StoreId,
        offset: u64,
        len: u32,
    ) -> std::result::Result<Vec<Bytes>, String> {
        self.read_from(config, store, offset, len).await.map_err(|(_, why)| why)
    }

    /// Reads from one replica. If the store refuses, the error contains the code.
    pub(crate) async fn read_from(
        &self,
        config: &ChunkConfig,
        store: StoreId,
        offset: u64,
        len: u32,
    ) -> std::result::Result<Vec<Bytes>, (Option<Code>, String)> {
        let failed = |why: String| (None, why);
        let conn = self.conn(store, Class::Bulk).await.map_err(|e| failed(e.to_string()))?;
        let msg = ClientChunk::Read { handle: config.handle, offset, len, stale: false };
        let answer = self.send_to_store(&conn, (config, store), msg, vec![], None).await;
        let answer = answer.map_err(|e| failed(e.to_string()))?;
        let answer = conn
            .answer_patiently::<ClientChunkReply>(
                answer,
                self.patience_on(&conn, READ),
                conn.receive_progress(),
            )
            .await;
        let (reply, frame) = answer.map_err(|e| failed(e.to_string()))?;
        match reply {
            ClientChunkReply::Data { pieces } => verified(&pieces, frame.payload, len)
                .ok_or_else(|| failed(format!("{store}: the bytes do not match their checksums"))),
            ClientChunkReply::Refused(refusal) => Err((Some(refusal.code), format!("{store}: {refusal}"))),
            _ => Err(failed(format!("{store}: an answer that does not fit a read"))),
        }
    }

    /// The committed length of an open chunk and its last sequence number, from its primary. For a sealed
    /// chunk the number is 0. `config` is updated if another store is the primary by now.
    pub(crate) fn chunk_length<'a>(
        &'a self,
        config: &'a mut ChunkConfig,
        snapshot: u64,
    ) -> BoxFuture<'a, Result<(u64, Serial)>> {
        Box::pin(async move {
            let began = Instant::now();
            let deadline = began + self.inner.config.deadline;
            let mut pause = RETRY.0;
            loop {
                if let Some(sealed) = config.sealed {
                    return Ok((sealed, Serial(0)));
                }
                let (last, silent) = match self.stat_replica(config, config.primary).await {
                    Ok((length, view)) => return Ok((length, view.committed)),
                    Err(miss) if miss.next == RetryAction::GiveUp => (miss.last, false),
                    Err(miss) => (miss.last, miss.silent),
                };
                if Instant::now() + pause >= deadline {
                    let action = format!("{ASK}for the length of {}", config.handle);
                    return Err(Error::Unknown { action, ms: began.elapsed().as_millis() as u64, last });
                }
                self.refresh(config, snapshot, silent, deadline).await?;
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(RETRY.1);
            }
        })
    }

    pub(crate) async fn stat_replica(
        &self,
        config: &ChunkConfig,
        store: StoreId,
    ) -> std::result::Result<(u64, ReplicaView), FailedAttempt> {
        let conn = self.conn(store, Class::Control).await.map_err(FailedAttempt::net)?;
        let msg = ClientChunk::Stat { handle: config.handle };
        let answer = self.call_store(&conn, (config, store), msg, vec![], STAT_LIMIT).await;
        state_in(answer.map_err(FailedAttempt::net)?, store)
    }

    /// Asks the primary for the state of a chunk, and right after that for its first bytes. It answers in this order, so the
    /// bytes contain all writes up to the number in its first answer. `None` if that takes long: the connection is one for
    /// data, since small requests must not wait behind these bytes.
    pub(crate) fn stat_and_read<'a>(
        &'a self,
        config: &'a ChunkConfig,
        len: u32,
    ) -> BoxFuture<'a, Option<((u64, ReplicaView), EarlyRead)>> {
        Box::pin(async move {
            let (store, handle, began) = (config.primary, config.handle, Instant::now());
            if self.inner.conns.waiting(store, Class::Bulk) > EARLY_WAITING_MAX {
                return None;
            }
            // From a distant store, the bytes would be too old when they arrive, and would be requested again.
            let conn = self.conn(store, Class::Bulk).await.ok().filter(|conn| !is_far(conn.round_trip()))?;
            let send = async |msg| self.send_to_store(&conn, (config, store), msg, vec![], None).await.ok();
            let asked = send(ClientChunk::Stat { handle }).await?;
            let read = send(ClientChunk::Read { handle, offset: 0, len, stale: false }).await?;
            let seen = state_in(conn.answer(asked, EARLY_LIMIT).await.ok()?.0, store).ok()?;
            Some((seen, EarlyRead::new(conn, read, len, began)))
        })
    }

    pub(crate) async fn replica_view(&self, config: &ChunkConfig, store: StoreId) -> Result<ReplicaView> {
        let view = self.stat_replica(config, store).await;
        view.map(|(_, view)| view).map_err(|miss| Error::Unreadable {
            what: format!("{} on {store}", config.handle),
            last: miss.last,
        })
    }
}

fn state_in(
    answer: ClientChunkReply,
    store: StoreId,
) -> std::result::Result<(u64, ReplicaView), FailedAttempt> {
    match answer {
        ClientChunkReply::Stat { length, epoch, committed, applied, .. } => {
            Ok((length, ReplicaView { store, length, epoch, committed, applied }))
        }
        ClientChunkReply::Refused(refusal) => Err(FailedAttempt::refused(refusal)),
        _ => Err(FailedAttempt {
            last: "an answer that does not fit".into(),
            refusal: None,
            next: RetryAction::GiveUp,
            silent: false,
        }),
    }
}

/// The data of a read, if it matches its checksums and is not longer than requested.
pub(crate) fn verified(pieces: &[Piece], payload: Bytes, len: u32) -> Option<Vec<Bytes>> {
    let mut out = vec![];
    let mut rest = payload;
    let mut total = 0;
    for piece in pieces {
        if piece.invalid().is_some() || piece.len as usize > rest.len() {
            return None;
        }
        let bytes = rest.split_to(piece.len as usize);
        piece.verify(&bytes).ok()?;
        total += piece.len;
        out.push(bytes);
    }
    (rest.is_empty() && total <= len).then_some(out)
}

#[cfg(test)]
mod tests;
