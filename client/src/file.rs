//! Reads and writes files: as a stream, at an offset, and by appending records.

pub(crate) mod abandoned;
pub(crate) mod clones;
pub(crate) mod free_space;
pub(crate) mod open;
pub(crate) mod tokio_file;
pub(crate) mod truncate;
pub(crate) mod whole_files;

use crate::chunk::direct_read::{LocalRead, Uncached};
use crate::metadata::length_reports::{GATHER_APPENDS, is_described, nanos};
use crate::{Attr, Client, Error, Result};
use bytes::{Bytes, BytesMut};
use client_core::{ChunkRange, InFlightLimit, Layout};
use common::limits::{CHUNK_BYTES_MAX, PIECE_BYTES_MAX, WRITE_BYTES_MAX};
use common::wire::ChunkConfig;
use common::wire::client_master::{ChunkInfo, KEEP_ATTRIBUTES, MasterReply, Mutation, WriteReport};
use common::{ChunkHandle, Code, FileId, Refusal};
use futures::stream::{self, FuturesOrdered, Stream, StreamExt, TryStreamExt};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant, SystemTime};
use tokio::task::JoinSet;

/// A file that is open for reading.
#[derive(Clone)]
pub struct FileReader {
    client: Client,
    attr: Attr,
    layout: Arc<Layout>,
}

impl FileReader {
    pub(crate) fn new(client: Client, mut attr: Attr, layout: Layout) -> FileReader {
        attr.length = layout.len();
        FileReader { client, attr, layout: Arc::new(layout) }
    }

    /// The chunks at the time of opening.
    pub(crate) fn layout(&self) -> &Arc<Layout> {
        &self.layout
    }

    /// Attributes at the time of opening, with the exact length.
    pub fn attr(&self) -> &Attr {
        &self.attr
    }

    /// Length in bytes at the time of opening.
    pub fn len(&self) -> u64 {
        self.layout.len()
    }

    /// Whether the file was empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The parts of the file that are no holes, in order.
    pub fn data_ranges(&self) -> Vec<Range<u64>> {
        let mut ranges: Vec<Range<u64>> = vec![];
        for chunk in self.layout.chunks().iter().filter(|chunk| chunk.config.handle != ChunkHandle::HOLE) {
            let (start, end) = (chunk.start, chunk.start + chunk.length);
            match ranges.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => ranges.push(start..end),
            }
        }
        ranges
    }

    /// Reads a range, or less at the end of the file.
    pub async fn read_at(&self, offset: u64, len: u64) -> Result<Vec<u8>> {
        let mut out = vec![];
        let mut parts = Box::pin(self.stream(offset, len));
        while let Some(part) = parts.next().await {
            out.extend_from_slice(&part?);
        }
        Ok(out)
    }

    /// Reads a range as a stream. Parts arrive in order, and the following ones are read in advance.
    pub fn stream(&self, offset: u64, len: u64) -> impl Stream<Item = Result<Bytes>> + Send + use<> {
        let spans = Layout::spans_of(self.layout.clone(), offset, len, PIECE_BYTES_MAX as u64);
        ahead(self.client.clone(), self.layout.clone(), spans).flat_map(|parts| {
            let parts: Vec<Result<Bytes>> = match parts {
                Ok(parts) => parts.into_iter().map(Ok).collect(),
                Err(e) => vec![Err(e)],
            };
            stream::iter(parts)
        })
    }
}

/// Reads spans, several at a time, and returns their data in order.
fn ahead<S: Iterator<Item = ChunkRange> + Send>(
    client: Client,
    layout: Arc<Layout>,
    spans: S,
) -> impl Stream<Item = Result<Vec<Bytes>>> + Send + use<S> {
    let read = move |span| {
        let (client, layout) = (client.clone(), layout.clone());
        async move {
            let began = Instant::now();
            let read = read_span(&client, &layout, span).await;
            (began.elapsed(), read)
        }
    };
    let begun = (read, spans, FuturesOrdered::new(), InFlightLimit::of_reads());
    stream::unfold(begun, async |(read, mut rest, mut under_way, mut window)| {
        while !window.is_full(under_way.len())
            && let Some(span) = rest.next()
        {
            under_way.push_back(read(span));
        }
        let (took, parts) = under_way.next().await?;
        window.done(took.as_millis() as u64);
        Some((parts, (read, rest, under_way, window)))
    })
}

