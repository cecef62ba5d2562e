//! The bounds of databases that are read and written.

/// Levels of a tree; more are taken for damage.
pub(crate) const LEVELS_MAX: usize = 64;

/// Elements in one page at the most; their number has 16 bits.
pub(crate) const ELEMENTS_MAX: usize = u16::MAX as usize;

/// The part (1/n) of its pages that elements may leave empty.
pub(crate) const EMPTY_SHARE_MAX: usize = 8;

/// Elements share pages up to this size, however much of them stays empty.
pub(crate) const SHARED_BYTES_MAX: usize = 64 << 10;
