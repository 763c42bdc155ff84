//! The files that an audit visits, and their order: first the live ones by path, then those of each snapshot.

use super::is_gone;
use crate::support::paths::join;
use client::{Attr, Client, Error, FileKind};
use common::ChunkHandle;
use common::wire::client_master::SNAPSHOT_DIR;
use std::collections::HashSet;

/// Sort key of a path in the audit's order.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct PathSortKey {
    is_in_snapshot: bool,
    names: Vec<Vec<u8>>,
}

impl PathSortKey {
    fn of(path: &[u8]) -> PathSortKey {
        let names: Vec<_> =
            path.split(|b| *b == b'/').filter(|name| !name.is_empty()).map(<[u8]>::to_vec).collect();
        PathSortKey { is_in_snapshot: names.iter().any(|name| name == SNAPSHOT_DIR), names }
    }

    /// Whether this path equals `other` or is an ancestor of it.
    fn is_prefix_of(&self, other: &PathSortKey) -> bool {
        self.is_in_snapshot == other.is_in_snapshot && other.names.starts_with(&self.names)
    }
}

/// A file to audit, without the chunks that were already checked as part of another file.
pub(super) struct AuditedFile {
    pub path: Vec<u8>,
    pub chunks: Vec<ChunkHandle>,
}

/// Iterates over the files that remain to be audited.
pub(super) struct FileWalk<'a> {
    client: &'a Client,
    resume_from: PathSortKey,
    /// Stack of the entries still to visit.
    entries: Vec<(Vec<u8>, Attr)>,
    /// Stack of the snapshot paths to visit after `entries`.
    snapshots: Vec<Vec<u8>>,
    /// Chunks already visited. Tracked only with snapshots, which share most of their chunks.
    seen_chunks: Option<HashSet<ChunkHandle>>,
}

impl<'a> FileWalk<'a> {
    pub async fn below(client: &'a Client, root: &[u8], from: Option<&[u8]>) -> Result<FileWalk<'a>, Error> {
        let entries = vec![(root.to_vec(), client.lookup(root).await?)];
        let root = PathSortKey::of(root);
        let mut snapshots = vec![];
        if !root.is_in_snapshot {
            for snapshot in client.admin().snapshots().await? {
                let of = PathSortKey::of(&snapshot.path);
                let top = join(&join(&snapshot.path, SNAPSHOT_DIR), &snapshot.name);
                if root.is_prefix_of(&of) {
                    snapshots.push(top);
                } else if of.is_prefix_of(&root) {
                    snapshots
                        .push(root.names[of.names.len()..].iter().fold(top, |path, name| join(&path, name)));
                }
            }
        }
        snapshots.sort_by_cached_key(|path| std::cmp::Reverse(PathSortKey::of(path)));
        let seen = (root.is_in_snapshot || !snapshots.is_empty()).then(HashSet::new);
        Ok(FileWalk {
            client,
            resume_from: from.map(PathSortKey::of).unwrap_or_default(),
            entries,
            snapshots,
            seen_chunks: seen,
        })
    }

    /// Returns the next file. Skips files in snapshots whose chunks have all been visited.
    pub async fn next(&mut self) -> Result<Option<AuditedFile>, Error> {
        loop {
            let visited = if let Some((path, attr)) = self.entries.pop() {
                self.visit(path, &attr).await
            } else if let Some(path) = self.snapshots.pop() {
                self.enter_snapshot(path).await.map(|()| None)
            } else {
                return Ok(None);
            };
            match visited {
                Ok(None) => {}
                Err(error) if is_gone(&error) => {}
                done => return done,
            }
        }
    }

    async fn enter_snapshot(&mut self, path: Vec<u8>) -> Result<(), Error> {
        let attr = self.client.lookup(&path).await?;
        self.entries.push((path, attr));
        Ok(())
    }

    async fn visit(&mut self, path: Vec<u8>, attr: &Attr) -> Result<Option<AuditedFile>, Error> {
        let place = PathSortKey::of(&path);
        if attr.kind == FileKind::Directory
            && (place >= self.resume_from || place.is_prefix_of(&self.resume_from))
        {
            let entries = self.client.list(&path).await?.into_iter().rev();
            self.entries.extend(entries.map(|entry| (join(&path, &entry.name), entry.attr)));
        }
        if attr.kind != FileKind::File || place < self.resume_from {
            return Ok(None);
        }
        // Use the layout as last reported: the exact one needs the last chunk's primary, which may be lost.
        let layout = self.client.reported_layout(attr.file).await?;
        let handles = layout.chunks().iter().map(|chunk| chunk.config.handle);
        let is_new = |handle: &ChunkHandle| self.seen_chunks.as_mut().is_none_or(|seen| seen.insert(*handle));
        let chunks: Vec<_> = handles.filter(is_new).collect();
        Ok((!place.is_in_snapshot || !chunks.is_empty()).then_some(AuditedFile { path, chunks }))
    }
}
