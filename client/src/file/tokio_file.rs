//! Files for programs that read and write through the traits of tokio, as they do with `tokio::fs::File`.

use crate::chunk::ChunkIo;
use crate::file::open::{Gathered, KnownErrors, OpenFile};
use crate::layout::allocation::FILE_MODE;
use crate::{Client, Error, FileKind, Result};
use bytes::{Buf, Bytes};
use common::limits::WRITE_BYTES_MAX;
use common::wire::path::inode_path;
use common::{Code, Refusal};
use std::collections::VecDeque;
use std::io;
use std::io::{ErrorKind, SeekFrom};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncSeek, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// Bounds of the read-ahead size, which doubles with each sequential read.
const READ_BYTES_MIN: u64 = 64 * 1024;
const READ_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Each fetch waits for a round trip. So on a long wire, it grows with the window of streams up to this size.
const DISTANT_READ_BYTES_MAX: u64 = 16 * 1024 * 1024;

/// An open file with a position, for reading and writing.
///
/// It behaves like `tokio::fs::File`: a write returns when its data was taken, and `flush` does not wait for
/// servers either, since `tokio::io::copy` calls it often. The data is durable, and others can read it, when
/// `shutdown` or `sync_all` returns. All of them, and later writes, return the error of a write that has
/// failed: the file lacks data.
///
/// Without `shutdown` or `sync_all`, nobody may learn of an error. The data follows within a few seconds,
/// also after the file was dropped, but is lost if the program or its runtime ends before that.
///
/// A read can return data that was fetched up to 8 MiB in advance (32 MiB from distant stores), and so lack
/// what others have written since. After a `seek` to another position, it is fetched again.
///
/// `client/examples/copy.rs` copies files in both directions.
pub struct File {
    file: Arc<OpenFile>,
    chunk_io: Arc<ChunkIo>,
    /// The write errors from before this handle was opened, which it does not report.
    known_errors: KnownErrors,
    position: u64,
    /// Prefetched data that begins at `position`. `next_fetch_bytes` is the size of the next fetch.
    prefetched: VecDeque<Bytes>,
    next_fetch_bytes: u64,
    /// The fetch in flight, and whether it is a read-ahead that no caller had requested yet.
    running_fetch: Option<(JoinHandle<Result<Vec<Bytes>>>, bool)>,
    /// Whether the next read can skip revalidating the file against changes by other clients.
    is_layout_current: bool,
    /// The write, flush or seek to the end that is in progress. All other operations wait for it.
    operation: Option<JoinHandle<Result<Option<u64>>>>,
    /// The runtime on which `drop` flushes unsent data.
    runtime: Handle,
    /// Whether all written data is durable, and the masters know the length and time.
    is_synced: bool,
}

impl File {
    /// Opens an existing file.
    pub async fn open(client: &Client, path: impl AsRef<[u8]>) -> Result<File> {
        let path = path.as_ref();
        let found = client.lookup_with_chunk(path).await?;
        check_kind(path, found.attr.kind)?;
        Ok(File::new(client, OpenFile::new(client, &client.exact_stat(found).await?)))
    }

    /// Opens and truncates a file, or creates it. Other clients see the file at once, and its data as it is
    /// flushed. To replace a file atomically, use [`Client::put`].
    pub async fn create(client: &Client, path: impl AsRef<[u8]>) -> Result<File> {
        let path = path.as_ref();
        let made = client.create_file(path.into(), FILE_MODE, client.owner(), false, false).await?;
        check_kind(path, made.attr.kind)?;
        match made.attr.count {
            0 => Ok(File::new(client, OpenFile::new(client, &made.into_exact_empty()))),
            _ => Ok(File::new(
                client,
                OpenFile::new(client, &client.truncate(&inode_path(made.attr.file), 0).await?),
            )),
        }
    }

