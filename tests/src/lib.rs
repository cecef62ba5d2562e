//! Test code that needs the server's crates or has a program of its own.

pub mod careless;
pub mod fuzz;
pub mod raw;
pub mod released;
pub mod tamper;
