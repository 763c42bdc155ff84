//! Recovery from the state of one master when the others are lost for good. That state may lack the latest
//! changes, or even those of several days. The stores know better which of them hold a chunk: each has
//! recorded the latest configuration that it has received, and nothing is acknowledged in a configuration
//! before its replicas have recorded it.
//!
//! Files that were restored from the trash since are in it again. If a chunk of a snapshot was written to
//! since, the snapshot shows the new data, and the old data is in `LOST_FOUND`.

mod freed_files;
mod survey;
mod surveyed_strips;

pub use survey::StoreSurvey;

use crate::ops::chunks::ChunkOps;
use crate::ops::expiry::ExpiryOps;
use crate::ops::members::MemberOps;
use crate::ops::mutations::Mutations;
use crate::ops::snapshots::SnapshotOps;
use crate::state::access::MemberRecord;
use crate::{
    Access, Answer, Chunk, CodingJob, Command, Contents, History, Journal, LogCommand, Namespace, Sharing,
    Step, Storage,
};
use common::limits::MIN_REPLICAS;
use common::wire::client_master::{MasterReply, Mutation, Owner};
use common::wire::objects::{UPLOAD_KEY_XATTR, UPLOADS};
use common::wire::path::{entry_path, inode_path};
use common::{ChunkHandle, Epoch, Feature, FileId, Refusal, Rules, StoreId};
use std::collections::BTreeSet;
use survey::ReportedCopies;

/// The directory for chunks that no file refers to, because their files are newer than the recovered state.
pub const LOST_FOUND: &str = "/lost+found";
/// Upper bounds on how many ids the lost masters assigned after the recovered state. New ids skip that many.
/// Ids of files and snapshots have fewer bits to spare.
const IDS_SKIPPED: u64 = 1 << 32;
const FILE_IDS_SKIPPED: u64 = 1 << 30;
/// A mirror that runs every minute uses this many numbers in 45 days.
const SNAPSHOT_IDS_SKIPPED: u64 = 1 << 16;
const MEMBER_IDS_SKIPPED: u32 = 1 << 16;

/// The inputs for deciding whether surviving data may be outdated, and whether to use it anyway.
#[derive(Clone, Copy, Debug)]
struct StoreLosses {
    /// The number of lost stores, also those that are newer than the recovered state.
    lost_stores: usize,
    accepts_outdated: bool,
}

impl StoreLosses {
    /// Whether the lost stores alone could have acknowledged a write to a chunk that wants this many
    /// replicas.
    fn may_hide_writes(self, want: u8) -> bool {
        self.lost_stores >= MIN_REPLICAS.min(want.into())
    }
}

/// The preferred store if it is a replica, otherwise the first replica.
fn choose_primary(members: &[StoreId], preferred: StoreId) -> StoreId {
    if members.contains(&preferred) { preferred } else { members[0] }
}

/// A multipart upload that a recovery has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RescuedUpload {
    /// The path of the object, had the upload been completed.
    pub object_path: Vec<u8>,
    /// The directory with the upload's parts. It is in `LOST_FOUND`, unless the move failed.
    pub parts_dir: Vec<u8>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryReport {
    /// Chunks whose replicas differ from those in the recovered state.
    pub moved_chunks: u64,
    /// Chunks that no file referred to. Each is a file in `LOST_FOUND` now.
    pub adopted_chunks: u64,
    /// Unreferenced chunks for which no file could be created. They stay on their stores.
    pub unadopted_chunks: u64,
    /// Files that had no name yet, and have data. They are in `LOST_FOUND` now.
    pub unnamed_files: u64,
    /// The paths of the trash entries from which the recovery has removed files, since their data was freed.
    pub purged_files: Vec<Vec<u8>>,
    /// The paths of the buckets whose lifecycle rules the recovery has disabled.
    pub disabled_lifecycles: Vec<Vec<u8>>,
    /// Lost chunks that belong only to snapshots or deleted files, so that `unreadable_files` cannot name
    /// them.
    pub lost_in_history: u64,
    /// Multipart uploads that had parts. They may have been completed since.
    pub uploads: Vec<RescuedUpload>,
    /// Files with a chunk that cannot be read: deleted since, or lost with their stores.
    pub unreadable_files: Vec<Vec<u8>>,
    /// Files with a chunk of which only outdated copies are left. They are used if the survey accepts them.
    /// Otherwise the files are in `unreadable_files`, too.
    pub outdated_files: Vec<Vec<u8>>,
    /// Chunks that may have had later writes on lost stores: those with a single copy, which the recovered
    /// state considers current, or with strips that may have been replaced.
    pub uncertain_chunks: u64,
    /// Files whose last chunk was sealed after the recovered state. They may have had more chunks, which are
    /// in `LOST_FOUND` then.
    pub maybe_longer_files: Vec<Vec<u8>>,
    /// Files with a chunk that was truncated after the recovered state. Its stores may have discarded the
    /// truncated data.
    pub truncated_files: Vec<Vec<u8>>,
}

