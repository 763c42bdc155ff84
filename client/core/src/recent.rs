//! A map of bounded size that forgets the entries which were not used for longest.

use std::collections::BTreeMap;

/// Keeps at least the `KEPT` entries that were used last, and at most twice as many.
#[derive(Debug)]
pub(crate) struct Recent<K, V, const KEPT: usize> {
    young: BTreeMap<K, V>,
    old: BTreeMap<K, V>,
}

impl<K, V, const KEPT: usize> Default for Recent<K, V, KEPT> {
    fn default() -> Self {
        Recent { young: BTreeMap::new(), old: BTreeMap::new() }
    }
}

impl<K: Copy + Ord, V, const KEPT: usize> Recent<K, V, KEPT> {
    pub fn get(&mut self, key: K) -> Option<&mut V> {
        if let Some(value) = self.old.remove(&key) {
            self.insert(key, value);
        }
        self.young.get_mut(&key)
    }

    pub fn insert(&mut self, key: K, value: V) {
        if self.young.len() >= KEPT {
            self.old = std::mem::take(&mut self.young);
        }
        self.old.remove(&key);
        self.young.insert(key, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_in_use_stays_and_the_size_is_bounded() {
        let mut recent = Recent::<u32, u32, 4>::default();
        for key in 0..100 {
            recent.insert(key, key + 7);
            assert_eq!(recent.get(0).copied(), Some(7));
            assert!(recent.young.len() + recent.old.len() <= 8);
        }
    }
}
