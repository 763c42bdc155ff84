//! Changes of attributes: times, extended attributes and policies.

use super::Namespace;
use super::quota::admission::{QuotaDemand, attribute_cost};
use crate::state::Step;
use crate::tree::inode::Origin;
use crate::tree::{refuse, require_at};
use crate::{Answer, Sharing};
use common::limits::{NAME_BYTES_MAX, XATTR_BYTES_MAX};
use common::wire::client_master::differences::InodeAttributes;
use common::wire::client_master::{MasterReply, SetTime};
use common::{Code, FileId};
use std::collections::BTreeMap;

/// New attributes for an inode. `None` keeps the current value.
#[derive(Clone, Copy)]
pub(crate) struct AttrChange {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub atime: SetTime,
    pub mtime: SetTime,
}

fn require_xattr_name(name: &[u8]) -> Answer<()> {
    require_at(!name.is_empty() && name.len() <= NAME_BYTES_MAX && !name.contains(&0), Code::BadName, name)
}

impl Namespace {
    pub(crate) fn set_attr(&mut self, step: Step, id: FileId, change: AttrChange, now: i64) {
        let AttrChange { mode, uid, gid, atime, mtime } = change;
        self.tree.keep_data_time(id, now);
        self.tree.change(id, |inode| {
            inode.set_mode(mode.map_or(inode.mode(), |mode| (mode & 0o7777) as u16));
            inode.uid = uid.unwrap_or(inode.uid);
            inode.gid = gid.unwrap_or(inode.gid);
            inode.on_change(now);
        });
        if mode.is_some() {
            self.sync_acl_with_mode(step, id);
        }
        self.tree.set_times(id, atime, mtime, now);
    }

    pub(crate) fn set_xattr(
        &mut self,
        step: Step,
        path: &[u8],
        name: &[u8],
        value: Option<&[u8]>,
        there: Option<bool>,
        now: i64,
    ) -> Answer<MasterReply> {
        require_xattr_name(name)?;
        let id = self.tree.resolve(path)?;
        let known = self.tree.extras().get(&id).map(|e| &e.xattrs[..]).unwrap_or_default();
        let at = known.iter().position(|(known, _)| known == name);
        match (at, there) {
            (Some(_), Some(false)) => return refuse(Code::Exists, name),
            (None, Some(true)) => return refuse(Code::NoSuchAttribute, name),
            (None, _) if value.is_none() => return refuse(Code::NoSuchAttribute, name),
            _ => {}
        }

        let bytes = self.tree.extras().get(&id).map_or(0, |e| e.xattr_bytes());
        let freed = at.map_or(0, |at| name.len() + known[at].1.len());
        let taken = value.map_or(0, |value| name.len() + value.len());
        require_at(taken <= freed || bytes - freed + taken <= XATTR_BYTES_MAX, Code::AttributesTooBig, name)?;
        let [minus, plus] = [freed, taken].map(|bytes| attribute_cost(step, bytes as u64));
        self.quotas().check_inode(
            step,
            id,
            QuotaDemand { adds_attributes: true, ..QuotaDemand::new(minus, plus) },
        )?;

        let value = match value {
            Some(value) if !self.apply_acl_xattr(step, id, name, value)? => None,
            value => value,
        };
        self.tree.change_extra(id, |extra| extra.set_xattr(name, value));
        self.tree.keep_data_time(id, now);
        self.tree.change(id, |inode| inode.on_change(now));
        Ok(MasterReply::Done)
    }

    /// Gives an inode the attributes of its original.
    pub(crate) fn restore_attributes(
        &mut self,
        step: Step,
        sharing: &Sharing,
        path: &[u8],
        new: &InodeAttributes,
        adds_xattrs: bool,
        now: i64,
    ) -> Answer<MasterReply> {
        let id = self.tree.resolve(path)?;
        // The end of the announced period would change the time, and drop the tag.
        require_at(!sharing.is_overwriting(id), Code::Busy, path)?;
        require_at(
            new.tag.is_none() || !self.tree.inodes()[&id].has_open_chunk,
            Code::WrongChunkIndex,
            path,
        )?;
        require_at(new.has_key.is_none() || self.tree.is_directory(id), Code::NotADirectory, path)?;
        new.xattrs.iter().try_for_each(|(name, _)| require_xattr_name(name))?;

        let old = self.tree.extras().get(&id);
        let kept = old.filter(|_| adds_xattrs).into_iter().flat_map(|old| &old.xattrs);
        let xattrs: BTreeMap<Vec<u8>, Vec<u8>> = kept.chain(&new.xattrs).cloned().collect();
        let taken: usize = xattrs.iter().map(|(name, value)| name.len() + value.len()).sum();
        require_at(taken <= XATTR_BYTES_MAX, Code::AttributesTooBig, path)?;

        let freed = old.map_or(0, |old| old.xattr_bytes());
        let [minus, plus] = [freed, taken].map(|bytes| attribute_cost(step, bytes as u64));
        self.quotas().check_inode(
            step,
            id,
            QuotaDemand { adds_attributes: true, ..QuotaDemand::new(minus, plus) },
        )?;

        self.tree.change_extra(id, |extra| extra.xattrs = xattrs.into_iter().collect());
        self.tree.set_times(id, SetTime::At(new.atime_ns), SetTime::At(new.mtime_ns), now);
        self.tree.set_tag(id, new.tag);
        self.tree.change(id, |inode| {
            inode.uid = new.uid;
            inode.gid = new.gid;
            inode.set_mode(new.mode);
            inode.on_change(now);
            inode.set_origin(match new.has_key {
                None => Origin::FileApi,
                Some(false) => Origin::Put,
                Some(true) => Origin::DirectoryKey,
            });
        });
        Ok(MasterReply::Done)
    }
}
