//! Bounds on input from files, terminals and servers.

use std::time::Duration;

/// Bytes of a value on standard input, far above servers' limits.
pub(crate) const VALUE_BYTES_MAX: u64 = 64 << 20;
/// Bytes of a line of a transaction or an interactive watch.
pub(crate) const LINE_BYTES_MAX: u64 = 64 << 20;
/// Bytes of a server's metrics; they are some hundred kilobytes.
pub(crate) const METRICS_BYTES_MAX: usize = 16 << 20;
/// Characters of a table's cell above which a text is wrapped.
pub(crate) const CELL_WIDTH_MAX: usize = 30;
/// The edit distance up to which commands are suggested.
pub(crate) const SUGGESTION_DISTANCE_MAX: usize = 2;
/// Certificates and keys in a folder that `security status` checks; it reports that there are more.
pub(crate) const CHECKED_FILES_MAX: usize = 1_000;
/// How long before its end a certificate should be renewed.
pub(crate) const CERTIFICATE_TIME_LEFT: Duration = Duration::from_secs(30 * 24 * 60 * 60);
