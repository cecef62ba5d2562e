//! The budgets of the exemptions from quota rules; `crate::limits` has the bounds of the rules themselves.

/// The bytes by which a scope may grow above its limit, for each of its keys. Beyond that, even the puts of a deletion
/// are refused.
pub(super) const OVERDRAFT_KEY_BYTES_MAX: u64 = 2 * crate::limits::QUOTA_REWRITE_BYTES_MAX;

/// The most scopes that may be above their limit on bytes at once. Further scopes cannot grow above their limit.
pub(super) const OVERDRAFTS_MAX: usize = 16_384;

/// The *reserve* of a write rate: the seconds of it that deletions may borrow beyond the burst. Further deletions wait.
pub(super) const RESERVE_SECONDS: u64 = 30 * 60;

/// The smallest reserve in bytes, so that large objects can be deleted under a low rate, too.
pub(super) const RESERVE_BYTES_MIN: u64 = 8 << 20;

/// The shrinking rewrites of one key may borrow the reserve divided by this number. Further ones wait.
pub(super) const RESERVE_KEY_SHARE: u64 = 4;
