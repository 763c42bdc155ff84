//! A map from numbers that are assigned in order, such as chunk handles and file ids, to small values.
//! Successive keys share a block, so a value needs no memory for a key, a pointer or half-empty tree nodes.
//! Cloning takes constant time. A block that a clone shares is copied when it changes.

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use std::marker::PhantomData;
use std::ops::Index;
use std::sync::Arc;

const KEYS_PER_BLOCK: u64 = 64;

pub(crate) trait Number: Copy {
    fn number(self) -> u64;
    fn of(number: u64) -> Self;
}

/// The values of 64 keys, without gaps, and a bit for each key that has one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PackedBlock<V> {
    /// The keys, divided by `KEYS_PER_BLOCK`.
    number: u64,
    occupied: u64,
    values: Vec<V>,
}

impl<V> PackedBlock<V> {
    /// A block of these rows. Returns `None` unless there are some, in strict order and all of one block.
    pub fn of<K: Number>(rows: Vec<(K, V)>) -> Option<Arc<Self>> {
        let number = rows.first()?.0.number() / KEYS_PER_BLOCK;
        let mut block = PackedBlock { number, occupied: 0, values: Vec::with_capacity(rows.len()) };
        for (key, value) in rows {
            let bit = 1 << (key.number() % KEYS_PER_BLOCK);
            if key.number() / KEYS_PER_BLOCK != number || bit <= block.occupied {
                return None;
            }
            block.occupied |= bit;
            block.values.push(value);
        }
        Some(Arc::new(block))
    }

    /// Copies of the values with their keys, in order.
    pub fn rows<K: Number>(&self) -> impl Iterator<Item = (K, V)>
    where
        V: Clone,
    {
        self.iter().map(|(key, value)| (K::of(key), value.clone()))
    }

    fn iter(&self) -> impl Iterator<Item = (u64, &V)> {
        let bits = (0..KEYS_PER_BLOCK).filter(|bit| self.occupied >> bit & 1 == 1);
        bits.map(|bit| self.number * KEYS_PER_BLOCK + bit).zip(&self.values)
    }

    /// The index of a key's value, and whether there is one.
    fn slot(&self, key: u64) -> (usize, bool) {
        let bit = 1 << (key % KEYS_PER_BLOCK);
        ((self.occupied & (bit - 1)).count_ones() as usize, self.occupied & bit != 0)
    }

    fn get(&self, key: u64) -> Option<&V> {
        let (at, there) = self.slot(key);
        there.then(|| &self.values[at])
    }
}

#[derive(Clone, Debug)]
pub(crate) struct PackedMap<K, V> {
    blocks: OrdMap<u64, Arc<PackedBlock<V>>>,
    len: usize,
    keys: PhantomData<K>,
}

impl<K, V> Default for PackedMap<K, V> {
    fn default() -> Self {
        PackedMap { blocks: OrdMap::new(), len: 0, keys: PhantomData }
    }
}

impl<K: Number, V: Clone> PackedMap<K, V> {
    pub fn new() -> Self {
        PackedMap::default()
    }

    pub fn blocks(&self) -> impl Iterator<Item = &Arc<PackedBlock<V>>> {
        self.blocks.values()
    }

    /// Adds a block at the end. Returns `false` if its keys do not lie above all others.
    pub fn push_block(&mut self, block: Arc<PackedBlock<V>>) -> bool {
        let is_above = self.blocks.get_max().is_none_or(|(last, _)| *last < block.number);
        if is_above {
            self.len += block.values.len();
            self.blocks.insert(block.number, block);
        }
        is_above
    }

