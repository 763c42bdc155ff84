//! Preserves hard links among copied files.

use client::Attr;
use common::FileId;
use std::collections::HashMap;

/// The hard-linked files that a copy has encountered.
#[derive(Default)]
pub struct HardLinks {
    /// For each source file, the path of its copy and whether the copy is complete.
    copies: HashMap<FileId, (Vec<u8>, bool)>,
    /// Hard links to create once the copies are complete.
    deferred_links: Vec<(FileId, Vec<u8>)>,
}

impl HardLinks {
    /// Returns `true` and queues `to` as a hard link if the file is already being copied under another name.
    pub fn defer_if_seen(&mut self, original: &Attr, to: &[u8]) -> bool {
        let is_known = self.copies.contains_key(&original.file);
        if is_known {
            self.deferred_links.push((original.file, to.into()));
        } else if original.links > 1 {
            self.copies.insert(original.file, (to.into(), false));
        }
        is_known
    }

    pub fn on_copied(&mut self, original: FileId) {
        self.copies.entry(original).and_modify(|(_, is_complete)| *is_complete = true);
    }

    /// Takes the queued hard links as (target, link path). The target is `None` if its copy failed.
    pub fn take_deferred(&mut self) -> Vec<(Option<Vec<u8>>, Vec<u8>)> {
        let copy = |file| self.copies.get(&file).filter(|(_, is_complete)| *is_complete);
        self.deferred_links
            .drain(..)
            .map(|(file, to)| (copy(file).map(|(path, _)| path.clone()), to))
            .collect()
    }
}
