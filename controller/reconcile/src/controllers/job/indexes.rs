//! Sets of completion indexes, in the form of a Job's status: `1,3-5,7`.

use std::fmt;

/// Ascending, disjoint intervals with their first and last index.
#[derive(Clone, Debug, Default)]
pub(super) struct Indexes(Vec<(i64, i64)>);

impl Indexes {
    /// Keeps the indexes below `end`. Malformed parts are skipped.
    pub(super) fn parse(text: &str, end: i64) -> Self {
        let interval = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            Some((first.parse::<i64>().ok()?, last.parse::<i64>().ok()?.min(end - 1)))
        };
        let mut indexes = Self(text.split(',').filter_map(interval).filter(|(first, last)| first <= last).collect());
        indexes.join();
        indexes
    }

    fn join(&mut self) {
        self.0.sort_unstable();
        self.0.dedup_by(|next, before| {
            let touches = next.0 <= before.1 + 1;
            if touches {
                before.1 = before.1.max(next.1);
            }
            touches
        });
    }

    pub(super) fn insert(&mut self, index: i64) {
        self.0.push((index, index));
        self.join();
    }

    /// The last index of the interval that contains `index`.
    pub(super) fn end_of(&self, index: i64) -> Option<i64> {
        let interval = self.0.get(self.0.partition_point(|(_, last)| *last < index))?;
        (interval.0 <= index).then_some(interval.1)
    }

    pub(super) fn count(&self) -> i64 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    /// The number of indexes that both have.
    pub(super) fn shared(&self, other: &Self) -> i64 {
        let overlaps = |&(first, last): &(i64, i64)| {
            let from = other.0.partition_point(|(_, end)| *end < first);
            let near = other.0[from..].iter().take_while(move |(begin, _)| *begin <= last);
            near.map(move |(begin, end)| last.min(*end) - first.max(*begin) + 1)
        };
        self.0.iter().flat_map(overlaps).sum()
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let part = |(first, last): &(i64, i64)| match last - first {
            0 => first.to_string(),
            1 => format!("{first},{last}"),
            _ => format!("{first}-{last}"),
        };
        f.write_str(&self.0.iter().map(part).collect::<Vec<_>>().join(","))
    }
}