/// The data of a span. Where the chunk has less than its length in the layout, the rest is zeros.
async fn read_span(client: &Client, layout: &Layout, span: ChunkRange) -> Result<Vec<Bytes>> {
    let config = &layout.chunks()[span.chunk].config;
    let mut parts = match config.handle {
        ChunkHandle::HOLE => vec![],
        handle => {
            let read = client.read_chunk(config, layout.snapshot(), span.offset, span.len as u32);
            client.inner.waits.on(std::fmt::from_fn(|f| write!(f, "a store to read {handle}")), read).await?
        }
    };
    let got: u64 = parts.iter().map(|p| p.len() as u64).sum();
    if got < span.len {
        parts.push(vec![0; (span.len - got) as usize].into());
    }
    Ok(parts)
}

/// Reads a range from the disks of stores on this host, on the calling thread: all of it, or nothing.
pub(crate) fn read_here(
    client: &Client,
    layout: &Layout,
    offset: u64,
    out: &mut [u8],
    uncached: Uncached,
) -> LocalRead {
    if layout.snapshot() != 0 || !client.reads_here() {
        return LocalRead::Not;
    }
    let (len, mut rest) = (out.len(), out);
    for span in layout.spans(offset, len as u64, u64::MAX) {
        let (part, later) = rest.split_at_mut(span.len as usize);
        rest = later;
        match layout.chunks()[span.chunk].config.handle {
            ChunkHandle::HOLE => part.fill(0),
            handle => match client.inner.local.read(handle, span.offset, part, uncached) {
                LocalRead::Read(_) => {}
                missed => return missed,
            },
        }
    }
    LocalRead::Read(len)
}

/// Whether the client knows where a range is on the disks of stores on this host. If not, it asks them.
pub(crate) async fn are_placed(client: &Client, layout: &Layout, offset: u64, len: u64) -> bool {
    if layout.snapshot() != 0 || !client.reads_here() {
        return false;
    }
    for span in layout.spans(offset, len, u64::MAX) {
        let config = &layout.chunks()[span.chunk].config;
        if config.handle == ChunkHandle::HOLE {
            continue;
        }
        let order = client.local_order(config, span.offset, 0);
        if !client.is_placed(config, &order, span.offset, span.len as u32).await {
            return false;
        }
    }
    true
}

/// Reads a range in parts, or less at the end of the file.
pub(crate) async fn read_spans(
    client: &Client,
    layout: &Arc<Layout>,
    offset: u64,
    len: u64,
) -> Result<Vec<Bytes>> {
    let spans = layout.spans(offset, len, PIECE_BYTES_MAX as u64).into_iter();
    let parts: Vec<Vec<Bytes>> = ahead(client.clone(), layout.clone(), spans).try_collect().await?;
    Ok(parts.into_iter().flatten().collect())
}

/// Shorter holes are stored as zeros, in bytes: each hole takes a few requests to the masters.
pub const HOLE_BYTES_MIN: u64 = 1024 * 1024;

/// Writes a new file from its beginning. The file has no name until `finish`. Without that, its data is deleted.
pub struct FileWriter {
    client: Client,
    path: Vec<u8>,
    file: Option<FileId>,
    chunk_bytes: u64,
    chunk: Option<ChunkInfo>,
    /// Length of the file before the current chunk, and length of the data for that chunk.
    before: u64,
    in_chunk: u64,
    buffer: BytesMut,
    under_way: JoinSet<(Duration, Result<ChunkConfig>)>,
    window: InFlightLimit,
    /// Tells `Client::close` that this writer exists.
    _counted: Arc<()>,
}

