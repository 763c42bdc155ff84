//! Whether the kernel has pages of a file, and how new they are.

use super::packed::{FileAttrs, Packer, Unpacker};
use common::Serial;

/// A version of a file's data. Each change that `fsync` or `close` has confirmed yields a new version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    /// Modification time and change time, as the masters have them. Writes that are not reported yet do not
    /// count: other clients may have written before them, and report that later.
    pub times: (i64, i64),
    pub length: u64,
    /// The last sequence number of an open last chunk.
    pub serial: Serial,
}

/// Counts page fills and invalidations. A page is in the kernel's cache, and locked, before its request
/// reaches the mount. So an invalidation removes the pages of all earlier requests.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct KernelPages {
    /// How many requests have filled pages: in total, and before the last full invalidation.
    fills: u64,
    invalidated: u64,
    /// How many requests came before the latest invalidation of the file's last page.
    last_page_invalidated: u64,
    /// No cached page is older than this version.
    version: Option<Version>,
}

impl KernelPages {
    pub fn record_fill(&mut self) {
        self.fills += 1;
    }

    pub fn has_any(&self) -> bool {
        self.fills > self.invalidated
    }

    /// Whether the kernel may have the page with the end of the file.
    pub fn may_have_last_page(&self) -> bool {
        self.fills > self.invalidated.max(self.last_page_invalidated)
    }

    pub fn last_page_invalidated(&mut self, mark: u64) {
        self.last_page_invalidated = self.last_page_invalidated.max(mark);
    }

    /// The current fill count. Take it when an invalidation begins, and pass it to `invalidated` or
    /// `last_page_invalidated` afterwards.
    pub fn fill_count(&self) -> u64 {
        self.fills
    }

    pub fn invalidated_fills(&self) -> u64 {
        self.invalidated
    }

    pub fn invalidated(&mut self, mark: u64) {
        self.invalidated = self.invalidated.max(mark);
    }

    /// Whether no page is older than this version. `None` stands for data that changes without a new version.
    pub fn match_version(&self, version: Option<Version>) -> bool {
        version.is_some() && version == self.version
    }

    pub fn set_version(&mut self, version: Option<Version>) {
        self.version = version;
    }

    pub fn pack(&self, to: &mut Packer, predicted: FileAttrs) {
        let KernelPages { fills, invalidated, last_page_invalidated, version } = *self;
        to.put(fills, 0);
        to.put(invalidated, 0);
        to.put(last_page_invalidated, 0);
        to.put(version.is_some().into(), 0);
        if let Some(Version { times, length, serial }) = version {
            to.put_attrs(FileAttrs { length, times }, predicted);
            to.put(serial.0, 0);
        }
    }

    pub fn unpack(from: &mut Unpacker, predicted: FileAttrs) -> KernelPages {
        KernelPages {
            fills: from.take(0),
            invalidated: from.take(0),
            last_page_invalidated: from.take(0),
            version: (from.take(0) != 0).then(|| {
                let FileAttrs { length, times } = from.take_attrs(predicted);
                Version { times, length, serial: Serial(from.take(0)) }
            }),
        }
    }
}
