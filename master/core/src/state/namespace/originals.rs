//! Makes what is restored resemble its original, in all that a client cannot set by itself: the settings of a
//! directory, and the stamp and the home of a file. Rollbacks, streams, `snapshot restore` and `undelete` all
//! come here.

use super::Namespace;
use crate::state::Step;
use crate::tree::Tree;
use crate::tree::inode::Inode;
use crate::tree::totals::Totals;
use crate::{Answer, History, Storage, require};
use common::wire::client_master::snapshots::OriginalName;
use common::wire::client_master::{ACL_XATTRS, Policy};
use common::{Code, FileId};

const PRIVATE_MODE: u16 = 0o700;
const USUAL_MODE: u16 = 0o755;

/// What is left of a directory that is missing above a restored entry of the trash.
#[derive(Clone, Copy)]
pub(crate) enum Original {
    /// A deleted directory, which the new one resembles. It stays in the trash, since other entries need it, and
    /// its lifecycle rules would delete what is restored.
    Deleted(FileId),
    /// A directory of which nothing is left, and which may have kept everybody else out.
    Unknown,
    /// No original: the user has chosen a new place, or the directory was an implicit one of an S3 key.
    None,
}

/// The directories that are missing on a path.
pub(crate) struct MissingDirectories {
    /// The last directory that exists.
    pub below: FileId,
    /// The name and the original of each, from the top.
    pub originals: Vec<(Vec<u8>, Original)>,
    /// Whether they get policies and quotas. A limited client must not multiply those.
    pub has_settings: bool,
}

/// The tree of the snapshot to which an inode belongs, and its id there.
fn in_snapshot(history: &History, id: FileId) -> Answer<(&Tree, FileId)> {
    let (number, inner) = id.snapshot_and_file();
    let snapshot = history.snapshots().get(&number).ok_or(Code::NoSuchFileId)?;
    require(snapshot.tree.inodes().contains_key(&inner), Code::NoSuchFileId, id)?;
    Ok((&snapshot.tree, inner))
}

impl Namespace {
    /// Brings back the directories above the inode `restored`. After a refusal, the caller must restore the
    /// state.
    pub(crate) fn restore_directories(
        &mut self,
        step: Step,
        storage: &Storage,
        restored: FileId,
        missing: &MissingDirectories,
        now: i64,
    ) -> Answer<()> {
        let mut at = missing.below;
        for (name, original) in &missing.originals {
            at = match *original {
                Original::Deleted(old) => {
                    let mode = self.tree.inodes()[&old].mode();
                    let id = self.add_directory(step, at, name, Some(old), mode, now)?;
                    self.copy_acls(id, old);
                    if missing.has_settings {
                        self.copy_policies(storage, id, old, self.tree.policies().get(&old).cloned());
                        self.quotas_mut().copy(step, id, old)?;
                    }
                    id
                }
                Original::Unknown => {
                    // Any other owner could get at files of others, now or after their return.
                    let is_at_home = self.tree.inodes()[&at].uid == self.tree.inodes()[&restored].uid;
                    let id = self.add_directory(
                        step,
                        at,
                        name,
                        is_at_home.then_some(restored),
                        PRIVATE_MODE,
                        now,
                    )?;
                    self.inherit_acl(step, at, id);
                    id
                }
                Original::None => {
                    let id = self.add_directory(step, at, name, None, USUAL_MODE, now)?;
                    self.inherit_acl(step, at, id);
                    id
                }
            };
        }
        // `guard_history` has judged only the directories that existed.
        let is_exposed = step.keeps_history && !missing.originals.is_empty() && !self.tree.has_trash(at);
        require(
            !is_exposed,
            Code::NoRight,
            "deletes would be final there; name a directory whose trash is on",
        )
    }

    /// Makes a directory with the owner and the group of the inode `like`, or else of root.
    fn add_directory(
        &mut self,
        step: Step,
        parent: FileId,
        name: &[u8],
        like: Option<FileId>,
        mode: u16,
        now: i64,
    ) -> Answer<FileId> {
        self.quotas().check_change(step, parent, Totals::NOTHING, Totals::of_entries(1), |_| false)?;
        let mut inode = Inode::directory(mode, now);
        if let Some(like) = like.map(|like| &self.tree.inodes()[&like]) {
            inode.uid = like.uid;
            inode.gid = like.gid;
        }
        let id = self.new_inode(inode);
        self.tree.link(parent, name.to_vec(), id, now);
        Ok(id)
    }

