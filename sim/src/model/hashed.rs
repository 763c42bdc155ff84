//! Hashes of values, and a cache of results by the hashes of what they depend on.

use common::Time;
use foldhash::quality::FixedState;
use std::cell::RefCell;
use std::collections::HashMap;
use std::fmt::{Debug, Write};
use std::hash::{BuildHasher, Hash, Hasher};
use std::rc::Rc;

/// Capacity of each generation of a `GenerationalCache`.
const CACHE_ENTRIES_MAX: usize = 50_000;

/// A hash of a value's debug output. The output is written to a buffer first, because hashing many small
/// parts takes longer.
pub fn hash_of(what: &impl Debug) -> u64 {
    thread_local!(static TEXT: RefCell<String> = const { RefCell::new(String::new()) });
    TEXT.with_borrow_mut(|text| {
        text.clear();
        write!(text, "{what:?}").expect("there is memory");
        FixedState::default().hash_one(text.as_bytes())
    })
}

/// A shared value with its hash, which is computed only once.
#[derive(Clone)]
pub struct Hashed<T> {
    pub value: Rc<T>,
    pub hash: u64,
}

impl<T: Debug> From<T> for Hashed<T> {
    fn from(value: T) -> Hashed<T> {
        Hashed { hash: hash_of(&value), value: Rc::new(value) }
    }
}

impl<T> Hash for Hashed<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.hash);
    }
}

/// Everything that a result depends on: the hashes of a process and of its input, and the time.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct CacheKey {
    pub process: u64,
    pub input: u64,
    pub now: Time,
}

/// A cache with two generations, which evicts the older one when the newer is full.
pub struct GenerationalCache<T> {
    newer: HashMap<CacheKey, T, FixedState>,
    older: HashMap<CacheKey, T, FixedState>,
}

impl<T> Default for GenerationalCache<T> {
    fn default() -> GenerationalCache<T> {
        GenerationalCache { newer: HashMap::default(), older: HashMap::default() }
    }
}

impl<T: Clone> GenerationalCache<T> {
    pub fn get_or_compute(&mut self, key: CacheKey, compute: impl FnOnce() -> T) -> T {
        if let Some(known) = self.newer.get(&key) {
            return known.clone();
        }
        let result = self.older.remove(&key).unwrap_or_else(compute);
        if self.newer.len() >= CACHE_ENTRIES_MAX {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(key, result.clone());
        result
    }
}
