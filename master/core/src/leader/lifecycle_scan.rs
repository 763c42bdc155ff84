//! Searches the buckets that have lifecycle rules for expired objects and uploads. Each step examines one page
//! of one bucket, and the buckets take turns, so a large bucket delays neither clients nor other buckets.

mod judge;

use crate::state::namespace::lifecycle::{Lifecycle, as_mutation, bucket_at};
use crate::views::objects::Objects;
use crate::{Command, Metadata, Sharing};
use common::wire::client_master::Mutation;
use common::wire::encoded_len;
use common::wire::objects::{
    Condition, DELETIONS_BYTES_MAX, DELETIONS_MAX, Deletion, ListObjects, OBJECT_PAGE_MAX, UPLOADS,
};
use common::{FileId, Span, Time};
use judge::Judge;
use std::collections::BTreeMap;

/// The pause between two passes through a bucket grows with its entries, within these bounds.
const PAUSE_MS_PER_ENTRY: u64 = 4;
const PAUSE_MS_MIN: u64 = 10_000;
const PAUSE_MS_MAX: u64 = 3_600_000;

/// How far the leader has searched each bucket. A new leader begins again.
#[derive(Default)]
pub struct LifecycleScan {
    passes: BTreeMap<FileId, Pass>,
    /// The bucket of the last step.
    last: FileId,
}

struct Pass {
    /// The revision of the rules with which the pass began. With another one, it begins again at once.
    revision: u64,
    stage: Stage,
}

enum Stage {
    Uploads { after: Vec<u8> },
    Objects { after: Vec<u8> },
    Paused { until: Time },
}

/// What one step has found. It fits into one log entry.
pub struct ExpiredBatch {
    bucket: FileId,
    revision: u64,
    deletions: Vec<Deletion>,
    bytes: usize,
}

impl ExpiredBatch {
    pub fn is_empty(&self) -> bool {
        self.deletions.is_empty()
    }

    pub fn bucket(&self) -> FileId {
        self.bucket
    }

    pub fn command(&self) -> Command {
        Command::ExpireObjects {
            bucket: self.bucket,
            revision: self.revision,
            deletions: self.deletions.clone(),
        }
    }

    /// A change that affects the same delegations and caches as `command`.
    pub fn as_mutation(&self) -> Mutation {
        as_mutation(self.bucket, &self.deletions)
    }

    fn add(&mut self, deletion: Deletion) {
        self.bytes += encoded_len(&deletion);
        self.deletions.push(deletion);
    }

    fn is_full(&self) -> bool {
        self.deletions.len() == DELETIONS_MAX || self.bytes >= DELETIONS_BYTES_MAX
    }

    /// Examines a page of uploads. Returns the last name, if more may follow.
    fn add_uploads(&mut self, state: &Metadata, judge: &Judge, after: &[u8]) -> Option<Vec<u8>> {
        let uploads = state.namespace().tree().child(self.bucket, UPLOADS.as_bytes())?;
        let rest = state
            .namespace()
            .tree()
            .dentries()
            .in_directory(uploads, after)
            .filter(|upload| upload.name != after);
        for (count, upload) in (1..).zip(rest) {
            if judge.has_upload_expired(upload.name, upload.child) {
                self.add(Deletion::Upload(upload.name.into()));
            }
            if self.is_full() || count == OBJECT_PAGE_MAX {
                return Some(upload.name.into());
            }
        }
        None
    }

    /// Examines a page of objects. Returns the last key, if more may follow.
    fn add_objects(&mut self, state: &Metadata, judge: &Judge, after: &[u8]) -> Option<Vec<u8>> {
        let bucket = bucket_at(self.bucket);
        let after = after.into();
        let request = ListObjects { bucket, prefix: vec![], after, delimited: false, limit: OBJECT_PAGE_MAX };
        // A search must not suspend write-behind. Only a directory with expired objects is recalled, later.
        let objects = Objects { sharing: &Sharing::default(), ..state.objects() };
        let page =
            objects.list_objects(None, &request).expect("the bucket is live, and nothing is delegated");
        for item in page.items {
            if judge.has_object_expired(&item) {
                self.add(Deletion::Key {
                    key: item.key.clone().into(),
                    condition: Condition::Is(item.info.version),
                });
            }
            if self.is_full() {
                return Some(item.key.into());
            }
        }
        page.next
    }
}

impl LifecycleScan {
    /// Examines the next page. Returns `None` if all buckets pause. `state` is a clone, so no lock is held.
    pub fn step(&mut self, now: Time, wall_ns: i64, state: Metadata) -> Option<ExpiredBatch> {
        let namespace = state.namespace();

        let bucket = self.next_bucket(now, &state)?;
        self.last = bucket;
        let Pass { revision, stage } = self.passes.get_mut(&bucket).expect("`next_bucket` has added it");
        let mut batch = ExpiredBatch { bucket, revision: *revision, deletions: vec![], bytes: 0 };
        let rules =
            namespace.lifecycles().in_effect(namespace.tree(), bucket).map_or(&[][..], Lifecycle::rules);
        let judge = Judge::new(&state, rules, wall_ns);
        let next = match stage {
            _ if rules.is_empty() => None,
            Stage::Uploads { after } => match batch.add_uploads(&state, &judge, after) {
                Some(after) => Some(Stage::Uploads { after }),
                None => judge.expires_objects().then_some(Stage::Objects { after: vec![] }),
            },
            Stage::Objects { after } => {
                batch.add_objects(&state, &judge, after).map(|after| Stage::Objects { after })
            }
            Stage::Paused { .. } => unreachable!("`next_bucket` ends the pause"),
        };
        let pause_ms = (namespace.tree().totals_of(bucket).entries * PAUSE_MS_PER_ENTRY)
            .clamp(PAUSE_MS_MIN, PAUSE_MS_MAX);
        *stage = next.unwrap_or(Stage::Paused { until: now + Span::from_ms(pause_ms) });
        Some(batch)
    }

    /// The next bucket in turn whose pass is in progress, or begins now.
    fn next_bucket(&mut self, now: Time, state: &Metadata) -> Option<FileId> {
        let all = state.namespace().lifecycles().all();
        if self.passes.len() > all.len() {
            self.passes.retain(|bucket, _| all.contains_key(bucket));
        }

        for (bucket, lifecycle) in all.range(FileId(self.last.0 + 1)..).chain(all.range(..=self.last)) {
            match self
                .passes
                .get(bucket)
                .filter(|pass| pass.revision == lifecycle.revision())
                .map(|pass| &pass.stage)
            {
                Some(Stage::Paused { until }) if now < *until => continue,
                Some(Stage::Paused { .. }) | None => {
                    let stage = Stage::Uploads { after: vec![] };
                    self.passes.insert(*bucket, Pass { revision: lifecycle.revision(), stage });
                }
                Some(Stage::Uploads { .. } | Stage::Objects { .. }) => {}
            }
            return Some(*bucket);
        }
        None
    }
}
