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
pub(crate) struct QueuedFrame {
    /// The frame's header and body.
    pub head: Bytes,
    pub payload: Payload,
}

struct BufferedSocket {
    write: BufWriter<WriteHalf>,
    /// The rest of a frame that was written in part. It must be written before any other frame.
    partial_frame: Option<QueuedFrame>,
}

impl BufferedSocket {
    /// Whether a partial write has left data for the writer task to send.
    fn has_unsent(&self) -> bool {
        self.partial_frame.is_some() || self.write.get_ref().has_unsent()
    }

    /// Writes as much of a frame as the socket accepts without blocking. Gives the frame back if nothing was
    /// written.
    fn try_write(&mut self, frame: QueuedFrame) -> Result<(), QueuedFrame> {
        let QueuedFrame { mut head, mut payload } = frame;
        let parts: Vec<IoSlice> =
            std::iter::once(&head).chain(&payload).map(|part| IoSlice::new(part)).collect();
        let Ok(mut written) = self.write.get_mut().try_write_vectored(&parts) else {
            return Err(QueuedFrame { head, payload });
        };
        for part in std::iter::once(&mut head).chain(&mut payload) {
            let n = written.min(part.len());
            part.advance(n);
            written -= n;
        }
        payload.retain(|part| !part.is_empty());
        self.partial_frame =
            (!head.is_empty() || !payload.is_empty()).then_some(QueuedFrame { head, payload });
        Ok(())
    }

    async fn put(&mut self, frame: QueuedFrame) -> io::Result<()> {
        self.write.write_all(&frame.head).await?;
        for part in frame.payload {
            self.write.write_all(&part).await?;
        }
        Ok(())
    }
}

/// The writing half of a connection. A task of the connection owns the queue and writes frames of several
/// callers together.
pub(crate) struct FrameWriter {
    socket: Mutex<BufferedSocket>,
    /// Number of frames that are queued or taken from the queue, but not yet written. New frames must not
    /// overtake them.
    queued: AtomicUsize,
}

impl FrameWriter {
    pub fn new(write: WriteHalf) -> FrameWriter {
        let write = BufWriter::with_capacity(BUFFER_BYTES, write);
        FrameWriter {
            socket: Mutex::new(BufferedSocket { write, partial_frame: None }),
            queued: AtomicUsize::new(0),
        }
    }

    /// Queues a frame for the writer task. If the frame is `alone` and the queue is empty, batching gains
    /// nothing, so the caller writes it directly.
    pub fn put(&self, slot: mpsc::Permit<QueuedFrame>, mut frame: QueuedFrame, alone: bool) {
        if alone
            && let Ok(mut socket) = self.socket.try_lock()
            && self.queued.load(Ordering::Acquire) == 0
            && !socket.has_unsent()
        {
            match socket.try_write(frame) {
                Ok(()) if !socket.has_unsent() => return,
                // An empty frame wakes the connection's task, which first writes the rest of this one.
                Ok(()) => frame = QueuedFrame::default(),
                Err(unsent) => frame = unsent,
            }
        }
        self.queued.fetch_add(1, Ordering::AcqRel);
        slot.send(frame);
    }

    /// Writes all queued frames.
    pub async fn write(&self, first: QueuedFrame, queue: &mut mpsc::Receiver<QueuedFrame>) -> io::Result<()> {
        let mut socket = self.socket.lock().await;
        if let Some(partial_frame) = socket.partial_frame.take() {
            socket.put(partial_frame).await?;
        }
        let mut next = Some(first);
        let mut written = 0;
        while let Some(frame) = next {
            socket.put(frame).await?;
            written += 1;
            next = queue.try_recv().ok();
        }
        socket.write.flush().await?;
        self.queued.fetch_sub(written, Ordering::AcqRel);
        Ok(())
    }

    /// Shuts down the sending direction, even while other references to it exist.
    pub async fn shutdown(&self) {
        // If the other side is gone, an error does not matter.
        let _ = self.socket.lock().await.write.get_mut().shutdown().await;
    }

    /// Whether a frame waits to be written.
    #[cfg(test)]
    pub fn has_unsent(&self) -> bool {
        self.queued.load(Ordering::Acquire) > 0
    }

    /// Whether encrypted data waits for space in the socket.
    #[cfg(test)]
    pub fn has_unsent_ciphertext(&self) -> bool {
        self.socket.try_lock().expect("nothing is written").write.get_ref().has_unsent()
    }

    /// Makes the socket's send buffer small, so that it often takes only a part.
    #[cfg(test)]
    pub fn shrink_send_buffer(&self) {
        let socket = self.socket.try_lock().expect("nothing is written");
        socket.write.get_ref().socket().set_send_buffer_size(128 * 1024).expect("it is allowed");
    }

    /// Blocks all writes until the returned guard is dropped.
    #[cfg(test)]
    pub fn block_writes(&self) -> impl Sized {
        self.socket.try_lock().expect("nothing is written")
    }
}
