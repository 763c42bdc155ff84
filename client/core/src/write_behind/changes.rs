//! Applies namespace changes in delegated directories as the masters would, and queues each change.

use super::queue::DataState;
use super::{AttrChange, Change, ChangeKind, Local, NewNode, Place, ReservedFile, WriteBehind, tables};
use common::limits::{LINKS_MAX, PATH_BYTES_MAX};
use common::wire::client_master::{Attr, FileKind, Owner, SetTime};
use common::wire::delegation::owner_in;
use common::{Code, FileId, Mutant, Time};

/// The mode bit of a directory that gives its group to new entries.
const SET_GROUP_ID: u32 = 0o2000;
const STICKY: u32 = 0o1000;

impl WriteBehind {
    /// The timestamp for a change: at least the ctime of each inode, which a faster clock may have set.
    pub(super) fn monotonic_time_ns(&self, now_ns: i64, inodes: &[FileId]) -> i64 {
        let known = inodes.iter().filter_map(|inode| self.tables.node(*inode));
        known.map(|node| node.attr.ctime_ns).fold(now_ns, i64::max)
    }

    /// Creates a directory, a symlink or an empty file.
    pub fn make(
        &mut self,
        place: Place,
        node: NewNode,
        mode_and_owner: (u32, Owner),
        now: Time,
        now_ns: i64,
    ) -> Local<Attr> {
        let (mode, owner) = mode_and_owner;
        if let Some(refused) = self.cannot_create(&place, now) {
            return refused;
        }
        if let NewNode::Symlink { target } = &node
            && (target.is_empty() || target.len() > PATH_BYTES_MAX || target.contains(&0))
        {
            return Local::NotHere;
        }

        let Some(inode) = self.take_inode_number() else { return Local::NotHere };
        let time_ns = self.monotonic_time_ns(now_ns, &[place.directory]);
        let is_directory = node == NewNode::Directory;
        let parent = self.tables.node(place.directory).expect("it is delegated");
        let (owner, mode) = owner_in(parent.attr.mode, parent.attr.gid, owner, mode & 0o7777, is_directory);

        let (kind, target) = match &node {
            NewNode::Directory => (FileKind::Directory, vec![]),
            NewNode::File => (FileKind::File, vec![]),
            NewNode::Symlink { target } => (FileKind::Symlink, target.clone()),
        };
        let links = if is_directory { 2 } else { 1 };
        let length = target.len() as u64;
        let attr = Attr {
            kind,
            links,
            length,
            target,
            ..new_attr(inode, mode, owner, time_ns, common::limits::CHUNK_BYTES_MAX)
        };

        self.tables.add_entry(&place, attr.clone(), time_ns);
        if is_directory {
            self.tables.add_child_directory(place.directory, inode, now);
        }

        let kind = ChangeKind::Make { inode, place: place.clone(), node, mode, owner };
        self.queue.push(Change { time_ns, kind }, &[place.directory, inode], now);
        self.queue.set_created(inode, None, false);
        Local::Done(attr)
    }

    /// Creates a file with a chunk, to which programs can write at once.
    pub fn make_file(
        &mut self,
        place: Place,
        reserved: ReservedFile,
        mode_and_owner: (u32, Owner),
        now: Time,
        now_ns: i64,
    ) -> Local<Attr> {
        let (mode, owner) = mode_and_owner;
        if let Some(refused) = self.cannot_create(&place, now) {
            return refused;
        }

        let time_ns = self.monotonic_time_ns(now_ns, &[place.directory]);
        let parent = self.tables.node(place.directory).expect("it is delegated");
        let inherits_group = parent.attr.mode & SET_GROUP_ID != 0;
        let (owner, mode) = owner_in(parent.attr.mode, parent.attr.gid, owner, mode & 0o7777, false);
        let attr = new_attr(reserved.file, mode, owner, time_ns, reserved.chunk_bytes);
        self.tables.add_entry(&place, attr.clone(), time_ns);

        let file = reserved.file;
        let kind = ChangeKind::Name {
            file,
            place: place.clone(),
            length: 0,
            mode,
            owner,
            atime_ns: time_ns,
            mtime_ns: time_ns,
            ctime_ns: time_ns,
        };
        self.queue.push(Change { time_ns, kind }, &[place.directory, file], now);
        self.queue.set_created(file, Some(DataState::Open), inherits_group);
        Local::Done(attr)
    }

    fn cannot_create(&mut self, place: &Place, now: Time) -> Option<Local<Attr>> {
        if !self.holds(place.directory, now) {
            return Some(Local::NotHere);
        }
        match self.tables.entry(place.directory, &place.name) {
            tables::Entry::Unknown => Some(Local::NotHere),
            tables::Entry::Found(_) => Some(Local::Refused(Code::Exists)),
            tables::Entry::Absent => None,
        }
    }

