//! Decodes and encodes HPACK (RFC 7541), the compression of HTTP/2's headers, for names and values of any bytes.
//!
//! The decoder of the crate `h2` cannot be used: it is private, and ends the connection at a field that HTTP forbids.
//!
//! A header block is a sequence of fields. A field is either an index into a table, or a literal, which the sender may
//! also add to the table. The table has a static part, and a dynamic part that lives as long as the connection.

use super::huffman;
use crate::api::grpc::limits::HEADER_BYTES_MAX;
use crate::config::limits::TABLE_BYTES_MAX;
use std::collections::VecDeque;

/// The bytes that the RFC adds to a field's name and value when it computes the size of the dynamic table or of a
/// header list.
const FIELD_OVERHEAD_BYTES: usize = 32;

/// The static table (RFC 7541, appendix A).
#[rustfmt::skip]
pub const STATIC: [(&str, &str); 61] = [
    (":authority", ""), (":method", "GET"), (":method", "POST"), (":path", "/"), (":path", "/index.html"),
    (":scheme", "http"), (":scheme", "https"), (":status", "200"), (":status", "204"), (":status", "206"),
    (":status", "304"), (":status", "400"), (":status", "404"), (":status", "500"), ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"), ("accept-language", ""), ("accept-ranges", ""), ("accept", ""),
    ("access-control-allow-origin", ""), ("age", ""), ("allow", ""), ("authorization", ""), ("cache-control", ""),
    ("content-disposition", ""), ("content-encoding", ""), ("content-language", ""), ("content-length", ""),
    ("content-location", ""), ("content-range", ""), ("content-type", ""), ("cookie", ""), ("date", ""), ("etag", ""),
    ("expect", ""), ("expires", ""), ("from", ""), ("host", ""), ("if-match", ""), ("if-modified-since", ""),
    ("if-none-match", ""), ("if-range", ""), ("if-unmodified-since", ""), ("last-modified", ""), ("link", ""),
    ("location", ""), ("max-forwards", ""), ("proxy-authenticate", ""), ("proxy-authorization", ""), ("range", ""),
    ("referer", ""), ("refresh", ""), ("retry-after", ""), ("server", ""), ("set-cookie", ""),
    ("strict-transport-security", ""), ("transfer-encoding", ""), ("user-agent", ""), ("vary", ""), ("via", ""),
    ("www-authenticate", ""),
];

/// The error for a header list above [`HEADER_BYTES_MAX`].
pub(super) const TOO_LARGE: &str = "the headers of a request exceed 16 MiB";

const TRUNCATED: &str = "an HPACK block ends within a field";

/// The kinds of items in a header block (RFC 7541, 6). The highest bits of an item's first byte tell its kind, and an
/// integer begins in the other bits.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// A field from the table. The integer is its index.
    Indexed,
    /// A literal field that is added to the table. The integer is the index of its name, or 0 if the name follows.
    LiteralWithIndexing,
    /// A new size of the dynamic table.
    TableSize,
    /// A literal field that is not added to the table. The integer is the index of its name, or 0 if the name follows.
    Literal,
}

impl Kind {
    fn of(first_byte: u8) -> Self {
        match first_byte.leading_zeros() {
            0 => Self::Indexed,
            1 => Self::LiteralWithIndexing,
            2 => Self::TableSize,
            _ => Self::Literal,
        }
    }

    /// The bits of the first byte that belong to the integer.
    fn prefix_bits(self) -> u32 {
        match self {
            Self::Indexed => 7,
            Self::LiteralWithIndexing => 6,
            Self::TableSize => 5,
            Self::Literal => 4,
        }
    }
}

/// Decodes the header blocks of one connection. It must get all of them, in order.
pub struct Decoder {
    /// The dynamic table, newest entry first.
    table: VecDeque<TableEntry>,
    /// The size of `table`, as the RFC counts it.
    table_bytes: usize,
    table_bytes_max: usize,
}

struct TableEntry {
    /// The name, followed by the value.
    field: Box<[u8]>,
    name_bytes: usize,
}

impl Default for Decoder {
    fn default() -> Self {
        Self { table: VecDeque::new(), table_bytes: 0, table_bytes_max: TABLE_BYTES_MAX }
    }
}

impl Decoder {
    /// Calls `each` with the name and value of each field.
    ///
    /// # Errors
    ///
    /// The block is invalid or too large. The decoder is then out of step with the sender, and must not be used again.
    pub fn decode(&mut self, mut block: &[u8], mut each: impl FnMut(&[u8], &[u8])) -> Result<(), &'static str> {
        let mut literal = Vec::new();
        let mut list_bytes = 0;

