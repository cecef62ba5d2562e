//! Recovers a member's state from its files.
//!
//! | files | method | module |
//! | --- | --- | --- |
//! | intact | read the database's checkpoint, and apply the WAL after it | [`restore`], then [`replay`] |
//! | a snapshot, e.g. of a peer | copy it into a new database, and go on as above | [`restore`] |
//! | damaged | fetch a fresh snapshot from a peer, and rejoin the cluster | [`repair`] |
//! | damaged, and there is no peer | an export saves what is intact, and lists the rest | [`salvage`] |
//!
//! Every method ends with the check in `whole`, which compares the records with the tally and the content sum that were
//! stored before any damage.

mod whole;
pub mod restore;
pub mod replay;
pub mod salvage;
pub mod repair;
