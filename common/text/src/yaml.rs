//! YAML as a tree that keeps what was written, scalar by scalar, with its line: `1.10` is not yet a number here.

use crate::encoding::Flaw;
use saphyr_parser::{Event, Parser, ScalarStyle, StrInput, Tag};
use std::collections::BTreeMap;

/// The bounds of a document; one that exceeds them is refused.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Levels of nesting.
    pub depth: usize,
    /// Values, those of aliases counted each time.
    pub values: usize,
    /// Bytes that anchors and aliases copy in all.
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
        let own = |bytes| Size { values: 1, bytes: bytes + SEPARATOR_BYTES, depth: 0 };
        let add = |sum: Size, (key, node): (&str, &Node)| {
            let Size { values, bytes, depth } = node.size();
            Size { values: sum.values + values, bytes: sum.bytes + key.len() + bytes, depth: sum.depth.max(depth + 1) }
        };
        match &self.value {
            Value::Scalar { text, .. } => own(text.len()),
            Value::List(items) => items.iter().map(|item| ("", item)).fold(own(0), add),
            Value::Mapping(entries) => entries.iter().map(|entry| (&entry.key[..], &entry.node)).fold(own(0), add),
        }
    }
}

/// What a value counts beyond its text, so that empty ones count too.
const SEPARATOR_BYTES: usize = 2;

/// The size of a node with everything in it.
struct Size {
    values: usize,
    bytes: usize,
    depth: usize,
}

/// Reads a file's first document; etcd ignores further ones too.
///
/// - Errors: invalid YAML or an exceeded bound, with the line.
pub fn parse(text: &str, bounds: Bounds) -> Result<Document, Flaw> {
    let mut builder =
        Builder { events: Parser::new_from_str(text), anchors: BTreeMap::new(), nodes: 0, copied_bytes: 0, bounds };
    let mut root = None;
    loop {
        match builder.next()? {
            (Event::StreamEnd, _) => return Ok(Document { root, next: None }),
            (Event::DocumentStart(_), line) if root.is_some() => return Ok(Document { root, next: Some(line) }),
            (Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd | Event::Nothing, _) => {}
            (event, line) => root = Some(builder.node(event, line, 0)?),
        }
    }
}

struct Builder<'a> {
    events: Parser<'a, StrInput<'a>>,
    anchors: BTreeMap<usize, Node>,
    nodes: usize,
    copied_bytes: usize,
    bounds: Bounds,
}

impl<'a> Builder<'a> {
    fn next(&mut self) -> Result<(Event<'a>, usize), Flaw> {
        match self.events.next_event() {
            Some(Ok((event, span))) => Ok((event, span.start.line())),
            Some(Err(error)) => Err(Flaw::new(error.marker().line(), error.info())),
            None => Ok((Event::StreamEnd, 0)),
        }
    }

    /// Builds the node that begins with `event`.
    fn node(&mut self, event: Event<'a>, line: usize, depth: usize) -> Result<Node, Flaw> {
        self.check_depth(depth, line)?;
        let (value, anchor) = match event {
            Event::Alias(anchor) => {
                let size = self.anchors.get(&anchor).map(Node::size);
                let size = size.ok_or_else(|| Flaw::new(line, "an alias of a value that it is part of"))?;
                self.check_depth(depth + size.depth, line)?;
                self.count(size.values, line)?;
                self.count_copy(size.bytes, line)?;
                return Ok(Node { line, value: self.anchors[&anchor].value.clone() });
            }
            Event::Scalar(text, style, anchor, tag) => {
                let plain = match is_plain(style, tag.as_deref()) {
                    Err(_) if self.bounds.other_tags => false,
                    plain => plain.map_err(|reason| Flaw::new(line, reason))?,
                };
                let binary = tag.is_some_and(|tag| tag.is_yaml_core_schema() && tag.suffix == "binary");
                (Value::Scalar { text: text.into_owned(), plain, binary }, anchor)
            }
            Event::SequenceStart(anchor, _) => {
                let mut items = Vec::new();
                loop {
                    match self.next()? {
                        (Event::SequenceEnd, _) => break (Value::List(items), anchor),
                        (event, line) => items.push(self.node(event, line, depth + 1)?),
                    }
                }
            }
            Event::MappingStart(anchor, _) => (Value::Mapping(self.entries(depth)?), anchor),
            event => return Err(Flaw::new(line, format!("no value, but {event:?}"))),
        };
        let node = Node { line, value };
        self.count(1, line)?;
        if anchor > 0 {
            self.count_copy(node.size().bytes, line)?;
            self.anchors.insert(anchor, node.clone());
        }
        Ok(node)
    }

    fn check_depth(&self, depth: usize, line: usize) -> Result<(), Flaw> {
        let most = self.bounds.depth;
        match depth > most {
            true => Err(Flaw::new(line, format!("more than {most} lists and mappings within each other"))),
            false => Ok(()),
        }
    }

    fn count_copy(&mut self, bytes: usize, line: usize) -> Result<(), Flaw> {
        self.copied_bytes += bytes;
        let most = self.bounds.copied_bytes;
        match self.copied_bytes > most {
            true => Err(Flaw::new(line, format!("anchors and aliases copy more than {most} bytes"))),
            false => Ok(()),
        }
    }

    fn count(&mut self, nodes: usize, line: usize) -> Result<(), Flaw> {
        self.nodes += nodes;
        match self.nodes > self.bounds.values {
            true => Err(Flaw::new(line, format!("more than {} values", self.bounds.values))),
            false => Ok(()),
        }
    }

    fn entries(&mut self, depth: usize) -> Result<Vec<Entry>, Flaw> {
        let mut entries = Vec::new();
        loop {
            let (key, line) = match self.next()? {
                (Event::MappingEnd, _) => return Ok(entries),
                (event, line) => (self.node(event, line, depth + 1)?, line),
            };
            let Value::Scalar { text: key, plain, .. } = key.value else {
                return Err(Flaw::new(line, "a key that is a list or a mapping"));
            };
            let (event, value_line) = self.next()?;
            let node = self.node(event, value_line, depth + 1)?;
            if plain && key == "<<" {
                entries.extend(merged(node)?);
            } else {
                entries.push(Entry { key, plain, line, merged: false, node });
            }
        }
    }
}

/// The entries that `<<` brings: of one mapping, or of several, the first of which wins.
fn merged(node: Node) -> Result<Vec<Entry>, Flaw> {
    let line = node.line;
    let mappings = match node.value {
        Value::List(items) => items,
        value => vec![Node { line, value }],
    };
    let mut entries = Vec::new();
    for mapping in mappings.into_iter().rev() {
        let Value::Mapping(its) = mapping.value else {
            return Err(Flaw::new(line, "<< needs a mapping or a list of mappings"));
        };
        entries.extend(its.into_iter().map(|entry| Entry { merged: true, ..entry }));
    }
    Ok(entries)
}

/// Whether a scalar may mean something other than its text.
fn is_plain(style: ScalarStyle, tag: Option<&Tag>) -> Result<bool, String> {
    match tag {
        None => Ok(style == ScalarStyle::Plain),
        Some(tag) if tag.is_yaml_core_schema() && tag.suffix == "str" => Ok(false),
        Some(tag) if tag.is_yaml_core_schema() && matches!(&tag.suffix[..], "int" | "float" | "bool" | "null") => {
            Ok(true)
        }
        Some(tag) => Err(format!("a value with the tag {tag}, which is not read")),
    }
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
        let nested = "[".repeat(18);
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
