//! Measures Mechi and etcd. `README.md` describes the programs and how to read their results.

pub mod arguments;
pub mod callgrind;
mod ceiling;
pub mod chart;
pub mod control;
pub mod load;
pub mod machine;
pub mod metrics;
pub mod objects;
pub mod operations;
pub mod outage;
pub mod plot;
pub mod process;
pub mod results;
pub mod scenario;
pub mod servers;
pub mod soak;
pub mod steal;
pub mod table;
