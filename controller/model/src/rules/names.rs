//! Validates names, labels and annotations.

use super::FieldError;
use crate::limits::ANNOTATIONS_BYTES_MAX;
use crate::types::selector::Labels;

/// Bytes of an RFC 1123 label, of a label's value, and of a label's name without its prefix.
pub(super) const WORD_MAX: usize = 63;

/// Bytes of an RFC 1123 subdomain.
pub(super) const SUBDOMAIN_MAX: usize = 253;

const LABEL_ERROR: &str = "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and \
    must start and end with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is \
    '[a-z0-9]([-a-z0-9]*[a-z0-9])?')";

const SUBDOMAIN_ERROR: &str = "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' \
    or '.', and must start and end with an alphanumeric character (e.g. 'example.com', regex used for validation is \
    '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";

const QUALIFIED_ERROR: &str = "name part must consist of alphanumeric characters, '-', '_' or '.', and must start and \
    end with an alphanumeric character (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is \
    '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')";

const VALUE_ERROR: &str = "a valid label must be an empty string or consist of alphanumeric characters, '-', '_' or \
    '.', and must start and end with an alphanumeric character (e.g. 'MyValue',  or 'my_value',  or '12345', regex \
    used for validation is '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')";

/// Whether a text consists of alphanumeric bytes and `punctuation`, and begins and ends with an alphanumeric byte.
fn is_word(text: &str, is_alphanumeric: fn(&u8) -> bool, punctuation: &[u8]) -> bool {
    let bytes = text.as_bytes();
    bytes.first().is_some_and(is_alphanumeric)
        && bytes.last().is_some_and(is_alphanumeric)
        && bytes.iter().all(|byte| is_alphanumeric(byte) || punctuation.contains(byte))
}

fn is_dns_label(text: &str) -> bool {
    is_word(text, |byte| byte.is_ascii_lowercase() || byte.is_ascii_digit(), b"-")
}

/// Whether a text has the characters of a label's value, or of a qualified name without its prefix.
fn is_label_word(text: &str) -> bool {
    is_word(text, u8::is_ascii_alphanumeric, b"-_.")
}

fn invalid(path: &str, text: &str, detail: &str) -> FieldError {
    FieldError::invalid(path, format!("{text:?}"), detail)
}

/// Validates an RFC 1123 label: the name of a namespace or a container.
pub fn label(path: &str, name: &str, errors: &mut Vec<FieldError>) {
    if name.len() > WORD_MAX {
        errors.push(invalid(path, name, &format!("must be no more than {WORD_MAX} bytes")));
    }
    if !is_dns_label(name) {
        errors.push(invalid(path, name, LABEL_ERROR));
    }
}

/// Validates an RFC 1123 subdomain, the format of most object names.
pub fn subdomain(path: &str, name: &str, errors: &mut Vec<FieldError>) {
    if name.len() > SUBDOMAIN_MAX {
        errors.push(invalid(path, name, &format!("must be no more than {SUBDOMAIN_MAX} bytes")));
    }
    if !name.split('.').all(is_dns_label) {
        errors.push(invalid(path, name, SUBDOMAIN_ERROR));
    }
}

/// Validates a name with an optional prefix: of a label, an annotation, a taint or a resource.
pub fn qualified(path: &str, name: &str, errors: &mut Vec<FieldError>) {
    let mut word = name;
    if let Some((prefix, rest)) = name.split_once('/') {
        word = rest;
        if !passes(prefix, subdomain) {
            errors.push(invalid(path, name, &format!("prefix part {SUBDOMAIN_ERROR}")));
        }
    }

    if word.len() > WORD_MAX {
        errors.push(invalid(path, name, &format!("name part must be no more than {WORD_MAX} bytes")));
    }
    if !is_label_word(word) {
        errors.push(invalid(path, name, QUALIFIED_ERROR));
    }
}

/// Validates a label's value.
pub fn value(path: &str, value: &str, errors: &mut Vec<FieldError>) {
    if value.len() > WORD_MAX {
        errors.push(invalid(path, value, &format!("must be no more than {WORD_MAX} bytes")));
    }
    if !value.is_empty() && !is_label_word(value) {
        errors.push(invalid(path, value, VALUE_ERROR));
    }
}

/// Whether one of this module's functions accepts a text.
pub(super) fn passes(text: &str, check: fn(&str, &str, &mut Vec<FieldError>)) -> bool {
    let mut errors = Vec::new();
    check("", text, &mut errors);
    errors.is_empty()
}

/// Validates labels.
pub fn labels(path: &str, labels: &Labels, errors: &mut Vec<FieldError>) {
    for (name, text) in labels {
        qualified(path, name, errors);
        value(path, text, errors);
    }
}

/// Validates annotations.
pub fn annotations(path: &str, annotations: &Labels, errors: &mut Vec<FieldError>) {
    annotation_pairs(path, annotations.iter().map(|(name, value)| (name.as_str(), value.as_str())), errors);
}

/// Validates annotations by their names and values. The prefix of a name may have capitals.
pub(super) fn annotation_pairs<'a>(
    path: &str,
    pairs: impl Iterator<Item = (&'a str, &'a str)>,
    errors: &mut Vec<FieldError>,
) {
    let mut bytes = 0;
    for (name, value) in pairs {
        qualified(path, &name.to_lowercase(), errors);
        bytes += name.len() + value.len();
    }
    if bytes > ANNOTATIONS_BYTES_MAX {
        errors.push(FieldError::too_long(path, ANNOTATIONS_BYTES_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(check: fn(&str, &str, &mut Vec<FieldError>), text: &str) -> usize {
        let mut errors = Vec::new();
        check("metadata.name", text, &mut errors);
        errors.len()
    }

    #[test]
    fn names_follow_kubernetes_rules() {
        for name in ["a", "0", "web-1", "a--b", &"a".repeat(63)] {
            assert_eq!(errors(label, name), 0, "{name}");
        }
        for name in ["", "-a", "a-", "A", "a.b", "a_b", "ä", &"a".repeat(64)] {
            assert_eq!(errors(label, name), 1, "{name}");
        }
        for (name, wrong) in [("a.b-c.d", 0), ("a..b", 1), (".a", 1), ("a.B", 1), ("", 1)] {
            assert_eq!(errors(subdomain, name), wrong, "{name}");
        }
        for (name, wrong) in
            [("app", 0), ("example.com/App_1.x", 0), ("/app", 1), ("a/b/c", 1), ("Ex.com/a", 1), ("a/", 1), ("-", 1)]
        {
            assert_eq!(errors(qualified, name), wrong, "{name}");
        }
        for (text, wrong) in [("", 0), ("Web_1.2-x", 0), ("a b", 1), ("-", 1), ("_x", 1)] {
            assert_eq!(errors(value, text), wrong, "{text}");
        }
    }
}
