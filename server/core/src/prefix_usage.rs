//! Adds up the space of keys by *folder* (a key prefix that ends with a slash), in one pass over the index and without
//! reading a value. The result has a *row* for each of the largest folders and keys.
//!
//! There may be millions of folders, so the job cannot keep a sum for each. But keys are visited in order, so the keys
//! of a folder are adjacent, and only the folders that contain the current key need a running sum. These are *open*. A
//! folder is complete at the first key outside it, and is then kept only if it is among the largest rows so far.
//!
//! A folder is at least as large as anything in it, and so ranks before its content. If a row is in the result, all its
//! parent folders are therefore in the result too.

use crate::apply::state::State;
use crate::auth::Caller;
use crate::limits::{SPACE_DEPTH_MAX, SPACE_NAME_BYTES_MAX, SPACE_ROWS_MAX};
use crate::outcome::Error;
use crate::types::{Bound, KeyRange, folder_end};
use bytes::Bytes;
use mechi_proto::mechi::v1::{Space, SpaceRequest, SpaceResponse};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Measures the keys that the requesting user may read, as they were when the job began.
///
/// It works in slices, so that the caller holds the lock on the state only briefly.
pub struct SpaceJob {
    caller: Caller,
    /// The keys that are left to measure; `None` at the end.
    rest: Option<KeyRange>,
    revision: i64,
    compact_revision: i64,
    /// Whether the user may read only a part of the requested keys.
    is_partial: bool,
    /// The most levels below the prefix that get rows.
    depth: usize,
    /// The most rows of the result.
    limit: usize,
    /// The row of the whole prefix, followed by the rows of the folders that contain the last key, outermost first.
    open: Vec<Space>,
    largest: BTreeMap<Rank<Bytes>, Space>,
}

/// The order of the rows: the largest first, then by name, and a folder before a key of the same name.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank<Name> {
    bytes: Reverse<u64>,
    name: Name,
    is_key: bool,
}

impl Rank<Bytes> {
    fn as_ref(&self) -> Rank<&[u8]> {
        Rank { bytes: self.bytes, name: &self.name[..], is_key: self.is_key }
    }
}

impl SpaceJob {
    /// Begins the job. Until it ends, the caller must keep the sweep from passing [`SpaceJob::floor`].
    ///
    /// # Errors
    ///
    /// Fails if [`State::permit`] refuses the request.
    pub fn new(state: &State, caller: &Caller, request: &SpaceRequest) -> Result<Self, Error> {
        state.permit(caller, request)?;
        let prefix = &request.prefix;
        let keys = KeyRange::prefix(prefix.clone());

        // No permission includes the empty key, which cannot exist. So the check begins at the first possible key.
        let first_key = prefix.clone().max(Bytes::from_static(b"\0"));
        let is_partial = state.permit(caller, &KeyRange { from: first_key, to: keys.to.clone() }).is_err();

        Ok(Self {
            caller: caller.clone(),
            rest: Some(keys),
            revision: state.mvcc.revision(),
            compact_revision: state.mvcc.compact_revision(),
            is_partial,
            depth: (request.depth as usize).min(SPACE_DEPTH_MAX),
            limit: (request.limit as usize).min(SPACE_ROWS_MAX),
            open: vec![Space { name: prefix.clone(), ..Space::default() }],
            largest: BTreeMap::new(),
        })
    }

    /// The oldest revision that the job reads.
    pub fn floor(&self) -> i64 {
        self.compact_revision
    }

    /// Measures one slice, and returns whether there are more. Keys that the user may not read are not even visited.
    ///
    /// # Errors
    ///
    /// Fails if [`State::permit`] refuses the slice. Permissions can change between two slices.
    pub fn step(&mut self, state: &State) -> Result<bool, Error> {
        let Some(rest) = self.rest.take() else { return Ok(false) };
        let Some(readable) = state.auth.readable_from(self.caller.as_ref(), &rest.from) else { return Ok(false) };
        if !rest.contains(&readable.from) {
            return Ok(false);
        }

        // The slice is the intersection of the readable range and the keys that are left to measure.
        let mut slice = KeyRange { from: readable.from, to: rest.to.clone() };
        let mut after_slice = None;
        if let Bound::Before(end) = readable.to
            && rest.contains(&end)
        {
            slice.to = Bound::Before(end.clone());
            after_slice = Some(end);
        }
        state.permit(&self.caller, &slice)?;

        let stopped_at =
            state.mvcc.measure_slice(&slice, self.revision, self.compact_revision, |key, live, history| {
                self.add_key(key, live, history);
            });
        self.rest = stopped_at.or(after_slice).map(|from| KeyRange { from, to: rest.to });
        Ok(self.rest.is_some())
    }

    /// Returns the revision that was measured, and the result.
    pub fn finish(mut self) -> (i64, SpaceResponse) {
        // No folder contains the empty key, so this closes all of them.
        self.close_folders_without(b"");

        let rows = self.largest.into_values().collect();
        (self.revision, SpaceResponse { total: self.open.pop(), rows, is_partial: self.is_partial })
    }

    /// Counts one key. A deleted key has no live bytes, but may have history.
    fn add_key(&mut self, key: &[u8], live_bytes: u64, history_bytes: u64) {
        let keys = u64::from(live_bytes > 0);
        self.close_folders_without(key);

        let has_own_row = self.open_folders_of(key);
        if has_own_row {
            self.offer_row(key, Space { name: Bytes::new(), is_key: true, keys, live_bytes, history_bytes });
        }

        for folder in &mut self.open {
            folder.keys += keys;
            folder.live_bytes += live_bytes;
            folder.history_bytes += history_bytes;
        }
    }

