//! Computes the digests of data while it is stored. MD5 and SHA are slower than a network, so for large data
//! each runs on a thread of its own.

use crate::body::checksum::{Algorithm, Checksum, Hasher};
use bytes::Bytes;
use client::objects::ContentTag;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};

/// Smaller bodies are hashed inline, which is faster than a handoff to another thread.
const BACKGROUND_BYTES_MIN: u64 = 256 * 1024;
/// Number of blocks queued for a hashing thread.
const QUEUED_BLOCKS_MAX: usize = 3;

/// One digest that is being computed.
pub enum DigestWorker {
    Inline(Hasher),
    Background(mpsc::Sender<Bytes>, JoinHandle<Hasher>),
}

impl DigestWorker {
    pub fn new(mut hasher: Hasher, length: u64) -> DigestWorker {
        if length < BACKGROUND_BYTES_MIN || matches!(hasher, Hasher::Crc(..)) {
            return DigestWorker::Inline(hasher);
        }
        let (sender, mut receiver) = mpsc::channel::<Bytes>(QUEUED_BLOCKS_MAX);
        // Take a blocking thread only while there is data, so that slow clients cannot exhaust the thread
        // pool.
        let task = tokio::spawn(async move {
            while let Some(first) = receiver.recv().await {
                let work = spawn_blocking(move || {
                    let queued = std::iter::from_fn(|| receiver.try_recv().ok());
                    std::iter::once(first).chain(queued).for_each(|block| hasher.update(&block));
                    (hasher, receiver)
                });
                (hasher, receiver) = join_task(work).await;
            }
            hasher
        });
        DigestWorker::Background(sender, task)
    }

    pub async fn update(&mut self, data: &Bytes) {
        match self {
            DigestWorker::Inline(hasher) => hasher.update(data),
            // If the task has ended, `finish` says why.
            DigestWorker::Background(sender, _) => drop(sender.send(data.clone()).await),
        }
    }

    pub async fn finish(self) -> Vec<u8> {
        match self {
            DigestWorker::Inline(hasher) => hasher.finish(),
            DigestWorker::Background(sender, task) => {
                drop(sender);
                join_task(task).await.finish()
            }
        }
    }
}

/// The result of a task that nobody aborts.
pub async fn join_task<T>(task: JoinHandle<T>) -> T {
    match task.await.map_err(|error| error.try_into_panic()) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is stopping, and drops the caller, too.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// The digests of an object or a part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Digests {
    pub md5: [u8; 16],
    /// The CRC that is stored with the object.
    pub crc: Checksum,
    /// The checksum in the client's algorithm, if that differs from the algorithm of `crc`.
    pub client_checksum: Option<Checksum>,
}

impl Digests {
    pub fn get(&self, algorithm: Algorithm) -> Option<&Checksum> {
        self.client_checksum.iter().chain([&self.crc]).find(|checksum| checksum.algorithm == algorithm)
    }

    /// The content tag for an object of `parts` parts; 0 means that it is no multipart upload.
    pub fn content_tag(&self, parts: u16) -> Option<ContentTag> {
        Some(ContentTag { md5: self.md5, parts, crc: self.crc.crc()? })
    }
}

pub struct BodyHasher {
    md5: DigestWorker,
    crc: (Algorithm, DigestWorker),
    client_checksum: Option<(Algorithm, DigestWorker)>,
}

impl BodyHasher {
    pub fn new(crc: Algorithm, of_client: Option<Algorithm>, length: u64) -> BodyHasher {
        let worker = |algorithm| (algorithm, DigestWorker::new(Hasher::new(algorithm), length));
        let other = of_client.filter(|algorithm| *algorithm != crc).map(worker);
        BodyHasher { md5: DigestWorker::new(Hasher::md5(), length), crc: worker(crc), client_checksum: other }
    }

    pub async fn update(&mut self, data: &Bytes) {
        self.md5.update(data).await;
        if let Some((_, worker)) = &mut self.client_checksum {
            worker.update(data).await;
        }
        self.crc.1.update(data).await;
    }

    pub async fn finish(self) -> Digests {
        let other = match self.client_checksum {
            Some((algorithm, worker)) => Some(checksum(algorithm, worker).await),
            None => None,
        };
        let md5 = self.md5.finish().await.try_into().expect("an MD5 has 16 bytes");
        let (algorithm, worker) = self.crc;
        Digests { md5, crc: checksum(algorithm, worker).await, client_checksum: other }
    }
}

async fn checksum(algorithm: Algorithm, worker: DigestWorker) -> Checksum {
    Checksum::new(algorithm, worker.finish().await).expect("the algorithm has made it")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn other_threads_compute_the_same_digests() {
        let mut results = vec![];
        for announced in [0, u64::MAX] {
            let mut hashing = BodyHasher::new(Algorithm::Crc32c, Some(Algorithm::Sha1), announced);
            for n in 0..200 {
                hashing.update(&vec![n; 1000].into()).await;
            }
            results.push(hashing.finish().await);
        }
        assert_eq!(results[0], results[1]);
    }
}
