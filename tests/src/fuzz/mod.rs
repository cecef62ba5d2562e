//! Fuzzing targets: functions of arbitrary bytes that panic if a reader does, or if it returns something impossible.
//! Fuzzers and ordinary tests call them.
//!
//! In reading order: [`wal()`] (the log on disk), [`snapshot()`] (snapshot files), [`peer()`] (messages of other members),
//! [`request()`] (calls of clients), [`token()`], [`gateway()`] (JSON), [`certificate`] and [`key`] (files of TLS),
//! [`bbolt`] and [`etcd_wal`] (etcd's files), [`corpus`] (initial inputs), [`mutate`] (random inputs without a fuzzer).
//! `tests/fuzz/README.md` says how to fuzz.

pub mod corpus;
mod etcd;
mod gateway;
pub mod mutate;
mod parts;
mod peer;
mod pki;
mod request;
mod snapshot;
mod token;
mod wal;

pub use etcd::{bbolt, etcd_wal};
pub use gateway::gateway;
pub use peer::peer;
pub use pki::{certificate, key};
pub use request::request;
pub use snapshot::snapshot;
pub use token::token;
pub use wal::wal;

/// A function of arbitrary bytes.
pub type Target = fn(&[u8]);

/// All targets by name.
pub const TARGETS: [(&str, Target); 10] = [
    ("wal", wal),
    ("snapshot", snapshot),
    ("peer", peer),
    ("request", request),
    ("token", token),
    ("gateway", gateway),
    ("certificate", certificate),
    ("key", key),
    ("bbolt", bbolt),
    ("etcd_wal", etcd_wal),
];

/// The target of this name.
pub fn target(name: &str) -> Option<Target> {
    TARGETS.iter().find(|(known, _)| *known == name).map(|(_, target)| *target)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader that refused everything would pass every target.
    #[test]
    fn intact_inputs_are_accepted() {
        assert!(wal::opens(&corpus::made("wal")["made-one-boot"]));
        assert!(snapshot::restores(&corpus::made("snapshot")["made-records"]));
        assert!(token::is_signed(&corpus::made("token")["made-signed"]));
    }
}
