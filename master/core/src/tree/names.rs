//! The names of all directories, ordered by directory and name.
//!
//! Neighbouring names share a run of a few kilobytes, so a name needs no pointer, padding or half-empty tree
//! node. Cloning takes constant time. A run that a clone shares is copied when it changes.
//!
//! Where runs begin depends on the history of each master, so no reply may depend on it.

use super::name::Name;
use common::FileId;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use std::cmp::Ordering;
use std::sync::Arc;

/// A longer run is split in two.
const RUN_BYTES_MAX: usize = 4096;
/// A shorter run is merged with a neighbour. Otherwise each long-lived name could end up in a run of its own.
const RUN_BYTES_MIN: usize = RUN_BYTES_MAX / 8;

/// A name in a directory, and the inode that it names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Dentry<'a> {
    pub directory: FileId,
    pub name: &'a [u8],
    pub child: FileId,
}

impl<'a> Dentry<'a> {
    fn sort_key(&self) -> (FileId, &'a [u8]) {
        (self.directory, self.name)
    }

    fn run_key(&self) -> RunKey {
        (self.directory, Name::new(self.name))
    }
}

/// A lower bound of the names in a run, which lies above all names of the run before it.
type RunKey = (FileId, Name);

/// Successive names. A run in `Names` is never empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct NameRun {
    /// For each name: its directory and its inode as LEB128 numbers, and then its bytes.
    records: Vec<u8>,
    /// The offset of each record.
    starts: Vec<u32>,
}

fn push_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn take_number(bytes: &mut &[u8]) -> u64 {
    let mut number = 0;
    for (at, byte) in bytes.iter().enumerate() {
        number |= u64::from(byte & 0x7f) << (7 * at);
        if *byte < 0x80 {
            *bytes = &bytes[at + 1..];
            break;
        }
    }
    number
}

/// Makes room for `more` items. Doubling would leave a third of all memory for names unused.
fn grow_slowly<T>(items: &mut Vec<T>, more: usize) {
    if items.len() + more > items.capacity() {
        items.reserve_exact(more + items.len() / 4);
    }
}

impl NameRun {
    /// A run of these names. Returns `None` if there are none, or if they are not in strict order.
    pub fn of<'a>(dentries: impl Iterator<Item = Dentry<'a>>) -> Option<NameRun> {
        let mut run = NameRun { records: Vec::with_capacity(RUN_BYTES_MAX), starts: vec![] };
        let mut last = None;
        for dentry in dentries {
            if last.replace(dentry.sort_key()) >= Some(dentry.sort_key()) {
                return None;
            }
            run.push(dentry);
        }
        // A clone has no spare capacity, and unlike shrinking leaves no gap behind it on the heap.
        last.map(|_| run.clone())
    }

    pub fn iter(&self) -> impl Iterator<Item = Dentry<'_>> {
        self.iter_from(0)
    }

    fn iter_from(&self, first: usize) -> impl Iterator<Item = Dentry<'_>> {
        (first..self.starts.len()).map(|index| self.get(index))
    }

    /// The offset of a record, or of the end behind the last one.
    fn start(&self, index: usize) -> usize {
        self.starts.get(index).map_or(self.records.len(), |start| *start as usize)
    }

    fn get(&self, index: usize) -> Dentry<'_> {
        let mut rest = &self.records[self.start(index)..self.start(index + 1)];
        let directory = FileId(take_number(&mut rest));
        let child = FileId(take_number(&mut rest));
        Dentry { directory, name: rest, child }
    }

    /// The index of a name, or else the index at which it belongs.
    fn search(&self, directory: FileId, name: &[u8]) -> Result<usize, usize> {
        let mut range = 0..self.starts.len();
        while !range.is_empty() {
            let middle = range.start.midpoint(range.end);
            match self.get(middle).sort_key().cmp(&(directory, name)) {
                Ordering::Less => range.start = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => range.end = middle,
            }
        }
        Err(range.start)
    }

    fn push(&mut self, dentry: Dentry) {
        self.starts.push(self.records.len() as u32);
        push_number(&mut self.records, dentry.directory.0);
        push_number(&mut self.records, dentry.child.0);
        self.records.extend_from_slice(dentry.name);
    }

    fn insert(&mut self, index: usize, dentry: Dentry) {
        /// The length of two numbers of 64 bits.
        const NUMBERS_BYTES_MAX: usize = 20;
        grow_slowly(&mut self.records, NUMBERS_BYTES_MAX + dentry.name.len());
        grow_slowly(&mut self.starts, 1);
        let start = self.start(index);
        let end = self.records.len();
        self.push(dentry);
        let len = self.records.len() - end;
        self.records[start..].rotate_right(len);
        self.starts.pop();
        self.starts[index..].iter_mut().for_each(|later| *later += len as u32);
        self.starts.insert(index, start as u32);
    }

    fn remove(&mut self, index: usize) {
        let len = self.records.drain(self.start(index)..self.start(index + 1)).len();
        self.starts.remove(index);
        self.starts[index..].iter_mut().for_each(|later| *later -= len as u32);
        if self.records.capacity() > 2 * self.records.len() {
            *self = self.clone();
        }
    }

    /// Removes and returns the upper half.
    fn split(&mut self) -> NameRun {
        let half = self.starts.len() / 2;
        let upper = NameRun::of(self.iter_from(half)).expect("a run is in order");
        *self = NameRun::of(self.iter().take(half)).expect("a run is in order");
        upper
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    runs: OrdMap<RunKey, Arc<NameRun>>,
}

