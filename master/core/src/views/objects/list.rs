//! Lists keys in the order of their bytes, across directories, with a bounded amount of work for each page.
//!
//! That is not the order of names: the directory `a` sorts as `a/`, after `a-b` and `a.b`.

use super::Objects;
use crate::tree::inode::Body;
use crate::tree::uploads::is_uploads;
use crate::{Answer, ClientScope};
use common::limits::NAME_BYTES_MAX;
use common::wire::objects::{
    KEY_BYTES_MAX, ListObjects, Listed, OBJECT_PAGE_MAX, ObjectPage, OpenItem, is_key_name,
};
use common::{Code, FileId, Refusal};
use std::iter::Peekable;
use std::ops::Bound;

/// Approximate limit on the entries that one listing request visits. Few of them may be keys, and changes
/// wait meanwhile.
const VISITED_ENTRIES_MAX: usize = 4096;

type Entry<'a> = (&'a [u8], FileId);

/// The entries of a directory that a listing has yet to visit.
struct DirCursor<'a> {
    /// The length of the directory's key, in bytes.
    key_len: usize,
    /// The remaining entries, in name order.
    entries: Peekable<Box<dyn Iterator<Item = Entry<'a>> + 'a>>,
    /// A stack of directories that are held back until all names that sort before `name/` are listed.
    deferred_dirs: Vec<Entry<'a>>,
}

/// How a listing treats a directory entry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EntryKind {
    File,
    Directory,
    Hidden,
}

pub(crate) enum Listing {
    Page(ObjectPage),
    /// No progress: the next directory is delegated, and must be recalled first.
    Delegated(FileId),
}

/// Splits a key prefix into its directory components and the partial name after the last `/`.
pub(crate) fn split_prefix(prefix: &[u8]) -> (Vec<&[u8]>, &[u8]) {
    let mut names: Vec<&[u8]> = prefix.split(|byte| *byte == b'/').collect();
    let stem = names.pop().expect("a split has a last piece");
    (names, stem)
}

impl<'s> Objects<'s> {
    /// Answers `ListObjects`. `by` is the client if it is limited to a directory.
    pub(crate) fn list_objects(self, by: Option<&ClientScope>, request: &ListObjects) -> Answer<ObjectPage> {
        match self.listing(by, request, request.limit.clamp(1, OBJECT_PAGE_MAX) as usize)? {
            Listing::Page(page) => Ok(page),
            Listing::Delegated(directory) => Err(Refusal::new(Code::Delegated, directory)),
        }
    }

    /// The files of a page whose last chunks are open.
    pub(crate) fn open_items(self, page: &ObjectPage) -> Vec<OpenItem> {
        // A file with a tag is never open, so most pages need no further lookup.
        let untagged = (0..).zip(&page.items).filter(|(_, item)| item.info.tag.is_none());
        let files = untagged.map(|(index, item)| (index, item.info.version.file));
        files
            .filter(|(_, file)| self.trees().inode(*file).is_some_and(|inode| inode.has_open_chunk))
            .map(|(index, file)| (index, self.lookup().attr(file)))
            .filter(|(_, attr)| attr.open.is_some())
            .map(|(index, attr)| OpenItem { index, chunk: self.contents().last_chunk(&attr), attr })
            .collect()
    }

    pub(crate) fn listing(
        self,
        by: Option<&ClientScope>,
        request: &ListObjects,
        limit: usize,
    ) -> Answer<Listing> {
        let ListObjects { prefix, after, .. } = request;
        let bucket = self.keys().resolve_bucket(by, &request.bucket)?;
        let (names, stem) = split_prefix(prefix);
        let inodes = self.keys().walk_allowed(&bucket, &names, prefix)?;
        let has_keys = prefix.len() <= KEY_BYTES_MAX
            && names.iter().all(|name| is_key_name(name))
            && !bucket.is_reserved(&names)
            && (after < prefix || after.starts_with(prefix));
        let top = inodes
            .get(names.len())
            .copied()
            .filter(|top| has_keys && self.trees().entry_count(*top).is_some());
        let Some(top) = top else { return Ok(Listing::Page(ObjectPage::default())) };
        let mut items = vec![];
        if stem.is_empty() && prefix > after && self.trees().is_directory_key(top) {
            items.push(self.listing_item(prefix, top, false));
        }
        let key_len = prefix.len() - stem.len();
        let rest = after.starts_with(prefix).then(|| &after[key_len..]);
        Ok(self.fill_page(request, self.dir_cursor(top, key_len, stem, rest), items, limit))
    }

