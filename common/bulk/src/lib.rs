//! Keeps large computations and writes from delaying the requests on the same machine.
//!
//! [`give_way()`] shares the processor with them, and [`Steps`] shares the disk.

mod give_way;
mod limits;
mod steps;

pub use give_way::{give_way, set_giving_way};
pub use steps::Steps;

/// Bytes to copy or hash between two calls of [`give_way()`].
pub const PIECE_BYTES: usize = 128 << 10;
