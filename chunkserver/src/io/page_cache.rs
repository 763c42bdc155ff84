//! Looks into the kernel's page cache, and fills it.

#![expect(unsafe_code, reason = "`mincore` needs a mapping")]

use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

/// The kernel cuts an advice off at the read-ahead of the device, whose default is this many bytes.
const ADVICE_BYTES: u64 = 128 * 1024;

/// Whether a range can be read without the disk. A read with `RWF_NOWAIT` would tell that, too, but also
/// starts to read what is missing. And `cachestat` needs Linux 6.5.
pub fn contains(file: &File, offset: u64, len: u32) -> bool {
    // SAFETY: the call has no preconditions.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
    let skipped = offset % page_bytes as u64;
    let start = (offset - skipped) as libc::off_t;
    let len = len as usize + skipped as usize;
    let mut pages = vec![0_u8; len.div_ceil(page_bytes)];

    // SAFETY: the kernel chooses the address of the mapping, which is never accessed and ends here. `pages`
    // has a byte for each of its pages.
    let status = unsafe {
        let mapping =
            libc::mmap(std::ptr::null_mut(), len, libc::PROT_READ, libc::MAP_SHARED, file.as_raw_fd(), start);
        if mapping == libc::MAP_FAILED {
            return false;
        }
        let status = libc::mincore(mapping, len, pages.as_mut_ptr());
        libc::munmap(mapping, len);
        status
    };
    status == 0 && pages.iter().all(|page| page & 1 == 1)
}

/// Brings a range into the cache. The disk gets all of it at once, so nothing comes between. This blocks.
pub fn load(file: &File, offset: u64, len: u32) -> io::Result<()> {
    let end = offset + u64::from(len);
    let parts = (offset..end).step_by(ADVICE_BYTES as usize).map(|at| at..end.min(at + ADVICE_BYTES));
    for part in parts.clone() {
        fadvise(file, part.start, NonZeroU64::new(part.end - part.start), Advice::WillNeed)?;
    }
    for part in parts {
        file.read_exact_at(&mut [0], part.end - 1)?;
    }
    Ok(())
}
