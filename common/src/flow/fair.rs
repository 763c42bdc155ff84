//! A queue in which several parties take turns, so that one with much to do delays the others only by its
//! share.

use std::collections::{BTreeMap, VecDeque};

/// Serves the key that has used least since it began to wait. The items of one key keep their order.
#[derive(Clone, Debug)]
pub struct FairQueue<K, T> {
    /// No list is empty. Each item has its cost.
    waiting: BTreeMap<K, VecDeque<(u64, T)>>,
    /// The waiting keys, by what they will have used after their next item, and then by arrival.
    turns: BTreeMap<(u64, u64), K>,
    /// What the key of the last turn had used. A new key begins there, so a pause earns nothing.
    used: u64,
    arrivals: u64,
}

impl<K, T> Default for FairQueue<K, T> {
    fn default() -> FairQueue<K, T> {
        FairQueue { waiting: BTreeMap::new(), turns: BTreeMap::new(), used: 0, arrivals: 0 }
    }
}

impl<K: Copy + Ord, T> FairQueue<K, T> {
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub fn push(&mut self, key: K, cost: u64, item: T) {
        let items = self.waiting.entry(key).or_default();
        items.push_back((cost, item));
        if items.len() == 1 {
            self.line_up(key, cost);
        }
    }

    pub fn pop(&mut self) -> Option<(K, T)> {
        let ((used, _), key) = self.turns.pop_first()?;
        self.used = used;
        let items = self.waiting.get_mut(&key).expect("a key with a turn has items");
        let (_, item) = items.pop_front().expect("no list is empty");
        match items.front() {
            Some(&(cost, _)) => self.line_up(key, cost),
            None => drop(self.waiting.remove(&key)),
        }
        Some((key, item))
    }

    fn line_up(&mut self, key: K, cost: u64) {
        self.arrivals += 1;
        self.turns.insert((self.used + cost.max(1), self.arrivals), key);
    }

    /// Removes the items of a key.
    pub fn take(&mut self, key: K) -> Vec<T> {
        let Some(items) = self.waiting.remove(&key) else { return vec![] };
        self.turns.retain(|_, other| *other != key);
        items.into_iter().map(|(_, item)| item).collect()
    }

    /// The cost of a key's items together.
    pub fn cost_of(&self, key: K) -> u64 {
        self.waiting.get(&key).into_iter().flatten().map(|(cost, _)| cost).sum()
    }

    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.waiting.values().flatten().map(|(_, item)| item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_get_equal_shares_whatever_they_have_queued() {
        let mut queue = FairQueue::default();
        (0..100).for_each(|n| queue.push('a', 3, n));
        assert!((0..50).all(|n| queue.pop() == Some(('a', n))));

        (0..6).for_each(|n| queue.push('b', 1, n));
        let order: String = (0..9).map(|_| queue.pop().unwrap().0).collect();
        assert_eq!(order, "bbabbbaba");
        assert_eq!(queue.take('a').len(), 47);
        assert!(queue.is_empty() && queue.pop().is_none());
    }

    #[test]
    fn a_key_that_returns_with_each_item_keeps_no_other_waiting() {
        let mut queue = FairQueue::default();
        queue.push('a', 10, ());
        let turn = (0..100).position(|_| {
            queue.push('b', 1, ());
            queue.pop() == Some(('a', ()))
        });
        assert_eq!(turn, Some(9));
    }
}
