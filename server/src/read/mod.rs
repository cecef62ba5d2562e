//! Reads at a pinned revision, in bounded memory: single keys, pages, whole lists, and txns that only read.
//!
//! A long list must neither block writes nor exhaust memory. So a read holds the state's lock for one slice of keys at
//! a time, and its [`View`] keeps the revision readable in between. Evicted values are loaded outside the lock. All
//! reads share one budget of bytes, and wait for each other when it is used up.
//!
//! A list acquires three resources, always in this order, because any other order can deadlock: a *seat* (a slot in its
//! client's fair queue), bytes from the budget, and a *turn* (one of the few permits to read from the store).

mod view;
mod page_cache;
mod resources;
mod reader;
mod ahead;
mod sort;
mod plan;
mod range;
mod txn;

#[cfg(test)]
mod tests;

pub use ahead::ReadAhead;
pub use plan::{Delivery, Kvs, RangeReply};
pub use reader::{Chunk, Reader};
pub use resources::{Reads, list_seat};
pub use txn::TxnReply;
pub use view::{View, Views};
