//! Makes untrusted text, such as keys and user names, safe to display in a terminal and on the web page of `mechictl
//! ui`.

use mechi_text::quote::quote;

/// Formats a name for display. The name is quoted if it contains invisible characters or could be mistaken for
/// something else.
pub(crate) fn shown(name: &[u8]) -> String {
    match str::from_utf8(name) {
        Ok(text) if !needs_quotes(text) => text.to_owned(),
        _ => quote(name),
    }
}

fn needs_quotes(text: &str) -> bool {
    let has_invisible_parts = !text.chars().all(is_printable) || text.trim() != text;
    let looks_quoted = text.starts_with('"');
    // Our tables put the names of summary rows in parentheses, such as `(others)`.
    let looks_like_summary = text.starts_with('(') && text.ends_with(')');

    has_invisible_parts || looks_quoted || looks_like_summary
}

/// Lines of text, with an escape for each character that cannot be printed.
pub(crate) fn escaped(text: &str) -> String {
    let mut safe = String::new();
    for letter in text.chars() {
        if matches!(letter, '\n' | '\t') || is_printable(letter) {
            safe.push(letter);
        } else {
            safe.push_str(quoted(letter).trim_matches('"'));
        }
    }
    safe
}

/// Like [`escaped`], but also replaces line breaks and tabs with spaces.
pub(crate) fn one_line(text: &str) -> String {
    escaped(&text.replace(['\n', '\t'], " "))
}

/// Replaces each unprintable character in JSON text with a `\u` escape. Line breaks are kept, since they are the only
/// unprintable characters that our JSON contains outside of strings.
pub(crate) fn json(text: &str) -> String {
    let mut safe = String::new();
    for letter in text.chars() {
        if letter == '\n' || is_printable(letter) {
            safe.push(letter);
            continue;
        }
        for unit in letter.encode_utf16(&mut [0; 2]) {
            safe.push_str(&format!("\\u{unit:04x}"));
        }
    }
    safe
}

/// Whether a character is visible ASCII, or else one that Go's quoting leaves as it is.
fn is_printable(letter: char) -> bool {
    matches!(letter, ' '..='~') || !quoted(letter).contains('\\')
}

fn quoted(letter: char) -> String {
    quote(letter.encode_utf8(&mut [0; 4]).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_quoted_only_if_it_would_be_misread() {
        for plain in ["", "/a b/é世", r#"a\"b"#, "(a) b"] {
            assert_eq!(shown(plain.as_bytes()), plain);
        }
        for odd in ["a\u{202e}b", "a\u{9b}", "a\tb", "a\n", "a ", "\"a\"", "(others)"] {
            assert_eq!(shown(odd.as_bytes()), quote(odd.as_bytes()));
        }
        assert_eq!(escaped("a\\\"\n\t\u{202e}\x1bé"), "a\\\"\n\t\\u202e\\x1bé");
    }

    #[test]
    fn json_keeps_its_meaning_without_unprintable_characters() {
        let name = "a\u{7f}\u{9b}\u{202e}\u{e0041}é\"";
        let safe = json(&serde_json::json!([name]).to_string());
        assert_eq!(safe, r#"["a\u007f\u009b\u202e\udb40\udc41é\""]"#);
        assert_eq!(serde_json::from_str::<[String; 1]>(&safe).expect("it is JSON"), [name]);
    }
}
