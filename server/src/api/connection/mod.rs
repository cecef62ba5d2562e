//! Accepts and serves connections: TCP and unix sockets, with or without TLS, and gRPC and HTTP on one port.
//!
//! A connection goes through these steps:
//!
//! 1. `accept` takes it from a [`Listener`], and gives it one of the [`Slots`].
//! 2. `handshake` runs the *greeting*: the TLS handshake, if any, and the detection of the HTTP version by the first
//!    bytes, as in etcd's multiplexer.
//! 3. `dispatch` passes it to one of the listener's [`Handlers`]. `hyper_server` serves HTTP/1, and HTTP/2 between
//!    members. [`streams`] serves the HTTP/2 of clients.
//!
//! In plain text, all HTTP/2 is gRPC. With TLS, each request's content type selects gRPC or the HTTP [`routes`].

// What all steps share.
mod refusals;
mod remote;
mod service;

// The layers between a socket and the HTTP libraries.
pub mod http2;
mod preface;
mod watched_io;
mod metered_io;
mod http1_input;
mod http2_input;
mod coalescing_io;

// The servers of one connection.
pub mod streams;
pub mod routes;
mod hyper_server;

// From a listening socket to those servers.
mod handshake;
mod handshake_limit;
mod slots;
mod bind;
mod socket;
mod dispatch;
mod accept;

pub use accept::serve;
pub use handshake::{Security, turn_away};
pub use http1_input::Backlog;
pub use hyper_server::{HangUp, Upgrades};
pub use refusals::Ended;
pub use remote::Remote;
pub use service::{Error, Handlers, Http2, Limits};
pub use slots::Slots;
pub use socket::Listener;

#[cfg(test)]
mod tests;
