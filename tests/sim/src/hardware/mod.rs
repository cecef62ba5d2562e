//! The simulated hardware: clocks, the network, and machines with disks that fill up and damage their data.

pub(crate) mod clock;
pub(crate) mod network;
pub(crate) mod disk_space;
pub(crate) mod damage;
pub(crate) mod machine;

/// The directory of a member's WAL.
pub(crate) const WAL_DIR: &str = "wal";
