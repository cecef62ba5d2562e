//! Selects the endpoint, and avoids endpoints that failed for a while.
//!
//! One endpoint is used for all calls and streams until it fails; clientv3 instead sends each call to the next one.
//! Since any member serves any request, one connection is enough, and the serializable reads of a client do not go back
//! in time. The load is balanced over clients: each begins at a random endpoint.

use crate::backoff::Jitter;
use crate::call::Failure;
use crate::config::Config;
use crate::connection::Connection;
use crate::endpoint::Endpoint;
use crate::error::{Code, Error};
use crate::kind::Kind;
use crate::limits;
use crate::tls::Secure;
use futures_util::future::{BoxFuture, Shared};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::time::Instant;
use tonic::Status;

type Connecting = Shared<BoxFuture<'static, Result<Connection, String>>>;

/// The endpoints of one client.
pub(crate) struct Pool {
    pub(crate) config: Arc<Config>,
    pub(crate) secure: Option<Arc<Secure>>,
    state: Mutex<State>,
}

struct State {
    slots: Vec<Slot>,
    current: usize,
    jitter: Jitter,
}

struct Slot {
    endpoint: Arc<Endpoint>,
    connection: Option<Connection>,
    /// A connection that is being established. All calls wait for the same one.
    connecting: Option<Connecting>,
    /// Failures in a row.
    failures: u32,
    /// Not used before this time, unless all endpoints are in back-off.
    back_off_until: Option<Instant>,
}

