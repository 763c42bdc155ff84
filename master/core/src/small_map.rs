//! An ordered map for tables that are bounded and rarely change. It compiles to much less code than
//! `imbl::OrdMap`, whose B-tree is compiled again for each table.
//!
//! The rows lie in sorted runs, which clones share. The first change after a clone copies one run and the
//! list of all runs. So the map does not suit tables that grow with files or change with each request.

use std::borrow::Borrow;
use std::fmt;
use std::ops::{Bound, Index, IndexMut, RangeBounds};
use std::sync::Arc;

/// A run with more rows is divided in half.
const RUN_ROWS_MAX: usize = 64;

#[derive(Clone)]
pub(crate) struct SmallMap<K, V> {
    runs: Arc<Vec<Run<K, V>>>,
    len: usize,
}

#[derive(Clone)]
struct Run<K, V> {
    /// Lower keys belong to earlier runs. The start of the first run is ignored.
    start: K,
    /// The rows are sorted by key, and there is at least one.
    rows: Arc<Vec<(K, V)>>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    run: usize,
    row: usize,
}

impl Position {
    /// Moves `count` rows ahead within a run. The end of a run becomes the beginning of the next one.
    fn advanced<K, V>(self, count: usize, runs: &[Run<K, V>]) -> Position {
        let row = self.row + count;
        match runs.get(self.run) {
            Some(run) if row == run.rows.len() => Position { run: self.run + 1, row: 0 },
            _ => Position { run: self.run, row },
        }
    }
}

impl<K, V> SmallMap<K, V> {
    pub fn new() -> Self {
        SmallMap { runs: Arc::default(), len: 0 }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn clear(&mut self) {
        if !self.is_empty() {
            *self = SmallMap::new();
        }
    }

    pub fn iter(&self) -> Rows<'_, K, V> {
        Rows { runs: &self.runs, front: Position::default(), end: Position { run: self.runs.len(), row: 0 } }
    }

    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    pub fn get_min(&self) -> Option<&(K, V)> {
        self.runs.first()?.rows.first()
    }

    pub fn get_max(&self) -> Option<&(K, V)> {
        self.runs.last()?.rows.last()
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let at = self.search(key).ok()?;
        Some(&self.runs[at.run].rows[at.row].1)
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.search(key).is_ok()
    }

    /// The position of a key, or else the position at which it would be inserted.
    fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, Position>
    where
        K: Borrow<Q>,
    {
        let Some(later_runs) = self.runs.get(1..) else {
            return Err(Position::default());
        };
        let run = later_runs.partition_point(|run| run.start.borrow() <= key);
        match self.runs[run].rows.binary_search_by(|(other, _)| other.borrow().cmp(key)) {
            Ok(row) => Ok(Position { run, row }),
            Err(row) => Err(Position { run, row }),
        }
    }
}

impl<K: Ord + Clone, V: Clone> SmallMap<K, V> {
    /// The rows within a range. There are none if it ends before it starts.
    pub fn range(&self, range: impl RangeBounds<K>) -> Rows<'_, K, V> {
        let mut rows = self.iter();
        match range.start_bound() {
            Bound::Included(key) => rows.front = self.first_from(key),
            Bound::Excluded(key) => rows.front = self.first_above(key),
            Bound::Unbounded => {}
        }
        match range.end_bound() {
            Bound::Included(key) => rows.end = self.first_above(key),
            Bound::Excluded(key) => rows.end = self.first_from(key),
            Bound::Unbounded => {}
        }
        rows
    }

    fn first_from(&self, key: &K) -> Position {
        self.search(key).unwrap_or_else(|gap| gap.advanced(0, &self.runs))
    }

    fn first_above(&self, key: &K) -> Position {
        match self.search(key) {
            Ok(at) => at.advanced(1, &self.runs),
            Err(gap) => gap.advanced(0, &self.runs),
        }
    }

    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let at = self.search(key).ok()?;
        Some(&mut self.rows_mut(at.run)[at.row].1)
    }

    pub fn get_or_insert(&mut self, key: K, value: V) -> &mut V {
        if !self.contains_key(&key) {
            self.insert(key.clone(), value);
        }
        &mut self[&key]
    }

    /// Sets the value of a key, and returns the former one.
    #[inline(never)]
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let gap = match self.search(&key) {
            Ok(at) => return Some(std::mem::replace(&mut self.rows_mut(at.run)[at.row].1, value)),
            Err(gap) => gap,
        };
        if self.is_empty() {
            self.runs_mut().insert(0, Run { start: key.clone(), rows: Arc::default() });
        }

        self.len += 1;
        let rows = self.rows_mut(gap.run);
        rows.insert(gap.row, (key, value));

        if rows.len() > RUN_ROWS_MAX {
            let upper = rows.split_off(RUN_ROWS_MAX / 2);
            let run = Run { start: upper[0].0.clone(), rows: Arc::new(upper) };
            self.runs_mut().insert(gap.run + 1, run);
        }
        None
    }

    /// Removes a row. Nothing is copied if the key is missing.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let at = self.search(key).ok()?;
        self.len -= 1;
        let rows = self.rows_mut(at.run);
        let (_, value) = rows.remove(at.row);
        if rows.is_empty() {
            self.runs_mut().remove(at.run);
        }
        Some(value)
    }

    pub fn extend(&mut self, rows: impl IntoIterator<Item = (K, V)>) {
        for (key, value) in rows {
            self.insert(key, value);
        }
    }

    #[inline(never)]
    fn runs_mut(&mut self) -> &mut Vec<Run<K, V>> {
        Arc::make_mut(&mut self.runs)
    }

    #[inline(never)]
    fn rows_mut(&mut self, run: usize) -> &mut Vec<(K, V)> {
        Arc::make_mut(&mut self.runs_mut()[run].rows)
    }
}

