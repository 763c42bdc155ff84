//! Reserves inode numbers, and files with a chunk, so that programs create inodes without waiting for the
//! masters.

use super::{FileReservation, SPARE_INODES_MIN};
use crate::pending::sender::WriteBehindSender;
use client::write_behind::{
    DelegationReply, DelegationRequest, RESERVED_FILES_MAX, RESERVED_NUMBERS_MAX, ReservedFile,
};
use client::{ChunkInfo, Policy};
use common::FileId;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// More files are reserved when fewer than this are left.
const SPARE_FILES_MIN: usize = 128;
/// Older reserved files are skipped, since stores would have to ask the masters before creating their chunks.
const RESERVATION_AGE_MAX: Duration = Duration::from_secs(300);

impl WriteBehindSender {
    pub(super) async fn reserve_inodes(&self) -> client::Result<()> {
        let Ok(_alone) = self.reserve_lock.try_lock() else { return Ok(()) };
        if self.core().numbers_left() >= SPARE_INODES_MIN {
            return Ok(());
        }
        let holder = self.holder();
        let numbers = RESERVED_NUMBERS_MAX;
        let losses = self.core().losses();
        let near = String::new();
        let request = DelegationRequest::Reserve { holder, numbers, files: 0, like: FileId::ROOT, near };
        if let Some(DelegationReply::Reserved { first, .. }) =
            self.client.delegations().delegation(request).await?
        {
            let mut core = self.core();
            if core.losses() == losses {
                core.add_numbers(first, numbers);
            }
        }
        Ok(())
    }

    pub async fn take_reserved_file(
        self: &Arc<Self>,
        directory: FileId,
    ) -> Option<(ReservedFile, ChunkInfo)> {
        let policy = self.core().policy(directory)?;
        let take = || {
            let mut files = self.reserved_files.lock();
            let files = files.entry(policy.clone()).or_default();
            while files.front().is_some_and(|reserved| reserved.reserved_at.elapsed() > RESERVATION_AGE_MAX) {
                files.pop_front();
            }
            (files.pop_front(), files.len())
        };

        let (mut taken, left) = take();
        if taken.is_none() {
            let _alone = self.reserve_lock.lock().await;
            taken = take().0;
            if taken.is_none() {
                self.reserve_files(directory, &policy).await.ok()?;
                taken = take().0;
            }
        } else if left < SPARE_FILES_MIN && self.reserve_lock.try_lock().is_ok() {
            let sender = self.clone();
            let policy = policy.clone();
            client::task::spawn(async move {
                let _alone = sender.reserve_lock.lock().await;
                let has = sender.reserved_files.lock().get(&policy).map_or(0, VecDeque::len);
                if has < SPARE_FILES_MIN {
                    // If this fails, the next program that needs a file tries again.
                    let _ = sender.reserve_files(directory, &policy).await;
                }
            });
        }
        taken.map(|reserved| (reserved.file, reserved.chunk))
    }

    async fn reserve_files(&self, like: FileId, policy: &Policy) -> client::Result<()> {
        // The masters may not know a new directory yet. Its nearest known ancestor has the same policy.
        let like = self.core().known_above(like);
        let holder = self.holder();
        let near = self.client.rack().to_owned();
        let losses = self.core().losses();
        let request =
            DelegationRequest::Reserve { holder, numbers: 0, files: RESERVED_FILES_MAX, like, near };

        if let Some(DelegationReply::Reserved { files, chunk_bytes, .. }) =
            self.client.delegations().delegation(request).await?
        {
            let since = Instant::now();
            let reserved = files.into_iter().map(|(file, chunk)| FileReservation {
                file: ReservedFile { file, chunk_bytes },
                chunk,
                reserved_at: since,
            });
            let mut files = self.reserved_files.lock();
            if self.core().losses() == losses {
                files.entry(policy.clone()).or_default().extend(reserved);
            }
        }
        Ok(())
    }
}
