//! A search in an ascending list that favours its newest elements.
//!
//! Eviction and watchers mostly look for recent versions. In a long history, nearly every step of a binary search would
//! miss the CPU's cache. A *galloping* search steps back from the end by doubling distances, and then bisects only its
//! last step. For the oldest element it takes twice as many steps as a binary search.

use std::collections::VecDeque;

/// Like [`VecDeque::partition_point`]: the number of leading elements for which `is_before` is true.
pub(super) fn partition_point<T>(list: &VecDeque<T>, is_before: impl Fn(&T) -> bool) -> usize {
    // The result is always in `low..=high`.
    let mut low = 0;
    let mut high = list.len();

    let mut distance = 1;
    while let Some(position) = high.checked_sub(distance) {
        if is_before(&list[position]) {
            low = position + 1;
            break;
        }
        high = position;
        distance *= 2;
    }

    while low < high {
        let middle = low.midpoint(high);
        if is_before(&list[middle]) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    low
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn it_finds_each_point_of_each_short_list() {
        for len in 0..70 {
            let list: VecDeque<usize> = (0..len).collect();
            for point in 0..=len {
                assert_eq!(partition_point(&list, |number| *number < point), point, "of {len}");
            }
        }
    }

    #[test]
    fn a_search_for_a_recent_element_reads_no_old_one() {
        let list: VecDeque<usize> = (0..100_000).collect();
        let oldest_read = Cell::new(usize::MAX);

        partition_point(&list, |number| {
            oldest_read.set(oldest_read.get().min(*number));
            *number < 99_900
        });
        assert!(oldest_read.get() >= 99_800);
    }
}
