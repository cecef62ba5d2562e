//! Bounds for reading and writing etcd's databases, and for reading its WAL.

/// The maximum depth of a B+ tree. A deeper tree is treated as damaged.
pub(crate) const LEVELS_MAX: usize = 64;

/// Elements in one page, whose header has 16 bits for their number.
pub(crate) const ELEMENTS_MAX: usize = u16::MAX as usize;

/// The writer closes a page only if at most `1 / EMPTY_FRACTION_DIVISOR` of it is empty. Otherwise it adds the next
/// element even though it does not fit, and extends the page with overflow pages.
pub(crate) const EMPTY_FRACTION_DIVISOR: usize = 8;

/// Once a page and its overflow pages hold this many bytes, the writer stops extending it to fill empty space.
pub(crate) const EXTENDED_PAGE_BYTES_MAX: usize = 64 << 10;

/// Segments of a WAL; more are refused. etcd keeps five unless `--max-wals` says otherwise.
pub(crate) const SEGMENTS_MAX: usize = 1 << 16;

/// Bytes of a segment, which is read at once; a larger file is refused.
pub(crate) const SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// Bytes of a file `*.snap`, which is read at once; a larger one is skipped.
pub(crate) const SNAP_BYTES_MAX: u64 = 256 << 20;

/// The total size of the WAL entries that are newer than etcd's database, which we hold in memory. A WAL with more is
/// refused. etcd commits its database ten times a second, so there are usually few such entries.
pub const TAIL_BYTES_MAX: u64 = 1 << 30;
