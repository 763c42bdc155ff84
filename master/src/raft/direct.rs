//! Writes that bypass the page cache (`O_DIRECT`). Their buffers and lengths are multiples of a block.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The alignment that `O_DIRECT` requires, in bytes.
pub const BLOCK: usize = 4096;

/// Opens a file for direct writes, or creates it. Existing contents stay.
pub fn open(path: &Path) -> io::Result<File> {
    common_net::disk::open_direct(OpenOptions::new().create(true).truncate(false), 0, path)
}

/// A buffer that begins at a multiple of a block.
#[derive(Default)]
pub struct AlignedBuffer(Vec<u8>);

impl AlignedBuffer {
    /// The first `len` bytes. They keep their contents until the buffer has to grow.
    pub fn prefix_mut(&mut self, len: usize) -> &mut [u8] {
        self.0.resize((len + BLOCK).max(self.0.len()), 0);
        let from = self.0.as_ptr().align_offset(BLOCK);
        &mut self.0[from..from + len]
    }
}

/// Writes a file from its beginning to its end in pieces, so that never more than one piece waits for the
/// disk.
pub struct DirectWriter {
    file: File,
    buffer: AlignedBuffer,
    /// Bytes in the buffer that are not written yet.
    buffered: usize,
    /// The file offset of the buffered bytes.
    offset: u64,
}

impl DirectWriter {
    const BUFFER_BYTES: usize = 1024 * 1024;

    /// Overwrites a file that `open` has opened.
    pub fn new(file: File) -> DirectWriter {
        DirectWriter { file, buffer: AlignedBuffer::default(), buffered: 0, offset: 0 }
    }

    /// The offset that the next byte gets.
    pub fn position(&self) -> u64 {
        self.offset + self.buffered as u64
    }

    /// Writes the rest, ends the file there, and makes it durable. Returns its length in bytes.
    pub fn finish(mut self) -> io::Result<u64> {
        let len = self.position();
        let whole = self.buffered.next_multiple_of(BLOCK);
        self.buffer.prefix_mut(Self::BUFFER_BYTES)[self.buffered..whole].fill(0);
        self.file.write_all_at(self.buffer.prefix_mut(whole), self.offset)?;
        self.file.set_len(len)?;
        self.file.sync_all()?;
        Ok(len)
    }
}

impl Write for DirectWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(Self::BUFFER_BYTES - self.buffered);
        let buffer = self.buffer.prefix_mut(Self::BUFFER_BYTES);
        buffer[self.buffered..self.buffered + taken].copy_from_slice(&bytes[..taken]);
        self.buffered += taken;
        if self.buffered == Self::BUFFER_BYTES {
            self.file.write_all_at(buffer, self.offset)?;
            self.offset += Self::BUFFER_BYTES as u64;
            self.buffered = 0;
        }
        Ok(taken)
    }

    /// An incomplete piece stays in the buffer until it is full, or until `finish`.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
