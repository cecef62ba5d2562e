//! The simulator: a whole cluster with its disks, network, clocks, clients and faults in one thread, all drawn from one
//! seed.
//!
//! In a run's first part, faults happen, and the safety rules are checked after every step. In the second part all
//! faults end, and within time limits all members must agree, serve, and have all acknowledged data.
//!
//! A seed repeats its run byte for byte. Every random draw comes from a generator that derives from the seed, so a draw
//! that is added, removed or reordered changes the runs. The seeds that `tests/mutants` lists for its known bugs may
//! then no longer reproduce these bugs. Times and delays without a unit in their name are microseconds of simulated
//! time.
//!
//! Each module imports only those below it in this table:
//!
//! | module | job |
//! | --- | --- |
//! | `tools` | runs many seeds; shrinks and visualizes a failed run |
//! | `runner`, `phases` | a run from its first fault to its last check, with the rules of liveness |
//! | `report`, `final_checks` | the result of a run; the rules that need its whole history |
//! | `world` | the event loop, which connects members, clients and faults |
//! | `process` | one running member: the production core, with steps in place of threads |
//! | `hardware` | disks, network and clocks |
//! | `invariants` | the rules of raft and of the WAL |
//! | `recording` | the hash of a run, and the data for its visualization |
//! | `clients` | the requests of clients, and watchers |
//! | `config` | the options that a seed draws, and the parts of a run that are left out |
//! | `model`, `peer_message`, `violation` | the reference store, and plain data |

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

mod violation;
mod peer_message;
pub mod model;
mod config;
mod clients;
mod recording;
mod invariants;
mod hardware;
mod process;
mod world;
mod final_checks;
mod report;
mod phases;
mod runner;
mod tools;

pub use config::number_set::NumberSet;
pub use config::options::Options;
pub use config::plan::Plan;
pub use recording::event_log::Keep;
pub use recording::trace::Trace;
pub use report::{Failure, Report, Stats};
pub use runner::{run, run_with_options, run_with_plan};
pub use tools::{campaign, page, shrink};
pub use world::faults::Fault;

/// The core that the simulator and the crash images run. With the feature `mutants` it is the copy whose known bugs can
/// be switched on.
#[cfg(not(feature = "mutants"))]
pub use mechi_core as tested_core;
#[cfg(feature = "mutants")]
pub use mechi_mutants as tested_core;
