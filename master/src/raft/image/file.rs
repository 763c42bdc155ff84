//! One image: its format, and how it is written and read.
//!
//! | Format | Content after the magic number |
//! |---|---|
//! | `CRNSNAP2` | Records: the description, the parts of the whole state, and an empty one |
//! | `CRNSNAP3` | The same without the rows in pages. Then the new pages, a record with the location of every page, and its offset |
//!
//! Records and pages have checksums, and must fill the file exactly. That also verifies the magic number
//! and the offset: no file is valid in both formats, or with two offsets.

use super::page_files::{self, PageFiles};
use super::records::{self, Records, corrupt};
use crate::raft::direct::{self, DirectWriter};
use crate::raft::{SnapshotMeta, from_bytes, to_bytes};
use common::Mutant;
use master_core::{Metadata, PageList, SavedPages};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// First bytes of the file. The last digit is the version.
const MAGIC_WHOLE: &[u8; 8] = b"CRNSNAP2";
const MAGIC_PAGED: &[u8; 8] = b"CRNSNAP3";

/// The contents of an image: its description, with the position in the log, and the state.
pub type Content = (SnapshotMeta, Metadata);

/// A complete image. It can be read as long as somebody holds it, even after a later one has replaced it.
#[derive(Debug)]
pub struct Image {
    file: Arc<File>,
    size: ImageSize,
    /// `None` if the records contain the whole state.
    pages: Option<ImagePages>,
    /// Set when a read has failed.
    is_damaged: Arc<AtomicBool>,
    /// The temporary file of a received image that is not installed yet.
    temporary: Option<TemporaryFile>,
}

#[derive(Debug, Default)]
pub(super) struct ImagePages {
    pub files: PageFiles,
    pub saved: SavedPages,
}

/// The lengths of the sections of an image, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct ImageSize {
    /// All but the pages. The next image writes about as much again.
    pub unpaged: u64,
    /// The pages in the image's own file.
    pub new_pages: u64,
    /// The pages in earlier files.
    pub earlier_pages: u64,
}

impl ImageSize {
    fn of(file_len: u64, list: &PageList) -> ImageSize {
        let bytes =
            |is_new| list.pages.iter().filter(|at| (at.file == list.file) == is_new).map(|at| at.len).sum();
        let new_pages = bytes(true);
        ImageSize { unpaged: file_len.saturating_sub(new_pages), new_pages, earlier_pages: bytes(false) }
    }

    /// The length of an image of the same state that refers to no earlier file.
    pub fn total(&self) -> u64 {
        self.unpaged + self.new_pages + self.earlier_pages
    }
}

/// A temporary file. It is removed unless it is renamed.
#[derive(Debug)]
pub(super) struct TemporaryFile(pub PathBuf);

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // This fails if the file was renamed. If it stays for another reason, the next start removes it.
        let _ = std::fs::remove_file(&self.0);
    }
}

impl Image {
    /// An image whose records contain the whole state.
    pub(super) fn whole(file: Arc<File>, temporary: Option<TemporaryFile>) -> io::Result<Image> {
        let size = ImageSize { unpaged: file.metadata()?.len(), ..ImageSize::default() };
        Ok(Image { file, size, pages: None, is_damaged: Arc::default(), temporary })
    }

    fn paged(file: Arc<File>, list: &PageList, pages: ImagePages) -> io::Result<Image> {
        let size = ImageSize::of(file.metadata()?.len(), list);
        Ok(Image { file, size, pages: Some(pages), is_damaged: Arc::default(), temporary: None })
    }

    /// Decodes an image of either format. Its earlier files are in `dir`.
    pub(super) fn load(dir: &Path, file: Arc<File>) -> io::Result<(Image, Content)> {
        let mut magic = [0; MAGIC_WHOLE.len()];
        records::fill_from(&file, 0, &mut magic)?;
        if Mutant::NewSnapshotFormat.on() {
            magic.make_ascii_uppercase();
        }
        if magic != *MAGIC_WHOLE && magic != *MAGIC_PAGED {
            return Err(corrupt("it is no image, or of another version of Cairn"));
        }

        let (list, mut records) = sections(&file, magic == *MAGIC_PAGED)?;
        let meta = records.next().transpose()?.ok_or_else(|| corrupt("it is empty"))?;
        let meta = from_bytes(&meta).ok_or_else(|| corrupt("its description cannot be decoded"))?;

        let (image, pages) = if let Some(list) = list {
            let files = PageFiles::open(dir, &file, &list)?;
            let pages = files.load(&list)?;
            let saved = SavedPages::loaded(&list, &pages);
            (Image::paged(file, &list, ImagePages { files, saved })?, pages)
        } else {
            (Image::whole(file, None)?, vec![])
        };

        let mut failed = None;
        let parts = records.map_while(|part| part.map_err(|error| failed = Some(error)).ok());
        let state = Metadata::load(pages.into_iter(), parts);
        failed.map_or(Ok(()), Err)?;
        Ok((image, (meta, state.map_err(|code| io::Error::other(format!("decode its state: {code}")))?)))
    }

