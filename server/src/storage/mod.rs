//! The data directory: its files, its disk space, and how a member opens it.

pub mod layout;
mod disk_size;
mod file;
pub mod no_space;
pub mod disk;
pub mod store;
pub mod damage;
pub mod recovery;
pub mod space;
pub mod health;
