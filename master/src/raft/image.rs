//! Raft snapshots, called images here: files with a master's whole state, which replace the log before them.
//! With millions of files they take hundreds of megabytes, so none is ever in memory as a whole: it is
//! encoded into the file, read from the file to be sent, and written as it arrives.
//!
//! Format: a magic number, then parts, each with its length, a CRC-32C and its bytes. The first part is the
//! description, and the last one is empty. The file exists completely or not at all: it is written to a
//! temporary file, synced, and renamed.

use super::direct::{self, DirectWriter};
use super::disk_space::DiskSpace;
use super::segment::REPLACE_ADVICE;
use super::{Snapshot, SnapshotMeta, from_bytes, to_bytes};
use common::checksum::crc32c;
use master_core::Metadata;
use parking_lot::Mutex;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

/// First bytes of the file. The last digit is the version.
const MAGIC: &[u8; 8] = b"CRNSNAP2";
/// Bytes of a file that are read at a time.
const READ_BYTES: usize = 1024 * 1024;
/// Beginning of the names of images that are being received from another master.
const INCOMING_PREFIX: &str = "incoming-";

/// A complete image. It can be read as long as somebody holds it, even after a later one has replaced it.
#[derive(Debug)]
pub struct Image {
    file: Arc<File>,
    /// The temporary file of a received image that is not installed yet.
    temporary: Option<TemporaryFile>,
}

/// The contents of an image: its description, with the position in the log, and the state.
pub type Content = (SnapshotMeta, Metadata);

/// A temporary file. It is removed unless it is renamed.
#[derive(Debug)]
struct TemporaryFile(PathBuf);

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // This fails if the file was renamed. If it stays for another reason, the next start removes it.
        let _ = std::fs::remove_file(&self.0);
    }
}

impl Image {
    /// The parts of the image. The first one is the description.
    pub fn parts(&self) -> io::Result<Parts> {
        let mut file =
            io::BufReader::with_capacity(READ_BYTES, PositionalReader { file: self.file.clone(), at: 0 });
        let mut magic = [0; MAGIC.len()];
        fill(&mut file, &mut magic)?;
        if magic == *MAGIC {
            Ok(Parts { file, file_len: self.file.metadata()?.len(), ended: false })
        } else {
            Err(corrupt("it is no image, or of another version of Cairn"))
        }
    }

    fn decode(&self) -> io::Result<Content> {
        let mut parts = self.parts()?;
        let meta = parts.next().transpose()?.ok_or_else(|| corrupt("it is empty"))?;
        let meta = from_bytes(&meta).ok_or_else(|| corrupt("its description cannot be decoded"))?;
        let mut failed = None;
        let whole = parts.map_while(|part| part.map_err(|error| failed = Some(error)).ok());
        let state = Metadata::decode(whole);
        match failed {
            Some(error) => Err(error),
            None => Ok((meta, state.map_err(|code| io::Error::other(format!("decode its state: {code}")))?)),
        }
    }
}

/// The contents of the image of a master that is not running; `None` if it has none.
pub fn read(dir: &Path) -> io::Result<Option<Content>> {
    match File::open(DiskSpace::image_path_in(dir)) {
        Ok(file) => Image { file: Arc::new(file), temporary: None }.decode().map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn corrupt(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{what}; {REPLACE_ADVICE}"))
}

/// Fills a buffer from an image, which must have that many bytes left.
fn fill(file: &mut impl Read, buffer: &mut [u8]) -> io::Result<()> {
    file.read_exact(buffer).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => corrupt("it is incomplete"),
        _ => error,
    })
}

/// Reads a file without moving its cursor, since others may read it, too.
struct PositionalReader {
    file: Arc<File>,
    at: u64,
}

impl Read for PositionalReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(buffer, self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}

pub struct Parts {
    file: io::BufReader<PositionalReader>,
    file_len: u64,
    ended: bool,
}

impl Parts {
    fn read(&mut self) -> io::Result<Vec<u8>> {
        let mut head = [0; 8];
        fill(&mut self.file, &mut head)?;
        let len = u32::from_le_bytes(head[..4].try_into().expect("4 bytes"));
        let crc = u32::from_le_bytes(head[4..].try_into().expect("4 bytes"));
        // Earlier builds have saved parts of any length, so only the size of the file limits a damaged one.
        if u64::from(len) > self.file_len {
            return Err(corrupt("a part is too long"));
        }
        let mut part = vec![0; len as usize];
        fill(&mut self.file, &mut part)?;
        if crc32c(&part) == crc { Ok(part) } else { Err(corrupt("a part does not match its checksum")) }
    }
}

impl Iterator for Parts {
    type Item = io::Result<Vec<u8>>;

    fn next(&mut self) -> Option<io::Result<Vec<u8>>> {
        if self.ended {
            return None;
        }
        let part = self.read();
        self.ended = part.as_ref().map_or(true, |part| part.is_empty());
        part.map(|part| (!part.is_empty()).then_some(part)).transpose()
    }
}

fn write_header(file: File, meta: &SnapshotMeta) -> io::Result<DirectWriter> {
    let mut out = DirectWriter::new(file);
    out.write_all(MAGIC)?;
    write_part(&mut out, &to_bytes(meta))?;
    Ok(out)
}

