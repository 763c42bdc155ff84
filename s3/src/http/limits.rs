//! Bounds the number of requests, and the memory of their bodies. One caller cannot take all of either.
//!
//! Owners of S3 keys, users of presigned URLs or forms, and anonymous callers have separate pools, so one
//! class cannot starve another. All three share the connections to the stores.
//!
//! Each request has `OWN_BYTES` for its body, and reserves the rest from its pool. No wait for that has a time
//! limit, and the waits form no circle: an upload can go on without (`body::blocks`), and any other request
//! reserves only once.
//!
//! Beyond the memory that is counted here, all streams of the gateway's client share 128 MiB for longer
//! windows. A stream that gets none of that goes on without it.

use crate::http::error::{Kind, Result};
use common::ClientNumber;
use common::limits::WRITE_BYTES_MAX;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, Weak};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const REQUESTS_MAX: usize = 512;
/// Maximum number of concurrent anonymous reads. Each prefetches up to 2 MiB, or 3 MiB from stores on this
/// host, and more only from the shared 128 MiB.
const PUBLIC_REQUESTS_MAX: usize = 128;
/// Extra permits, reserved for callers with at most `LIGHT_CALLER_REQUESTS` running.
const SPARE_REQUESTS: usize = 128;
const LIGHT_CALLER_REQUESTS: usize = 16;
/// The memory that a request uses without reserving it. The request limit bounds the sum.
pub const OWN_BYTES: u64 = WRITE_BYTES_MAX as u64;
/// Memory that the requests of one pool can reserve.
const POOL_MEMORY_KIB: usize = 512 * 1024;
/// The part of `POOL_MEMORY_KIB` that one caller can take.
const CALLER_MEMORY_KIB: usize = POOL_MEMORY_KIB / 8 * 7;
/// Maximum of one reservation: the largest document with its parsed form, or the reads and writes that a copy has
/// in flight. Further ones come from the shared 128 MiB.
const RESERVED_BYTES_MAX: u64 = 16 << 20;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Caller {
    /// The caller has the secret of this S3 key.
    KeyOwner(ClientNumber),
    /// The caller has a URL or form that was signed with this S3 key.
    Presigned(ClientNumber),
    /// The request is not signed.
    Anonymous(IpAddr),
}

pub struct RequestLimits {
    key_owners: AdmissionPool,
    presigned: AdmissionPool,
    anonymous: AdmissionPool,
}

struct AdmissionPool {
    requests: Arc<Semaphore>,
    spare_requests: Arc<Semaphore>,
    memory: Arc<Semaphore>,
    /// Each caller's budget. Its reference count is the number of that caller's running requests.
    callers: Mutex<BTreeMap<Caller, Weak<MemoryBudget>>>,
}

/// A request's slot in the limit on concurrent requests.
pub struct RequestPermit {
    _slot: OwnedSemaphorePermit,
    _caller: Arc<MemoryBudget>,
}

/// The memory that a caller can use.
#[derive(Clone)]
pub struct MemoryBudget {
    caller_kib: Arc<Semaphore>,
    pool_kib: Arc<Semaphore>,
}

/// Memory that is in use until this is dropped.
#[derive(Debug)]
pub struct MemoryPermit {
    _of_caller: OwnedSemaphorePermit,
    _of_pool: OwnedSemaphorePermit,
}

impl Default for RequestLimits {
    fn default() -> RequestLimits {
        let [signers, presigned, anonymous] =
            [REQUESTS_MAX, REQUESTS_MAX, PUBLIC_REQUESTS_MAX].map(AdmissionPool::new);
        RequestLimits { key_owners: signers, presigned, anonymous }
    }
}

impl RequestLimits {
    pub fn admit(&self, caller: Caller) -> Result<(RequestPermit, MemoryBudget)> {
        match caller {
            Caller::KeyOwner(_) => self.key_owners.admit(caller),
            Caller::Presigned(_) => self.presigned.admit(caller),
            Caller::Anonymous(_) => self.anonymous.admit(caller),
        }
    }
}

