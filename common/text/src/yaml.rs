//! Parses YAML into a tree that keeps each scalar as it was written, with its line.
//!
//! Scalars are not converted, because only the caller knows whether a value such as `1.10` is a number or a string.
//!
//! Aliases are expanded, so a small file could produce a huge tree. [`Bounds`] limits its size.
//!
//! The tree is ours, because `serde-saphyr` hides how a scalar was written, and lets a key win over a later `<<`, while
//! etcd and Kubernetes let the later one win.

use crate::encoding::Flaw;
use granit_parser::{ErrorKind, Event, Parser, ScalarStyle, StrInput, Tag};
use std::collections::BTreeMap;

/// The bounds of a document; one that exceeds them is refused.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Levels of nesting.
    pub depth: usize,
    /// The total number of values, including every copy made by expanding an alias.
    pub values: usize,
    /// The total number of bytes copied for anchors and aliases.
    pub copied_bytes: usize,
    /// Whether a scalar may have a tag other than those of strings, numbers, booleans and null.
    pub other_tags: bool,
}

/// A value and the line on which it begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The line, counted from 1.
    pub line: usize,
    /// The value.
    pub value: Value,
}

/// What a node holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// A text, number, boolean or nothing.
    Scalar {
        /// As it is written, without quotes.
        text: String,
        /// Whether it is unquoted, so that `~` and `null` mean null.
        plain: bool,
        /// Whether its tag says that the text is base64.
        binary: bool,
    },
    /// Several values.
    List(Vec<Node>),
    /// Keys and their values, in the file's order; a key may come more than once.
    Mapping(Vec<Entry>),
}

/// A key of a mapping and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// Whether the key is unquoted.
    pub plain: bool,
    /// The key's line.
    pub line: usize,
    /// Whether it comes from another mapping, by the merge key `<<`.
    pub merged: bool,
    /// Its value.
    pub node: Node,
}

/// A file's first document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Document {
    /// Its value; `None` if the file is empty.
    pub root: Option<Node>,
    /// The line on which a second document begins.
    pub next: Option<usize>,
}

impl Node {
    /// Whether it is YAML's null.
    pub fn is_null(&self) -> bool {
        match &self.value {
            Value::Scalar { text, plain: true, .. } => matches!(&text[..], "" | "~" | "null" | "Null" | "NULL"),
            _ => false,
        }
    }

    fn size(&self) -> Size {
        let mut size = Size { values: 1, bytes: SEPARATOR_BYTES, depth: 0 };
        match &self.value {
            Value::Scalar { text, .. } => size.bytes += text.len(),
            Value::List(items) => {
                for item in items {
                    size.add_child(item);
                }
            }
            Value::Mapping(entries) => {
                for entry in entries {
                    size.bytes += entry.key.len();
                    size.add_child(&entry.node);
                }
            }
        }
        size
    }
}

/// The bytes that we add to the size of every value, so that copies of empty values also count towards the bound.
const SEPARATOR_BYTES: usize = 2;

/// The size of a node with everything in it.
struct Size {
    values: usize,
    bytes: usize,
    depth: usize,
}

impl Size {
    fn add_child(&mut self, child: &Node) {
        let Size { values, bytes, depth } = child.size();
        self.values += values;
        self.bytes += bytes;
        self.depth = self.depth.max(depth + 1);
    }
}

/// Reads a file's first document. etcd ignores further ones, too.
///
/// # Errors
///
/// Fails if the YAML is invalid, or if it exceeds a bound.
pub fn parse(text: &str, bounds: Bounds) -> Result<Document, Flaw> {
    let mut builder =
        Builder { events: Parser::new_from_str(text), bounds, anchors: BTreeMap::new(), values: 0, copied_bytes: 0 };

    let mut root = None;
    loop {
        let (event, line) = builder.next_event()?;
        match event {
            Event::StreamEnd { .. } => return Ok(Document { root, next: None }),
            Event::DocumentStart { .. } if root.is_some() => return Ok(Document { root, next: Some(line) }),
            Event::StreamStart { .. } | Event::DocumentStart { .. } | Event::DocumentEnd { .. } => {}
            event => root = Some(builder.node(event, line, 0)?),
        }
    }
}

/// The parser's id for a value without an anchor.
const NO_ANCHOR: usize = 0;

/// The prefix that `!!` stands for.
const STANDARD_TAGS: &str = "tag:yaml.org,2002:";

/// Builds the tree from the parser's events, and keeps it within its bounds.
struct Builder<'a> {
    events: Parser<'a, StrInput<'a>>,
    bounds: Bounds,
    /// The fully parsed value of each anchor, by anchor id.
    anchors: BTreeMap<usize, Node>,
    values: usize,
    copied_bytes: usize,
}

