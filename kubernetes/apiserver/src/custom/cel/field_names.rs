//! Converts between the name of a field in a schema and the identifier by which a rule refers to it.
//!
//! A CEL identifier cannot contain dots, dashes or slashes, and cannot be a reserved word. Kubernetes therefore escapes
//! such field names: a rule writes `a__dash__b` for the field `a-b`. When an object is converted to a CEL map, the
//! escaped names become the map's keys.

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

/// Escapes a field name from the schema, which gives the field's key in the CEL map.
pub(super) fn escaped(name: &str) -> String {
    let mut key = name.to_owned();
    if name.contains(['_', '.', '-', '/']) {
        // `ESCAPES` lists `__` first, because the other escapes add underscores that must not be escaped again.
        for (plain, escape) in ESCAPES {
            key = key.replace(plain, escape);
        }
    }
    key
}

/// Returns the map key for an identifier in a rule. A reserved word may be written as either `word` or `__word__`.
pub(super) fn field_key(identifier: &str) -> &str {
    let word = identifier.strip_prefix("__").and_then(|rest| rest.strip_suffix("__"));
    word.filter(|word| RESERVED.contains(word)).unwrap_or(identifier)
}

/// Converts an identifier in a rule back to the field name in the schema.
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
