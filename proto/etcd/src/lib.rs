//! etcd's own files, to read and to write: they are how data comes from etcd and goes back to it.
//!
//! In reading order: [`database`] (a B+ tree in pages, as the library bbolt writes it), [`schema`] (what etcd keeps in it),
//! [`snapshot`] (a database with a checksum behind it), [`wal`] (requests that the database may lack), [`directory`] (where a
//! member keeps both).

pub mod database;
pub mod directory;
pub mod limits;
pub mod schema;
pub mod snapshot;
pub mod wal;

use std::io;
use thiserror::Error as ThisError;

/// Why a file cannot be used.
#[derive(Debug, ThisError)]
pub enum Error {
    /// It cannot be read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// Its content is not what etcd writes; a sentence says where and why.
    #[error("{0}")]
    Damaged(String),
}

/// Makes an [`Error::Damaged`].
macro_rules! damaged {
    ($($arg:tt)*) => { $crate::Error::Damaged(format!($($arg)*)) };
}
pub(crate) use damaged;
