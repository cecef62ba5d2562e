//! Recovers a member's state from its files.
//!
//! A starting member tries these methods in order, and uses the first that yields a complete state:
//!
//! | files | method | module |
//! | --- | --- | --- |
//! | intact | read the database's checkpoint, and apply the WAL after it | [`restore`], then [`replay`] |
//! | the database is lost or outdated | rebuild it from a snapshot, and go on as above | [`restore`] |
//! | a snapshot or the WAL is damaged too | make a snapshot from the intact records of all files | [`salvage`] |
//! | the member's own files do not suffice | fetch a fresh snapshot from a peer, and rejoin the cluster | [`repair`] |
//!
//! Every method ends with the check in `whole`, which compares the records with the tally and the content sum that were
//! stored before any damage.

mod whole;
pub mod restore;
pub mod replay;
pub mod salvage;
pub mod repair;
