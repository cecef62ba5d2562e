//! Keeps a cache up to date, even if connections are lost. It lists, watches, and lists again when history was
//! compacted.
//!
//! The model's [`Reflector`] decides which request comes next, and applies the responses to the cache. The watcher does
//! the I/O for it. Its caller waits in a `select!`, which may drop [`Watcher::next`] at any await. To survive that,
//! each request runs as a task, and the watcher's state holds the task or the open watch.

use crate::limits::{BATCHES_MAX, QUIET_MAX, READ_RETRY};
use crate::metrics::Metrics;
use mechi_model::cache::{Reflector, ReflectorCache, Request};
use mechi_model::keys::{ROOT, prefix_end};
use mechi_model::kv::{Batch, Error, Kv, Page, Range, Watch as _};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use tokio::task::{JoinError, JoinHandle};
use tokio::time::{Instant, sleep_until};

/// A cache with the tasks that keep it up to date.
pub(crate) struct Watcher<K: Kv, M: ReflectorCache> {
    kv: K,
    reflector: Reflector<M>,
    pub(crate) cache: M,
    state: State<K>,
    /// No request is sent before this time, because the last one has failed.
    retry_at: Instant,
    /// When the watch was last opened, received a batch, or was checked by `probe_cluster`.
    received_at: Instant,
    /// Whether the store has stopped answering. An outage is logged only once.
    is_disconnected: bool,
    /// The name of the cache in metrics and logs.
    name: &'static str,
    metrics: Arc<Metrics>,
}

enum State<K: Kv> {
    /// No request is in flight, and no watch is open.
    Idle,
    /// A page is being listed, or a watch is being opened.
    Requested(JoinHandle<Response<K>>),
    Watching(K::Watch),
}

enum Response<K: Kv> {
    Page(Result<Page, Error>),
    Watch(Result<K::Watch, Error>),
}

/// An update of the cache.
pub(crate) struct Update<C> {
    pub(crate) changes: C,
    /// Whether the update comes from a list rather than a watch. After a list, unchanged objects may need reconciling
    /// too.
    pub(crate) is_list: bool,
}

impl<K: Kv, M: ReflectorCache + Default> Watcher<K, M> {
    /// Starts with an empty cache; `name` is for metrics and logs.
    pub(crate) fn new(kv: K, name: &'static str, metrics: Arc<Metrics>) -> Self {
        let now = Instant::now();
        Self {
            kv,
            reflector: Reflector::default(),
            cache: M::default(),
            state: State::Idle,
            retry_at: now,
            received_at: now,
            is_disconnected: false,
            name,
            metrics,
        }
    }

    /// Whether the list has finished, so that the cache is complete and follows the store by watching.
    pub(crate) fn is_watching(&self) -> bool {
        self.reflector.is_watching()
    }

    /// Ends the request in flight or the watch, and lists everything again.
    pub(crate) fn relist(&mut self, cause: &str) {
        self.count_relist(cause);

        if let State::Requested(request) = std::mem::replace(&mut self.state, State::Idle) {
            request.abort();
        }
        self.reflector.relist();
    }

    /// Waits for the next update. This is cancellation safe.
    pub(crate) async fn next(&mut self) -> Update<M::Changes> {
        loop {
            let update = match &mut self.state {
                State::Idle => {
                    sleep_until(self.retry_at).await;
                    self.state = State::Requested(self.send_request());
                    None
                }
                State::Requested(request) => {
                    let joined = request.await;
                    self.on_response(joined)
                }
                State::Watching(watch) => {
                    let batch = tokio::select! {
                        biased;
                        batch = watch.next() => batch,
                        () = sleep_until(self.received_at + QUIET_MAX) => {
                            self.probe_cluster().await;
                            continue;
                        }
                    };
                    self.on_batch(batch)
                }
            };

            if let Some(update) = update {
                return update;
            }
        }
    }

    /// Applies the batches of the watch that have already arrived, up to [`BATCHES_MAX`], without waiting. Calls
    /// `on_update` after each.
    pub(crate) fn apply_arrived(&mut self, mut on_update: impl FnMut(&mut M, Update<M::Changes>)) {
        for _ in 0..BATCHES_MAX {
            let Some(batch) = self.arrived_batch() else { return };
            let Some(update) = self.on_batch(batch) else { return };
            on_update(&mut self.cache, update);
        }
    }

    /// Polls the watch once.
    fn arrived_batch(&mut self) -> Option<Result<Batch, Error>> {
        let State::Watching(watch) = &mut self.state else { return None };

        let next = pin!(watch.next());
        match next.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(batch) => Some(batch),
            Poll::Pending => None,
        }
    }

    fn send_request(&self) -> JoinHandle<Response<K>> {
        let kv = self.kv.clone();
        let request = self.reflector.next_request(&self.cache);

        tokio::spawn(async move {
            match request {
                Request::List(range) => Response::Page(kv.range(range).await),
                Request::Watch(from) => Response::Watch(kv.watch(ROOT.into(), prefix_end(ROOT).into(), from).await),
            }
        })
    }

    /// Takes the response to the request in flight. Returns an update if it was the last page of a list.
    fn on_response(&mut self, joined: Result<Response<K>, JoinError>) -> Option<Update<M::Changes>> {
        self.state = State::Idle;

        match joined {
            Ok(Response::Page(page)) => return self.on_page(page),
            Ok(Response::Watch(Ok(watch))) => {
                self.state = State::Watching(watch);
                self.received_at = Instant::now();
            }
            Ok(Response::Watch(Err(error))) => self.retry_later(error),
            Err(error) => self.retry_later(Error::Unavailable(error.to_string())),
        }
        None
    }

    fn on_page(&mut self, page: Result<Page, Error>) -> Option<Update<M::Changes>> {
        let is_refused = matches!(page, Err(Error::Refused(_)));

        match self.reflector.listed(&mut self.cache, page) {
            Ok(changes) => {
                self.mark_connected();
                changes.map(|changes| Update { changes, is_list: true })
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

    fn on_batch(&mut self, batch: Result<Batch, Error>) -> Option<Update<M::Changes>> {
        self.received_at = Instant::now();

        match self.reflector.watched(&mut self.cache, batch) {
            Ok(changes) => {
                self.mark_connected();
                Some(Update { changes, is_list: false })
            }
            Err(error) => {
                self.state = State::Idle;
                self.retry_later(error);
                None
            }
        }
    }

    /// Logs a failure, and delays the next request.
    fn retry_later(&mut self, error: Error) {
        if let Error::Compacted(revision) = error {
            self.count_relist("compacted");
            tracing::info!(cache = self.name, revision, "history was compacted, listing everything again");
        } else if !self.is_disconnected {
            self.is_disconnected = true;
            tracing::warn!(cache = self.name, %error, "the store does not respond");
        }

        self.retry_at = Instant::now() + READ_RETRY;
    }

    fn mark_connected(&mut self) {
        if self.is_disconnected {
            self.is_disconnected = false;
            tracing::info!(cache = self.name, "the store responds again");
        }
    }

    fn count_relist(&self, cause: &str) {
        self.metrics.add("mechi_control_relists_total", &[("copy", self.name), ("cause", cause)], 1.0);
    }

    /// Checks the cluster's id after a long silence. If another cluster has taken over the address, the watch may stay
    /// silent instead of failing.
    async fn probe_cluster(&mut self) {
        let range = Range { key: ROOT.into(), end: prefix_end(ROOT).into(), limit: 1, revision: 0 };
        let response = self.kv.range(range).await;
        self.received_at = Instant::now();

        if response.is_ok_and(|page| page.cluster_id != self.cache.cluster_id()) {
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
