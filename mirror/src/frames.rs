//! Carries messages over a pipe or in a file, in compressed frames with checksums.

use crate::error::{FrameError, Result};
use bincode::{Decode, Encode};
use common::checksum::crc32c;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use std::io::ErrorKind;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use zstd::bulk::{Compressor, Decompressor};

const MAGIC: [u8; 8] = *b"CAIRNSND";
const VERSION: u32 = 1;
/// A frame ends with the message that makes it this long.
const FRAME_BYTES: usize = 512 * 1024;
/// Maximum length of a frame, compressed or not.
const FRAME_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The fastest usual level, which keeps up with a disk. `.cargo/config.toml` leaves the higher ones out.
const ZSTD_LEVEL: i32 = 1;

/// Each checksum covers all earlier frames, so that a missing or repeated frame is noticed before it has any
/// effect.
fn next_checksum(last: u32, frame: &[u8]) -> u32 {
    crc32c([last, frame.len() as u32, crc32c(frame)].map(u32::to_le_bytes).as_flattened())
}

pub struct FrameWriter {
    out: Box<dyn AsyncWrite + Send + Unpin>,
    compressor: Compressor<'static>,
    messages: Vec<u8>,
    /// That of the last frame; `None` before the first.
    checksum: Option<u32>,
}

impl FrameWriter {
    pub fn new(out: impl AsyncWrite + Send + Unpin + 'static) -> FrameWriter {
        let mut compressor = Compressor::new(ZSTD_LEVEL).expect("the level exists");
        compressor.include_checksum(true).expect("zstd has this parameter");
        FrameWriter { out: Box::new(out), compressor, messages: vec![], checksum: None }
    }

    fn push(&mut self, message: &impl Encode) {
        let bytes = common::wire::to_vec(message);
        self.messages.extend((bytes.len() as u32).to_le_bytes());
        self.messages.extend_from_slice(&bytes);
    }

    async fn write_frame(&mut self) -> std::io::Result<()> {
        let frame = self.compressor.compress(&self.messages)?;
        self.messages.clear();
        let start =
            if self.checksum.is_none() { [&MAGIC[..], &VERSION.to_le_bytes()].concat() } else { vec![] };
        let checksum = next_checksum(self.checksum.unwrap_or(0), &frame);
        self.checksum = Some(checksum);
        let head = [frame.len() as u32, checksum].map(u32::to_le_bytes);
        self.out.write_all(&[&start[..], head.as_flattened(), &frame].concat()).await
    }

    /// Sends a message at once.
    pub(crate) async fn send(&mut self, message: &impl Encode) -> Result<(), FrameError> {
        self.push(message);
        self.write_frame().await.map_err(FrameError::Io)?;
        self.out.flush().await.map_err(FrameError::Io)
    }

    /// Sends each item as `Some`, and then `None`. After an error there is no `None`.
    pub(crate) async fn send_all<T: Encode>(&mut self, mut items: BoxStream<'_, Result<T>>) -> Result<()> {
        while let Some(item) = items.try_next().await? {
            self.push(&Some(item));
            if self.messages.len() >= FRAME_BYTES {
                self.write_frame().await.map_err(FrameError::Io)?;
            }
        }
        Ok(self.send(&None::<T>).await?)
    }
}

/// Reads what a `FrameWriter` has written. The input is not trusted.
pub struct FrameReader {
    input: BufReader<Box<dyn AsyncRead + Send + Unpin>>,
    decompressor: Decompressor<'static>,
    /// The contents of the last frame, and the offset of the next message in it.
    messages: Vec<u8>,
    next: usize,
    /// That of the last frame; `None` before the first.
    checksum: Option<u32>,
    good_bytes: u64,
}

impl FrameReader {
    pub fn new(input: impl AsyncRead + Send + Unpin + 'static) -> FrameReader {
        FrameReader {
            input: BufReader::new(Box::new(input)),
            decompressor: Decompressor::default(),
            messages: Vec::with_capacity(FRAME_BYTES_MAX),
            next: 0,
            checksum: None,
            good_bytes: 0,
        }
    }

    /// Whether more input follows the last message.
    pub async fn has_more(&mut self) -> std::io::Result<bool> {
        Ok(self.next < self.messages.len() || !self.input.fill_buf().await?.is_empty())
    }

    /// Expects the output of another writer next, as in files that were concatenated.
    pub fn restart(&mut self) {
        self.checksum = None;
    }

    async fn fill(&mut self, bytes: &mut [u8]) -> Result<(), FrameError> {
        match self.input.read_exact(bytes).await {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Err(FrameError::Cut(self.good_bytes)),
            read => read.map(drop).map_err(FrameError::Io),
        }
    }

    async fn read_number(&mut self) -> Result<u32, FrameError> {
        let mut bytes = [0; 4];
        self.fill(&mut bytes).await.map(|()| u32::from_le_bytes(bytes))
    }

    async fn read_frame(&mut self) -> Result<(), FrameError> {
        if self.checksum.is_none() {
            let mut magic = [0; MAGIC.len()];
            self.fill(&mut magic).await?;
            if magic != MAGIC {
                return Err(FrameError::Foreign(magic));
            }
            match self.read_number().await? {
                VERSION => self.good_bytes += (MAGIC.len() + size_of::<u32>()) as u64,
                found => return Err(FrameError::Version { found, known: VERSION }),
            }
        }

        let len = self.read_number().await? as usize;
        let checksum = self.read_number().await?;
        if len > FRAME_BYTES_MAX {
            return Err(FrameError::Damaged(self.good_bytes, "a frame is longer than 2 MiB"));
        }

        let mut frame = vec![0; len];
        self.fill(&mut frame).await?;
        if checksum != next_checksum(self.checksum.unwrap_or(0), &frame) {
            return Err(FrameError::Damaged(self.good_bytes, "a frame does not match its checksum"));
        }

        self.messages.clear();
        // The capacity of the buffer limits the result.
        if self.decompressor.decompress_to_buffer(&frame, &mut self.messages).is_err() {
            return Err(FrameError::Damaged(self.good_bytes, "a frame does not decompress to 2 MiB or less"));
        }

        self.checksum = Some(checksum);
        self.next = 0;
        self.good_bytes += (2 * size_of::<u32>() + len) as u64;
        Ok(())
    }

    pub(crate) async fn receive<T: Decode<()>>(&mut self) -> Result<T, FrameError> {
        if self.next >= self.messages.len() {
            self.read_frame().await?;
        }
        let damaged = || FrameError::Damaged(self.good_bytes, "a record cannot be decoded");
        let (len, rest) = self.messages[self.next..].split_first_chunk().ok_or_else(damaged)?;
        let bytes = rest.get(..u32::from_le_bytes(*len) as usize).ok_or_else(damaged)?;
        self.next += len.len() + bytes.len();
        common::wire::from_slice(bytes).map_err(|_| damaged())
    }

    /// The items of `FrameWriter::send_all`.
    pub(crate) fn receive_all<T: Decode<()> + Send + 'static>(&mut self) -> BoxStream<'_, Result<T>> {
        stream::try_unfold(self, |reader| async move {
            Ok(reader.receive::<Option<T>>().await?.map(|item| (item, reader)))
        })
        .boxed()
    }
}
