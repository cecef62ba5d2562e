//! Why a quota rule refuses a write.

use crate::limits::{QUOTA_BURST_SECONDS, QUOTA_PREFIX_BYTES_MAX};
use bytes::Bytes;
use std::fmt;

/// One of the limits of a rule.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Limit {
    /// The number of live keys.
    #[default]
    Keys,
    /// The bytes of their newest versions.
    Bytes,
    /// Written bytes per second.
    WriteRate,
}

/// A limit that a write would exceed. Clients match on the beginning of its error message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Excess {
    /// The prefix or folder that the limit is for.
    pub prefix: Bytes,
    /// The kind of limit.
    pub kind: Limit,
    /// Its value in the rule.
    pub limit: u64,
    /// The usage before the write. For a write rate, this is the used part of the burst allowance, in bytes.
    pub used: u64,
    /// The keys or bytes that the write would add.
    pub added: u64,
}

impl Excess {
    /// Describes an excess. Only the beginning of `prefix` is kept, since it comes from a request and can be very long.
    pub fn new(prefix: &[u8], kind: Limit, limit: u64, (used, added): (u64, u64)) -> Self {
        Self {
            prefix: Bytes::copy_from_slice(&prefix[..prefix.len().min(QUOTA_PREFIX_BYTES_MAX)]),
            kind,
            limit,
            used,
            added,
        }
    }
}

impl fmt::Display for Excess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = self.prefix.escape_ascii();
        let Self { limit, used, added, .. } = *self;

        match self.kind {
            Limit::Keys | Limit::Bytes => {
                let unit = if self.kind == Limit::Keys { "keys" } else { "bytes" };
                let advice = if added > limit { "raise the rule" } else { "delete keys, or raise the rule" };
                write!(
                    f,
                    "prefix quota exceeded: {prefix} has {used} of {limit} {unit}, and this adds {added}; {advice}"
                )
            }
            Limit::WriteRate => {
                let burst = limit.saturating_mul(QUOTA_BURST_SECONDS);
                // The usage drains at `limit` bytes per second. Compute when it is back within the burst allowance.
                let seconds = used.saturating_sub(burst) / limit.max(1) + 1;
                write!(
                    f,
                    "prefix write rate exceeded: {prefix} has a limit of {limit} bytes/s, and has used {used} of its \
                     burst of {burst} bytes; retry in {seconds} s"
                )
            }
        }
    }
}
