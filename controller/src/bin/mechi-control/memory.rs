//! An allocator that returns freed memory to the system at once: a scheduler needs much more while many pods are
//! pending than after it has bound them.

use std::ffi::{c_int, c_long};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The index of mimalloc's `mi_option_purge_delay`, which sets the milliseconds until freed pages are returned. Delayed
/// pages are only returned when more memory is freed, which an idle process never does.
const PURGE_DELAY_OPTION: c_int = 15;

#[allow(unsafe_code)]
unsafe extern "C" {
    fn mi_option_set(option: c_int, value: c_long);
}

/// Configures the allocator to return freed pages to the system at once.
pub(crate) fn keep_small() {
    // SAFETY: `PURGE_DELAY_OPTION` is a valid option index, no pointers are passed, and no other thread exists yet.
    #[allow(unsafe_code)]
    unsafe {
        mi_option_set(PURGE_DELAY_OPTION, 0);
    }
}
