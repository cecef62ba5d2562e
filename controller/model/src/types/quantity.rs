//! Kubernetes' quantities, such as `500m`, `2`, `1.5Gi` and `1e3`. They use integer arithmetic, and keep their original
//! text.

use crate::limits::QUANTITY_DIGITS_MAX;
use serde::de::{self, Deserializer, Visitor};
use serde::{Deserialize, Serialize, Serializer};
use std::fmt;

/// A quantity. It is compared by its value, and displayed as its original text.
///
/// # Examples
///
/// ```
/// # use mechi_model as mechi_controller;
/// use mechi_controller::types::quantity::Quantity;
///
/// let memory: Quantity = "1024Mi".parse()?;
/// assert_eq!(memory, "1Gi".parse::<Quantity>()?);
/// assert_eq!(memory.to_string(), "1024Mi");
/// assert_eq!("0.5".parse::<Quantity>()?.milli(), 500);
/// # anyhow::Ok(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct Quantity {
    text: String,
    /// Thousandths, rounded up as in Kubernetes.
    milli: i128,
}

/// Why a text is not a quantity, with Kubernetes' message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// It is not a number with a suffix.
    #[error("quantities must match the regular expression '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'")]
    Format,
    /// The suffix is unknown.
    #[error("unable to parse quantity's suffix")]
    Suffix,
}

/// The largest quantity in thousandths: Kubernetes' limit is 2^63 - 1.
const MILLI_MAX: i128 = (i64::MAX as i128) * 1_000;

impl Quantity {
    /// A number of whole units.
    pub fn whole(units: i64) -> Self {
        Self { text: units.to_string(), milli: i128::from(units) * 1_000 }
    }

    /// A number of thousandths, formatted as `kubectl` does: whole units have no suffix.
    pub fn thousandths(milli: i64) -> Self {
        let text = if milli % 1_000 == 0 { (milli / 1_000).to_string() } else { format!("{milli}m") };
        Self { text, milli: i128::from(milli) }
    }

    /// The value in thousandths; saturates.
    pub fn milli(&self) -> i64 {
        i64::try_from(self.milli).unwrap_or(if self.milli > 0 { i64::MAX } else { i64::MIN })
    }

    /// The value in whole units, rounded up; saturates.
    pub fn units(&self) -> i64 {
        let up = self.milli.div_euclid(1_000) + i128::from(self.milli.rem_euclid(1_000) != 0);
        i64::try_from(up).unwrap_or(if up > 0 { i64::MAX } else { i64::MIN })
    }

    /// Whether it is negative.
    pub fn is_negative(&self) -> bool {
        self.milli < 0
    }

    /// The text that Kubernetes stores: no fraction, and the largest suffix of the same family, so `0.5` becomes `500m`
    /// and `1024Mi` becomes `1Gi`. A text with an exponent, or with a suffix below `m`, stays as it is.
    pub fn canonical(&self) -> String {
        let suffix = self.text.trim_start_matches(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.'));
        let has_exponent = suffix.ends_with(|c: char| c.is_ascii_digit());
        if has_exponent || matches!(suffix, "n" | "u") {
            return self.text.clone();
        }
        if self.milli == 0 {
            return "0".to_owned();
        }

        // A binary suffix is kept only for a whole number of at least 1Ki.
        let is_binary = suffix.ends_with('i') && self.milli % 1_000 == 0 && self.milli.abs() >= 1_024_000;
        if is_binary {
            with_largest_suffix(self.milli / 1_000, 1_024, &["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"])
        } else {
            with_largest_suffix(self.milli, 1_000, &["m", "", "k", "M", "G", "T", "P", "E"])
        }
    }
}

/// Writes a number with the largest suffix that leaves no fraction. Each suffix is `base` times the one before it.
fn with_largest_suffix(mut number: i128, base: i128, suffixes: &[&str]) -> String {
    let mut index = 0;
    while number % base == 0 && index + 1 < suffixes.len() {
        number /= base;
        index += 1;
    }
    format!("{number}{}", suffixes[index])
}

impl std::str::FromStr for Quantity {
    type Err = Malformed;

    fn from_str(text: &str) -> Result<Self, Malformed> {
        let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
        let number_end = unsigned.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(unsigned.len());
        let (number, suffix) = unsigned.split_at(number_end);

        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits = format!("{whole}{fraction}");
        if digits.is_empty() || fraction.contains('.') || number.len() > QUANTITY_DIGITS_MAX {
            return Err(Malformed::Format);
        }

        // The value in thousandths is digits × the suffix's factor × 1000 / 10^(length of the fraction).
        let scaled = match Scale::of(suffix).ok_or_else(|| suffix_error(suffix))? {
            Scale::Decimal { power } => Ratio::new(&digits).times(10, power + 3),
            Scale::Binary { power } => Ratio::new(&digits).times(2, power).times(10, 3),
        };
        let magnitude = scaled.times(10, -(fraction.len() as i32)).rounded_up().min(MILLI_MAX);

        let milli = if text.starts_with('-') { -magnitude } else { magnitude };
        Ok(Self { text: text.to_owned(), milli })
    }
}

/// The error for an unknown suffix. Kubernetes' message depends on whether its regular expression matches the suffix.
fn suffix_error(suffix: &str) -> Malformed {
    let after_letters = suffix.trim_start_matches(|c| "eEinumkKMGTP".contains(c));
    let after_sign = after_letters.strip_prefix(['+', '-']).unwrap_or(after_letters);
    if after_sign.bytes().all(|byte| byte.is_ascii_digit()) { Malformed::Suffix } else { Malformed::Format }
}

/// The factor of a suffix: a power of ten or of two.
enum Scale {
    Decimal { power: i32 },
    Binary { power: i32 },
}

impl Scale {
    fn of(suffix: &str) -> Option<Self> {
        let decimal = |power| Some(Self::Decimal { power });
        let binary = |power| Some(Self::Binary { power });
        match suffix {
            "n" => decimal(-9),
            "u" => decimal(-6),
            "m" => decimal(-3),
            "" => decimal(0),
            "k" => decimal(3),
            "M" => decimal(6),
            "G" => decimal(9),
            "T" => decimal(12),
            "P" => decimal(15),
            "E" => decimal(18),
            "Ki" => binary(10),
            "Mi" => binary(20),
            "Gi" => binary(30),
            "Ti" => binary(40),
            "Pi" => binary(50),
            "Ei" => binary(60),
            _ => {
                // The clamp bounds the loop of `Ratio::times`.
                let power: i32 = suffix.strip_prefix(['e', 'E'])?.parse().ok()?;
                decimal(power.clamp(-100, 100))
            }
        }
    }
}

/// A non-negative rational number. Numerator and denominator saturate instead of overflowing.
struct Ratio {
    numerator: u128,
    denominator: u128,
}

impl Ratio {
    /// The whole number with these decimal digits.
    fn new(digits: &str) -> Self {
        let mut numerator = 0_u128;
        for digit in digits.bytes() {
            numerator = numerator.saturating_mul(10).saturating_add((digit - b'0').into());
        }
        Self { numerator, denominator: 1 }
    }