    /// Visits entries until the page is full, and one more item is known to follow.
    fn fill_page(
        self,
        request: &'s ListObjects,
        top: DirCursor<'s>,
        mut items: Vec<Listed>,
        limit: usize,
    ) -> Listing {
        let ListObjects { prefix, after, delimited, .. } = request;
        // All keys up to `done` are listed. Until that is beyond `after`, the request has made no progress.
        let mut done = if items.is_empty() { after.clone() } else { prefix.clone() };
        let mut key = prefix[..top.key_len].to_vec();
        let mut cursors = vec![top];
        let mut visits = 0;

        while let Some(cursor) = cursors.last_mut() {
            let Some(((name, id), kind)) = self.next_entry(cursor, &mut visits) else {
                cursors.pop();
                continue;
            };

            key.truncate(cursor.key_len);
            key.extend_from_slice(name);
            key.extend((kind == EntryKind::Directory).then_some(b'/'));

            let enters = kind == EntryKind::Directory && !delimited;
            let is_delegated = enters && self.sharing.delegated_to(id).is_some();
            let is_new = key > *after;
            let is_item =
                is_new && kind != EntryKind::Hidden && (!enters || self.trees().is_directory_key(id));
            if done > *after
                && (is_delegated || visits > VISITED_ENTRIES_MAX || is_item && items.len() == limit)
            {
                return Listing::Page(ObjectPage { items, next: Some(done) });
            }
            if is_delegated {
                return Listing::Delegated(id);
            }

            if is_item {
                items.push(self.listing_item(&key, id, kind == EntryKind::Directory && *delimited));
            }
            if is_new {
                done.clone_from(&key);
            }
            if enters {
                cursors.push(self.dir_cursor(id, key.len(), b"", after.strip_prefix(&key[..])));
            }
        }
        Listing::Page(ObjectPage { items, next: None })
    }

    fn listing_item(self, key: &[u8], id: FileId, is_prefix: bool) -> Listed {
        let key = String::from_utf8(key.to_vec()).expect("names of keys are UTF-8");
        Listed { key, is_prefix, info: self.object_info(id) }
    }

    /// A cursor over the entries whose names begin with `stem`, skipping keys up to `after`. `after` is
    /// relative to the directory, and must begin with `stem`.
    fn dir_cursor(
        self,
        directory: FileId,
        key_len: usize,
        stem: &'s [u8],
        after: Option<&'s [u8]>,
    ) -> DirCursor<'s> {
        let entries = self.entries_from(directory, after.map_or(Bound::Included(stem), Bound::Excluded));
        let entries: Box<dyn Iterator<Item = Entry<'s>>> =
            Box::new(entries.take_while(move |(name, _)| name.starts_with(stem)));
        // A directory whose name is a prefix of `after` may still have to be listed: `a/` sorts after `a-b`.
        let after = after.unwrap_or_default();
        let longest = after.iter().take(NAME_BYTES_MAX).take_while(|byte| **byte != b'/').count();
        let lengths = (stem.len().max(1)..=longest).filter(|len| after.get(*len).is_none_or(|b| *b <= b'/'));
        let due = lengths
            .filter_map(|len| Some((&after[..len], self.trees().lookup_child(directory, &after[..len])?)));
        // `lookup_child` also leads to the list of snapshots, which is no entry.
        let due = due.filter(|(_, id)| id.snapshot_and_file().0 != FileId::SNAPSHOT_MAX);
        let deferred = due.filter(|entry| self.kind_of(*entry, key_len) == EntryKind::Directory).collect();
        DirCursor { key_len, entries: entries.peekable(), deferred_dirs: deferred }
    }

    /// The next entry in the order of keys.
    fn next_entry<'a>(
        self,
        cursor: &mut DirCursor<'a>,
        visits: &mut usize,
    ) -> Option<(Entry<'a>, EntryKind)> {
        loop {
            let deferred = cursor.deferred_dirs.last();
            let is_first = |(name, _): &Entry| {
                deferred.is_none_or(|(directory, _)| name.iter().lt(directory.iter().chain(b"/")))
            };
            let Some(entry) = cursor.entries.next_if(is_first) else {
                return cursor.deferred_dirs.pop().map(|entry| (entry, EntryKind::Directory));
            };
            *visits += 1;
            match self.kind_of(entry, cursor.key_len) {
                EntryKind::Directory => cursor.deferred_dirs.push(entry),
                kind => return Some((entry, kind)),
            }
        }
    }

    /// `key_len` is the length of the key of the entry's directory.
    fn kind_of(self, entry: Entry, key_len: usize) -> EntryKind {
        let (name, id) = entry;
        let len = key_len + name.len();
        let inode = self.trees().inode(id).filter(|_| is_key_name(name) && !is_uploads(name));
        match inode.map(|inode| &inode.body) {
            Some(Body::File(_)) if len <= KEY_BYTES_MAX => EntryKind::File,
            Some(Body::Directory { .. }) if len < KEY_BYTES_MAX => EntryKind::Directory,
            _ => EntryKind::Hidden,
        }
    }

    /// The entries of a directory, or of a list of snapshots, in the order of their names.
    fn entries_from(
        self,
        directory: FileId,
        from: Bound<&'s [u8]>,
    ) -> Box<dyn Iterator<Item = Entry<'s>> + 's> {
        let (number, inner) = directory.snapshot_and_file();
        let is_due =
            move |(name, _): &Entry<'s>| std::ops::RangeBounds::contains(&(from, Bound::Unbounded), name);
        let Some((tree, _)) = self.trees().tree_of(directory) else {
            return Box::new(self.history.snapshots().names_of(inner).into_iter().filter(is_due));
        };
        let first = match from {
            Bound::Included(name) | Bound::Excluded(name) => name,
            Bound::Unbounded => &[],
        };
        let entries = tree.dentries().in_directory(inner, first);
        let entries = entries.map(move |dentry| (dentry.name, dentry.child.in_snapshot(number)));
        Box::new(entries.skip_while(move |entry| !is_due(entry)))
    }
}