    fn new(client: &Client, file: OpenFile) -> File {
        File {
            known_errors: file.known_errors(),
            file: Arc::new(file),
            chunk_io: client.inner.io.clone(),
            position: 0,
            prefetched: VecDeque::new(),
            next_fetch_bytes: READ_BYTES_MIN,
            running_fetch: None,
            is_layout_current: true,
            operation: None,
            runtime: Handle::current(),
            is_synced: true,
        }
    }

    fn forget_fetched(&mut self) {
        self.prefetched.clear();
        self.next_fetch_bytes = READ_BYTES_MIN;
        // Detach the task instead of aborting it, since it may be flushing written data.
        self.running_fetch = None;
    }

    /// Begins to read what follows the fetched data.
    fn start_fetch(&mut self, is_read_ahead: bool) {
        let file = self.file.clone();
        let len = self.next_fetch_bytes;
        let at = self.position + self.prefetched.iter().map(|part| part.len() as u64).sum::<u64>();
        let window = self.chunk_io.spare_window_bytes().next_power_of_two();
        self.next_fetch_bytes = (len * 2).min(window.clamp(READ_BYTES_MAX, DISTANT_READ_BYTES_MAX));
        let is_current = std::mem::replace(&mut self.is_layout_current, true);
        let read = async move {
            if !is_current {
                file.revalidate(None).await;
            }
            file.read(at, len).await
        };
        self.running_fetch = Some((tokio::spawn(read), is_read_ahead));
    }

    fn start_operation(&mut self, work: impl Future<Output = Result<Option<u64>>> + Send + 'static) {
        self.operation = Some(tokio::spawn(work));
    }

    fn poll_operation(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(operation) = &mut self.operation else { return Poll::Ready(Ok(())) };
        let done = ready!(Pin::new(operation).poll(cx));
        self.operation = None;
        match done.map_err(io::Error::other)? {
            Ok(end) => {
                self.position = end.unwrap_or(self.position);
                Poll::Ready(Ok(()))
            }
            Err(error) => {
                self.is_synced = false;
                Poll::Ready(Err(error.into()))
            }
        }
    }

    /// Waits until all written data is durable.
    ///
    /// # Errors
    /// A write has failed, so the file lacks data.
    pub async fn sync_all(&mut self) -> io::Result<()> {
        std::future::poll_fn(|cx| self.poll_sync(cx)).await
    }

    fn poll_sync(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            ready!(self.poll_operation(cx))?;
            if self.is_synced {
                return Poll::Ready(self.file.errors_since(self.known_errors).map_err(io::Error::from));
            }
            self.is_synced = true;
            let file = self.file.clone();
            let known = self.known_errors;
            self.start_operation(async move {
                file.sync_for(known).await?;
                file.report().await.map(|()| None)
            });
        }
    }
}

fn check_kind(path: &[u8], kind: FileKind) -> Result<()> {
    let code = match kind {
        FileKind::File => return Ok(()),
        FileKind::Directory => Code::IsADirectory,
        _ => Code::BadArgument,
    };
    Err(Refusal::new(code, format!("{}: it is no regular file", path.escape_ascii())).into())
}

