//! The writing half of a connection, which many callers share. Frames are written whole and in order.

use crate::Payload;
use crate::connection::stream::WriteHalf;
use bytes::{Buf, Bytes};
use std::io::{self, IoSlice};
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::io::{AsyncWriteExt, BufWriter};
use tokio::sync::{Mutex, mpsc};

/// Size of the buffer in bytes. One system call writes many small messages.
const BUFFER_BYTES: usize = 32 * 1024;

#[derive(Default)]
pub(crate) struct Queued {
    /// The frame's header and body.
    pub head: Bytes,
    pub payload: Payload,
}

struct Half {
    write: BufWriter<WriteHalf>,
    /// The rest of a frame that was written in part. It must be written before any other frame.
    rest: Option<Queued>,
}

impl Half {
    /// Whether a partial write has left data for the writer task to send.
    fn is_behind(&self) -> bool {
        self.rest.is_some() || self.write.get_ref().is_behind()
    }

    /// Writes as much of a frame as the socket accepts without blocking. Gives the frame back if nothing was
    /// written.
    fn begin(&mut self, frame: Queued) -> Result<(), Queued> {
        let Queued { mut head, mut payload } = frame;
        let parts: Vec<IoSlice> =
            std::iter::once(&head).chain(&payload).map(|part| IoSlice::new(part)).collect();
        let Ok(mut written) = self.write.get_mut().try_write_vectored(&parts) else {
            return Err(Queued { head, payload });
        };
        for part in std::iter::once(&mut head).chain(&mut payload) {
            let n = written.min(part.len());
            part.advance(n);
            written -= n;
        }
        payload.retain(|part| !part.is_empty());
        self.rest = (!head.is_empty() || !payload.is_empty()).then_some(Queued { head, payload });
        Ok(())
    }

    async fn put(&mut self, frame: Queued) -> io::Result<()> {
        self.write.write_all(&frame.head).await?;
        for part in frame.payload {
            self.write.write_all(&part).await?;
        }
        Ok(())
    }
}

/// The writing half of a connection. A task of the connection owns the queue and writes frames of several
/// callers together.
pub(crate) struct Out {
    half: Mutex<Half>,
    /// Number of frames that are queued or taken from the queue, but not yet written. New frames must not
    /// overtake them.
    queued: AtomicUsize,
}

impl Out {
    pub fn new(write: WriteHalf) -> Out {
        let write = BufWriter::with_capacity(BUFFER_BYTES, write);
        Out { half: Mutex::new(Half { write, rest: None }), queued: AtomicUsize::new(0) }
    }

    /// Queues a frame for the writer task. If the frame is `alone` and the queue is empty, batching gains
    /// nothing, so the caller writes it directly.
    pub fn put(&self, slot: mpsc::Permit<Queued>, mut frame: Queued, alone: bool) {
        if alone
            && let Ok(mut half) = self.half.try_lock()
            && self.queued.load(Ordering::Acquire) == 0
            && !half.is_behind()
        {
            match half.begin(frame) {
                Ok(()) if !half.is_behind() => return,
                // An empty frame wakes the connection's task, which first writes the rest of this one.
                Ok(()) => frame = Queued::default(),
                Err(unsent) => frame = unsent,
            }
        }
        self.queued.fetch_add(1, Ordering::AcqRel);
        slot.send(frame);
    }

    /// Writes all queued frames.
    pub async fn write(&self, first: Queued, queue: &mut mpsc::Receiver<Queued>) -> io::Result<()> {
        let mut half = self.half.lock().await;
        if let Some(rest) = half.rest.take() {
            half.put(rest).await?;
        }
        let mut next = Some(first);
        let mut written = 0;
        while let Some(frame) = next {
            half.put(frame).await?;
            written += 1;
            next = queue.try_recv().ok();
        }
        half.write.flush().await?;
        self.queued.fetch_sub(written, Ordering::AcqRel);
        Ok(())
    }

    /// Shuts down the sending direction, even while other references to it exist.
    pub async fn shutdown(&self) {
        // If the other side is gone, an error does not matter.
        let _ = self.half.lock().await.write.get_mut().shutdown().await;
    }

    /// Whether a frame waits to be written.
    #[cfg(test)]
    pub fn is_behind(&self) -> bool {
        self.queued.load(Ordering::Acquire) > 0
    }

    /// Whether encrypted data waits for space in the socket.
    #[cfg(test)]
    pub fn has_encrypted(&self) -> bool {
        self.half.try_lock().expect("nothing is written").write.get_ref().is_behind()
    }

    /// Makes the socket's send buffer small, so that it often takes only a part.
    #[cfg(test)]
    pub fn shrink(&self) {
        let half = self.half.try_lock().expect("nothing is written");
        half.write.get_ref().socket().set_send_buffer_size(128 * 1024).expect("it is allowed");
    }

    /// Blocks all writes until the returned guard is dropped.
    #[cfg(test)]
    pub fn hold(&self) -> impl Sized {
        self.half.try_lock().expect("nothing is written")
    }
}
