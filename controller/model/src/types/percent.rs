//! A number or a percentage: `maxSurge: 25%`.

use serde::de::{self, Deserializer, Visitor};
use serde::{Deserialize, Serialize, Serializer};
use std::fmt;

/// An integer, or text that should be a percentage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IntOrPercent {
    /// A number.
    Int(i32),
    /// Text such as `25%`.
    Text(String),
}

impl Default for IntOrPercent {
    fn default() -> Self {
        Self::Int(0)
    }
}

impl IntOrPercent {
    /// The percentage, if it is a valid one.
    pub fn percent(&self) -> Option<i32> {
        let Self::Text(text) = self else { return None };
        let digits = text.strip_suffix('%')?;

        // `parse` alone would accept a sign.
        if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        digits.parse().ok()
    }

    /// Resolves the value: an integer is returned as is, and a percentage is applied to `total`, rounding up if
    /// `round_up` is set. Returns `None` if the text is not a percentage.
    pub fn of(&self, total: i32, round_up: bool) -> Option<i32> {
        if let Self::Int(number) = self {
            return Some(*number);
        }

        let hundredths = i64::from(self.percent()?) * i64::from(total);
        let share = if round_up { (hundredths + 99).div_euclid(100) } else { hundredths.div_euclid(100) };
        Some(i32::try_from(share).unwrap_or(i32::MAX))
    }
}

impl fmt::Display for IntOrPercent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Int(number) => number.fmt(f),
            Self::Text(text) => f.write_str(text),
        }
    }
}

impl Serialize for IntOrPercent {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Int(number) => serializer.serialize_i32(*number),
            Self::Text(text) => serializer.serialize_str(text),
        }
    }
}

impl<'de> Deserialize<'de> for IntOrPercent {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Reader;
        impl Visitor<'_> for Reader {
            type Value = IntOrPercent;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a number or a percentage")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<IntOrPercent, E> {
                Ok(IntOrPercent::Text(text.to_owned()))
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> Result<IntOrPercent, E> {
                i32::try_from(number).map(IntOrPercent::Int).map_err(E::custom)
            }

            fn visit_i64<E: de::Error>(self, number: i64) -> Result<IntOrPercent, E> {
                i32::try_from(number).map(IntOrPercent::Int).map_err(E::custom)
            }
        }
        deserializer.deserialize_any(Reader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_are_rounded_up_or_down() {
        let share = |text: &str, total, round_up| IntOrPercent::Text(text.to_owned()).of(total, round_up);
        assert_eq!((share("25%", 10, true), share("25%", 10, false)), (Some(3), Some(2)));
        assert_eq!(
            (share("100%", 7, false), share("0%", 7, true), share("150%", 4, true)),
            (Some(7), Some(0), Some(6))
        );
        assert_eq!((share("25", 10, true), share("-5%", 10, true), share("%", 1, true)), (None, None, None));
        assert_eq!(IntOrPercent::Int(4).of(10, true), Some(4));
    }
}
