//! Bounds on what a member remembers of its clients' certificates.

use std::time::Duration;

/// The maximum number of client certificates for which the expiry is reported. With more, those that expire last are
/// left out.
pub(super) const CLIENT_CERTIFICATES_MAX: usize = 256;

/// How long a certificate is reported after its last connection. It covers a client that runs once a day.
pub(super) const CLIENT_CERTIFICATE_IDLE_MAX: Duration = Duration::from_secs(25 * 3600);
