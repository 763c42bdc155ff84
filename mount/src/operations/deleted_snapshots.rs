//! Ends the handles of files whose snapshot has been deleted. Their reads would return the live file's data.

use crate::handles::LossKind;
use crate::operations::Mount;
use client::Code;
use common::FileId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const SNAPSHOT_CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Mount {
    /// Runs until the mount ends.
    pub async fn watch_open_snapshots(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SNAPSHOT_CHECK_INTERVAL).await;
            let mut by_snapshot: BTreeMap<u64, Vec<FileId>> = BTreeMap::new();
            for file in self.handles.files().into_iter().filter(|file| file.is_in_snapshot()) {
                by_snapshot.entry(file.snapshot_and_file().0).or_default().push(file);
            }
            for files in by_snapshot.into_values() {
                let confirmed = self.client.confirm_reads(files[0]).await;
                if confirmed.is_err_and(|error| error.code() == Some(Code::NoSuchFileId)) {
                    for file in files {
                        self.handles.mark_lost(file, LossKind::Data, |_| true);
                        self.view.invalidate_pages(file, 0, 0).await;
                    }
                }
            }
        }
    }
}
