//! Caches how many keys and bytes of a paged list remain after each page, so that the request for the next page does
//! not have to count them again.

use crate::limits::CACHED_PAGE_COUNTS_MAX;
use bytes::Bytes;
use mechi_core::mvcc::Totals;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};

/// The remaining keys and bytes after each recently served page. An entry never becomes stale, because the keys at a
/// revision never change.
#[derive(Default)]
pub(super) struct PageCounts {
    inner: Mutex<Inner>,
}

/// The request for the next page of a list.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Page {
    revision: i64,
    key: Bytes,
    range_end: Bytes,
}

#[derive(Default)]
struct Inner {
    remaining: BTreeMap<Page, Totals>,
    /// The keys of `remaining`, oldest first.
    order: VecDeque<Page>,
}

impl PageCounts {
    /// Returns the totals of the range that starts at `key`, if this member has recently served the previous page.
    pub(super) fn get(&self, revision: i64, key: &Bytes, range_end: &Bytes) -> Option<Totals> {
        let inner = self.inner.lock();
        if inner.remaining.is_empty() {
            return None;
        }

        inner.remaining.get(&Page { revision, key: key.clone(), range_end: range_end.clone() }).copied()
    }

    /// Caches the totals of the range that starts at `key`. If the cache is full, its oldest entry is dropped.
    pub(super) fn put(&self, revision: i64, key: Bytes, range_end: Bytes, remaining: Totals) {
        // The copy keeps the cache from holding on to the request's buffer.
        let page = Page { revision, key, range_end: Bytes::copy_from_slice(&range_end) };

        let mut inner = self.inner.lock();
        if inner.remaining.insert(page.clone(), remaining).is_none() {
            inner.order.push_back(page);
        }

        if inner.order.len() > CACHED_PAGE_COUNTS_MAX
            && let Some(oldest) = inner.order.pop_front()
        {
            inner.remaining.remove(&oldest);
        }
        debug_assert_eq!(inner.order.len(), inner.remaining.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgets_the_oldest_page_at_its_bound() {
        let pages = PageCounts::default();
        let end = Bytes::from_static(b"z");
        let key = |n: usize| Bytes::from(format!("k{n}"));
        for n in 0..=CACHED_PAGE_COUNTS_MAX {
            pages.put(7, key(n), end.clone(), Totals { keys: n as u64, framed_bytes: 0 });
        }
        assert_eq!(pages.get(7, &key(0), &end), None);
        assert_eq!(pages.get(7, &key(1), &end).map(|totals| totals.keys), Some(1));
        assert_eq!(pages.get(8, &key(1), &end), None, "another revision is another list");
    }
}
