//! The bound of large I/O.

/// The adaptive step size, the number of bytes written to a large file between two syncs, grows up to this limit.
pub(crate) const STEP_BYTES_MAX: usize = 4 << 20;