/// How to get a connection.
enum Next {
    Use(Connection),
    Dial(usize, Connecting),
    Wait(Instant),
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
        let endpoints =
            config.endpoints.iter().map(|text| Endpoint::parse(text).map(Arc::new)).collect::<Result<Vec<_>, _>>()?;
        let secure = match endpoints.iter().any(|endpoint| endpoint.is_secure) {
            true => Some(Arc::new(Secure::new(&config.tls.clone().unwrap_or_default())?)),
            false => None,
        };
        let (jitter, current) = match config.seed {
            Some(seed) => (Jitter::new(seed), 0),
            None => {
                let mut jitter = Jitter::any();
                let first = jitter.below(endpoints.len());
                (jitter, first)
            }
        };
        let slots = endpoints
            .into_iter()
            .map(|endpoint| Slot { endpoint, connection: None, connecting: None, failures: 0, back_off_until: None })
            .collect();
        Ok(Self { config: Arc::new(config), secure, state: Mutex::new(State { slots, current, jitter }) })
    }

    pub(crate) fn first_endpoint(&self) -> Arc<Endpoint> {
        self.state.lock().slots[0].endpoint.clone()
    }

    pub(crate) fn local_addresses(&self) -> Vec<SocketAddr> {
        self.state.lock().slots.iter().filter_map(|slot| slot.connection.as_ref()?.local).collect()
    }

    /// Returns the current connection or a new one. Tries each endpoint once, and begins with the next one while a slow
    /// one goes on.
    ///
    /// - Errors: the last attempt's error. All endpoints are then in back-off, and the next call waits for the end of
    ///   the first.
    pub(crate) async fn connection(&self) -> Result<Connection, String> {
        // A statement of its own, so that the lock is released before the next await.
        let next = self.next(&[]);
        match next {
            Next::Use(connection) => Ok(connection),
            // On the heap, since every call's future would have its size.
            next => Box::pin(self.dial(next)).await,
        }
    }

    async fn dial(&self, first: Next) -> Result<Connection, String> {
        let mut tries = self.state.lock().slots.len();
        let (mut next, mut dials, mut dialling) = (Some(first), FuturesUnordered::new(), Vec::new());
        loop {
            let until = match next {
                Some(Next::Use(connection)) => return Ok(connection),
                Some(Next::Wait(until)) => Some(until),
                Some(Next::Dial(slot, connecting)) => {
                    tries -= 1;
                    dialling.push(slot);
                    dials.push(connecting.clone().map(move |connected| (slot, connecting, connected)));
                    Some(Instant::now() + limits::ENDPOINT_FALLBACK_DELAY)
                }
                None => None,
            };
            tokio::select! {
                biased;
                Some((slot, connecting, connected)) = dials.next() => {
                    self.connected(slot, &connecting, &connected);
                    dialling.retain(|other| *other != slot);
                    match connected {
                        Ok(connection) => return Ok(self.settle_on(connection)),
                        Err(why) if tries == 0 && dials.is_empty() => return Err(why),
                        Err(_) => {}
                    }
                }
                () = tokio::time::sleep_until(until.unwrap_or_else(Instant::now)), if until.is_some() => {}
            }
            next = (tries > 0).then(|| self.next(&dialling));
        }
    }

    /// Makes a new connection the current one, unless another call has found one meanwhile; returns the current one.
    fn settle_on(&self, new: Connection) -> Connection {
        let mut state = self.state.lock();
        let current = &state.slots[state.current];
        let is_ready = current.back_off_until.is_none_or(|until| until <= Instant::now());
        if let Some(connection) = current.connection.as_ref().filter(|connection| is_ready && connection.is_open()) {
            return connection.clone();
        }
        state.current = new.slot;
        new
    }

    /// Chooses among the endpoints that the caller is not `dialling` already; there must be one.
    fn next(&self, dialling: &[usize]) -> Next {
        let mut state = self.state.lock();
        let now = Instant::now();
        let count = state.slots.len();
        let order = (0..count).map(|n| (state.current + n) % count).filter(|n| !dialling.contains(n));
        let ready = |slot: &Slot| slot.back_off_until.is_none_or(|until| until <= now);
        let Some(chosen) = order.clone().find(|n| ready(&state.slots[*n])) else {
            let soonest = order.filter_map(|n| state.slots[n].back_off_until).min();
            return Next::Wait(soonest.expect("every slot is in back-off"));
        };
        state.current = chosen;
        let slot = &mut state.slots[chosen];
        if let Some(connection) = slot.connection.as_ref().filter(|connection| connection.is_open()) {
            return Next::Use(connection.clone());
        }
        slot.connection = None;
        let connecting = slot.connecting.get_or_insert_with(|| {
            let made = Connection::dial(slot.endpoint.clone(), chosen, self.config.clone(), self.secure.clone());
            // A separate task, so that the connection is established even if this caller is canceled.
            let task = tokio::spawn(made);
            async move { task.await.unwrap_or_else(|_| Err("the runtime ends".to_owned())) }.boxed().shared()
        });
        Next::Dial(chosen, connecting.clone())
    }

    /// Stores the result of an attempt to connect. Only the first of the waiting calls has an effect.
    fn connected(&self, slot: usize, connecting: &Connecting, connected: &Result<Connection, String>) {
        let mut state = self.state.lock();
        let State { slots, jitter, .. } = &mut *state;
        let slot = &mut slots[slot];
        if !slot.connecting.as_ref().is_some_and(|current| current.ptr_eq(connecting)) {
            return;
        }
        slot.connecting = None;
        match connected {
            Ok(connection) => slot.connection = Some(connection.clone()),
            Err(_) => slot.back_off(jitter),
        }
    }

    /// Starts a back-off for the endpoint of `connection`, which failed or has no leader; `is_broken` also drops the
    /// connection.
    pub(crate) fn back_off(&self, connection: &Connection, is_broken: bool) {
        let mut state = self.state.lock();
        let State { slots, jitter, .. } = &mut *state;
        let slot = &mut slots[connection.slot];
        let is_current = slot.connection.as_ref().is_some_and(|current| current.is(connection));
        if !is_current {
            // Another call has already reported this failure.
            return;
        }
        if is_broken {
            slot.connection = None;
        } else if slot.back_off_until.is_some_and(|until| until > Instant::now()) {
            return;
        }
        slot.back_off(jitter);
    }

    /// Classifies a failure. Starts a back-off if the endpoint caused it.
    pub(crate) fn failed(&self, status: &Status, connection: &Connection) -> Failure {
        let failure = Failure::of(status, connection);
        match &failure {
            Failure::NotSent(_) | Failure::Broken(_) => self.back_off(connection, true),
            Failure::Server(error) if error.code == Code::Unavailable || error.kind == Kind::LearnerUnsupported => {
                self.back_off(connection, false);
            }
            Failure::Server(_) => {}
        }
        failure
    }

    /// Resets the count of failures after a successful response.
    pub(crate) fn succeeded(&self, connection: &Connection) {
        let mut state = self.state.lock();
        let slot = &mut state.slots[connection.slot];
        if slot.failures > 0 && slot.connection.as_ref().is_some_and(|current| current.is(connection)) {
            (slot.failures, slot.back_off_until) = (0, None);
        }
    }
}

impl Slot {
    fn back_off(&mut self, jitter: &mut Jitter) {
        self.failures = self.failures.saturating_add(1);
        self.back_off_until = Some(Instant::now() + jitter.back_off(self.failures));
    }
}
