//! Chooses the endpoint for a client's calls, and avoids endpoints that have failed.
//!
//! One endpoint, the *current* one, serves all calls and streams until it fails; clientv3 instead rotates through the
//! endpoints call by call. Since any member serves any request, one connection is enough, and the serializable reads of
//! a client do not go back in time. The load is balanced over clients: each begins at a random endpoint.
//!
//! An endpoint that fails gets a back-off, and the next one in the list becomes current. If all endpoints are in
//! back-off, calls wait for the first back-off to end. A dial that is slow does not hold up a call: after
//! [`limits::ENDPOINT_FALLBACK_DELAY`] the call also dials the next endpoint.
//!
//! Invariants: the pool holds at most one connection and one dial for each endpoint. A failed dial or a broken
//! connection counts as one failure, however many calls report it.

use crate::backoff::Jitter;
use crate::call::Failure;
use crate::config::Config;
use crate::connection::Connection;
use crate::endpoint::Endpoint;
use crate::error::{Code, Error};
use crate::kind::Kind;
use crate::limits;
use crate::tls::TlsContext;
use futures_util::future::{BoxFuture, Shared};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::time::Instant;
use tonic::Status;

/// The endpoints of one client.
pub(crate) struct Pool {
    pub(crate) config: Arc<Config>,
    /// Present if any endpoint uses TLS.
    pub(crate) tls: Option<Arc<TlsContext>>,
    state: Mutex<State>,
}

struct State {
    /// One slot for each configured endpoint, in the same order. There is at least one.
    slots: Vec<Slot>,
    /// The index of the slot that calls try first.
    current: usize,
    jitter: Jitter,
}

/// An endpoint, with its connection and its recent failures.
struct Slot {
    endpoint: Arc<Endpoint>,
    connection: Option<Connection>,
    /// The connection attempt that is under way, shared by all calls that need this endpoint.
    dial: Option<Dial>,
    /// The number of failures in a row.
    failures: u32,
    /// The endpoint is not used before this time.
    back_off_until: Option<Instant>,
}

/// An attempt to connect, whose result every waiting call receives.
type Dial = Shared<BoxFuture<'static, Result<Connection, String>>>;

/// The next step of a call that needs a connection.
enum Step {
    /// Use this open connection.
    Use(Connection),
    /// Wait for the dial of the slot with this index.
    Dial { index: usize, dial: Dial },
    /// Wait until the first back-off ends.
    WaitUntil(Instant),
}

impl Pool {
    /// Checks the configuration. Does not connect.
    pub(crate) fn new(config: Config) -> Result<Self, Error> {
        if config.endpoints.is_empty() {
            return Err(Error::Config("no endpoint".to_owned()));
        }
        if config.endpoints.len() > limits::ENDPOINTS_MAX {
            return Err(Error::Config(format!("more than {} endpoints", limits::ENDPOINTS_MAX)));
        }

        let mut slots = Vec::with_capacity(config.endpoints.len());
        for text in &config.endpoints {
            slots.push(Slot::new(Endpoint::parse(text)?));
        }

        let tls = if slots.iter().any(|slot| slot.endpoint.is_secure) {
            Some(Arc::new(TlsContext::new(&config.tls.clone().unwrap_or_default())?))
        } else {
            None
        };

        let mut jitter = config.seed.map_or_else(Jitter::with_random_seed, Jitter::new);
        let current = if config.seed.is_some() { 0 } else { jitter.below(slots.len()) };
        Ok(Self { config: Arc::new(config), tls, state: Mutex::new(State { slots, current, jitter }) })
    }

    pub(crate) fn first_endpoint(&self) -> Arc<Endpoint> {
        self.state.lock().slots[0].endpoint.clone()
    }

    /// The local addresses of the pool's TCP connections.
    pub(crate) fn local_addresses(&self) -> Vec<SocketAddr> {
        self.state.lock().slots.iter().filter_map(|slot| slot.connection.as_ref()?.local_address).collect()
    }

    /// Returns the current connection, or a new one.
    ///
    /// # Errors
    ///
    /// Gives up when the number of failed dials reaches the number of endpoints, and returns the last dial's message.
    pub(crate) async fn connection(&self) -> Result<Connection, String> {
        let step = self.next_step(&[]);
        match step {
            Step::Use(connection) => Ok(connection),
            // The future is boxed, since its size would otherwise add to the future of every call.
            step => Box::pin(self.connect(step)).await,
        }
    }

    /// Dials the endpoints in turn until one connects. A slow dial goes on while the next one begins.
    async fn connect(&self, first_step: Step) -> Result<Connection, String> {
        let mut dials_left = self.config.endpoints.len();
        let mut dials = FuturesUnordered::new();
        // The indexes of the slots that `dials` belong to.
        let mut dialling = Vec::new();
        let mut step = Some(first_step);

        loop {
            let next_step_at = match step {
                Some(Step::Use(connection)) => return Ok(connection),
                Some(Step::WaitUntil(time)) => Some(time),
                Some(Step::Dial { index, dial }) => {
                    dials_left -= 1;
                    dialling.push(index);
                    dials.push(dial.clone().map(move |result| (index, dial, result)));
                    Some(Instant::now() + limits::ENDPOINT_FALLBACK_DELAY)
                }
                None => None,
            };

            let timer = tokio::time::sleep_until(next_step_at.unwrap_or_else(Instant::now));
            tokio::select! {
                biased;
                Some((index, dial, result)) = dials.next() => {
                    self.finish_dial(index, &dial, &result);
                    dialling.retain(|other| *other != index);
                    match result {
                        Ok(connection) => return Ok(self.make_current(connection)),
                        Err(message) if dials_left == 0 && dials.is_empty() => return Err(message),
                        Err(_) => {}
                    }
                }
                () = timer, if next_step_at.is_some() => {}
            }

            step = if dials_left > 0 { Some(self.next_step(&dialling)) } else { None };
        }
    }

