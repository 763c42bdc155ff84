//! Buffers for fragments of file data, which are reused. New memory would cost about as much time as the data
//! itself, since the kernel must find pages for it and fill them with zeros.

use bytes::Bytes;
use common::limits::PIECE_BYTES_MAX;
use std::mem::take;
use std::ops::{Deref, DerefMut};
use std::sync::Mutex;

/// Number of unused buffers that are kept. They take at most 32 MiB, which four streams of a mount read ahead.
const POOL_BUFFERS_MAX: usize = 128;
/// Only lengths from this up to `PIECE_BYTES_MAX` use the pool. Other lengths are allocated normally.
const POOLED_BYTES_MIN: usize = PIECE_BYTES_MAX / 4;

/// Unused buffers of `PIECE_BYTES_MAX`.
static POOL: Mutex<Vec<Vec<u8>>> = Mutex::new(vec![]);

/// A buffer that returns to a pool when dropped. It can contain old data, so its owner must overwrite all of
/// it.
#[derive(Debug)]
pub struct Buffer {
    bytes: Vec<u8>,
    len: usize,
}

impl Buffer {
    pub fn new(len: usize) -> Buffer {
        let bytes = if (POOLED_BYTES_MIN..=PIECE_BYTES_MAX).contains(&len) {
            POOL.lock().expect("never poisoned").pop().unwrap_or_else(|| vec![0; PIECE_BYTES_MAX])
        } else {
            vec![0; len]
        };
        Buffer { bytes, len }
    }

    fn is_pooled(&self) -> bool {
        (POOLED_BYTES_MIN..=PIECE_BYTES_MAX).contains(&self.len)
    }
}

impl Deref for Buffer {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[..self.len]
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl From<Buffer> for Bytes {
    fn from(mut buffer: Buffer) -> Bytes {
        if buffer.is_pooled() { Bytes::from_owner(buffer) } else { take(&mut buffer.bytes).into() }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if self.is_pooled() {
            let mut pool = POOL.lock().expect("never poisoned");
            if pool.len() < POOL_BUFFERS_MAX {
                pool.push(take(&mut self.bytes));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_reused_after_their_last_reader() {
        let filled = |len, byte| {
            let mut buffer = Buffer::new(len);
            buffer.fill(byte);
            Bytes::from(buffer)
        };
        for len in [0, 1, POOLED_BYTES_MIN, PIECE_BYTES_MAX, PIECE_BYTES_MAX + 1] {
            let first = filled(len, 1);
            let part = first.slice(..len.min(2));
            drop(first);
            let second = filled(len, 2);
            assert!(part.iter().all(|byte| *byte == 1));
            assert!(second.len() == len && second.iter().all(|byte| *byte == 2));
        }
        let all: Vec<Bytes> = (0..2 * POOL_BUFFERS_MAX).map(|_| filled(PIECE_BYTES_MAX, 3)).collect();
        drop(all);
        assert!((1..=POOL_BUFFERS_MAX).contains(&POOL.lock().unwrap().len()));
    }
}
