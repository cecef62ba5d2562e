//! Divides `--memory-limit` among all that uses it. The shares add up to at most the limit.

use super::Config;
use super::limits::{BACKUP_TAP_BYTES_MAX, POOL_BYTES_MAX, POOL_REQUESTS_MIN};
use mechi_core::limits::{LOG_MEMORY_FRACTION, LOG_WINDOW_BYTES_MAX, WATCH_AHEAD_BYTES_MAX};

/// The bytes that each use of memory may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    /// The requests, responses and sockets of clients.
    pub pool: u64,
    /// The incomplete requests of other members, which clients must not crowd out.
    pub peer_requests: u64,
    /// Large reads while they gather their values. Long lists may load half as much again ahead.
    pub reads: u64,
    /// The values that are loaded ahead of lagging watchers.
    pub watch_ahead: u64,
    /// sled's caches.
    pub store_cache: u64,
    /// The applied entries that wait for a continuous backup.
    pub backup_tap: u64,
    /// The state that the proof of a backup replays.
    pub backup_proof: u64,
    /// The key index and the cached values. They get what is left.
    pub records: u64,
}

/// The newest raft entries take this much, whatever the limit is.
const RAFT_LOG_BYTES: u64 = (LOG_WINDOW_BYTES_MAX / LOG_MEMORY_FRACTION) as u64;

impl Config {
    /// The shares of this member's `--memory-limit`.
    pub fn shares(&self) -> Shares {
        Shares::new(self.memory_limit, self.max_request_bytes, self.backups.is_some())
    }
}

impl Shares {
    /// Divides `limit` for a member that accepts requests of `max_request_bytes`, and perhaps `makes_backups`.
    pub fn new(limit: u64, max_request_bytes: usize, makes_backups: bool) -> Self {
        let for_backups = if makes_backups { limit / 8 } else { 0 };
        let mut shares = Self {
            pool: (limit / 4).min(POOL_BYTES_MAX).max(max_request_bytes as u64 * POOL_REQUESTS_MIN),
            peer_requests: (limit / 32).min(POOL_BYTES_MAX / 4),
            reads: limit / 16,
            watch_ahead: (limit / 32).min(WATCH_AHEAD_BYTES_MAX as u64),
            store_cache: limit / 16,
            backup_tap: for_backups.min(BACKUP_TAP_BYTES_MAX),
            backup_proof: for_backups,
            records: 0,
        };

        // Writes wait only once the records exceed their share by an eighth.
        shares.records = (limit.saturating_sub(shares.total()) / 9 * 8).max(limit / 8);
        shares
    }

    fn total(&self) -> u64 {
        let Self { pool, peer_requests, reads, watch_ahead, store_cache, backup_tap, backup_proof, records } = *self;
        let for_reads = reads + reads / 2 + watch_ahead;
        RAFT_LOG_BYTES + pool + peer_requests + for_reads + store_cache + backup_tap + backup_proof + records / 8 * 9
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::limits::MEMORY_LIMIT_MIN;
    use mechi_core::limits::REQUEST_BYTES_MAX;

    #[test]
    fn the_shares_add_up_to_the_limit() {
        for limit in (0..16).map(|doublings| MEMORY_LIMIT_MIN << doublings) {
            for makes_backups in [false, true] {
                let shares = Shares::new(limit, REQUEST_BYTES_MAX, makes_backups);
                assert!((limit - 9..=limit).contains(&shares.total()), "{limit}: {shares:?}");
            }
        }
    }
}