impl AsyncRead for File {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_operation(cx))?;

        while out.remaining() > 0 {
            if let Some(part) = this.prefetched.front_mut() {
                let len = part.len().min(out.remaining());
                out.put_slice(&part[..len]);
                part.advance(len);
                this.position += len as u64;
                this.prefetched.pop_front_if(|part| part.is_empty());
                // The access is sequential, so read ahead.
                if this.running_fetch.is_none() && this.next_fetch_bytes > 2 * READ_BYTES_MIN {
                    this.start_fetch(true);
                }
                break;
            }

            let Some((reading, is_read_ahead)) = &mut this.running_fetch else {
                this.start_fetch(false);
                continue;
            };
            let done = ready!(Pin::new(reading).poll(cx));
            let is_read_ahead = *is_read_ahead;
            this.running_fetch = None;
            this.prefetched = done.map_err(io::Error::other)??.into();
            this.prefetched.retain(|part| !part.is_empty());

            // An empty read-ahead does not prove the end of the file, which may have grown since.
            if this.prefetched.is_empty() && !is_read_ahead {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for File {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_operation(cx))?;
        this.file.errors_since(this.known_errors)?;
        if data.is_empty() {
            return Poll::Ready(Ok(0));
        }

        this.forget_fetched();
        let at = this.position;
        let data = &data[..data.len().min(WRITE_BYTES_MAX)];
        let file = this.file.clone();
        match file.try_gather(at, data) {
            Gathered::Taken => {}
            // The file remembers errors for the next write or `flush`.
            Gathered::Full => this.start_operation(async move {
                let _ = file.send_gathered().await;
                Ok(None)
            }),
            Gathered::Not => {
                let data = Bytes::copy_from_slice(data);
                this.start_operation(async move {
                    if let Err(error) = file.write(at, &data).await {
                        file.fails(error).await;
                    }
                    Ok(None)
                });
            }
        }

        this.position += data.len() as u64;
        this.is_synced = false;
        Poll::Ready(Ok(data.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_operation(cx))?;
        Poll::Ready(this.file.errors_since(this.known_errors).map_err(io::Error::from))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_sync(cx)
    }
}

impl AsyncSeek for File {
    fn start_seek(self: Pin<&mut Self>, to: SeekFrom) -> io::Result<()> {
        let this = self.get_mut();
        if this.operation.is_some() {
            return Err(io::Error::other("another operation is under way; call `poll_complete` first"));
        }

        let before =
            || io::Error::new(ErrorKind::InvalidInput, "the position would be before the file begins");
        let position = match to {
            SeekFrom::Start(position) => position,
            SeekFrom::Current(by) => this.position.checked_add_signed(by).ok_or_else(before)?,
            SeekFrom::End(by) => {
                this.forget_fetched();
                this.is_layout_current = true;
                let file = this.file.clone();
                this.start_operation(async move {
                    file.revalidate(None).await;
                    let end = file.length().await?.checked_add_signed(by);
                    end.map(Some).ok_or_else(|| Refusal::new(Code::BadArgument, before().to_string()).into())
                });
                return Ok(());
            }
        };

        if position != this.position {
            this.forget_fetched();
            this.is_layout_current = false;
            this.position = position;
        }
        Ok(())
    }

    fn poll_complete(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<u64>> {
        let this = self.get_mut();
        ready!(this.poll_operation(cx))?;
        Poll::Ready(Ok(this.position))
    }
}

impl Drop for File {
    fn drop(&mut self) {
        let file = self.file.clone();
        let operation = self.operation.take();
        if !self.is_synced {
            let known = self.known_errors;
            self.runtime.spawn(async move {
                if let Some(operation) = operation {
                    let _ = operation.await;
                }
                let synced = file.sync_for(known).await;
                if let Err(error) = synced.and(file.report().await) {
                    tracing::warn!(file = %file.file(), %error, "cannot store the data of a file that was dropped without `shutdown`");
                }
            });
        }
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> io::Error {
        let kind = match &error {
            Error::Unknown { .. } => ErrorKind::TimedOut,
            Error::Refused(refusal) => match refusal.code {
                Code::NotFound | Code::NotInTrash | Code::NoSuchFileId => ErrorKind::NotFound,
                Code::Exists => ErrorKind::AlreadyExists,
                Code::NotADirectory => ErrorKind::NotADirectory,
                Code::IsADirectory => ErrorKind::IsADirectory,
                Code::NotEmpty => ErrorKind::DirectoryNotEmpty,
                Code::BadName | Code::BadArgument => ErrorKind::InvalidInput,
                Code::QuotaExceeded => ErrorKind::QuotaExceeded,
                Code::DiskFull | Code::MasterFull => ErrorKind::StorageFull,
                Code::NotYours | Code::NoRight | Code::CredentialRemoved => ErrorKind::PermissionDenied,
                Code::ReadOnly => ErrorKind::ReadOnlyFilesystem,
                _ => ErrorKind::Other,
            },
            _ => ErrorKind::Other,
        };
        io::Error::new(kind, error)
    }
}
