//! Looks up names and opens TCP connections, also where name servers are slow or some addresses are dead.
//!
//! In reading order: `connect`, `lookup`, [`limits`].

mod connect;
pub mod limits;
mod lookup;

pub use connect::Connector;
pub use lookup::lookup;
