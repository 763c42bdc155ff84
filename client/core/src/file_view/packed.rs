//! Stores the view of a closed file in few bytes, without loss. The kernel can cache millions of files, and
//! hardly any of them is open. The bytes never leave the process, so their format is free to change.
//!
//! Most numbers of such a view are zero, or equal to another one. So each number is stored as its XOR with a
//! prediction. A bit mask says which results are not zero, and these follow as LEB128 integers.

use super::{CachedAttrs, FileView, KernelPages, KernelPermissions, Overwrites};
use common::Time;

/// The mask has a bit for each number.
const MASK_BYTES: usize = size_of::<u32>();
/// LEB128 needs up to ten bytes for a number.
const PACKED_BYTES_MAX: usize = MASK_BYTES + 10 * u32::BITS as usize;

/// The `FileView` of an inode, if it has one. The view is packed while the file is closed and idle.
#[derive(Debug)]
pub struct StoredView(Form);

#[derive(Debug)]
enum Form {
    /// Without any bytes, there is no view.
    Packed(Box<[u8]>),
    InUse(Box<FileView>),
}

impl Default for StoredView {
    fn default() -> StoredView {
        StoredView(Form::Packed(Box::default()))
    }
}

impl StoredView {
    /// Calls `action` with the view, if there is one.
    pub fn update<T>(&mut self, action: impl FnOnce(&mut FileView) -> T) -> Option<T> {
        let is_absent = matches!(&self.0, Form::Packed(bytes) if bytes.is_empty());
        (!is_absent).then(|| self.update_or_new(0, action))
    }

    /// Like `update`, but creates a missing view with this length.
    pub fn update_or_new<T>(&mut self, length: u64, action: impl FnOnce(&mut FileView) -> T) -> T {
        match &mut self.0 {
            Form::Packed(bytes) => {
                let mut view = if bytes.is_empty() { FileView::new(length) } else { FileView::unpack(bytes) };
                let result = action(&mut view);
                self.set(view);
                result
            }
            Form::InUse(view) => {
                let result = action(view);
                if view.is_idle() {
                    self.0 = Form::Packed(view.pack().bytes().into());
                }
                result
            }
        }
    }

    /// Replaces the view.
    pub fn set(&mut self, view: FileView) {
        if !view.is_idle() {
            return self.0 = Form::InUse(Box::new(view));
        }
        let packed = view.pack();
        match &mut self.0 {
            Form::Packed(bytes) if bytes.len() == packed.length => bytes.copy_from_slice(packed.bytes()),
            form => *form = Form::Packed(packed.bytes().into()),
        }
    }

    /// Whether the file has an open handle.
    pub fn is_open(&self) -> bool {
        matches!(&self.0, Form::InUse(view) if view.is_open())
    }
}

/// A file's length, with its modification and change time.
#[derive(Clone, Copy)]
pub(super) struct FileAttrs {
    pub length: u64,
    pub times: (i64, i64),
}

impl FileAttrs {
    /// The change time is often near the modification time, so it is stored relative to that.
    fn numbers(self) -> [u64; 3] {
        [self.length, self.times.0 as u64, (self.times.0 ^ self.times.1) as u64]
    }
}

pub(super) struct Packer {
    buffer: [u8; PACKED_BYTES_MAX],
    length: usize,
    /// The position of the next number in the mask.
    position: usize,
}

impl Packer {
    /// Adds a number. It needs the fewer bytes the more of its high bits are those of `predicted`.
    pub fn put(&mut self, number: u64, predicted: u64) {
        assert!(self.position < 8 * MASK_BYTES, "a view has more numbers than the mask has bits");
        let mut rest = number ^ predicted;
        self.buffer[self.position / 8] |= u8::from(rest != 0) << (self.position % 8);
        self.position += 1;
        while rest != 0 {
            self.buffer[self.length] = rest as u8 & 0x7f | u8::from(rest > 0x7f) << 7;
            self.length += 1;
            rest >>= 7;
        }
    }

    pub fn put_attrs(&mut self, attrs: FileAttrs, predicted: FileAttrs) {
        for (number, predicted) in attrs.numbers().into_iter().zip(predicted.numbers()) {
            self.put(number, predicted);
        }
    }

    fn bytes(&self) -> &[u8] {
        &self.buffer[..self.length]
    }
}

