//! Shared by the tests of several crates: real processes, clients, a model of the store, random requests, the simulator.

pub mod process;
pub mod cluster;
pub mod careless;
pub mod port;
pub mod small_disk;
pub mod memory_group;
pub mod oracle;
pub mod released;
pub mod client;
pub mod certificates;
pub mod wire;
pub mod raw;
pub mod rng;
pub mod fill;
pub mod generate;
pub mod run;
pub mod model;
pub mod sim;
pub mod fuzz;
pub mod tamper;
pub mod fixtures;
pub mod writers;
pub mod failover;
pub mod service;
pub mod arguments;
pub mod usage;
pub mod progress;

/// The core that the simulator and the crash images run. With the feature `mutants` it is the copy whose known bugs can be
/// switched on.
#[cfg(not(feature = "mutants"))]
pub use mechi_core as tested_core;
#[cfg(feature = "mutants")]
pub use mechi_mutants as tested_core;
