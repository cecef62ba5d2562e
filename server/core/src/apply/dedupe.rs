//! Makes sure that a batch is applied only once.
//!
//! A member sends its batch to the leader again and again until it sees it committed. So the log may contain a batch
//! twice, and may contain a member's batches out of order. Each batch is therefore identified by its member, that
//! member's boot, and a number. The replicated state remembers the applied numbers of each member's newest boot.
//!
//! Batch numbers are consecutive, so a *window* can store them compactly: a low watermark up to which all batches are
//! applied, and the set of applied numbers above it. A batch that is lost for good leaves a gap that the watermark
//! cannot pass, so the set would grow for ever. When the set exceeds its bound, the watermark therefore skips the
//! oldest gap, and the batches in that gap can no longer be applied.

use crate::limits::DEDUPE_WINDOW_MAX;
use crate::outcome::Fatal;
use mechi_proto::mechipb;
use std::collections::{BTreeMap, BTreeSet};

/// The applied batches of each member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Windows {
    by_member: BTreeMap<u64, Window>,
}

/// The applied batches of one member's newest boot.
///
/// Invariant: every number in `above` is greater than `low + 1`, and there are at most `DEDUPE_WINDOW_MAX` of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Window {
    boot: u64,
    /// Every number up to this one is applied, or can no longer be applied.
    low: u64,
    /// The applied numbers after the first gap.
    above: BTreeSet<u64>,
}

impl Windows {
    /// Records a batch, and returns whether it is new and must be applied. Boots and numbers count up from 1.
    pub fn admit(&mut self, member: u64, boot: u64, number: u64) -> bool {
        let window = self.by_member.entry(member).or_default();

        // We no longer have the window of an earlier boot, so we cannot tell whether this batch is a duplicate.
        // Skipping it is safe: the process that proposed it has ended, so no client waits for it.
        if boot < window.boot {
            return false;
        }
        if boot > window.boot {
            *window = Window { boot, ..Window::default() };
        }
        window.admit(number)
    }

    /// The newest known boot of a member; 0 if it has never proposed anything.
    pub fn boot(&self, member: u64) -> u64 {
        self.by_member.get(&member).map_or(0, |window| window.boot)
    }

    /// The windows in their stored form, by member.
    pub fn to_meta(&self) -> Vec<mechipb::Window> {
        self.by_member
            .iter()
            .map(|(&member, window)| mechipb::Window {
                member,
                boot: window.boot,
                low: window.low,
                above: window.above.iter().copied().collect(),
            })
            .collect()
    }

    /// Decodes the stored form.
    ///
    /// # Errors
    ///
    /// [`Fatal::Bug`] if a window is malformed or a member has two windows. The data has passed its checksum, so
    /// corruption cannot be the cause.
    pub fn from_meta(meta: Vec<mechipb::Window>) -> Result<Self, Fatal> {
        let mut by_member = BTreeMap::new();
        for mechipb::Window { member, boot, low, above } in meta {
            let window = Window { boot, low, above: above.into_iter().collect() };
            if !window.is_well_formed() {
                return Err(Fatal::Bug(format!("window of member {member:x} is malformed")));
            }
            if by_member.insert(member, window).is_some() {
                return Err(Fatal::Bug(format!("member {member:x} has two windows")));
            }
        }
        Ok(Self { by_member })
    }
}

impl Window {
    fn admit(&mut self, number: u64) -> bool {
        if number <= self.low {
            return false;
        }
        let is_new = self.above.insert(number);
        self.raise_low();

        // At the bound, the batches of the oldest gap are given up.
        if self.above.len() > DEDUPE_WINDOW_MAX {
            self.low = self.above.first().expect("a set above its bound is not empty") - 1;
            self.raise_low();
        }

        debug_assert!(self.is_well_formed(), "a window keeps its invariant");
        is_new
    }

    /// Advances `low` over the consecutive numbers that follow it, and removes them from `above`.
    fn raise_low(&mut self) {
        while self.above.first() == Some(&(self.low + 1)) {
            self.above.pop_first();
            self.low += 1;
        }
    }

    fn is_well_formed(&self) -> bool {
        let begins_after_gap = self.above.first().is_none_or(|&first| first > self.low.saturating_add(1));
        begins_after_gap && self.above.len() <= DEDUPE_WINDOW_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_admitted_once_in_any_order() {
        let mut windows = Windows::default();
        for number in [1, 3, 2, 7] {
            assert!(windows.admit(9, 1, number), "{number} is new");
        }
        for number in [1, 2, 3, 7] {
            assert!(!windows.admit(9, 1, number), "{number} was seen");
        }
        assert!(windows.admit(8, 1, 1), "each member has its own window");
        assert_eq!(Windows::from_meta(windows.to_meta()).unwrap(), windows);
    }

    #[test]
    fn a_new_boot_starts_a_window_and_an_old_one_is_ignored() {
        let mut windows = Windows::default();
        assert!(windows.admit(9, 2, 5));
        assert!(!windows.admit(9, 1, 6));
        assert!(windows.admit(9, 3, 5));
        assert!(!windows.admit(9, 2, 7));
    }

    #[test]
    fn the_oldest_gap_closes_when_the_window_is_full() {
        let mut windows = Windows::default();
        let full = DEDUPE_WINDOW_MAX as u64;
        for number in 0..full {
            assert!(windows.admit(9, 1, number * 2 + 10));
        }
        assert!(windows.admit(9, 1, 2), "below the oldest kept number, and the gap is open");
        assert!(!windows.admit(9, 1, 1), "the gap closed when 2 overfilled the window");
        assert!(windows.admit(9, 1, 11), "later gaps stay open");
        assert_eq!(Windows::from_meta(windows.to_meta()).unwrap(), windows);
    }

    #[test]
    fn a_malformed_window_is_refused() {
        let window = |low, above| mechipb::Window { member: 1, boot: 1, low, above };
        assert!(Windows::from_meta(vec![window(3, vec![4])]).is_err());
        assert!(Windows::from_meta(vec![window(3, vec![0])]).is_err());
        assert!(Windows::from_meta(vec![window(3, vec![]), window(3, vec![])]).is_err());
    }
}