/// Returns the numbers of a `Packer`. The caller must give the same predictions, in the same order.
pub(super) struct Unpacker<'a> {
    /// The lowest bit belongs to the next number.
    mask: u32,
    bytes: &'a [u8],
}

impl Unpacker<'_> {
    pub fn take(&mut self, predicted: u64) -> u64 {
        let mut number = predicted;
        let mut length = 0;
        let mut has_more = self.mask & 1 != 0;
        while has_more {
            number ^= u64::from(self.bytes[length] & 0x7f) << (7 * length);
            has_more = self.bytes[length] > 0x7f;
            length += 1;
        }
        self.mask >>= 1;
        self.bytes = &self.bytes[length..];
        number
    }

    pub fn take_attrs(&mut self, predicted: FileAttrs) -> FileAttrs {
        let [length, mtime, difference] = predicted.numbers().map(|predicted| self.take(predicted));
        FileAttrs { length, times: (mtime as i64, (mtime ^ difference) as i64) }
    }
}

impl CachedAttrs {
    /// The cached attributes if they are known, or else this length without times.
    fn or_length(self, length: u64) -> FileAttrs {
        match self {
            CachedAttrs::LengthAndTimes(length, times) => FileAttrs { length, times },
            CachedAttrs::Nothing | CachedAttrs::Ambiguous => FileAttrs { length, times: (0, 0) },
        }
    }

    fn pack(self, to: &mut Packer, length: u64) {
        match self {
            CachedAttrs::LengthAndTimes(..) => {
                to.put(0, 0);
                to.put_attrs(self.or_length(length), CachedAttrs::Nothing.or_length(length));
            }
            CachedAttrs::Nothing => to.put(1, 0),
            CachedAttrs::Ambiguous => to.put(2, 0),
        }
    }

    fn unpack(from: &mut Unpacker, length: u64) -> CachedAttrs {
        match from.take(0) {
            0 => {
                let FileAttrs { length, times } = from.take_attrs(CachedAttrs::Nothing.or_length(length));
                CachedAttrs::LengthAndTimes(length, times)
            }
            1 => CachedAttrs::Nothing,
            _ => CachedAttrs::Ambiguous,
        }
    }
}

impl FileView {
    /// Whether all fields that `pack` leaves out have their initial values.
    fn is_idle(&self) -> bool {
        (self.handles, self.writers, self.running_writes, self.writes_end) == (0, 0, 0, 0)
            && !self.is_storing_byte
            && self.overwrites.is_idle()
    }

    fn pack(&self) -> Packer {
        let FileView {
            length,
            ref measured_during,
            visible_length,
            kernel_length_min,
            truncations,
            is_storing_byte: _,
            cached_attrs,
            ref pages,
            ref overwrites,
            ref permissions,
            handles: _,
            writers: _,
            running_writes: _,
            writes_end: _,
            extended_at,
        } = *self;

        let mut to = Packer { buffer: [0; PACKED_BYTES_MAX], length: MASK_BYTES, position: 0 };
        to.put(length, 0);
        to.put(measured_during.start.0, 0);
        cached_attrs.pack(&mut to, length);
        to.put(measured_during.end.0, measured_during.start.0);
        to.put(visible_length, length);
        to.put(kernel_length_min, length);
        to.put(truncations, 0);

        pages.pack(&mut to, cached_attrs.or_length(length));
        overwrites.pack(&mut to);
        permissions.pack(&mut to);
        to.put(extended_at.0, 0);

        debug_assert_eq!(*self, FileView::unpack(to.bytes()));
        to
    }

