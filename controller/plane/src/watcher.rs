//! Keeps a cache up to date over lost connections: lists, watches, and lists again when history was compacted.

use crate::limits::{BATCHES_MAX, QUIET_MAX, READ_RETRY};
use crate::metrics::Metrics;
use mechi_model::cache::{Reflector, ReflectorCache, Request};
use mechi_model::keys::{ROOT, prefix_end};
use mechi_model::kv::{Batch, Error, Kv, Page, Range, Watch as _};
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

/// A cache with the tasks that keep it up to date.
pub(crate) struct Watcher<K: Kv, M: ReflectorCache> {
    kv: K,
    reflector: Reflector<M>,
    /// The cache.
    pub(crate) cache: M,
    state: State<K>,
    rest_until: Instant,
    received_at: Instant,
    /// The store does not answer. It is logged once.
    is_lost: bool,
    name: &'static str,
    metrics: Arc<Metrics>,
}

enum State<K: Kv> {
    Idle,
    Requested(JoinHandle<Answer<K>>),
    Watching(K::Watch),
}

enum Answer<K: Kv> {
    Page(Result<Page, Error>),
    Watch(Result<K::Watch, Error>),
}

/// An update of the cache.
pub(crate) struct Update<C> {
    pub(crate) changes: C,
    /// Whether it comes from a list: then unchanged objects may need a review, too.
    pub(crate) is_list: bool,
}

impl<K: Kv, M: ReflectorCache + Default> Watcher<K, M> {
    /// Starts with an empty cache; `name` is for metrics and logs.
    pub(crate) fn new(kv: K, name: &'static str, metrics: Arc<Metrics>) -> Self {
        let now = Instant::now();
        let (reflector, cache) = (Reflector::default(), M::default());
        let state = State::Idle;
        Self { kv, reflector, cache, state, rest_until: now, received_at: now, is_lost: false, name, metrics }
    }

    /// Whether the cache is complete.
    pub(crate) fn is_watching(&self) -> bool {
        self.reflector.is_watching()
    }

    /// Cancels the request in flight and lists everything again.
    pub(crate) fn relist(&mut self, cause: &str) {
        self.metrics.add("mechi_control_relists_total", &[("copy", self.name), ("cause", cause)], 1.0);
        self.cancel_request();
        self.reflector.relist();
    }

    /// Cancels the request in flight: its response would no longer be of use.
    fn cancel_request(&mut self) {
        if let State::Requested(request) = std::mem::replace(&mut self.state, State::Idle) {
            request.abort();
        }
    }

    /// Waits for the next update. Cancellation safe.
    pub(crate) async fn next(&mut self) -> Update<M::Changes> {
        loop {
            match &mut self.state {
                State::Idle => {
                    sleep_until(self.rest_until).await;
                    self.state = State::Requested(self.send_request());
                }
                State::Requested(request) => {
                    let answer = request.await;
                    self.state = State::Idle;
                    match answer {
                        Ok(Answer::Page(page)) => {
                            if let Some(changes) = self.listed(page) {
                                return Update { changes, is_list: true };
                            }
                        }
                        Ok(Answer::Watch(Ok(watch))) => {
                            self.state = State::Watching(watch);
                            self.received_at = Instant::now();
                        }
                        Ok(Answer::Watch(Err(error))) => self.retry_later(error),
                        Err(ended) => self.retry_later(Error::Unavailable(ended.to_string())),
                    }
                }
                State::Watching(watch) => {
                    let batch = tokio::select! {
                        biased;
                        batch = watch.next() => batch,
                        () = sleep_until(self.received_at + QUIET_MAX) => {
                            self.probe().await;
                            continue;
                        }
                    };
                    if let Some(changes) = self.watched(batch) {
                        return Update { changes, is_list: false };
                    }
                }
            }
        }
    }

    /// The next update that has already arrived; `None` also after [`BATCHES_MAX`] in a row.
    pub(crate) fn more(&mut self, taken: usize) -> Option<M::Changes> {
        let State::Watching(watch) = &mut self.state else { return None };
        if taken >= BATCHES_MAX {
            return None;
        }
        let polled = {
            let next = pin!(watch.next());
            next.poll(&mut Context::from_waker(Waker::noop()))
        };
        match polled {
            Poll::Ready(batch) => self.watched(batch),
            Poll::Pending => None,
        }
    }

    fn send_request(&self) -> JoinHandle<Answer<K>> {
        let (kv, request) = (self.kv.clone(), self.reflector.next_request(&self.cache));
        tokio::spawn(async move {
            match request {
                Request::List(range) => Answer::Page(kv.range(range).await),
                Request::Watch(from) => Answer::Watch(kv.watch(ROOT.into(), prefix_end(ROOT).into(), from).await),
            }
        })
    }

    fn listed(&mut self, page: Result<Page, Error>) -> Option<M::Changes> {
        let is_refused = matches!(page, Err(Error::Refused(_)));
        match self.reflector.listed(&mut self.cache, page) {
            Ok(changes) => {
                self.answered();
                changes
            }
            Err(error) => {
                if is_refused {
                    // The store would refuse the same page again.
                    self.relist("refused");
                }
                self.retry_later(error);
                None
            }
        }
    }

    fn watched(&mut self, batch: Result<Batch, Error>) -> Option<M::Changes> {
        self.received_at = Instant::now();
        match self.reflector.watched(&mut self.cache, batch) {
            Ok(changes) => {
                self.answered();
                Some(changes)
            }
            Err(error) => {
                self.state = State::Idle;
                self.retry_later(error);
                None
            }
        }
    }

    fn retry_later(&mut self, error: Error) {
        if let Error::Compacted(revision) = error {
            self.metrics.add("mechi_control_relists_total", &[("copy", self.name), ("cause", "compacted")], 1.0);
            tracing::info!(cache = self.name, revision, "history was compacted, listing everything again");
        } else if !self.is_lost {
            self.is_lost = true;
            tracing::warn!(cache = self.name, %error, "the store does not respond");
        }
        self.rest_until = Instant::now() + READ_RETRY;
    }

    fn answered(&mut self) {
        if std::mem::take(&mut self.is_lost) {
            tracing::info!(cache = self.name, "the store responds again");
        }
    }

    /// Checks the cluster's id after a long silence: if another cluster answers at the same address, the watch stays
    /// silent.
    async fn probe(&mut self) {
        let range = Range { key: ROOT.into(), end: prefix_end(ROOT).into(), limit: 1, revision: 0 };
        let answer = self.kv.range(range).await;
        self.received_at = Instant::now();
        if answer.is_ok_and(|page| page.cluster_id != self.cache.cluster_id()) {
            tracing::warn!(cache = self.name, "another cluster responds, listing everything again");
            self.relist("cluster");
        }
    }
}

impl<K: Kv, M: ReflectorCache> Drop for Watcher<K, M> {
    fn drop(&mut self) {
        if let State::Requested(request) = &self.state {
            request.abort();
        }
    }
}
