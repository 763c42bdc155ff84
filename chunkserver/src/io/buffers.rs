//! Buffers for direct I/O, aligned to a block. They are reused, since the first access to new pages costs
//! more than copying the data.

#![expect(unsafe_code, reason = "there is no safe way to allocate aligned memory")]

use bytes::Bytes;
use common::limits::{BLOCK_BYTES, PIECE_BYTES_MAX};
use parking_lot::Mutex;
use std::alloc::{Layout, alloc, alloc_zeroed, dealloc, handle_alloc_error};
use std::cell::RefCell;
use std::ops::{Deref, DerefMut};
use std::ptr::NonNull;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// Maximum number of buffers for whole fragments that a thread keeps for reuse.
const POOLED_PIECES_MAX: usize = 128;
/// Pooled buffers that were unused for this long are freed, since each can pin a whole huge page.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// A request for more bytes than this gets the buffer of a whole fragment.
const PIECE_BUFFER_THRESHOLD: usize = PIECE_BYTES_MAX / 4 * 3;
/// Maximum size of a pooled small buffer, in blocks.
const SMALL_BUFFER_BLOCKS: usize = 16;
/// Maximum number of pooled buffers of each small size. Most log batches use them.
const SMALL_BUFFERS_MAX: usize = 4;

/// Buffers for whole fragments lie together in huge pages of this size: the kernel looks up each page of a
/// buffer for every access to a disk or socket.
///
/// Kernels with pages of 16 or 64 KiB have huge pages of 32 or 512 MiB, which one buffer must not pin. There
/// an area of this size consists of whole smaller pages.
const HUGE_PAGE_BYTES: usize = 2 << 20;
const HUGE_PAGE_LAYOUT: Layout = match Layout::from_size_align(HUGE_PAGE_BYTES, HUGE_PAGE_BYTES) {
    Ok(layout) => layout,
    Err(_) => panic!("a power of two"),
};

/// A thread's buffers for whole fragments that other threads have used last. Without their return, a lane
/// that receives would allocate all the time, while the pools of the other threads overflow.
type Returned = Mutex<Vec<AlignedBuf>>;

/// Memory of several buffers. It is freed with the last of them.
struct HugePage {
    start: NonNull<u8>,
    /// Leads to the thread that has allocated the page.
    owner: Weak<Returned>,
}

// SAFETY: only the buffers use the memory, each its own part.
unsafe impl Send for HugePage {}
// SAFETY: a `HugePage` gives no access to its memory; only the buffers do, each to its own part.
unsafe impl Sync for HugePage {}

impl HugePage {
    /// New buffers for whole fragments.
    fn buffers() -> impl Iterator<Item = AlignedBuf> {
        // SAFETY: the layout's size is not zero.
        let Some(start) = NonNull::new(unsafe { alloc(HUGE_PAGE_LAYOUT) }) else {
            handle_alloc_error(HUGE_PAGE_LAYOUT)
        };
        // SAFETY: the memory was just allocated, in whole pages, and is initialised before use. If the kernel
        // has no huge pages, `madvise` fails, which only costs speed.
        unsafe {
            libc::madvise(start.as_ptr().cast(), HUGE_PAGE_BYTES, libc::MADV_HUGEPAGE);
            start.write_bytes(0, HUGE_PAGE_BYTES);
        }
        let huge_page = Arc::new(HugePage { start, owner: RETURNED.with(Arc::downgrade) });
        (0..HUGE_PAGE_BYTES / PIECE_BYTES_MAX).map(move |n| AlignedBuf {
            // SAFETY: the offset lies within the area.
            ptr: unsafe { start.add(n * PIECE_BYTES_MAX) },
            capacity: PIECE_BYTES_MAX,
            huge_page: Some(huge_page.clone()),
        })
    }
}

impl Drop for HugePage {
    fn drop(&mut self) {
        // SAFETY: allocated with this layout, in whole pages, and no buffer is left. The allocator alone
        // would keep the pages.
        unsafe {
            libc::madvise(self.start.as_ptr().cast(), HUGE_PAGE_BYTES, libc::MADV_DONTNEED);
            dealloc(self.start.as_ptr(), HUGE_PAGE_LAYOUT);
        }
    }
}

struct Pool {
    pieces: Vec<AlignedBuf>,
    /// How many buffers at the start of `pieces` have been unused since `idle_since`.
    idle_pieces: usize,
    idle_since: Option<Instant>,
    /// The list at index `n` contains buffers of `n + 1` blocks.
    small_buffers: [Vec<AlignedBuf>; SMALL_BUFFER_BLOCKS],
}

