//! What the server knows about the other end of a connection.

use super::refusals::{Ended, Refusals};
use crate::admission::pool;
use crate::auth::certified::CertifiedName;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio_rustls::rustls::pki_types::CertificateDer;

/// The other end of a connection: a client, a member, or a machine that asks to join.
#[derive(Clone, Debug, Default)]
pub struct Remote {
    /// Its address, if it came over TCP.
    pub address: Option<SocketAddr>,
    /// The name in its certificate.
    pub name: Option<CertifiedName>,
    /// The certificate chain that it has presented, which may be empty.
    pub chain: Arc<[CertificateDer<'static>]>,
    /// Whether it has connected without the required certificate, and so may only ask to join the cluster.
    pub is_joiner: bool,
    /// Whether it came over TLS.
    pub is_secure: bool,
    /// Whether its calls come through the JSON gateway.
    pub uses_gateway: bool,
    /// Its socket, if it came over TCP.
    pub socket: Option<Arc<pool::Socket>>,
    /// The log of refusals of the listener that accepted the connection.
    pub(super) refusals: Arc<Refusals>,
}

impl Remote {
    /// Logs and counts that the member has ended a stream or the connection because of a protocol error.
    pub fn log_refusal(&self, ended: Ended, cause: &dyn Display) {
        self.refusals.log(ended, self.address, cause);
    }
}