    fn copy_acls(&mut self, directory: FileId, old: FileId) {
        let mut acls = self.tree.extras().get(&old).map_or(vec![], |extra| extra.xattrs.clone());
        acls.retain(|(name, _)| ACL_XATTRS.contains(&&name[..]));
        self.tree.change_extra(directory, |extra| extra.xattrs = acls);
    }

    /// Gives a directory the policy `own`, and the erasure code and the cold label that `old` still has.
    fn copy_policies(&mut self, storage: &Storage, directory: FileId, old: FileId, own: Option<Policy>) {
        if let Some(mut policy) = own {
            // No file could be restored under a label whose stores are gone.
            policy.label.take_if(|label| storage.stores().check_label(label).is_err());
            self.tree.set_policy(directory, policy);
        }
        if let Some(code) = self.erasure_policies.get(&old).copied() {
            self.erasure_policies.insert(directory, code);
        }
        if let Some(cold) = self.cold_policies.get(&old).cloned() {
            self.cold_policies.insert(directory, cold);
        }
    }

    /// Carries out a `SnapshotChange::Inherit` that `Trees::may_inherit_settings` has allowed.
    pub(crate) fn inherit_settings(
        &mut self,
        step: Step,
        storage: &Storage,
        history: &History,
        directory: FileId,
        from: FileId,
        is_filled: bool,
    ) -> Answer<()> {
        let (number, old) = from.snapshot_and_file();
        if is_filled {
            return self.quotas_mut().copy(step, directory, old);
        }

        let has_settings = self.tree.policies().contains_key(&directory)
            || self.erasure_policies.contains_key(&directory)
            || self.cold_policies.contains_key(&directory);
        require(!has_settings && self.tree.entries(directory).next().is_none(), Code::NotEmpty, directory)?;
        let own = history.snapshots()[&number].tree.policies().get(&old).cloned();
        self.copy_policies(storage, directory, old, own);
        Ok(())
    }

    /// Carries out a `SnapshotChange::InheritStamp`.
    pub(crate) fn inherit_stamp(
        &mut self,
        storage: &Storage,
        history: &History,
        file: FileId,
        from: FileId,
    ) -> Answer<()> {
        let (tree, old) = in_snapshot(history, from)?;
        let is_empty = self.tree.file(file).is_some_and(|body| body.parts().is_empty());
        let is_allowed = is_empty && self.unnamed.is_upload(file) && tree.file(old).is_some();
        require(is_allowed, Code::BadArgument, "only a put without data gets the policy of a file")?;

        // The path of the put says what is asked of the file today, unless that is only one of its names. One
        // policy wins as a whole, since a label may have too few servers for another one's replication.
        let own = self.stamp_of(&self.tree, file);
        let original = self.stamp_of(tree, old);
        let wins = original.replication > own.replication
            || original.replication == own.replication && tree.link_count(old) > 1;
        if wins {
            let label = original.label.clone().filter(|label| storage.stores().check_label(label).is_ok());
            // The writer has been told the length of its chunks already.
            let stamp = Policy {
                chunk_bytes: own.chunk_bytes,
                label: label.or(own.label.clone()),
                ..original.clone()
            };
            self.set_stamp(file, stamp);
        }
        Ok(())
    }

    /// Carries out a `SnapshotChange::InheritHome` with an original. `file` has a name in `directory`.
    pub(crate) fn inherit_home(
        &mut self,
        history: &History,
        file: FileId,
        directory: FileId,
        from: OriginalName,
    ) -> Answer<()> {
        let (tree, old) = in_snapshot(history, from.file)?;
        if self.tree.link_count(file) > 1 && tree.home(old) == Some(from.directory.snapshot_and_file().1) {
            self.quotas_mut().return_home(file, directory);
        }
        Ok(())
    }
}
