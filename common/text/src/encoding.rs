//! Decodes a text file from UTF-8 or UTF-16. For any other encoding, the error tells the user to save it as UTF-8.

use encoding_rs::UTF_8;

/// An error in a text file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flaw {
    /// The line number, starting at 1.
    pub line: usize,
    /// What is wrong there.
    pub reason: String,
}

impl Flaw {
    /// A flaw on a line.
    pub fn new(line: usize, reason: impl Into<String>) -> Self {
        Self { line, reason: reason.into() }
    }
}

/// Decodes a file as UTF-8, or as UTF-16 if it starts with that byte order mark. etcd reads its config file this way.
///
/// # Errors
///
/// The flaw names the first line that is in another encoding.
pub fn decode(bytes: &[u8]) -> Result<String, Flaw> {
    let (text, encoding, is_malformed) = UTF_8.decode(bytes);
    if is_malformed {
        // Each malformed sequence has become a replacement character.
        let before = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
        let what = if encoding == UTF_8 { "a character that is not UTF-8" } else { "half a character of UTF-16" };
        return Err(flaw_after(before, what));
    }

    // A NUL character suggests UTF-32, or UTF-16 without a byte order mark. Both can decode without an error above.
    if let Some((before, _)) = text.split_once('\0') {
        return Err(flaw_after(before, "a NUL character"));
    }
    Ok(text.into_owned())
}

/// Builds the error for a bad character. `before` is all text that precedes it, and determines the line number.
fn flaw_after(before: &str, what: &str) -> Flaw {
    let line = 1 + before.matches('\n').count();
    Flaw::new(line, format!("{what}: save the file as UTF-8"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_read_in_the_encoding_that_its_first_bytes_name() {
        let text = "name: é\nx: \u{fffd}\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
        for bytes in [
            text.as_bytes().to_vec(),
            [b"\xEF\xBB\xBF", text.as_bytes()].concat(),
            [b"\xFF\xFE".to_vec(), utf16(u16::to_le_bytes)].concat(),
            [b"\xFE\xFF".to_vec(), utf16(u16::to_be_bytes)].concat(),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:?}");
        }
    }

    #[test]
    fn another_encoding_is_refused_with_its_line() {
        let utf16: Vec<u8> = "name: a\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for (bytes, line, reason) in [
            (&b"a: b\nname: caf\xE9\n"[..], 2, "a character that is not UTF-8: save the file as UTF-8"),
            (&utf16, 1, "a NUL character: save the file as UTF-8"),
            (b"\xFF\xFEa\0\n\0b", 2, "half a character of UTF-16: save the file as UTF-8"),
            (b"\xFF\xFEa\0\0\xD8b\0", 1, "half a character of UTF-16: save the file as UTF-8"),
        ] {
            assert_eq!(decode(bytes), Err(Flaw::new(line, reason)), "{bytes:?}");
        }
    }
}
