//! Fingerprints of a value that tell whether another value is a copy or a hash of it, in any usual encoding.
//!
//! They stand in for a Secret's values, which a [`State`](super::State) does not keep.

use crate::limits::{RELATED_VALUE_BYTES_MAX, RELATED_VALUE_BYTES_MIN};
use aws_lc_rs::digest;
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use md5::{Digest as _, Md5};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

/// The sizes of MD5, SHA-1, and the four of SHA-2.
const DIGEST_BYTES: [usize; 6] = [16, 20, 28, 32, 48, 64];

/// Digests are compared by so many of their first bytes, since labels and names often hold only the start of one.
const HEAD_BYTES: usize = 4;

/// A Secret's value is base64, and may contain a text that is encoded again.
const ENCODINGS_MAX: usize = 2;

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub(super) struct Forms {
    /// Whether the value is too long to equal another one by chance.
    pub(super) is_long: bool,
    /// The value, and what it decodes to.
    pub(super) readings: BTreeSet<u64>,
    /// The heads of the digests of its readings.
    pub(super) digests: BTreeSet<u64>,
    /// The heads of the digests that the value itself may spell.
    pub(super) heads: BTreeSet<u64>,
    /// Its readings without their digits. Two times or counters share one.
    pub(super) skeletons: BTreeSet<u64>,
}

impl Forms {
    pub(super) fn of(value: &str) -> Self {
        let mut forms = Self { is_long: value.len() >= RELATED_VALUE_BYTES_MIN, ..Self::default() };
        if value.len() > RELATED_VALUE_BYTES_MAX {
            forms.add_reading(value.as_bytes());
        } else {
            forms.add(value.as_bytes(), ENCODINGS_MAX);
        }
        forms
    }

    fn add_reading(&mut self, bytes: &[u8]) {
        self.readings.insert(fingerprint(bytes));
        if let Ok(text) = str::from_utf8(bytes) {
            self.skeletons.insert(fingerprint(text.replace(|letter: char| letter.is_ascii_digit(), "").as_bytes()));
        }
    }

    fn add(&mut self, bytes: &[u8], encodings_left: usize) {
        self.add_reading(bytes);
        self.add_digests(bytes);

        let Ok(text) = str::from_utf8(bytes) else { return };
        // Shell scripts add and drop a final newline.
        let line = text.strip_suffix('\n').unwrap_or(text);
        self.add_reading(line.as_bytes());
        self.add_digests(if line == text { format!("{line}\n") } else { line.to_owned() }.as_bytes());
        if encodings_left == 0 {
            return;
        }

        let encoded = without_algorithm(line);
        self.add_hex_heads(encoded);
        if let Some(decoded) = from_base64(encoded).filter(|decoded| decoded.len() >= HEAD_BYTES) {
            if DIGEST_BYTES.contains(&decoded.len()) {
                self.heads.insert(head(&decoded));
            }
            self.add(&decoded, encodings_left - 1);
        }
        if let Some(decoded) = from_hex(encoded).filter(|decoded| decoded.len() >= HEAD_BYTES) {
            self.add(&decoded, encodings_left - 1);
        }
    }

    fn add_digests(&mut self, bytes: &[u8]) {
        self.digests.insert(head(&Md5::digest(bytes)));
        for algorithm in
            [&digest::SHA1_FOR_LEGACY_USE_ONLY, &digest::SHA224, &digest::SHA256, &digest::SHA384, &digest::SHA512]
        {
            self.digests.insert(head(digest::digest(algorithm, bytes).as_ref()));
        }
    }

    fn add_hex_heads(&mut self, text: &str) {
        // A digest that was printed as a number has lost its leading zeros.
        let lost_zeros = DIGEST_BYTES.iter().filter_map(|bytes| (2 * bytes).checked_sub(text.len()));
        for zeros in lost_zeros.filter(|zeros| *zeros < 2 * HEAD_BYTES).chain([0]) {
            let padded = "0".repeat(zeros) + text;
            if let Some(bytes) = padded.get(..2 * HEAD_BYTES).and_then(from_hex) {
                self.heads.insert(head(&bytes));
            }
        }
    }
}

/// Removes a prefix such as `sha256:`, `sha384-` or `{SHA}`.
fn without_algorithm(text: &str) -> &str {
    let Some((prefix, rest)) = text.split_once([':', '-', '}']) else { return text };
    let name = prefix.trim_start_matches('{').to_ascii_lowercase();
    let is_algorithm = matches!(name.trim_end_matches(|letter: char| letter.is_ascii_digit()), "md" | "sha");
    if is_algorithm { rest } else { text }
}

/// Accepts both alphabets, with or without padding.
fn from_base64(text: &str) -> Option<Vec<u8>> {
    BASE64_STANDARD_NO_PAD.decode(text.trim_end_matches('=').replace('-', "+").replace('_', "/")).ok()
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digit = |letter: u8| char::from(letter).to_digit(16);
    let (pairs, []) = text.as_bytes().as_chunks::<2>() else { return None };
    pairs.iter().map(|[high, low]| Some((digit(*high)? * 16 + digit(*low)?) as u8)).collect()
}

fn head(digest: &[u8]) -> u64 {
    fingerprint(&digest[..HEAD_BYTES])
}

fn fingerprint(bytes: &[u8]) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(bytes)
}