    /// Inserts a value, or with `None` removes the key.
    pub fn set(&mut self, key: K, value: Option<V>) {
        match value {
            Some(value) => self.insert(key, value),
            None => self.remove(&key),
        };
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        self.blocks.get(&(key.number() / KEYS_PER_BLOCK))?.get(key.number())
    }

    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let key = key.number();
        let block = self.blocks.get_mut(&(key / KEYS_PER_BLOCK))?;
        let (at, there) = block.slot(key);
        there.then(|| &mut Arc::make_mut(block).values[at])
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let key = key.number();
        let number = key / KEYS_PER_BLOCK;
        // In a sparse table, many blocks never get a second value.
        let fresh = || Arc::new(PackedBlock { number, occupied: 0, values: Vec::with_capacity(1) });
        let block = Arc::make_mut(self.blocks.entry(number).or_insert_with(fresh));
        let (at, there) = block.slot(key);
        if there {
            return Some(std::mem::replace(&mut block.values[at], value));
        }
        block.values.insert(at, value);
        block.occupied |= 1 << (key % KEYS_PER_BLOCK);
        self.len += 1;
        None
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        // Without this check, a shared or saved block would be copied although it does not change.
        self.get(key)?;
        let key = key.number();
        let block = Arc::make_mut(self.blocks.get_mut(&(key / KEYS_PER_BLOCK))?);
        let value = block.values.remove(block.slot(key).0);
        block.occupied &= !(1 << (key % KEYS_PER_BLOCK));
        if block.values.capacity() > 2 * block.values.len() {
            block.values.shrink_to_fit();
        }
        if block.occupied == 0 {
            self.blocks.remove(&(key / KEYS_PER_BLOCK));
        }
        self.len -= 1;
        Some(value)
    }

    pub fn iter(&self) -> impl Iterator<Item = (K, &V)> {
        self.iter_from(K::of(0))
    }

    /// The changes that turn `other` into `self`: values to insert, and keys to remove. Blocks that both
    /// share are skipped.
    pub fn diff_from<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = (K, Option<&'a V>)>
    where
        V: Eq,
    {
        let blocks = other.blocks.diff(&self.blocks).map(|item| match item {
            DiffItem::Add(number, new) => (*number, None, Some(new)),
            DiffItem::Update { old, new } => (*new.0, Some(old.1), Some(new.1)),
            DiffItem::Remove(number, old) => (*number, Some(old), None),
        });
        blocks.flat_map(|(number, old, new)| {
            let of = |block: Option<&'a Arc<PackedBlock<V>>>, bit| block?.get(bit);
            let both = (0..KEYS_PER_BLOCK).map(move |bit| (bit, of(old, bit), of(new, bit)));
            let changed = both.filter(|(_, old, new)| old != new);
            changed.map(move |(bit, _, new)| (K::of(number * KEYS_PER_BLOCK + bit), new))
        })
    }

    /// The values of this key and all later ones, in order.
    pub fn iter_from(&self, first: K) -> impl Iterator<Item = (K, &V)> {
        let first = first.number();
        let keys = self.blocks.range(first / KEYS_PER_BLOCK..).flat_map(|(_, block)| block.iter());
        keys.skip_while(move |(key, _)| *key < first).map(|(key, value)| (K::of(key), value))
    }
}

impl<K: Number, V: Clone> Extend<(K, V)> for PackedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, list: I) {
        for (key, value) in list {
            self.insert(key, value);
        }
    }
}

impl<K: Number, V: Clone> Index<&K> for PackedMap<K, V> {
    type Output = V;
    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the key is there")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    impl Number for u64 {
        fn number(self) -> u64 {
            self
        }
        fn of(number: u64) -> u64 {
            number
        }
    }

    /// Compares random changes against a `BTreeMap`. Clones must not change.
    #[test]
    fn a_packed_map_behaves_like_a_standard_map() {
        for seed in 0..200u64 {
            let mut x = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
            let mut random = |below: u64| {
                x ^= x << 13;
                x ^= x >> 7;
                x ^= x << 17;
                x % below
            };
            let mut map = PackedMap::<u64, u64>::new();
            let mut model = BTreeMap::new();
            let mut clones = vec![];
            for step in 0..400 {
                let key = if random(8) == 0 { u64::MAX - random(100) } else { random(300) };
                match random(5) {
                    0 | 1 => assert_eq!(map.remove(&key), model.remove(&key), "seed {seed}"),
                    _ => assert_eq!(map.insert(key, step), model.insert(key, step), "seed {seed}"),
                }
                if random(50) == 0 {
                    clones.push((map.clone(), model.clone()));
                }
                assert_eq!(map.get(&key), model.get(&key));
                let from = random(320);
                let after: Vec<_> = map.iter_from(from).map(|(k, v)| (k, *v)).collect();
                assert_eq!(after, model.range(from..).map(|(k, v)| (*k, *v)).collect::<Vec<_>>());
            }
            clones.push((map.clone(), model));
            for (clone, _) in &clones {
                let mut made = map.clone();
                for (key, value) in clone.diff_from(&map) {
                    made.set(key, value.copied());
                }
                assert!(made.iter().eq(clone.iter()), "seed {seed}");
            }
            for (map, model) in clones {
                assert_eq!(map.len(), model.len(), "seed {seed}");
                assert!(map.iter().map(|(k, v)| (k, *v)).eq(model.into_iter()), "seed {seed}");
            }
        }
    }
}
