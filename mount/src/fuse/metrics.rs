//! Measures how long the kernel waits for answers, if the mount exports metrics.

use common::metrics::{MOUNT_REQUESTS, MOUNT_TIME, Page, SharedHistogram};
use std::sync::Arc;
use std::time::Instant;

macro_rules! ops {
    ($($op:ident $name:literal)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Op { $($op),* }

        /// The FUSE names of the request kinds, indexed by `Op`.
        const OPS: &[&str] = &[$($name),*];
    };
}

ops! {
    Lookup "lookup" Getattr "getattr" Setattr "setattr" Readlink "readlink" Mknod "mknod" Mkdir "mkdir"
    Unlink "unlink" Rmdir "rmdir" Symlink "symlink" Rename "rename" Link "link" Open "open" Create "create"
    Read "read" Write "write" Flush "flush" Release "release" Getlk "getlk" Setlk "setlk" Fsync "fsync"
    Opendir "opendir" Readdir "readdir" Readdirplus "readdirplus" Statfs "statfs" Setxattr "setxattr"
    Getxattr "getxattr" Listxattr "listxattr" Removexattr "removexattr" Fallocate "fallocate"
    CopyFileRange "copy_file_range" Lseek "lseek" Releasedir "releasedir"
}

/// Latency histograms of the kernel's requests, by kind.
#[derive(Debug)]
pub struct RequestMetrics([SharedHistogram; OPS.len()]);

impl Default for RequestMetrics {
    fn default() -> RequestMetrics {
        RequestMetrics(std::array::from_fn(|_| SharedHistogram::default()))
    }
}

impl RequestMetrics {
    /// Adds the metrics of the kinds that have occurred.
    pub fn export(&self, page: &mut Page) {
        for (op, times) in OPS.iter().copied().zip(self.0.iter().map(SharedHistogram::get)) {
            if times.count() > 0 {
                page.add(&MOUNT_REQUESTS, &[op], times.count());
                page.add_histogram(&MOUNT_TIME, &[op], &times);
            }
        }
    }
}

/// Measures a request until it is dropped, which is when the kernel has its answer.
pub(crate) struct RequestTimer(Option<(Arc<RequestMetrics>, Op, Instant)>);

impl RequestTimer {
    /// Starts the timer, if metrics are enabled.
    pub fn begin(requests: &Option<Arc<RequestMetrics>>, op: Op) -> RequestTimer {
        RequestTimer(requests.as_ref().map(|requests| (requests.clone(), op, Instant::now())))
    }
}

impl Drop for RequestTimer {
    fn drop(&mut self) {
        if let Some((requests, op, began)) = &self.0 {
            requests.0[*op as usize].add_time(began.elapsed().as_micros() as u64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_when_they_are_answered() {
        let requests = Some(Arc::new(RequestMetrics::default()));
        let text = || {
            let mut page = Page::default();
            requests.as_ref().expect("it is there").export(&mut page);
            page.text()
        };
        let timing = RequestTimer::begin(&requests, Op::CopyFileRange);
        assert_eq!(text(), "");
        drop(timing);
        assert!(text().contains("cairn_mount_requests_total{op=\"copy_file_range\"} 1\n"), "{}", text());
        drop(RequestTimer::begin(&None, Op::Read));
        assert!(!text().contains("read\""));
    }
}
