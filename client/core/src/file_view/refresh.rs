//! Refreshes the kernel's cache after other clients have changed an open file. The order is fixed: invalidate
//! stale pages, raise the length, invalidate stale attributes.

use super::{CachedAttrs, FileView, Measured, Version};
use common::{Mutant, Time};

/// Whether the kernel has to be notified before it gets attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invalidation {
    /// The kernel can take the latest length without a notification.
    NotNeeded,
    /// Without a notification, the kernel would get a stale length.
    Needed,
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
    /// Read the byte at this offset, and call `KernelRefresh::lacks_byte` if that fails.
    ReadByte(u64),
    /// Store the byte just read in the page cache to raise the kernel's length, then invalidate its page.
    StoreByte(u64),
    DropAttributes,
}

#[derive(Clone, Copy, Debug)]
enum RefreshStage {
    New,
    /// Holds the `KernelPages::fill_count` from the start of the invalidation.
    InvalidatingPages(u64),
    ReadingByte,
    ByteUnavailable,
    StoringByte,
    Done,
}

/// Brings the kernel's cache of a file up to date. Perform each action from `FileView::advance` until it
/// returns `None`. Refreshes of one file must be serialised: otherwise the byte stored by one refresh could
/// arrive after a program has seen the length of another.
#[derive(Debug)]
pub struct KernelRefresh {
    /// The attributes and version that a program must see after it opens or locks the file.
    target: Option<(Measured, Option<Version>)>,
    stage: RefreshStage,
    /// The length to give the kernel. Valid while `truncations` equals `FileView::truncations`.
    length: u64,
    truncations: u64,
}

impl KernelRefresh {
    /// A refresh of the length alone, before the reply to `stat`.
    pub fn of_length() -> KernelRefresh {
        KernelRefresh { target: None, stage: RefreshStage::New, length: 0, truncations: 0 }
    }

    /// A refresh before the reply to `open` or a lock. Afterwards, programs read at least this version.
    pub fn of_version(found: Measured, version: Option<Version>) -> KernelRefresh {
        KernelRefresh { target: Some((found, version)), ..KernelRefresh::of_length() }
    }

    /// Records that the last byte could not be read: the stores do not reply, or the file was truncated. The
    /// kernel gets the length with its next request.
    pub fn lacks_byte(&mut self) {
        self.stage = RefreshStage::ByteUnavailable;
    }
}

impl FileView {
    /// Returns the next action of a refresh. The previous action must be complete.
    pub fn advance(&mut self, now: Time, refresh: &mut KernelRefresh) -> Option<Action> {
        let has_acted = !matches!(refresh.stage, RefreshStage::New);
        let action = self.next_action(refresh);
        if has_acted || action.is_some() {
            self.permissions.on_notification(now);
        }
        action
    }

    fn next_action(&mut self, refresh: &mut KernelRefresh) -> Option<Action> {
        match refresh.stage {
            RefreshStage::New => {
                refresh.length = self.length;
                refresh.truncations = self.truncations;
                let is_outdated =
                    refresh.target.is_some_and(|(_, version)| !self.pages.match_version(version));
                if !self.has_pages() || !is_outdated && self.visible_length == self.length {
                    return self.raise_length(refresh, false);
                }

                if let Some((_, version)) = refresh.target.filter(|_| Mutant::OldPagesKept.on()) {
                    self.pages.set_version(version);
                    return self.raise_length(refresh, false);
                }
                refresh.stage = RefreshStage::InvalidatingPages(self.pages.fill_count());
                self.cached_attrs = CachedAttrs::Nothing;
                Some(Action::DropPages)
            }
            RefreshStage::InvalidatingPages(mark) => {
                self.pages.invalidated(mark);
                self.raise_length(refresh, true)
            }
            RefreshStage::ReadingByte if self.may_store_byte(refresh) => {
                // Replies carry the new length from here on: the old length would undo the stored byte.
                self.visible_length = self.visible_length.max(refresh.length);
                refresh.stage = RefreshStage::StoringByte;
                self.is_storing_byte = true;
                self.cached_attrs = CachedAttrs::Nothing;
                Some(Action::StoreByte(refresh.length - 1))
            }
            RefreshStage::StoringByte => {
                self.is_storing_byte = false;
                if refresh.truncations == self.truncations {
                    self.kernel_length_min = self.kernel_length_min.max(refresh.length);
                }
                self.finish_refresh(refresh)
            }
            RefreshStage::ReadingByte | RefreshStage::ByteUnavailable => self.finish_refresh(refresh),
            RefreshStage::Done => None,
        }
    }

    fn raise_length(&mut self, refresh: &mut KernelRefresh, has_notified: bool) -> Option<Action> {
        if let Some((_, version)) = refresh.target {
            self.pages.set_version(version);
        }
        // Store the byte for `stat`, too, after a notification (the kernel then ignores the reply) or if the
        // file has writers (once they may have seen the length, storing the byte is unsafe).
        let is_needed = refresh.target.is_some() || has_notified || self.writers > 0;
        if is_needed && self.may_store_byte(refresh) && !Mutant::EndNotStored.on() {
            refresh.stage = RefreshStage::ReadingByte;
            return Some(Action::ReadByte(refresh.length - 1));
        }
        self.finish_refresh(refresh)
    }

    /// Whether the kernel may lack the length, and no local program can have changed the last byte.
    fn may_store_byte(&self, refresh: &KernelRefresh) -> bool {
        if Mutant::StoreOverWrite.on() {
            return refresh.length > 0;
        }
        let is_untouched = self.writers == 0 || refresh.length > self.visible_length.max(self.writes_end);
        refresh.truncations == self.truncations && refresh.length > self.kernel_length_min && is_untouched
    }

    fn finish_refresh(&mut self, refresh: &mut KernelRefresh) -> Option<Action> {
        refresh.stage = RefreshStage::Done;
        if refresh.truncations == self.truncations {
            self.visible_length = self.visible_length.max(refresh.length);
        }
        let (found, _) = refresh.target?;
        if [CachedAttrs::Nothing, CachedAttrs::LengthAndTimes(found.length, found.times)]
            .contains(&self.cached_attrs)
        {
            return None;
        }
        self.cached_attrs = CachedAttrs::Nothing;
        Some(Action::DropAttributes)
    }
}
