//! The loop that accepts a listener's connections, and starts a task for each.
//!
//! A connection needs one of the listener's limited number of slots. If none is free, one accepted connection waits
//! here, and later ones wait in the kernel's listen backlog. A connection is closed at once if its address already has
//! its share of the slots.

use super::dispatch::{Dispatcher, Incoming};
use super::service::{Handlers, Http2, Limits, stopped};
use super::slots::Slot;
use super::socket::Listener;
use crate::config::limits::{ACCEPT_LOG_PAUSE, ACCEPT_RETRY, SHUTDOWN_GRACE};
use crate::telemetry::metrics::process::PROTOCOL_ERRORS;
use crate::tls::Socket;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

/// Serves a listener until `shutdown` turns true or its sender is dropped. Open calls then get a moment to end. The
/// returned task ends after the last connection.
pub fn serve<S: Http2>(
    listener: Listener,
    handlers: Handlers<S>,
    limits: Limits,
    shutdown: watch::Receiver<bool>,
) -> JoinHandle<()> {
    let dispatcher = Arc::new(Dispatcher::new(&listener, handlers, limits, shutdown.clone()));
    let acceptor = Acceptor {
        listener,
        dispatcher,
        connections: JoinSet::new(),
        waiting: None,
        no_slot_log: LogThrottle::default(),
        over_share_log: LogThrottle::default(),
        failure_log: LogThrottle::default(),
    };
    tokio::spawn(acceptor.run(shutdown))
}

/// The state of the loop.
struct Acceptor<S> {
    listener: Listener,
    dispatcher: Arc<Dispatcher<S>>,
    /// The tasks of the open connections.
    connections: JoinSet<()>,
    /// An accepted connection that waits for a free slot.
    waiting: Option<Incoming>,

    no_slot_log: LogThrottle,
    over_share_log: LogThrottle,
    failure_log: LogThrottle,
}

impl<S: Http2> Acceptor<S> {
    async fn run(mut self, mut shutdown: watch::Receiver<bool>) {
        loop {
            tokio::select! {
                biased;
                () = stopped(&mut shutdown) => break,
                Some(_) = self.connections.join_next() => {}
                slot = self.listener.slots.take(), if self.waiting.is_some() => {
                    if let Some(incoming) = self.waiting.take() {
                        self.start(incoming, slot);
                    }
                }
                accepted = self.listener.accept(), if self.waiting.is_none() => match accepted {
                    Ok((socket, remote)) => self.admit(socket, remote),
                    // The client has left already, or the process has run out of file descriptors. A later accept may
                    // succeed.
                    Err(error) => {
                        if self.failure_log.may_log() {
                            tracing::warn!(%error, address = self.listener.address(), "failed to accept a connection");
                        }
                        tokio::time::sleep(ACCEPT_RETRY).await;
                    }
                },
            }
        }

        let address = self.listener.address().to_owned();
        drop(self.listener);
        drop(self.waiting);
        drain(self.connections, &address).await;
    }

    /// Serves a new connection, lets it wait for a slot, or closes it.
    fn admit(&mut self, socket: Socket, remote: Option<SocketAddr>) {
        let Some(address_count) = self.listener.slots.count_address(remote) else {
            PROTOCOL_ERRORS.with_label_values(&["connection"]).inc();
            self.dispatcher.refusals.note_locked_out(remote, &"it has too many connections");
            if self.over_share_log.may_log() {
                let remote = remote.map(|remote| remote.to_string());
                let address = self.listener.address();
                tracing::warn!(remote, address, "this client has too many connections: further ones are closed");
            }
            return;
        };
        let incoming = Incoming { socket, address: remote, address_count };

        if let Some(slot) = self.listener.slots.try_take() {
            self.start(incoming, slot);
            return;
        }

        debug_assert!(self.waiting.is_none(), "the loop accepts no connection while one waits");
        self.waiting = Some(incoming);
        if self.no_slot_log.may_log() {
            let connections = self.listener.slots.capacity();
            let address = self.listener.address();
            tracing::warn!(connections, address, "no more connections are served: further ones wait");
        }
    }

    fn start(&mut self, incoming: Incoming, slot: Slot) {
        self.connections.spawn(self.dispatcher.clone().serve(incoming, slot));
    }
}

/// Waits for the connections of a closed listener, and aborts those that outlast [`SHUTDOWN_GRACE`].
async fn drain(mut connections: JoinSet<()>, address: &str) {
    let all_ended = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(SHUTDOWN_GRACE, all_ended).await.is_err() {
        let open = connections.len();
        tracing::warn!(address, open, "connections did not end within {SHUTDOWN_GRACE:?}, and are closed");
        connections.shutdown().await;
    }
}

/// Lets a message be logged at most once in [`ACCEPT_LOG_PAUSE`].
#[derive(Debug, Default)]
struct LogThrottle {
    last_logged: Option<Instant>,
}

impl LogThrottle {
    fn may_log(&mut self) -> bool {
        let is_due = self.last_logged.is_none_or(|last| last.elapsed() >= ACCEPT_LOG_PAUSE);
        if is_due {
            self.last_logged = Some(Instant::now());
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_logged_once_in_a_while() {
        let mut throttle = LogThrottle::default();
        assert!(throttle.may_log() && !throttle.may_log());
        throttle.last_logged = Instant::now().checked_sub(ACCEPT_LOG_PAUSE);
        assert!(throttle.may_log());
    }
}
