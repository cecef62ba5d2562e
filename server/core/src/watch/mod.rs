//! Watches: each watcher gets its events in order, and a slow client delays no other.
//!
//! A member may have a hundred thousand watchers, and their clients may stop reading at any time. A buffer for each
//! watcher would grow without a bound. So watchers have no buffers. The store's history contains every event anyway,
//! and a watcher is only a position in it:
//!
//! - A *synced* watcher has been sent all its events up to the hub's *cursor*. It is in the hub's index of key ranges.
//!   When the cursor moves, the hub encodes each new event once, and shares it among the matching watchers.
//! - A *lagging* watcher keeps only the next revision that it needs. A watcher lags if it starts in the past, or if its
//!   stream had no room for an event. It catches up from the history in bounded slices, and is then synced.
//!
//! The server feeds [`Input`]s to the [`WatchHub`], and calls [`WatchHub::settle`] for the responses.
//!
//! # Invariants
//!
//! - A watcher gets each of its events once, in revision order. If its next event is compacted, it is canceled.
//! - The events of one revision are in one response, or in the fragments of one response.
//! - A progress notification never overtakes an event.
//!
//! The modules are listed in reading order.

mod hub;
mod watcher;
mod filter;
mod stream;
mod deliver;
mod history_slice;
mod interval_index;
mod encode;
mod fragments;
mod catch_up_order;
mod load_values;
mod progress;
mod early_progress;

#[cfg(test)]
mod script;
#[cfg(test)]
mod simulate;
#[cfg(test)]
mod testing;

pub use early_progress::prompting_key;
pub use encode::{Header, WatchMessage};
pub use filter::refusal;
pub use fragments::Fragments;
pub use hub::{Config, Counters, Input, Out, WatchHub};
pub use load_values::Load;
pub use stream::StreamId;
