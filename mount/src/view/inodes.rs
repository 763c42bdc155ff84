//! The inodes that the kernel knows, or will know when an answer reaches it, and what it knows of those that are files.

use client::file_view::FileView;
use common::FileId;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};

/// Whoever holds it may notify the kernel of changes that others have made to a file.
pub type Turn = Arc<tokio::sync::Mutex<()>>;

/// An inode stays until the kernel has forgotten it, and has released its handles.
#[derive(Default)]
pub struct KernelInodes(Mutex<HashMap<u64, Inode>>);

#[derive(Default)]
struct Inode {
    /// How many answers with it the kernel has got since it last forgot all of them.
    answers: u64,
    view: Option<Box<FileView>>,
    /// For an open file.
    turn: Option<Turn>,
}

impl Inode {
    fn is_open(&self) -> bool {
        self.view.as_ref().is_some_and(|view| view.is_open())
    }
}

impl KernelInodes {
    fn all(&self) -> MutexGuard<'_, HashMap<u64, Inode>> {
        self.0.lock().expect("never poisoned")
    }

    /// The kernel is about to get an answer with this inode.
    pub fn tell(&self, id: FileId) {
        self.all().entry(id.0).or_default().answers += 1;
    }

    /// The kernel has forgotten so many of these answers.
    pub fn forget(&self, id: FileId, answers: u64) {
        self.release(id, |inode| inode.answers = inode.answers.saturating_sub(answers));
    }

    /// Whether the kernel can know an inode, now or soon. The mounted directory is in no answer, and is not listed here.
    pub fn contains(&self, id: FileId) -> bool {
        self.all().get(&id.0).is_some_and(|inode| inode.answers > 0)
    }

    /// Uses the view of a file, if the kernel knows it.
    pub fn view<T>(&self, id: FileId, how: impl FnOnce(&mut FileView) -> T) -> Option<T> {
        self.all().get_mut(&id.0)?.view.as_deref_mut().map(how)
    }

    /// The same for a file that the kernel gets with this length if it does not know it yet. Call `tell` first.
    pub fn view_or_new<T>(&self, id: FileId, length: u64, how: impl FnOnce(&mut FileView) -> T) -> Option<T> {
        Some(how(self.all().get_mut(&id.0)?.view.get_or_insert_with(|| Box::new(FileView::new(length)))))
    }

    /// A program opens a file. If it has just created it, the kernel will get it with this length.
    pub fn add_handle(&self, id: FileId, length: u64) {
        let mut inodes = self.all();
        let inode = inodes.entry(id.0).or_default();
        inode.view.get_or_insert_with(|| Box::new(FileView::new(length))).add_handle();
        inode.turn.get_or_insert_default();
    }

    pub fn remove_handle(&self, id: FileId, is_writer: bool) {
        self.release(id, |inode| inode.view.iter_mut().for_each(|view| view.remove_handle(is_writer)));
    }

    /// The turn of a file, if it is open.
    pub fn turn(&self, id: FileId) -> Option<Turn> {
        self.all().get(&id.0)?.turn.clone()
    }

    fn release(&self, id: FileId, how: impl FnOnce(&mut Inode)) {
        let mut inodes = self.all();
        let Some(inode) = inodes.get_mut(&id.0) else { return };
        how(inode);
        if inode.is_open() {
            return;
        }
        // A turn that somebody holds must be the one of the next handle, too.
        inode.turn.take_if(|turn| Arc::strong_count(turn) == 1);
        if inode.answers == 0 {
            inodes.remove(&id.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_view_stays_while_the_kernel_knows_the_file_or_has_it_open() {
        let (inodes, id) = (KernelInodes::default(), FileId(7));
        let length = || inodes.view(id, |view| view.length());
        inodes.add_handle(id, 5);
        inodes.tell(id);
        assert_eq!(inodes.view_or_new(id, 9, |view| view.length()), Some(5));
        inodes.forget(id, 1);
        assert_eq!((length(), inodes.contains(id)), (Some(5), false));
        inodes.tell(id);
        inodes.remove_handle(id, false);
        assert_eq!((length(), inodes.turn(id).is_some()), (Some(5), false));
        inodes.forget(id, 1);
        assert!(inodes.all().is_empty());
    }
}
