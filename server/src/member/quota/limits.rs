//! How many files of the data directory are measured.

/// Files and folders of the data directory whose size is counted. Any others count as used by others, which makes the default
/// quota smaller.
pub(super) const OWN_FILES_MAX: usize = 100_000;
