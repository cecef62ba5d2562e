//! Text as people save and paste it: a file's encoding, and stray characters in a value.

/// What is wrong with a file, and the line, counted from 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Flaw {
    /// The line.
    pub line: usize,
    /// What is wrong there.
    pub reason: String,
}

impl Flaw {
    /// Makes one.
    pub fn new(line: usize, reason: impl Into<String>) -> Self {
        Self { line, reason: reason.into() }
    }
}

/// Reads a file's bytes: UTF-8, or UTF-16 if a byte order mark says so, as etcd reads its config file.
///
/// - Errors: the first line that is in another encoding.
pub fn decode(bytes: &[u8]) -> Result<String, Flaw> {
    let text = match bytes {
        [0xEF, 0xBB, 0xBF, rest @ ..] => utf8(rest)?,
        [0xFF, 0xFE, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xFE, 0xFF, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        _ => utf8(bytes)?,
    };
    match text.find('\0') {
        // UTF-16 without a byte order mark, and UTF-32, are full of NUL bytes.
        Some(at) => Err(Flaw::new(line_at(&text.as_bytes()[..at]), "a NUL character: save the file as UTF-8")),
        None => Ok(text),
    }
}

fn utf8(bytes: &[u8]) -> Result<String, Flaw> {
    std::str::from_utf8(bytes).map(str::to_string).map_err(|error| {
        Flaw::new(line_at(&bytes[..error.valid_up_to()]), "a character that is not UTF-8: save the file as UTF-8")
    })
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, Flaw> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let text: String = char::decode_utf16(pairs.iter().map(|pair| unit(*pair)))
        .map(|character| character.unwrap_or(char::REPLACEMENT_CHARACTER))
        .collect();
    match text.find(char::REPLACEMENT_CHARACTER).or((!rest.is_empty()).then_some(text.len())) {
        Some(at) => {
            Err(Flaw::new(line_at(&text.as_bytes()[..at]), "half a character of UTF-16: save the file as UTF-8"))
        }
        None => Ok(text),
    }
}

/// The line on which the text after `before` begins.
fn line_at(before: &[u8]) -> usize {
    1 + before.iter().filter(|byte| **byte == b'\n').count()
}

/// The reason to refuse `value`, if it has an invisible character, or a typographic quote at either end.
///
/// Such a value comes from a word processor, a chat or a web page. The reason does not repeat the value.
pub fn stray(value: &str) -> Option<String> {
    let ends = [value.chars().next(), value.chars().next_back()];
    let quote = ends.into_iter().flatten().find(|c| is_typographic_quote(*c));
    let found = value.chars().find(|c| is_hidden(*c)).or(quote)?;
    let what = match found {
        '\u{a0}' | '\u{202f}' => "a no-break space",
        '\r' => "a carriage return",
        '\n' => "a line break",
        '\t' => "a tab",
        '\u{feff}' => "a byte order mark",
        char::REPLACEMENT_CHARACTER => "a character that is not UTF-8",
        c if is_typographic_quote(c) => "a typographic quote",
        c if c.is_control() => "a control character",
        _ => "an invisible character",
    };
    Some(format!("it has {what} (U+{:04X})", u32::from(found)))
}

fn is_typographic_quote(c: char) -> bool {
    matches!(c, '\u{2018}'..='\u{201f}' | '\u{ab}' | '\u{bb}')
}

fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{a0}' | '\u{ad}' | '\u{2000}'..='\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202f}')
        || matches!(c, '\u{205f}'..='\u{2064}' | '\u{3000}' | '\u{feff}' | char::REPLACEMENT_CHARACTER)
}

/// `text` with the user and the password of each URL in it replaced, as Go's `URL.Redacted` does.
pub fn without_passwords(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(begin) = rest.find("//") {
        let (before, after) = rest.split_at(begin + 2);
        shown.push_str(before);
        // A password may have an `@` or a `,` itself, so that the last `@` before a path ends it.
        let authority = &after[..after.find('/').unwrap_or(after.len())];
        rest = match authority.rfind('@') {
            Some(end) => {
                shown.push_str("xxxxx");
                &after[end..]
            }
            None => after,
        };
    }
    shown + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_read_in_the_encoding_that_its_first_bytes_name() {
        let text = "name: é\nx: 1\n";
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

    #[test]
    fn stray_characters_are_named_in_the_error() {
        for (value, reason) in [
            ("node\u{a0}1", Some("it has a no-break space (U+00A0)")),
            ("“node-1”", Some("it has a typographic quote (U+201C)")),
            ("node-1’", Some("it has a typographic quote (U+2019)")),
            ("/data\r", Some("it has a carriage return (U+000D)")),
            ("\u{feff}a", Some("it has a byte order mark (U+FEFF)")),
            ("a\u{200b}b", Some("it has an invisible character (U+200B)")),
            ("caf\u{fffd}", Some("it has a character that is not UTF-8 (U+FFFD)")),
            ("/home/Ada’s disk/data", None),
            ("Łódź 1", None),
            ("", None),
        ] {
            assert_eq!(stray(value).as_deref(), reason, "{value:?}");
        }
    }

    #[test]
    fn passwords_in_urls_are_hidden() {
        for (text, shown) in [
            ("http://root:hunter2@127.0.0.1:1", "http://xxxxx@127.0.0.1:1"),
            ("a=http://a:p@ss@h:1,b=http://h:2/x@y", "a=http://xxxxx@h:1,b=http://h:2/x@y"),
            ("http://127.0.0.1:1", "http://127.0.0.1:1"),
            ("a@b", "a@b"),
        ] {
            assert_eq!(without_passwords(text), shown);
        }
    }
}
