//! Real processes, clusters, clients and random requests, for tests, fault injection and benchmarks.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

pub mod process;
mod steps;
pub mod wait;
pub mod command;
pub mod files;
pub mod cluster;
pub mod port;
pub mod small_disk;
pub mod memory_group;
pub mod oracle;
pub mod client;
pub mod certificates;
pub mod wire;
pub mod rng;
pub mod fill;
pub mod generate;
pub mod run;
pub mod fixtures;
pub mod writers;
pub mod counter;
pub mod arguments;
pub mod size;
pub mod usage;
pub mod progress;
