//! Hashes for uids, generated names and tie-breaking. Stored data contains them, so they must never change. They are
//! not cryptographic.

/// Hashes bytes with the 64-bit FNV-1a of Fowler, Noll and Vo.
pub fn fnv(bytes: impl IntoIterator<Item = u8>) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x100_0000_01b3;

    let mut hash = OFFSET_BASIS;
    for byte in bytes {
        hash = (hash ^ u64::from(byte)).wrapping_mul(PRIME);
    }
    hash
}

/// Applies SplitMix64's finalizer, so that each bit of the result depends on all bits of the input.
pub fn mix(mut number: u64) -> u64 {
    number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// Formats the lowest `count` digits of a number in base 27, least significant digit first.
///
/// The alphabet is that of Kubernetes' `k8s.io/apimachinery/pkg/util/rand`. It has no vowels, so that generated names
/// contain no words.
pub fn letters(mut number: u64, count: usize) -> String {
    const ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";

    let mut text = String::with_capacity(count);
    for _ in 0..count {
        text.push(char::from(ALPHABET[(number % 27) as usize]));
        number /= 27;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_in_stored_data_never_change() {
        // FNV's own table of examples.
        assert_eq!((fnv(*b""), fnv(*b"foobar")), (0xcbf2_9ce4_8422_2325, 0x8594_4171_f739_67e8));
        assert_eq!((mix(0), mix(1)), (0, 0x5692_161d_100b_05e5));
        assert_eq!((letters(0, 5).as_str(), letters(27 * 26 + 1, 3).as_str()), ("bbbbb", "c9b"));
    }
}
