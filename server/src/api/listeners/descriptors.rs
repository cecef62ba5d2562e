//! Divides the process's file descriptors, so that clients cannot take those that the member itself needs.

use crate::api::listen::Slots;
use crate::config::limits::CONNECTIONS_MAX;
use crate::limits::{FDS_LEAST, RESERVED_FDS};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The part of the reserved descriptors that connections of other members may take (1/n).
const PEERS_PART: u64 = 4;

/// The part that connections for metrics and health may take on listeners of their own (1/n).
const METRICS_PART: u64 = 16;

/// The maximum numbers of open connections.
#[derive(Clone, Debug)]
pub(super) struct Shares {
    /// Of all listeners for clients together.
    pub(super) clients: Slots,
    /// Of all listeners for other members together.
    pub(super) peers: Slots,
    /// Of all listeners for metrics together.
    pub(super) metrics: Slots,
}

impl Shares {
    /// Raises the limit of open files as far as the system lets this process, and divides them.
    pub(super) fn claim() -> Self {
        let fds = raise();
        let Counts { clients, peers, metrics } = Counts::of(fds);
        tracing::info!(open_files = fds, clients, peers, metrics, "connections that are served at once");
        if fds < FDS_LEAST {
            tracing::warn!(
                open_files = fds,
                least = FDS_LEAST,
                "the limit of open files (ulimit -Hn) is too low for this server"
            );
        }
        let slots = |count| Slots::new(usize::try_from(count).unwrap_or(CONNECTIONS_MAX));
        Self { clients: slots(clients), peers: slots(peers), metrics: slots(metrics) }
    }
}

/// Raises the soft limit to the hard one; returns the resulting limit.
fn raise() -> u64 {
    let Rlimit { current, maximum: hard } = getrlimit(Resource::Nofile);
    let maximum = hard.into_iter().chain(crate::platform::open_files_bound()).min();
    // `None` is no limit at all.
    let (current, maximum) = (current.unwrap_or(u64::MAX), maximum.unwrap_or(u64::MAX));
    if current >= maximum {
        return current;
    }
    match setrlimit(Resource::Nofile, Rlimit { current: Some(maximum), maximum: hard }) {
        Ok(()) => maximum,
        Err(error) => {
            tracing::warn!(%error, current, maximum, "the limit of open files cannot be raised");
            current
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
struct Counts {
    clients: u64,
    peers: u64,
    metrics: u64,
}

impl Counts {
    fn of(fds: u64) -> Self {
        let reserved = RESERVED_FDS.min(fds / 2);
        Self {
            clients: (fds - reserved).min(CONNECTIONS_MAX as u64),
            peers: reserved / PEERS_PART,
            metrics: reserved / METRICS_PART,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_the_unreserved_descriptors_or_half_of_a_low_limit() {
        for (fds, clients, peers, metrics) in [
            (256, 128, 32, 8),
            (1_024, 512, 128, 32),
            (4_096, 3_072, 256, 64),
            (1 << 20, CONNECTIONS_MAX as u64, 256, 64),
            (u64::MAX, CONNECTIONS_MAX as u64, 256, 64),
        ] {
            assert_eq!(Counts::of(fds), Counts { clients, peers, metrics }, "{fds}");
        }
    }
}
