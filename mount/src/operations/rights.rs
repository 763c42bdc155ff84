//! `Rights` decides by the mode or owner of an open inode. The kernel refreshes these for a path, but not for
//! a call on a descriptor, although another machine may have changed them.

use crate::handles::Handles;
use crate::handles::RightsRequest::{Answered, Overdue};
use crate::kernel::{CallingProcess, Capability, Errno, Outcome};
use crate::operations::Mount;
use crate::operations::stats::Stats;
use crate::pending::PendingChanges;
use crate::view::KernelView;
use crate::view::inodes::cleared_mode;
use client::{Attr, CachedStat, Changes, Client, FileKind};
use common::wire::client_master::AssumedRights;
use common::wire::path::inode_path;
use common::{Code, FileId};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A write waits this long for the mode of its file. It may not need the masters otherwise.
const MODE_TIMEOUT: Duration = Duration::from_secs(1);
/// For this long, the mode and owner of an open file count as current although no lease covers them.
const RECENT_RIGHTS: Duration = Duration::from_millis(100);

fn mode_after_write(attr: &Attr) -> Option<u32> {
    cleared_mode(attr.mode).filter(|_| attr.kind != FileKind::Directory)
}

/// The thread that changes the attributes of an inode.
#[derive(Clone, Copy)]
pub struct AttrCaller {
    pub thread: u32,
    /// Its user, if that may make the change only as the owner.
    pub owner: Option<u32>,
}

/// Sends a change that must not undo a `chmod` or `chown` that overtakes it. If `assumed` has a mode, that of
/// the change only removes set-id bits, and is computed again for a newer one.
pub(super) async fn send_change(
    client: &Client,
    mut assumed: AssumedRights,
    mut changes: Changes,
) -> client::Result<CachedStat> {
    loop {
        match client.change_assuming(assumed, changes).await {
            Err(error) if error.code() == Some(Code::ConditionFailed) && assumed.mode.is_some() => {}
            done => return done,
        }
        changes.mode = mode_after_write(&client.lookup_with_chunk(&inode_path(assumed.file)).await?.attr);
        assumed.mode = changes.mode;
    }
}

pub struct Rights<'a> {
    client: &'a Client,
    view: &'a Arc<KernelView>,
    pending: &'a Arc<PendingChanges>,
    handles: &'a Arc<Handles>,
    stats: Stats<'a>,
}

impl Mount {
    pub fn rights(&self) -> Rights<'_> {
        Rights {
            client: &self.client,
            view: &self.view,
            pending: &self.pending,
            handles: &self.handles,
            stats: self.stats(),
        }
    }
}

