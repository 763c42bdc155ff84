//! Maps the file of the journal into memory, so that a record costs no system call.

use rustix::mm::{MapFlags, ProtFlags, mmap};
use std::fs::File;
use std::io;
use std::sync::atomic::AtomicU64;

pub type Slot = [AtomicU64; 8];

/// Maps `slots` slots until the process exits. The file must already be long enough.
pub fn map(file: &File, offset: u64, slots: usize) -> io::Result<&'static [Slot]> {
    let bytes = slots * size_of::<Slot>();
    let access = ProtFlags::READ | ProtFlags::WRITE;
    #[expect(unsafe_code, reason = "there is no safe way to share memory with a later process")]
    // SAFETY: the kernel chooses a free address that is aligned to a page, and the mapping is never removed.
    // The file never shrinks. Any bits are a valid `AtomicU64`, and all access is atomic, whichever process
    // makes it.
    unsafe {
        let start = mmap(std::ptr::null_mut(), bytes, access, MapFlags::SHARED, file, offset)?;
        Ok(std::slice::from_raw_parts(start.cast(), slots))
    }
}
