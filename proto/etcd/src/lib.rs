//! Reads and writes etcd's file formats, for moving data from etcd to Mechi and back.
//!
//! In reading order:
//!
//! - [`database`]: B+ trees in the pages of one file, as the library bbolt writes them.
//! - [`schema`]: what etcd keeps in that database.
//! - [`snapshot`]: a database, followed by a checksum.
//! - [`wal`]: the log, with requests that the database may lack.
//! - [`directory`]: where a member keeps these files.
//! - [`version`]: which versions of etcd write them.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

pub mod database;
pub mod directory;
pub mod limits;
pub mod schema;
pub mod snapshot;
pub mod version;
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
