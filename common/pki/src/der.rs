//! A minimal DER reader, for keys and for the certificate extensions that we parse ourselves.
//!
//! A DER element consists of a tag, the length of its content, and the content. A sequence contains further elements.

pub(crate) const INTEGER: u8 = 0x02;
pub(crate) const BIT_STRING: u8 = 0x03;
pub(crate) const OCTET_STRING: u8 = 0x04;
pub(crate) const NULL: u8 = 0x05;
pub(crate) const OID: u8 = 0x06;
pub(crate) const SEQUENCE: u8 = 0x30;

/// The tag of the explicit field `[number]`.
pub(crate) const fn explicit(number: u8) -> u8 {
    0xa0 | number
}

/// The tag of the implicit field `[number]` of a primitive type.
pub(crate) const fn implicit(number: u8) -> u8 {
    0x80 | number
}

/// Reads elements in order. Its methods return `None` if the next element is malformed or has an unexpected tag.
#[derive(Clone, Copy, Default)]
pub(crate) struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    pub(crate) fn new(der: &'a [u8]) -> Self {
        Self { rest: der }
    }

    /// The bytes that are not read yet.
    pub(crate) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// The tag of the next element.
    pub(crate) fn peek_tag(&self) -> Option<u8> {
        self.rest.first().copied()
    }

    /// Takes the next element if it has this tag, and returns its content. Otherwise it takes nothing.
    pub(crate) fn take(&mut self, tag: u8) -> Option<&'a [u8]> {
        let after_tag = self.rest.strip_prefix(&[tag])?;
        let (length, after_length) = split_length(after_tag)?;
        let (content, rest) = after_length.split_at_checked(length)?;
        self.rest = rest;
        Some(content)
    }

    /// Takes the next element if it has this tag, and returns a reader of the elements in it.
    pub(crate) fn enter(&mut self, tag: u8) -> Option<Self> {
        self.take(tag).map(Self::new)
    }

    /// Takes the next element, and returns its tag and content.
    pub(crate) fn any(&mut self) -> Option<(u8, &'a [u8])> {
        let tag = self.peek_tag()?;
        Some((tag, self.take(tag)?))
    }

    /// Takes a bit string of whole bytes.
    pub(crate) fn bits(&mut self) -> Option<&'a [u8]> {
        // The first byte counts the unused bits at the end.
        self.take(BIT_STRING)?.strip_prefix(&[0])
    }

    /// Takes an integer that is not negative, and returns its bytes without leading zeros.
    pub(crate) fn unsigned(&mut self) -> Option<&'a [u8]> {
        let integer = self.take(INTEGER)?;
        if is_unsigned(integer) { Some(without_leading_zeros(integer)) } else { None }
    }
}

/// Splits off a length. A length below 128 is a single byte. Otherwise the first byte is `0x80 + n`, and the next `n`
/// bytes hold the length.
fn split_length(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let (&first, rest) = bytes.split_first()?;
    match first {
        0..=0x7f => Some((usize::from(first), rest)),
        0x81..=0x84 => {
            let (digits, rest) = rest.split_at_checked(usize::from(first - 0x80))?;
            Some((saturating_number(digits), rest))
        }
        _ => None,
    }
}

/// Whether the content of an integer is a number that is not negative.
pub(crate) fn is_unsigned(integer: &[u8]) -> bool {
    integer.first().is_some_and(|first| *first < 0x80)
}

/// The value of a big-endian number, or `usize::MAX` if it is larger.
pub(crate) fn saturating_number(bytes: &[u8]) -> usize {
    bytes.iter().fold(0, |number: usize, byte| number.saturating_mul(256).saturating_add(usize::from(*byte)))
}

/// A big-endian number without its leading zeros.
pub(crate) fn without_leading_zeros(number: &[u8]) -> &[u8] {
    let zeros = number.iter().take_while(|byte| **byte == 0).count();
    &number[zeros..]
}

/// Encodes one element.
pub(crate) fn encode(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = content.len().to_be_bytes();
    let length = without_leading_zeros(&length);
    if content.len() < 0x80 {
        [&[tag, content.len() as u8], content].concat()
    } else {
        [&[tag, 0x80 | length.len() as u8], length, content].concat()
    }
}
