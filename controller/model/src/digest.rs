//! Hashes for uids, generated names and tie-breaking. Stored data contains them, so they must never change. They are
//! not cryptographic.

/// Sixty-four bits of FNV-1a.
///
/// - Source: Fowler, Noll and Vo, whose offset and prime for 64 bits these are.
pub fn fnv(bytes: impl IntoIterator<Item = u8>) -> u64 {
    let byte = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    bytes.into_iter().fold(0xcbf2_9ce4_8422_2325, byte)
}

/// SplitMix64's finalizer: each bit of the result depends on all bits of the input.
pub fn mix(mut number: u64) -> u64 {
    number = (number ^ number >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    number = (number ^ number >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ number >> 31
}

/// The number's lowest `count` digits to base 27, as letters and digits.
///
/// - Source: Kubernetes' `k8s.io/apimachinery/pkg/util/rand`: without vowels, so that names contain no words.
pub fn letters(mut number: u64, count: usize) -> String {
    const LETTERS: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";
    let digit = || {
        let letter = LETTERS[(number % 27) as usize];
        number /= 27;
        char::from(letter)
    };
    std::iter::repeat_with(digit).take(count).collect()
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