/// Brings an old state into agreement with what the stores report.
pub(crate) struct Recovery<'a> {
    pub(crate) namespace: &'a mut Namespace,
    pub(crate) storage: &'a mut Storage,
    pub(crate) history: &'a mut History,
    pub(crate) sharing: &'a mut Sharing,
    pub(crate) access: &'a mut Access,
    pub(crate) journal: &'a mut Journal,
    pub(crate) step: &'a mut Step,
}

impl Recovery<'_> {
    /// See `Metadata::recover`.
    pub(crate) fn recover(
        &mut self,
        survey: StoreSurvey,
        lost: &[StoreId],
        wall_ns: i64,
    ) -> Answer<RecoveryReport> {
        let access = survey.latest_access();
        let StoreSurvey { access_lists: _, stores, mut chunks, accepts_outdated, generation, newer_stores } =
            survey;
        let unknown = newer_stores.iter().filter(|id| !stores.contains_key(id)).count();

        // Add the chunkservers that were admitted after the recovered state.
        let by = stores.values().filter_map(|(_, by)| *by);
        let next = self.storage.stores().next_server();
        for (server, key) in by.filter(|(server, _)| *server >= next).collect::<BTreeSet<_>>() {
            self.member_ops().put_server(server, MemberRecord { key, name: String::new() });
        }
        self.member_ops().repeat_member_removals(&access);
        self.access.raise_version_to(access.version);

        // The state may predate an earlier recovery, whose generation the stores have recorded.
        let configs = chunks.values().filter_map(|copies| copies.config.as_ref());
        let last = configs
            .map(|config| config.epoch.generation())
            .fold(generation.max(self.step.generation), u16::max);
        if chunks.values().any(|copies| copies.strips.latest_label().is_some()) {
            // Earlier builds could not read the next Raft snapshot, so they must not become masters.
            self.step.rules = Rules(self.step.rules.0.max(Feature::Erasure.version()));
        }
        self.begin_generation(last + 1, chunks.last_key_value().map_or(0, |(handle, _)| handle.counter()));

        for (id, (register, by)) in stores {
            self.storage.stores_mut().adopt(id, register, by.map(|(server, _)| server));
        }
        for store in lost {
            self.storage.stores_mut().declare_lost(*store)?;
        }

        let losses = StoreLosses {
            lost_stores: self.storage.stores().declared_lost().count() + unknown,
            accepts_outdated,
        };
        let mut done = RecoveryReport { uploads: self.rescue_uploads(wall_ns), ..RecoveryReport::default() };

        let mut unnamed = BTreeSet::new();
        let mut freed = BTreeSet::new();
        // A chunk that no store reports was freed, unless it may have been on a lost store.
        let have_all_reported = lost.is_empty() && unknown == 0;
        for handle in self.storage.chunks().iter().map(|(handle, _)| handle).collect::<Vec<_>>() {
            let copies = chunks.remove(&handle).unwrap_or_default();
            if have_all_reported && copies.all(handle).next().is_none() && !self.storage.is_lost(handle) {
                freed.insert(handle);
            }
            self.recover_chunk(handle, &copies, losses, &mut done);
            let file = self.storage.chunks()[&handle].file;
            if (copies.length > 0 || copies.strips.latest_label().is_some())
                && self.namespace.unnamed().is_upload(file)
            {
                unnamed.insert(file);
            }
        }

        // Unfinished puts may have been published after the recovered state. Without a name, they would be
        // deleted within an hour.
        done.unnamed_files =
            unnamed.into_iter().filter(|file| self.link_into_lost_found(*file, wall_ns).is_ok()).count()
                as u64;
        done.purged_files = self.purge_freed_files(&freed, wall_ns);
        let disabled = self.namespace.lifecycles_mut().disable_all();
        done.disabled_lifecycles = self.namespace.tree().paths_of(&disabled).map(|(_, path)| path).collect();
        done.lost_in_history = self.lost_chunks_outside_live_files();

        for (handle, copies) in chunks {
            let is_deleted =
                |(store, copy)| self.storage.removals().deletion_epoch(store, copy) == Some(Epoch::DELETED);
            let strips = copies.latest_strips();
            // The number of replicas that the chunk wanted is not known.
            let is_outdated = losses.may_hide_writes(1)
                && strips
                    .as_ref()
                    .is_some_and(|strips| copies.strips.were_replaced(strips.label, self.storage, handle));
            let is_readable =
                (!copies.replicas().is_empty() || strips.is_some()) && (!is_outdated || accepts_outdated);

            if copies.all(handle).any(is_deleted) {
                for (store, copy) in copies.all(handle) {
                    self.storage.removals_mut().order_deletion(store, copy, Epoch::DELETED);
                }
            } else if is_readable && self.adopt_unreferenced_chunk(handle, &copies, wall_ns).is_ok() {
                done.adopted_chunks += 1;
                done.outdated_files.extend(
                    self.namespace
                        .tree()
                        .path_of(self.storage.chunks()[&handle].file)
                        .filter(|_| is_outdated),
                );
            } else {
                done.unadopted_chunks += 1;
            }
        }

        for files in [
            &mut done.unreadable_files,
            &mut done.outdated_files,
            &mut done.maybe_longer_files,
            &mut done.truncated_files,
        ] {
            // A file can be listed for several chunks.
            common::cold::sort(files);
            files.dedup();
        }

        self.namespace.quotas_mut().settle_ledger(*self.step);
        Ok(done)
    }

    /// Continues with numbers that were never assigned, and ends everything that was in progress.
    fn begin_generation(&mut self, generation: u16, last_chunk: u64) {
        // Each generation since this state has assigned ids of its own.
        let begun = u64::from(generation - self.step.generation);
        self.step.generation = generation;
        self.storage.chunks_mut().skip_handles(last_chunk, begun * IDS_SKIPPED);
        self.namespace.reserve_inode_ids(begun * FILE_IDS_SKIPPED);
        let mut members = 0;
        if self.access.has_authority() {
            // Skip member numbers, so that no certificate from the lost masters is valid for another member.
            members = begun as u32 * MEMBER_IDS_SKIPPED;
            self.access.skip_member_ids(members, begun * IDS_SKIPPED);
        }
        self.storage.begin_generation(generation, members, begun * IDS_SKIPPED);
        // Forks that were completed after this state hold unique data. Like other unknown chunks, they become
        // files in `LOST_FOUND`.
        self.history.begin_generation(begun * SNAPSHOT_IDS_SKIPPED);
        self.sharing.end_all_holders();
        self.journal.clients_mut().forget_delegation_grants();
        self.namespace.trash_mut().restart_retention(self.step.clock_ns);
    }

    /// Gives a chunk the replicas or strips that the stores report.
    fn recover_chunk(
        &mut self,
        handle: ChunkHandle,
        copies: &ReportedCopies,
        losses: StoreLosses,
        done: &mut RecoveryReport,
    ) {
        let accepts_outdated = losses.accepts_outdated;
        let mut chunk = self.storage.chunks()[&handle].clone();
        let before = self.storage.chunks().holders(&chunk).replicas().to_vec();
        chunk.replication =
            self.storage.chunks().coding(handle).map_or(chunk.replication, |coding| coding.replicas);

        let mut members = copies.current_replicas(chunk.epoch, &before);
        let readable = copies.strips.readable().filter(|_| members.is_empty());
        let may_hide_writes = losses.may_hide_writes(chunk.replication);
        let are_current = readable.as_ref().is_some_and(|strips| {
            copies.strips.are_current(strips.label, copies.epoch(), self.storage, handle)
                && !(may_hide_writes && copies.strips.were_replaced(strips.label, self.storage, handle))
        });
        // If both strips and replicas are outdated, the newer ones win.
        let strips = readable.filter(|strips| {
            are_current || copies.replicas().is_empty() || copies.epoch() < Some(strips.label)
        });
        if strips.is_some() && !are_current {
            done.outdated_files.extend(self.namespace.tree().path_of(chunk.file));
        }

        self.storage.jobs_mut().remove(&handle);
        if let Some(strips) = strips.filter(|_| are_current || accepts_outdated) {
            // The lost stores may have had replicas with later writes: after a failed conversion, or after a
            // conversion back to replicas whose completion the strips' stores missed.
            done.uncertain_chunks += u64::from(may_hide_writes);
            let length = strips.length;
            let was_sealed = chunk.sealed;
            // Only report the truncation, and keep the lengths: strips are also shorter if the chunk ends
            // with a hole.
            let were_longer =
                self.storage.chunks().coding(handle).map_or(chunk.length, |known| known.length.into());
            if was_sealed && u64::from(length) < were_longer.min(chunk.length) {
                done.truncated_files.extend(self.path_if_shortened(handle, length.into()));
            }

            strips.adopt(self.storage, *self.step, handle, chunk);
            if !was_sealed {
                done.maybe_longer_files
                    .extend(self.namespace.tree().path_of(self.storage.chunks()[&handle].file));
                self.chunk_ops().set_length(handle, length.into(), true);
            }
            return self.mark_old_copies(handle, copies);
        }

        let has_outdated = !copies.replicas().is_empty();
        let was_written = chunk.length > 0
            || chunk.sealed
            || chunk.epoch.number() > 1
            || copies.all(handle).next().is_some();
        // The file ends where the outdated copy ends. A sealed chunk keeps its length, since others can
        // follow.
        let mut is_truncated = false;
        if members.is_empty() && has_outdated {
            done.outdated_files.extend(self.namespace.tree().path_of(chunk.file));
            if accepts_outdated {
                members = copies.replicas();
                is_truncated = !chunk.sealed;
            }
        }
        done.uncertain_chunks += u64::from(may_hide_writes && self.may_lack_writes(copies, &members));

        // Skip the first epoch, in which a store that lacks the chunk would create it empty.
        chunk.epoch = Epoch::first(self.step.generation).next();
        if members.is_empty() {
            let (gone, here) =
                before.iter().copied().partition(|member| self.storage.is_declared_lost(*member));
            members = here;
            if was_written || members.is_empty() {
                done.unreadable_files.extend(self.namespace.tree().path_of(chunk.file));
                members = gone;
            } else {
                // Nothing was written to the chunk yet, so its stores may create it. If stores are lost,
                // nobody knows whether that is still so, and the file is listed.
                chunk.epoch = Epoch::first(self.step.generation);
                if self.storage.stores().declared_lost().next().is_some() {
                    done.unreadable_files.extend(self.namespace.tree().path_of(chunk.file));
                }
            }
            if members.is_empty() {
                members = vec![self.storage.stores_mut().placeholder_store(self.step.generation)];
            }
        }

        let config = copies.config.as_ref();
        done.moved_chunks += u64::from(config.is_some() && members != before);
        let leads = config.map_or(chunk.primary, |config| config.primary);
        chunk.primary = choose_primary(&members, leads);
        chunk.replica_set = self.storage.chunks_mut().intern_set(members.clone());
        let was_sealed = chunk.sealed;
        self.storage.chunks_mut().put(handle, chunk);

        if is_truncated {
            self.chunk_ops().set_length(handle, copies.length, false);
        }
        if let Some(length) = config.and_then(|config| config.sealed).filter(|_| !was_sealed) {
            done.maybe_longer_files
                .extend(self.namespace.tree().path_of(self.storage.chunks()[&handle].file));
            self.chunk_ops().set_length(handle, length, true);
        }

        let sealed = config.and_then(|config| config.sealed);
        if let Some(length) = sealed.filter(|length| *length < self.storage.chunks()[&handle].length) {
            done.truncated_files.extend(self.path_if_shortened(handle, length));
            self.repeat_truncation(handle, length);
        }

        self.mark_old_copies(handle, copies);
    }

    /// The path of a chunk's file, if that uses more than `length` bytes of the chunk.
    fn path_if_shortened(&self, handle: ChunkHandle, length: u64) -> Option<Vec<u8>> {
        self.contents().part_of(handle).filter(|part| part.length > length)?;
        self.namespace.tree().path_of(self.storage.chunks()[&handle].file)
    }

    /// Shortens a chunk as the lost masters did, since its stores discard the rest. If other chunks follow, a
    /// hole keeps them at their offsets.
    fn repeat_truncation(&mut self, handle: ChunkHandle, length: u64) {
        let file = self.storage.chunks()[&handle].file;
        let parts = self.namespace.tree().file(file).map_or(vec![], |body| body.parts().to_vec());
        let Some(at) = parts.iter().position(|part| part.handle == handle) else { return };
        self.storage.chunks_mut().change(handle, |chunk| chunk.length = length);
        if parts[at].length <= length {
            return;
        }
        let mut inode = self.namespace.tree().inodes()[&file].clone();
        let body = inode.file_mut();
        body.truncate_parts(at + 1, Some(length));
        if at + 1 < parts.len() {
            body.push(ChunkHandle::HOLE, parts[at].length - length);
            parts[at + 1..].iter().for_each(|part| body.push(part.handle, part.length));
        }
        self.namespace.tree_mut().put_file(file, inode);
    }

    /// Marks each reported copy or strip as an old copy, unless the recovered chunk uses it.
    fn mark_old_copies(&mut self, handle: ChunkHandle, copies: &ReportedCopies) {
        let used = self.storage.chunks().copies(handle);
        let is_lost = self.storage.is_lost(handle);
        for (store, copy) in copies.all(handle) {
            let is_used = used.contains(&(store, copy));
            if is_used {
                self.storage.removals_mut().forget_old_copy(copy, store)
            } else {
                self.storage.removals_mut().add_old_copy(copy, store)
            }
            if is_used || is_lost {
                // The old copies of a lost chunk are all that is left of it.
                self.storage.removals_mut().cancel_deletion(store, copy);
            }
        }
        if self.storage.chunks()[&handle].code().is_some() {
            self.storage.discard_old_copies(*self.step, handle);
        } else if !is_lost && copies.strips.latest_label().is_some() {
            self.storage.jobs_mut().insert(handle, CodingJob::Settling { label: None });
        }
    }

    /// Whether the only surviving copy may lack writes: the lost stores could have removed it from the chunk
    /// and continued in an epoch of which no record is left.
    fn may_lack_writes(&self, copies: &ReportedCopies, members: &[StoreId]) -> bool {
        let mut others = copies.config.iter().flat_map(|config| &config.members);
        members.len() == 1 && others.any(|member| self.storage.is_declared_lost(*member))
    }

    /// Carries out a change in the recovered state.
    fn mutate_in_recovery(&mut self, mutation: &Mutation, wall_ns: i64) -> MasterReply {
        let command = Command::Rules { number: self.step.rules.0 };
        let entry = LogCommand { log_time_ns: self.step.clock_ns, wall_ns, salt: 0, command };
        self.mutations().mutate(&entry, mutation, None)
    }

    /// Moves all uploads with parts to `LOST_FOUND`. Their parts may be the only copy of an object that was
    /// completed since, and gateways delete old uploads.
    fn rescue_uploads(&mut self, wall_ns: i64) -> Vec<RescuedUpload> {
        let of_buckets =
            self.namespace.tree().dentries().iter().filter(|dentry| dentry.name == UPLOADS.as_bytes());
        let of_buckets: Vec<_> = of_buckets.map(|dentry| (dentry.directory, dentry.child)).collect();

        let mut found = vec![];
        for (bucket, uploads) in of_buckets {
            // A bucket in the trash has no path, but it may have been restored since.
            let path = self.namespace.tree().path_of(bucket).unwrap_or_else(|| inode_path(bucket));
            let path = path.strip_suffix(b"/").unwrap_or(&path);
            let with_parts = self
                .namespace
                .tree()
                .entries(uploads)
                .filter(|(id, _)| self.namespace.tree().entries(*id).next().is_some());
            for (id, name) in with_parts.map(|(id, name)| (id, name.to_vec())).collect::<Vec<_>>() {
                let mut xattrs =
                    self.namespace.tree().extras().get(&id).into_iter().flat_map(|extra| &extra.xattrs);
                let key = xattrs.find(|(name, _)| name == UPLOAD_KEY_XATTR).map(|(_, key)| &key[..]);
                let object = [path, key.unwrap_or_default()].join(&b'/');

                let to = format!("{LOST_FOUND}/upload-{id}").into_bytes();
                let rename =
                    Mutation::Rename { from: entry_path(uploads, &name), to: to.clone(), replace: false };
                let is_moved = self.namespace.parent_of(*self.step, &to, true, wall_ns).is_ok()
                    && !matches!(self.mutate_in_recovery(&rename, wall_ns), MasterReply::Refused { .. });
                let parts = if is_moved { to } else { [path, UPLOADS.as_bytes(), &name].join(&b'/') };
                found.push(RescuedUpload { object_path: object, parts_dir: parts });
            }
        }
        found
    }

    fn link_into_lost_found(&mut self, file: FileId, wall_ns: i64) -> Answer<()> {
        let to = format!("{LOST_FOUND}/{file}").into_bytes();
        self.namespace.parent_of(*self.step, &to, true, wall_ns)?;
        match self.mutate_in_recovery(&Mutation::Link { from: inode_path(file), to }, wall_ns) {
            MasterReply::Refused { code, about, .. } => Err(Refusal::new(code, about)),
            _ => Ok(()),
        }
    }

    /// Creates a file for a chunk that no file refers to.
    fn adopt_unreferenced_chunk(
        &mut self,
        handle: ChunkHandle,
        copies: &ReportedCopies,
        wall_ns: i64,
    ) -> Answer<()> {
        let mutation = Mutation::Create {
            path: format!("{LOST_FOUND}/{handle}").into(),
            mode: 0o600,
            owner: Owner::default(),
            exclusive: true,
            parents: true,
            chunk: false,
            near: String::new(),
        };
        let file = match self.mutate_in_recovery(&mutation, wall_ns) {
            MasterReply::AttrAndChunk { attr, .. } => attr.file,
            MasterReply::Refused { code, about, .. } => return Err(Refusal::new(code, about)),
            other => panic!("unexpected reply to `Create`: {other:?}"),
        };

        let want = self.namespace.stamp_of(self.namespace.tree(), file).replication.unwrap_or(1);
        let epoch = Epoch::first(self.step.generation).next();
        let members = copies.replicas();
        let mut chunk = Chunk {
            epoch,
            length: copies.length,
            file,
            primary: StoreId(0),
            replica_set: 0,
            replication: want,
            sealed: false,
            attained: Default::default(),
        };

        let sealed = match copies.latest_strips() {
            Some(strips) => {
                let length = strips.length.into();
                strips.adopt(self.storage, *self.step, handle, chunk);
                Some(length)
            }
            None => {
                let config = copies.config.as_ref().expect("it has replicas");
                chunk.primary = choose_primary(&members, config.primary);
                chunk.replica_set = self.storage.chunks_mut().intern_set(members);
                self.storage.chunks_mut().put(handle, chunk);
                config.sealed
            }
        };

        self.namespace.push_part(*self.step, file, handle, copies.length);
        if let Some(length) = sealed {
            self.chunk_ops().set_length(handle, length, true);
        }
        if copies.strips.latest_label().is_some() {
            self.mark_old_copies(handle, copies);
        }
        Ok(())
    }

    fn contents(&self) -> Contents<'_> {
        let Self { namespace, storage, history, step, .. } = self;
        Contents { namespace, storage, history, step: **step }
    }

    fn chunk_ops(&mut self) -> ChunkOps<'_> {
        let Self { namespace, storage, history, step, .. } = self;
        ChunkOps { namespace, storage, history, step: **step }
    }

    fn snapshot_ops(&mut self) -> SnapshotOps<'_> {
        let Self { namespace, storage, history, step, .. } = self;
        SnapshotOps { namespace, storage, history, step: **step }
    }

    fn expiry_ops(&mut self) -> ExpiryOps<'_> {
        let Self { namespace, storage, history, access, step, .. } = self;
        ExpiryOps { namespace, storage, history, access, step: **step }
    }

    fn member_ops(&mut self) -> MemberOps<'_> {
        let Self { namespace, storage, history, access, step, .. } = self;
        MemberOps { namespace, storage, history, access, step: **step }
    }

    fn mutations(&mut self) -> Mutations<'_> {
        let Self { namespace, storage, history, sharing, access, step, .. } = self;
        Mutations { namespace, storage, history, sharing, access, step: **step }
    }
}
