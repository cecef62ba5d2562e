//! Parses the input of `txn` and of an interactive `watch` as etcdctl does: it reads comparisons like Go's
//! `fmt.Sscanf("%q) %s %q")`, and splits lines into words.

use mechi_text::quote::unquote;

/// The key, operator and value of a comparison such as `mod("key") > "5"`. Parts that could not be parsed are empty.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Comparison {
    /// How many of the three parts were parsed.
    pub(crate) parsed_parts: usize,
    pub(crate) key: Vec<u8>,
    pub(crate) operator: Vec<u8>,
    pub(crate) value: Vec<u8>,
}

/// Parses `"key") operator "value"`. Like Go, it ignores the rest.
pub(crate) fn comparison(text: &[u8]) -> Comparison {
    let mut found = Comparison::default();
    let _ = fill(text, &mut found);
    found
}

/// Fills in the parts of a comparison, up to the first one that is malformed.
fn fill(text: &[u8], found: &mut Comparison) -> Option<()> {
    let (key, rest) = quoted(text)?;
    found.key = key;
    found.parsed_parts = 1;

    let rest = skip_spaces(rest.strip_prefix(b")")?);
    let end = rest.iter().position(|&byte| is_space(byte)).unwrap_or(rest.len());
    if end == 0 {
        return None;
    }
    let (operator, rest) = rest.split_at(end);
    found.operator = operator.to_vec();
    found.parsed_parts = 2;

    let (value, _) = quoted(rest)?;
    found.value = value;
    found.parsed_parts = 3;
    Some(())
}

/// Skips spaces and parses a quoted string. Returns the string and the text after it. There are no escapes within back
/// quotes.
fn quoted(text: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let text = skip_spaces(text);
    if let Some(raw) = text.strip_prefix(b"`") {
        let end = raw.iter().position(|&byte| byte == b'`')?;
        return Some((raw[..end].to_vec(), &raw[end + 1..]));
    }
    let (word, rest) = text.split_at(quoted_end(text)?);
    Some((unquote(word)?, rest))
}

fn skip_spaces(text: &[u8]) -> &[u8] {
    let start = text.iter().position(|&byte| !is_space(byte)).unwrap_or(text.len());
    &text[start..]
}

/// The end of the double-quoted string at the start of `text`.
fn quoted_end(text: &[u8]) -> Option<usize> {
    if text.first() != Some(&b'"') {
        return None;
    }
    let mut at = 1;
    loop {
        match text.get(at)? {
            b'"' => return Some(at + 1),
            b'\\' => at += 2,
            _ => at += 1,
        }
    }
}

/// Splits a line into words: bare ones, `'quoted'` ones, and `"quoted"` ones with Go's escapes.
///
/// # Errors
///
/// A double-quoted word has an escape that Go does not know.
pub(crate) fn words(line: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    let mut words = Vec::new();
    let mut rest = skip_spaces(line);

    while !rest.is_empty() {
        let Some(end) = word_end(rest) else {
            // An unclosed quote is skipped.
            rest = skip_spaces(&rest[1..]);
            continue;
        };

        let (word, tail) = rest.split_at(end);
        words.push(match word[0] {
            b'\'' => word[1..word.len() - 1].to_vec(),
            b'"' => unquote(word).ok_or("invalid syntax")?,
            _ => word.to_vec(),
        });
        rest = skip_spaces(tail);
    }
    Ok(words)
}

/// The end of the word at the start of `text`.
///
/// etcdctl uses the pattern `"(?:[^"\\]|\\.)*"|'[^']*'|[^'"\s]\S*[^'"\s]?`.
fn word_end(text: &[u8]) -> Option<usize> {
    match text[0] {
        b'"' => quoted_end(text),
        b'\'' => text[1..].iter().position(|&byte| byte == b'\'').map(|end| end + 2),
        _ => Some(text.iter().position(|&byte| is_space(byte)).unwrap_or(text.len())),
    }
}

/// `\s` of Go's regular expressions.
fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\x0c' | b'\r')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_comparison_is_parsed_up_to_the_first_mismatch() {
        let found = comparison(br#""a\x00b") > "7" and more"#);
        assert_eq!(
            (found.parsed_parts, &found.key[..], &found.operator[..], &found.value[..]),
            (3, &b"a\0b"[..], &b">"[..], &b"7"[..])
        );
        assert_eq!(comparison(b"key) = \"1\"").parsed_parts, 0);
        assert_eq!(comparison(b"\"key\" = \"1\"").parsed_parts, 1);
        assert_eq!(comparison(b"\"key\") = 1").parsed_parts, 2);
        assert_eq!(comparison(b"`k`)=  \"1\"").parsed_parts, 3);
    }

    #[test]
    fn bytes_that_are_not_utf8_are_kept() {
        let found = comparison(b"\"gr\xf6\") = `\xdfe`");
        assert_eq!((found.parsed_parts, &found.key[..], &found.value[..]), (3, &b"gr\xf6"[..], &b"\xdfe"[..]));
        let read = words(b"put gr\xf6 'a \xdf' \"\xff\"").expect("words");
        assert_eq!(read, [&b"put"[..], b"gr\xf6", b"a \xdf", b"\xff"]);
    }

    #[test]
    fn arguments_are_split_at_spaces_outside_quotes() {
        let split = |line: &str| {
            words(line.as_bytes())
                .map(|words| words.into_iter().map(|w| String::from_utf8_lossy(&w).into_owned()).collect::<Vec<_>>())
        };
        assert_eq!(split("put  a 'b c'").expect("words"), ["put", "a", "b c"]);
        assert_eq!(split(r#"put "a \"b\"" c'd"#).expect("words"), ["put", "a \"b\"", "c'd"]);
        assert_eq!(split("").expect("words"), Vec::<String>::new());
        assert_eq!(split("get ''").expect("words"), ["get", ""]);
        assert_eq!(split("get \"open x").expect("words"), ["get", "open", "x"]);
        assert!(split(r#"get "\q""#).is_err());
    }
}
