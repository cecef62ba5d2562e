//! Decodes HPACK's Huffman code (RFC 7541, 5.2). The crate `h2` has a decoder too, but keeps it private.
//!
//! The code is *canonical*: its code words (the bit patterns of the symbols) are consecutive numbers, ordered by their
//! length and then by their symbol. So the lengths alone define it, and decoding needs no tree. When the words are
//! left-aligned in 32 bits, all words of one length cover a contiguous range of numbers. The decoder reads the next 32
//! bits of input as a number. The range that contains this number gives the word's length, and the offset within the
//! range identifies the word.

/// The length of the code word for each byte value (RFC 7541, appendix B). The last entry is for the end-of-string
/// symbol, which must not occur in the input.
#[rustfmt::skip]
pub const WORD_BITS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28, 28, 28, 28, 28, 28,
    28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12,
    10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6, 15, 5, 6,
    5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22,
    22, 23, 22, 23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22, 21, 20,
    22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28,
    27, 27, 27, 20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28,
    27, 27, 27, 27, 27, 26, 30,
];

const SHORTEST_WORD_BITS: usize = 5;
const LONGEST_WORD_BITS: usize = 30;

/// The tables for decoding, computed from [`WORD_BITS`].
struct Code {
    /// The symbols in the order of their words.
    symbols: [u16; 257],
    /// For each length, the number of words of at most that length.
    counts: [usize; LONGEST_WORD_BITS + 1],
    /// For each length, the end of its range: the lowest number of 32 bits that begins with a longer word.
    range_ends: [u64; LONGEST_WORD_BITS + 1],
}

static CODE: Code = Code::new();

impl Code {
    const fn new() -> Self {
        let mut code =
            Self { symbols: [0; 257], counts: [0; LONGEST_WORD_BITS + 1], range_ends: [0; LONGEST_WORD_BITS + 1] };
        let mut count = 0;
        let mut range_end = 0;

        // A `const fn` cannot use `for`.
        let mut word_bits = SHORTEST_WORD_BITS;
        while word_bits <= LONGEST_WORD_BITS {
            let mut symbol = 0;
            while symbol < WORD_BITS.len() {
                if WORD_BITS[symbol] as usize == word_bits {
                    code.symbols[count] = symbol as u16;
                    count += 1;
                    range_end += 1 << (32 - word_bits);
                }
                symbol += 1;
            }

            code.counts[word_bits] = count;
            code.range_ends[word_bits] = range_end;
            word_bits += 1;
        }
        code
    }

    /// The length of the word with which 32 bits of input begin.
    fn word_bits(&self, input: u64) -> Option<usize> {
        (SHORTEST_WORD_BITS..=LONGEST_WORD_BITS).find(|bits| input < self.range_ends[*bits])
    }

    /// The symbol of the code word at the start of `input`, given the word's length.
    fn symbol(&self, input: u64, word_bits: usize) -> u16 {
        let range_start = self.range_ends[word_bits - 1];
        let rank = ((input - range_start) >> (32 - word_bits)) as usize;
        self.symbols[self.counts[word_bits - 1] + rank]
    }
}

/// Appends the decoded bytes to `text`. Returns `None` if the code or its padding is invalid.
pub(super) fn decode(mut coded: &[u8], text: &mut Vec<u8>) -> Option<()> {
    // The unread bits are the highest bits of `window`. The others are zeros.
    let mut window = 0_u64;
    let mut unread_bits = 0;

    loop {
        // Fill the window while it has room for a byte.
        while unread_bits <= 56
            && let Some(byte) = coded.split_off_first()
        {
            window |= u64::from(*byte) << (56 - unread_bits);
            unread_bits += 8;
        }

        let input = window >> 32;
        let word_bits = CODE.word_bits(input)?;
        if word_bits > unread_bits {
            // No whole word is left. The rest must be padding, which is fewer than eight ones.
            let is_padding = unread_bits < 8 && window.leading_ones() as usize == unread_bits;
            return is_padding.then_some(());
        }

        // The conversion fails only for the end-of-string symbol, 256, which is invalid in the input.
        text.push(u8::try_from(CODE.symbol(input, word_bits)).ok()?);
        window <<= word_bits;
        unread_bits -= word_bits;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(coded: &[u8]) -> Option<Vec<u8>> {
        let mut text = Vec::new();
        decode(coded, &mut text).map(|()| text)
    }

    #[test]
    fn padding_must_be_less_than_a_byte_of_ones() {
        // The word of `a` is 00011.
        assert_eq!(decoded(&[0b0001_1111]), Some(b"a".to_vec()));
        assert_eq!(decoded(&[]), Some(Vec::new()));
        for invalid in [&[0b0001_1110][..], &[0b0001_1111, 0xff], &[0xff; 4]] {
            assert_eq!(decoded(invalid), None, "{invalid:?}");
        }
    }
}