impl Drop for FileWriter {
    fn drop(&mut self) {
        if let Some(file) = self.file {
            self.under_way.abort_all();
            self.client.abandon(file);
        }
    }
}

impl FileWriter {
    pub(crate) fn new(client: Client, path: &[u8]) -> FileWriter {
        FileWriter {
            _counted: client.inner.uploads.writers.clone(),
            client,
            path: path.into(),
            file: None,
            chunk_bytes: 0,
            chunk: None,
            before: 0,
            in_chunk: 0,
            buffer: BytesMut::new(),
            under_way: JoinSet::new(),
            window: InFlightLimit::of_writes(),
        }
    }

    /// The file. It is created when it is first needed, together with its first chunk if there is data.
    async fn file(&mut self, has_bytes: bool) -> Result<FileId> {
        if let Some(file) = self.file {
            return Ok(file);
        }
        let near = self.client.inner.config.rack.clone();
        let mutation = Mutation::CreateUnnamed { like: self.path.clone(), chunk: has_bytes, near };
        let MasterReply::AttrAndChunk { attr, chunk } = self.client.make_chunk(mutation, false).await? else {
            return Err(Error::unexpected("create"));
        };
        if has_bytes && chunk.is_none() {
            return Err(Error::unexpected("create a file with a chunk"));
        }
        (self.file, self.chunk_bytes, self.chunk) = (Some(attr.file), attr.chunk_bytes, chunk);
        Ok(attr.file)
    }

    /// Number of bytes written so far.
    pub fn len(&self) -> u64 {
        self.before + self.in_chunk + self.buffer.len() as u64
    }

    /// Whether nothing was written.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Adds data. It returns when the data is being sent, not when it is durable.
    pub async fn write(&mut self, mut data: &[u8]) -> Result<()> {
        while !data.is_empty() {
            if self.buffer.is_empty() {
                self.buffer.reserve(WRITE_BYTES_MAX.min(data.len().max(64 * 1024)));
            }
            let n = data.len().min(WRITE_BYTES_MAX - self.buffer.len());
            self.buffer.extend_from_slice(&data[..n]);
            data = &data[n..];
            if self.buffer.len() == WRITE_BYTES_MAX {
                self.send().await?;
            }
        }
        Ok(())
    }

    /// Adds a buffer of exactly the size of a write, without copying it.
    pub async fn write_block(&mut self, block: Bytes) -> Result<()> {
        if block.len() != WRITE_BYTES_MAX || !self.buffer.is_empty() {
            return self.write(&block).await;
        }
        self.send_bytes(block).await
    }

    async fn send(&mut self) -> Result<()> {
        let data = self.buffer.split().freeze();
        self.send_bytes(data).await
    }

    async fn send_bytes(&mut self, data: Bytes) -> Result<()> {
        let takes_more = |chunk: &ChunkInfo| chunk.config.sealed.is_none();
        if self.in_chunk == self.chunk_bytes || !self.chunk.as_ref().is_some_and(takes_more) {
            self.next_chunk().await?;
        }
        while self.window.is_full(self.under_way.len()) {
            self.one_done().await?;
        }
        let mut config = self.chunk.as_ref().expect("just made").config.clone();
        let (client, offset) = (self.client.clone(), self.in_chunk);
        self.in_chunk += data.len() as u64;
        self.under_way.spawn(async move {
            let began = Instant::now();
            let written = client.write_chunk(&mut config, Some(offset), data).await;
            (began.elapsed(), written.map(|_| config))
        });
        Ok(())
    }

    async fn one_done(&mut self) -> Result<()> {
        match self.under_way.join_next().await {
            Some(Ok((took, done))) => {
                self.window.done(took.as_millis() as u64);
                let config = done?;
                let chunk = self.chunk.as_mut().expect("it was written to");
                if chunk.config.handle == config.handle && chunk.config.epoch < config.epoch {
                    chunk.config = config;
                }
                Ok(())
            }
            Some(Err(join)) => std::panic::resume_unwind(join.into_panic()),
            None => Ok(()),
        }
    }

