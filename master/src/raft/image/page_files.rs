//! Reads the pages of an image: from its own file, and from the files of earlier images, called `pages-N`.

use super::records::{self, Records, corrupt};
use crate::raft::direct::DirectWriter;
use crate::raft::disk_space::DiskSpace;
use common::checksum::crc32c;
use common::wire::{from_slice, to_vec};
use master_core::{Page, PageList, PageLocation};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Beginning of the names of earlier files.
pub const EARLIER_PREFIX: &str = "pages-";
/// Pages that lie within this many bytes are read together.
const BATCH_BYTES: u64 = 1024 * 1024;
const LOADING_THREADS_MAX: usize = 8;

pub fn earlier_path(dir: &Path, file: u32) -> PathBuf {
    dir.join(format!("{EARLIER_PREFIX}{file}"))
}

/// Ends an image with the list of its pages, and with the offset of that list.
pub fn write_list(out: &mut DirectWriter, list: &PageList) -> io::Result<()> {
    let offset = out.position();
    records::write(out, &to_vec(list))?;
    out.write_all(&offset.to_le_bytes())
}

/// The list at the end of an image, and the offset at which the pages in that file begin.
pub fn read_list(image: &Arc<File>) -> io::Result<(PageList, u64)> {
    let mut offset = [0; size_of::<u64>()];
    let end = image.metadata()?.len().saturating_sub(offset.len() as u64);
    records::fill_from(image, end, &mut offset)?;
    let offset = u64::from_le_bytes(offset).min(end);
    let list = Records::within(image, offset..end).next().transpose()?;
    let list = list.filter(|list| offset + records::HEAD_BYTES + list.len() as u64 == end);
    let list = list.and_then(|list| from_slice::<PageList>(&list).ok());
    let list = list.ok_or_else(|| corrupt("it lacks the list of its pages"))?;
    let own_bytes = list.pages.iter().filter(|at| at.file == list.file).map(|at| at.len).sum();
    Ok((list, offset.saturating_sub(own_bytes)))
}

/// The open files with the pages of an image, by their numbers. They stay readable after they are deleted.
#[derive(Clone, Debug, Default)]
pub struct PageFiles(BTreeMap<u32, SizedFile>);

#[derive(Clone, Debug)]
struct SizedFile {
    file: Arc<File>,
    len: u64,
}

impl PageFiles {
    /// Opens the files that `list` refers to. `image` is the file that contains the list.
    pub fn open(dir: &Path, image: &Arc<File>, list: &PageList) -> io::Result<PageFiles> {
        let mut files = PageFiles::default();
        files.add(list.file, image.clone())?;
        for number in list.earlier_files() {
            let path = earlier_path(dir, number);
            let file = File::open(&path).map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => corrupt(&format!("{} is missing", path.display())),
                kind => io::Error::new(kind, format!("open {}: {error}", path.display())),
            })?;
            files.add(number, Arc::new(file))?;
        }
        Ok(files)
    }

    pub fn add(&mut self, number: u32, file: Arc<File>) -> io::Result<()> {
        self.0.insert(number, SizedFile { len: file.metadata()?.len(), file });
        Ok(())
    }

    pub fn retain(&mut self, is_kept: impl Fn(u32) -> bool) {
        self.0.retain(|number, _| is_kept(*number));
    }

    /// The numbers of all files but the image's own, which has the highest.
    pub fn earlier_numbers(&self) -> BTreeSet<u32> {
        self.0.keys().rev().skip(1).copied().collect()
    }

    /// Whether a start would find all of these files in `dir`, as the current image and its earlier files.
    pub fn are_in(&self, dir: &Path) -> bool {
        let identity = |found: io::Result<std::fs::Metadata>| found.ok().map(|file| (file.dev(), file.ino()));
        self.0.iter().rev().enumerate().all(|(age, (number, open))| {
            let path = if age == 0 { DiskSpace::image_path_in(dir) } else { earlier_path(dir, *number) };
            identity(path.metadata()).is_some_and(|named| Some(named) == identity(open.file.metadata()))
        })
    }

    /// Makes the next reads come from the disk, since the kernel's cache would hide damage there.
    pub fn drop_from_cache(&self) {
        for open in self.0.values() {
            // A file system that refuses this advice can still be read.
            let _ = rustix::fs::fadvise(&open.file, 0, None, rustix::fs::Advice::DontNeed);
        }
    }

    pub fn len_of(&self, file: u32) -> u64 {
        self.0.get(&file).map_or(0, |file| file.len)
    }

    /// The bytes of a page.
    pub fn read(&self, at: &PageLocation) -> io::Result<Vec<u8>> {
        let mut bytes = vec![];
        self.read_range(at, at, &mut bytes)?;
        verify(at, &bytes)?;
        Ok(bytes)
    }

    /// Reads from the beginning of one page to the end of a later one in the same file.
    fn read_range(&self, first: &PageLocation, last: &PageLocation, buffer: &mut Vec<u8>) -> io::Result<()> {
        let end = last.offset.saturating_add(last.len);
        let file = self.0.get(&first.file).filter(|file| end <= file.len);
        let file = file.ok_or_else(|| damaged(last, "lies behind the end of the file"))?;
        buffer.resize((end - first.offset) as usize, 0);
        records::fill_from(&file.file, first.offset, buffer)
    }

    /// Reads and decodes all pages on several threads, and returns them in the order of the list.
    pub fn load(&self, list: &PageList) -> io::Result<Vec<Page>> {
        let mut by_offset: Vec<(usize, &PageLocation)> = list.pages.iter().enumerate().collect();
        common::cold::sort_by_key(&mut by_offset, |(_, at)| (at.file, at.offset));
        let stretch = |at: &PageLocation| (at.file, at.offset / BATCH_BYTES);
        let batches: Vec<_> = by_offset.chunk_by(|(_, a), (_, b)| stretch(a) == stretch(b)).collect();

        let next = AtomicUsize::new(0);
        let load_batches = || {
            let mut pages = vec![];
            let mut buffer = vec![];
            while let Some(batch) = batches.get(next.fetch_add(1, Ordering::Relaxed)) {
                let first = batch[0].1;
                self.read_range(first, batch[batch.len() - 1].1, &mut buffer)?;
                for (index, at) in *batch {
                    let bytes = buffer[(at.offset - first.offset) as usize..].get(..at.len as usize);
                    let bytes = bytes.ok_or_else(|| damaged(at, "overlaps another one"))?;
                    verify(at, bytes)?;
                    pages.push((*index, Page::decode(bytes).map_err(|_| damaged(at, "cannot be decoded"))?));
                }
            }
            io::Result::Ok(pages)
        };

        let threads = std::thread::available_parallelism().map_or(1, usize::from).min(LOADING_THREADS_MAX);
        let mut pages = std::thread::scope(|scope| {
            let others: Vec<_> = (1..threads.min(batches.len())).map(|_| scope.spawn(load_batches)).collect();
            let mut pages = load_batches()?;
            for other in others {
                pages.extend(other.join().expect("it does not panic")?);
            }
            io::Result::Ok(pages)
        })?;

        common::cold::sort_by_key(&mut pages, |(index, _)| *index);
        Ok(pages.into_iter().map(|(_, page)| page).collect())
    }
}

fn verify(at: &PageLocation, bytes: &[u8]) -> io::Result<()> {
    if crc32c(bytes) == at.crc { Ok(()) } else { Err(damaged(at, "does not match its checksum")) }
}

fn damaged(at: &PageLocation, how: &str) -> io::Error {
    corrupt(&format!("the page at byte {} of Raft snapshot number {} {how}", at.offset, at.file))
}
