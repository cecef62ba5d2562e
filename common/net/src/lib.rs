//! Looks up names and opens TCP connections, also where name servers are slow or some addresses are dead.
//!
//! In reading order: `connect`, `lookup`, [`limits`]; then [`discovery`] (SRV and PTR records) and [`http`].

mod connect;
pub mod discovery;
pub mod http;
pub mod limits;
mod lookup;

pub use connect::Connector;
pub use lookup::lookup;
