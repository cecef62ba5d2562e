//! The deterministic core of Mechi: it computes, the server acts.
//!
//! Nothing here has a clock, a thread, a lock, a random number or a socket. A disk is touched only through
//! [`disk::Disk`], the database only through [`store::Store`]. A [`member::Member`] takes [`input::Input`]s and
//! returns [`effect::Effect`]s, and a [`keeper::Keeper`] works through its [`keeper::Host`]; the simulator and
//! production run the same code.
//!
//! Each module imports only those that are listed before it:
pub mod limits;
pub mod types;
mod shared;
pub mod key_set;
pub mod record;
pub mod stamp;
pub mod feature;
pub mod digest;
mod flipped;
pub mod excess;
pub mod outcome;
pub mod command;
pub mod entry;
pub mod conf;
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
pub mod space;
mod whole;
pub mod restore;
pub mod recovery;
pub mod repair;
pub mod salvage;
pub mod keeper;
pub mod watch;
pub mod lessor;
mod pace;
pub mod replica;
mod agree;
pub mod member;
