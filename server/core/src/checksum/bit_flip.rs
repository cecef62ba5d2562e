//! Corrects a single flipped bit, by the change that it has made to a CRC-32.
//!
//! A CRC is linear. Flipping one bit changes it by a value that depends only on the bit's distance from the end, and
//! not on the data. So the XOR of the computed CRC and the stored one tells which bit has flipped.

/// The reflected polynomial of CRC-32.
const POLYNOMIAL: u32 = 0xedb8_8320;

/// Finds the flipped bit in `bytes` and flips it back. `difference` is the computed CRC XOR the stored CRC. Returns
/// false if no single bit explains it.
///
/// Other damage is mistaken for a flipped bit with a probability of `8 * bytes.len()` in 2^32.
pub(crate) fn correct(bytes: &mut [u8], difference: u32) -> bool {
    // Flipping the last bit XORs the CRC with the polynomial. The effect of each earlier bit follows from that by one
    // more shift of the CRC register.
    let mut change = POLYNOMIAL;
    for bit in (0..8 * bytes.len()).rev() {
        if change == difference {
            bytes[bit / 8] ^= 1 << (bit % 8);
            return true;
        }
        change = (change >> 1) ^ ((change & 1) * POLYNOMIAL);
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_single_bit_is_corrected_and_two_are_not() {
        let intact = *b"a record";
        for (at, bits) in (0..8).flat_map(|at| [1, 2, 64, 128, 3].map(|bits: u8| (at, bits))) {
            let mut bytes = intact;
            bytes[at] ^= bits;
            let difference = crc32fast::hash(&bytes) ^ crc32fast::hash(&intact);
            assert_eq!((correct(&mut bytes, difference), bytes == intact), (bits != 3, bits != 3));
        }
    }
}