impl Rights<'_> {
    /// The attributes of an inode, if this mount would have heard of another machine's change of them.
    fn leased_rights(&self, id: FileId) -> Option<Attr> {
        self.pending.delegated_rights(id).or_else(|| Some(self.client.cached_names().known_attr(id)?.0))
    }

    /// The owner in a recent answer of the masters about an open file. They lease nothing in a directory that
    /// many machines change, and each write there must not cost a request.
    fn recent_owner(&self, id: FileId) -> Option<u32> {
        let Answered { at, owner } = self.handles.rights_request(id)? else { return None };
        (at.elapsed() < RECENT_RIGHTS).then_some(owner)
    }

    /// Records attributes that have just come from the masters.
    pub(super) fn on_rights_known(&self, attr: &Attr) {
        if attr.kind != FileKind::Directory {
            self.view.inodes().record_mode(attr.file, attr.mode);
        }
        if self.leased_rights(attr.file).is_none() {
            self.handles
                .set_rights_request(attr.file, Some(Answered { at: Instant::now(), owner: attr.uid }));
        }
    }

    /// Spares further writes to a file the wait for its mode, until the masters answer again.
    fn on_rights_overdue(&self, id: FileId) {
        let client = self.client.clone();
        let handles = self.handles.clone();
        handles.set_rights_request(id, Some(Overdue));
        client::task::spawn(async move {
            let _ = client.cached_names().look_up_inode(id).await;
            handles.set_rights_request(id, None);
        });
    }

    async fn current_rights(&self, id: FileId) -> Outcome<Attr> {
        if self.pending.new_files().has_unsent(id) {
            self.pending.send_deferred(id).await;
        }
        if let Some(attr) = self.pending.delegated_rights(id) {
            return Ok(attr);
        }
        self.pending.flush_inode(id).await?;
        Ok(self.client.cached_names().look_up_inode(id).await?.attr)
    }

    /// Whether a file is known to have no set-id bits that a write would clear.
    pub(super) fn lacks_set_ids(&self, id: FileId) -> bool {
        self.view.inodes().mode_without_set_ids(id).is_none()
            && self
                .leased_rights(id)
                .map_or_else(|| self.recent_owner(id).is_some(), |attr| mode_after_write(&attr).is_none())
    }

    /// The current mode of a file without its set-id bits; `None` if it has none to clear.
    pub(super) async fn mode_without_set_ids(&self, id: FileId) -> Outcome<Option<u32>> {
        if self.lacks_set_ids(id) {
            return Ok(None);
        }
        let attr = self.current_rights(id).await?;
        self.on_rights_known(&attr);
        Ok(mode_after_write(&attr))
    }

    /// Like `mode_without_set_ids`, for a write to a file that had none. That goes on without the masters.
    async fn find_new_set_ids(&self, id: FileId) -> Option<u32> {
        if self.handles.rights_request(id) == Some(Overdue) {
            return None;
        }
        let left = self.client.within(MODE_TIMEOUT, self.mode_without_set_ids(id)).await;
        if !matches!(left, Some(Ok(_))) {
            self.on_rights_overdue(id);
        }
        left?.ok()?
    }

    /// Removes a file's set-id bits before a write or truncation by a program that has no right to keep them.
    pub(super) async fn clear_set_ids(&self, id: FileId, keeps_set_ids: bool) -> Outcome<()> {
        if keeps_set_ids || self.lacks_set_ids(id) {
            return Ok(());
        }

        let left = if self.view.inodes().mode_without_set_ids(id).is_some() {
            Box::pin(self.mode_without_set_ids(id)).await?
        } else {
            Box::pin(self.find_new_set_ids(id)).await
        };
        let Some(mut left) = left else { return Ok(()) };

        self.pending.send_deferred(id).await;
        let changes = Changes { mode: Some(left), ..Changes::default() };
        if self.try_set_attr_delayed(id, changes).await?.is_none() {
            let _guard = self.pending.flush_for_change(&[], &[id]).await?;
            let assumed = AssumedRights { file: id, owner: None, mode: changes.mode };
            left = Box::pin(send_change(self.client, assumed, changes)).await?.attr.mode;
        }

        self.view.inodes().record_mode(id, left);
        // After a direct write, the kernel would otherwise keep the old mode cached.
        self.view.invalidate_open_attr(id);
        Ok(())
    }

    /// Refuses a change that the kernel has allowed because it takes `user` for the owner, if the inode has
    /// another one by now. `None` stands for root.
    pub async fn check_still_owner(
        &self,
        id: FileId,
        user: Option<u32>,
        thread: u32,
        or_has: Capability,
    ) -> Outcome<AttrCaller> {
        let privileged = AttrCaller { thread, owner: None };
        let Some(user) = user else { return Ok(privileged) };
        if self.view.kernel_owner(id).is_some_and(|owner| owner != user) {
            return Ok(privileged);
        }

        let owner = match self.leased_rights(id).map(|attr| attr.uid).or_else(|| self.recent_owner(id)) {
            Some(owner) if owner == user => owner,
            _ => Box::pin(self.current_rights(id)).await?.uid,
        };
        if owner == user {
            return Ok(AttrCaller { thread, owner: Some(user) });
        }
        // The kernel may have ignored the last reply, and allowed the change for a capability.
        let is_allowed = CallingProcess(thread).has_capability(or_has, owner).await;
        if is_allowed { Ok(privileged) } else { Err(Errno::EPERM) }
    }

    /// Leaves a change to write-behind. Returns `None` if it must go to the masters at once.
    pub(super) async fn try_set_attr_delayed(&self, id: FileId, changes: Changes) -> Outcome<Option<Attr>> {
        let parent = || self.view.recent_names().last_name(id).map(|place| place.directory);
        self.pending.try_set_attr_delayed(id, changes, parent, || self.stats.stat(id)).await
    }
}
