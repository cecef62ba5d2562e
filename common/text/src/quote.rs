//! Quotes and unquotes strings as Go's `strconv.Quote` and `strconv.Unquote` do, and quotes words for a shell.

use std::fmt::{self, Write};
use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};

/// Quotes bytes as `%q` does. Bytes that are not UTF-8 become `\x` escapes.
pub fn quote(bytes: &[u8]) -> String {
    format!("\"{}\"", escaped(bytes))
}

/// Shows bytes as [`quote`] does, without the quotes around them.
pub fn escaped(bytes: &[u8]) -> impl fmt::Display {
    fmt::from_fn(move |out| {
        for chunk in bytes.utf8_chunks() {
            for letter in chunk.valid().chars() {
                write_escaped(out, letter)?;
            }
            for byte in chunk.invalid() {
                write!(out, "\\x{byte:02x}")?;
            }
        }
        Ok(())
    })
}

fn write_escaped(out: &mut impl Write, letter: char) -> fmt::Result {
    let code = u32::from(letter);
    match letter {
        '"' | '\\' => write!(out, "\\{letter}"),
        '\x07' => out.write_str("\\a"),
        '\x08' => out.write_str("\\b"),
        '\x0c' => out.write_str("\\f"),
        '\n' => out.write_str("\\n"),
        '\r' => out.write_str("\\r"),
        '\t' => out.write_str("\\t"),
        '\x0b' => out.write_str("\\v"),
        _ if is_printable(letter) => out.write_char(letter),
        _ if letter < ' ' => write!(out, "\\x{code:02x}"),
        _ if code < 0x10000 => write!(out, "\\u{code:04x}"),
        _ => write!(out, "\\U{code:08x}"),
    }
}

/// Whether Go prints the character unescaped: letters, marks, numbers, punctuation, symbols and the ASCII space.
fn is_printable(letter: char) -> bool {
    use GeneralCategoryGroup::{Other, Separator};

    letter == ' ' || letter.is_ascii_graphic() || !matches!(letter.general_category_group(), Separator | Other)
}

/// Quotes bytes like Go's `%#q`: in backquotes if nothing needs escaping, and otherwise like [`quote`].
pub fn backquoted(bytes: &[u8]) -> String {
    let needs_escape = |letter: char| letter == '`' || letter == '\u{feff}' || (letter.is_control() && letter != '\t');
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains(needs_escape) => format!("`{text}`"),
        _ => quote(bytes),
    }
}

/// Quotes a word for a shell, unless it needs no quotes.
pub fn shell_word(word: &str) -> String {
    let is_safe = |letter: char| letter.is_ascii_alphanumeric() || "-_=/.,:@+".contains(letter);
    if !word.is_empty() && word.chars().all(is_safe) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// Unquotes a double-quoted string. Returns `None` if it is invalid.
pub fn unquote(quoted: &[u8]) -> Option<Vec<u8>> {
    let mut rest = quoted.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
    let mut out = Vec::with_capacity(rest.len());
    while let Some(&byte) = rest.split_off_first() {
        match byte {
            b'"' | b'\n' => return None,
            b'\\' => read_escape(&mut rest, &mut out)?,
            _ => out.push(byte),
        }
    }
    Some(out)
}

/// Consumes an escape sequence, without its backslash, from `rest`, and appends its value to `out`. Returns `None` if
/// the sequence is invalid.
fn read_escape(rest: &mut &[u8], out: &mut Vec<u8>) -> Option<()> {
    // An octal escape has no letter before its digits.
    if rest.first()?.is_ascii_digit() {
        out.push(u8::try_from(read_number(rest, 3, 8)?).ok()?);
        return Some(());
    }

    match *rest.split_off_first()? {
        b'a' => out.push(0x07),
        b'b' => out.push(0x08),
        b'f' => out.push(0x0c),
        b'n' => out.push(b'\n'),
        b'r' => out.push(b'\r'),
        b't' => out.push(b'\t'),
        b'v' => out.push(0x0b),
        literal @ (b'\\' | b'"') => out.push(literal),
        b'x' => out.push(u8::try_from(read_number(rest, 2, 16)?).ok()?),
        kind @ (b'u' | b'U') => {
            let digit_count = if kind == b'u' { 4 } else { 8 };
            let letter = char::from_u32(read_number(rest, digit_count, 16)?)?;
            out.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes());
        }
        _ => return None,
    }
    Some(())
}

/// Takes a number of exactly `digit_count` digits from `rest`.
fn read_number(rest: &mut &[u8], digit_count: usize, radix: u32) -> Option<u32> {
    let mut number = 0_u32;
    for &digit in rest.split_off(..digit_count)? {
        number = number.checked_mul(radix)?.checked_add(char::from(digit).to_digit(radix)?)?;
    }
    Some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_quoted_as_in_go() {
        for (bytes, want) in [
            (&b"plain 'text'"[..], r#""plain 'text'""#),
            (b"\"\\", r#""\"\\""#),
            (b"\x00\x07\x08\t\n\x0b\x0c\r\x1f\x7f", r#""\x00\a\b\t\n\v\f\r\x1f\u007f""#),
            (b"\xff\xc3\x28\xe2\x82", r#""\xff\xc3(\xe2\x82""#),
            ("é世\u{200b}\u{ad}\u{a0}".as_bytes(), r#""é世\u200b\u00ad\u00a0""#),
            ("\u{10ffff}e\u{301}\u{fffd}😀".as_bytes(), "\"\\U0010ffffe\u{301}\u{fffd}😀\""),
        ] {
            assert_eq!(quote(bytes), want);
        }
    }

    #[test]
    fn strings_are_unquoted_as_in_go() {
        for (quoted, want) in [
            (r#""a\tb""#, Some(&b"a\tb"[..])),
            (r#""\x00\377\u00e9\U0001f600""#, Some("\0\u{ff}é😀".as_bytes())),
            (r#""\"""#, Some(b"\"")),
            (r#""\'""#, None),
            (r#""\q""#, None),
            (r#""\x0""#, None),
            (r#""a"b""#, None),
            ("plain", None),
            ("\"", None),
        ] {
            let want = want.map(|bytes| {
                // `\377` is one byte, which a Rust string cannot hold.
                String::from_utf8_lossy(bytes).into_owned().replace('\u{ff}', "\u{fffd}")
            });
            let got = unquote(quoted.as_bytes()).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
            assert_eq!(got, want, "{quoted}");
        }
    }
}
