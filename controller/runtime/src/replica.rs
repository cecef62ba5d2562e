//! A replica of a component. It keeps a cache, takes part in the component's election, and acts while it is the leader.
//!
//! A [`Role`] and the elector only decide, and do no I/O. The replica runs both in one loop. Each round asks them for
//! their next requests, sends them, and waits for a response, an update of the cache or a timer.
//!
//! Safety does not depend on this code, since every transaction is guarded by the leader's fencing token and by the
//! objects that it was computed from. This code provides progress: it retries after broken connections, lost responses
//! and lost leases.
//!
//! Invariants: the role plans only while the lease is fresh, and only on a cache that has reached the election.
//! Each gain or loss of the leadership starts a new *term*, and the role receives no response to a request of an
//! earlier term.

use crate::elect::{self, Elector};
use crate::host::{Host, Moment};
use crate::kv::{Error, Guard, KeyValue, Kv, LeaseId, Outcome, Range, Revision, Txn, key_after};
use crate::limits::{
    BEHIND_MS_MAX, EFFECT_MAX, FAILURE_PAUSE_MS, MEASURE_MS, READ_MAX, REVOKE_MAX, UNKNOWN_RETRY_MAX, UNKNOWN_RETRY_MIN,
};
use crate::metrics::Metrics;
use crate::reflector::ReflectorCache;
use crate::role::{Next, Role, TxnRequest};
use crate::watcher::{Update, Watcher};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The shortest sleep of the loop. Work that is due but cannot be done yet must not cause a busy loop.
const SLEEP_MS_MIN: u64 = 2;

/// Runs a replica until `stop`, and then gives up the leadership, so that another replica takes over at once.
pub async fn run<K: Kv, H: Host, R: Role>(
    kv: K,
    host: H,
    role: R,
    elector: Elector,
    metrics: Arc<Metrics>,
    stop: impl Future<Output = ()>,
) {
    let mut replica = Replica::new(kv, host.clone(), role, elector, metrics);
    let mut stop = pin!(stop);
    let mut measured_ms = 0;

    loop {
        let now = host.now();
        replica.send_election_request(now);
        replica.follow_leadership();
        replica.run_role(now);
        replica.advance_lagging_cache(now);

        if now.ms >= measured_ms + MEASURE_MS || measured_ms == 0 {
            measured_ms = now.ms;
            replica.measure(now);
        }

        let due_ms = replica.due_ms(now).min(measured_ms + MEASURE_MS);
        tokio::select! {
            biased;
            () = &mut stop => break,
            update = replica.watcher.next() => replica.on_cache_update(update),
            Some(response) = replica.requests.next() => replica.on_response(response),
            Some(response) = replica.effects.next() => replica.on_response(response),
            () = host.sleep_until(due_ms) => {}
        }

        // A busy watch must not keep these from being polled.
        while let Some(Some(response)) = replica.requests.next().now_or_never() {
            replica.on_response(response);
        }
        while let Some(Some(response)) = replica.effects.next().now_or_never() {
            replica.on_response(response);
        }
    }

    replica.give_up_leadership().await;
}

struct Replica<K: Kv, H: Host, R: Role> {
    kv: K,
    host: H,
    role: R,
    /// The name of the election, for metrics and logs.
    component: String,
    metrics: Arc<Metrics>,
    watcher: Watcher<K, H, R::Cache>,
    elector: Elector,
    /// The requests in flight.
    requests: FuturesUnordered<BoxFuture<'static, Response>>,
    /// The running effects of this term.
    effects: FuturesUnordered<BoxFuture<'static, Response>>,
    is_election_request_in_flight: bool,
    /// Whether a read of objects for the role is in flight.
    is_reading: bool,

    /// The fencing token, while this replica is the leader.
    token: Option<Revision>,
    /// Whether [`Role::begin`] was called in this term.
    has_role_begun: bool,
    /// Counts gains and losses of the leadership, so that responses to requests of an earlier term are dropped.
    term: u64,
    /// The role plans nothing before this time, because a transaction has failed.
    paused_until_ms: u64,
    /// How many transactions in a row have ended with an error.
    failure_count: u32,

