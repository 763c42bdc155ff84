//! Simulates one file on a mount while another machine writes to it: the real `FileView`, inside a model of
//! the mount's process and of the kernel's page cache, file length and attributes.
//!
//! No program may read a zero, since nobody writes one. `open` must see all earlier writes, and a write
//! through a mapping must persist. Two races that FUSE leaves open are not modelled: other machines never
//! shorten the file, and the kernel applies the reply to `chmod` at once, before the file can grow again.

mod kernel;
mod mount;

use crate::run::{Failure, catch_panic};
use crate::write_behind::scheduler::Scheduler;
use common::{Span, Time};
use kernel::Kernel;
use mount::Mount;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

const RUN_DURATION: Span = Span::from_ms(1500);
/// The byte values that writers append, and that a program writes through its mapping.
const APPENDED_BYTE: u8 = 1;
const MAPPED_BYTE: u8 = 2;
/// The first byte of the file counts overwrites. With this length, appends never touch that byte's page.
const INITIAL_LENGTH: usize = kernel::PAGE + 1;

struct World {
    tasks: Scheduler,
    /// The file, as the servers have it.
    data: RefCell<Vec<u8>>,
    write_count: Cell<u64>,
    kernel: Kernel,
    mount: Mount,
    checked_bytes: Cell<u64>,
}

impl World {
    /// Simulates a network or scheduling delay.
    async fn delay(&self) {
        let most = if self.tasks.chance(0.1) { 8_000_000 } else { 200_000 };
        self.tasks.sleep(Span(self.tasks.random(1..most))).await;
    }

    /// Waits until a lock is free. The caller must take the lock before its next `await`.
    async fn wait_until(&self, is_free: impl Fn() -> bool) {
        while !is_free() {
            self.tasks.sleep(Span(self.tasks.random(20_000..200_000))).await;
        }
    }

    async fn sleep_up_to(&self, most_ms: u64) {
        self.tasks.sleep(Span(self.tasks.random(0..most_ms * 1_000_000))).await;
    }

    fn length(&self) -> u64 {
        self.data.borrow().len() as u64
    }

    fn change_file(&self, how: impl FnOnce(&mut Vec<u8>)) {
        how(&mut self.data.borrow_mut());
        self.write_count.set(self.write_count.get() + 1);
    }

    /// Checks a byte that a program has read.
    fn check_byte(&self, offset: u64, byte: Option<u8>) {
        assert_ne!(byte, Some(0), "a program reads a zero at {offset}");
        self.checked_bytes.set(self.checked_bytes.get() + u64::from(byte.is_some()));
    }
}

/// A program on another machine.
async fn write_elsewhere(world: Rc<World>, pause_ms: u64) {
    loop {
        world.sleep_up_to(pause_ms).await;
        match world.tasks.random(0..4) as usize {
            0 => world.change_file(|data| data[0] = data[0].saturating_add(1)),
            count => world.change_file(|data| data.extend(vec![APPENDED_BYTE; count])),
        }
    }
}

/// Like `tail -f`, or a server that uses `sendfile`.
async fn tail_file(world: Rc<World>, pause_ms: u64) {
    world.open(false).await;
    let asks = world.tasks.chance(0.5);
    let mut offset = 0;
    loop {
        if asks {
            world.stat().await;
        }
        let byte = world.read(offset).await;
        world.check_byte(offset, byte);
        match byte {
            Some(_) => offset += 1,
            None => world.sleep_up_to(pause_ms.div_ceil(10)).await,
        }
    }
}

/// Opens the file repeatedly, and checks that each `open` sees the latest length and data.
async fn reopen(world: Rc<World>, pause_ms: u64) {
    loop {
        world.sleep_up_to(pause_ms).await;
        let length = world.length();
        let first = world.data.borrow()[0];
        let writes = world.tasks.chance(0.5);
        let is_appending = world.kernel.is_locked();
        world.open(writes).await;
        world.stat().await;
        // A local append becomes visible only when it returns.
        let is_excused = is_appending || world.kernel.is_locked();
        let found = world.kernel.length();
        assert!(found >= length || is_excused, "`open` finds the end at {found} instead of {length}");
        let read = world.read(0).await;
        assert!(read >= Some(first), "`open` finds {read:?} in the first byte instead of {first}");
        world.check_byte(found - 1, world.read(found - 1).await);
        world.mount.close(writes);
    }
}

