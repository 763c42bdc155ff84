//! Bounds the number of requests, and the memory of their bodies.

use crate::error::{Kind, Result};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const REQUESTS_MAX: usize = 512;
/// Memory for the data of all uploads.
const BUDGET_KIB: usize = 1024 * 1024;
/// The most that one upload takes: the writes under way, and the blocks that wait to be hashed.
const UPLOAD_BYTES_MAX: u64 = 16 << 20;
/// Smaller bodies never wait behind large ones. The number of requests bounds their memory.
const COUNTED_BYTES_MIN: u64 = 128 << 10;
/// How long an upload waits for memory. Clients wait for 30 s or longer.
const WAIT_MAX: Duration = Duration::from_secs(20);

pub struct Limits {
    requests: Arc<Semaphore>,
    memory: Arc<Semaphore>,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { requests: Semaphore::new(REQUESTS_MAX).into(), memory: Semaphore::new(BUDGET_KIB).into() }
    }
}

impl Limits {
    pub fn admit(&self) -> Result<OwnedSemaphorePermit> {
        let busy = |_| {
            Kind::SlowDown.because(format!("the gateway is answering {REQUESTS_MAX} requests; try again"))
        };
        self.requests.clone().try_acquire_owned().map_err(busy)
    }

    /// Waits for the memory with which so many bytes can be stored.
    pub async fn reserve(&self, length: u64) -> Result<Option<OwnedSemaphorePermit>> {
        if length < COUNTED_BYTES_MIN {
            return Ok(None);
        }
        let kib = length.min(UPLOAD_BYTES_MAX).div_ceil(1024) as u32;
        match tokio::time::timeout(WAIT_MAX, self.memory.clone().acquire_many_owned(kib)).await {
            Ok(Ok(permit)) => Ok(Some(permit)),
            _ => Err(Kind::SlowDown.because("other uploads use all memory of the gateway; try again")),
        }
    }
}
