//! Stable sorts for code off the paths of data and metadata, such as reports.
//!
//! The standard library compiles its large sort again for each type and each comparison. These functions give
//! the same order, and share one copy. They pay with two allocations and with indirect calls.

use std::cmp::Ordering;

pub fn sort<T: Ord>(items: &mut [T]) {
    sort_by(items, T::cmp);
}

pub fn sort_by_key<T, K: Ord>(items: &mut [T], key: impl Fn(&T) -> K) {
    sort_by(items, |a, b| key(a).cmp(&key(b)));
}

pub fn sort_by<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    let swaps = sorting_swaps(items.len(), &|a, b| compare(&items[a], &items[b]));
    for (a, b) in swaps {
        items.swap(a, b);
    }
}

/// The pairs of indices whose exchange sorts a slice.
#[inline(never)]
fn sorting_swaps(len: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<(usize, usize)> {
    let mut sources: Vec<usize> = (0..len).collect();
    sources.sort_by(|a, b| compare(*a, *b));

    // Follow each cycle of the permutation. A finished place becomes its own source.
    let mut swaps = Vec::with_capacity(len);
    for start in 0..len {
        let mut place = start;
        loop {
            let source = std::mem::replace(&mut sources[place], place);
            if source == start {
                break;
            }
            swaps.push((place, source));
            place = source;
        }
    }
    swaps
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_short_lists_get_the_order_of_the_standard_stable_sort() {
        for len in 0..=6 {
            for digits in 0..5_u32.pow(len) {
                let mut items: Vec<_> = (0..len).map(|at| (digits / 5_u32.pow(at) % 5, at)).collect();
                let mut expected = items.clone();
                expected.sort_by_key(|item| item.0);
                super::sort_by_key(&mut items, |item| item.0);
                assert_eq!(items, expected);
            }
        }
    }
}
