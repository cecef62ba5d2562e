//! Mechi's server: it listens, writes, waits and keeps time, so that `mechi-core` only computes.
//!
//! In reading order:
pub mod config;
pub mod cli;
pub mod member;
pub mod api;
pub mod auth;
pub mod fairness;
pub mod pipeline;
pub mod read;
pub mod watch;
pub mod storage;
pub mod peer;
pub mod backup;
pub mod tls;
pub mod telemetry;
pub mod failpoint;
pub mod limits;
