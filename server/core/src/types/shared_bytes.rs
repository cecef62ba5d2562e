//! Immutable, reference-counted bytes with less overhead than `Arc<[u8]>`.
//!
//! An `Arc<[u8]>` takes 16 bytes for each pointer and 16 for its header. [`Shared`] takes 8 bytes for each. Both the
//! index and the revision log point to each record, so this saves 24 bytes for each version in memory. At common sizes,
//! that is a whole size class of the allocator.

#![allow(unsafe_code)]

use crate::limits::RECORD_OWNERS_MAX;
use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::fmt;
use std::ops::Deref;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicU32, Ordering, fence};

/// The header before the bytes.
#[repr(C)]
struct Header {
    /// The lowest bit is the flag [`MARK`], and the higher bits count the owners.
    owners: AtomicU32,
    len: u32,
}

/// The lowest bit of [`Header::owners`] is a flag, so each owner adds 2 to that field.
const MARK: u32 = 1;
const OWNER: u32 = 2;

/// The size of the header that precedes the bytes in each allocation.
pub(crate) const HEADER_BYTES: usize = size_of::<Header>();

/// Shared bytes. Each clone is an owner, and the last owner frees them.
///
/// # Invariants
///
/// - The pointer points to a [`Header`] that is followed by `len` bytes, in one allocation with their [`layout`].
/// - That allocation lives as long as it has an owner.
/// - The bytes are never written after [`Shared::concat`].
pub(crate) struct Shared {
    pointer: NonNull<Header>,
}

// SAFETY: the bytes are never written while shared, and the count of owners is atomic.
unsafe impl Send for Shared {}
// SAFETY: as above; `&Shared` gives out `&[u8]` only.
unsafe impl Sync for Shared {}

fn layout(len: usize) -> Layout {
    let bytes = Layout::array::<u8>(len).expect("a slice in memory has a layout");
    let (layout, bytes_offset) = Layout::new::<Header>().extend(bytes).expect("a header fits before it");
    debug_assert_eq!(bytes_offset, HEADER_BYTES);
    layout
}

impl Shared {
    /// Copies `bytes` into an allocation of their own.
    ///
    /// # Panics
    ///
    /// For 4 GiB or more, which no request can hold.
    pub(crate) fn new(bytes: &[u8]) -> Self {
        Self::concat(&[bytes])
    }

    /// Like [`Shared::new`], for the concatenation of `parts`.
    #[inline]
    pub(crate) fn concat(parts: &[&[u8]]) -> Self {
        let len = parts.iter().try_fold(0u32, |len, part| len.checked_add(u32::try_from(part.len()).ok()?));
        let len = len.expect("a record is far below 4 GiB");
        let layout = layout(len as usize);

        // SAFETY: the layout has the header's size at least, so it is not empty.
        let Some(header) = NonNull::new(unsafe { alloc(layout) }.cast::<Header>()) else { handle_alloc_error(layout) };

        // SAFETY: the allocation is ours alone, is aligned for the header, and has room for `len` bytes after the
        // header. `len` is the total length of the parts, which lie in other allocations.
        unsafe {
            header.write(Header { owners: AtomicU32::new(OWNER), len });
            let mut end = header.add(1).cast::<u8>();
            for part in parts {
                end.copy_from_nonoverlapping(NonNull::from(*part).cast(), part.len());
                end = end.add(part.len());
            }
        }
        Self { pointer: header }
    }

    /// Sets a mark that all owners see; returns whether it was set already.
    pub(crate) fn mark(&self) -> bool {
        // Many readers may mark the same record. Checking first spares them the write to a shared cache line.
        let owners = &self.header().owners;
        let was_set = owners.load(Ordering::Relaxed) & MARK != 0;
        if !was_set {
            owners.fetch_or(MARK, Ordering::Relaxed);
        }
        was_set
    }

    /// Clears the mark; returns whether it was set.
    pub(crate) fn take_mark(&self) -> bool {
        self.header().owners.fetch_and(!MARK, Ordering::Relaxed) & MARK != 0
    }

    fn header(&self) -> &Header {
        // SAFETY: by the invariant the header lives as long as an owner does.
        unsafe { self.pointer.as_ref() }
    }
}

impl Deref for Shared {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        let len = self.header().len as usize;
        // SAFETY: by the invariant `len` initialized bytes follow the header, in the same allocation, unchanged while
        // `self` lives.
        unsafe { std::slice::from_raw_parts(self.pointer.as_ptr().add(1).cast::<u8>(), len) }
    }
}

impl Clone for Shared {
    fn clone(&self) -> Self {
        // Relaxed, as in `Arc`: the caller has a reference already, which made the bytes visible.
        let owners_before = self.header().owners.fetch_add(OWNER, Ordering::Relaxed) / OWNER;
        if owners_before >= RECORD_OWNERS_MAX {
            self.header().owners.fetch_sub(OWNER, Ordering::Relaxed);
            panic!("a record has {RECORD_OWNERS_MAX} owners");
        }
        Self { pointer: self.pointer }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        let owners_before = self.header().owners.fetch_sub(OWNER, Ordering::Release) / OWNER;
        if owners_before != 1 {
            return;
        }

        // The fence orders all uses by former owners before the free.
        fence(Ordering::Acquire);
        let layout = layout(self.header().len as usize);
        // SAFETY: this was the last owner, and the layout is the one of the allocation.
        unsafe { dealloc(self.pointer.as_ptr().cast(), layout) }
    }
}

impl PartialEq for Shared {
    fn eq(&self, other: &Self) -> bool {
        self[..] == other[..]
    }
}

impl Eq for Shared {}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self[..].fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_live_until_the_last_owner_is_dropped() {
        for len in [0usize, 1, 7, 8, 9, 311, 1 << 20] {
            let bytes: Vec<u8> = (0..len).map(|at| at as u8).collect();
            let first = Shared::new(&bytes);
            let owners: Vec<Shared> = (0..10).map(|_| first.clone()).collect();
            assert_eq!(first.header().owners.load(Ordering::SeqCst), 11 * OWNER);
            first.mark();
            drop(first);
            assert!(owners.iter().all(|owner| owner[..] == bytes[..]));
            assert_eq!(owners[3], Shared::new(&bytes));
            assert_eq!(owners[0].header().owners.load(Ordering::SeqCst), 10 * OWNER + MARK);
            assert_eq!([owners[1].take_mark(), owners[2].take_mark()], [true, false]);
        }
        assert_ne!(Shared::new(b"a"), Shared::new(b"b"));
    }

    #[test]
    fn the_pointer_is_one_word() {
        assert_eq!((size_of::<Shared>(), size_of::<Option<Shared>>(), HEADER_BYTES), (8, 8, 8));
    }
}
