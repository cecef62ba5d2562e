//! An allocator that returns freed memory to the system at once: a scheduler needs much more while many pods are
//! pending than after it has bound them.

use mimalloc::sys::{mi_option_purge_delay, mi_option_set};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Configures the allocator to return freed pages to the system at once. Delayed pages are only returned when more
/// memory is freed, which an idle process never does.
#[allow(unsafe_code)]
pub(crate) fn keep_small() {
    // SAFETY: the call takes no pointer, and no other thread exists yet.
    unsafe { mi_option_set(mi_option_purge_delay, 0) };
}
