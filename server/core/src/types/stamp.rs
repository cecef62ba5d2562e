//! The author and the time of a change, which each retained version keeps for audits. No outcome depends on them.
//!
//! A stamp is in memory for every version, so it takes only eight bytes. It holds the author as a number, and the
//! replicated state has one table of the names.

use crate::limits::AUTHOR_BYTES_MAX;
use std::collections::BTreeMap;

/// The low bits of a stamp, which hold the author's number. The high bits hold the time.
const AUTHOR_BITS: u32 = 20;

/// The author's number and the time of one change; 0 if neither is known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stamp(u64);

impl Stamp {
    /// Makes a stamp. `wall_ms` is in milliseconds since 1970; an earlier time counts as unknown.
    pub fn new(wall_ms: i64, author: u32) -> Self {
        debug_assert!(author < 1 << AUTHOR_BITS, "`Authors` gives out only numbers that fit");
        let wall_ms = u64::try_from(wall_ms).unwrap_or(0);
        Self((wall_ms << AUTHOR_BITS) | u64::from(author))
    }

    /// Milliseconds since 1970; `None` if the time is unknown.
    pub fn wall_ms(self) -> Option<i64> {
        let wall_ms = (self.0 >> AUTHOR_BITS) as i64;
        (wall_ms > 0).then_some(wall_ms)
    }

    /// The author's number in [`Authors`]; 0 if it is unknown.
    pub fn author(self) -> u32 {
        (self.0 & ((1 << AUTHOR_BITS) - 1)) as u32
    }

    /// Whether the author or the time is known.
    pub fn is_known(self) -> bool {
        self.0 > 0
    }

    pub(crate) fn to_bytes(self) -> [u8; 8] {
        self.0.to_le_bytes()
    }

    pub(crate) fn from_bytes(bytes: [u8; 8]) -> Self {
        Self(u64::from_le_bytes(bytes))
    }
}

/// The names of all users that have ever written, numbered from 1. A name stays after its user is deleted, since stamps
/// still refer to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Authors {
    /// The name with the number `n` is at position `n - 1`.
    names: Vec<String>,
    numbers: BTreeMap<String, u32>,
    /// The length of all names together.
    bytes: usize,
}

impl Authors {
    /// Returns a name's number, and assigns one if the name is new. Returns 0 for the empty name, and for a new name if
    /// the table is full.
    pub fn number(&mut self, name: &str) -> u32 {
        if name.is_empty() {
            return 0;
        }
        if let Some(&number) = self.numbers.get(name) {
            return number;
        }

        let number = self.names.len() + 1;
        let is_full = self.bytes + name.len() > AUTHOR_BYTES_MAX || number >= 1 << AUTHOR_BITS;
        if is_full {
            return 0;
        }

        self.bytes += name.len();
        self.names.push(name.to_owned());
        self.numbers.insert(name.to_owned(), number as u32);
        number as u32
    }

    /// The name of a change's author; `None` if it is unknown.
    pub fn name(&self, stamp: Stamp) -> Option<&str> {
        let position = (stamp.author() as usize).checked_sub(1)?;
        self.names.get(position).map(String::as_str)
    }

    /// The stored form.
    pub fn to_meta(&self) -> Vec<String> {
        self.names.clone()
    }

    /// Decodes the stored form.
    pub fn from_meta(names: Vec<String>) -> Self {
        let mut authors = Self::default();
        for name in &names {
            authors.number(name);
        }
        authors
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn authors_keep_their_numbers_and_names_beyond_the_bound_are_unknown() {
        let mut authors = Authors::default();
        assert_eq!([authors.number(""), authors.number("a"), authors.number("b"), authors.number("a")], [0, 1, 2, 1]);
        assert_eq!(authors.number(&"x".repeat(AUTHOR_BYTES_MAX)), 0);
        let restored = Authors::from_meta(authors.to_meta());
        assert_eq!(restored, authors);
        let stamp = Stamp::new(1_766_476_800_123, 2);
        assert_eq!((restored.name(stamp), stamp.wall_ms()), (Some("b"), Some(1_766_476_800_123)));
        assert_eq!((restored.name(Stamp::default()), Stamp::default().wall_ms()), (None, None));
        assert_eq!(Stamp::from_bytes(stamp.to_bytes()), stamp);
    }
}