impl Names {
    pub fn get(&self, directory: FileId, name: &[u8]) -> Option<FileId> {
        let (_, run) = self.runs.get_prev(&(directory, Name::new(name)))?;
        run.search(directory, name).ok().map(|index| run.get(index).child)
    }

    /// Adds a name. Returns the inode that it named before.
    pub fn insert(&mut self, dentry: Dentry) -> Option<FileId> {
        let key = dentry.run_key();
        if self.runs.get_min().is_none_or(|(lowest, _)| key < *lowest) {
            // The name lies below all runs, so the first one begins there from now on.
            let lowest = self.runs.get_min().map(|(lowest, _)| lowest.clone());
            let first = lowest.and_then(|lowest| self.runs.remove(&lowest));
            self.runs.insert(key.clone(), first.unwrap_or_default());
        }

        let (_, run) = self.runs.get_prev_mut(&key).expect("the first run begins at or before the name");
        let run = Arc::make_mut(run);
        let found = run.search(dentry.directory, dentry.name);
        let before = found.ok().map(|index| run.get(index).child);
        if let Ok(index) = found {
            run.remove(index);
        }
        let (Ok(index) | Err(index)) = found;
        run.insert(index, dentry);

        if run.records.len() > RUN_BYTES_MAX && run.starts.len() > 1 {
            let upper = run.split();
            self.runs.insert(upper.get(0).run_key(), Arc::new(upper));
        }
        before
    }

    /// Removes a name, and returns its inode.
    pub fn remove(&mut self, directory: FileId, name: &[u8]) -> Option<FileId> {
        let (key, run) = self.runs.get_prev_mut(&(directory, Name::new(name)))?;
        let index = run.search(directory, name).ok()?;
        let child = run.get(index).child;
        Arc::make_mut(run).remove(index);
        if run.records.len() < RUN_BYTES_MIN {
            let key = key.clone();
            self.merge_short_run(key);
        }
        Some(child)
    }

    /// Deletes a run that is empty, or else merges it with a neighbour if the result is at most half full.
    fn merge_short_run(&mut self, key: RunKey) {
        let len = self.runs[&key].records.len();
        if len == 0 {
            self.runs.remove(&key);
            return;
        }
        let fitting = |(key, run): (&RunKey, &Arc<NameRun>)| {
            (len + run.records.len() <= RUN_BYTES_MAX / 2).then(|| key.clone())
        };
        let before = self.runs.range(..key.clone()).next_back().and_then(fitting);
        let after = || self.runs.range(key.clone()..).nth(1).and_then(fitting);
        let Some(other) = before.or_else(after) else { return };
        let (lower, upper) = if other < key { (other, key) } else { (key, other) };
        let upper = self.runs.remove(&upper).expect("the run was just found");
        let merged = NameRun::of(self.runs[&lower].iter().chain(upper.iter())).expect("runs are in order");
        self.runs.insert(lower, Arc::new(merged));
    }

