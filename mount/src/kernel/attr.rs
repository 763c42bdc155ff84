//! Converts attributes of files to and from the kernel's form.

use client::file_view::Age;
use client::{Attr, ExactStat, FileKind};
use common::Span;
use common::limits::{CHUNK_BYTES_MAX, CHUNK_BYTES_UNIT};
use common::time::after_write;
use fuser::{FileAttr, FileType, INodeNo};
use std::time::{Duration, SystemTime};

/// Recommended size of reads and writes, in bytes.
const BLOCK_SIZE: u32 = 128 * 1024;

#[derive(Clone, Debug)]
pub struct KernelAttr {
    pub attr: Attr,
    /// The log time at which the masters read the attributes. With 0, the kernel caches them only if their
    /// directory is delegated.
    pub read_at_ns: u64,
    /// Whether length and times are current. Otherwise the kernel has to ask again if it needs attributes.
    pub is_exact: bool,
    /// When the length of a file was measured.
    pub length_age: Age,
    /// Whether the kernel's pages of the file were revalidated after these attributes were read.
    pub has_current_pages: bool,
}

impl KernelAttr {
    pub fn exact(attr: Attr, read_ns: u64) -> KernelAttr {
        KernelAttr { read_at_ns: read_ns, is_exact: true, ..KernelAttr::inexact(attr) }
    }

    pub fn inexact(attr: Attr) -> KernelAttr {
        KernelAttr {
            attr,
            read_at_ns: 0,
            is_exact: false,
            length_age: Age::Unknown,
            has_current_pages: false,
        }
    }

    pub fn with_age(self, age: Age) -> KernelAttr {
        KernelAttr { length_age: age, ..self }
    }

    /// Adjusts how the kernel may cache these attributes. With `was_delegated`, the mount has held the
    /// directory's delegation since before the request, and that delegation replaces the cache lease.
    pub fn with_delegation(self, was_delegated: bool) -> KernelAttr {
        match self.read_at_ns {
            _ if was_delegated => KernelAttr { read_at_ns: 0, ..self },
            0 if self.attr.file.snapshot_and_file().0 == 0 => KernelAttr { is_exact: false, ..self },
            _ => self,
        }
    }
}

impl From<ExactStat> for KernelAttr {
    fn from(seen: ExactStat) -> KernelAttr {
        KernelAttr::exact(seen.attr, seen.read_ns)
    }
}

/// For how long the kernel may keep a name, and the attributes of its inode.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ttls {
    pub name: Duration,
    pub attr: Duration,
}

pub fn duration(span: Span) -> Duration {
    Duration::from_nanos(span.0)
}

/// Applies the time of the last write, which the masters may not know yet.
pub fn apply_write_time(attr: &mut Attr, time_ns: Option<i64>) {
    if let Some(time_ns) = time_ns {
        (attr.mtime_ns, attr.ctime_ns) = after_write(attr.mtime_ns, attr.ctime_ns, time_ns);
    }
}

pub fn file_type(kind: FileKind) -> FileType {
    match kind {
        FileKind::File => FileType::RegularFile,
        FileKind::Directory => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::NamedPipe,
        FileKind::Socket => FileType::Socket,
        FileKind::CharacterDevice => FileType::CharDevice,
        FileKind::BlockDevice => FileType::BlockDevice,
    }
}

/// Nanoseconds since 1970 as a time.
pub fn time_of_nanos(ns: i64) -> SystemTime {
    let span = Duration::from_nanos(ns.unsigned_abs());
    if ns < 0 { SystemTime::UNIX_EPOCH - span } else { SystemTime::UNIX_EPOCH + span }
}

/// A time as nanoseconds since 1970; none if it is outside of what can be stored (from 1677 to 2262).
pub fn exact_nanos(time: SystemTime) -> Option<i64> {
    match time.duration_since(SystemTime::UNIX_EPOCH) {
        Ok(since) => i64::try_from(since.as_nanos()).ok(),
        Err(before) => i64::try_from(before.duration().as_nanos()).ok().map(|ns| -ns),
    }
}

/// Like `exact_nanos`, but clamps a time that is out of range.
pub fn nanos(time: SystemTime) -> i64 {
    exact_nanos(time).unwrap_or(if time > SystemTime::UNIX_EPOCH { i64::MAX } else { -i64::MAX })
}

