//! The write path: each write passes through three stages, which are connected by queues.
//!
//! 1. A client's task registers its command in [`pending`], and sends it to the [`driver`].
//! 2. The driver runs consensus. It sends new entries to the [`wal_stage`], which makes them durable.
//! 3. The driver sends committed entries to [`apply`], which changes the state.
//! 4. Apply returns the outcome to the waiting client through [`replies`].
//!
//! A [`stage`] has a thread of its own. While the member is idle, the [`fast_path`] runs all three on one thread
//! instead. [`write_rates`] meters the applied writes for the quota rules.

pub mod stage;
pub mod fast_path;
pub mod replies;
pub mod pending;
mod wal_handle;
pub mod driver;
pub mod wal_stage;
pub mod write_rates;
pub mod apply;
