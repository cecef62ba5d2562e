//! The reflector, which fills a cache from the store and keeps it up to date.
//!
//! It lists all keys page by page at one revision, and then watches from the next revision on. It does no I/O: the
//! caller asks for the next request, sends it, and passes the response back.
//!
//! ```text
//!   List ──page──▶ List ──last page──▶ Watch ──events──▶ Watch
//!    ▲  compacted: twice the page size   │ broken stream: Watch from the next revision
//!    └──────────── compacted ────────────┘
//! ```
//!
//! # Invariants
//!
//! - The pages of a list reach the cache together, so the cache always shows the store at one revision.
//! - Within one cluster the cache never goes back in time. A list that is older than the cache is refused.

use crate::keys::{ROOT, prefix_end};
use crate::kv::{Batch, Error, KeyValue, Page, Range, Revision, key_after};
use crate::limits::{LIST_PAGE, LIST_PAGE_MAX};
use bytes::Bytes;

/// A cache that a [`Reflector`] can fill: a copy of the store at one revision, or of a part of it.
pub trait ReflectorCache {
    /// The pages of an unfinished list; the cache stays usable meanwhile.
    type Staged: Default;

    /// What an update changed.
    type Changes;

    /// The prefix of the keys that the cache holds.
    fn prefix(&self) -> &str {
        ROOT
    }

    /// The revision of the cache.
    fn at(&self) -> Revision;

    /// The id of the cluster; 0 before the first list.
    fn cluster_id(&self) -> u64;

    /// Adds a page to an unfinished list.
    fn stage(&self, staged: &mut Self::Staged, cluster_id: u64, page: Vec<KeyValue>);

    /// Replaces the contents by a finished list of this revision.
    fn replace(&mut self, staged: Self::Staged, cluster_id: u64, at: Revision) -> Self::Changes;

    /// Applies the events of a watch, ignoring any that were already applied.
    fn apply(&mut self, batch: Batch) -> Self::Changes;
}

/// The next request to the store.
#[derive(Clone, Debug)]
pub enum Request {
    /// Read a page.
    List(Range),
    /// Watch from this revision on.
    Watch(Revision),
}

/// Lists and watches the store for a cache.
pub struct Reflector<M: ReflectorCache> {
    state: State<M::Staged>,
    /// The number of keys in a page.
    page_size: usize,
    /// The highest revision that the cache has reached. A list at an older revision is rejected.
    newest_revision: Revision,
    relists: u64,
}

enum State<S> {
    Listing(List<S>),
    Watching,
}

/// An unfinished list.
#[derive(Default)]
struct List<S> {
    staged: S,
    /// The next page begins after this key.
    last_key: Option<Bytes>,
    /// The revision of all pages; 0 before the first page.
    revision: Revision,
    cluster_id: u64,
}

impl<M: ReflectorCache> Default for Reflector<M> {
    fn default() -> Self {
        Self { state: State::Listing(List::default()), page_size: LIST_PAGE, newest_revision: 0, relists: 0 }
    }
}

impl<M: ReflectorCache> Reflector<M> {
    /// Whether the cache is complete.
    pub fn is_watching(&self) -> bool {
        matches!(self.state, State::Watching)
    }

    /// How many times everything had to be listed again.
    pub fn relists(&self) -> u64 {
        self.relists
    }

    /// Starts a new list.
    pub fn relist(&mut self) {
        self.relists += 1;
        self.state = State::Listing(List::default());
    }

    /// The next request to the store.
    pub fn next_request(&self, cache: &M) -> Request {
        let State::Listing(list) = &self.state else {
            return Request::Watch(cache.at() + 1);
        };
        let key = match &list.last_key {
            Some(last_key) => key_after(last_key),
            None => Bytes::copy_from_slice(cache.prefix().as_bytes()),
        };
        Request::List(Range {
            key,
            end: prefix_end(cache.prefix()).into(),
            limit: self.page_size,
            revision: list.revision,
        })
    }

    /// Takes the response to [`Request::List`]. After the last page it updates the cache, and returns the changes.
    ///
    /// # Errors
    ///
    /// After an error the caller should wait, and then send the next request. The earlier pages are kept if their
    /// revision can still be read.
    pub fn listed(&mut self, cache: &mut M, page: Result<Page, Error>) -> Result<Option<M::Changes>, Error> {
        if let Err(Error::Compacted(_)) = page {
            // Larger pages give the next list a chance to end before the next compaction.
            self.page_size = (self.page_size * 2).min(LIST_PAGE_MAX);
            self.relist();
        }
        let page = page?;
        let State::Listing(list) = &mut self.state else {
            return Ok(None);
        };

        // The first page fixes the revision and the cluster of the list.
        if list.revision == 0 {
            let is_lagging = page.cluster_id == cache.cluster_id() && page.revision < self.newest_revision;
            if is_lagging {
                let why = format!("the member is at {}, and {} was seen", page.revision, self.newest_revision);
                return Err(Error::Unavailable(why));
            }
            list.revision = page.revision;
            list.cluster_id = page.cluster_id;
        } else if page.cluster_id != list.cluster_id {
            self.relist();
            return Err(Error::Unavailable("another cluster responds".to_owned()));
        }

        list.last_key = page.items.last().map(|item| item.key.clone());
        cache.stage(&mut list.staged, list.cluster_id, page.items);
        if page.more {
            return Ok(None);
        }

        let list = std::mem::take(list);
        self.state = State::Watching;
        self.page_size = LIST_PAGE;
        self.newest_revision = list.revision;
        Ok(Some(cache.replace(list.staged, list.cluster_id, list.revision)))
    }

    /// Takes a batch of the watch, or the error that ended the watch. Returns the changes.
    ///
    /// # Errors
    ///
    /// After an error the caller should wait, and then send the next request. After [`Error::Compacted`] that request
    /// begins a new list.
    pub fn watched(&mut self, cache: &mut M, batch: Result<Batch, Error>) -> Result<M::Changes, Error> {
        if let Err(Error::Compacted(_)) = batch {
            self.relist();
        }

        let changes = cache.apply(batch?);
        self.newest_revision = self.newest_revision.max(cache.at());
        Ok(changes)
    }
}
