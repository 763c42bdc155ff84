//! Settings of the memory allocator.

/// Makes all threads allocate from one heap. Otherwise glibc gives each thread that loads the state a heap of
/// its own, and the thread that applies entries could not use the memory that it frees there.
#[allow(unsafe_code)]
pub fn share_between_threads() {
    #[cfg(target_env = "gnu")]
    // SAFETY: The call takes two integers, and sets a limit that the allocator reads when it needs a heap.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
}
