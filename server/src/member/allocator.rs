//! When the allocator gives freed pages back to the system.
//!
//! A page that was given back costs a fault when it is used again, which is most of the time of a start or a snapshot. But a
//! hundred lists at full speed free more in a second than a small `--memory-limit` allows.

#![allow(unsafe_code)]

use crate::limits::KEEPS_PAGES_BYTES_MIN;
use mimalloc as _;
use std::ffi::{c_int, c_long};

/// mimalloc's `mi_option_purge_delay`: milliseconds that freed pages are kept.
const PURGE_DELAY: c_int = 15;

// SAFETY: both take only numbers, and mimalloc ignores an option that it does not know.
unsafe extern "C" {
    safe fn mi_option_set(option: c_int, value: c_long);
    safe fn mi_collect(force: bool);
}

/// Keeps freed pages for a moment if `memory_limit` leaves room for them.
pub fn configure(memory_limit: u64) {
    mi_option_set(PURGE_DELAY, if memory_limit < KEEPS_PAGES_BYTES_MIN { 0 } else { 250 });
}

/// Gives the kept pages back; the allocator does that by itself only while it is busy.
pub fn release() {
    mi_collect(true);
}