    /// The highest revision seen in a response from the store.
    newest_revision: Revision,
    /// When the cache fell behind `newest_revision`; `None` if it is not behind.
    behind_since_ms: Option<u64>,
    /// When the election's key was last rewritten to advance the cache.
    touched_ms: u64,
}

/// The response to a request of the replica.
enum Response {
    /// The store's response to a request of the elector, which was sent at `sent_ms`.
    Election { response: ElectionResponse, sent_ms: u64 },
    /// The outcome of a transaction of the role.
    Written { term: u64, request: TxnRequest, result: Result<Outcome, Error> },
    /// The objects that the role asked for.
    Read { term: u64, items: Vec<KeyValue> },
    /// An effect of the role has ended.
    Performed { id: u64, result: Result<Bytes, String> },
    /// The write of [`Replica::advance_lagging_cache`] has ended.
    Touched,
}

enum ElectionResponse {
    Granted(Result<LeaseId, Error>),
    KeptAlive(Result<(), Error>),
    Campaigned(Result<Outcome, Error>),
}

impl<K: Kv, H: Host, R: Role> Replica<K, H, R> {
    fn new(kv: K, host: H, role: R, elector: Elector, metrics: Arc<Metrics>) -> Self {
        Self {
            watcher: Watcher::new(kv.clone(), host.clone(), role.new_cache(), elector.component(), metrics.clone()),
            component: elector.component().to_owned(),
            elector,
            kv,
            host,
            role,
            metrics,
            requests: FuturesUnordered::new(),
            effects: FuturesUnordered::new(),
            is_election_request_in_flight: false,
            is_reading: false,
            token: None,
            has_role_begun: false,
            term: 0,
            paused_until_ms: 0,
            failure_count: 0,
            newest_revision: 0,
            behind_since_ms: None,
            touched_ms: 0,
        }
    }

    /// Sends the elector's next request, if it has one.
    fn send_election_request(&mut self, now: Moment) {
        let cache = &self.watcher.cache;
        let election = R::election(cache, self.elector.key());
        let Some(request) = self.elector.next_request(election, cache.at(), now.ms) else { return };

        self.is_election_request_in_flight = true;
        let kv = self.kv.clone();
        let host = self.host.clone();
        let limit = Duration::from_millis(self.elector.ttl_ms() / 3);
        self.requests.push(Box::pin(async move {
            let response = match request {
                elect::Request::Grant(ttl_ms) => {
                    ElectionResponse::Granted(host.timeout(limit, kv.grant(Duration::from_millis(ttl_ms))).await)
                }
                elect::Request::KeepAlive(lease) => {
                    ElectionResponse::KeptAlive(host.timeout(limit, kv.keep_alive(lease)).await)
                }
                elect::Request::Campaign(txn) => ElectionResponse::Campaigned(host.timeout(limit, kv.txn(&txn)).await),
            };
            Response::Election { response, sent_ms: now.ms }
        }));
    }

    /// Starts a new term if the leadership was gained or lost.
    fn follow_leadership(&mut self) {
        let token = self.elector.token();
        if token == self.token {
            return;
        }

        if let Some(lost) = self.token {
            tracing::warn!(component = self.component, token = lost, "lost the leadership");
        }
        self.token = token;
        self.has_role_begun = false;
        self.term += 1;
        self.effects.clear();
        self.newest_revision = 0;
        self.role.end(&mut self.watcher.cache);

        if let Some(won) = token {
            tracing::info!(
                component = self.component,
                token = won,
                identity = self.elector.identity(),
                "became the leader"
            );
        }
    }