        while let Some(&first_byte) = block.first() {
            let kind = Kind::of(first_byte);
            let integer = read_integer(&mut block, kind.prefix_bits())?;

            let (name, value) = match kind {
                Kind::Indexed => self.field_at(integer)?,
                Kind::Literal | Kind::LiteralWithIndexing => {
                    let name_bytes = self.read_literal(integer, &mut block, &mut literal)?;
                    if kind == Kind::LiteralWithIndexing {
                        self.insert(TableEntry { field: literal.as_slice().into(), name_bytes });
                    }
                    literal.split_at(name_bytes)
                }
                Kind::TableSize => {
                    self.resize(integer)?;
                    continue;
                }
            };

            list_bytes += name.len() + value.len() + FIELD_OVERHEAD_BYTES;
            if list_bytes > HEADER_BYTES_MAX as usize {
                return Err(TOO_LARGE);
            }
            each(name, value);
        }
        Ok(())
    }

    /// Replaces the content of `field` by the name and value of a literal. Returns the length of the name.
    fn read_literal(&self, name_index: usize, block: &mut &[u8], field: &mut Vec<u8>) -> Result<usize, &'static str> {
        field.clear();
        field.reserve(128);

        if name_index == 0 {
            read_string(block, field)?;
        } else {
            let (name, _) = self.field_at(name_index)?;
            field.extend_from_slice(name);
        }
        let name_bytes = field.len();

        read_string(block, field)?;
        Ok(name_bytes)
    }

    /// Looks up a name and value. Indexes count from 1, through the static table and then the dynamic one.
    fn field_at(&self, index: usize) -> Result<(&[u8], &[u8]), &'static str> {
        const OUTSIDE: &str = "an HPACK index is outside the table";

        let position = index.checked_sub(1).ok_or(OUTSIDE)?;
        if let Some((name, value)) = STATIC.get(position) {
            return Ok((name.as_bytes(), value.as_bytes()));
        }

        let entry = self.table.get(position - STATIC.len()).ok_or(OUTSIDE)?;
        Ok(entry.field.split_at(entry.name_bytes))
    }

    fn insert(&mut self, entry: TableEntry) {
        self.table_bytes += entry.field.len() + FIELD_OVERHEAD_BYTES;
        self.table.push_front(entry);
        self.evict();
    }

    fn resize(&mut self, table_bytes_max: usize) -> Result<(), &'static str> {
        if table_bytes_max > TABLE_BYTES_MAX {
            return Err("an HPACK table is larger than the settings allow");
        }

        self.table_bytes_max = table_bytes_max;
        self.evict();
        Ok(())
    }

    /// Removes the oldest entries until the table fits its size.
    fn evict(&mut self) {
        while self.table_bytes > self.table_bytes_max
            && let Some(oldest) = self.table.pop_back()
        {
            self.table_bytes -= oldest.field.len() + FIELD_OVERHEAD_BYTES;
        }
        debug_assert!(self.table_bytes <= self.table_bytes_max, "an empty table counts no bytes");
    }
}

/// Reads an integer that begins in the lowest `prefix_bits` of a byte (RFC 7541, 5.1).
///
/// If those bits are all ones, the rest follows in groups of seven bits, lowest first. The highest bit of each byte
/// says whether another group follows.
fn read_integer(block: &mut &[u8], prefix_bits: u32) -> Result<usize, &'static str> {
    let prefix_mask = (1_u64 << prefix_bits) - 1;
    let mut integer = u64::from(*block.split_off_first().ok_or(TRUNCATED)?) & prefix_mask;
    if integer < prefix_mask {
        return Ok(integer as usize);
    }

    for shift in (0..63).step_by(7) {
        let byte = *block.split_off_first().ok_or(TRUNCATED)?;
        integer += u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(usize::try_from(integer).unwrap_or(usize::MAX));
        }
    }
    Err("an HPACK integer has more than 63 bits")
}

/// Reads a string, and appends it to `text` (RFC 7541, 5.2).
fn read_string(block: &mut &[u8], text: &mut Vec<u8>) -> Result<(), &'static str> {
    let is_huffman_coded = block.first().is_some_and(|first_byte| first_byte & 0x80 != 0);
    let length = read_integer(block, 7)?;
    let bytes = block.split_off(..length).ok_or(TRUNCATED)?;

    if is_huffman_coded {
        return huffman::decode(bytes, text).ok_or("an HPACK string has an invalid Huffman code");
    }
    text.extend_from_slice(bytes);
    Ok(())
}

/// Appends a field that uses neither the dynamic table nor the Huffman code.
pub(super) fn put_field(block: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    const LITERAL_WITH_NAME: u8 = 0;

    block.push(LITERAL_WITH_NAME);
    put_string(block, name);
    put_string(block, value);
}

/// Appends a string without the Huffman code.
pub(super) fn put_string(block: &mut Vec<u8>, text: &[u8]) {
    put_length(block, text.len());
    block.extend_from_slice(text);
}

/// Appends the length of a string: an integer with a prefix of seven bits, as [`read_integer`] describes it.
fn put_length(block: &mut Vec<u8>, length: usize) {
    if length < 0x7f {
        block.push(length as u8);
        return;
    }

    block.push(0x7f);
    let mut rest = length - 0x7f;
    while rest > 0x7f {
        block.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    block.push(rest as u8);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    type Fields = Vec<(Vec<u8>, Vec<u8>)>;

    fn decoded(block: &[u8]) -> Result<Fields, &'static str> {
        let mut fields = Vec::new();
        Decoder::default().decode(block, |name, value| fields.push((name.to_vec(), value.to_vec()))).map(|()| fields)
    }

    proptest! {
        #[test]
        fn fields_of_any_bytes_are_read_back(name: Vec<u8>, length in 0..20_000_usize) {
            let (mut block, value) = (Vec::new(), vec![0xff; length]);
            put_field(&mut block, &name, &value);
            prop_assert_eq!(decoded(&block), Ok(vec![(name, value)]));
        }
    }

    #[test]
    fn a_small_block_that_repeats_a_large_entry_is_refused_at_the_bound() {
        let mut block = Vec::new();
        put_field(&mut block, b"x", &[b'v'; 4_000]);
        block[0] = 0x40;
        block.extend([0x80 | 62; 5_000]);
        assert_eq!(Decoder::default().decode(&block, |_, _| {}), Err(TOO_LARGE));
    }
}
