//! Resolves host names and opens TCP connections, tolerating slow name servers and dead addresses.
//!
//! In reading order: `connect`, `lookup`, [`limits`]; then `discovery` (SRV and PTR records) and [`http`].

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

mod connect;
#[cfg(feature = "discovery")]
pub mod discovery;
pub mod http;
pub mod limits;
mod lookup;

pub use connect::Connector;
pub use lookup::lookup;
