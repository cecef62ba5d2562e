//! Bounds how far writes may exceed a quota rule so that Kubernetes can still update and delete objects. A *scope* is
//! the prefix or folder that a rule limits. The bounds on the rules themselves are in `crate::limits`.

/// The bytes by which a scope may grow above its limit, for each of its keys. Beyond that, even the puts that
/// Kubernetes needs to delete an object are refused.
pub(super) const OVERDRAFT_KEY_BYTES_MAX: u64 = 2 * crate::limits::QUOTA_REWRITE_BYTES_MAX;

/// The most scopes that may be above their limit on bytes at once. Further scopes cannot grow above their limit.
pub(super) const OVERDRAFTS_MAX: usize = 16_384;

/// The size of the *reserve*, in seconds of writing at the rule's rate. Deletions may borrow from the reserve once
/// their scope has used up its burst. When the reserve is used up too, deletions are refused.
pub(super) const RESERVE_SECONDS: u64 = 30 * 60;

/// The smallest reserve in bytes, so that large objects can be deleted under a low rate, too.
pub(super) const RESERVE_BYTES_MIN: u64 = 8 << 20;

/// The puts that shrink one key may borrow at most 1/n of the reserve. Further puts are refused.
pub(super) const RESERVE_KEY_SHARE: u64 = 4;
