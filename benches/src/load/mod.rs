//! The load generator. It runs on one thread and sends prepared requests: over `http2` where there are many calls, over
//! the `h2` crate elsewhere.

pub mod calls;
pub mod connection;
pub mod drive;
pub mod fanout;
mod http2;
pub mod lease;
pub mod limits;
pub mod library;
pub mod list;
pub mod pool;
pub mod prefix_watch;
pub mod report;
pub mod wire;
pub mod work;
