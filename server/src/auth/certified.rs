//! The identity that TLS has verified.

use std::sync::Arc;

/// The common name of a client's verified certificate. It is added to the extensions of each request on that client's
/// connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertifiedName(pub Arc<str>);
