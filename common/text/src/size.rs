//! Parses and formats byte sizes, such as `512MiB`.

/// The binary units, largest first, each with its power of two.
const UNITS: [(u32, &str); 4] = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];

/// The number of decimal places that we parse. Further digits amount to less than a byte, even in the largest unit.
const SIGNIFICANT_FRACTION_DIGITS: usize = 15;

/// Reads a number of bytes, such as `4096`, `1.5GiB` or `1GB`. A fraction of a byte is dropped.
///
/// KiB, MiB, GiB and TiB are powers of 1,024, and so are `K`, `M`, `G` and `T`. kB, MB, GB and TB are powers of 1,000.
///
/// # Errors
///
/// The error message lists the accepted forms.
pub fn parse_bytes(value: &str) -> Result<u64, String> {
    let malformed = || "must be a number of bytes such as 1073741824, 512MiB or 2GiB".to_owned();
    let number_end = value.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(value.len());
    let (number, unit) = value.split_at(number_end);
    let unit_bytes = unit_bytes(unit).ok_or_else(malformed)?;

    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    // Reject a decimal point without a unit: `1.5` or `1.000` is more likely a typo than a number of bytes.
    if fraction.contains('.') || (unit_bytes == 1 && number.contains('.')) {
        return Err(malformed());
    }
    let fraction = &fraction[..fraction.len().min(SIGNIFICANT_FRACTION_DIGITS)];
    let (Ok(whole), Ok(numerator)) = (whole.parse::<u64>(), fraction.parse::<u128>()) else { return Err(malformed()) };

    let bytes = u128::from(whole) * unit_bytes + numerator * unit_bytes / 10_u128.pow(fraction.len() as u32);
    // Do not round a positive size down to 0, which most flags interpret as "no limit".
    if bytes == 0 && numerator > 0 {
        return Err("must not be less than one byte".to_owned());
    }
    u64::try_from(bytes).map_err(|_| "value out of range".to_owned())
}

fn unit_bytes(unit: &str) -> Option<u128> {
    let unit = unit.trim().to_ascii_lowercase();
    if unit.is_empty() || unit == "b" {
        return Some(1);
    }
    let (letter, suffix) = unit.split_at_checked(1)?;
    let power = "kmgt".find(letter)? as u32 + 1;
    match suffix {
        "" | "i" | "ib" => Some(1_024_u128.pow(power)),
        "b" => Some(1_000_u128.pow(power)),
        _ => None,
    }
}

/// Formats bytes in the largest binary unit that divides them evenly.
pub fn shown_bytes(bytes: u64) -> String {
    let unit = UNITS.into_iter().find(|(shift, _)| bytes > 0 && bytes.trailing_zeros() >= *shift);
    unit.map_or(bytes.to_string(), |(shift, name)| format!("{}{name}", bytes >> shift))
}

/// Formats bytes with about three significant digits, such as `1.50MiB`.
pub fn rounded_bytes(bytes: u64) -> String {
    let unit = UNITS.into_iter().find(|(shift, _)| bytes >> shift > 0);
    unit.map_or(format!("{bytes}B"), |(shift, name)| {
        let number = bytes as f64 / (1_u64 << shift) as f64;
        let decimal_places = if number < 10.0 {
            2
        } else if number < 100.0 {
            1
        } else {
            0
        };
        format!("{number:.decimal_places$}{name}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fractions_and_decimal_units_are_read() {
        let rows = [("1GB", 1_000_000_000), ("2 kb", 2_000), ("1.5GiB", 3 << 29), ("0.5M", 1 << 19), ("1.1KiB", 1_126)];
        for (text, bytes) in rows {
            assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
        }
        for text in ["", "GB", "1.5", "1.000B", "1.MB", ".5MB", "1.2.3MB", "1,5GB", "1é", "0.0001kB", "99999999TiB"] {
            assert!(parse_bytes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn every_printed_size_is_read_back() {
        for bytes in (0..62).flat_map(|shift| [(1_u64 << shift) - 1, 1 << shift, 3 << shift]) {
            assert_eq!(parse_bytes(&shown_bytes(bytes)), Ok(bytes));
            let read = parse_bytes(&rounded_bytes(bytes)).expect("it is a size");
            assert!(read.abs_diff(bytes) <= bytes / 100, "{bytes} became {read}");
        }
    }
}
