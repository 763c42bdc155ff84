//! Turns for work whose cost is known only afterwards, among parties that consist of smaller ones.

use super::fair::FairQueue;
use std::collections::{BTreeMap, VecDeque};

/// A tree of fair queues. A path names a party, such as a certificate, a host and a connection. At each level,
/// those with the same parent get equal shares, so a party gains nothing by having more parts.
///
/// A party pays afterwards: what it has been charged is the cost of its next turn.
#[derive(Debug)]
pub struct Shares<K, T> {
    prices: Prices,
    root: Party<K, T>,
}

/// The bounds of what a party pays.
#[derive(Clone, Copy, Debug)]
pub struct Prices {
    /// The cost of a turn if less has been charged.
    pub turn_min: u64,
    /// A larger debt is paid with several turns, so that none of them waits long.
    pub turn_max: u64,
    pub debt_max: u64,
}

#[derive(Debug)]
struct Party<K, T> {
    /// A party is remembered while it has members or items.
    members: usize,
    unpaid: u64,
    items: VecDeque<T>,
    parts: BTreeMap<K, Party<K, T>>,
    /// Each part with items is here once.
    turns: FairQueue<K, ()>,
}

impl<K, T> Default for Party<K, T> {
    fn default() -> Party<K, T> {
        let turns = FairQueue::default();
        Party { members: 0, unpaid: 0, items: VecDeque::new(), parts: BTreeMap::new(), turns }
    }
}

impl<K: Copy + Ord, T> Shares<K, T> {
    pub fn new(prices: Prices) -> Shares<K, T> {
        Shares { prices, root: Party::default() }
    }

    pub fn is_empty(&self) -> bool {
        !self.root.has_items()
    }

    /// Makes the parties of a path keep their charges, until `leave` is called with it.
    pub fn join(&mut self, path: &[K]) {
        let mut party = &mut self.root;
        for key in path {
            party = party.parts.entry(*key).or_default();
            party.members += 1;
        }
    }

    pub fn leave(&mut self, path: &[K]) {
        self.root.leave(path);
    }

    /// No path may be the beginning of another. The items of one path keep their order.
    pub fn push(&mut self, path: &[K], item: T) {
        let mut party = &mut self.root;
        for key in path {
            let part = party.parts.entry(*key).or_default();
            if !part.has_items() {
                party.turns.push(*key, part.pay(self.prices), ());
            }
            party = part;
        }
        party.items.push_back(item);
    }

    pub fn pop(&mut self) -> Option<T> {
        self.root.pop(self.prices)
    }

    /// Charges all parties of a path.
    pub fn charge(&mut self, path: &[K], cost: u64) {
        let mut party = &mut self.root;
        for key in path {
            let Some(part) = party.parts.get_mut(key) else { return };
            part.unpaid = part.unpaid.saturating_add(cost).min(self.prices.debt_max);
            party = part;
        }
    }

    /// The next item of each path that begins with this key.
    pub fn next_items(&self, first: K) -> Vec<&T> {
        let mut items = vec![];
        let mut parties = Vec::from_iter(self.root.parts.get(&first));
        while let Some(party) = parties.pop() {
            items.extend(party.items.front());
            parties.extend(party.parts.values().filter(|part| part.has_items()));
        }
        items
    }
}

impl<K: Copy + Ord, T> Party<K, T> {
    fn has_items(&self) -> bool {
        !self.items.is_empty() || !self.turns.is_empty()
    }

    fn is_unused(&self) -> bool {
        self.members == 0 && !self.has_items()
    }

    fn pay(&mut self, prices: Prices) -> u64 {
        let paid = self.unpaid.min(prices.turn_max);
        self.unpaid -= paid;
        paid.max(prices.turn_min)
    }

    fn leave(&mut self, path: &[K]) {
        let Some((key, rest)) = path.split_first() else { return };
        let part = self.parts.get_mut(key).expect("the path has joined");
        part.members -= 1;
        part.leave(rest);
        if part.is_unused() {
            self.parts.remove(key);
        }
    }

    fn pop(&mut self, prices: Prices) -> Option<T> {
        let Some((key, ())) = self.turns.pop() else { return self.items.pop_front() };
        let part = self.parts.get_mut(&key).expect("a part with a turn has items");
        let item = part.pop(prices);
        if part.has_items() {
            self.turns.push(key, part.pay(prices), ());
        } else if part.is_unused() {
            self.parts.remove(&key);
        }
        item
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRICES: Prices = Prices { turn_min: 10, turn_max: 5000, debt_max: 100_000 };

    /// Serves connections that always have a next request of their cost. Returns what each host has used.
    fn used_by_hosts(connections: &[([u32; 2], u64)]) -> BTreeMap<u32, u64> {
        let mut shares = Shares::new(PRICES);
        for connection in connections {
            shares.join(&connection.0);
            shares.push(&connection.0, *connection);
        }
        let mut used = BTreeMap::new();
        for _ in 0..100_000 {
            let (path, cost) = shares.pop().unwrap();
            *used.entry(path[0]).or_default() += cost;
            shares.charge(&path, cost);
            shares.push(&path, (path, cost));
        }
        used
    }

    #[test]
    fn neither_more_connections_nor_dearer_requests_gain_time() {
        let mut connections = vec![([1, 0], 10), ([2, 0], 2000)];
        connections.extend((0..64).map(|number| ([3, number], 300)));
        let used = used_by_hosts(&connections);
        assert!(used.values().all(|time| time.abs_diff(used[&1]) < used[&1] / 50), "{used:?}");
    }

    #[test]
    fn a_modest_party_passes_those_that_owe_much_but_new_ones_starve_nobody() {
        let mut shares = Shares::new(PRICES);
        for greedy in 0..100 {
            shares.join(&[greedy]);
            shares.charge(&[greedy], 1_000_000);
            shares.push(&[greedy], greedy);
        }
        let passing = (100..10_000).take_while(|newcomer| {
            shares.push(&[*newcomer], *newcomer);
            shares.pop() == Some(*newcomer)
        });
        assert_eq!(passing.count(), 499);
    }

    #[test]
    fn a_party_is_forgotten_with_its_last_member_and_item() {
        let mut shares = Shares::new(PRICES);
        for path in [[1, 1], [1, 2]] {
            shares.join(&path);
        }
        shares.push(&[1, 2], 'a');
        shares.push(&[1, 2], 'b');
        for path in [[1, 1], [1, 2]] {
            shares.leave(&path);
        }
        assert_eq!(shares.next_items(1), [&'a']);
        assert_eq!([shares.pop(), shares.pop(), shares.pop()], [Some('a'), Some('b'), None]);
        assert!(shares.is_empty() && shares.root.parts.is_empty());
    }
}