impl Pool {
    /// The list for buffers of this size, and its maximum length. `None` if this size is not kept.
    fn free_list(&mut self, capacity: usize) -> Option<(&mut Vec<AlignedBuf>, usize)> {
        match capacity {
            PIECE_BYTES_MAX => Some((&mut self.pieces, POOLED_PIECES_MAX)),
            _ => Some((
                self.small_buffers.get_mut((capacity / BLOCK_BYTES).checked_sub(1)?)?,
                SMALL_BUFFERS_MAX,
            )),
        }
    }
}

thread_local! {
    static RETURNED: Arc<Returned> = Arc::default();
    static POOL: RefCell<Pool> =
        const { RefCell::new(Pool { pieces: vec![], idle_pieces: 0, idle_since: None, small_buffers: [const { vec![] }; SMALL_BUFFER_BLOCKS] }) };
}

fn take_returned(pieces: &mut Vec<AlignedBuf>) {
    RETURNED.with(|returned| pieces.append(&mut returned.lock()));
    pieces.truncate(POOLED_PIECES_MAX);
}

/// Initialised memory that is aligned to a block.
pub struct AlignedBuf {
    ptr: NonNull<u8>,
    capacity: usize,
    /// The huge page that contains the buffer. `None` if the buffer was allocated separately.
    huge_page: Option<Arc<HugePage>>,
}

// SAFETY: the buffer owns its memory alone, as a `Vec` does.
unsafe impl Send for AlignedBuf {}
// SAFETY: shared references only read.
unsafe impl Sync for AlignedBuf {}

impl AlignedBuf {
    /// A buffer of at least `len` bytes, in whole blocks. It may have been used before, so its content is
    /// arbitrary.
    pub fn new(len: usize) -> AlignedBuf {
        let capacity = len.max(1).next_multiple_of(BLOCK_BYTES);
        let is_piece = capacity <= PIECE_BYTES_MAX && capacity > PIECE_BUFFER_THRESHOLD;
        let capacity = if is_piece { PIECE_BYTES_MAX } else { capacity };
        let kept = POOL.with_borrow_mut(|pool| {
            pool.idle_pieces = pool.idle_pieces.min(pool.pieces.len().saturating_sub(is_piece.into()));
            let (list, _) = pool.free_list(capacity)?;
            if is_piece && list.is_empty() {
                take_returned(list);
                if list.is_empty() {
                    list.extend(HugePage::buffers());
                }
            }
            list.pop()
        });
        kept.unwrap_or_else(|| AlignedBuf::allocate(capacity))
    }

    /// An empty buffer without memory.
    pub fn empty() -> AlignedBuf {
        AlignedBuf { ptr: NonNull::dangling(), capacity: 0, huge_page: None }
    }

    fn allocate(capacity: usize) -> AlignedBuf {
        let layout = Self::layout(capacity);
        // SAFETY: the layout's size is not zero.
        let ptr = unsafe { alloc_zeroed(layout) };
        let Some(ptr) = NonNull::new(ptr) else { handle_alloc_error(layout) };
        AlignedBuf { ptr, capacity, huge_page: None }
    }

    fn layout(capacity: usize) -> Layout {
        Layout::from_size_align(capacity, BLOCK_BYTES).expect("whole blocks below 2^63")
    }

    /// A copy of `data`, with zeros up to the end of the last block.
    pub fn padded(data: &[u8]) -> AlignedBuf {
        let mut buf = AlignedBuf::new(data.len());
        buf[..data.len()].copy_from_slice(data);
        let end = data.len().next_multiple_of(BLOCK_BYTES);
        buf[data.len()..end].fill(0);
        buf
    }

    /// Makes the first `len` bytes shared. When the last reference is gone, the buffer returns to the pool.
    pub fn freeze(self, len: usize) -> Bytes {
        assert!(len <= self.capacity);
        Bytes::from_owner(PooledBuf(Some(self))).slice(..len)
    }

    /// Keeps the buffer for reuse, or frees it. That of a whole fragment returns to the thread that made it.
    pub fn recycle(self) {
        if let Some(owner) = self.other_owner() {
            let mut returned = owner.lock();
            if returned.len() < POOLED_PIECES_MAX {
                returned.push(self);
            }
            return;
        }
        // If the thread is ending, its pool is gone, and the memory is freed.
        let _ = POOL.try_with(|pool| {
            if let Some((list, max)) = pool.borrow_mut().free_list(self.capacity)
                && list.len() < max
            {
                list.push(self);
            }
        });
    }

