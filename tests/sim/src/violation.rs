//! How a step reports a violated rule, or an error that an injected fault may explain.
//!
//! A violation is a message that begins with the name of its rule, such as `R1`. The table of mutants and the shrinker
//! identify a failure by that name. Its letter gives the topic: raft (R), apply (A), disk (D), keys (K), leases (L),
//! watches (W), hashes of the final state (H) and liveness (V).
//!
//! A fatal error of the core is a violation too, unless a fault of the member's disk explains it. The errors that a
//! fault can cause therefore carry a prefix, which the event loop (`World`) compares with the faults that it has
//! injected.

use crate::tested_core::disk;
use crate::tested_core::outcome::Fatal;
use std::io;

/// The result of a step, or the message of the violation that ends the run.
pub(crate) type Checked<T = ()> = Result<T, String>;

/// Marks the error of a full disk or of a failed fsync.
pub(crate) const DISK_ERROR_PREFIX: &str = "disk: ";

/// Marks the error of a member that has found damaged data.
pub(crate) const CORRUPTION_PREFIX: &str = "refused: ";

/// The word by which the simulated disk marks the error of a failed fsync.
pub(crate) const INJECTED: &str = "injected";

/// Converts a fatal error during `action` into a message, with the prefix of its cause.
pub(crate) fn context(action: &str) -> impl FnOnce(Fatal) -> String {
    move |fatal| {
        let prefix = match &fatal {
            Fatal::Corrupt { .. } => CORRUPTION_PREFIX,
            Fatal::Io { source, .. } if disk::is_full(source) || source.to_string().contains(INJECTED) => {
                DISK_ERROR_PREFIX
            }
            _ => "",
        };
        format!("{prefix}{action}: {fatal}")
    }
}

/// Converts an I/O error as [`context`] converts a fatal one.
pub(crate) fn io_context(action: &str) -> impl FnOnce(io::Error) -> String {
    move |source| context(action)(Fatal::Io { context: "the disk".into(), source })
}
