//! A model of the mount's process around `FileView`, between the servers and the kernel.

use super::kernel::PAGE;
use super::{APPENDED_BYTE, World};
use client_core::file_view::{
    Action, Age, Answer, FileView, Invalidation, KernelRefresh, Measured, Overtaken, RECENT, Rights, Version,
    WritePath,
};
use common::{Serial, Span, Time};
use std::cell::{Cell, RefCell, RefMut};
use std::ops::Range;

const INITIAL_UPTIME: Span = Span::from_ms(60_000);
/// The file's mode, owner and group, which never change.
const RIGHTS: Rights = (0o644, 0, 0);
/// All programs use one thread id, so the mount cannot distinguish them.
const THREAD_ID: u32 = 0;

pub struct Mount {
    view: RefCell<FileView>,
    /// The length in the layout of the open file. Reads end there.
    layout_length: Cell<u64>,
    /// The length in the client's cache, and when it was requested.
    cached_length: Cell<(u64, Time)>,
    is_refreshing: Cell<bool>,
}

impl Mount {
    pub fn new(length: u64) -> Mount {
        Mount {
            view: RefCell::new(FileView::new(length)),
            layout_length: Cell::new(length),
            cached_length: Cell::new((length, Time(0))),
            is_refreshing: Cell::new(false),
        }
    }

    pub fn close(&self, is_writer: bool) {
        self.view.borrow_mut().remove_handle(is_writer);
    }
}

impl World {
    fn now(&self) -> Time {
        self.tasks.now() + INITIAL_UPTIME
    }

    fn view(&self) -> RefMut<'_, FileView> {
        self.mount.view.borrow_mut()
    }

    /// Fetches the file's length and version from the servers.
    async fn fetch_length(&self) -> (Measured, Option<Version>) {
        let asked = self.now();
        self.delay().await;
        let length = self.length();
        let serial = Serial(self.write_count.get());
        let times = (0, 0);
        self.delay().await;
        (
            Measured { length, times, rights: RIGHTS, age: Age::Fresh(asked) },
            Some(Version { times, length, serial }),
        )
    }

    /// Returns the cached length, and fetches it if it has expired. Only this function fills the cache, so
    /// the result is often stale.
    async fn cached_length(&self) -> Measured {
        let began = self.now();
        if began.since(self.mount.cached_length.get().1) >= RECENT {
            self.mount.cached_length.set((self.fetch_length().await.0.length, began));
        }
        Measured {
            length: self.mount.cached_length.get().0,
            times: (0, 0),
            rights: RIGHTS,
            age: Age::Recent(began),
        }
    }

    /// Refreshes the kernel's cache of the file. No other refresh can begin before the caller's next `await`.
    async fn refresh_kernel(&self, mut refresh: KernelRefresh) {
        self.wait_until(|| !self.mount.is_refreshing.get()).await;
        self.mount.is_refreshing.set(true);
        let mut byte = 0;
        loop {
            let Some(action) = self.view().advance(self.now(), &mut refresh) else { break };
            self.delay().await;
            match action {
                Action::DropPages => self.invalidate_from(0).await,
                Action::ReadByte(offset) => byte = self.data.borrow()[offset as usize],
                Action::StoreByte(offset) => {
                    self.store_byte(offset, byte).await;
                    self.invalidate_from(offset).await;
                }
                Action::DropAttributes => self.kernel.drop_attributes(),
            }
            self.delay().await;
        }
        self.mount.is_refreshing.set(false);
    }

    async fn invalidate_from(&self, from: u64) {
        self.kernel.drop_attributes();
        self.drop_pages(from).await;
    }

    pub async fn open(&self, writes: bool) {
        let began = self.now();
        let (mut found, mut version) = self.fetch_length().await;
        while !self.view().learn(self.now(), began, &found) {
            (found, version) = self.fetch_length().await;
        }
        self.view().add_handle();
        self.refresh_kernel(KernelRefresh::of_version(found, version)).await;
        if writes {
            self.view().add_writer();
        }
        self.delay().await;
    }

    pub async fn on_getattr(&self) -> Answer {
        let began = self.now();
        let mut found = self.cached_length().await;
        while !self.view().learn(self.now(), began, &found) {
            found = self.fetch_length().await.0;
        }
        if self.view().needs_refresh(&found) != Invalidation::NotNeeded {
            self.refresh_kernel(KernelRefresh::of_length()).await;
        }
        self.view().answer(self.now(), &found)
    }

    pub async fn on_lookup(&self) -> Answer {
        let found =
            if self.tasks.chance(0.5) { self.fetch_length().await.0 } else { self.cached_length().await };
        self.view().answer(self.now(), &found)
    }

    /// Replies with the initial length, since no writer has reported a newer one to the masters.
    pub fn on_setattr(&self) -> Answer {
        let found = Measured {
            length: super::INITIAL_LENGTH as u64,
            times: (0, 0),
            rights: RIGHTS,
            age: Age::Unknown,
        };
        Answer { may_keep: false, ..self.view().answer(self.now(), &found) }
    }

    pub async fn on_read(&self, start: u64) -> Vec<u8> {
        self.view().begin_fill(self.now(), start..start + PAGE as u64, THREAD_ID);
        let read = async || {
            let end = self.mount.layout_length.get().clamp(start, start + PAGE as u64);
            self.delay().await;
            self.data.borrow()[start as usize..end as usize].to_vec()
        };
        let data = read().await;
        if data.len() == PAGE || start + data.len() as u64 >= self.view().length() {
            return data;
        }
        let length = self.fetch_length().await.0.length;
        self.mount.layout_length.set(length.max(self.mount.layout_length.get()));
        read().await
    }

    /// Handles a buffered write. With `has_page_locked`, the invalidation of the written page is skipped,
    /// because a real one would time out on the page lock.
    pub async fn on_buffered_write(&self, offset: u64, byte: u8, has_page_locked: bool) {
        let end = offset + 1;
        self.view().begin_write(end, WritePath::Buffered);
        self.delay().await;
        self.change_file(|data| {
            data.resize(data.len().max(end as usize), APPENDED_BYTE);
            data[offset as usize] = byte;
        });
        self.mount.layout_length.set(self.mount.layout_length.get().max(end));
        let overtaken = self.view().check_buffered(offset, &[byte], THREAD_ID);
        if let Some(Overtaken { mut write, .. }) = overtaken {
            let stale = self.view().must_drop_for(&mut write);
            if let Some(stale) = stale.filter(|_| !has_page_locked) {
                self.delay().await;
                self.invalidate_from(stale.start).await;
            }
            self.view().end_overwrite(&write);
        }
        self.view().written(self.now(), end, WritePath::Buffered);
        self.view().end_write(Some(end));
    }

    pub async fn on_append(&self, range: Range<u64>) {
        self.view().begin_write(range.end, WritePath::Direct);
        self.delay().await;
        self.change_file(|data| data.extend(range.clone().map(|_| APPENDED_BYTE)));
        self.delay().await;
        let stale = self.view().written(self.now(), range.end, WritePath::Direct);
        if let Some(stale) = stale {
            self.delay().await;
            self.invalidate_from(stale.range.start).await;
            self.view().dropped(&stale);
        }
        self.view().end_write(Some(range.end));
    }
}
