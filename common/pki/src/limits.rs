//! Every bound on certificates and keys. rustls bounds a chain from the network, and the callers bound their files.

use std::ops::RangeInclusive;

/// Candidates for a signer that are tried for one chain, as in Go; then the search ends.
pub const SIGNERS_MAX: usize = 100;

/// Comparisons of names with the name constraints of one CA; with more, the chain is refused.
pub const NAME_COMPARISONS_MAX: usize = 250_000;

/// Bits of an RSA key. A shorter one is weak, and a longer one makes each handshake expensive.
pub const RSA_BITS: RangeInclusive<usize> = 2048..=8192;