    /// Whether a change can take somebody's access to a directory away, and so must be sent before its call
    /// returns. Other machines check a directory's rights first, and recall its changes only afterwards. `known` is
    /// as in `set_attr`.
    pub fn closes_directory(&self, inode: FileId, change: &AttrChange, known: Option<&Attr>) -> bool {
        let Some(Attr { kind: FileKind::Directory, mode, uid, gid, .. }) =
            known.or_else(|| self.tables.node(inode).map(|node| &node.attr))
        else {
            return false;
        };
        let new_mode = change.mode.unwrap_or(*mode);
        let group_matters = (mode >> 3) & 7 != mode & 7;
        mode & !new_mode & 0o777 != 0
            || new_mode & !mode & STICKY != 0
            || change.uid.is_some_and(|new| new != *uid && *uid != 0)
            || change.gid.is_some_and(|new| new != *gid && group_matters)
    }

    /// Changes attributes. `known`, freshly fetched from the masters, replaces a possibly stale local copy.
    pub fn set_attr(
        &mut self,
        inode: FileId,
        change: AttrChange,
        known: Option<Attr>,
        now: Time,
        now_ns: i64,
    ) -> Local<Attr> {
        let Some(node) = self.tables.node(inode) else { return Local::NotHere };
        let is_directory = node.attr.kind == FileKind::Directory;
        let directory = if is_directory { inode } else { node.directory };
        let has_attr = node.is_current || known.is_some();
        let is_linked = |attr: &Attr| !is_directory && attr.links != 1;
        if is_linked(&node.attr)
            || known.as_ref().is_some_and(is_linked)
            || !has_attr
            || !self.holds(directory, now)
        {
            return Local::NotHere;
        }

        let time_ns = self.monotonic_time_ns(now_ns, &[inode]);
        let at = |time| if time == SetTime::Now { SetTime::At(time_ns) } else { time };
        let change = AttrChange { atime: at(change.atime), mtime: at(change.mtime), ..change };
        let node = self.tables.node_mut(inode).expect("just seen");
        if let Some(known) = known.filter(|_| !node.is_current) {
            node.attr = known;
        }
        apply_attr_change(&mut node.attr, &change, time_ns);
        let attr = node.attr.clone();

        if let Some(AttrChange { mode, uid, gid, atime, mtime }) =
            self.queue.merge_attrs(inode, change, time_ns)
        {
            let mode = mode.map(|mode| mode & 0o7777);
            let kind = ChangeKind::SetAttr { inode, mode, uid, gid, atime, mtime };
            // The masters take the change only while the directory is delegated.
            let affected = [inode, if Mutant::AttrNotConcerned.on() { inode } else { directory }];
            self.queue.push(Change { time_ns, kind }, &affected, now);
        }
        Local::Done(attr)
    }

    /// Removes a name, like `rmdir` if `is_directory` and like `unlink` otherwise. Returns the inode.
    pub fn unlink(&mut self, place: Place, is_directory: bool, now: Time, now_ns: i64) -> Local<FileId> {
        if !self.holds(place.directory, now) {
            return Local::NotHere;
        }
        let inode = match self.tables.entry(place.directory, &place.name) {
            tables::Entry::Unknown => return Local::NotHere,
            tables::Entry::Absent => return Local::Refused(Code::NotFound),
            tables::Entry::Found(inode) => inode,
        };

        let stays = !is_directory && self.local_link_count(inode, place.directory) > Some(1);
        if !stays && let Some(refused) = self.cannot_remove(inode, is_directory, now) {
            return refused;
        }

        let time_ns = self.monotonic_time_ns(now_ns, &[place.directory, inode]);
        self.tables.remove_entry(&place, time_ns);
        let directory = place.directory;
        self.queue.push(Change { time_ns, kind: ChangeKind::Unlink { place } }, &[directory, inode], now);

        if stays {
            let attr = &mut self.tables.node_mut(inode).expect("just seen").attr;
            attr.links -= 1;
            attr.ctime_ns = time_ns;
        } else {
            self.tables.remove_node(inode);
            self.queue.set_removed(inode);
        }
        Local::Done(inode)
    }

    /// The number of names of a file that was created here, if all are in this directory.
    fn local_link_count(&self, file: FileId, directory: FileId) -> Option<u32> {
        let node =
            self.tables.node(file).filter(|node| node.is_current && node.attr.kind == FileKind::File)?;
        (node.directory == directory || Mutant::LinkedElsewhere.on()).then_some(node.attr.links)
    }

    /// Hard-links a locally created file within its directory, as `git` does with each object. The masters
    /// must know `Feature::WideDelegations`.
    pub fn link(&mut self, file: FileId, place: Place, now: Time, now_ns: i64) -> Local<Attr> {
        if let Some(refused) = self.cannot_create(&place, now) {
            return refused;
        }
        let Some(links) = self.local_link_count(file, place.directory).filter(|links| *links < LINKS_MAX)
        else {
            return Local::NotHere;
        };
        let time_ns = self.monotonic_time_ns(now_ns, &[place.directory, file]);
        let before = &self.tables.node(file).expect("just seen").attr;
        let attr = Attr { links: links + 1, ctime_ns: time_ns, ..before.clone() };
        self.tables.add_entry(&place, attr.clone(), time_ns);
        let directory = place.directory;
        self.queue.push(Change { time_ns, kind: ChangeKind::Link { file, place } }, &[directory, file], now);
        Local::Done(attr)
    }

