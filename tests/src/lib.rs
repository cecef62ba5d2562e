//! Test code that needs the server's crates.

pub mod careless;
pub mod fuzz;
pub mod litter;
pub mod raw;
pub mod released;
pub mod tamper;
