//! Limits how many tests run servers of their own at the same time. Servers that compete for few cores or one
//! disk miss their timeouts.

use std::cell::Cell;
use std::marker::PhantomData;
use std::sync::{Condvar, Mutex};

/// The number of tests that have a permit.
static HOLDERS: Mutex<usize> = Mutex::new(0);
static RETURNED: Condvar = Condvar::new();

thread_local! {
    /// The number of permits of this thread's test. It waits only for the first one.
    static HELD: Cell<usize> = const { Cell::new(0) };
}

/// The right to run servers. It must be dropped by the thread that has taken it.
#[must_use]
pub struct Permit(PhantomData<std::sync::MutexGuard<'static, ()>>);

impl Permit {
    pub fn take() -> Permit {
        if HELD.replace(HELD.get() + 1) == 0 {
            *RETURNED.wait_while(HOLDERS.lock().unwrap(), |n| *n >= crate::clusters_max()).unwrap() += 1;
        }
        Permit(PhantomData)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if HELD.replace(HELD.get() - 1) == 1 {
            *HOLDERS.lock().unwrap() -= 1;
            RETURNED.notify_one();
        }
    }
}
