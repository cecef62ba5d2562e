//! Converts between the name of a field in a schema and the identifier by which a rule refers to it.
//!
//! An identifier of CEL has no dots, dashes or slashes, and is no reserved word. So Kubernetes escapes these: a rule
//! writes `a__dash__b` for the field `a-b`. The keys of an object's value are the escaped names.

/// The texts that are escaped, each with its escape.
const ESCAPES: [(&str, &str); 4] = [("__", "__underscores__"), (".", "__dot__"), ("-", "__dash__"), ("/", "__slash__")];

/// Words of CEL that a rule may write as `__word__` to name a field.
const RESERVED: [&str; 21] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "false",
    "for",
    "function",
    "if",
    "import",
    "in",
    "let",
    "loop",
    "namespace",
    "null",
    "package",
    "return",
    "true",
    "var",
    "void",
    "while",
];

/// Returns the key under which an object's value holds a field of the schema.
pub(super) fn escaped(name: &str) -> String {
    let mut key = name.to_owned();
    if name.contains(['_', '.', '-', '/']) {
        // The underscores come first, since the other escapes add some.
        for (plain, escape) in ESCAPES {
            key = key.replace(plain, escape);
        }
    }
    key
}

/// Returns the key of the field that a rule names. A reserved word may stand with or without its underscores.
pub(super) fn field_key(identifier: &str) -> &str {
    let word = identifier.strip_prefix("__").and_then(|rest| rest.strip_suffix("__"));
    word.filter(|word| RESERVED.contains(word)).unwrap_or(identifier)
}

/// Returns the schema's name of the field that a rule names.
pub(super) fn unescaped(identifier: &str) -> String {
    let mut name = String::new();
    let mut rest = field_key(identifier);

    while let Some(character) = rest.chars().next() {
        if let Some((plain, escape)) = ESCAPES.into_iter().find(|(_, escape)| rest.starts_with(escape)) {
            name.push_str(plain);
            rest = &rest[escape.len()..];
        } else {
            name.push(character);
            rest = &rest[character.len_utf8()..];
        }
    }
    name
}