    fn other_owner(&self) -> Option<Arc<Returned>> {
        let owner = &self.huge_page.as_ref()?.owner;
        let is_own = RETURNED.try_with(|own| std::ptr::eq(Arc::as_ptr(own), owner.as_ptr())).ok()?;
        if is_own { None } else { owner.upgrade() }
    }

    pub fn as_mut_ptr(&mut self) -> *mut u8 {
        self.ptr.as_ptr()
    }
}

impl Deref for AlignedBuf {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        // SAFETY: this value owns `capacity` allocated and initialised bytes. A slice of length 0 needs no
        // memory.
        unsafe { std::slice::from_raw_parts(self.ptr.as_ptr(), self.capacity) }
    }
}

impl DerefMut for AlignedBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as above, and the borrow is exclusive.
        unsafe { std::slice::from_raw_parts_mut(self.ptr.as_ptr(), self.capacity) }
    }
}

impl Drop for AlignedBuf {
    fn drop(&mut self) {
        if self.capacity > 0 && self.huge_page.is_none() {
            // SAFETY: allocated with just this layout, freed once.
            unsafe { dealloc(self.ptr.as_ptr(), Self::layout(self.capacity)) }
        }
    }
}

struct PooledBuf(Option<AlignedBuf>);

impl AsRef<[u8]> for PooledBuf {
    fn as_ref(&self) -> &[u8] {
        self.0.as_ref().expect("present until this is dropped")
    }
}

impl Drop for PooledBuf {
    fn drop(&mut self) {
        self.0.take().expect("dropped once").recycle();
    }
}

/// Frees this thread's buffers for whole fragments if they are not needed any more. Call it regularly.
pub fn free_unused(now: Instant) {
    POOL.with_borrow_mut(|pool| {
        if pool.idle_since.is_none_or(|then| now.duration_since(then) >= POOL_IDLE_TIMEOUT) {
            pool.pieces.drain(..pool.idle_pieces);
            take_returned(&mut pool.pieces);
            pool.idle_pieces = pool.pieces.len();
            pool.idle_since = Some(now);
        }
    });
}

/// Returns empty pages of the heap to the system. Freed memory of small writes lies between allocations that
/// stay, and the allocator looks for empty pages there only on request.
pub fn trim_heap() {
    // SAFETY: it takes no pointer, and any thread may call it at any time.
    unsafe { libc::malloc_trim(0) };
}

/// Runs `trim_heap` on another thread, since it takes long for a large heap.
pub fn trim_heap_in_background() {
    common_net::task::spawn_blocking(trim_heap);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_return_to_the_thread_that_made_them() {
        let first = AlignedBuf::new(PIECE_BYTES_MAX);
        for _ in 0..3 * HUGE_PAGE_BYTES / PIECE_BYTES_MAX {
            let buf = AlignedBuf::new(PIECE_BYTES_MAX);
            assert!(Arc::ptr_eq(buf.huge_page.as_ref().unwrap(), first.huge_page.as_ref().unwrap()));
            std::thread::spawn(move || buf.recycle()).join().unwrap();
        }
    }

    #[test]
    fn areas_are_freed_when_fewer_buffers_are_needed() {
        let start = Instant::now();
        let per_area = HUGE_PAGE_BYTES / PIECE_BYTES_MAX;
        let use_at_once = |count| {
            let buffers: Vec<_> = (0..count).map(|_| AlignedBuf::new(PIECE_BYTES_MAX)).collect();
            let areas: Vec<_> =
                buffers.iter().map(|buf| Arc::downgrade(buf.huge_page.as_ref().unwrap())).collect();
            buffers.into_iter().for_each(AlignedBuf::recycle);
            areas
        };
        let areas = use_at_once(3 * per_area);
        let left_after = |periods| {
            free_unused(start + POOL_IDLE_TIMEOUT * periods);
            areas.iter().filter(|huge_page| huge_page.strong_count() > 0).count() / per_area
        };
        assert_eq!([left_after(0), left_after(0)], [3, 3]);
        // As the scrub does.
        use_at_once(1);
        assert_eq!([left_after(1), left_after(2)], [1, 0]);
    }
}
