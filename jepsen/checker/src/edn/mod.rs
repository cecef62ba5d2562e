//! Reads and writes the part of EDN that Jepsen's files use.
//!
//! The format is defined at github.com/edn-format/edn. This module rejects character literals (`\a`), skips tags and
//! discarded forms (`#_`), and keeps a number that is not an integer as a symbol.

mod parser;

pub use parser::{parse, parse_all, read_lines};

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// One EDN form.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs)]
pub enum Edn {
    Nil,
    Bool(bool),
    /// Wide enough for an unsigned member id, which Clojure reads as a BigInt.
    Int(i128),
    Str(String),
    /// A keyword, stored without its leading colon.
    Keyword(String),
    /// Any other token.
    Symbol(String),
    List(Vec<Edn>),
    Vector(Vec<Edn>),
    Set(BTreeSet<Edn>),
    Map(BTreeMap<Edn, Edn>),
}

/// A syntax error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("byte {at}: {what}")]
pub struct Error {
    /// Its position in bytes.
    pub at: usize,
    /// What is wrong.
    pub what: String,
}

impl Edn {
    /// A keyword.
    pub fn keyword(name: &str) -> Self {
        Self::Keyword(name.to_owned())
    }

    /// A text.
    pub fn text(text: impl Into<String>) -> Self {
        Self::Str(text.into())
    }

    /// A map whose keys are keywords.
    pub fn map<'a>(entries: impl IntoIterator<Item = (&'a str, Edn)>) -> Self {
        Self::Map(entries.into_iter().map(|(key, value)| (Self::keyword(key), value)).collect())
    }

    /// A map's value for a keyword, or nil.
    pub fn get(&self, key: &str) -> &Edn {
        match self {
            Self::Map(map) => map.get(&Self::keyword(key)).unwrap_or(&Self::Nil),
            _ => &Self::Nil,
        }
    }

    /// An integer that fits into 64 bits.
    pub fn int(&self) -> Option<i64> {
        match self {
            Self::Int(int) => i64::try_from(*int).ok(),
            _ => None,
        }
    }

    /// An unsigned integer.
    pub fn unsigned(&self) -> Option<u64> {
        match self {
            Self::Int(int) => u64::try_from(*int).ok(),
            _ => None,
        }
    }

    /// A text, or the name of a keyword or symbol; Jepsen uses all three for names.
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Str(text) | Self::Keyword(text) | Self::Symbol(text) => Some(text),
            _ => None,
        }
    }

    /// The items of a vector or a list.
    pub fn items(&self) -> Option<&[Edn]> {
        match self {
            Self::Vector(items) | Self::List(items) => Some(items),
            _ => None,
        }
    }
}

impl From<i64> for Edn {
    fn from(int: i64) -> Self {
        Self::Int(int.into())
    }
}

impl From<u64> for Edn {
    fn from(int: u64) -> Self {
        Self::Int(int.into())
    }
}

impl From<Option<i64>> for Edn {
    fn from(int: Option<i64>) -> Self {
        int.map_or(Self::Nil, Self::from)
    }
}

impl fmt::Display for Edn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nil => f.write_str("nil"),
            Self::Bool(bool) => write!(f, "{bool}"),
            Self::Int(int) => write!(f, "{int}"),
            Self::Str(text) => write_quoted(f, text),
            Self::Keyword(name) => write!(f, ":{name}"),
            Self::Symbol(name) => f.write_str(name),
            Self::List(items) => write_items(f, "(", items, ")"),
            Self::Vector(items) => write_items(f, "[", items, "]"),
            Self::Set(items) => write_items(f, "#{", items, "}"),
            Self::Map(map) => write_map(f, map),
        }
    }
}

fn write_items<'a>(
    f: &mut fmt::Formatter<'_>,
    open: &str,
    items: impl IntoIterator<Item = &'a Edn>,
    close: &str,
) -> fmt::Result {
    f.write_str(open)?;
    for (position, item) in items.into_iter().enumerate() {
        let separator = if position == 0 { "" } else { " " };
        write!(f, "{separator}{item}")?;
    }
    f.write_str(close)
}

fn write_map(f: &mut fmt::Formatter<'_>, map: &BTreeMap<Edn, Edn>) -> fmt::Result {
    f.write_str("{")?;
    for (position, (key, value)) in map.iter().enumerate() {
        let separator = if position == 0 { "" } else { ", " };
        write!(f, "{separator}{key} {value}")?;
    }
    f.write_str("}")
}