impl AdmissionPool {
    fn new(requests: usize) -> AdmissionPool {
        let [requests, spare, memory] =
            [requests, SPARE_REQUESTS, POOL_MEMORY_KIB].map(|count| Arc::new(Semaphore::new(count)));
        AdmissionPool { requests, spare_requests: spare, memory, callers: Mutex::default() }
    }

    fn admit(&self, caller: Caller) -> Result<(RequestPermit, MemoryBudget)> {
        let mut callers = self.callers.lock().expect("never poisoned");
        let memory = callers.get(&caller).and_then(Weak::upgrade).unwrap_or_else(|| {
            let memory = Arc::new(MemoryBudget {
                caller_kib: Semaphore::new(CALLER_MEMORY_KIB).into(),
                pool_kib: self.memory.clone(),
            });
            callers.retain(|_, memory| memory.strong_count() > 0);
            callers.insert(caller, Arc::downgrade(&memory));
            memory
        });
        let place = match self.requests.clone().try_acquire_owned() {
            Err(_) if Arc::strong_count(&memory) <= LIGHT_CALLER_REQUESTS => {
                self.spare_requests.clone().try_acquire_owned()
            }
            place => place,
        };
        let busy = |_| Kind::SlowDown.because("the gateway is answering too many requests; try again");
        Ok((
            RequestPermit { _slot: place.map_err(busy)?, _caller: memory.clone() },
            MemoryBudget::clone(&memory),
        ))
    }
}

impl MemoryBudget {
    /// Reserves memory, waiting if necessary.
    pub async fn reserve(&self, bytes: u64) -> MemoryPermit {
        let kib = bytes.min(RESERVED_BYTES_MAX).div_ceil(1024) as u32;
        // Acquire from the caller's share first, so that a caller who has exhausted it does not block the
        // pool's queue.
        let share = self.caller_kib.clone().acquire_many_owned(kib).await.expect("never closed");
        let pool = self.pool_kib.clone().acquire_many_owned(kib).await.expect("never closed");
        MemoryPermit { _of_caller: share, _of_pool: pool }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    /// Takes all that a caller can get. Returns the numbers of its requests and large copies, and their
    /// permits.
    fn take_all(limits: &RequestLimits, caller: Caller) -> ((usize, usize), impl Sized + use<>) {
        let reserve =
            |memory: &MemoryBudget| tokio::task::unconstrained(memory.reserve(u64::MAX)).now_or_never();
        let taken: Vec<_> = (0..1000).map_while(|_| limits.admit(caller).ok()).collect();
        let reserved: Vec<_> = taken.iter().filter_map(|(_, memory)| reserve(memory)).collect();
        ((taken.len(), reserved.len()), (taken, reserved))
    }

    #[tokio::test]
    async fn one_caller_leaves_places_and_memory_to_others() {
        for caller in [Caller::KeyOwner, Caller::Presigned] {
            let limits = RequestLimits::default();
            let (greedy, _held) = take_all(&limits, caller(ClientNumber(1)));
            assert_eq!(greedy, (REQUESTS_MAX, 28));
            assert_eq!(take_all(&limits, caller(ClientNumber(2))).0, (LIGHT_CALLER_REQUESTS, 4));
        }
    }

    #[tokio::test]
    async fn guests_and_strangers_take_nothing_from_those_who_sign() {
        let limits = RequestLimits::default();
        let others = (0..20).flat_map(|n| {
            [Caller::Presigned(ClientNumber(n.into())), Caller::Anonymous([127, 0, 0, n].into())]
        });
        let held: Vec<_> = others.map(|caller| take_all(&limits, caller)).collect();
        assert_eq!(held.last().unwrap().0, (0, 0));
        assert_eq!(take_all(&limits, Caller::KeyOwner(ClientNumber(1))).0, (REQUESTS_MAX, 28));
    }
}
