//! Histories of clients, a model of the store, and checkers that compare the two.
//!
//! Every test that judges a history or a watch uses this crate. A checker is a pure function from evidence to a
//! [`Verdict`](verdict::Verdict), so equal histories get equal verdicts. Callers open the files.
//!
//! | checker | property | rules |
//! | --- | --- | --- |
//! | [`revision`] | the store is strictly serializable | K1 to K6, K8, G1a, A1, L3 |
//! | [`serializable`] | a serializable read shows a state that once existed | K7 |
//! | [`watch`] | a watch delivers exactly the changes in its range | W1 to W13 |
//! | [`lease`] | a lease lives for its TTL, and ends soon after | L1 to L7 |
//! | [`lock`] | a lock or an election has one owner at a time | X3 to X6 |
//! | [`set`] | a set keeps the elements that were added, and has no others | lost, stale, phantom, G1a |
//! | [`hash`] | all members end with the same data | H1 |
//! | [`logs`] | no server panics or loses entries | panic, fatal, lost-log |
//! | [`stats`] | enough happened for the other verdicts to mean something | validity |
//!
//! [`judge`] runs the checkers that apply to a history, and [`timeline`] draws their findings.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

pub mod limits;
pub mod edn;
pub mod verdict;
pub mod history;
pub mod model;
mod sightings;
pub mod realtime;
pub mod watch;
pub mod revision;
pub mod serializable;
pub mod lease;
pub mod lock;
pub mod set;
pub mod hash;
pub mod logs;
pub mod stats;
pub mod judge;
pub mod timeline;

#[cfg(test)]
mod testing;
