//! Parses tables of rules for the fields of Kubernetes' *messages*, that is, its API types such as `v1.Container`.
//! There is one table for defaults and one for validation.
//!
//! Most of Kubernetes' rules concern one field, and a line of text states them more clearly than code. A table is
//! written like this:
//!
//! ```text
//! [apps/v1]                    the API version of the messages below
//! A B: FIELD RULE; FIELD RULE  rules of the messages A and B; indented lines continue the entry
//! ```
//!
//! FIELD is a path such as `template.spec`, or `.` for the message itself. A message's rules apply in the order of the
//! table, followed by the rules of its nested messages. Listing a FIELD without a RULE visits the nested message at
//! that point instead. The rule `skip` prevents the visit.
//!
//! A table is parsed once, and then *linked* against the generated message definitions. This yields a list of rows for
//! each message: one row per rule, and one row per field whose nested message has rules to apply.

use mechi_kubernetes::{Field, Message};
use serde_json::Value;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// The rules of all messages. `R` is a parsed rule.
pub(super) struct Table<R> {
    /// The rows by the message's full name, such as `v1.Container`.
    messages: HashMap<String, Rows<R>>,
    /// The rows by kind, and then by API version.
    kinds: HashMap<&'static str, BTreeMap<&'static str, Rows<R>>>,
}

/// The steps for one message, in their order.
pub(super) type Rows<R> = Arc<[Row<R>]>;

pub(super) struct Row<R> {
    /// The field's path; empty for the message itself.
    pub(super) path: &'static str,
    pub(super) step: Step<R>,
}

pub(super) enum Step<R> {
    Rule(R),
    /// The rows of the message in this field, or of each message in this list.
    Within(Rows<R>),
}

/// Parses a rule. The field is `None` for a rule of the whole message.
type ParseRule<R> = fn(&'static str, Option<Field>) -> Option<R>;

/// What the text of a table says about each message, by the message's full name.
type Entries = HashMap<String, Entry>;

struct Entry {
    api_version: &'static str,
    /// The message's name without its API version.
    short_name: &'static str,
    clauses: Vec<Clause>,
}

/// One `FIELD RULE` pair from the table's text.
#[derive(Clone, Copy)]
struct Clause {
    path: &'static str,
    rule: &'static str,
}

impl<R> Table<R> {
    /// Reads and links the texts of a table.
    ///
    /// # Panics
    ///
    /// Panics if a text names an unknown message, field or rule.
    pub(super) fn new(texts: &[&'static str], parse: ParseRule<R>) -> Self {
        let mut entries = Entries::new();
        for text in texts {
            read(text, &mut entries);
        }

        let mut table = Self { messages: HashMap::new(), kinds: HashMap::new() };
        for (name, entry) in &entries {
            let rows = table.link(name, &entries, parse);
            if Message::named(name).is_some_and(Message::has_kind) {
                table.kinds.entry(entry.short_name).or_default().insert(entry.api_version, rows);
            }
        }
        table
    }

    /// The rows for a kind in the object's API version, falling back to the version that sorts last. Empty if the table
    /// does not mention the kind.
    pub(super) fn of_kind(&self, kind: &str, object: &Value) -> &[Row<R>] {
        let Some(versions) = self.kinds.get(kind) else { return &[] };
        let of_object = object["apiVersion"].as_str().and_then(|version| versions.get(version));
        of_object.or(versions.values().next_back()).map_or(&[], |rows| rows)
    }

    /// The rows of a message such as `v1.Container`.
    pub(super) fn of_message(&self, name: &str) -> &[Row<R>] {
        self.messages.get(name).map_or(&[], |rows| rows)
    }

    /// Builds the rows of a message, and of all messages within it.
    fn link(&mut self, name: &str, entries: &Entries, parse: ParseRule<R>) -> Rows<R> {
        if let Some(rows) = self.messages.get(name) {
            return rows.clone();
        }
        // A message can contain itself, as a CRD's schema does. Insert an empty placeholder to stop the recursion.
        self.messages.insert(name.to_owned(), Rows::from([]));

        let message = Message::named(name).unwrap_or_else(|| panic!("{name} is no message"));
        let field_of = |path: &str| field_at(message, path).unwrap_or_else(|| panic!("{name} has no field {path}"));
        let clauses = entries.get(name).map_or(&[][..], |entry| &entry.clauses);

        let mut rows = Vec::new();
        for &Clause { path, rule } in clauses {
            match rule {
                "skip" => {}
                "" => self.link_field(&mut rows, path, field_of(path), entries, parse),
                _ => {
                    let (path, field) = if path == "." { ("", None) } else { (path, Some(field_of(path))) };
                    let rule = parse(rule, field).unwrap_or_else(|| panic!("{name}.{path} has a bad rule: {rule}"));
                    rows.push(Row { path, step: Step::Rule(rule) });
                }
            }
        }

        for field in message.fields() {
            let is_handled =
                clauses.iter().any(|clause| clause.path == field.name && matches!(clause.rule, "" | "skip"));
            if !is_handled {
                self.link_field(&mut rows, field.name, field, entries, parse);
            }
        }

        let rows = Rows::from(rows);
        self.messages.insert(name.to_owned(), rows.clone());
        rows
    }

    /// Adds the row that leads into a field, if the field holds a message with rules.
    fn link_field(
        &mut self,
        rows: &mut Vec<Row<R>>,
        path: &'static str,
        field: Field,
        entries: &Entries,
        parse: ParseRule<R>,
    ) {
        if Message::named(field.kind).is_none() {
            return;
        }
        let inner_rows = self.link(field.kind, entries, parse);
        if !inner_rows.is_empty() {
            rows.push(Row { path, step: Step::Within(inner_rows) });
        }
    }
}

/// Adds the entries of one text.
fn read(text: &'static str, entries: &mut Entries) {
    let mut api_version = "";
    let mut short_names = "";
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if line.starts_with('[') {
            api_version = line.trim_matches(['[', ']']);
            continue;
        }

        let clauses = if line.starts_with(' ') {
            read_clauses(line)
        } else {
            let (names, rest) = line.split_once(':').expect("an entry begins with its messages");
            short_names = names;
            read_clauses(rest)
        };

        for short_name in short_names.split(' ') {
            let empty = Entry { api_version, short_name, clauses: Vec::new() };
            entries.entry(format!("{api_version}.{short_name}")).or_insert(empty).clauses.extend(&clauses);
        }
    }
}

fn read_clauses(text: &'static str) -> Vec<Clause> {
    let mut clauses = Vec::new();
    for clause in text.split(';').map(str::trim).filter(|clause| !clause.is_empty()) {
        let (path, rule) = clause.split_once(' ').unwrap_or((clause, ""));
        clauses.push(Clause { path, rule });
    }
    clauses
}

/// Finds the field at a path within a message.
fn field_at(message: Message, path: &str) -> Option<Field> {
    if let Some((first, rest)) = path.split_once('.') {
        let inner = Message::named(field_at(message, first)?.kind)?;
        return field_at(inner, rest);
    }
    message.fields().find_map(|field| match field.name {
        // The fields of an embedded message count as the message's own.
        "" => field_at(Message::named(field.kind)?, path),
        name => (name == path).then_some(field),
    })
}

/// Lists functions under their names, for the rules of a table.
macro_rules! by_name {
    ($($function:ident)*) => {
        &[$((stringify!($function), $function)),*]
    };
}
pub(super) use by_name;