    /// Lets the role plan if it may, and sends its requests.
    fn run_role(&mut self, now: Moment) {
        let Some(token) = self.elector.active(now.ms) else { return };
        let is_cache_ready = self.watcher.is_watching() && self.watcher.cache.at() >= token;
        if self.token != Some(token) || !is_cache_ready {
            return;
        }

        if !self.has_role_begun {
            self.has_role_begun = true;
            self.role.begin(&mut self.watcher.cache, token);
        }
        if now.ms < self.paused_until_ms {
            return;
        }

        while let Some(request) = self.role.plan(&mut self.watcher.cache, now) {
            self.send_txn(request, Duration::ZERO);
        }
        if !self.is_reading
            && let Some(keys) = self.role.objects_to_read()
        {
            self.send_read(keys);
        }
        while let Some((id, effect)) = self.role.next_effect() {
            let host = self.host.clone();
            self.effects.push(Box::pin(async move {
                let result = tokio::select! {
                    biased;
                    result = host.perform(effect) => result,
                    () = host.sleep(EFFECT_MAX) => Err(format!("it did not end within {EFFECT_MAX:?}")),
                };
                Response::Performed { id, result }
            }));
        }
    }

    /// Sends a transaction of the role after a delay.
    fn send_txn(&mut self, request: TxnRequest, delay: Duration) {
        let (id, txn) = request;
        let txn = txn.guard(self.fence());
        let labels = [("component", &*self.component)];
        self.metrics.observe("mechi_control_txn_guards", &labels, txn.guards().len() as f64);
        self.metrics.observe("mechi_control_txn_writes", &labels, txn.writes().len() as f64);

        let kv = self.kv.clone();
        let host = self.host.clone();
        let metrics = self.metrics.clone();
        let component = self.component.clone();
        let term = self.term;
        self.requests.push(Box::pin(async move {
            host.sleep(delay).await;

            let sent = Instant::now();
            let result = kv.txn(&txn).await;
            metrics.observe(
                "mechi_control_txn_duration_seconds",
                &[("component", &component)],
                sent.elapsed().as_secs_f64(),
            );
            Response::Written { term, request: (id, txn), result }
        }));
    }

    fn fence(&self) -> Guard {
        let token = self.token.expect("only a leader writes");
        Guard::Fence { key: self.elector.key().to_owned().into(), token }
    }

    fn send_read(&mut self, keys: Vec<String>) {
        self.is_reading = true;

        let host = self.host.clone();
        let kv = self.kv.clone();
        let term = self.term;
        self.requests.push(Box::pin(async move {
            // After a failure the role gets no objects, and asks again.
            let items = host.timeout(READ_MAX, read_objects(&kv, &keys)).await.unwrap_or_default();
            Response::Read { term, items }
        }));
    }

    /// Makes the cache catch up with `newest_revision`, if it has been behind for too long.
    ///
    /// If that revision changed a key outside the watch, the watch would report it only after minutes. So the leader
    /// rewrites its election's key, which every cache watches. This *touch* produces an event at a newer revision.
    fn advance_lagging_cache(&mut self, now: Moment) {
        if self.watcher.cache.at() >= self.newest_revision {
            self.behind_since_ms = None;
            return;
        }
        self.behind_since_ms.get_or_insert(now.ms);

        let Some(token) = self.elector.active(now.ms) else { return };
        let Some(lease) = self.elector.lease() else { return };
        if self.touch_due_ms().is_some_and(|due_ms| now.ms < due_ms) {
            return;
        }

        self.touched_ms = now.ms;
        let key = Bytes::from(self.elector.key().to_owned());
        let fence = Guard::Fence { key: key.clone(), token };
        let txn = Txn::new().guard(fence).put_leased(key, self.elector.identity().to_owned(), lease);
        let kv = self.kv.clone();
        self.requests.push(Box::pin(async move {
            // The outcome does not matter: the write is repeated while the cache is behind.
            let _ = kv.txn(&txn).await;
            Response::Touched
        }));
    }

    /// When to rewrite the election's key; `None` if the cache is not behind.
    fn touch_due_ms(&self) -> Option<u64> {
        self.behind_since_ms.map(|since_ms| since_ms.max(self.touched_ms) + BEHIND_MS_MAX)
    }