impl<K, V> Default for SmallMap<K, V> {
    fn default() -> Self {
        SmallMap::new()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SmallMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: Ord, V> Index<&K> for SmallMap<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the caller knows that the key exists")
    }
}

impl<K: Ord + Clone, V: Clone> IndexMut<&K> for SmallMap<K, V> {
    fn index_mut(&mut self, key: &K) -> &mut V {
        self.get_mut(key).expect("the caller knows that the key exists")
    }
}

impl<K: Ord + Clone, V: Clone> FromIterator<(K, V)> for SmallMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(rows: I) -> Self {
        let mut map = SmallMap::new();
        map.extend(rows);
        map
    }
}

impl<'a, K, V> IntoIterator for &'a SmallMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Rows<'a, K, V>;

    fn into_iter(self) -> Rows<'a, K, V> {
        self.iter()
    }
}

/// The rows from `front` to just before `end`. Neither position lies at the end of a run.
pub(crate) struct Rows<'a, K, V> {
    runs: &'a [Run<K, V>],
    front: Position,
    end: Position,
}

impl<'a, K, V> Iterator for Rows<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.front >= self.end {
            return None;
        }
        let (key, value) = &self.runs[self.front.run].rows[self.front.row];
        self.front = self.front.advanced(1, self.runs);
        Some((key, value))
    }
}

impl<K, V> DoubleEndedIterator for Rows<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.front >= self.end {
            return None;
        }
        if self.end.row == 0 {
            self.end.run -= 1;
            self.end.row = self.runs[self.end.run].rows.len();
        }
        self.end.row -= 1;
        let (key, value) = &self.runs[self.end.run].rows[self.end.row];
        Some((key, value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use common::wire::to_vec;
    use std::collections::BTreeMap;

    /// A prime, so that each stride visits all keys.
    const KEYS: u32 = 211;

    fn assert_same(map: &SmallMap<u32, u32>, model: &BTreeMap<u32, u32>) {
        assert_eq!(map.len(), model.len());
        assert_eq!(to_vec(&Vec::from_iter(map)), to_vec(model));
        assert_eq!(map.get_min().map(|row| &row.0), model.keys().next());
        assert_eq!(map.get_max().map(|row| &row.0), model.keys().next_back());
    }

    fn assert_same_around(map: &SmallMap<u32, u32>, model: &BTreeMap<u32, u32>, key: u32) {
        assert_eq!(map.get(&key), model.get(&key));
        assert_eq!(map.range(key + 1..key).next(), None);
        for bound in [Bound::Included(key), Bound::Excluded(key)] {
            for range in
                [(Bound::Unbounded, bound), (bound, Bound::Unbounded), (bound, Bound::Included(key + 9))]
            {
                assert!(map.range(range).eq(model.range(range)), "{range:?}");
                assert!(map.range(range).rev().eq(model.range(range).rev()), "{range:?}");
            }
        }
    }

    #[test]
    fn a_map_and_its_clones_behave_and_encode_like_b_trees() {
        for stride in [1, 37, KEYS - 1] {
            let mut map = SmallMap::new();
            let mut model = BTreeMap::new();

            // Each round adds rows, and then removes rows. The second one empties the map.
            for (added, removed) in [(KEYS, KEYS / 2), (KEYS, KEYS), (3, 5)] {
                for step in 0..added + removed {
                    let map_before = map.clone();
                    let model_before = model.clone();
                    let key = step * stride % KEYS;
                    if step >= added {
                        assert_eq!(map.remove(&key), model.remove(&key));
                    } else if step.is_multiple_of(3) {
                        *map.get_or_insert(key, step) += 1;
                        *model.entry(key).or_insert(step) += 1;
                    } else {
                        assert_eq!(map.insert(key, step), model.insert(key, step));
                    }

                    assert_same(&map, &model);
                    assert_same(&map_before, &model_before);
                    assert_same_around(&map, &model, key);
                }
            }
        }
    }
}