    fn unpack(bytes: &[u8]) -> FileView {
        let (mask, bytes) = bytes.split_first_chunk().expect("a packed view begins with its mask");
        let from = &mut Unpacker { mask: u32::from_le_bytes(*mask), bytes };
        let length = from.take(0);
        let measured_from = from.take(0);
        let cached_attrs = CachedAttrs::unpack(from, length);
        FileView {
            measured_during: Time(measured_from)..Time(from.take(measured_from)),
            visible_length: from.take(length),
            kernel_length_min: from.take(length),
            truncations: from.take(0),
            cached_attrs,
            pages: KernelPages::unpack(from, cached_attrs.or_length(length)),
            overwrites: Overwrites::unpack(from),
            permissions: KernelPermissions::unpack(from),
            extended_at: Time(from.take(0)),
            ..FileView::new(length)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Age, KernelRefresh, Measured, Version, WritePath};
    use super::*;
    use common::{Serial, Span};

    fn packed_bytes(stored: &StoredView) -> Option<usize> {
        if let Form::Packed(bytes) = &stored.0 { Some(bytes.len()) } else { None }
    }

    /// A linear congruential generator, whose numbers have any count of significant bits.
    fn next_number(state: &mut u64) -> u64 {
        *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        state.rotate_left(23) >> (*state >> 58)
    }

    /// Applies one of the events of a mount, which the seed chooses.
    fn apply_event(view: &mut FileView, mut seed: u64) {
        let [event, length, now, asked, mtime, ctime, owner] = [(); 7].map(|()| next_number(&mut seed));
        let [now, asked] = [now, asked].map(|ns| Time(ns / 2) + Span::from_ms(1000));
        let rights = (ctime as u32, owner as u32, (owner >> 32) as u32);
        let found = Measured { length, times: (mtime as i64, ctime as i64), rights, age: Age::Fresh(asked) };
        match event % 9 {
            0 => _ = view.answer(now, &found),
            1 => _ = view.learn(now, asked, &found),
            2 => view.truncated(now, asked, length),
            3 => view.begin_fill(now, 0..length, 7),
            4 if !view.is_open() => {
                view.add_handle();
                view.add_writer();
            }
            5 => {
                let version = Version { times: found.times, length, serial: Serial(owner) };
                let mut refresh = KernelRefresh::of_version(found, Some(version));
                while view.advance(now, &mut refresh).is_some() {}
            }
            6 => {
                view.begin_write(length, WritePath::Direct);
                view.written(now, length, WritePath::Direct).inspect(|stale| view.dropped(stale));
                view.end_write(Some(length));
            }
            7 => _ = view.begin_overwrite(0..length, None).inspect(|write| view.end_overwrite(write)),
            _ if view.is_open() => view.remove_handle(true),
            _ => {}
        }
    }

    #[test]
    fn a_stored_view_equals_one_that_was_never_packed() {
        for seed in 0..200 {
            let mut plain = FileView::new(seed);
            let mut stored = StoredView::default();
            assert_eq!(stored.update(|_| ()), None);
            for event in 100 * seed..100 * (seed + 1) {
                apply_event(&mut plain, event);
                stored.update_or_new(seed, |view| apply_event(view, event));
                stored.update(|view| assert_eq!(*view, plain, "seed {seed}")).unwrap();
                assert_eq!(stored.is_open(), plain.is_open(), "seed {seed}");
                assert_eq!(packed_bytes(&stored).is_none(), plain.is_open(), "seed {seed}");
            }
        }
    }

    #[test]
    fn a_view_is_not_packed_while_a_write_outlasts_its_handle() {
        let mut stored = StoredView::default();
        stored.update_or_new(9, |view| view.begin_write(5, WritePath::Direct));
        assert_eq!(packed_bytes(&stored), None);
        let write = stored.update(|view| view.begin_overwrite(0..5, None)).flatten().unwrap();
        stored.update(|view| view.end_write(Some(5)));
        assert_eq!((packed_bytes(&stored), stored.is_open()), (None, false));
        stored.update(|view| view.end_overwrite(&write));
        assert!(packed_bytes(&stored).is_some());
    }

    #[test]
    fn the_view_of_a_file_that_was_examined_and_read_takes_at_most_40_bytes() {
        let now = Time(0) + Span::from_ms(30 * 86_400_000);
        let mtime = 1_800_000_000_123_456_789;
        let times = (mtime, mtime);
        let rights = (0o644, 1000, 1000);
        let found = Measured { length: 10_000, times, rights, age: Age::Fresh(now - Span::from_ms(1)) };
        let mut stored = StoredView::default();
        stored.update_or_new(found.length, |view| {
            view.answer(now, &found);
            let version = Version { times, length: found.length, serial: Serial(1) };
            assert_eq!(view.advance(now, &mut KernelRefresh::of_version(found, Some(version))), None);
            view.begin_fill(now, 0..found.length, 7);
        });
        assert!(packed_bytes(&stored).unwrap() <= 40, "{stored:?}");
        assert_eq!(size_of::<StoredView>(), 16);
    }
}
