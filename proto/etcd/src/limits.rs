//! The bounds of databases that are read and written, and of WALs that are read.

/// Levels of a tree; more are taken for damage.
pub(crate) const LEVELS_MAX: usize = 64;

/// Elements in one page, whose header has 16 bits for their number.
pub(crate) const ELEMENTS_MAX: usize = u16::MAX as usize;

/// A page that is written may leave 1/n of its room empty. An emptier one takes another element, and overflows.
pub(crate) const EMPTY_SHARE_MAX: usize = 8;

/// A page of this size does not overflow further for another element, however much of its room stays empty.
pub(crate) const SHARED_BYTES_MAX: usize = 64 << 10;

/// Segments of a WAL; more are refused. etcd keeps five unless `--max-wals` says otherwise.
pub(crate) const SEGMENTS_MAX: usize = 1 << 16;

/// Bytes of a segment, which is read at once; a larger file is refused.
pub(crate) const SEGMENT_BYTES_MAX: u64 = 1 << 30;

/// Bytes of a file `*.snap`, which is read at once; a larger one is skipped.
pub(crate) const SNAP_BYTES_MAX: u64 = 256 << 20;

/// Bytes of the entries that a database lacks, which stay in memory; more are refused. etcd writes its database ten
/// times a second, so they are usually few.
pub const TAIL_BYTES_MAX: u64 = 1 << 30;
