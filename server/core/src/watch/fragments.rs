//! Sends a huge revision to a watcher that accepts fragments, without ever holding all of its events.
//!
//! One delete of a prefix can have more previous values than the member has memory. The hub then encodes none of them.
//! It puts [`Fragments`] into the stream in their place, and the server expands these as the client reads. No other
//! response of the stream can come in between, which clients rely on when they join fragments.

use super::encode;
use super::filter::Filter;
use crate::limits::SLICE_KEYS_MAX;
use crate::mvcc::{Change, Item, Mvcc};
use crate::outcome::Fatal;
use crate::store::{self, Values};
use crate::types::Revision;
use crate::types::record::Record;
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use prost::Message as _;

/// The most bytes that an event takes beside its records.
const EVENT_OVERHEAD_BYTES: usize = 40;

/// The fragments of one revision that a watcher has not got yet.
///
/// The server must keep [`Fragments::oldest_revision`] from being swept. It calls [`Fragments::gather`] until that
/// returns true, then [`Fragments::take`], and repeats both until [`Fragments::is_done`].
#[derive(Clone, Debug)]
pub struct Fragments {
    /// The response without events.
    response: pb::WatchResponse,
    filter: Filter,
    /// The next change; `None` after the last one.
    next: Option<Revision>,
    bytes_max: usize,
    /// The events of the next fragment.
    gathered: Vec<Gathered>,
    gathered_bytes: usize,
}

#[derive(Clone, Debug)]
struct Gathered {
    change: Change,
    previous: Option<Item>,
}

impl Fragments {
    pub(super) fn new(response: pb::WatchResponse, filter: Filter, revision: i64, bytes_max: usize) -> Self {
        let bytes_max = bytes_max.saturating_sub(response.encoded_len() + EVENT_OVERHEAD_BYTES);
        let next = Some(Revision::new(revision, 0));
        Self { response, filter, next, bytes_max, gathered: Vec::new(), gathered_bytes: 0 }
    }

    /// The oldest revision that the remaining fragments read.
    pub fn oldest_revision(&self) -> i64 {
        self.next.map_or(i64::MAX, |next| next.main - i64::from(self.filter.prev_kv))
    }

    /// Whether the last fragment was taken.
    pub fn is_done(&self) -> bool {
        self.next.is_none() && self.gathered.is_empty()
    }

    /// Reads one slice of the revision's changes. Returns whether the next fragment has all its events.
    pub fn gather(&mut self, mvcc: &Mvcc) -> bool {
        let Some(from) = self.next else { return true };
        let changes = mvcc.changes_from(from).take_while(|change| change.revision.main == from.main);
        for (count, change) in changes.enumerate() {
            self.next = Some(change.revision);
            if count == SLICE_KEYS_MAX {
                return false;
            }
            if !self.filter.range.contains(change.key()) || !self.filter.wants(&change) {
                continue;
            }

            let previous = if self.filter.prev_kv { encode::previous(&change, mvcc) } else { None };
            let own_bytes = mvcc.get(change.key(), from.main).map_or(change.key().len(), |item| item.wire_len as usize);
            let bytes = EVENT_OVERHEAD_BYTES + own_bytes + previous.as_ref().map_or(0, |item| item.wire_len as usize);
            if !self.gathered.is_empty() && self.gathered_bytes + bytes > self.bytes_max {
                return true;
            }
            self.gathered_bytes += bytes;
            self.gathered.push(Gathered { change, previous });
        }
        self.next = None;
        true
    }

    /// Loads the values of the gathered events, and returns their response in pieces. Call it without the state's lock.
    ///
    /// # Errors
    ///
    /// The database cannot be read, or lacks a record.
    pub fn take(&mut self, values: &dyn Values) -> Result<Vec<Bytes>, Fatal> {
        let gathered = std::mem::take(&mut self.gathered);
        self.gathered_bytes = 0;

        let mut evicted = Vec::new();
        for Gathered { change, previous } in &gathered {
            evicted.extend((!change.resident && !change.tombstone).then_some(change.revision));
            evicted.extend(previous.iter().filter(|item| !item.resident).map(|item| item.mod_revision));
        }
        let mut loaded = values.find_all(&evicted)?.into_iter();
        let mut whole = |head: &Record, is_whole: bool, revision| {
            if is_whole { Ok(head.clone()) } else { loaded.next().flatten().ok_or_else(|| store::missing(revision)) }
        };

        self.response.fragment = self.next.is_some();
        let mut pieces = vec![Bytes::from(self.response.encode_to_vec())];
        for Gathered { change, previous } in &gathered {
            let record = whole(&change.head, change.resident || change.tombstone, change.revision)?;
            let previous = previous.as_ref().map(|item| whole(&item.head, item.resident, item.mod_revision));
            pieces.push(encode::event(change, &record, previous.transpose()?.as_ref()));
        }
        Ok(pieces)
    }
}
