//! Bounds on certificates and keys. rustls limits the size of a received chain, and callers limit the size of files.

use std::ops::RangeInclusive;

/// The maximum number of candidate signers to try while building one chain, as in Go.
pub const SIGNERS_MAX: usize = 100;

/// The maximum number of comparisons between a certificate's names and a CA's name constraints. A chain that needs more
/// is refused.
pub const NAME_COMPARISONS_MAX: usize = 250_000;

/// Bits of an RSA key. A shorter one is weak, and a longer one makes each handshake expensive.
pub const RSA_BITS: RangeInclusive<usize> = 2048..=8192;
