//! The versions of etcd whose files this crate reads.

use std::ops::RangeInclusive;

/// The minor versions of etcd 3. 3.8 has the format of 3.7.
pub const MINORS: RangeInclusive<u32> = 4..=8;

/// The first two numbers of a version of etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    /// The first number.
    pub major: u32,
    /// The second number.
    pub minor: u32,
}

impl Version {
    /// The newest version whose files are known.
    pub const NEWEST: Self = Self { major: 3, minor: *MINORS.end() };

    /// Reads a text such as `3.7.0`. A missing number is 0, as in the files of a cluster that has no version yet.
    pub fn of(text: &str) -> Self {
        let mut numbers = text.split('.').map(|number| number.parse().unwrap_or(0));
        Self { major: numbers.next().unwrap_or(0), minor: numbers.next().unwrap_or(0) }
    }

    /// Whether it is among [`MINORS`].
    pub fn is_known(self) -> bool {
        self.major == 3 && MINORS.contains(&self.minor)
    }
}