    async fn next_chunk(&mut self) -> Result<()> {
        let Some(file) = self.file else {
            return self.file(true).await.map(drop);
        };
        let index = self.chunk.as_ref().map_or(0, |c| c.index + 1);
        let declare = (index > 0).then_some(self.in_chunk);
        let near = self.client.inner.config.rack.clone();
        let mutation = Mutation::AddChunk { file, index, declare, near };
        let MasterReply::Chunk(chunk) = self.client.make_chunk(mutation, false).await? else {
            return Err(Error::unexpected("add a chunk"));
        };
        self.chunk = Some(chunk);
        self.before += self.in_chunk;
        self.in_chunk = 0;
        Ok(())
    }

    /// Adds the data of another file's chunk or hole by reference. Returns whether that was possible.
    pub(crate) async fn clone_chunk(&mut self, of: &ChunkInfo, snapshot: u64) -> Result<bool> {
        if of.config.handle == ChunkHandle::HOLE {
            return self.add_hole(of.length).await.map(|()| true);
        }
        let (file, _) = self.end_chunk().await?;
        let at = self.len();
        let Some(chunk) = self.client.clone_chunk(of, snapshot, file, at).await? else { return Ok(false) };
        (self.before, self.in_chunk) = (at, chunk.length);
        self.chunk = Some(chunk);
        Ok(true)
    }

    /// Adds zeros that take no space, unless there are only few of them.
    pub async fn write_hole(&mut self, length: u64) -> Result<()> {
        if length >= HOLE_BYTES_MIN {
            return self.add_hole(length).await;
        }
        self.write(&vec![0; length as usize]).await
    }

    async fn add_hole(&mut self, length: u64) -> Result<()> {
        let (file, index) = self.end_chunk().await?;
        let MasterReply::Chunk(hole) = self.client.mutate(Mutation::AddHole { file, index, length }).await?
        else {
            return Err(Error::unexpected("add a hole"));
        };
        (self.before, self.in_chunk) = (self.len(), hole.length);
        self.chunk = Some(hole);
        Ok(())
    }

    /// Seals the last chunk. Returns the file, and the index of its next chunk.
    async fn end_chunk(&mut self) -> Result<(FileId, u32)> {
        self.drain().await?;
        let file = self.file(false).await?;
        let Some(chunk) = &mut self.chunk else { return Ok((file, 0)) };
        if chunk.config.sealed.is_none() {
            chunk.config.sealed = Some(self.client.seal(chunk.config.handle).await?);
        }
        Ok((file, chunk.index + 1))
    }

    async fn drain(&mut self) -> Result<()> {
        if !self.buffer.is_empty() {
            self.send().await?;
        }
        while !self.under_way.is_empty() {
            self.one_done().await?;
        }
        Ok(())
    }

    /// The file, once it has been created.
    pub(crate) fn id(&self) -> Option<FileId> {
        self.file
    }

    /// Waits until all data is durable. Returns the file and its length; the caller must name or delete it.
    pub(crate) async fn into_unnamed(mut self) -> Result<(FileId, u64)> {
        self.drain().await?;
        let file = self.file(false).await?;
        self.file = None;
        Ok((file, self.len()))
    }

    /// Waits until all data is durable, and gives the file its name. If there is a file with this name, its contents
    /// are replaced: its owner, mode, attributes and other names stay.
    pub async fn finish(mut self, mode: u32, mtime_ns: i64, parents: bool) -> Result<Attr> {
        self.drain().await?;
        let length = self.before + self.in_chunk;
        let file = self.file(false).await?;
        let path = self.path.clone();
        let owner = self.client.inner.config.owner;
        let mode = mode | KEEP_ATTRIBUTES;
        let mutation = Mutation::Publish { file, path, length, mode, owner, mtime_ns, parents };
        // Without an answer, the file may have its name already. After a refusal, a late copy of the request can
        // still give it one. Then the masters delete its data if that has not happened within an hour.
        self.file = None;
        match self.client.mutate_in_time(mutation).await {
            Ok(MasterReply::Attr(attr)) => Ok(attr),
            Ok(_) => Err(Error::unexpected("publish")),
            Err(error) => {
                let is_final =
                    matches!(error, Error::Refused(_)) && !self.client.inner.masters.have_late_copies();
                self.file = Some(file).filter(|_| is_final);
                Err(error)
            }
        }
    }
}

