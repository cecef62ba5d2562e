//! The store's main job, with real members and Mechi's own client. These are the process tests of `./test`, so they
//! need no other program and no privilege.
//!
//! `./test --full` also runs the tests of the client library on etcd, in the modules named `etcd`.

mod client_calls;
mod client_watch;
mod client_lease;
mod client_failover;
mod command_line;
mod kills;
