//! The task of one connection: it runs the *greeting* (the TLS handshake and the detection of the HTTP version), passes
//! the connection to the handler of its protocol, and logs why the connection has ended.

use super::handshake::{self, Greeted, Security};
use super::handshake_limit::Greetings;
use super::preface::Protocol;
use super::refusals::{self, Ended, Refusals};
use super::remote::Remote;
use super::service::{Error, Handlers, Http2, Limits, stopped};
use super::slots::{AddressCount, Slot};
use super::socket::Listener;
use super::watched_io::Watched;
use super::{hyper_server, routes};
use crate::admission::pool;
use crate::limits::JOIN_TIMEOUT;
use crate::tls::Socket;
use axum::Router;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::sync::watch;
use tokio_util::either::Either;

/// An accepted connection from which nothing has been read yet.
pub(super) struct Incoming {
    pub(super) socket: Socket,
    /// The remote address, if it came over TCP.
    pub(super) address: Option<SocketAddr>,
    pub(super) address_count: AddressCount,
}

/// Serves the connections of one listener, and holds what they share.
pub(super) struct Dispatcher<S> {
    handlers: Handlers<S>,
    limits: Limits,
    shutdown: watch::Receiver<bool>,
    security: Security,
    join_routes: Router,
    greetings: Greetings,
    pub(super) refusals: Arc<Refusals>,
}

impl<S: Http2> Dispatcher<S> {
    pub(super) fn new(
        listener: &Listener,
        handlers: Handlers<S>,
        limits: Limits,
        shutdown: watch::Receiver<bool>,
    ) -> Self {
        Self {
            handlers,
            limits,
            shutdown,
            security: listener.security().clone(),
            join_routes: listener.join_routes.clone(),
            greetings: listener.slots.greetings.clone(),
            refusals: Arc::new(Refusals::new(listener.callers, listener.address().to_owned())),
        }
    }

    /// Serves a connection from its first byte to its end, and then frees its slot.
    pub(super) async fn serve(self: Arc<Self>, incoming: Incoming, _slot: Slot) {
        let Incoming { socket, address, address_count: _held_until_the_end } = incoming;
        let tcp_descriptor = match &socket {
            Either::Left(stream) => Some(stream.as_raw_fd()),
            Either::Right(_) => None,
        };

        // The greeting's future is larger than the rest of this function's future. Boxing it frees its memory as soon
        // as the greeting ends.
        let has_spoken = Arc::<AtomicBool>::default();
        let greeting = Box::pin(self.greet(socket, address, &has_spoken));
        let mut shutdown = self.shutdown.clone();
        let greeted = tokio::select! {
            greeted = self.greetings.run(has_spoken.clone(), greeting) => greeted,
            () = stopped(&mut shutdown) => return,
        };

        let served = match greeted {
            Ok(Some(Greeted { protocol, io, remote })) => tokio::select! {
                biased;
                served = self.run_handler(protocol, io, tcp_descriptor, remote.clone()) => served,
                () = self.security.revoked(&remote) => Err("its certificate was revoked".into()),
            },
            Ok(None) => Ok(()),
            Err(error) => {
                if let Some(reason) = refusals::reason(&error) {
                    self.refusals.note_locked_out(address, &reason);
                }
                Err(error.into())
            }
        };

        let Err(error) = served else { return };
        match refusals::reason(&*error) {
            Some(reason) => self.refusals.log(Ended::Connection, address, &reason),
            None => tracing::debug!(%error, "connection ended"),
        }
    }

    /// Runs the greeting. If the other end is a machine that asks to join the cluster, this also serves its request,
    /// and returns `None`.
    ///
    /// Such a machine is not authenticated. It is served within the greeting, so that the bounds on greetings hold for
    /// its whole connection.
    async fn greet(
        &self,
        socket: Socket,
        address: Option<SocketAddr>,
        has_spoken: &AtomicBool,
    ) -> io::Result<Option<Greeted>> {
        let remote = Remote { address, refusals: self.refusals.clone(), ..Remote::default() };
        let greeted = handshake::greet(socket, remote, &self.security, has_spoken).await?;
        if !greeted.remote.is_joiner {
            return Ok(Some(greeted));
        }

        let Greeted { io, remote, .. } = greeted;
        let serving = Box::pin(hyper_server::http1(io, remote, self.join_routes.clone(), self.shutdown.clone()));
        tokio::time::timeout(JOIN_TIMEOUT, serving).await?.map_err(io::Error::other)?;
        Ok(None)
    }

    /// Serves a greeted connection with the handler of its protocol.
    async fn run_handler(
        &self,
        protocol: Protocol,
        io: handshake::Io,
        tcp_descriptor: Option<RawFd>,
        mut remote: Remote,
    ) -> Result<(), Error> {
        remote.socket = tcp_descriptor.map(|descriptor| Arc::new(pool::Socket::new(descriptor)));
        let io = Watched { io, socket: remote.socket.clone() };
        let Handlers { http, http2 } = self.handlers.clone();
        let shutdown = self.shutdown.clone();

        match protocol {
            Protocol::Http1 => match http {
                Some(router) => hyper_server::http1(io, remote, router, shutdown).await,
                None => Err("this URL serves only gRPC, and the client speaks HTTP/1".into()),
            },
            Protocol::Http2 => {
                // In plain text, all HTTP/2 is gRPC.
                let router = if remote.is_secure { http } else { None };
                let service = match (http2, router) {
                    (Some(grpc), Some(router)) => grpc.with_http_routes(router),
                    (Some(grpc), None) => grpc,
                    (None, Some(router)) => {
                        return Box::pin(routes::serve(io, remote, router, self.limits, shutdown)).await;
                    }
                    (None, None) => return Err("this URL serves no gRPC, and the client speaks HTTP/2".into()),
                };
                service.serve(io, remote, self.limits, shutdown).await
            }
            // The client has closed without a request, or has begun a second TLS handshake inside the first.
            Protocol::Nothing | Protocol::Tls => Ok(()),
        }
    }
}
