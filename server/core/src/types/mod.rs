//! Types that all modules share: ids, revisions, times and key ranges.

pub(crate) mod shared_bytes;
pub mod key_set;
pub mod record;
pub mod stamp;
pub mod entry;

use bytes::Bytes;
use std::cmp::Ordering;
use std::fmt;

/// A raft log index; 0 is before the first entry.
pub type Index = u64;

/// A raft term; 0 is before the first election.
pub type Term = u64;

/// The id of a member. As in etcd, it is derived from the SHA-1 of its peer URLs and the cluster token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId(pub u64);

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// The id of a lease, which the client or the server chooses; never 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub i64);

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Milliseconds on this boot's monotonic clock: never logged, never compared between members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MonoMillis(pub u64);

/// etcd's revision of one change: the store's revision, and the change's place within its transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
// Packed, so that a revision takes twelve bytes instead of sixteen.
#[repr(C, packed(4))]
pub struct Revision {
    /// The store's revision; one per transaction that changed something. The empty store is at 1.
    pub main: i64,
    /// 0 for the first change of a transaction, then counting up.
    pub sub: u32,
}

impl Revision {
    /// Makes the revision `main.sub`.
    pub const fn new(main: i64, sub: u32) -> Self {
        Self { main, sub }
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { main, sub } = *self;
        write!(f, "{main}.{sub}")
    }
}

/// A range of keys, as etcd reads `key` and `range_end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRange {
    /// The first key.
    pub from: Bytes,
    /// The end of the range.
    pub to: Bound,
}

/// The end of a [`KeyRange`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Bound {
    /// Only the key `from` itself.
    Single,
    /// All keys below this one; a bound at or below `from` makes the range empty.
    Before(Bytes),
    /// All keys from `from` on.
    Open,
}

impl KeyRange {
    /// Interprets etcd's `key` and `range_end`. An empty `range_end` selects one key, `"\0"` selects all keys from
    /// `key` on, and anything else is an exclusive end.
    pub fn new(key: &Bytes, range_end: &Bytes) -> Self {
        let to = match &range_end[..] {
            [] => Bound::Single,
            [0] => Bound::Open,
            _ => Bound::Before(range_end.clone()),
        };
        Self { from: key.clone(), to }
    }

    /// Makes the range of one key.
    pub fn single(key: &Bytes) -> Self {
        Self { from: key.clone(), to: Bound::Single }
    }

    /// Makes the range of all keys that begin with `prefix`.
    pub fn prefix(prefix: Bytes) -> Self {
        // The range ends at the prefix with its last byte incremented. Trailing 0xff bytes cannot be incremented, so
        // they are dropped first.
        let to = match prefix.iter().rposition(|&byte| byte < 0xff) {
            Some(last) => Bound::Before([&prefix[..last], &[prefix[last] + 1]].concat().into()),
            None => Bound::Open,
        };
        Self { from: prefix, to }
    }

    /// Makes the range of every key.
    pub fn all() -> Self {
        Self { from: Bytes::new(), to: Bound::Open }
    }

    /// Whether `key` lies in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.to {
            Bound::Single => self.from == key,
            Bound::Before(to) => self.from <= key && key < &to[..],
            Bound::Open => self.from <= key,
        }
    }

    /// Whether the range is empty.
    pub fn is_empty(&self) -> bool {
        matches!(&self.to, Bound::Before(to) if to <= &self.from)
    }

    /// Whether the range is one key.
    pub fn is_single(&self) -> bool {
        self.to == Bound::Single
    }

    /// Compares `key` with the range's end: `Less` while the key is still before it.
    pub fn cmp_end(&self, key: &[u8]) -> Ordering {
        match &self.to {
            Bound::Single if key <= &self.from[..] => Ordering::Less,
            Bound::Single => Ordering::Greater,
            Bound::Before(to) => key.cmp(&to[..]),
            Bound::Open => Ordering::Less,
        }
    }
}

/// Finds the next *folder* of `key`, a prefix that ends with a slash, after the first `from` bytes. Returns the length
/// of that prefix.
///
/// A folder's own name is never empty, so a slash right at `from` ends no folder. In `/a/b`, the first folder is `/a/`.
#[inline]
pub fn folder_end(key: &[u8], from: usize) -> Option<usize> {
    let search_from = from + 1;
    let slash = search_from + key.get(search_from..)?.iter().position(|&byte| byte == b'/')?;
    Some(slash + 1)
}