/// Looks the name up, asks for attributes, and sets the mode.
async fn access_attributes(world: Rc<World>, pause_ms: u64) {
    loop {
        world.sleep_up_to(pause_ms).await;
        match world.tasks.random(0..4) {
            0 => world.look_up().await,
            1 => world.set_mode().await,
            // An invalidation from the masters.
            2 => world.kernel.drop_attributes(),
            _ => drop(world.stat().await),
        }
    }
}

/// Changes the last byte through a mapping.
async fn write_through_mapping(world: Rc<World>, pause_ms: u64) {
    world.open(true).await;
    loop {
        let last = world.stat().await - 1;
        world.write_mapped(last, MAPPED_BYTE).await;
        world.sleep_up_to(pause_ms).await;
        assert_eq!(
            world.read(last).await,
            Some(MAPPED_BYTE),
            "a write through a mapping at {last} is undone"
        );
    }
}

/// Appends with direct I/O, bypassing the page cache.
async fn append(world: Rc<World>, pause_ms: u64) {
    world.open(true).await;
    loop {
        world.sleep_up_to(pause_ms).await;
        world.append(world.tasks.random(1..4)).await;
    }
}

/// Appends or overwrites a byte through the page cache, which each change of mtime invalidates.
async fn write_buffered(world: Rc<World>, pause_ms: u64, offset: Option<u64>) {
    world.open(true).await;
    for byte in (1..=u8::MAX).cycle() {
        world.sleep_up_to(pause_ms).await;
        let evicting = world.clone();
        world.tasks.spawn(0, async move {
            evicting.delay().await;
            evicting.drop_pages(0).await;
        });
        world.write_buffered(offset, byte).await;
        if let Some(offset) = offset {
            assert_eq!(world.read(offset).await, Some(byte), "a program does not find what it has written");
        }
    }
}

/// Runs one seed to its end. Returns how many bytes programs have checked.
///
/// # Errors
/// A guarantee is broken.
pub fn run(seed: u64) -> Result<u64, Failure> {
    let world = Rc::new(World {
        tasks: Scheduler::new(seed),
        data: RefCell::new(vec![APPENDED_BYTE; INITIAL_LENGTH]),
        write_count: Cell::new(0),
        kernel: Kernel::new(INITIAL_LENGTH as u64),
        mount: Mount::new(INITIAL_LENGTH as u64),
        checked_bytes: Cell::new(0),
    });
    let outcome = catch_panic(|| {
        let tasks = &world.tasks;
        let pause_ms = || [3, 30, 300][tasks.random(0..3) as usize];
        tasks.spawn(0, write_elsewhere(world.clone(), pause_ms()));
        (0..tasks.random(0..3)).for_each(|_| tasks.spawn(0, tail_file(world.clone(), pause_ms())));
        (0..tasks.random(1..4)).for_each(|_| tasks.spawn(0, reopen(world.clone(), pause_ms())));
        (0..tasks.random(0..3)).for_each(|_| tasks.spawn(0, access_attributes(world.clone(), pause_ms())));
        // At most one local writer runs. With several, local and remote writes could hit the same byte.
        match tasks.random(0..5) {
            0 => tasks.spawn(0, write_through_mapping(world.clone(), pause_ms())),
            1 => tasks.spawn(0, append(world.clone(), pause_ms())),
            2 => tasks.spawn(0, write_buffered(world.clone(), pause_ms(), None)),
            3 => tasks.spawn(0, write_buffered(world.clone(), pause_ms(), Some(1))),
            _ => {}
        }
        tasks.run(Time(0) + RUN_DURATION);
        world.checked_bytes.get()
    });
    outcome.map_err(|what| Failure { message: what, trace: vec![] })
}
