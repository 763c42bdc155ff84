//! Refreshes the kernel's cache after other clients have changed an open file. The order is fixed: invalidate
//! stale pages, raise the length, invalidate stale attributes.

use super::{Cached, FileView, Measured, Version};
use common::{Mutant, Time};

/// Whether the kernel has to be notified before it gets attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShowingNeed {
    /// The kernel can take the latest length without a notification.
    No,
    /// Without a notification, the kernel would get a stale length.
    Yes,
    /// The kernel's length is stale, but it may also lack the mode or owner, which it ignores in a reply that
    /// follows a notification. So notify only if the program wants the length. A permission check gets the
    /// new mode and owner with the old length.
    IfLengthIsWanted,
}

/// The next step of a `KernelRefresh`, which the mount performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Invalidate all cached pages and the attributes. The kernel writes dirty pages back first.
    DropPages,
    /// Read the byte at this offset, and call `Showing::lacks_byte` if that fails.
    ReadByte(u64),
    /// Store the byte just read in the page cache, which raises the kernel's length, and invalidate that page
    /// again.
    StoreByte(u64),
    /// Invalidate the cached attributes.
    DropAttributes,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    New,
    /// Holds the `Pages::mark` from the start of the invalidation.
    DropsPages(u64),
    ReadsByte,
    LacksByte,
    StoresByte,
    Done,
}

/// Brings the kernel's cache of a file up to date. Perform each action from `FileView::advance` until it
/// returns `None`. Refreshes of one file must be serialised: otherwise the byte stored by one refresh could
/// arrive after a program has seen the length of another.
#[derive(Debug)]
pub struct Showing {
    /// The attributes and version that a program must see after it opens or locks the file.
    current: Option<(Measured, Option<Version>)>,
    stage: Stage,
    /// The length to give the kernel. Valid while `truncations` equals `FileView::truncations`.
    length: u64,
    cuts: u64,
}

impl Showing {
    /// A refresh of the length alone, before the reply to `stat`.
    pub fn of_length() -> Showing {
        Showing { current: None, stage: Stage::New, length: 0, cuts: 0 }
    }

    /// A refresh before the reply to `open` or to a lock request. Afterwards, programs read this version or a
    /// later one.
    pub fn of_version(found: Measured, version: Option<Version>) -> Showing {
        Showing { current: Some((found, version)), ..Showing::of_length() }
    }

    /// Records that the last byte could not be read: the stores do not reply, or the file was truncated. The
    /// kernel gets the length with its next request.
    pub fn lacks_byte(&mut self) {
        self.stage = Stage::LacksByte;
    }
}

impl FileView {
    /// Returns the next action of a refresh. The previous action must be complete.
    pub fn advance(&mut self, now: Time, showing: &mut Showing) -> Option<Action> {
        let has_acted = !matches!(showing.stage, Stage::New);
        let action = self.next_action(showing);
        if has_acted || action.is_some() {
            self.rights.on_notification(now);
        }
        action
    }

    fn next_action(&mut self, showing: &mut Showing) -> Option<Action> {
        match showing.stage {
            Stage::New => {
                (showing.length, showing.cuts) = (self.length, self.cuts);
                let is_outdated = showing.current.is_some_and(|(_, version)| !self.pages.are_of(version));
                if !self.has_pages() || !is_outdated && self.visible == self.length {
                    return self.pages_are_right(showing, false);
                }
                if let Some((_, version)) = showing.current.filter(|_| Mutant::OldPagesKept.on()) {
                    self.pages.set_version(version);
                    return self.pages_are_right(showing, false);
                }
                (showing.stage, self.cached) = (Stage::DropsPages(self.pages.mark()), Cached::Nothing);
                Some(Action::DropPages)
            }
            Stage::DropsPages(mark) => {
                self.pages.dropped(mark);
                self.pages_are_right(showing, true)
            }
            Stage::ReadsByte if self.may_store(showing) => {
                // Replies carry the new length from here on: the old length would undo the stored byte.
                self.visible = self.visible.max(showing.length);
                (showing.stage, self.is_storing, self.cached) = (Stage::StoresByte, true, Cached::Nothing);
                Some(Action::StoreByte(showing.length - 1))
            }
            Stage::StoresByte => {
                self.is_storing = false;
                if showing.cuts == self.cuts {
                    self.least = self.least.max(showing.length);
                }
                self.length_is_right(showing)
            }
            Stage::ReadsByte | Stage::LacksByte => self.length_is_right(showing),
            Stage::Done => None,
        }
    }

    fn pages_are_right(&mut self, showing: &mut Showing, has_notified: bool) -> Option<Action> {
        if let Some((_, version)) = showing.current {
            self.pages.set_version(version);
        }
        // After a notification, the kernel ignores the answer to `stat`. And once writers may have seen a length, its
        // byte cannot be stored any more.
        let is_needed = showing.current.is_some() || has_notified || self.writers > 0;
        if is_needed && self.may_store(showing) && !Mutant::EndNotStored.on() {
            showing.stage = Stage::ReadsByte;
            return Some(Action::ReadByte(showing.length - 1));
        }
        self.length_is_right(showing)
    }

    /// Whether the kernel may lack the length, and no local program can have changed the last byte.
    fn may_store(&self, showing: &Showing) -> bool {
        if Mutant::StoreOverWrite.on() {
            return showing.length > 0;
        }
        let is_untouched = self.writers == 0 || showing.length > self.visible.max(self.reach);
        showing.cuts == self.cuts && showing.length > self.least && is_untouched
    }

    fn length_is_right(&mut self, showing: &mut Showing) -> Option<Action> {
        showing.stage = Stage::Done;
        if showing.cuts == self.cuts {
            self.visible = self.visible.max(showing.length);
        }
        let (found, _) = showing.current?;
        if [Cached::Nothing, Cached::One(found.length, found.times)].contains(&self.cached) {
            return None;
        }
        self.cached = Cached::Nothing;
        Some(Action::DropAttributes)
    }
}
