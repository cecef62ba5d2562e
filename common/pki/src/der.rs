//! Walks through DER, for keys and for the certificate extensions that x509-parser reads more leniently than Go.
//!
//! A DER element consists of a tag, the length of its content, and the content. A sequence contains further elements.

use x509_parser::asn1_rs::{Any, FromDer};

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
        if self.peek_tag() != Some(tag) {
            return None;
        }
        let (rest, element) = Any::from_der(self.rest).ok()?;
        self.rest = rest;
        Some(element.data)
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

/// Whether the content of an integer is a number that is not negative.
pub(crate) fn is_unsigned(integer: &[u8]) -> bool {
    integer.first().is_some_and(|first| *first < 0x80)
}

/// The value of a big-endian number, or `usize::MAX` if it is larger.
pub(crate) fn saturating_number(bytes: &[u8]) -> usize {
    bytes.iter().fold(0, |number: usize, byte| number.saturating_mul(256).saturating_add(usize::from(*byte)))
}

/// A big-endian number without its leading zeros.
fn without_leading_zeros(number: &[u8]) -> &[u8] {
    let zeros = number.iter().take_while(|byte| **byte == 0).count();
    &number[zeros..]
}
