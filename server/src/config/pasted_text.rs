//! Detects stray characters that copying and pasting leaves in a value, and hides the passwords in URLs.

/// The reason to refuse `value`, if it contains an invisible character, or a typographic quote at either end.
///
/// Such a value comes from a word processor, a chat or a web page. The reason does not repeat the value.
pub fn stray(value: &str) -> Option<String> {
    let ends = [value.chars().next(), value.chars().next_back()];
    let quote = ends.into_iter().flatten().find(|c| is_typographic_quote(*c));
    let found = value.chars().find(|c| is_invisible(*c)).or(quote)?;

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

fn is_invisible(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{a0}' | '\u{ad}' | '\u{2000}'..='\u{200b}' | '\u{200e}' | '\u{200f}')
        || matches!(c, '\u{2028}'..='\u{202f}')
        || matches!(c, '\u{205f}'..='\u{2064}' | '\u{3000}' | '\u{feff}' | char::REPLACEMENT_CHARACTER)
}

/// `text` with the user and the password of each URL in it replaced, as Go's `URL.Redacted` does.
pub fn without_passwords(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(begin) = rest.find("//") {
        let (before, after) = rest.split_at(begin + 2);
        shown.push_str(before);

        // A password may contain `@` or `,`, so it ends only at the last `@` before the path.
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
