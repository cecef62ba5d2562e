//! The ways from a member's files to its state.
//!
//! A start tries them in this order, and takes the first that yields a whole state:
//!
//! | files | way | module |
//! | --- | --- | --- |
//! | intact | read the database's checkpoint, and apply the WAL after it | [`restore`], then [`replay`] |
//! | the database is lost or outdated | rebuild it from a snapshot, and go on as above | [`restore`] |
//! | a snapshot or the WAL is damaged too | make a snapshot from the intact records of all files | [`salvage`] |
//! | the member's own files do not suffice | fetch a snapshot from a peer, and rejoin after a barrier | [`repair`] |
//!
//! Every way ends in the same check, `whole`, against a tally and a sum that were recorded before the damage.

mod whole;
pub mod restore;
pub mod replay;
pub mod salvage;
pub mod repair;
