//! The output of `mechi dump`. It consists of *facts*, each with a kind and named values. A fact is printed as a JSON
//! object, or as a line that is indented to one of four levels: `head`, `part`, `detail` and `within`.

use serde_json::{Map, Value, json};
use std::io::{Result, Write};

/// A named value.
pub(super) type Field = (&'static str, Value);

/// Where facts go.
pub(super) struct Out {
    is_json: bool,
    to: Box<dyn Write>,
    damages: u64,
}

impl Out {
    pub(super) fn new(is_json: bool, to: Box<dyn Write>) -> Self {
        Self { is_json, to, damages: 0 }
    }

    /// Whether the output is JSON.
    pub(super) fn is_json(&self) -> bool {
        self.is_json
    }

    /// The number of damage reports so far.
    pub(super) fn damages(&self) -> u64 {
        self.damages
    }

    /// Prints a top-level fact.
    pub(super) fn head(&mut self, kind: &str, fields: &[Field]) -> Result<()> {
        self.print(0, kind, fields)
    }

    /// Prints a part of the last head.
    pub(super) fn part(&mut self, kind: &str, fields: &[Field]) -> Result<()> {
        self.print(1, kind, fields)
    }

    /// Prints a detail of the last part.
    pub(super) fn detail(&mut self, kind: &str, fields: &[Field]) -> Result<()> {
        self.print(2, kind, fields)
    }

    /// Prints a fact nested in the last detail.
    pub(super) fn within(&mut self, kind: &str, fields: &[Field]) -> Result<()> {
        self.print(3, kind, fields)
    }

    /// Prints and counts damage: where it is, and what is wrong there.
    pub(super) fn damage(&mut self, file: &str, offset: Option<u64>, what: &str) -> Result<()> {
        self.damages += 1;

        let mut fields = vec![("file", file.into())];
        if let Some(offset) = offset {
            fields.push(("offset", json!(offset)));
        }
        fields.push(("what", what.into()));
        self.print(0, "DAMAGE", &fields)
    }

    fn print(&mut self, depth: usize, kind: &str, fields: &[Field]) -> Result<()> {
        if self.is_json { self.print_json(kind, fields) } else { self.print_line(depth, kind, fields) }
    }

    fn print_json(&mut self, kind: &str, fields: &[Field]) -> Result<()> {
        let mut object = Map::new();
        object.insert("kind".to_owned(), kind.to_lowercase().into());
        for (name, value) in fields {
            object.insert(name.replace(' ', "_"), value.clone());
        }
        writeln!(self.to, "{}", Value::Object(object))
    }

    fn print_line(&mut self, depth: usize, kind: &str, fields: &[Field]) -> Result<()> {
        write!(self.to, "{:1$}{kind}", "", depth * 2)?;
        for (name, value) in fields {
            match value {
                // Strings are printed unquoted; the caller has escaped characters that could break the line.
                Value::String(text) => write!(self.to, "  {name} {text}")?,
                value => write!(self.to, "  {name} {value}")?,
            }
        }
        writeln!(self.to)
    }

    pub(super) fn finish(&mut self) -> Result<()> {
        self.to.flush()
    }
}
