//! The reflector: fills a cache from the store and keeps it up to date. It returns the next request, and takes the
//! answer.
//!
//! ```text
//!   List ──page──▶ List ──last page──▶ Watch ──events──▶ Watch
//!    ▲  compacted: twice the page size   │ broken stream: Watch from the next revision
//!    └──────────── compacted, or another cluster ────────┘
//! ```

use crate::keys::{ROOT, prefix_end};
use crate::kv::{Batch, Error, KeyValue, Page, Range, Revision};
use crate::limits::{LIST_PAGE, LIST_PAGE_MAX};
use bytes::Bytes;

/// A cache that a [`Reflector`] can fill: a copy of the store at one revision, or of a part of it.
pub trait ReflectorCache {
    /// The pages of an unfinished list; the cache stays usable meanwhile.
    type Staged: Default;

    /// What an update changed.
    type Changes;

    /// The revision of the cache.
    fn at(&self) -> Revision;

    /// The id of the cluster; 0 before the first list.
    fn cluster_id(&self) -> u64;

    /// Adds a page to an unfinished list.
    fn stage(&self, staged: &mut Self::Staged, cluster_id: u64, page: Vec<KeyValue>);

    /// Replaces the contents by a finished list of this revision.
    fn replace(&mut self, staged: Self::Staged, cluster_id: u64, at: Revision) -> Self::Changes;

    /// Applies events of a watch. Events that the cache has already are ignored.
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

/// The name of [`Request`] in version 0.1.0.
#[deprecated(note = "renamed to `Request`")]
pub type Ask = Request;

/// The name of [`Reflector`] in version 0.1.0.
#[deprecated(note = "renamed to `Reflector`")]
pub type Feed<M> = Reflector<M>;

/// Lists and watches the store for a cache.
pub struct Reflector<M: ReflectorCache> {
    state: State<M::Staged>,
    page: usize,
    /// The newest revision that was seen. No list may be older.
    seen: Revision,
    relists: u64,
}

enum State<S> {
    /// All pages are of one revision; the next one begins after the key `last`.
    Listing {
        staged: S,
        last: Option<Bytes>,
        revision: Revision,
        cluster_id: u64,
    },
    Watching,
}

impl<M: ReflectorCache> Default for Reflector<M> {
    fn default() -> Self {
        Self { state: Self::nothing_listed(), page: LIST_PAGE, seen: 0, relists: 0 }
    }
}

impl<M: ReflectorCache> Reflector<M> {
    fn nothing_listed() -> State<M::Staged> {
        State::Listing { staged: M::Staged::default(), last: None, revision: 0, cluster_id: 0 }
    }

    /// Whether the cache is complete.
    pub fn is_watching(&self) -> bool {
        matches!(self.state, State::Watching)
    }

    /// How often everything had to be listed again.
    pub fn relists(&self) -> u64 {
        self.relists
    }

    /// Starts a new list. Necessary after an election was won, so that the leader does not act on older data.
    pub fn relist(&mut self) {
        self.relists += 1;
        self.state = Self::nothing_listed();
    }

    /// The next request to the store.
    pub fn next_request(&self, cache: &M) -> Request {
        match &self.state {
            State::Watching => Request::Watch(cache.at() + 1),
            State::Listing { last, revision, .. } => {
                let key = match last {
                    Some(last) => [&last[..], &[0]].concat().into(),
                    None => Bytes::from_static(ROOT.as_bytes()),
                };
                Request::List(Range { key, end: prefix_end(ROOT).into(), limit: self.page, revision: *revision })
            }
        }
    }

    /// Takes the response to [`Request::List`]. Returns the changes after the last page.
    ///
    /// - Errors: the caller waits and sends the next request. The earlier pages are kept if their revision can still be
    ///   read.
    pub fn listed(&mut self, cache: &mut M, page: Result<Page, Error>) -> Result<Option<M::Changes>, Error> {
        let page = match page {
            Ok(page) => page,
            Err(error @ Error::Compacted(_)) => {
                // With larger pages the list is finished sooner.
                self.page = (self.page * 2).min(LIST_PAGE_MAX);
                self.relist();
                return Err(error);
            }
            Err(error) => return Err(error),
        };
        let State::Listing { staged, last, revision, cluster_id } = &mut self.state else {
            return Ok(None);
        };
        if *revision == 0 {
            if page.cluster_id == cache.cluster_id() && page.revision < self.seen {
                return Err(Error::Unavailable(format!(
                    "the member is at {}, and {} was seen",
                    page.revision, self.seen
                )));
            }
            (*revision, *cluster_id) = (page.revision, page.cluster_id);
        } else if page.cluster_id != *cluster_id {
            self.relist();
            return Err(Error::Unavailable("another cluster responds".to_owned()));
        }
        *last = page.items.last().map(|item| item.key.clone());
        cache.stage(staged, *cluster_id, page.items);
        if page.more {
            return Ok(None);
        }
        let (staged, revision, cluster_id) = (std::mem::take(staged), *revision, *cluster_id);
        self.state = State::Watching;
        self.page = LIST_PAGE;
        self.seen = revision;
        Ok(Some(cache.replace(staged, cluster_id, revision)))
    }

    /// Takes a batch of the watch, or the error that ended it. Returns the changes.
    ///
    /// - Errors: the caller waits and sends the next request. After [`Error::Compacted`] that is a new list.
    pub fn watched(&mut self, cache: &mut M, batch: Result<Batch, Error>) -> Result<M::Changes, Error> {
        match batch {
            Ok(batch) => {
                let changes = cache.apply(batch);
                self.seen = self.seen.max(cache.at());
                Ok(changes)
            }
            Err(error) => {
                if matches!(error, Error::Compacted(_)) {
                    self.relist();
                }
                Err(error)
            }
        }
    }
}