    /// Multiplies by `base` raised to `power`. Cancels common factors on the way, to keep the numbers small.
    fn times(mut self, base: u128, power: i32) -> Self {
        let (growing, shrinking) = if power > 0 {
            (&mut self.numerator, &mut self.denominator)
        } else {
            (&mut self.denominator, &mut self.numerator)
        };

        for _ in 0..power.unsigned_abs() {
            if *shrinking > 0 && shrinking.is_multiple_of(base) {
                *shrinking /= base;
            } else {
                *growing = growing.saturating_mul(base);
            }
        }
        self
    }

    fn rounded_up(&self) -> i128 {
        i128::try_from(self.numerator.div_ceil(self.denominator)).unwrap_or(i128::MAX)
    }
}

impl PartialEq for Quantity {
    fn eq(&self, other: &Self) -> bool {
        self.milli == other.milli
    }
}

impl Eq for Quantity {}

impl PartialOrd for Quantity {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Quantity {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.milli.cmp(&other.milli)
    }
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.text.is_empty() { "0" } else { &self.text })
    }
}

impl Serialize for Quantity {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Quantity {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Reader;
        impl Visitor<'_> for Reader {
            type Value = Quantity;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an amount, as text or as a number")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<Quantity, E> {
                text.parse().map_err(E::custom)
            }

            fn visit_u64<E: de::Error>(self, number: u64) -> Result<Quantity, E> {
                self.visit_str(&number.to_string())
            }

            fn visit_i64<E: de::Error>(self, number: i64) -> Result<Quantity, E> {
                self.visit_str(&number.to_string())
            }

            fn visit_f64<E: de::Error>(self, number: f64) -> Result<Quantity, E> {
                self.visit_str(&number.to_string())
            }
        }
        deserializer.deserialize_any(Reader)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn milli(text: &str) -> Option<i64> {
        text.parse::<Quantity>().ok().map(|amount| amount.milli())
    }

    #[test]
    fn quantities_are_parsed_as_in_kubernetes() {
        let cases = [
            ("0", 0),
            ("2", 2_000),
            ("500m", 500),
            ("0.1", 100),
            (".5", 500),
            ("1.", 1_000),
            ("1.5Gi", 1_610_612_736_000),
            ("128Mi", 134_217_728_000),
            ("1k", 1_000_000),
            ("1e3", 1_000_000),
            ("1E3", 1_000_000),
            ("1E", 1_000_000_000_000_000_000_000_i128 as i64),
            ("12e-1", 1_200),
            ("+3", 3_000),
            ("-3", -3_000),
            // Less than a thousandth is rounded up.
            ("1u", 1),
            ("1n", 1),
            ("0.0001", 1),
        ];
        for (text, expected) in cases {
            let expected = if text == "1E" { i64::MAX } else { expected };
            assert_eq!(milli(text), Some(expected), "{text}");
        }
        for text in ["", "m", "1x", "1.2.3", "Ki", "1 Gi", "1ki", "--1", "e3", "1e", "0x10"] {
            assert_eq!(milli(text), None, "{text}");
        }
        assert_eq!("1ki".parse::<Quantity>(), Err(Malformed::Suffix));
        assert_eq!("1x".parse::<Quantity>(), Err(Malformed::Format));
    }

    #[test]
    fn quantities_keep_their_text_and_compare_by_value() {
        let amount: Quantity = serde_json::from_str("\"1024Mi\"").expect("an amount");
        assert_eq!(serde_json::to_string(&amount).expect("text"), "\"1024Mi\"");
        assert_eq!(amount, "1Gi".parse().expect("an amount"));
        assert!(amount < "1025Mi".parse().expect("an amount"));
        assert_eq!(serde_json::from_str::<Quantity>("2").expect("a number"), Quantity::whole(2));
        assert_eq!(Quantity::thousandths(1_500).to_string(), "1500m");
        assert_eq!((Quantity::thousandths(1_001).units(), Quantity::default().to_string()), (2, "0".to_owned()));
    }

    #[test]
    fn parsing_never_panics() {
        use proptest::prelude::*;
        proptest!(|(text in "[-+0-9.eEinumkKMGTPi]{0,80}")| {
            let _ = text.parse::<Quantity>();
        });
    }
}
