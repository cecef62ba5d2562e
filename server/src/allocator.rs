//! The allocator, and when it gives freed pages back to the system.
//!
//! A page that was given back costs a page fault when it is used again. If pages were always given back at once, these
//! faults would take most of the time of a start or a snapshot. But keeping freed pages can double a member's memory.
//! So a member keeps them only for a moment, and only if it has a large `--memory-limit`. The moment is longer while
//! the member is busy, which the [`Governor`] decides.
//!
//! mimalloc also holds empty pages for each thread, and only that thread can free them. So the threads *tidy*: each
//! frees its own pages when it is idle, or when the governor asks for that.

#![allow(unsafe_code)]

use crate::limits::{KEEPS_PAGES_BYTES_MIN, KEEPS_PAGES_CPU_MIN, KEEPS_PAGES_WRITES_MIN, TIDY_INTERVAL};
use mimalloc::MiMalloc;
use mimalloc::sys::{mi_collect, mi_option_page_full_retain, mi_option_purge_delay, mi_option_set};
use rustix::time::{ClockId, clock_gettime};
use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ffi::c_long;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// For how long a busy member keeps freed pages.
const BUSY_PURGE_DELAY_MS: c_long = 250;

/// For how long any other member keeps them. That suffices for a long response to reuse its buffers.
const IDLE_PURGE_DELAY_MS: c_long = 20;

/// Whether the memory limit leaves room for kept pages.
static MAY_KEEP_PAGES: AtomicBool = AtomicBool::new(false);

/// The number of times that the governor has asked all threads to tidy.
static TIDY_REQUESTS: AtomicU64 = AtomicU64::new(0);

/// The sizes of the two levels of the page table that sled allocates for each database. sled writes to only a few pages
/// of them.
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

            // Have the kernel drop every page that lies entirely within the allocation. A dropped page reads as zeros,
            // and takes no memory.
            let head_bytes = start.addr().next_multiple_of(PAGE_BYTES) - start.addr();
            let whole_pages_bytes = (size - head_bytes) / PAGE_BYTES * PAGE_BYTES;
            let advised = madvise(start.add(head_bytes).cast(), whole_pages_bytes, Advice::LinuxDontNeed);
            let dropped_bytes = if advised.is_ok() { whole_pages_bytes } else { 0 };

            // The bytes before and after the dropped pages are zeroed by writing.
            let tail_offset = head_bytes + dropped_bytes;
            start.write_bytes(0, head_bytes);
            start.add(tail_offset).write_bytes(0, size - tail_offset);
            start
        }
    }
}

/// Configures the allocator for startup, during which the member counts as busy.
pub fn configure(memory_limit: u64) {
    MAY_KEEP_PAGES.store(memory_limit >= KEEPS_PAGES_BYTES_MIN, Relaxed);
    // No thread keeps full pages for itself.
    // SAFETY: the call takes no pointer.
    unsafe { mi_option_set(mi_option_page_full_retain, 0) };
    set_purge_delay(Load::Busy);
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Load {
    Busy,
    Idle,
}

fn set_purge_delay(load: Load) {
    let delay_ms = match load {
        _ if !MAY_KEEP_PAGES.load(Relaxed) => 0,
        Load::Busy => BUSY_PURGE_DELAY_MS,
        Load::Idle => IDLE_PURGE_DELAY_MS,
    };
    // SAFETY: the call takes no pointer.
    unsafe { mi_option_set(mi_option_purge_delay, delay_ms) };
}

/// Frees the empty pages of this thread, and gives all kept pages back to the system.
pub fn tidy() {
    let force = true;
    // SAFETY: the call takes no pointer, and frees only pages without a live block.
    unsafe { mi_collect(force) };
}

/// Calls [`tidy`] if the [`Governor`] has asked for that since this thread's last call.
pub fn tidy_if_asked() {
    thread_local!(static SEEN_REQUESTS: Cell<u64> = const { Cell::new(0) });

    let requests = TIDY_REQUESTS.load(Relaxed);
    if SEEN_REQUESTS.replace(requests) != requests {
        tidy();
    }
}

/// Decides by the member's load for how long freed pages are kept.
pub struct Governor {
    last_sample: Sample,
    last_tidy_request: Instant,
}

impl Default for Governor {
    fn default() -> Self {
        Self { last_sample: Sample::now(0), last_tidy_request: Instant::now() }
    }
}

impl Governor {
    /// Measures the load since the last step, and tunes the allocator for it. `revision` is the store's revision.
    ///
    /// Call it about once a second, on a thread that may block.
    pub fn step(&mut self, revision: i64) {
        let sample = Sample::now(revision);
        let load = sample.load_since(&self.last_sample);
        self.last_sample = sample;

        // mimalloc gives kept pages back only when it frees more, which an idle member may not do.
        tidy();
        set_purge_delay(load);

        if load == Load::Idle && self.last_tidy_request.elapsed() >= TIDY_INTERVAL {
            self.last_tidy_request = Instant::now();
            TIDY_REQUESTS.fetch_add(1, Relaxed);
        }
    }
}

/// The work that the process has done up to a moment.
struct Sample {
    taken: Instant,
    cpu_time: Duration,
    revision: i64,
}

impl Sample {
    fn now(revision: i64) -> Self {
        let cpu_time = clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default();
        Self { taken: Instant::now(), cpu_time, revision }
    }

    fn load_since(&self, earlier: &Self) -> Load {
        let elapsed = self.taken - earlier.taken;
        let uses_much_cpu = self.cpu_time - earlier.cpu_time >= elapsed.mul_f64(KEEPS_PAGES_CPU_MIN);
        let writes_much = (self.revision - earlier.revision) as f64 >= elapsed.as_secs_f64() * KEEPS_PAGES_WRITES_MIN;
        if uses_much_cpu || writes_much { Load::Busy } else { Load::Idle }
    }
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
