//! Bounds the number of requests, and the memory of their bodies. One caller cannot take all of either.

use crate::error::{Kind, Result};
use common::ClientNumber;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const REQUESTS_MAX: usize = 512;
/// Further requests, for callers that have at most `FEW_REQUESTS`.
const SPARE_REQUESTS: usize = 128;
const FEW_REQUESTS: usize = 16;
/// Memory for the data of all uploads.
const BUDGET_KIB: usize = 1024 * 1024;
/// The part of it that one caller can take.
const SHARE_KIB: usize = BUDGET_KIB / 8 * 7;
/// The most that one upload takes: the writes under way, and the blocks that wait to be hashed.
const UPLOAD_BYTES_MAX: u64 = 16 << 20;
/// Smaller bodies never wait behind large ones. The number of requests bounds their memory.
const COUNTED_BYTES_MIN: u64 = 128 << 10;
/// How long an upload waits for memory. Clients wait for 30 s or longer.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// The sender of a request. Signed URLs are given to strangers, so they count apart from their S3 key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Caller {
    pub s3_key: ClientNumber,
    pub has_url: bool,
}

pub struct Limits {
    requests: Arc<Semaphore>,
    spare: Arc<Semaphore>,
    memory: Arc<Semaphore>,
    /// Each running request has one reference to the memory of its caller.
    callers: Mutex<BTreeMap<Caller, Weak<Memory>>>,
}

/// The place of a request among those that run.
pub struct Permit {
    _place: OwnedSemaphorePermit,
    _caller: Arc<Memory>,
}

/// The memory that a caller can use.
#[derive(Clone)]
pub struct Memory {
    share: Arc<Semaphore>,
    all: Arc<Semaphore>,
}

/// Memory that is in use until this is dropped.
pub type Reserved = [OwnedSemaphorePermit; 2];

impl Default for Limits {
    fn default() -> Limits {
        let [requests, spare, memory] =
            [REQUESTS_MAX, SPARE_REQUESTS, BUDGET_KIB].map(|count| Arc::new(Semaphore::new(count)));
        Limits { requests, spare, memory, callers: Mutex::default() }
    }
}

impl Limits {
    pub fn admit(&self, caller: Caller) -> Result<(Permit, Memory)> {
        let mut callers = self.callers.lock().expect("never poisoned");
        let memory = callers.get(&caller).and_then(Weak::upgrade).unwrap_or_else(|| {
            let memory =
                Arc::new(Memory { share: Semaphore::new(SHARE_KIB).into(), all: self.memory.clone() });
            callers.retain(|_, memory| memory.strong_count() > 0);
            callers.insert(caller, Arc::downgrade(&memory));
            memory
        });
        let place = match self.requests.clone().try_acquire_owned() {
            Err(_) if Arc::strong_count(&memory) <= FEW_REQUESTS => self.spare.clone().try_acquire_owned(),
            place => place,
        };
        let busy = |_| {
            Kind::SlowDown.because(format!("the gateway is answering {REQUESTS_MAX} requests; try again"))
        };
        Ok((Permit { _place: place.map_err(busy)?, _caller: memory.clone() }, Memory::clone(&memory)))
    }
}

impl Memory {
    /// Waits for the memory with which so many bytes can be stored.
    pub async fn reserve(&self, length: u64) -> Result<Option<Reserved>> {
        if length < COUNTED_BYTES_MIN {
            return Ok(None);
        }
        let kib = length.min(UPLOAD_BYTES_MAX).div_ceil(1024) as u32;
        // The share comes first, so that others do not wait behind a caller that has used up its own.
        let both = async {
            let share = self.share.clone().acquire_many_owned(kib).await.ok()?;
            Some([share, self.all.clone().acquire_many_owned(kib).await.ok()?])
        };
        match tokio::time::timeout(WAIT_MAX, both).await {
            Ok(Some(reserved)) => Ok(Some(reserved)),
            _ => Err(Kind::SlowDown.because("other uploads use all memory of the gateway; try again")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn the_holder_of_a_url_leaves_places_and_memory_to_others() {
        let (limits, greedy) = (Limits::default(), Caller { s3_key: ClientNumber(1), has_url: true });
        let take_all = |caller| (0..1000).map_while(|_| limits.admit(caller).ok()).collect::<Vec<_>>();
        let reserve = |memory: &Memory| tokio::task::unconstrained(memory.reserve(u64::MAX)).now_or_never();
        let taken = take_all(greedy);
        let reserved: Vec<_> = taken.iter().filter_map(|(_, memory)| reserve(memory)).collect();
        assert_eq!((taken.len(), reserved.len()), (REQUESTS_MAX, 56));
        for other in [Caller { has_url: false, ..greedy }, Caller { s3_key: ClientNumber(2), ..greedy }] {
            let places = take_all(other);
            assert_eq!(places.len(), FEW_REQUESTS);
            assert!(matches!(reserve(&places[0].1), Some(Ok(Some(_)))));
        }
    }
}