    /// Passes an update to the role, followed by any further updates that have already arrived.
    fn on_cache_update(&mut self, update: Update<<R::Cache as ReflectorCache>::Changes>) {
        let now = self.host.now();
        self.role.cache_updated(&mut self.watcher.cache, update.changes, update.is_list, now);

        self.watcher.apply_arrived(|cache, update| self.role.cache_updated(cache, update.changes, update.is_list, now));
    }

    /// Passes a response to the elector or the role.
    fn on_response(&mut self, response: Response) {
        let now = self.host.now();
        match response {
            Response::Election { response, sent_ms } => self.on_election_response(response, sent_ms, now),
            Response::Written { term, request, result } => {
                let (_, txn) = &request;
                self.count_txn(txn, &result);
                if term == self.term {
                    self.on_txn_result(request, result, now);
                }
            }
            Response::Read { term, items } => {
                self.is_reading = false;
                if term == self.term
                    && let Some(request) = self.role.on_objects_read(&mut self.watcher.cache, items, now)
                {
                    self.send_txn(request, Duration::ZERO);
                }
            }
            Response::Performed { id, result } => self.role.effect_ended(id, result, now),
            Response::Touched => {}
        }
    }

    fn on_election_response(&mut self, response: ElectionResponse, sent_ms: u64, now: Moment) {
        debug_assert!(self.is_election_request_in_flight, "the elector has one request in flight at a time");
        self.is_election_request_in_flight = false;

        match response {
            ElectionResponse::Granted(result) => self.elector.granted(result, sent_ms, now.ms),
            ElectionResponse::KeptAlive(result) => {
                if let Err(error) = &result {
                    tracing::warn!(component = self.component, %error, "the lease was not renewed");
                }
                if result == Err(Error::LeaseNotFound) {
                    // Either the lease has expired, or this is another cluster, and the watch would not tell.
                    self.watcher.relist("lease");
                }
                self.elector.kept_alive(result, sent_ms, now.ms);
            }
            ElectionResponse::Campaigned(result) => self.elector.campaigned(result, now.ms),
        }
    }

    fn on_txn_result(&mut self, request: TxnRequest, result: Result<Outcome, Error>, now: Moment) {
        let (_, txn) = &request;
        let result = result.map(|outcome| with_newest_conflict(txn, outcome));
        if let Ok(Outcome::Committed(revision) | Outcome::Refused { revision, .. }) = &result {
            self.newest_revision = self.newest_revision.max(*revision);
            self.failure_count = 0;
        } else {
            self.failure_count = self.failure_count.saturating_add(1);
        }

        match self.role.answered(&mut self.watcher.cache, &request, result, now) {
            Next::Nothing => {}
            Next::Resend => self.send_txn(request, retry_delay(self.failure_count)),
            Next::Pause => self.paused_until_ms = now.ms + FAILURE_PAUSE_MS,
        }
    }

    /// Counts a transaction by its result, and logs an error.
    fn count_txn(&self, txn: &Txn, result: &Result<Outcome, Error>) {
        let component = ("component", &*self.component);
        let result_label = match result {
            Ok(Outcome::Committed(_)) => "committed",
            Ok(Outcome::Refused { seen, .. }) => {
                for (guard, state) in txn.guards().iter().zip(seen) {
                    if !guard.holds(state) {
                        self.count_conflict(guard);
                    }
                }
                "refused"
            }
            Err(Error::Unknown(why)) => {
                tracing::debug!(component = self.component, why, "the outcome of a transaction is unknown");
                "unknown"
            }
            Err(error) => {
                tracing::warn!(component = self.component, %error, "a transaction failed");
                "failed"
            }
        };

        self.metrics.add("mechi_control_txns_total", &[component, ("result", result_label)], 1.0);
    }

    fn count_conflict(&self, guard: &Guard) {
        let component = ("component", &*self.component);
        self.metrics.add("mechi_control_txn_conflicts_total", &[component, ("guard", guard.name())], 1.0);
        if matches!(guard, Guard::Fence { .. }) {
            self.metrics.add("mechi_control_fence_rejections_total", &[component], 1.0);
        }
    }

