//! Data in etcd's form: a member's snapshots for clients, and new data directories from etcd's files.
//!
//! In reading order: `buckets` (the state beside keys), [`export`] (a snapshot as etcd's database), [`import`] (what an import
//! accepts), `source` (etcd's files), [`content`] (a database as a member's state), `members` (the source's cluster),
//! `requests` (the entries of etcd's WAL), [`anchor`] (a place in it), `tail` (whether a WAL continues a database),
//! `replay` (the outcome of each entry), [`create`] (a new data directory), [`items`] (users and leases, to compare
//! them), [`stopped`] (a member of etcd, for a takeover), [`since`] (the same from a preparation), `records` (a
//! member's state for an export).

pub mod anchor;
mod buckets;
pub mod content;
pub mod create;
pub mod export;
pub mod import;
pub mod items;
mod limits;
mod members;
mod records;
mod replay;
mod requests;
pub mod since;
mod source;
pub mod stopped;
mod tail;

pub use records::{Exports, Records};

/// The revision bump for a cluster that is restored from older data, so that clients that know later revisions notice.
pub const RESTORE_BUMP: i64 = 1_000_000_000;
