//! The controllers and the scheduler, with the simulated nodes and the auditor that test them.
//!
//! Nothing here does I/O or reads a clock: each part reads a cache, and returns transactions.
//!
//! In reading order: `control` (the controllers), `events` (Kubernetes events), `sched` (the scheduler), `fake`
//! (simulated nodes), `audit` (checks every revision of the history), `released` (deprecated names).

mod limits;
pub mod control;
pub mod events;
pub mod sched;
pub mod fake;
pub mod audit;
mod released;