    /// Makes the first endpoint without a back-off the current one, and dials it unless it is connected. Skips the
    /// slots that the caller is already `dialling`; at least one other slot must exist.
    fn next_step(&self, dialling: &[usize]) -> Step {
        let mut state = self.state.lock();
        let now = Instant::now();

        let count = state.slots.len();
        let from_current = (0..count).map(|offset| (state.current + offset) % count);
        let candidates = from_current.filter(|index| !dialling.contains(index));
        let Some(index) = candidates.clone().find(|index| !state.slots[*index].is_in_back_off(now)) else {
            let soonest = candidates.filter_map(|index| state.slots[index].back_off_until).min();
            return Step::WaitUntil(soonest.expect("there is a candidate, and each one is in back-off"));
        };

        state.current = index;
        let slot = &mut state.slots[index];
        if let Some(connection) = slot.open_connection() {
            return Step::Use(connection.clone());
        }

        slot.connection = None;
        let dial = slot.dial.get_or_insert_with(|| self.spawn_dial(slot.endpoint.clone(), index));
        Step::Dial { index, dial: dial.clone() }
    }

    /// Dials in a task of its own, so that the dial goes on even if the call that began it is canceled.
    fn spawn_dial(&self, endpoint: Arc<Endpoint>, index: usize) -> Dial {
        let task = tokio::spawn(Connection::dial(endpoint, index, self.config.clone(), self.tls.clone()));
        async move { task.await.unwrap_or_else(|_| Err("the runtime ends".to_owned())) }.boxed().shared()
    }

    /// Stores the result of a dial. Every call that waited for it comes here, and only the first has an effect.
    fn finish_dial(&self, index: usize, dial: &Dial, result: &Result<Connection, String>) {
        let mut state = self.state.lock();
        let State { slots, jitter, .. } = &mut *state;
        let slot = &mut slots[index];
        if !slot.dial.as_ref().is_some_and(|pending| pending.ptr_eq(dial)) {
            return;
        }

        slot.dial = None;
        match result {
            Ok(connection) => slot.connection = Some(connection.clone()),
            Err(_) => slot.start_back_off(jitter),
        }
    }

    /// Makes the `new` connection current and returns it. If another call has made a usable connection current
    /// meanwhile, returns that connection instead.
    fn make_current(&self, new: Connection) -> Connection {
        let mut state = self.state.lock();
        let current = &state.slots[state.current];
        if !current.is_in_back_off(Instant::now())
            && let Some(connection) = current.open_connection()
        {
            return connection.clone();
        }

        state.current = new.slot_index;
        new
    }

    /// Resets the endpoint's failures after a successful response.
    pub(crate) fn report_success(&self, connection: &Connection) {
        let mut state = self.state.lock();
        let slot = &mut state.slots[connection.slot_index];
        if slot.failures > 0 && slot.holds(connection) {
            slot.failures = 0;
            slot.back_off_until = None;
        }
    }

    /// Classifies a failure, and starts a back-off if the endpoint caused it.
    pub(crate) fn report_failure(&self, status: &Status, connection: &Connection) -> Failure {
        let failure = Failure::from_status(status, connection);
        match &failure {
            Failure::NotSent(_) | Failure::Broken(_) => self.disconnect(connection),
            Failure::Server(error) if error.code == Code::Unavailable || error.kind == Kind::LearnerUnsupported => {
                self.back_off(connection);
            }
            Failure::Server(_) => {}
        }
        failure
    }

    /// Gives up a connection that is broken or silent, and starts a back-off for its endpoint.
    pub(crate) fn disconnect(&self, connection: &Connection) {
        let mut state = self.state.lock();
        let State { slots, jitter, .. } = &mut *state;
        let slot = &mut slots[connection.slot_index];

        // Another call may have given it up already.
        if slot.holds(connection) {
            slot.connection = None;
            slot.start_back_off(jitter);
        }
    }

    /// Starts a back-off for an endpoint that responds but cannot serve, such as one without a leader. The connection
    /// stays open, and a back-off that is running is not prolonged.
    pub(crate) fn back_off(&self, connection: &Connection) {
        let mut state = self.state.lock();
        let State { slots, jitter, .. } = &mut *state;
        let slot = &mut slots[connection.slot_index];

        if slot.holds(connection) && !slot.is_in_back_off(Instant::now()) {
            slot.start_back_off(jitter);
        }
    }
}

impl Slot {
    fn new(endpoint: Endpoint) -> Self {
        Self { endpoint: Arc::new(endpoint), connection: None, dial: None, failures: 0, back_off_until: None }
    }

    fn open_connection(&self) -> Option<&Connection> {
        self.connection.as_ref().filter(|connection| connection.is_open())
    }

    /// Whether `connection` is this slot's present connection, and not an earlier one.
    fn holds(&self, connection: &Connection) -> bool {
        self.connection.as_ref().is_some_and(|present| present.is_same(connection))
    }

    fn is_in_back_off(&self, now: Instant) -> bool {
        self.back_off_until.is_some_and(|until| now < until)
    }

    fn start_back_off(&mut self, jitter: &mut Jitter) {
        self.failures = self.failures.saturating_add(1);
        self.back_off_until = Some(Instant::now() + jitter.back_off(self.failures));
    }
}