fn write_quoted(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    f.write_str("\"")?;
    for letter in text.chars() {
        match letter {
            '"' => f.write_str("\\\"")?,
            '\\' => f.write_str("\\\\")?,
            '\n' => f.write_str("\\n")?,
            '\r' => f.write_str("\\r")?,
            '\t' => f.write_str("\\t")?,
            letter if letter.is_control() && u32::from(letter) < 0x1_0000 => write!(f, "\\u{:04x}", u32::from(letter))?,
            letter => write!(f, "{letter}")?,
        }
    }
    f.write_str("\"")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::EDN_DEPTH_MAX;
    use proptest::prelude::*;

    fn forms() -> impl Strategy<Value = Edn> {
        let leaf = prop_oneof![
            Just(Edn::Nil),
            any::<bool>().prop_map(Edn::Bool),
            any::<i64>().prop_map(Edn::from),
            any::<u64>().prop_map(Edn::from),
            any::<String>().prop_map(Edn::Str),
            "[a-z][a-z0-9?!-]{0,8}".prop_map(Edn::Keyword),
            Just(Edn::Symbol("1.5".into())),
        ];
        leaf.prop_recursive(4, 40, 6, |inner| {
            prop_oneof![
                prop::collection::vec(inner.clone(), 0..6).prop_map(Edn::Vector),
                prop::collection::vec(inner.clone(), 0..6).prop_map(Edn::List),
                prop::collection::btree_set(inner.clone(), 0..6).prop_map(Edn::Set),
                prop::collection::btree_map(inner.clone(), inner, 0..6).prop_map(Edn::Map),
            ]
        })
    }

    proptest! {
        #[test]
        fn forms_are_read_back(form in forms()) {
            prop_assert_eq!(parse(&form.to_string()), Ok(form));
        }

        #[test]
        fn the_reader_accepts_any_text_without_a_panic(text in "[\\[\\]{}()#\"\\\\:;_a0-9 \\n-]{0,60}") {
            let _ = parse_all(&text);
            let _ = read_lines(text.as_bytes(), |_| Ok(()));
        }
    }

    #[test]
    fn forms_of_jepsens_files_are_read() {
        let text = "{:type :ok, :process 3 ; as Jepsen prints it\n :f :txn :value [[:append 7 12] [:r 9 nil]], \
                    :set #{1 2}\n :error [:timeout \"a\\\"\\u0041\"] #_ :gone #inst \"2026\" \
                    #jepsen.history.Op{:n 18446744073709551615N}}";
        let form = parse(text).unwrap();
        assert_eq!(form.get("process").int(), Some(3));
        assert_eq!(form.get("value").to_string(), "[[:append 7 12] [:r 9 nil]]");
        assert_eq!(form.get("error").to_string(), "[:timeout \"a\\\"A\"]");
        let Edn::Map(map) = &form else { panic!("{form}") };
        assert_eq!(map[&Edn::text("2026")].get("n").unsigned(), Some(u64::MAX));
    }

    #[test]
    fn a_syntax_error_has_its_position() {
        for (text, at) in [("[1 2", 4), ("{:a}", 0), ("]", 0), ("\"abc", 4), ("{:a 1 :a 2}", 0), (": ", 1), ("\\a", 0)]
        {
            assert_eq!(parse(text).unwrap_err().at, at, "{text}");
        }
        let deep = "[".repeat(EDN_DEPTH_MAX + 2);
        assert!(parse(&deep).unwrap_err().what.contains("deep"));
    }

    #[test]
    fn forms_may_span_lines_or_be_in_one_vector() {
        for text in ["{:a 1}\n{:a\n 2}\n", "[{:a 1}\n ; two\n{:a 2}]"] {
            let mut seen = vec![];
            read_lines(text.as_bytes(), |form| {
                seen.push(form.get("a").int());
                Ok(())
            })
            .unwrap();
            assert_eq!(seen, [Some(1), Some(2)]);
        }
        let error = read_lines("{:a 1}\n{:a\n".as_bytes(), |_| Ok(())).unwrap_err();
        assert_eq!(error.to_string(), "line 2: a form without its end");
    }
}
