//! Patterns for names that differ in each run, such as `persistentvolumes//pvc-{random}`.
//!
//! [`RANDOM`] stands for one word: a UUID, or a run of letters and digits. A fault with a pattern counts the steps of
//! all matching objects together. Each of these objects also keeps its own count.

/// The wildcard.
pub const RANDOM: &str = "{random}";

const UUID_SHAPE: &str = "xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx";

/// Whether a pattern matches a whole name.
pub fn matches(pattern: &str, name: &str) -> bool {
    let mut found = tokens(name);
    let is_prefix = tokens(pattern)
        .all(|wanted| found.next().is_some_and(|token| token == wanted || (wanted == RANDOM && is_word(token))));
    is_prefix && found.next().is_none()
}

/// Splits a text into words, wildcards, and the single characters between them.
pub fn tokens(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let length = if text.starts_with(RANDOM) {
            RANDOM.len()
        } else if text.get(..UUID_SHAPE.len()).is_some_and(is_uuid) {
            UUID_SHAPE.len()
        } else if is_word(text) {
            text.bytes().take_while(u8::is_ascii_alphanumeric).count()
        } else {
            text.chars().next()?.len_utf8()
        };

        let (token, rest) = text.split_at(length);
        text = rest;
        Some(token)
    })
}

/// Whether [`RANDOM`] can stand for a token.
pub fn is_word(token: &str) -> bool {
    token.starts_with(|letter: char| letter.is_ascii_alphanumeric())
}

/// Whether a token has the form of a uid.
pub fn is_uuid(token: &str) -> bool {
    let fits = |(byte, shape): (u8, u8)| if shape == b'x' { byte.is_ascii_hexdigit() } else { byte == shape };
    token.len() == UUID_SHAPE.len() && token.bytes().zip(UUID_SHAPE.bytes()).all(fits)
}
