//! The time limits of connections between members.
//!
//! They grow with `--election-timeout`, which an operator raises for a slow network or slow machines.

use crate::config::urls::Url;
use crate::limits::{PEER_CONNECT_TIMEOUT_MIN, PEER_PING_MIN, PEER_RESPONSE_TIMEOUT_MIN};
use crate::limits::{PEER_SILENCE_ELECTIONS, PEER_SILENCE_MIN, PEER_SNAPSHOT_SILENCE, PEER_SNAPSHOT_SILENCE_ELECTIONS};
use mechi_net::limits::LOOKUP_TIMEOUT;
use std::time::Duration;

/// The timeouts of one connection. A DNS lookup has a separate timeout, [`LOOKUP_TIMEOUT`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// How long to wait for each address to accept the connection.
    pub connect: Duration,
    /// How long the other member may be silent: in the TLS handshake, after a request, or after a ping.
    pub silence: Duration,
}

impl Timeouts {
    /// The timeouts for the connections that carry raft messages and snapshots. They span several election timeouts,
    /// because raft detects a dead member by itself, and reconnecting to a slow member would only add to its load.
    pub fn lasting(election_timeout: Duration) -> Self {
        Self {
            connect: PEER_CONNECT_TIMEOUT_MIN + election_timeout,
            silence: PEER_SILENCE_MIN + election_timeout * PEER_SILENCE_ELECTIONS,
        }
    }

    /// The timeouts for a single request to a peer. They are short, because a starting member has to wait them out if a
    /// peer is gone or hangs.
    pub fn brief(election_timeout: Duration) -> Self {
        Self {
            connect: PEER_CONNECT_TIMEOUT_MIN.max(election_timeout / 2),
            silence: PEER_RESPONSE_TIMEOUT_MIN.max(election_timeout),
        }
    }

    /// How long to wait for the first response on a connection to `url`. With TLS this is longer, because the peer may
    /// have to resolve the host names in our certificate.
    pub fn first_response(&self, url: &Url) -> Duration {
        if url.is_secure() { self.silence + LOOKUP_TIMEOUT } else { self.silence }
    }

    /// How long a connection may be idle before it is pinged.
    pub fn ping_interval(election_timeout: Duration) -> Duration {
        PEER_PING_MIN.max(election_timeout * 2)
    }

    /// How long to wait for the receiver of a snapshot to request a part.
    pub fn snapshot_silence(election_timeout: Duration) -> Duration {
        PEER_SNAPSHOT_SILENCE.max(election_timeout * PEER_SNAPSHOT_SILENCE_ELECTIONS)
    }
}
