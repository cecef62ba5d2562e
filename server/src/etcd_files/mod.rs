//! Data in etcd's form: a member's snapshots for clients, and new data directories from etcd's files.
//!
//! The modules, in reading order:
//! - writing etcd's database: `buckets` (the state beside keys), [`export`] (the file), `records` (a member's records
//!   for it);
//! - reading that database: `source` (finding and locking the files), `small_buckets`, `members`, and [`database`] (all
//!   of it as a member's state);
//! - reading etcd's WAL: `requests` (its entries), [`anchor`] (a place in it), `wal_witness` and `wal_tail` (whether it
//!   continues a database), `replay` (the outcome of each entry);
//! - an import: [`import`] (what it accepts), [`create`] (the new data directory);
//! - a takeover: [`stopped_member`] (reads a member of etcd), [`incremental`] (reads it with the help of a
//!   preparation), [`compare_buckets`] (compares the users and leases of two members).

pub mod anchor;
mod buckets;
pub mod database;
pub mod create;
pub mod export;
pub mod import;
pub mod compare_buckets;
mod limits;
mod members;
mod records;
mod replay;
mod requests;
pub mod incremental;
mod small_buckets;
mod source;
pub mod stopped_member;
mod wal_tail;
mod wal_witness;

pub use records::{Exports, Records};

/// The least by which the revision is raised when a cluster is restored from older data. The jump lets clients that
/// have seen later revisions notice the restore.
pub const RESTORE_BUMP: i64 = 1_000_000_000;
