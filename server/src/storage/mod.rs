//! The data directory: its files, its disk space, and how a member opens it.

pub mod disk;
pub mod damage;
pub mod recovery;
pub mod store;
pub mod space;
pub mod health;
pub mod pinned_files;
