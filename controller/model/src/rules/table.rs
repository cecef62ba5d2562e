//! Tables of rules for the fields of Kubernetes' messages. Defaults and validation each have one.
//!
//! ```text
//! [apps/v1]                    the API version of the messages below
//! A B: FIELD RULE; FIELD RULE  rules of the messages A and B; indented lines continue the entry
//! ```
//!
//! A field is a path such as `template.spec`, or `.` for the message itself. Rules apply in the table's order, and then
//! the messages within the fields get their own rules. A field without a rule moves that step to its place, and the
//! rule `skip` omits it.

use mechi_kubernetes::{Field, Message};
use serde_json::Value;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// The rules of a message.
pub(super) type Rows<R> = Arc<[Row<R>]>;

/// Reads a rule. The field is `None` for a rule of the whole message.
type Parse<R> = fn(&'static str, Option<Field>) -> Option<R>;

pub(super) struct Row<R> {
    /// Empty for the message itself.
    pub(super) path: &'static str,
    pub(super) step: Step<R>,
}

pub(super) enum Step<R> {
    Rule(R),
    /// The rules of the message in this field, or of each one in this list.
    Within(Rows<R>),
}

pub(super) struct Table<R> {
    messages: HashMap<String, Rows<R>>,
    /// Each kind's rules by API version.
    kinds: HashMap<&'static str, BTreeMap<String, Rows<R>>>,
}

impl<R> Table<R> {
    /// - Panics: a text names an unknown message, field or rule.
    pub(super) fn new(texts: &[&'static str], parse: Parse<R>) -> Self {
        let mut written = Written::new();
        texts.iter().for_each(|text| read(text, &mut written));
        let mut table = Self { messages: HashMap::new(), kinds: HashMap::new() };
        for (name, (short, _)) in &written {
            let rows = table.link(name, &written, parse);
            if Message::named(name).is_some_and(Message::has_kind) {
                let version = name.rsplit_once('.').map_or("", |(version, _)| version);
                table.kinds.entry(short).or_default().insert(version.to_owned(), rows);
            }
        }
        table
    }

    /// The rules of a kind in an object's API version, or else in its last one; none unless the table names the kind.
    pub(super) fn of_kind(&self, kind: &str, object: &Value) -> &[Row<R>] {
        let Some(versions) = self.kinds.get(kind) else { return &[] };
        let own = object["apiVersion"].as_str().and_then(|version| versions.get(version));
        own.or(versions.values().next_back()).map_or(&[], |rows| rows)
    }

    /// The rules of a message such as `v1.Container`.
    pub(super) fn of_message(&self, name: &str) -> &[Row<R>] {
        self.messages.get(name).map_or(&[], |rows| rows)
    }

    fn link(&mut self, name: &str, written: &Written, parse: Parse<R>) -> Rows<R> {
        if let Some(rows) = self.messages.get(name) {
            return rows.clone();
        }
        // The schema of a CRD contains itself.
        self.messages.insert(name.to_owned(), Rows::from([]));
        let message = Message::named(name).unwrap_or_else(|| panic!("{name} is no message"));
        let own = written.get(name).map_or(&[][..], |(_, rules)| rules);
        let is_placed = |field: &Field| own.contains(&(field.name, "")) || own.contains(&(field.name, "skip"));
        let mut rows = Vec::new();
        let listed = own.iter().filter(|(_, rule)| *rule != "skip").map(|&(path, rule)| {
            let field = || field_at(message, path).unwrap_or_else(|| panic!("{name} has no field {path}"));
            (path, rule, (path != ".").then(field))
        });
        let others = message.fields().filter(|field| !is_placed(field)).map(|field| (field.name, "", Some(field)));
        for (path, rule, field) in listed.chain(others) {
            let path = path.trim_start_matches('.');
            if !rule.is_empty() {
                let rule = parse(rule, field).unwrap_or_else(|| panic!("{name}.{path} has a bad rule: {rule}"));
                rows.push(Row { path, step: Step::Rule(rule) });
            } else if let Some(field) = field.filter(|field| Message::named(field.kind).is_some()) {
                let within = self.link(field.kind, written, parse);
                rows.extend((!within.is_empty()).then_some(Row { path, step: Step::Within(within) }));
            }
        }
        let rows = Rows::from(rows);
        self.messages.insert(name.to_owned(), rows.clone());
        rows
    }
}

/// For each message its name without the API version, and its fields with their rules.
type Written = HashMap<String, (&'static str, Vec<(&'static str, &'static str)>)>;

fn read(text: &'static str, written: &mut Written) {
    let (mut version, mut names) = ("", "");
    for mut line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if line.starts_with('[') {
            version = line.trim_matches(['[', ']']);
            continue;
        }
        if !line.starts_with(' ') {
            (names, line) = line.split_once(':').expect("an entry begins with its messages");
        }
        let rules = line.split(';').map(str::trim).filter(|rule| !rule.is_empty());
        let rules = rules.map(|rule| rule.split_once(' ').unwrap_or((rule, "")));
        for name in names.split(' ') {
            written.entry(format!("{version}.{name}")).or_insert((name, Vec::new())).1.extend(rules.clone());
        }
    }
}

fn field_at(message: Message, path: &str) -> Option<Field> {
    if let Some((first, rest)) = path.split_once('.') {
        return field_at(Message::named(field_at(message, first)?.kind)?, rest);
    }
    message.fields().find_map(|field| match field.name {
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