impl<'a> Builder<'a> {
    /// Returns the next event and its line.
    fn next_event(&mut self) -> Result<(Event<'a>, usize), Flaw> {
        match self.events.next_event() {
            Some(Ok((event, span))) => Ok((event, span.start.line())),
            // The parser reads ahead, so it can reach its own, higher bound on nesting before we reach ours.
            Some(Err(error)) if matches!(error.kind(), ErrorKind::RecursionLimitExceeded) => {
                Err(self.too_deep(error.marker().line()))
            }
            Some(Err(error)) => Err(Flaw::new(error.marker().line(), error.info())),
            None => Err(Flaw::new(1, "the text ends too early")),
        }
    }

    /// Builds the node that begins with `event`. `depth` is the number of lists and mappings that enclose it.
    fn node(&mut self, event: Event<'a>, line: usize, depth: usize) -> Result<Node, Flaw> {
        self.check_depth(depth, line)?;
        let (value, anchor) = match event {
            Event::Alias { anchor_id, .. } => return self.expand_alias(anchor_id, line, depth),
            Event::Scalar { value, style, anchor_id, tag, .. } => {
                (self.scalar(value.into(), style, tag.as_deref(), line)?, anchor_id)
            }
            Event::SequenceStart { anchor_id, .. } => (Value::List(self.items(depth)?), anchor_id),
            Event::MappingStart { anchor_id, .. } => (Value::Mapping(self.entries(depth)?), anchor_id),
            event => return Err(Flaw::new(line, format!("no value, but {event:?}"))),
        };
        let node = Node { line, value };
        self.count_values(1, line)?;

        if anchor != NO_ANCHOR {
            self.count_copy(node.size().bytes, line)?;
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    /// Copies the value of an anchor, if the copy stays within the bounds.
    fn expand_alias(&mut self, anchor: usize, line: usize, depth: usize) -> Result<Node, Flaw> {
        // The parser has already rejected unknown anchors. If the anchor is missing here, we are still building its
        // value, so the alias is recursive.
        let Some(size) = self.anchors.get(&anchor).map(Node::size) else {
            return Err(Flaw::new(line, "an alias of a value that it is part of"));
        };

        self.check_depth(depth + size.depth, line)?;
        self.count_values(size.values, line)?;
        self.count_copy(size.bytes, line)?;
        Ok(Node { line, value: self.anchors[&anchor].value.clone() })
    }

    fn scalar(&self, text: String, style: ScalarStyle, tag: Option<&Tag>, line: usize) -> Result<Value, Flaw> {
        let Some(tag) = tag else {
            return Ok(Value::Scalar { text, plain: matches!(style, ScalarStyle::Plain { .. }), binary: false });
        };

        // If a scalar has a tag, the tag decides whether it is a string, regardless of its quotes.
        let name = tag.suffix_in_namespace(STANDARD_TAGS);
        let plain = match name.as_deref() {
            Some("int" | "float" | "bool" | "null") => true,
            Some("str") => false,
            _ if self.bounds.other_tags => false,
            _ => return Err(Flaw::new(line, format!("a value with the tag {tag}, which is not read"))),
        };
        Ok(Value::Scalar { text, plain, binary: name.as_deref() == Some("binary") })
    }

    /// Builds the items of a list, up to its end.
    fn items(&mut self, depth: usize) -> Result<Vec<Node>, Flaw> {
        let mut items = Vec::new();
        loop {
            match self.next_event()? {
                (Event::SequenceEnd { .. }, _) => return Ok(items),
                (event, line) => items.push(self.node(event, line, depth + 1)?),
            }
        }
    }

    /// Builds the entries of a mapping, up to its end.
    fn entries(&mut self, depth: usize) -> Result<Vec<Entry>, Flaw> {
        let mut entries = Vec::new();
        loop {
            let (key_event, line) = self.next_event()?;
            if matches!(key_event, Event::MappingEnd { .. }) {
                return Ok(entries);
            }
            let Value::Scalar { text: key, plain, .. } = self.node(key_event, line, depth + 1)?.value else {
                return Err(Flaw::new(line, "a key that is a list or a mapping"));
            };

            let (value_event, value_line) = self.next_event()?;
            let node = self.node(value_event, value_line, depth + 1)?;

            if plain && key == "<<" {
                entries.extend(merged_entries(node)?);
            } else {
                entries.push(Entry { key, plain, line, merged: false, node });
            }
        }
    }

    fn check_depth(&self, depth: usize, line: usize) -> Result<(), Flaw> {
        if depth > self.bounds.depth { Err(self.too_deep(line)) } else { Ok(()) }
    }

    fn too_deep(&self, line: usize) -> Flaw {
        Flaw::new(line, format!("more than {} lists and mappings within each other", self.bounds.depth))
    }

    fn count_values(&mut self, values: usize, line: usize) -> Result<(), Flaw> {
        self.values += values;
        let bound = self.bounds.values;
        if self.values > bound {
            return Err(Flaw::new(line, format!("more than {bound} values")));
        }
        Ok(())
    }

    fn count_copy(&mut self, bytes: usize, line: usize) -> Result<(), Flaw> {
        self.copied_bytes += bytes;
        let bound = self.bounds.copied_bytes;
        if self.copied_bytes > bound {
            return Err(Flaw::new(line, format!("anchors and aliases copy more than {bound} bytes")));
        }
        Ok(())
    }
}

/// The entries that the merge key `<<` brings in, from one mapping or from a list of them.
///
/// In a list, YAML gives precedence to the first mapping. Our callers let later entries override earlier entries, so we
/// emit the mappings in reverse order.
fn merged_entries(node: Node) -> Result<Vec<Entry>, Flaw> {
    let line = node.line;
    let mappings = match node.value {
        Value::List(items) => items,
        value => vec![Node { line, value }],
    };

    let mut merged = Vec::new();
    for mapping in mappings.into_iter().rev() {
        let Value::Mapping(entries) = mapping.value else {
            return Err(Flaw::new(line, "<< needs a mapping or a list of mappings"));
        };
        merged.extend(entries.into_iter().map(|entry| Entry { merged: true, ..entry }));
    }
    Ok(merged)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Document, Flaw> {
        super::parse(text, Bounds { depth: 16, values: 10_000, copied_bytes: 100_000, other_tags: false })
    }

    /// A tree in one line, with the lines of its keys.
    fn shown(node: &Node) -> String {
        match &node.value {
            Value::Scalar { text, plain: true, .. } => text.clone(),
            Value::Scalar { text, plain: false, .. } => format!("{text:?}"),
            Value::List(items) => format!("[{}]", items.iter().map(shown).collect::<Vec<_>>().join(", ")),
            Value::Mapping(entries) => {
                let pairs = entries.iter().map(|entry| format!("{}@{}: {}", entry.key, entry.line, shown(&entry.node)));
                format!("{{{}}}", pairs.collect::<Vec<_>>().join(", "))
            }
        }
    }

    #[test]
    fn scalars_keep_their_text_and_keys_their_line() {
        for (text, tree) in [
            ("name: 1.10\n\"b\": 'c'\n", "{name@1: 1.10, b@2: \"c\"}"),
            ("# comment\r\n---\r\na:\r\n- 0x10\r\n- on\r\n", "{a@3: [0x10, on]}"),
            ("a: !!str 5\nb: !!int \"5\"\n", "{a@1: \"5\", b@2: 5}"),
            ("{\"a\": {\"b\": null}}", "{a@1: {b@1: null}}"),
            ("a: &x [1]\nb: *x\n", "{a@1: [1], b@2: [1]}"),
            (
                "x: &x {a: 1}\ny: &y {a: 2}\nz:\n  <<: [*x, *y]\n  b: 3\n",
                "{x@1: {a@1: 1}, y@2: {a@2: 2}, z@3: {a@2: 2, a@1: 1, b@5: 3}}",
            ),
        ] {
            assert_eq!(shown(&parse(text).unwrap().root.unwrap()), tree, "{text}");
        }
        assert_eq!(parse("# nothing\n"), Ok(Document { root: None, next: None }));
    }

    #[test]
    fn a_second_document_is_reported_with_its_line() {
        let document = parse("a: 1\n---\nb: 2\n").unwrap();
        assert_eq!((document.next, shown(&document.root.unwrap())), (Some(2), "{a@1: 1}".into()));
    }

    #[test]
    fn invalid_or_oversized_yaml_is_refused_with_its_line() {
        let unclosed = "[".repeat(18);
        let nested = unclosed.clone() + &"]".repeat(18);
        let mut bomb = "a0: &a0 [1,1,1,1,1,1,1,1,1,1]\n".to_string();
        for n in 1..8 {
            let alias = vec![format!("*a{}", n - 1); 10].join(",");
            bomb.push_str(&format!("a{n}: &a{n} [{alias}]\n"));
        }
        let long = format!("a: &a {}\nb: [*a, *a]\n", "x".repeat(40_000));
        for (text, line, reason) in [
            (&long[..], 2, "anchors and aliases copy more than 100000 bytes"),
            (
                "a: &a [[[[[[[[[1]]]]]]]]]\nb: [[[[[[[[*a]]]]]]]]\n",
                2,
                "more than 16 lists and mappings within each other",
            ),
            (&nested[..], 1, "more than 16 lists and mappings within each other"),
            (&"[".repeat(1_000), 1, "more than 16 lists and mappings within each other"),
            (&unclosed, 1, "unclosed bracket '['"),
            (&bomb, 4, "more than 10000 values"),
            ("a: 1\nb: &x [*x]\n", 2, "an alias of a value that it is part of"),
            ("[a]: 1\n", 1, "a key that is a list or a mapping"),
            ("a: 1\nb: !secret x\n", 2, "a value with the tag !secret, which is not read"),
            ("<<: 1\n", 1, "<< needs a mapping or a list of mappings"),
        ] {
            assert_eq!(parse(text), Err(Flaw::new(line, reason)), "{text}");
        }
    }
}
