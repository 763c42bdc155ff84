//! Decodes bodies in the form `aws-chunked`. A chunk can be a whole file, so its data is passed on before its
//! signature is checked: nothing may be made visible before `finish` has succeeded.

use crate::auth::signature::ChunkVerifier;
use crate::body::checksum::Trailer;
use crate::http::error::{Error, Kind, Result};
use bytes::{Buf, Bytes};
use ring::digest::{Context, SHA256};

/// Maximum length of a chunk's header line, and of the trailer.
const LINE_BYTES_MAX: usize = 512;

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// In the line with size and signature.
    SizeLine,
    /// Inside a chunk, with this many bytes still to come; never 0.
    Data(u64),
    /// In the line end after the data.
    DataEnd,
    /// After the chunk of size 0.
    Trailer,
}

pub struct Decoder {
    state: State,
    /// The present line, or the trailer so far.
    line_buffer: Vec<u8>,
    /// The announced length minus the sizes of the chunks seen so far.
    bytes_left: u64,
    verifier: Option<Box<ChunkVerifier>>,
    has_trailer: bool,
    /// Digest and claimed signature of the present chunk.
    hash_and_signature: Option<(Context, String)>,
}

impl Decoder {
    pub fn new(length: u64, signer: Option<Box<ChunkVerifier>>, has_trailer: bool) -> Decoder {
        Decoder {
            state: State::SizeLine,
            line_buffer: vec![],
            bytes_left: length,
            verifier: signer,
            has_trailer,
            hash_and_signature: None,
        }
    }

    /// Takes the next data out of `input`, without copying it. `None` means that `input` is used up.
    pub fn next(&mut self, input: &mut Bytes) -> Result<Option<Bytes>> {
        while !input.is_empty() {
            match self.state {
                State::Data(missing) => {
                    let data = input.split_to(missing.min(input.len() as u64) as usize);
                    if let Some((digest, _)) = &mut self.hash_and_signature {
                        digest.update(&data);
                    }
                    let missing = missing - data.len() as u64;
                    self.state = if missing == 0 { State::DataEnd } else { State::Data(missing) };
                    return Ok(Some(data));
                }
                State::Trailer => self.buffer_line(input, input.len())?,
                State::SizeLine | State::DataEnd => {
                    let end = input.iter().position(|byte| *byte == b'\n');
                    self.buffer_line(input, end.map_or(input.len(), |end| end + 1))?;
                    if end.is_some() {
                        self.on_line()?;
                    }
                }
            }
        }
        Ok(None)
    }

    fn buffer_line(&mut self, input: &mut Bytes, len: usize) -> Result<()> {
        if self.line_buffer.len() + len > LINE_BYTES_MAX {
            return Err(malformed("a line is too long"));
        }
        self.line_buffer.extend_from_slice(&input[..len]);
        input.advance(len);
        Ok(())
    }

    fn on_line(&mut self) -> Result<()> {
        let text = std::mem::take(&mut self.line_buffer);
        let line = str::from_utf8(&text).ok().and_then(|line| line.strip_suffix("\r\n"));
        match (self.state, line) {
            (State::SizeLine, Some(line)) => self.begin_chunk(line),
            (State::DataEnd, Some("")) => self.end_chunk(State::SizeLine),
            _ => Err(malformed("a chunk does not end where its size says")),
        }
    }

    fn begin_chunk(&mut self, line: &str) -> Result<()> {
        let mut size = line;
        if self.verifier.is_some() {
            let parts =
                line.split_once(";chunk-signature=").ok_or_else(|| malformed("a chunk is not signed"))?;
            size = parts.0;
            self.hash_and_signature = Some((Context::new(&SHA256), parts.1.into()));
        }
        let size = u64::from_str_radix(size, 16).ok().filter(|_| !size.starts_with('+'));
        let size = size.ok_or_else(|| malformed("the size of a chunk is no number"))?;
        if size > self.bytes_left || (size == 0 && self.bytes_left > 0) {
            return Err(
                Kind::IncompleteBody.because("the chunks do not add up to x-amz-decoded-content-length")
            );
        }
        self.bytes_left -= size;
        self.state = State::Data(size);
        if size == 0 { self.end_chunk(State::Trailer) } else { Ok(()) }
    }

    fn end_chunk(&mut self, next: State) -> Result<()> {
        self.state = next;
        match (&mut self.verifier, self.hash_and_signature.take()) {
            (Some(signer), Some((digest, signature))) => signer.check_chunk(digest.finish(), &signature),
            _ => Ok(()),
        }
    }

    /// Checks the end of the body. Returns name and value of its trailing header.
    pub fn finish(self) -> Result<Option<Trailer>> {
        if self.state != State::Trailer {
            return Err(Kind::IncompleteBody.because("the body ends before its last chunk"));
        }
        let text =
            str::from_utf8(&self.line_buffer).ok().filter(|text| text.is_empty() || text.ends_with("\r\n"));
        let text = text.ok_or_else(|| malformed("the trailer is not complete"))?;
        // minio-go ends a trailing header with one more line feed.
        let lines = text.split("\r\n").map(|line| line.strip_suffix('\n').unwrap_or(line));
        let mut lines: Vec<&str> = lines.filter(|line| !line.is_empty()).collect();
        if let Some(mut signer) = self.verifier.filter(|_| self.has_trailer) {
            let signature = lines.pop().and_then(|line| line.strip_prefix("x-amz-trailer-signature:"));
            let signature = signature.ok_or_else(|| malformed("the trailer is not signed"))?;
            signer
                .check_trailer(&lines.iter().flat_map(|line| [line, "\n"]).collect::<String>(), signature)?;
        }
        match lines[..] {
            [] => Ok(None),
            [line] if self.has_trailer => {
                let (name, value) =
                    line.split_once(':').ok_or_else(|| malformed("the trailer is no header"))?;
                Ok(Some((name.to_ascii_lowercase(), value.trim().into())))
            }
            _ => Err(malformed("too much follows the last chunk")),
        }
    }
}

fn malformed(what: &str) -> Error {
    Kind::InvalidRequest.because(format!("the body is not in the form aws-chunked: {what}"))
}

#[cfg(test)]
mod tests;