    /// Opens the folders of `key` that are not open yet, down to the requested depth. Returns whether the key itself
    /// lies within that depth, and so gets a row of its own.
    fn open_folders_of(&mut self, key: &[u8]) -> bool {
        while self.open.len() <= self.depth {
            let parent_len = self.open.last().expect("the prefix stays open").name.len();
            let name_len = match folder_end(key, parent_len) {
                Some(name_len) if name_len <= SPACE_NAME_BYTES_MAX => name_len,
                // A name that is too long is cut, and counts as a folder of all keys that begin with it.
                _ if key.len() > SPACE_NAME_BYTES_MAX => SPACE_NAME_BYTES_MAX,
                _ => return true,
            };

            // Stop if the parent's name already has the maximum length, since no longer name can be listed.
            if name_len <= parent_len {
                return false;
            }
            self.open.push(Space { name: Bytes::copy_from_slice(&key[..name_len]), ..Space::default() });
        }
        false
    }

    /// Closes the open folders that do not contain `key`. Keys ascend, so their sums are complete.
    fn close_folders_without(&mut self, key: &[u8]) {
        while self.open.len() > 1
            && let Some(folder) = self.open.pop_if(|folder| !key.starts_with(&folder.name))
        {
            self.offer_row(&folder.name.clone(), folder);
        }
    }

    /// Keeps a row if it is among the largest. Most rows are not, so `name` is copied only if the row is kept.
    fn offer_row(&mut self, name: &[u8], row: Space) {
        let bytes = Reverse(row.live_bytes + row.history_bytes);
        let is_key = row.is_key;

        if self.largest.len() == self.limit {
            let rank = Rank { bytes, name, is_key };
            let beats_last = self.largest.last_key_value().is_some_and(|(last, _)| rank < last.as_ref());
            if !beats_last {
                return;
            }
            self.largest.pop_last();
        }

        let name = Bytes::copy_from_slice(name);
        self.largest.insert(Rank { bytes, name: name.clone(), is_key }, Space { name, ..row });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn begin(state: &State, prefix: &[u8], depth: u32, limit: u32) -> SpaceJob {
        let request = SpaceRequest { prefix: Bytes::copy_from_slice(prefix), depth, limit };
        SpaceJob::new(state, &Caller::Member, &request).unwrap()
    }

    fn end(mut job: SpaceJob, state: &State) -> SpaceResponse {
        while job.step(state).unwrap() {}
        job.finish().1
    }

    fn bytes(space: &Space) -> u64 {
        space.live_bytes + space.history_bytes
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn rows_add_up_to_the_bytes_that_the_quota_counts_and_a_limit_keeps_the_largest(
            changes in prop::collection::vec(
                (prop::collection::vec(prop::sample::select(&b"a/\xff"[..]), 1..6), 0..5_usize),
                0..60,
            ),
            compact in 0..40_i64,
            limit in 0..9_u32,
        ) {
            let mut state = State::empty();
            for (key, size) in &changes {
                match size {
                    0 => _ = state.mvcc.write().delete(key),
                    _ => state.mvcc.write().put(key, &vec![0; *size], 0),
                }
            }
            let _ = state.mvcc.compact(compact);
            let all = end(begin(&state, b"", 8, 1_000), &state);
            let total = all.total.unwrap();
            prop_assert_eq!((total.keys, bytes(&total)), (state.mvcc.live_keys(), state.mvcc.live_bytes()));
            for folder in all.rows.iter().filter(|row| !row.is_key).chain([&total]) {
                let keys = all.rows.iter().filter(|row| row.is_key && row.name.starts_with(&folder.name));
                prop_assert_eq!(keys.map(bytes).sum::<u64>(), bytes(folder));
                let alone = end(begin(&state, &folder.name, 0, 0), &state).total;
                prop_assert_eq!(alone.as_ref(), Some(folder));
            }
            let largest = end(begin(&state, b"", 8, limit), &state).rows;
            prop_assert_eq!(&largest[..], &all.rows[..all.rows.len().min(limit as usize)]);
        }
    }

    #[test]
    fn writes_and_a_compaction_between_slices_change_no_figure() {
        let mut state = State::empty();
        (0..5_000).for_each(|n| state.mvcc.write().put(format!("k/{}", n % 2_500).as_bytes(), b"v", 0));
        let before = end(begin(&state, b"", 2, 10), &state);
        let mut job = begin(&state, b"", 2, 10);
        assert!(job.step(&state).unwrap());
        state.mvcc.write().put(b"z", b"new", 0);
        state.mvcc.write().delete(b"k/999");
        state.mvcc.compact(state.mvcc.revision()).unwrap();
        state.mvcc.sweep(job.floor(), 100_000);
        assert_eq!(end(job, &state), before);
    }

    #[test]
    fn keys_with_a_long_common_beginning_share_one_row_of_bounded_length() {
        let mut state = State::empty();
        let long = vec![b'x'; 2 * SPACE_NAME_BYTES_MAX];
        for last in ["1", "2/3"] {
            state.mvcc.write().put(&[&long, last.as_bytes()].concat(), b"", 0);
        }
        let rows = end(begin(&state, b"", 8, 10), &state).rows;
        let rows: Vec<_> = rows.iter().map(|row| (row.name.len(), row.is_key, row.keys)).collect();
        assert_eq!(rows, [(SPACE_NAME_BYTES_MAX, false, 2)]);
        assert_eq!(end(begin(&state, &long, 8, 10), &state).total.unwrap().keys, 2);
    }
}