    /// Gives back a reserved file that no program needs.
    pub fn discard(&mut self, file: FileId, now: Time) {
        self.queue.push(Change { time_ns: 0, kind: ChangeKind::Discard { file } }, &[], now);
    }

    /// The result to return if an inode cannot be removed locally, or `None` if it can.
    fn cannot_remove<T>(&mut self, inode: FileId, is_directory: bool, now: Time) -> Option<Local<T>> {
        let Some(node) = self.tables.node(inode) else { return Some(Local::NotHere) };
        let kind = node.attr.kind;
        let links = node.attr.links;
        match (kind == FileKind::Directory, is_directory) {
            (true, false) => Some(Local::Refused(Code::IsADirectory)),
            (false, true) => Some(Local::Refused(Code::NotADirectory)),
            (false, false) => (links != 1).then_some(Local::NotHere),
            (true, true) if !self.holds(inode, now) => Some(Local::NotHere),
            (true, true) => match self.tables.is_empty(inode) {
                Some(true) => None,
                Some(false) => Some(Local::Refused(Code::NotEmpty)),
                None => Some(Local::NotHere),
            },
        }
    }

    /// Renames an entry. With `replace`, an existing file or empty directory is replaced. Returns the new
    /// attributes, and the replaced inode.
    pub fn rename(
        &mut self,
        from: Place,
        to: Place,
        replace: bool,
        now: Time,
        now_ns: i64,
    ) -> Local<(Attr, Option<FileId>)> {
        if !self.holds(from.directory, now) || !self.holds(to.directory, now) {
            return Local::NotHere;
        }
        let inode = match self.tables.entry(from.directory, &from.name) {
            tables::Entry::Unknown => return Local::NotHere,
            tables::Entry::Absent => return Local::Refused(Code::NotFound),
            tables::Entry::Found(inode) => inode,
        };

        let Some(node) = self.tables.node(inode) else { return Local::NotHere };
        let is_directory = node.attr.kind == FileKind::Directory;
        // The masters check that no directory is moved into itself, and that the target's quota has space.
        let moves_tree = is_directory && from.directory != to.directory;
        let quota = |place: &Place| self.tables.directory(place.directory).map(|known| known.quota_root);
        if moves_tree || quota(&from) != quota(&to) || !is_directory && node.attr.links != 1 {
            return Local::NotHere;
        }

        let replaced = match self.tables.entry(to.directory, &to.name) {
            tables::Entry::Unknown => return Local::NotHere,
            tables::Entry::Absent => None,
            tables::Entry::Found(_) if !replace => return Local::Refused(Code::Exists),
            tables::Entry::Found(old) => Some(old),
        };
        if replaced == Some(inode) {
            return Local::NotHere;
        }
        if let Some(refused) = replaced.and_then(|old| self.cannot_remove(old, is_directory, now)) {
            return refused;
        }

        let time_ns = self.monotonic_time_ns(now_ns, &[from.directory, to.directory, inode]);
        if let Some(old) = replaced {
            self.tables.remove_entry(&to, time_ns);
            self.tables.remove_node(old);
        }
        let attr = self.tables.move_entry(&from, &to, time_ns);

        let mut affected = vec![from.directory, to.directory, inode];
        affected.extend(replaced);
        self.queue.push(Change { time_ns, kind: ChangeKind::Rename { from, to } }, &affected, now);
        replaced.into_iter().for_each(|old| self.queue.set_removed(old));
        Local::Done((attr, replaced))
    }
}

pub(super) fn new_attr(file: FileId, mode: u32, owner: Owner, time_ns: i64, chunk_bytes: u64) -> Attr {
    Attr {
        file,
        kind: FileKind::File,
        mode,
        uid: owner.uid,
        gid: owner.gid,
        mtime_ns: time_ns,
        length: 0,
        count: 0,
        open: None,
        target: vec![],
        chunk_bytes,
        atime_ns: time_ns,
        ctime_ns: time_ns,
        links: 1,
        device: 0,
    }
}

/// Changes attributes as the masters do.
fn apply_attr_change(attr: &mut Attr, change: &AttrChange, time_ns: i64) {
    attr.mode = change.mode.map_or(attr.mode, |mode| mode & 0o7777);
    attr.uid = change.uid.unwrap_or(attr.uid);
    attr.gid = change.gid.unwrap_or(attr.gid);
    attr.ctime_ns = time_ns;
    for (time, ns) in [(change.atime, &mut attr.atime_ns), (change.mtime, &mut attr.mtime_ns)] {
        match time {
            SetTime::At(at) => *ns = at,
            SetTime::Now => *ns = time_ns,
            SetTime::Keep => {}
        }
    }
}
