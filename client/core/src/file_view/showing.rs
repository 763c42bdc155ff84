//! The one order in which the kernel learns that others have changed an open file: outdated pages go, then the length
//! grows, then outdated attributes go.

use super::{Cached, FileView, Measured, Version};
use common::{Mutant, Time};

/// Whether the kernel has to be notified before it gets attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShowingNeed {
    /// It can take the latest length as it is.
    No,
    /// It would get an old length otherwise.
    Yes,
    /// The same, but it may also lack the mode or owner, and does not keep them if it was notified. So it is notified only for a
    /// program that asks for the length. A check of permissions gets the new rights with the old length.
    IfLengthIsWanted,
}

/// What the mount has to do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Have the kernel drop all pages and the attributes. It writes changed pages back first.
    DropPages,
    /// Read the byte at this offset, and call `Showing::lacks_byte` if that fails.
    ReadByte(u64),
    /// Store that byte in the kernel, which raises its length, and have the kernel drop the page again.
    StoreByte(u64),
    /// Have the kernel drop the attributes.
    DropAttributes,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    New,
    /// With `Pages::mark`.
    DropsPages(u64),
    ReadsByte,
    LacksByte,
    StoresByte,
    Done,
}

/// Brings the kernel up to date. Carry out each action of `FileView::advance` until there is none. The showings of one
/// file must take turns: otherwise the byte of one could arrive after a program has seen the length of another.
#[derive(Debug)]
pub struct Showing {
    /// What a program must see that opens or locks the file.
    current: Option<(Measured, Option<Version>)>,
    stage: Stage,
    /// The length to show, which holds until `FileView::cuts` differs.
    length: u64,
    cuts: u64,
}

impl Showing {
    /// Before an answer to `stat`.
    pub fn of_length() -> Showing {
        Showing { current: None, stage: Stage::New, length: 0, cuts: 0 }
    }

    /// Before an answer to `open` or a lock. Afterwards, programs find this version or a later one.
    pub fn of_version(found: Measured, version: Option<Version>) -> Showing {
        Showing { current: Some((found, version)), ..Showing::of_length() }
    }

    /// The stores do not answer, or the file has been truncated. The kernel gets the length with its next question.
    pub fn lacks_byte(&mut self) {
        self.stage = Stage::LacksByte;
    }
}

impl FileView {
    /// The next action of a showing, after the last one was carried out.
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
                // Answers carry the new length from here on. With the old one, they would take the store back.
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

    /// Whether the kernel may lack the length, and no program here can have changed the last byte.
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
