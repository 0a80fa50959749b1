//! Stable sorting that keeps the binary small, for code outside the hot path of requests.
//!
//! `slice::sort_by` instantiates the whole algorithm for each closure. These functions sort indexes
//! through a trait object, so all callers share one instance. That costs an allocation, and an
//! indirect call for each comparison.

use std::cmp::Ordering;
use std::mem;

/// Like `slice::sort_by`.
pub fn by<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    #[expect(clippy::indexing_slicing, reason = "the indexes are below the length")]
    let order = sorted_indexes(items.len(), &|a, b| compare(&items[a], &items[b]));
    permute(order, &mut |a, b| items.swap(a, b));
}

/// Like `slice::sort_by_key`.
pub fn by_key<T, K: Ord>(items: &mut [T], key: impl Fn(&T) -> K) {
    by(items, |a, b| key(a).cmp(&key(b)));
}

fn sorted_indexes(len: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<usize> {
    let mut order: Vec<usize> = (0..len).collect();
    order.sort_by(|a, b| compare(*a, *b));
    order
}

/// Moves the item at `order[index]` to `index`, one cycle of the permutation at a time.
fn permute(mut order: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..order.len() {
        let mut index = start;
        while let Some(entry) = order.get_mut(index) {
            // Mark the entry as done by pointing it at itself, so that no cycle is walked twice.
            let source = mem::replace(entry, index);
            if source == start {
                break;
            }

            swap(index, source);
            index = source;
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_short_list_sorts_as_in_std_and_ties_keep_their_order() {
        for len in 0..=6 {
            for base4_keys in 0..4_u32.pow(len) {
                let mut items: Vec<_> = (0..len)
                    .map(|index| (base4_keys / 4_u32.pow(index) % 4, index))
                    .collect();
                let mut expected = items.clone();

                expected.sort_by_key(|(key, _)| *key);
                super::by_key(&mut items, |(key, _)| *key);

                assert_eq!(items, expected);
            }
        }
    }
}
