//! Lets names that share a file in the original share one in the copy.

use client::Attr;
use common::FileId;
use std::collections::HashMap;

/// The files with several names that a command has met.
#[derive(Default)]
pub struct HardLinks {
    /// The path of each one's copy, and whether that is complete.
    copies: HashMap<FileId, (Vec<u8>, bool)>,
    /// Further names, which wait for these copies.
    waiting: Vec<(FileId, Vec<u8>)>,
}

impl HardLinks {
    /// Whether a name has to wait, because its file is copied under another name.
    pub fn defers(&mut self, original: &Attr, to: &[u8]) -> bool {
        let is_known = self.copies.contains_key(&original.file);
        if is_known {
            self.waiting.push((original.file, to.into()));
        } else if original.links > 1 {
            self.copies.insert(original.file, (to.into(), false));
        }
        is_known
    }

    /// Records that the copy of a file is complete.
    pub fn on_copied(&mut self, original: FileId) {
        self.copies.entry(original).and_modify(|(_, is_complete)| *is_complete = true);
    }

    /// The names that wait, each with the path of its file's copy; none if that has failed.
    pub fn take_waiting(&mut self) -> Vec<(Option<Vec<u8>>, Vec<u8>)> {
        let copy = |file| self.copies.get(&file).filter(|(_, is_complete)| *is_complete);
        self.waiting.drain(..).map(|(file, to)| (copy(file).map(|(path, _)| path.clone()), to)).collect()
    }
}
