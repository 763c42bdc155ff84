//! Finds the directories with multipart uploads, wherever they were moved, so that gateways can end old
//! uploads.

use super::Keys;
use crate::{Answer, ClientScope};
use common::FileId;
use common::limits::LIST_PAGE_MAX;
use common::wire::objects::BucketRef;

impl Keys<'_> {
    /// Answers `BucketsWithUploads`. `by` is the client if it is limited to a directory.
    pub(crate) fn buckets_with_uploads(
        self,
        by: Option<&ClientScope>,
        below: &BucketRef,
        after: FileId,
    ) -> Answer<Vec<FileId>> {
        let top = self.walk_allowed(&self.resolve_bucket(by, below)?, &[], b"")?[0];
        let rest = self.namespace.tree().uploads().after(after);
        let within =
            rest.filter(|bucket| self.namespace.tree().ancestors(*bucket).any(|directory| directory == top));
        Ok(within.take(LIST_PAGE_MAX as usize).collect())
    }
}
