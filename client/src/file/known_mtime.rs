//! Keeps a file from expiring while it is written. A lifecycle rule can delete a file that the masters believe
//! to be a day old, and the usual report of a write comes seconds after it.

use crate::metadata::length_reports::unix_nanos;
use crate::{Client, ExactStat};
use common::FileId;
use common::wire::client_master::WriteReport;
use std::time::{Duration, SystemTime};

/// The masters learn of a write to a file of this age in advance.
const OLD_FILE_AGE: Duration = Duration::from_secs(12 * 3600);

/// A file's mtime as of the last lookup or announcement, if there was one. Writes do not change it, since the
/// masters have not heard of them yet.
#[derive(Default)]
pub(crate) struct KnownMtime(Option<i64>);

impl KnownMtime {
    /// Takes the masters' time, since the attributes can have that of a write by this client.
    pub fn of(seen: &ExactStat) -> KnownMtime {
        KnownMtime(Some(seen.reported_times.0))
    }

    pub fn is_old(&self) -> bool {
        self.0.is_some_and(|ns| ns < unix_nanos(SystemTime::now() - OLD_FILE_AGE))
    }

    /// Tells the masters that the file is written now. With `has_object_metadata`, they also clear that.
    pub async fn announce_write(
        &mut self,
        client: &Client,
        file: FileId,
        has_object_metadata: bool,
    ) -> crate::Result<()> {
        let reports = &client.inner.reports;
        let mtime_ns = Some(unix_nanos(SystemTime::now()));
        if has_object_metadata {
            reports.begin_write(file).await?;
        } else {
            reports.queue(WriteReport { file, open: None, mtime_ns }).await;
            // Like `close`, the write does not wait for masters that cannot be reached.
            reports.send_with_timeout().await;
        }
        self.0 = mtime_ns;
        Ok(())
    }
}
