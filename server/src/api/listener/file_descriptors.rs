//! Shares out the process's file descriptors, so that clients cannot use up those that the member itself needs.
//!
//! A reserve is withheld from clients. Peer and metrics connections each get a part of it, and the rest is left for the
//! member's files and outgoing connections.

use crate::api::connection::Slots;
use crate::config::limits::CONNECTIONS_MAX;
use crate::limits::{RECOMMENDED_FDS_MIN, RESERVED_FDS};
use crate::platform;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The part (1/n) of the reserve that connections of other members may take.
const PEERS_PART: u64 = 4;

/// The part (1/n) of the reserve that connections to the metrics URLs may take.
const METRICS_PART: u64 = 16;

/// The connection slots of each kind of listener. All listeners of one kind share them.
#[derive(Clone, Debug)]
pub(super) struct Shares {
    pub(super) clients: Slots,
    pub(super) peers: Slots,
    pub(super) metrics: Slots,
}

impl Shares {
    /// Raises the limit of open files as far as the system allows, and divides it.
    pub(super) fn claim() -> Self {
        let open_files = raise_open_files_limit();
        let Counts { clients, peers, metrics } = Counts::of(open_files);

        tracing::info!(open_files, clients, peers, metrics, "connections that are served at once");
        if open_files < RECOMMENDED_FDS_MIN {
            tracing::warn!(
                open_files,
                least = RECOMMENDED_FDS_MIN,
                "the limit of open files (ulimit -Hn) is too low for this server"
            );
        }

        let slots = |count| Slots::new(usize::try_from(count).unwrap_or(CONNECTIONS_MAX));
        Self { clients: slots(clients), peers: slots(peers), metrics: slots(metrics) }
    }
}

/// Raises the soft limit of open files to the highest value that is allowed. Returns the resulting limit.
fn raise_open_files_limit() -> u64 {
    const UNLIMITED: u64 = u64::MAX;

    let Rlimit { current: soft, maximum: hard } = getrlimit(Resource::Nofile);
    let current = soft.unwrap_or(UNLIMITED);
    let maximum = hard.unwrap_or(UNLIMITED).min(platform::open_files_bound().unwrap_or(UNLIMITED));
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

/// The number of connections that each kind of listener serves at once.
#[derive(Debug, PartialEq, Eq)]
struct Counts {
    clients: u64,
    peers: u64,
    metrics: u64,
}

impl Counts {
    fn of(open_files: u64) -> Self {
        let reserve = RESERVED_FDS.min(open_files / 2);
        Self {
            clients: (open_files - reserve).min(CONNECTIONS_MAX as u64),
            peers: reserve / PEERS_PART,
            metrics: reserve / METRICS_PART,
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
