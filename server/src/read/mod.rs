//! Reads at a pinned revision, in bounded memory.

pub mod view;
pub mod page_cache;
