//! Which features of FUSE a mount uses, and how the kernel treats the pages of each handle.

use crate::{BACKGROUND_REQUESTS_MAX, CacheMode, Options, REQUEST_BYTES_MAX};
use fuser::{FopenFlags, InitFlags, KernelConfig};

#[derive(Clone, Copy)]
pub struct FuseSettings {
    cache: CacheMode,
    /// Whether file locks are local to this machine, and so left to the kernel.
    local_locks: bool,
    /// Whether the kernel invalidates cached pages when a write bypasses them (`FOPEN_DIRECT_IO`): since
    /// Linux 6.6.
    direct_io_invalidates: bool,
    write_behind: bool,
    is_exported: bool,
}

impl FuseSettings {
    pub fn new(options: &Options) -> FuseSettings {
        FuseSettings {
            cache: options.cache,
            local_locks: options.local_locks,
            direct_io_invalidates: false,
            write_behind: options.write_behind,
            is_exported: options.nfs,
        }
    }

    pub fn is_exported(&self) -> bool {
        self.is_exported
    }

    /// An NFS server tells its clients that a new name is durable without any call that could make it so.
    pub fn refuses_nfs(&self) -> bool {
        self.write_behind
    }

    /// Requests features from the kernel, and records which it has.
    pub fn negotiate(&mut self, config: &mut KernelConfig, has_acls: bool) {
        // `FUSE_ATOMIC_O_TRUNC` is deliberately not requested. With it, the kernel opens and empties a file
        // by one request, but still writes back changed pages of older mappings at the same time: old data
        // would reappear behind the new data. Nor is `FUSE_WRITEBACK_CACHE`: the kernel would trust its own
        // lengths and times of files, although other machines can have changed them.
        let wanted = [
            InitFlags::FUSE_DO_READDIRPLUS,
            InitFlags::FUSE_READDIRPLUS_AUTO,
            InitFlags::FUSE_PARALLEL_DIROPS,
            InitFlags::FUSE_ASYNC_DIO,
            InitFlags::FUSE_AUTO_INVAL_DATA,
            InitFlags::FUSE_HANDLE_KILLPRIV_V2,
        ];
        for flag in wanted {
            // Older kernels lack some of these features.
            let _ = config.add_capabilities(flag);
        }

        // This changes the layout of a request, so a worker of an earlier build could not take the mount over.
        config.remove_capabilities(InitFlags::FUSE_SETXATTR_EXT);

        self.direct_io_invalidates = config.add_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP).is_ok();
        if !self.refuses_nfs() {
            let _ = config.add_capabilities(InitFlags::FUSE_EXPORT_SUPPORT);
        }
        if !self.is_exported {
            // With this, the kernel reads a symbolic link without a request, also by a stale handle.
            let _ = config.add_capabilities(InitFlags::FUSE_CACHE_SYMLINKS);
        }
        if !self.local_locks {
            // If the mount does not request these, the kernel manages locks on this machine by itself.
            let _ = config.add_capabilities(InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS);
        }
        if has_acls {
            // The kernel checks access control lists, and leaves the umask to `new_inode_mode`.
            let _ = config.add_capabilities(InitFlags::FUSE_POSIX_ACL | InitFlags::FUSE_DONT_MASK);
        }

        let _ = config.set_max_write(REQUEST_BYTES_MAX);
        let _ = config.set_max_readahead(REQUEST_BYTES_MAX);
        let _ = config.set_max_background(BACKGROUND_REQUESTS_MAX);
    }

    /// The flags of a handle for a file that exists already.
    pub fn open_flags(&self, flags: i32) -> FopenFlags {
        // A read-only handle has no data to flush. It needs `flush` only to release cluster-wide locks.
        let only_reads = flags & libc::O_ACCMODE == libc::O_RDONLY && self.local_locks;
        self.page_cache_flags(flags, false)
            | if only_reads { FopenFlags::FOPEN_NOFLUSH } else { FopenFlags::empty() }
    }

    /// The page cache flags of a new handle. The kernel keeps cached pages, since the mount invalidates stale
    /// ones. These handles bypass the cache:
    ///
    /// - Appends. The kernel would split a record that begins in an uncached page into two requests, and
    ///   other clients could append in between. It would also cache the record at a stale end of file.
    /// - Write-only handles that create their file, whose data the kernel need not cache. An existing file
    ///   could have a dirty mapped page, whose write-back would undo a direct write.
    /// - Writes with `O_DIRECT`. Without `FOPEN_DIRECT_IO`, a failed synchronous write beyond the end makes
    ///   the kernel truncate the file to its cached length, which removes other clients' appends.
    pub fn page_cache_flags(&self, flags: i32, is_new: bool) -> FopenFlags {
        let mode = flags & libc::O_ACCMODE;
        let drops = self.direct_io_invalidates;
        let is_direct = flags & libc::O_APPEND != 0
            || drops && (is_new && mode == libc::O_WRONLY || flags & libc::O_DIRECT != 0);
        if self.cache == CacheMode::Strict || mode != libc::O_RDONLY && is_direct {
            FopenFlags::FOPEN_KEEP_CACHE | FopenFlags::FOPEN_DIRECT_IO
        } else {
            FopenFlags::FOPEN_KEEP_CACHE
        }
    }
}
