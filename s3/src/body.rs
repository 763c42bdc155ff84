//! Reads the body of a request, and checks it against the declared length, checksums and signatures. This
//! folder imports `auth` and `http`, and stores nothing.

pub(crate) mod blocks;
pub(crate) mod checksum;
pub(crate) mod chunked;
pub(crate) mod hashing;

use crate::auth::caps::Payer;
use crate::auth::signature::PayloadAuth;
use crate::http::error::{Kind, Result};
use crate::http::limits::MemoryBudget;
use crate::http::request::Head;
use crate::http::socket::IDLE_TIMEOUT;
use blocks::{BLOCK_BYTES, Blocks};
use bytes::Bytes;
use checksum::{Algorithm, DeclaredDigests, Hasher};
use chunked::Decoder;
use futures::stream::{self, BoxStream, StreamExt};
use hashing::{BodyHasher, DigestWorker, Digests};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use tokio::time::timeout;

/// A body as HTTP delivers it. A client that waits for `100 Continue` gets that at the first read.
pub struct RawBody {
    incoming: Incoming,
    pub received_bytes: u64,
    has_ended: bool,
    payer: Payer,
}

impl RawBody {
    pub fn new(incoming: Incoming, payer: Payer) -> RawBody {
        RawBody { has_ended: false, incoming, received_bytes: 0, payer }
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended || self.incoming.is_end_stream()
    }

    async fn next(&mut self) -> Result<Option<Bytes>> {
        let silent = |_| Kind::IncompleteBody.because("the rest of the body does not arrive");
        while let Some(frame) = timeout(IDLE_TIMEOUT, self.incoming.frame()).await.map_err(silent)? {
            let broken = |error| Kind::IncompleteBody.because(format!("the body is not complete: {error}"));
            if let Ok(data) = frame.map_err(broken)?.into_data() {
                self.received_bytes += data.len() as u64;
                self.payer.pay_bytes(data.len()).await;
                return Ok(Some(data));
            }
        }
        self.has_ended = true;
        Ok(None)
    }

    /// The body's bytes as they arrive.
    pub fn stream(&mut self) -> BoxStream<'_, Result<Bytes>> {
        stream::try_unfold(self, |body| async move { Ok(body.next().await?.map(|data| (data, body))) })
            .boxed()
    }

    /// The number of bytes that are still to come, if HTTP has announced it.
    pub fn remaining_length(&self) -> Option<u64> {
        self.incoming.size_hint().exact()
    }

    /// The length of the body without chunk framing. Must be called before the body is read.
    pub fn decoded_length(&self, head: &Head, payload: &PayloadAuth) -> Result<u64> {
        let sent = self.remaining_length();
        let decoded = head.header_number("x-amz-decoded-content-length")?;
        let lacks = |name| Kind::MissingContentLength.because(format!("the request lacks the header {name}"));
        match payload {
            PayloadAuth::Chunks { .. } => decoded.ok_or_else(|| lacks("x-amz-decoded-content-length")),
            // The body is chunked but not declared so. Refuse it, or its chunk headers would be stored as
            // data.
            _ if decoded.is_some() && decoded != sent => Err(Kind::InvalidRequest.because(
                "a body in chunks needs a form of x-amz-content-sha256 that begins with STREAMING-",
            )),
            _ => sent.ok_or_else(|| lacks("Content-Length")),
        }
    }
}

/// Decodes and hashes a body. The data is unverified until `finish` succeeds.
pub struct BodyReader<'a> {
    raw: &'a mut RawBody,
    decoder: Option<Decoder>,
    /// Bytes received but not yet decoded.
    undecoded: Bytes,
    /// Bytes decoded but not yet returned.
    decoded: Bytes,
    /// Bytes that have not been returned.
    bytes_left: u64,
    blocks: Blocks,
    expected: DeclaredDigests,
    hashing: BodyHasher,
    signed_digest: Option<([u8; 32], DigestWorker)>,
}

impl<'a> BodyReader<'a> {
    /// `length` comes from `RawBody::decoded_length`. `wanted` is the checksum algorithm of the multipart
    /// upload, if the body is a part.
    pub fn new(
        raw: &'a mut RawBody,
        payload: &PayloadAuth,
        length: u64,
        expected: DeclaredDigests,
        wanted: Option<Algorithm>,
        memory: &MemoryBudget,
    ) -> BodyReader<'a> {
        let (decoder, signed_digest) = match payload.clone() {
            PayloadAuth::Unsigned => (None, None),
            PayloadAuth::Digest(digest) => {
                (None, Some((digest, DigestWorker::new(Hasher::new(Algorithm::Sha256), length))))
            }
            PayloadAuth::Chunks { signer, has_trailer } => {
                (Some(Decoder::new(length, signer, has_trailer)), None)
            }
        };
        let crc = Algorithm::stored_crc(wanted.or(expected.algorithm));
        let hashing = BodyHasher::new(crc, expected.algorithm.or(wanted), length);
        let input = Bytes::new();
        let data = Bytes::new();
        BodyReader {
            raw,
            decoder,
            undecoded: input,
            decoded: data,
            bytes_left: length,
            blocks: Blocks::new(memory),
            expected,
            hashing,
            signed_digest,
        }
    }

    /// Returns the next full block. The tail that is shorter than a block is returned as it arrives.
    pub async fn next(&mut self) -> Result<Option<Bytes>> {
        if self.bytes_left == 0 {
            return Ok(None);
        }
        self.fill_or_fail().await?;
        let data = if self.bytes_left < BLOCK_BYTES as u64 {
            self.blocks.make_room().await;
            std::mem::take(&mut self.decoded)
        } else {
            loop {
                match self.blocks.fill(&mut self.decoded).await {
                    Some(block) => break block,
                    None => self.fill_or_fail().await?,
                }
            }
        };
        // Cannot underflow: HTTP and the decoder both refuse more data than was announced.
        self.bytes_left -= data.len() as u64;
        if let Some((_, worker)) = &mut self.signed_digest {
            worker.update(&data).await;
        }
        self.hashing.update(&data).await;
        Ok(Some(data))
    }

    async fn fill_or_fail(&mut self) -> Result<()> {
        if self.fill_buffer().await? {
            Ok(())
        } else {
            Err(Kind::IncompleteBody.because("the body is shorter than the request says"))
        }
    }

    /// Receives until there is data, or the body ends.
    async fn fill_buffer(&mut self) -> Result<bool> {
        while self.decoded.is_empty() {
            if self.undecoded.is_empty() {
                let Some(input) = self.raw.next().await? else { return Ok(false) };
                self.undecoded = input;
            }
            self.decoded = match &mut self.decoder {
                Some(decoder) => decoder.next(&mut self.undecoded)?.unwrap_or_default(),
                None => std::mem::take(&mut self.undecoded),
            };
        }
        Ok(true)
    }

    /// Reads the end of the body, after all its data, and compares signatures and checksums.
    pub async fn finish(mut self) -> Result<Digests> {
        if self.bytes_left > 0 || self.fill_buffer().await? {
            return Err(Kind::IncompleteBody.because("the body is not as long as the request says"));
        }
        let trailer = self.decoder.map(Decoder::finish).transpose()?.flatten();
        if let Some((signed, worker)) = self.signed_digest
            && worker.finish().await != signed
        {
            return Err(
                Kind::XAmzContentSHA256Mismatch.because("the body does not match x-amz-content-sha256")
            );
        }
        let digests = self.hashing.finish().await;
        let found = self.expected.algorithm.and_then(|algorithm| digests.get(algorithm));
        self.expected.check(digests.md5, found, trailer)?;
        Ok(digests)
    }
}
