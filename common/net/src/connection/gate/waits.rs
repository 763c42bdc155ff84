//! Knows for how long the work of a connection has waited for that of others.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

#[derive(Clone, Default)]
pub(crate) struct Waits(Arc<Shared>);

#[derive(Default)]
struct Shared {
    /// The beginnings of the waits, by numbers that ascend with them.
    beginnings: Mutex<BTreeMap<u64, Instant>>,
    first_has_begun: Notify,
}

/// A wait, which lasts until this is dropped.
pub(crate) struct Wait {
    waits: Waits,
    number: u64,
}

impl Waits {
    fn beginnings(&self) -> MutexGuard<'_, BTreeMap<u64, Instant>> {
        self.0.beginnings.lock().expect("never poisoned")
    }

    pub fn begin(&self) -> Wait {
        let mut beginnings = self.beginnings();
        let number = beginnings.last_key_value().map_or(0, |(last, _)| last + 1);
        beginnings.insert(number, Instant::now());
        if number == 0 {
            self.0.first_has_begun.notify_one();
        }
        Wait { waits: self.clone(), number }
    }

    /// Ends when a wait has lasted this long.
    pub async fn until_older_than(&self, age: Duration) {
        loop {
            let oldest = self.beginnings().first_key_value().map(|(_, began)| *began);
            match oldest {
                None => self.0.first_has_begun.notified().await,
                Some(began) if began.elapsed() >= age => return,
                Some(began) => tokio::time::sleep_until((began + age).into()).await,
            }
        }
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        self.waits.beginnings().remove(&self.number);
    }
}
