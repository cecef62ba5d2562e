//! The deterministic core of Mechi: it computes, the server acts.
//!
//! Nothing here has a clock, a thread, a lock, a random number or a socket. A disk is touched only through
//! [`disk::Disk`], the database only through [`store::Store`]. A [`member::Member`] takes [`input::Input`]s and
//! returns [`effect::Effect`]s, and a [`keeper::Keeper`] works through its [`keeper::Host`]; the simulator and
//! production run the same code.
//!
//! Each module imports only those that are listed before it:

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]
pub mod limits;
pub mod types;
pub mod feature_level;
pub mod checksum;
pub mod outcome;
pub mod command;
pub mod membership;
pub mod disk;
pub mod wal;
pub mod store;
pub mod mvcc;
pub mod snapshot;
pub mod flush;
pub mod lease;
pub mod quota;
pub mod input;
pub mod effect;
pub mod propose;
pub mod raft;
pub mod auth;
pub mod apply;
pub mod prefix_usage;
pub mod recovery;
pub mod keeper;
pub mod watch;
pub mod lessor;
pub mod member;
