//! The identity that TLS has verified.

use std::sync::Arc;

/// The common name of a client's verified certificate; each request of such a connection has it in its extensions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertifiedName(pub Arc<str>);