    pub fn iter(&self) -> impl Iterator<Item = Dentry<'_>> {
        self.runs.values().flat_map(|run| run.iter())
    }

    /// The names of a directory from `first` on, in order.
    pub fn in_directory<'a>(
        &'a self,
        directory: FileId,
        first: &[u8],
    ) -> impl Iterator<Item = Dentry<'a>> + use<'a> {
        let sought = (directory, Name::new(first));
        let (key, mut skipped) = match self.runs.get_prev(&sought) {
            Some((key, run)) => (key.clone(), run.search(directory, first).unwrap_or_else(|index| index)),
            None => (sought, 0),
        };
        let rest =
            self.runs.range(key..).flat_map(move |(_, run)| run.iter_from(std::mem::take(&mut skipped)));
        rest.take_while(move |dentry| dentry.directory == directory)
    }

    /// The changes that turn `other` into `self`, in order: names to insert with their inodes, and names to
    /// remove. Runs that both share are skipped.
    pub fn diff_from<'a>(
        &'a self,
        other: &'a Names,
    ) -> impl Iterator<Item = ((FileId, &'a [u8]), Option<FileId>)> {
        let mut old = other.in_runs_unlike(self).peekable();
        let mut new = self.in_runs_unlike(other).peekable();
        std::iter::from_fn(move || {
            while old.peek().is_some() && old.peek() == new.peek() {
                old.next();
                new.next();
            }
            let is_removed = |old: &Dentry| new.peek().is_none_or(|new| old.sort_key() < new.sort_key());
            if let Some(removed) = old.next_if(is_removed) {
                return Some((removed.sort_key(), None));
            }
            let inserted = new.next()?;
            old.next_if(|replaced| replaced.sort_key() == inserted.sort_key());
            Some((inserted.sort_key(), Some(inserted.child)))
        })
    }

    /// The names in the runs that `other` does not have.
    fn in_runs_unlike<'a>(&'a self, other: &'a Names) -> impl Iterator<Item = Dentry<'a>> {
        let runs = other.runs.diff(&self.runs).filter_map(|item| match item {
            DiffItem::Add(_, run) | DiffItem::Update { new: (_, run), .. } => Some(run),
            DiffItem::Remove(..) => None,
        });
        runs.flat_map(|run| run.iter())
    }

    pub fn runs(&self) -> impl Iterator<Item = &Arc<NameRun>> {
        self.runs.values()
    }

    /// Adds a run at the end. Returns `false` if its names do not lie above all others.
    pub fn push_run(&mut self, run: Arc<NameRun>) -> bool {
        let last = self.runs.get_max().map(|(_, last)| last.get(last.starts.len() - 1).sort_key());
        let is_above = last < Some(run.get(0).sort_key());
        is_above && self.runs.insert(run.get(0).run_key(), run).is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    type Model = BTreeMap<(FileId, Vec<u8>), FileId>;

    fn model_of<'a>(dentries: impl Iterator<Item = Dentry<'a>>) -> Vec<((FileId, Vec<u8>), FileId)> {
        dentries.map(|dentry| ((dentry.directory, dentry.name.to_vec()), dentry.child)).collect()
    }

    /// Compares random changes against a `BTreeMap`, while the map grows and shrinks. Clones must not change.
    #[test]
    fn names_behave_like_a_standard_map() {
        for seed in 0..12u64 {
            let mut x = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
            let mut random = |below: u64| {
                x ^= x << 13;
                x ^= x >> 7;
                x ^= x << 17;
                x % below
            };
            let mut names = Names::default();
            let mut model = Model::new();
            let mut clones = vec![];
            for step in 0..4000 {
                let directory = FileId([1, 127, 128, 1 << 40, u64::MAX][random(5) as usize]);
                let number = random(80);
                let name = number.to_string().repeat(1 + number.pow(2) as usize % 100).into_bytes();
                let key = (directory, name.clone());
                if random(20) < [2, 19][step / 1000 % 2] {
                    assert_eq!(names.remove(directory, &name), model.remove(&key), "seed {seed}");
                } else {
                    let child = FileId(1 << random(64));
                    let before = names.insert(Dentry { directory, name: &name, child });
                    assert_eq!(before, model.insert(key.clone(), child), "seed {seed}");
                }
                assert_eq!(names.get(directory, &name), model.get(&key).copied(), "seed {seed}");
                if step % 50 == 0 {
                    let rest = model.range(key..).take_while(|((at, _), _)| *at == directory);
                    let rest: Vec<_> = rest.map(|(key, child)| (key.clone(), *child)).collect();
                    assert_eq!(model_of(names.in_directory(directory, &name)), rest, "seed {seed}");
                }
                if step % 400 < 2 {
                    clones.push((names.clone(), model.clone()));
                }
            }
            for pair in clones.windows(2) {
                let [(old, old_model), (new, new_model)] = pair else { unreachable!() };
                assert_eq!(model_of(old.iter()), Vec::from_iter(old_model.clone()), "seed {seed}");
                let keys = old_model.keys().chain(new_model.keys());
                let changed = keys.filter(|key| old_model.get(key) != new_model.get(key));
                let expected: BTreeMap<_, _> =
                    changed.map(|key| ((key.0, &key.1[..]), new_model.get(key).copied())).collect();
                assert!(new.diff_from(old).eq(expected), "seed {seed}");
            }
        }
    }

    #[test]
    fn a_name_takes_little_more_than_its_bytes_also_when_most_are_gone() {
        const COUNT: u64 = 20_000;
        let bytes_per_name = |names: &Names| {
            /// An estimate for the run's row in the map, and for the headers of its three allocations.
            const RUN_OVERHEAD_BYTES: usize = 200;
            let bytes = |run: &Arc<NameRun>| run.records.capacity() + 4 * run.starts.capacity();
            names.runs().map(|run| bytes(run) + RUN_OVERHEAD_BYTES).sum::<usize>() / names.iter().count()
        };
        for step in [1, COUNT - 1, 7919] {
            let name = |n: u64| format!("file-{:09}", n * step % COUNT).into_bytes();
            let mut names = Names::default();
            let directory = FileId(5_000_000);
            for n in 0..COUNT {
                names.insert(Dentry { directory, name: &name(n), child: FileId(10_000_000 + n) });
            }
            assert!(bytes_per_name(&names) <= 32, "step {step}: {}", bytes_per_name(&names));
            for n in (0..COUNT).filter(|n| n % 100 != 0) {
                names.remove(directory, &name(n));
            }
            assert!(bytes_per_name(&names) <= 56, "step {step}: {}", bytes_per_name(&names));
        }
    }
}
