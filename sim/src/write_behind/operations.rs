//! Operations of programs on a mount, modelled on `mount/src/pending/write_behind.rs`. An operation that the
//! core cannot handle locally goes to the masters, after the pending changes are flushed.

use super::model::{MERGED_CHANGE, Op};
use super::mount::{LockGuard, Mount, OpError, Outcome};
use client_core::write_behind::{AttrChange, Found, Local, NewNode, Place};
use common::wire::client_master::{
    Attr, ExpectedKind, FileKind, MasterReply, MasterRequest, Mutation, Owner, SetTime,
};
use common::wire::path::{entry_path, inode_path};
use common::{Code, FileId};
use std::collections::BTreeMap;
use std::rc::Rc;

const OWNER: Owner = Owner { uid: 5, gid: 5 };

/// Guard for a change at the masters. Invalidates the affected names and inodes when dropped.
struct RemoteChange<'a> {
    mount: &'a Mount,
    names: Vec<Place>,
    inodes: Vec<FileId>,
    _lock: LockGuard<'a>,
}

impl Drop for RemoteChange<'_> {
    fn drop(&mut self) {
        self.mount.forget(&self.names, &self.inodes);
    }
}

impl Mount {
    fn forget(&self, names: &[Place], inodes: &[FileId]) {
        let mut core = self.core.borrow_mut();
        names.iter().for_each(|place| core.forget_name(place.directory, &place.name));
        inodes.iter().for_each(|inode| core.forget_attr(*inode));
    }

