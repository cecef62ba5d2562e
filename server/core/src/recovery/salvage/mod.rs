//! Saves what is intact in the files of a stopped member that cannot start, and lists what is not.
//!
//! The database stores each record's key and checksum, its *head*, apart from the value. So a salvage can name the key
//! of a lost value, and can verify a value that it finds in a damaged frame or in a request of the WAL.
//!
//! - [`Salvage::partial`] saves the checkpoint's records, the newer ones, and the WAL's entries after those.
//! - [`Evidence`] checks a WAL against the other files. Every start uses it, even if nothing is damaged.
//!
//! Invariant: the member's own files are only read. All writes go to the [`Scratch`].

// In reading order.
mod inputs;

mod log;

mod lineage;

mod witness;

mod wal_evidence;

mod intact_copies;

mod selection;

mod loss;

mod requests;

mod anchor;

mod draft;

mod partial;

pub use inputs::{Damaged, Remains, Scratch};
pub use loss::Loss;
pub use partial::{Partial, Salvage};
pub use wal_evidence::{Evidence, Reading};
