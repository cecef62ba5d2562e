//! The allocator, and when it gives freed pages back to the system.
//!
//! A page that was given back costs a fault when it is used again, which is most of the time of a start or a snapshot. But a
//! hundred lists at full speed free more in a second than a small `--memory-limit` allows.

#![allow(unsafe_code)]

use crate::limits::KEEPS_PAGES_BYTES_MIN;
use mimalloc::MiMalloc;
use std::alloc::{GlobalAlloc, Layout};
use std::ffi::{c_int, c_long};

/// mimalloc's `mi_option_purge_delay`: milliseconds that freed pages are kept.
const PURGE_DELAY: c_int = 15;

// SAFETY: all take only numbers, and mimalloc ignores an option that it does not know.
unsafe extern "C" {
    safe fn mi_option_set(option: c_int, value: c_long);
    safe fn mi_collect(force: bool);
    safe fn mi_malloc(size: usize) -> *mut u8;
}

/// The sizes of the two levels of the page table that sled allocates for each generation. It uses a few pages of them.
#[cfg(any(target_os = "linux", test))]
const PAGE_TABLE_BYTES: [usize; 2] = [2 << 20, 4 << 20];

/// A multiple of the system's page size.
#[cfg(target_os = "linux")]
const PAGE_BYTES: usize = 64 << 10;

/// mimalloc, except that on Linux sled's page tables take memory only where they are written.
pub struct Allocator;

// SAFETY: mimalloc keeps the contract; `alloc_zeroed` returns one of its allocations, filled with zeros.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // Every block is aligned to a word, and the plain call is shorter.
        if layout.align() <= align_of::<usize>() {
            return mi_malloc(layout.size());
        }
        // SAFETY: the caller keeps the same contract.
        unsafe { MiMalloc.alloc(layout) }
    }

    #[inline]
    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: as above.
        unsafe { MiMalloc.dealloc(pointer, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: as above.
        unsafe { MiMalloc.realloc(pointer, layout, size) }
    }

    #[cfg(not(target_os = "linux"))]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: as above.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    #[cfg(target_os = "linux")]
    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        use rustix::mm::{Advice, madvise};
        let size = layout.size();
        if !PAGE_TABLE_BYTES.contains(&size) {
            // SAFETY: as above.
            return unsafe { MiMalloc.alloc_zeroed(layout) };
        }
        // SAFETY: all writes and the advice stay within the new allocation. It is private anonymous memory, whose pages
        // Linux reads as zeros after `MADV_DONTNEED`.
        unsafe {
            let start = MiMalloc.alloc(layout);
            if start.is_null() {
                return start;
            }
            let head = start.addr().next_multiple_of(PAGE_BYTES) - start.addr();
            let pages = (size - head) / PAGE_BYTES * PAGE_BYTES;
            let dropped = madvise(start.add(head).cast(), pages, Advice::LinuxDontNeed).map_or(0, |()| pages);
            start.write_bytes(0, head);
            start.add(head + dropped).write_bytes(0, size - head - dropped);
            start
        }
    }
}

/// Keeps freed pages for a moment if `memory_limit` leaves room for them.
pub fn configure(memory_limit: u64) {
    mi_option_set(PURGE_DELAY, if memory_limit < KEEPS_PAGES_BYTES_MIN { 0 } else { 250 });
}

/// Gives the kept pages back; the allocator does that by itself only while it is busy.
pub fn release() {
    mi_collect(true);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_table_in_recycled_memory_has_only_zeros() {
        for size in PAGE_TABLE_BYTES.repeat(3) {
            let layout = Layout::from_size_align(size, 8).unwrap();
            // SAFETY: the slice covers exactly the allocation, which is freed after its last use.
            unsafe {
                let table = std::slice::from_raw_parts_mut(Allocator.alloc_zeroed(layout), size);
                assert!(table.iter().all(|byte| *byte == 0));
                table.fill(7);
                Allocator.dealloc(table.as_mut_ptr(), layout);
            }
        }
    }
}