    async fn begin_remote_change(&self, names: &[&Place], inodes: &[FileId]) -> Outcome<RemoteChange<'_>> {
        let names: Vec<Place> = names.iter().map(|place| (*place).clone()).collect();
        self.send_all().await?;
        let lock = self.lock_shared().await;
        // Once these names are invalidated, no other program can change them locally.
        self.forget(&names, inodes);
        let begun = RemoteChange { mount: self, names, inodes: inodes.to_vec(), _lock: lock };
        let concerned: Vec<FileId> =
            begun.names.iter().map(|place| place.directory).chain(inodes.iter().copied()).collect();
        self.flush_for(&concerned).await?;
        Ok(begun)
    }

    /// Checks a local operation against the reference. `None` if the operation must go to the masters.
    fn check_local<T>(&self, outcome: Local<T>, op: impl FnOnce(&T) -> Op) -> Option<Outcome<T>> {
        let number = self.core.borrow().last_change();
        self.check_local_change(outcome, number, op)
    }

    fn check_local_change<T>(
        &self,
        outcome: Local<T>,
        number: u64,
        op: impl FnOnce(&T) -> Op,
    ) -> Option<Outcome<T>> {
        let holder = self.holder.get();
        match outcome {
            Local::NotHere => None,
            Local::Refused(code) => {
                self.assert_is_holder();
                Some(Err(OpError::Refused(code)))
            }
            Local::Done(done) => {
                self.assert_is_holder();
                let op = op(&done);
                self.world.add_trace(|| format!("{holder:?} {number}: {op:?}"));
                let expected = self.world.model.borrow_mut().apply(Some((holder, number)), op.clone());
                assert!(expected.is_ok(), "{op:?} is done here, but expected {expected:?}");
                Some(Ok(done))
            }
        }
    }

    /// Checks that the mount still holds its delegations, without which it must not answer locally.
    fn assert_is_holder(&self) {
        let holder = self.holder.get();
        let is_over = self.world.with_progress(holder, |known| known.is_over);
        assert!(!is_over, "{holder:?} answers a program, but has lost its delegations");
    }

    async fn make(&self, place: &Place, node: NewNode, mode: u32) -> Outcome<FileId> {
        let kind = match node {
            NewNode::Directory => FileKind::Directory,
            NewNode::File => FileKind::File,
            NewNode::Symlink { .. } => FileKind::Symlink,
        };
        if self.may_change(place.directory).await? {
            let now = self.now();
            let ns = self.now_ns();
            let made = self.core.borrow_mut().make(place.clone(), node, (mode, OWNER), now, ns);
            let op = |attr: &Attr| Op::Make { place: place.clone(), inode: attr.file, kind, mode };
            if let Some(made) = self.check_local(made, op) {
                return made.map(|attr| attr.file);
            }
        }
        let _change = self.begin_remote_change(&[place], &[]).await?;
        let path = entry_path(place.directory, &place.name);
        let owner = OWNER;
        let parents = false;
        let mutation = match kind {
            FileKind::Directory => Mutation::Mkdir { path, parents, mode, owner },
            FileKind::Symlink => Mutation::Symlink { path, target: b"x".into(), parents, owner },
            _ => {
                let near = String::new();
                Mutation::Create { path, mode, owner, exclusive: true, parents, chunk: true, near }
            }
        };
        match self.change(mutation).await? {
            MasterReply::Attr(attr) | MasterReply::AttrAndChunk { attr, .. } => Ok(attr.file),
            other => panic!("{other:?}"),
        }
    }

    pub async fn mkdir(&self, place: &Place) -> Outcome<FileId> {
        self.make(place, NewNode::Directory, 0o755).await
    }

    pub async fn symlink(&self, place: &Place) -> Outcome<FileId> {
        self.make(place, NewNode::Symlink { target: b"x".into() }, 0o777).await
    }

    /// Creates a file and opens it.
    pub async fn create(&self, place: &Place) -> Outcome<FileId> {
        let mode = 0o644;
        let mut made = None;
        if self.may_change(place.directory).await?
            && let Some(reserved) = self.take_file().await
        {
            let now = self.now();
            let ns = self.now_ns();
            let outcome = self.core.borrow_mut().make_file(place.clone(), reserved, (mode, OWNER), now, ns);
            let kind = FileKind::File;
            let op = |attr: &Attr| Op::Make { place: place.clone(), inode: attr.file, kind, mode };
            if outcome == Local::NotHere || matches!(outcome, Local::Refused(_)) {
                self.core.borrow_mut().discard(reserved.file, now);
            }
            if let Some(outcome) = self.check_local(outcome, op) {
                let file = outcome?.file;
                self.unsent_files.borrow_mut().insert(file);
                made = Some(file);
            }
        }
        let file = match made {
            Some(file) => file,
            None => self.make(place, NewNode::File, mode).await?,
        };
        *self.open.borrow_mut().entry(file).or_default() += 1;
        Ok(file)
    }

    pub async fn unlink(&self, place: &Place, is_directory: bool) -> Outcome<()> {
        if self.may_change(place.directory).await? {
            let now = self.now();
            let ns = self.now_ns();
            let removed = self.core.borrow_mut().unlink(place.clone(), is_directory, now, ns);
            if let Some(removed) =
                self.check_local(removed, |_| Op::Remove { place: place.clone(), recursive: false })
            {
                return removed.map(drop);
            }
        }
        if is_directory {
            self.send_all().await?;
        }
        let _change = self.begin_remote_change(&[place], &[]).await?;
        let only = if is_directory { ExpectedKind::Directory } else { ExpectedKind::NoDirectory };
        let path = entry_path(place.directory, &place.name);
        self.change(Mutation::Unlink { path, recursive: false, only }).await.map(drop)
    }

    pub async fn rename(&self, from: &Place, to: &Place, replace: bool) -> Outcome<()> {
        if self.may_change(from.directory).await? && self.may_change(to.directory).await? {
            let now = self.now();
            let ns = self.now_ns();
            let renamed = self.core.borrow_mut().rename(from.clone(), to.clone(), replace, now, ns);
            let op = |_: &_| Op::Rename { from: from.clone(), to: to.clone(), replace };
            if let Some(renamed) = self.check_local(renamed, op) {
                return renamed.map(drop);
            }
        }
        self.send_all().await?;
        let _change = self.begin_remote_change(&[from, to], &[]).await?;
        let path = |place: &Place| entry_path(place.directory, &place.name);
        self.change(Mutation::Rename { from: path(from), to: path(to), replace }).await.map(drop)
    }

    /// Gives a file another name, if that can be delayed.
    pub async fn link(&self, inode: FileId, place: &Place) -> Outcome<()> {
        if !self.may_change(place.directory).await? {
            return Ok(());
        }
        let linked = self.core.borrow_mut().link(inode, place.clone(), self.now(), self.now_ns());
        self.check_local(linked, |_| Op::Link { inode, place: place.clone() }).transpose().map(drop)
    }

    pub async fn chmod(&self, inode: FileId, directory: FileId, mode: u32) -> Outcome<()> {
        let own = self.core.borrow_mut().attr(inode, self.now());
        let known = match own {
            Some(_) => None,
            None => {
                self.may_change(directory).await?;
                self.flush_for(&[inode]).await?;
                let is_known = self.core.borrow().knows(inode);
                if is_known { Some(self.stat(inode).await?) } else { None }
            }
        };
        self.check_not_lost()?;
        let change = AttrChange { mode: Some(mode), ..AttrChange::default() };
        let now = self.now();
        let ns = self.now_ns();
        let before = self.core.borrow().last_change();
        let changed = self.core.borrow_mut().set_attr(inode, change, known, now, ns);
        let last = self.core.borrow().last_change();
        let number = if last == before { MERGED_CHANGE } else { last };
        if let Some(changed) = self.check_local_change(changed, number, |_| Op::SetMode { inode, mode }) {
            return changed.map(drop);
        }
        let _change = self.begin_remote_change(&[], &[inode]).await?;
        let path = inode_path(inode);
        let keep = SetTime::Keep;
        let mutation =
            Mutation::SetAttr { path, mode: Some(mode), atime: keep, mtime: keep, uid: None, gid: None };
        self.change(mutation).await.map(drop)
    }

    // --- reads -------------------------------------------------------------------------------------

    async fn stat(&self, inode: FileId) -> Outcome<Attr> {
        match self.send_request(MasterRequest::Lookup { path: inode_path(inode) }).await? {
            MasterReply::AttrAndChunk { attr, .. } => Ok(attr),
            other => panic!("{other:?}"),
        }
    }

    pub async fn look_up(&self, place: &Place) -> Outcome<Option<FileId>> {
        self.check_not_lost()?;
        let found = self.core.borrow_mut().look_up(place.directory, &place.name, self.now());
        let expected = self.world.model.borrow().look_up(place);
        let here = match &found {
            Found::Attr(attr) => Some(Some(attr.file)),
            Found::Inode(inode) => Some(Some(*inode)),
            Found::Absent => Some(None),
            Found::Unknown => None,
        };
        if let Some(here) = here {
            self.assert_is_holder();
            assert_eq!(here, expected, "{:?} looks up {place:?} here", self.holder.get());
        }
        match found {
            Found::Attr(attr) => {
                let mode = self.world.model.borrow().node(attr.file).expect("just compared").mode;
                assert_eq!(attr.mode, mode, "{place:?}: old attributes");
                let is_own = self.open.borrow().contains_key(&attr.file)
                    || self.unsent_files.borrow().contains(&attr.file);
                if attr.kind == FileKind::File && !is_own {
                    self.world.check_length(&attr);
                }
                Ok(Some(attr.file))
            }
            Found::Absent => Ok(None),
            Found::Inode(inode) => {
                self.flush_for(&[inode]).await?;
                self.stat(inode).await.map(|attr| Some(attr.file))
            }
            Found::Unknown => {
                self.flush_for(&[place.directory]).await?;
                let path = entry_path(place.directory, &place.name);
                match self.send_request(MasterRequest::Lookup { path }).await {
                    Ok(MasterReply::AttrAndChunk { attr, .. }) => Ok(Some(attr.file)),
                    Err(OpError::Refused(Code::NotFound)) => Ok(None),
                    Ok(other) => panic!("{other:?}"),
                    Err(fault) => Err(fault),
                }
            }
        }
    }

    pub async fn list(&self, directory: FileId) -> Outcome<()> {
        let here = self.core.borrow_mut().list(directory, b"", 1000, false, self.now());
        if let Some((entries, _)) = here {
            self.assert_is_holder();
            let model = self.world.model.borrow();
            let found: BTreeMap<_, _> = entries.into_iter().map(|(name, attr)| (name, attr.file)).collect();
            let expected = &model.directory(directory).expect("it is held").entries;
            assert_eq!(&found, expected, "{directory} is listed here");
            return Ok(());
        }
        self.flush_for(&[directory]).await?;
        let path = inode_path(directory);
        self.send_request(MasterRequest::List { path, after: vec![], limit: 1000 }).await.map(drop)
    }

    // --- data --------------------------------------------------------------------------------------

    /// Opens a file to write to it.
    pub async fn open(&self, file: FileId) -> Outcome<()> {
        let own = self.core.borrow_mut().attr(file, self.now());
        if own.is_none() || !self.core.borrow_mut().opens_to_write(file) {
            self.flush_for(&[file]).await?;
            let attr = self.stat(file).await?;
            if attr.count > 0 && attr.open.is_none() {
                let index = attr.count as u32;
                let near = String::new();
                self.change(Mutation::AddChunk { file, index, declare: None, near }).await?;
            }
        }
        *self.open.borrow_mut().entry(file).or_default() += 1;
        Ok(())
    }

    pub async fn write(&self, file: FileId, bytes: u64) -> Outcome<()> {
        if self.core.borrow().lacks_chunk(file) {
            self.flush_for(&[file]).await?;
        }
        self.check_not_lost()?;
        let end = {
            let mut files = self.world.files.borrow_mut();
            let data = files.entry(file).or_default();
            data.written += bytes;
            data.written
        };
        self.core.borrow_mut().written(file, end, self.now_ns());
        Ok(())
    }

    /// A program closes one of several descriptors of a handle, as a shell does after a redirection.
    pub fn close_duplicate(self: &Rc<Self>, file: FileId) {
        if self.core.borrow_mut().closes_later(file) {
            self.world.tasks.spawn(self.process, self.clone().flush_closed(file));
        }
    }

    /// Closes a file. A new file's data is flushed in the background.
    pub async fn close(self: &Rc<Self>, file: FileId) -> Outcome<()> {
        let is_last = {
            let mut open = self.open.borrow_mut();
            let count = open.get_mut(&file).expect("it is open");
            *count -= 1;
            *count == 0
        };
        let length = self.world.written_length(file);
        if is_last {
            self.open.borrow_mut().remove(&file);
            let may_wait = !self.core.borrow().is_full(self.now());
            if may_wait && self.core.borrow_mut().closes_later(file) {
                self.core.borrow_mut().writer_released(file);
                self.world.record_close(file, length);
                self.world.tasks.spawn(self.process, self.clone().flush_closed(file));
                return Ok(());
            }
        }
        self.world.flush_file(file).await.map_err(|_| OpError::Unknown)?;
        self.send_all().await?;
        self.core.borrow_mut().writer_released(file);
        self.world.record_close(file, length);
        Ok(())
    }

    async fn flush_closed(self: Rc<Self>, file: FileId) {
        while let Err(why) = self.world.flush_file(file).await {
            if !self.on_flush_failed(file, why) {
                return;
            }
        }
        let length = self.world.written_length(file);
        self.core.borrow_mut().durable(file, length);
    }
}

/// Whether a program can write to a file in the simulation, which knows only files with a chunk.
pub fn has_chunk(world: &super::World, file: FileId) -> bool {
    world.files.borrow().contains_key(&file)
}
