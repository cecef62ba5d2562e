//! Sets of numbers as the command line writes them, such as `1..5,9`.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::Range;
use std::str::FromStr;

/// A set of numbers, as ascending disjoint ranges; written `1..5,9`, where `1..5` excludes 5.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NumberSet(Vec<Range<u64>>);

impl NumberSet {
    /// Whether the set contains `number`.
    pub fn contains(&self, number: u64) -> bool {
        let after = self.0.partition_point(|range| range.start <= number);
        after.checked_sub(1).is_some_and(|position| number < self.0[position].end)
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// All numbers in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u64> + '_ {
        self.0.iter().flat_map(Clone::clone)
    }
}

impl FromIterator<u64> for NumberSet {
    fn from_iter<T: IntoIterator<Item = u64>>(numbers: T) -> Self {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for number in numbers.into_iter().collect::<BTreeSet<_>>() {
            match ranges.last_mut() {
                Some(last) if last.end == number => last.end += 1,
                _ => ranges.push(number..number + 1),
            }
        }
        Self(ranges)
    }
}

impl fmt::Display for NumberSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, range) in self.0.iter().enumerate() {
            let comma = if position > 0 { "," } else { "" };
            match range.end - range.start {
                1 => write!(f, "{comma}{}", range.start)?,
                _ => write!(f, "{comma}{}..{}", range.start, range.end)?,
            }
        }
        if self.0.is_empty() { write!(f, "none") } else { Ok(()) }
    }
}

/// The largest number that the parser accepts. A run has far fewer faults and operations.
const NUMBER_MAX: u64 = 1 << 32;

impl FromStr for NumberSet {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "none" {
            return Ok(Self::default());
        }

        let mut ranges = text.split(',').map(parse_range).collect::<Option<Vec<_>>>().unwrap_or_default();
        ranges.sort_by_key(|range| range.start);

        let are_disjoint = ranges.windows(2).all(|pair| pair[0].end <= pair[1].start);
        if ranges.is_empty() || !are_disjoint {
            return Err("it must be \"none\" or a list as 1..5,9 without overlap".to_owned());
        }
        Ok(Self(ranges))
    }
}

/// Parses `1..5` or `9`.
fn parse_range(text: &str) -> Option<Range<u64>> {
    let range = match text.split_once("..") {
        Some((start, end)) => Range { start: start.parse().ok()?, end: end.parse().ok()? },
        None => {
            let number: u64 = text.parse().ok()?;
            number..number.saturating_add(1)
        }
    };
    (!range.is_empty() && range.end <= NUMBER_MAX).then_some(range)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_read_back() {
        for text in ["none", "7", "1..5,9", "0..2,3,8..10"] {
            assert_eq!(text.parse::<NumberSet>().unwrap().to_string(), text);
        }

        let numbers: NumberSet = "9,1..5".parse().unwrap();
        assert_eq!(numbers.iter().collect::<Vec<_>>(), [1, 2, 3, 4, 9]);
        assert!(numbers.contains(4) && numbers.contains(9) && !numbers.contains(5) && !numbers.contains(0));
        assert_eq!([4, 2, 3, 9].into_iter().collect::<NumberSet>().to_string(), "2..5,9");

        for text in ["", "1..", "5..1", "3..3", "1..5,4", "a", "1,,2", "0..18446744073709551615"] {
            assert!(text.parse::<NumberSet>().is_err(), "{text}");
        }
    }
}
