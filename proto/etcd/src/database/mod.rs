//! A database: buckets of sorted keys and values, each bucket a B+ tree in pages of one file.
//!
//! Pages 0 and 1 are the *metas*. Of the intact ones, that of the later transaction is in force. It names the tree of
//! the root bucket, whose values are the other buckets. A page whose contents do not fit continues in overflow pages.

mod page;
mod read;
mod write;

pub use page::{Layout, PAGE_BYTES};
pub use read::{Bucket, Database, Entries, Entry, Seen};
pub use write::Writer;

#[cfg(test)]
mod tests;