/// Creates a file with this content. The name and the first chunk are one entry of the masters' log, and the
/// data follows.
pub(crate) async fn create_with(client: &Client, path: &[u8], data: &[u8]) -> Result<()> {
    if data.len() as u64 > CHUNK_BYTES_MAX {
        let about = "this call writes at most 64 MiB; `Client::put` writes files of any length";
        return Err(Refusal::new(Code::BadArgument, about).into());
    }
    let near = client.inner.config.rack.clone();
    let mutation = Mutation::Create {
        path: path.into(),
        mode: 0o644,
        owner: client.inner.config.owner,
        exclusive: true,
        parents: false,
        chunk: !data.is_empty(),
        near,
    };
    let MasterReply::AttrAndChunk { attr, chunk } = client.make_chunk(mutation, false).await? else {
        return Err(Error::unexpected("create"));
    };
    let Some(chunk) = chunk.filter(|_| !data.is_empty()) else {
        return Ok(());
    };
    let (mut config, length) = (chunk.config, data.len() as u64);
    if let Err(error) = write_all(client, &mut config, data).await {
        // The caller gets this error, whether the file can be deleted or not.
        let _ = remove_failed(client, path, attr.file).await;
        return Err(error);
    }
    let report = WriteReport { file: attr.file, open: Some((config.handle, length)), mtime_ns: None };
    client.report_later(report).await;
    Ok(())
}

async fn write_all(client: &Client, config: &mut ChunkConfig, data: &[u8]) -> Result<()> {
    let mut at = 0;
    for part in data.chunks(WRITE_BYTES_MAX) {
        client.write_chunk(config, Some(at), Bytes::copy_from_slice(part)).await?;
        at += part.len() as u64;
    }
    Ok(())
}

/// Moves a new file that did not get all of its data into the trash, unless another one has its name by now. Others may
/// have written to it, so its data stays.
async fn remove_failed(client: &Client, path: &[u8], file: FileId) -> Result<()> {
    if client.lookup(path).await?.file == file {
        client.unlink(path, false).await?;
    }
    Ok(())
}

/// A file to which records are appended. Each record is written exactly once and lies in one chunk.
pub struct Appender {
    client: Client,
    file: FileId,
    last: Option<ChunkInfo>,
    /// Set when records must not be sent any more.
    pub(crate) void: Arc<AtomicBool>,
    /// Size at which a chunk is full, and how much of the last one is known to be used.
    chunk_bytes: u64,
    reached: u64,
    /// Whether each record is reported to the masters soon. A mount makes its own reports.
    reports: bool,
    /// Whether the masters must drop the metadata of an object before the first record.
    is_described: bool,
}

impl Appender {
    pub(crate) async fn open(client: Client, path: &[u8]) -> Result<Appender> {
        let near = client.inner.config.rack.clone();
        let mutation = Mutation::Create {
            path: path.into(),
            mode: 0o644,
            owner: client.inner.config.owner,
            exclusive: false,
            parents: false,
            chunk: true,
            near,
        };
        match client.make_chunk(mutation, false).await? {
            MasterReply::AttrAndChunk { attr, chunk } => {
                let appender = Appender::at_end(client, attr.file, chunk, attr.chunk_bytes);
                Ok(Appender { reports: true, is_described: is_described(&attr), ..appender })
            }
            _ => Err(Error::unexpected("open for append")),
        }
    }

