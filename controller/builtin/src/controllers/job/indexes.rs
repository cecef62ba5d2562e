//! Sets of completion indexes, in the form of a Job's status: `1,3-5,7`.

use std::fmt;

/// A set of indexes.
#[derive(Clone, Debug, Default)]
pub(super) struct Indexes {
    /// In ascending order. No two of them overlap or touch.
    intervals: Vec<Interval>,
}

/// The indexes from `first` to `last`, including both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Interval {
    first: i64,
    last: i64,
}

impl Indexes {
    /// Reads the indexes below `end`. It skips malformed parts, since users can write the text.
    pub(super) fn parse(text: &str, end: i64) -> Self {
        let intervals = text.split(',').filter_map(|part| Interval::parse(part, end)).collect();
        let mut indexes = Self { intervals };
        indexes.normalize();
        indexes
    }

    pub(super) fn insert(&mut self, index: i64) {
        self.intervals.push(Interval { first: index, last: index });
        self.normalize();
    }

    /// Sorts the intervals, and joins those that overlap or touch.
    fn normalize(&mut self) {
        self.intervals.sort_unstable();

        let mut joined: Vec<Interval> = Vec::new();
        for &interval in &self.intervals {
            assert!(interval.first <= interval.last, "{interval:?} is empty");
            match joined.last_mut() {
                Some(previous) if interval.first <= previous.last + 1 => {
                    previous.last = previous.last.max(interval.last)
                }
                _ => joined.push(interval),
            }
        }
        self.intervals = joined;
    }

    pub(super) fn contains(&self, index: i64) -> bool {
        self.interval_end(index).is_some()
    }

    /// The last index of the interval that contains `index`.
    pub(super) fn interval_end(&self, index: i64) -> Option<i64> {
        let interval = self.intervals_from(index).first()?;
        (interval.first <= index).then_some(interval.last)
    }

    /// The intervals that end at `index` or later.
    fn intervals_from(&self, index: i64) -> &[Interval] {
        let position = self.intervals.partition_point(|interval| interval.last < index);
        &self.intervals[position..]
    }

    pub(super) fn count(&self) -> i64 {
        self.intervals.iter().map(|interval| interval.last - interval.first + 1).sum()
    }

    /// The number of indexes that both sets have.
    pub(super) fn count_shared(&self, other: &Self) -> i64 {
        let mut shared = 0;
        for ours in &self.intervals {
            for theirs in other.intervals_from(ours.first).iter().take_while(|theirs| theirs.first <= ours.last) {
                shared += ours.last.min(theirs.last) - ours.first.max(theirs.first) + 1;
            }
        }
        shared
    }
}

impl Interval {
    /// Reads `3-5` or `7`, and cuts it off before `end`. `None` if it is malformed, or if nothing is left.
    fn parse(text: &str, end: i64) -> Option<Self> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        let first = first.parse::<i64>().ok()?;
        let last = last.parse::<i64>().ok()?.min(end - 1);
        (first <= last).then_some(Self { first, last })
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, Interval { first, last }) in self.intervals.iter().enumerate() {
            if position > 0 {
                f.write_str(",")?;
            }
            // Kubernetes writes a range only for three indexes or more.
            match last - first {
                0 => write!(f, "{first}")?,
                1 => write!(f, "{first},{last}")?,
                _ => write!(f, "{first}-{last}")?,
            }
        }
        Ok(())
    }
}
