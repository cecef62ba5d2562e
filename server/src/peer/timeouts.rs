//! The time limits of connections between members.
//!
//! They grow with `--election-timeout`, which an operator raises for a slow network or slow machines.

use crate::config::urls::Url;
use crate::limits::{PEER_CONNECT_TIMEOUT_MIN, PEER_PING_MIN, PEER_RESPONSE_TIMEOUT_MIN};
use crate::limits::{PEER_SILENCE_ELECTIONS, PEER_SILENCE_MIN, PEER_SNAPSHOT_SILENCE, PEER_SNAPSHOT_SILENCE_ELECTIONS};
use mechi_net::limits::LOOKUP_TIMEOUT;
use std::time::Duration;

/// The limits of one connection. The lookup of a name has its own, [`LOOKUP_TIMEOUT`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    /// How long each address may take to accept.
    pub connect: Duration,
    /// How long the other member may be silent: in the TLS handshake, after a request, or after a ping.
    pub silence: Duration,
}

impl Timeouts {
    /// The limits of the connections that carry raft's messages and snapshots. They outlast several elections: raft
    /// notices a dead member by itself, and a new connection only adds to the work of a slow one.
    pub fn lasting(election_timeout: Duration) -> Self {
        Self {
            connect: PEER_CONNECT_TIMEOUT_MIN + election_timeout,
            silence: PEER_SILENCE_MIN + election_timeout * PEER_SILENCE_ELECTIONS,
        }
    }

    /// The limits of one question. They are short, since a start waits for them at each peer that is gone or hangs.
    pub fn brief(election_timeout: Duration) -> Self {
        Self {
            connect: PEER_CONNECT_TIMEOUT_MIN.max(election_timeout / 2),
            silence: PEER_RESPONSE_TIMEOUT_MIN.max(election_timeout),
        }
    }

    /// How long the first response of a connection to `url` may take. After a TLS handshake the other member may have
    /// to look up the names in this one's certificate.
    pub fn first_response(&self, url: &Url) -> Duration {
        if url.is_secure() { self.silence + LOOKUP_TIMEOUT } else { self.silence }
    }

    /// How long a connection may be idle before it is pinged.
    pub fn ping_interval(election_timeout: Duration) -> Duration {
        PEER_PING_MIN.max(election_timeout * 2)
    }

    /// How long a member that was offered a snapshot may ask for no part of it.
    pub fn snapshot_silence(election_timeout: Duration) -> Duration {
        PEER_SNAPSHOT_SILENCE.max(election_timeout * PEER_SNAPSHOT_SILENCE_ELECTIONS)
    }
}