    /// Appends to a file whose last chunk is `last`.
    pub(crate) fn at_end(
        client: Client,
        file: FileId,
        last: Option<ChunkInfo>,
        chunk_bytes: u64,
    ) -> Appender {
        Appender {
            client,
            file,
            last,
            chunk_bytes,
            reached: 0,
            reports: false,
            is_described: false,
            void: Arc::default(),
        }
    }

    /// Appends a record, which is durable when this returns. Returns its offset in the file.
    pub async fn append(&mut self, record: &[u8]) -> Result<u64> {
        if record.is_empty() || record.len() > common::limits::APPEND_BYTES_MAX {
            return Err(Refusal::new(Code::BadArgument, "a record has 1 byte to 1 MiB").into());
        }
        let data = Bytes::copy_from_slice(record);
        loop {
            let mut chunk = match self.last.take() {
                Some(chunk) if chunk.config.sealed.is_none() && chunk.config.handle != ChunkHandle::HOLE => {
                    chunk
                }
                last => {
                    let is_first = last.is_none();
                    self.last = match self.next_chunk(last).await {
                        // The file has fewer chunks now, because it was truncated or holes were punched.
                        Err(Error::Refused(r)) if r.code == Code::WrongChunkIndex && !is_first => None,
                        // Another client may have added this chunk. It can also be a hole, or already full.
                        next => Some(next?),
                    };
                    continue;
                }
            };
            // Near the limit of a quota, a chunk is full earlier. Then the masters decide whether there is
            // another one.
            if self.reached.max(chunk.length) >= self.chunk_bytes {
                let length = self.client.seal(chunk.config.handle).await?;
                chunk.config.sealed = Some(length);
                chunk.length = length;
                (self.last, self.reached) = (Some(chunk), 0);
                continue;
            }
            if self.is_described {
                self.last = Some(chunk);
                self.client.begin_write(self.file).await?;
                self.is_described = false;
                continue;
            }
            let done = self.client.write_unless(&self.void, &mut chunk.config, None, data.clone()).await;
            match done {
                Ok(written) => {
                    let offset = chunk.start + written.offset;
                    self.reached = written.offset + data.len() as u64;
                    if self.reports {
                        let (open, mtime_ns) =
                            ((chunk.config.handle, self.reached), nanos(SystemTime::now()));
                        let report =
                            WriteReport { file: self.file, open: Some(open), mtime_ns: Some(mtime_ns) };
                        self.client.report_within(GATHER_APPENDS, report).await;
                    }
                    self.last = Some(chunk);
                    return Ok(offset);
                }
                // The chunk has refused the record for good, so it does not contain it. The record goes to
                // the next chunk.
                Err(Error::Refused(r)) if matches!(r.code, Code::ChunkFull | Code::Sealed) => {
                    let length = self.client.seal(chunk.config.handle).await?;
                    chunk.config.sealed = Some(length);
                    chunk.length = length;
                    (self.last, self.reached) = (Some(chunk), 0);
                }
                Err(e) => {
                    self.last = Some(chunk);
                    return Err(e);
                }
            }
        }
    }

    /// The chunk after this one. Another client may have added it already.
    async fn next_chunk(&mut self, last: Option<ChunkInfo>) -> Result<ChunkInfo> {
        let index = last.map_or(0, |c| c.index + 1);
        let near = self.client.inner.config.rack.clone();
        let mutation = Mutation::AddChunk { file: self.file, index, declare: None, near };
        let MasterReply::Chunk(chunk) = self.client.make_chunk(mutation, false).await? else {
            return Err(Error::unexpected("add a chunk"));
        };
        self.chunk_bytes = self.client.chunk_bytes(self.file, index, self.chunk_bytes).await;
        Ok(chunk)
    }

    /// Reports the length to the masters, so that listings show it.
    pub async fn close(self) -> Result<()> {
        if let Some(last) = self.last.filter(|c| c.config.sealed.is_none()) {
            let (length, _) = self.client.chunk_length(&mut last.config.clone(), 0).await?;
            self.client.mutate(Mutation::ReportLength { handle: last.config.handle, length }).await?;
            self.client.send_reports().await?;
        }
        Ok(())
    }
}

