//! The allocator, and when it gives freed pages back to the system.
//!
//! A page that was given back costs a fault when it is used again, which is most of the time of a start or a snapshot.
//! But kept pages can double a member's memory. So only a busy member with a large `--memory-limit` keeps them for a
//! moment.

#![allow(unsafe_code)]

use crate::limits::{KEEPS_PAGES_BYTES_MIN, KEEPS_PAGES_CPU_MIN, KEEPS_PAGES_WRITES_MIN, TIDY_INTERVAL};
use mimalloc::MiMalloc;
use rustix::time::{ClockId, clock_gettime};
use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ffi::{c_int, c_long};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// mimalloc's `mi_option_purge_delay`: milliseconds that freed pages are kept.
const PURGE_DELAY: c_int = 15;

/// Its `mi_option_page_full_retain`: the full pages of each size that a thread keeps for itself.
const PAGE_FULL_RETAIN: c_int = 36;

static MAY_KEEP_PAGES: AtomicBool = AtomicBool::new(false);

/// The number of requests to all threads to free their empty pages.
static TIDYINGS: AtomicU64 = AtomicU64::new(0);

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

/// Keeps freed pages during the start, if `memory_limit` leaves room for them.
pub fn configure(memory_limit: u64) {
    MAY_KEEP_PAGES.store(memory_limit >= KEEPS_PAGES_BYTES_MIN, Relaxed);
    mi_option_set(PAGE_FULL_RETAIN, 0);
    keep_pages(true);
}

fn keep_pages(is_busy: bool) {
    mi_option_set(PURGE_DELAY, if is_busy && MAY_KEEP_PAGES.load(Relaxed) { 250 } else { 0 });
}

/// Frees the empty pages of this thread, and gives all kept pages back. No other thread can free those of this one.
pub fn tidy() {
    mi_collect(true);
}

/// Calls [`tidy`] if the [`Governor`] has asked for that since this thread's last call. For threads that are about to
/// wait.
pub fn tidy_if_asked() {
    thread_local!(static DONE: Cell<u64> = const { Cell::new(0) });
    let asked = TIDYINGS.load(Relaxed);
    if DONE.replace(asked) != asked {
        tidy();
    }
}

/// Decides by the member's load whether freed pages are kept.
pub struct Governor {
    /// The time of the last step, with the CPU time and the store's revision then.
    stepped: (Instant, Duration, i64),
    tidied: Instant,
    was_busy: bool,
}

impl Default for Governor {
    fn default() -> Self {
        Self { stepped: (Instant::now(), cpu_time(), 0), tidied: Instant::now(), was_busy: true }
    }
}

impl Governor {
    /// Call it about once a second, where the thread may block.
    pub fn step(&mut self, revision: i64) {
        let (began, cpu, before) = std::mem::replace(&mut self.stepped, (Instant::now(), cpu_time(), revision));
        let is_busy = self.stepped.1 - cpu >= began.elapsed().mul_f64(KEEPS_PAGES_CPU_MIN)
            || (revision - before) as f64 >= began.elapsed().as_secs_f64() * KEEPS_PAGES_WRITES_MIN;
        // With a delay of 0, the allocator no longer purges what it has kept.
        if std::mem::replace(&mut self.was_busy, is_busy) {
            tidy();
        }
        keep_pages(is_busy);
        if !is_busy && self.tidied.elapsed() >= TIDY_INTERVAL {
            self.tidied = Instant::now();
            TIDYINGS.fetch_add(1, Relaxed);
        }
    }
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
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
