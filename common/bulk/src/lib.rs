//! Keeps large computations and writes from delaying the requests on the same machine.
//!
//! [`give_way()`] yields the processor during a long computation, and [`Steps`] syncs a large file in small steps.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::match_bool, clippy::too_many_lines))]

mod give_way;
mod limits;
mod steps;

pub use give_way::{give_way, set_giving_way};
pub use steps::Steps;

/// Bytes to copy or hash between two calls of [`give_way()`].
pub const PIECE_BYTES: usize = 128 << 10;
