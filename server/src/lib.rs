//! Mechi's server: it listens, writes, waits and keeps time, so that `mechi-core` only computes.
//!
//! Each module imports only those that are listed before it:

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]
pub mod limits;
pub mod platform;
pub mod allocator;
pub mod failpoint;
pub mod config;
pub mod telemetry;
pub mod fatal;
pub mod fast_path_tasks;
pub mod admission;
pub mod tls;
pub mod auth;
pub mod traffic;
pub mod read;
pub mod watch;
pub mod storage;
pub mod peer;
pub mod pipeline;
pub mod keeper;
pub mod etcd_files;
pub mod backup;
pub mod member;
pub mod api;
pub mod takeover;
pub mod run;
pub mod cli;
