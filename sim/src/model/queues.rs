//! Messages in flight, which keep their order on each link.

use super::hashed::Hashed;
use std::hash::{Hash, Hasher};

/// One queue for each link. All share a vector that is sorted by link, since each step clones them.
#[derive(Clone)]
pub struct Queues<L, T>(Vec<(L, Hashed<T>)>);

impl<L, T> Default for Queues<L, T> {
    fn default() -> Queues<L, T> {
        Queues(vec![])
    }
}

impl<L: Hash, T> Hash for Queues<L, T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.hash(state);
    }
}

impl<L: Copy + Ord, T> Queues<L, T> {
    pub fn push(&mut self, link: L, message: Hashed<T>) {
        let end = self.0.partition_point(|(other, _)| *other <= link);
        self.0.insert(end, (link, message));
    }

    pub fn pop(&mut self, link: L) -> Hashed<T> {
        let first = self.0.iter().position(|(other, _)| *other == link);
        self.0.remove(first.expect("the link has a message")).1
    }

    pub fn discard(&mut self, is_broken: impl Fn(L) -> bool) {
        self.0.retain(|(link, _)| !is_broken(*link));
    }

    /// The links that have a message.
    pub fn links(&self) -> impl Iterator<Item = L> {
        self.0.chunk_by(|a, b| a.0 == b.0).map(|queue| queue[0].0)
    }
}
