//! What checksums are used for, beyond noticing damage: comparing members, and correcting a flipped bit.

pub mod digest;
pub(crate) mod bit_flip;