fn write_part(out: &mut DirectWriter, part: &[u8]) -> io::Result<()> {
    out.write_all(&(part.len() as u32).to_le_bytes())?;
    out.write_all(&crc32c(part).to_le_bytes())?;
    out.write_all(part)
}

/// The current image of a master, and those that are being received or written.
pub struct Images {
    disk_space: Arc<DiskSpace>,
    current: Mutex<Option<Snapshot>>,
    written_at: Mutex<Option<SystemTime>>,
    next_incoming: AtomicU64,
}

impl Images {
    /// Opens the images in the directory of `disk_space`, and decodes the current one, if there is one.
    pub fn open(disk_space: Arc<DiskSpace>) -> anyhow::Result<(Arc<Images>, Option<Content>)> {
        for entry in std::fs::read_dir(disk_space.dir())? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(INCOMING_PREFIX) {
                std::fs::remove_file(entry.path())?;
            }
        }
        let (current, written) = (Mutex::default(), Mutex::default());
        let images = Images { disk_space, current, written_at: written, next_incoming: AtomicU64::new(0) };
        let path = images.disk_space.image_path();
        let held = match File::open(&path) {
            Ok(file) => {
                let written = file.metadata()?.modified()?;
                let image = Image { file: Arc::new(file), temporary: None };
                let decoded = image.decode();
                let (meta, state) = decoded.map_err(|e| anyhow::anyhow!("image {}: {e}", path.display()))?;
                images.set_current(&meta, image);
                *images.written_at.lock() = Some(written);
                Some((meta, state))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => anyhow::bail!("open {}: {error}", path.display()),
        };
        Ok((Arc::new(images), held))
    }

    pub fn current(&self) -> Option<Snapshot> {
        self.current.lock().clone()
    }

    pub fn written_at(&self) -> Option<SystemTime> {
        *self.written_at.lock()
    }

    fn set_current(&self, meta: &SnapshotMeta, image: Image) -> Snapshot {
        *self.written_at.lock() = Some(SystemTime::now());
        let snapshot = Snapshot { meta: meta.clone(), snapshot: Arc::new(image) };
        *self.current.lock() = Some(snapshot.clone());
        snapshot
    }

    /// Writes an image of `state` and makes it current, unless a later image was installed meanwhile. Returns
    /// the current image. Blocks on the disk.
    pub fn write(&self, meta: &SnapshotMeta, state: &Metadata) -> io::Result<Snapshot> {
        let alone = self.disk_space.image_lock();
        let mut out = write_header(direct::open(&self.disk_space.temporary_image_path())?, meta)?;
        state.encode(|part| write_part(&mut out, &part))?;
        write_part(&mut out, &[])?;
        let len = out.finish()?;
        if let Some(later) = self.current().filter(|current| current.meta.last_log_id > meta.last_log_id) {
            self.disk_space.reserve_for_next_image(later.snapshot.file.metadata()?.len());
            return Ok(later);
        }
        let temporary = self.disk_space.temporary_image_path();
        let image = Image { file: Arc::new(File::open(&temporary)?), temporary: None };
        self.rename(&temporary)?;
        let made = self.set_current(meta, image);
        self.disk_space.reserve_for_next_image(len);
        drop(alone);
        Ok(made)
    }

    fn rename(&self, from: &Path) -> io::Result<()> {
        std::fs::rename(from, self.disk_space.image_path())?;
        File::open(self.disk_space.dir())?.sync_all()
    }

    /// Begins to receive an image from another master.
    pub fn receive(&self, meta: &SnapshotMeta) -> io::Result<IncomingImage> {
        let number = self.next_incoming.fetch_add(1, Ordering::Relaxed);
        let path = self.disk_space.dir().join(format!("{INCOMING_PREFIX}{number}"));
        let (file, temporary) = (direct::open(&path)?, TemporaryFile(path));
        Ok(IncomingImage { out: write_header(file, meta)?, temporary })
    }

    /// Makes an image current, and returns its state. An image that did not come from `receive` is copied
    /// first.
    pub fn install(&self, meta: &SnapshotMeta, image: &Image) -> io::Result<Metadata> {
        let copied;
        let image = match &image.temporary {
            Some(_) => image,
            None => {
                let mut copy = self.receive(meta)?;
                for part in image.parts()?.skip(1) {
                    copy.push(&part?)?;
                }
                copied = copy.end()?;
                &copied
            }
        };
        let (_, state) = image.decode()?;
        let alone = self.disk_space.image_lock();
        let temporary = image.temporary.as_ref().expect("a received image has a temporary file");
        self.rename(&temporary.0)?;
        let len = image.file.metadata()?.len();
        self.set_current(meta, Image { file: image.file.clone(), temporary: None });
        self.disk_space.reserve_for_next_image(len);
        drop(alone);
        Ok(state)
    }
}

pub struct IncomingImage {
    out: DirectWriter,
    temporary: TemporaryFile,
}

impl IncomingImage {
    /// Appends the next part of the state. `Images::receive` has already written the description.
    pub fn push(&mut self, part: &[u8]) -> io::Result<()> {
        write_part(&mut self.out, part)
    }

    pub fn end(mut self) -> io::Result<Image> {
        write_part(&mut self.out, &[])?;
        self.out.finish()?;
        Ok(Image { file: Arc::new(File::open(&self.temporary.0)?), temporary: Some(self.temporary) })
    }
}
