//! etcd's bbolt database: a file of fixed-size pages, which stores each *bucket* of sorted keys as a B+ tree.
//!
//! Pages 0 and 1 are the meta pages, or *metas*. The current meta is the intact one with the higher transaction id. It
//! points to the root bucket, whose values describe all other buckets. If the content of a page does not fit, it
//! continues in the following *overflow pages*.

mod page;
mod read;
mod write;

pub use page::{Layout, PAGE_BYTES};
pub use read::{Bucket, Database, Entries, Entry, Seen};
pub use write::Writer;

#[cfg(test)]
mod tests;
