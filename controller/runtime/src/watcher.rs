//! Keeps a cache up to date, even if connections are lost. It lists, watches, and lists again when history was
//! compacted.
//!
//! The [`Reflector`] decides which request comes next, and applies the responses to the cache. The watcher does
//! the I/O for it. Its caller waits in a `select!`, which may drop [`Watcher::next`] at any await. To survive that,
//! the watcher's state holds the request in flight or the open watch.

use crate::host::Host;
use crate::keys::prefix_end;
use crate::kv::{Batch, Error, Kv, Page, Range, Watch as _};
use crate::limits::{BATCHES_MAX, QUIET_MAX, READ_MAX, READ_RETRY};
use crate::metrics::Metrics;
use crate::reflector::{Reflector, ReflectorCache, Request};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use std::sync::Arc;

/// A cache with the requests that keep it up to date.
pub struct Watcher<K: Kv, H: Host, M: ReflectorCache> {
    kv: K,
    host: H,
    reflector: Reflector<M>,
    /// The cache.
    pub cache: M,
    state: State<K>,
    /// No request is sent before this time, because the last one has failed.
    retry_at_ms: u64,
    /// When the watch was last opened, received a batch, or was checked by `probe_cluster`.
    received_at_ms: u64,
    /// Whether the store has stopped answering. An outage is logged only once.
    is_disconnected: bool,
    /// The name of the cache in metrics and logs.
    name: String,
    metrics: Arc<Metrics>,
}

enum State<K: Kv> {
    /// No request is in flight, and no watch is open.
    Idle,
    /// A page is being listed, or a watch is being opened.
    Requested(BoxFuture<'static, Response<K>>),
    Watching(K::Watch),
}

enum Response<K: Kv> {
    Page(Result<Page, Error>),
    Watch(Result<K::Watch, Error>),
}

/// An update of the cache.
pub struct Update<C> {
    /// What has changed.
    pub changes: C,
    /// Whether the update comes from a list rather than a watch. After a list, unchanged objects may need reconciling
    /// too.
    pub is_list: bool,
}

impl<K: Kv, H: Host, M: ReflectorCache> Watcher<K, H, M> {
    /// Starts with an empty cache; `name` is for metrics and logs.
    pub fn new(kv: K, host: H, cache: M, name: &str, metrics: Arc<Metrics>) -> Self {
        Self {
            kv,
            host,
            reflector: Reflector::default(),
            cache,
            state: State::Idle,
            retry_at_ms: 0,
            received_at_ms: 0,
            is_disconnected: false,
            name: name.to_owned(),
            metrics,
        }
    }

    /// Whether the list has finished, so that the cache is complete and follows the store by watching.
    pub fn is_watching(&self) -> bool {
        self.reflector.is_watching()
    }

    /// Ends the request in flight or the watch, and lists everything again.
    ///
    /// The list may be older than the cache. Reads are linearizable, so the cluster was then replaced by one with the
    /// same id.
    pub fn relist(&mut self, cause: &str) {
        self.count_relist(cause);
        self.state = State::Idle;
        self.reflector = Reflector::default();
    }

    /// Waits for the next update. This is cancellation safe.
    pub async fn next(&mut self) -> Update<M::Changes> {
        loop {
            let update = match &mut self.state {
                State::Idle => {
                    self.host.sleep_until(self.retry_at_ms).await;
                    self.state = State::Requested(self.send_request());
                    None
                }
                State::Requested(request) => {
                    let response = request.await;
                    self.on_response(response)
                }
                State::Watching(watch) => {
                    let batch = tokio::select! {
                        biased;
                        batch = watch.next() => batch,
                        () = self.host.sleep_until(self.received_at_ms + QUIET_MAX.as_millis() as u64) => {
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
    pub fn apply_arrived(&mut self, mut on_update: impl FnMut(&mut M, Update<M::Changes>)) {
        for _ in 0..BATCHES_MAX {
            let Some(batch) = self.arrived_batch() else { return };
            let Some(update) = self.on_batch(batch) else { return };
            on_update(&mut self.cache, update);
        }
    }

    /// Polls the watch once.
    fn arrived_batch(&mut self) -> Option<Result<Batch, Error>> {
        let State::Watching(watch) = &mut self.state else { return None };
        watch.next().now_or_never()
    }

    fn send_request(&self) -> BoxFuture<'static, Response<K>> {
        let kv = self.kv.clone();
        let request = self.reflector.next_request(&self.cache);
        let (key, end) = self.keys();

        Box::pin(async move {
            match request {
                Request::List(range) => Response::Page(kv.range(range).await),
                Request::Watch(from) => Response::Watch(kv.watch(key, end, from).await),
            }
        })
    }

    /// The first key and the end of the cache's range.
    fn keys(&self) -> (Bytes, Bytes) {
        let prefix = self.cache.prefix();
        (prefix.to_owned().into(), prefix_end(prefix).into())
    }

    /// Takes the response to the request in flight. Returns an update if it was the last page of a list.
    fn on_response(&mut self, response: Response<K>) -> Option<Update<M::Changes>> {
        self.state = State::Idle;

        match response {
            Response::Page(page) => return self.on_page(page),
            Response::Watch(Ok(watch)) => {
                self.state = State::Watching(watch);
                self.received_at_ms = self.host.now().ms;
            }
            // The reflector must learn of a compaction.
            Response::Watch(Err(error)) => return self.on_batch(Err(error)),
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
        self.received_at_ms = self.host.now().ms;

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

        self.retry_at_ms = self.host.now().ms + READ_RETRY.as_millis() as u64;
    }

    fn mark_connected(&mut self) {
        if self.is_disconnected {
            self.is_disconnected = false;
            tracing::info!(cache = self.name, "the store responds again");
        }
    }

    fn count_relist(&self, cause: &str) {
        self.metrics.add("mechi_control_relists_total", &[("copy", &self.name), ("cause", cause)], 1.0);
    }

    /// Checks the cluster after a long silence. If another cluster has taken over the address, the watch may stay
    /// silent instead of failing.
    async fn probe_cluster(&mut self) {
        let (key, end) = self.keys();
        let response = self.host.timeout(READ_MAX, self.kv.range(Range { key, end, limit: 1, revision: 0 })).await;
        self.received_at_ms = self.host.now().ms;

        if response.is_ok_and(|page| page.cluster_id != self.cache.cluster_id() || page.revision < self.cache.at()) {
            tracing::warn!(cache = self.name, "another cluster responds, listing everything again");
            self.relist("cluster");
        }
    }
}