    /// Begins a file for an image without pages. The parts of the state follow as records.
    pub(super) fn begin_whole(file: File, meta: &SnapshotMeta) -> io::Result<DirectWriter> {
        begin(file, MAGIC_WHOLE, meta)
    }

    /// Writes an image without pages to `path`, durably.
    pub(super) fn write_whole(path: &Path, meta: &SnapshotMeta, state: &Metadata) -> io::Result<Image> {
        let mut out = Image::begin_whole(direct::open(path)?, meta)?;
        state.encode(|part| records::write(&mut out, &part))?;
        records::write(&mut out, &[])?;
        out.finish()?;
        Image::whole(Arc::new(File::open(path)?), None)
    }

    /// Writes an image to `path`, durably. It leaves out the pages that `former` has in the files `keep`.
    pub(super) fn write_paged(
        path: &Path,
        meta: &SnapshotMeta,
        state: &Metadata,
        former: &ImagePages,
        keep: &BTreeSet<u32>,
    ) -> io::Result<Image> {
        let mut out = begin(direct::open(path)?, MAGIC_PAGED, meta)?;
        state.encode_unpaged(|part| records::write(&mut out, &part))?;
        records::write(&mut out, &[])?;
        let (list, saved) = former.saved.save(state, keep, |page| {
            let offset = out.position();
            out.write_all(page).map(|()| offset)
        })?;
        page_files::write_list(&mut out, &list)?;
        out.finish()?;
        let file = Arc::new(File::open(path)?);
        let mut files = former.files.clone();
        files.retain(|number| keep.contains(&number));
        files.add(list.file, file.clone())?;
        Image::paged(file, &list, ImagePages { files, saved })
    }

    /// The description, and then the parts of the whole state. Pages are among them as ordinary parts.
    pub fn parts(&self) -> io::Result<impl Iterator<Item = io::Result<Vec<u8>>> + Send + use<>> {
        let is_damaged = self.is_damaged.clone();
        let note_damage = move |_: &io::Error| is_damaged.store(true, Ordering::Relaxed);
        let (list, mut records) = sections(&self.file, self.pages.is_some()).inspect_err(&note_damage)?;
        let files = self.pages.as_ref().map(|pages| pages.files.clone()).unwrap_or_default();
        let pages = list.map(|list| list.pages).unwrap_or_default();
        let description = records.next().transpose().inspect_err(&note_damage)?;
        // The pages come first, since the parts of directory snapshots are differences from them.
        let parts = description.map(Ok).into_iter().chain(pages.into_iter().map(move |at| files.read(&at)));
        Ok(parts.chain(records).map(move |part| part.inspect_err(&note_damage)))
    }

    pub fn size(&self) -> ImageSize {
        self.size
    }

    /// Whether `parts` has met an error.
    pub(super) fn is_damaged(&self) -> bool {
        self.is_damaged.load(Ordering::Relaxed)
    }

    pub(super) fn pages(&self) -> Option<&ImagePages> {
        self.pages.as_ref()
    }

    /// The file and the path of a received image that is not installed yet.
    pub(super) fn received(&self) -> Option<(Arc<File>, &Path)> {
        self.temporary.as_ref().map(|temporary| (self.file.clone(), temporary.0.as_path()))
    }
}

/// The list of an image's pages if it has any, and its records.
fn sections(file: &Arc<File>, is_paged: bool) -> io::Result<(Option<PageList>, Records)> {
    let (list, pages_offset) = is_paged.then(|| page_files::read_list(file)).transpose()?.unzip();
    let end = pages_offset.unwrap_or(file.metadata()?.len());
    Ok((list, Records::within(file, MAGIC_WHOLE.len() as u64..end)))
}

fn begin(file: File, magic: &[u8; 8], meta: &SnapshotMeta) -> io::Result<DirectWriter> {
    let mut out = DirectWriter::new(file);
    let mut magic = *magic;
    if Mutant::NewSnapshotFormat.on() {
        magic.make_ascii_lowercase();
    }
    out.write_all(&magic)?;
    records::write(&mut out, &to_bytes(meta))?;
    Ok(out)
}