    /// When the next round is due, if nothing happens before.
    fn due_ms(&self, now: Moment) -> u64 {
        let is_acting = self.has_role_begun && self.watcher.is_watching() && self.elector.active(now.ms).is_some();

        let election_ms = if self.is_election_request_in_flight { None } else { Some(self.elector.due_ms()) };
        let role_ms = if is_acting { self.role.due_ms().map(|due_ms| due_ms.max(self.paused_until_ms)) } else { None };
        let pause_end_ms = (self.paused_until_ms > now.ms).then_some(self.paused_until_ms);

        let earliest_ms = [election_ms, role_ms, pause_end_ms, self.touch_due_ms()].into_iter().flatten().min();
        earliest_ms.unwrap_or(u64::MAX).max(now.ms + SLEEP_MS_MIN)
    }

    /// Updates the gauges of the replica and of its role.
    fn measure(&self, now: Moment) {
        let is_leader = self.elector.active(now.ms).is_some();
        self.metrics.set("leader_election_master_status", &[("name", &*self.component)], f64::from(is_leader));

        let labels = [("component", &*self.component)];
        let cache_revision = self.watcher.cache.at();
        let lag_revisions = (self.newest_revision - cache_revision).max(0);
        let lag_ms = self.behind_since_ms.map_or(0, |since_ms| now.ms - since_ms);
        self.metrics.set("mechi_control_cache_revision", &labels, cache_revision as f64);
        self.metrics.set("mechi_control_cache_lag_revisions", &labels, lag_revisions as f64);
        self.metrics.set("mechi_control_cache_lag_seconds", &labels, lag_ms as f64 / 1_000.0);

        self.role.measure(&self.metrics);
    }

    /// Revokes the lease, so that another replica takes over at once. Transactions in flight are refused from then on.
    async fn give_up_leadership(mut self) {
        self.effects.clear();
        let Some(lease) = self.elector.lease() else { return };

        match self.host.timeout(REVOKE_MAX, self.kv.revoke(lease)).await {
            Ok(()) if self.token.is_some() => tracing::info!(component = self.component, "gave up the leadership"),
            Ok(()) => {}
            Err(error) => {
                tracing::warn!(component = self.component, %error, "the lease was not revoked and will expire")
            }
        }
    }
}

/// The delay before a transaction is sent again. It doubles with each failure in a row.
fn retry_delay(failure_count: u32) -> Duration {
    let factor = 1_u32 << failure_count.min(10);
    (UNKNOWN_RETRY_MIN * factor).min(UNKNOWN_RETRY_MAX)
}

/// Reads the current state of these objects, skipping any that do not exist.
///
/// # Errors
///
/// Returns the first error of [`Kv::range`].
async fn read_objects<K: Kv>(kv: &K, keys: &[String]) -> Result<Vec<KeyValue>, Error> {
    let mut items = Vec::with_capacity(keys.len());
    for key in keys {
        let range = Range { key: key.clone().into(), end: key_after(key.as_bytes()), limit: 1, revision: 0 };
        let page = kv.range(range).await?;
        items.extend(page.items);
    }
    Ok(items)
}

/// Replaces the store's revision in a refusal with the revision of the newest conflicting write.
///
/// The role retries once its cache reaches the returned revision. The store's own revision is a poor choice for that:
/// it may belong to an unwatched key, which the cache never hears about.
fn with_newest_conflict(txn: &Txn, outcome: Outcome) -> Outcome {
    let Outcome::Refused { revision: store_revision, seen } = outcome else { return outcome };

    let failed_guards = txn.guards().iter().zip(&seen).filter(|(guard, state)| !guard.holds(state));
    let conflicts = failed_guards.map(|(_, state)| state.modified);

    // A missing key reports revision 0, which does not say when it was deleted. The store's revision must then be kept.
    let are_all_known = conflicts.clone().all(|modified| modified > 0);
    let revision = match conflicts.max() {
        Some(newest) if are_all_known => newest,
        _ => store_revision,
    };
    Outcome::Refused { revision, seen }
}