/// The number of 512-byte blocks to report: an upper bound, in which each hole counts as one chunk. Copy
/// programs look for holes only if a file has fewer blocks than its length implies.
fn block_count(attr: &Attr) -> u64 {
    // Close to a quota, the last chunk can have a smaller maximum length than those before it.
    let is_short = !attr.chunk_bytes.is_multiple_of(CHUNK_BYTES_UNIT);
    let chunk_bytes = if is_short { CHUNK_BYTES_MAX } else { attr.chunk_bytes };
    let most = if attr.kind == FileKind::File { attr.count.saturating_mul(chunk_bytes) } else { u64::MAX };
    attr.length.min(most).div_ceil(512)
}

/// The attributes of `.` and `..` in a listing. The kernel ignores all but the kind.
pub fn dot_attr(ino: INodeNo) -> FileAttr {
    let time = SystemTime::UNIX_EPOCH;
    FileAttr {
        ino,
        size: 0,
        blocks: 0,
        atime: time,
        mtime: time,
        ctime: time,
        crtime: time,
        kind: FileType::Directory,
        perm: 0o755,
        nlink: 2,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: BLOCK_SIZE,
        flags: 0,
    }
}

/// The attributes of an entry in a listing that the kernel must not cache. They have an impossible
/// length: the kernel lists the entry, rejects its attributes, and forgets the inode once.
pub fn rejected_attr(attr: &Attr) -> FileAttr {
    FileAttr { size: u64::MAX, ..file_attr(attr) }
}

pub fn file_attr(attr: &Attr) -> FileAttr {
    FileAttr {
        ino: INodeNo(attr.file.0),
        size: attr.length,
        blocks: block_count(attr),
        atime: time_of_nanos(attr.atime_ns),
        mtime: time_of_nanos(attr.mtime_ns),
        ctime: time_of_nanos(attr.ctime_ns),
        crtime: time_of_nanos(attr.ctime_ns),
        kind: file_type(attr.kind),
        perm: attr.mode as u16,
        nlink: attr.links,
        uid: attr.uid,
        gid: attr.gid,
        rdev: if matches!(attr.kind, FileKind::File | FileKind::Directory) { 0 } else { attr.device },
        blksize: BLOCK_SIZE,
        flags: 0,
    }
}

/// An empty file, for tests.
#[cfg(test)]
pub const ATTR: Attr = Attr {
    file: common::FileId(1),
    kind: FileKind::File,
    mode: 0,
    uid: 0,
    gid: 0,
    mtime_ns: 0,
    length: 0,
    count: 0,
    open: None,
    target: vec![],
    chunk_bytes: 0,
    atime_ns: 0,
    ctime_ns: 0,
    links: 1,
    device: 0,
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_take_no_blocks() {
        let attr =
            |length, count| Attr { kind: FileKind::File, length, count, chunk_bytes: 64 << 20, ..ATTR };
        for (length, count, wanted) in
            [(0, 0, 0), (1, 1, 1), (200 << 20, 4, 200 << 11), (1 << 40, 2, 128 << 11)]
        {
            assert_eq!(block_count(&attr(length, count)), wanted, "{length} bytes in {count}");
        }
        let near_quota = Attr { chunk_bytes: 64 << 10, ..attr(65 << 20, 2) };
        assert_eq!(block_count(&near_quota), 65 << 11, "the file has no holes");
        assert_eq!(block_count(&Attr { kind: FileKind::Symlink, length: 600, ..ATTR }), 2);
    }

    #[test]
    fn times_come_back_as_they_went() {
        for ns in [0, 1, -1, 1_700_000_000_123_456_789, -1_700_000_000_123_456_789, i64::MAX, -i64::MAX] {
            assert_eq!((nanos(time_of_nanos(ns)), exact_nanos(time_of_nanos(ns))), (ns, Some(ns)));
        }
        let far = Duration::from_secs(330 * 365 * 24 * 3600);
        for (time, nearest) in
            [(SystemTime::UNIX_EPOCH + far, i64::MAX), (SystemTime::UNIX_EPOCH - far, -i64::MAX)]
        {
            assert_eq!((nanos(time), exact_nanos(time)), (nearest, None));
        }
    }
}
