//! The segments of a local store that are open for direct reads. Those of all stores and clients of a process
//! share a quarter of its limit on open files, since a host can have dozens of stores.

use std::collections::HashMap;
use std::fs::File;
use std::sync::{Arc, Mutex, RwLock, Weak};

const FILES_PER_STORE_MAX: usize = 1024;
const OPEN_FILES_DIVISOR: u64 = 4;

type Files = RwLock<HashMap<u32, Arc<File>>>;

/// The stores that share a limit.
struct Stores(Mutex<Vec<Weak<Files>>>);

static STORES: Stores = Stores(Mutex::new(Vec::new()));

impl Stores {
    fn add(&self) -> SegmentFiles {
        let files = Arc::new(Files::default());
        let mut stores = self.0.lock().expect("never poisoned");
        stores.retain(|store| store.strong_count() > 0);
        stores.push(Arc::downgrade(&files));
        SegmentFiles(files)
    }

    /// Closes a file of the store with the most, if there are too many. A read in progress keeps it open.
    fn close_one_beyond(&self, limit: u64) {
        let stores = self.0.lock().expect("never poisoned");
        let count = |store: &Arc<Files>| store.read().expect("never poisoned").len();
        let open: usize = stores.iter().filter_map(Weak::upgrade).map(|store| count(&store)).sum();
        let Some(largest) = stores.iter().filter_map(Weak::upgrade).max_by_key(count) else { return };

        let mut files = largest.write().expect("never poisoned");
        if (open as u64 > limit || files.len() > FILES_PER_STORE_MAX)
            && let Some(number) = files.keys().nth(rand::random_range(0..files.len())).copied()
        {
            files.remove(&number);
        }
    }
}

pub(super) struct SegmentFiles(Arc<Files>);

impl Default for SegmentFiles {
    fn default() -> SegmentFiles {
        STORES.add()
    }
}

impl SegmentFiles {
    pub fn get(&self, number: u32) -> Option<Arc<File>> {
        self.0.read().expect("never poisoned").get(&number).cloned()
    }

    pub fn insert(&self, number: u32, file: Arc<File>) {
        self.0.write().expect("never poisoned").insert(number, file);
        STORES.close_one_beyond(common_net::files::open_max() / OPEN_FILES_DIVISOR);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_store_gets_its_part_of_the_limit() {
        let all = Stores(Mutex::default());
        let stores = [all.add(), all.add()];
        let file = Arc::new(File::open("/dev/null").unwrap());
        for store in &stores {
            for number in 0..100 {
                store.0.write().unwrap().insert(number, file.clone());
                all.close_one_beyond(10);
            }
        }
        assert!(stores.iter().all(|store| store.0.read().unwrap().len() == 5));
    }
}