/// Writes at an offset of an existing file.
pub(crate) async fn write_at(client: &Client, path: &[u8], offset: u64, data: &[u8]) -> Result<()> {
    let attr = client.lookup(path).await?;
    let mut has_description = is_described(&attr);
    let mut at = offset;
    let mut rest = data;
    let mut overwrote = false;
    while !rest.is_empty() {
        let layout = client.layout(attr.file).await?;
        if at < layout.len() {
            if std::mem::take(&mut has_description) {
                client.begin_write(attr.file).await?;
            }
            overwrote = true;
            at = overwrite(client, attr.file, &layout, at, &mut rest).await?;
        } else {
            at = extend(client, &attr, &layout, at, &mut rest).await?;
            // Not before, since there may be no space. A content tag has gone with the new chunk.
            if std::mem::take(&mut has_description) {
                client.begin_write(attr.file).await?;
            }
        }
    }
    if !overwrote {
        // The masters have learned of the added data with its chunks.
        return Ok(());
    }
    // Otherwise other clients would take their cached data for the current one.
    let report = WriteReport { file: attr.file, open: None, mtime_ns: Some(nanos(SystemTime::now())) };
    client.mutate(Mutation::ReportWrites { files: vec![report] }).await.map(drop)
}

/// Overwrites existing data, up to the end of the file or to a hole. A hole gets a chunk, and the caller
/// tries again.
async fn overwrite(client: &Client, file: FileId, layout: &Layout, at: u64, rest: &mut &[u8]) -> Result<u64> {
    let mut at = at;
    for span in layout.spans(at, rest.len() as u64, WRITE_BYTES_MAX as u64) {
        let mut config = layout.chunks()[span.chunk].config.clone();
        if config.handle == ChunkHandle::HOLE {
            let near = client.inner.config.rack.clone();
            client.make_chunk(Mutation::FillHole { file, offset: at, near }, false).await?;
            return Ok(at);
        }
        let (now, later) = rest.split_at(span.len as usize);
        match client.write_chunk(&mut config, Some(span.offset), Bytes::copy_from_slice(now)).await {
            // Another client has sealed the chunk since the masters answered.
            Err(error) if error.code() == Some(Code::Sealed) => return Ok(at),
            written => written?,
        };
        *rest = later;
        at += span.len;
    }
    Ok(at)
}

/// Writes beyond the end: to the open last chunk while it has space, and else to a new one.
async fn extend(client: &Client, attr: &Attr, layout: &Layout, at: u64, rest: &mut &[u8]) -> Result<u64> {
    let open = layout.chunks().last().filter(|c| c.config.sealed.is_none());
    let room = open.and_then(|c| attr.chunk_bytes.checked_sub(at - c.start)).filter(|room| *room > 0);
    if let (Some(chunk), Some(room)) = (open, room) {
        let n = rest.len().min(room as usize).min(WRITE_BYTES_MAX);
        let (now, later) = rest.split_at(n);
        let mut config = chunk.config.clone();
        client.write_chunk(&mut config, Some(at - chunk.start), Bytes::copy_from_slice(now)).await?;
        let length = at - chunk.start + n as u64;
        client.mutate(Mutation::ReportLength { handle: config.handle, length }).await?;
        *rest = later;
        return Ok(at + n as u64);
    }
    if let Some(chunk) = open {
        client.seal(chunk.config.handle).await?;
        return Ok(at);
    }
    let index = layout.chunks().len() as u32;
    let extended = match at - layout.len() {
        0 => {
            let near = String::new();
            client.mutate(Mutation::AddChunk { file: attr.file, index, declare: None, near }).await.map(drop)
        }
        _ => client.extend(attr.file, layout, at).await.map(drop),
    };
    match extended {
        Ok(()) => Ok(at),
        // Another client was faster. The caller looks at the file again.
        Err(Error::Refused(r)) if r.code == Code::WrongChunkIndex => Ok(at),
        Err(e) => Err(e),
    }
}
