//! The words of the tables of validation, and the walk that applies them to an object.
//!
//! A rule is a list of words, perhaps followed by the quoted detail of its error. The words apply from left to right.
//! An absent value passes all of them but `required`, `immutable` and `frozen`.
//!
//! | word | meaning |
//! | --- | --- |
//! | `if=PATH`, `unless=PATH` | the rest applies only if another field of the message is set, or is not |
//! | `if=PATH:A,B` | the same for a field that has one of these values |
//! | `new`, `nonempty`, `each` | the rest applies to a new object, to a text that is not empty, to each item |
//! | `at=PATH` | the errors of the rest name another field of the message, as those of Kubernetes do |
//! | `required` | the value is not absent, empty or zero |
//! | `forbidden`, `invalid` | the value is absent; these differ in the type of the error |
//! | `enum`, `=A,B` | one of the values that the schema lists, or of these |
//! | `0..`, `1..100` | a number in this range |
//! | `items<=N`, `bytes<=N` | a list or a text of at most this size |
//! | `<=PATH` | a number that is at most that of another field |
//! | `unique`, `unique=A,B` | no two items are equal, or are equal in these fields |
//! | `one=A,B`, `one=*` | exactly one of these fields is set, or of all but `name` |
//! | `immutable`, `frozen` | an update keeps the value; the error is Invalid, or Forbidden |
//! | any other | a function of that name |

use super::place::{Check, Place};
use super::{certificates, cron, devices, events, formats, metadata, network, others, pods, volumes, workloads};
use crate::json::Json;
use crate::rules::FieldError;
use crate::rules::table::{Row, Step, Table};
use mechi_kubernetes::Field;
use serde_json::Value;
use std::collections::HashSet;
use std::sync::LazyLock;

static TABLE: LazyLock<Table<Rule>> =
    LazyLock::new(|| Table::new(&[include_str!("pods.txt"), include_str!("kinds.txt")], Rule::parse));

const CHECKS: [&[(&str, Check)]; 11] = [
    formats::CHECKS,
    metadata::CHECKS,
    pods::CHECKS,
    volumes::CHECKS,
    workloads::CHECKS,
    cron::CHECKS,
    network::CHECKS,
    events::CHECKS,
    certificates::CHECKS,
    devices::CHECKS,
    others::CHECKS,
];

type Names = Vec<&'static str>;

struct Rule {
    words: Vec<Word>,
    detail: String,
}

enum Word {
    If { holds: bool, path: &'static str, values: Names },
    New,
    Nonempty,
    Each,
    At(&'static str),
    Required,
    Forbidden,
    Invalid,
    Enum(Names),
    Range(i64, Option<i64>),
    Items(usize),
    Bytes(usize),
    AtMost(&'static str),
    Unique(Names),
    One(Names),
    Immutable,
    Frozen,
    Function(Check),
}

/// Applies the rules of an object's kind.
pub(super) fn check_object(object: &Place<'_>) {
    let rows = TABLE.of_kind(object.report.kind, object).iter();
    let applies = |row: &&Row<Rule>| object.report.subresource != "status" || row.path.starts_with("status");
    rows.filter(applies).for_each(|row| apply(row, object));
}

fn apply(row: &Row<Rule>, message: &Place<'_>) {
    let field = message.field(row.path);
    match &row.step {
        Step::Rule(rule) => rule.apply(&rule.words, message, &field),
        Step::Within(rows) => {
            let walk = |part: Place<'_>| rows.iter().for_each(|row| apply(row, &part));
            match field.value {
                Value::Array(_) => field.each("").for_each(walk),
                Value::Object(_) => walk(field),
                _ => {}
            }
        }
    }
}

impl Rule {
    fn parse(text: &'static str, field: Option<Field>) -> Option<Self> {
        let (words, detail) = text.split_once(" \"").unwrap_or((text, ""));
        let words: Vec<Word> = words.split(' ').map(|word| Word::parse(word, field)).collect::<Option<_>>()?;
        let conditions: Vec<String> = words.iter().filter_map(Word::condition).collect();
        let detail = match (detail.strip_suffix('"'), words.last()) {
            (Some(detail), _) => detail.to_owned(),
            _ if conditions.is_empty() => String::new(),
            (_, Some(Word::Forbidden | Word::Invalid)) => {
                format!("may not be specified when {}", conditions.join(" and "))
            }
            _ => format!("must be specified when {}", conditions.join(" and ")),
        };
        Some(Self { words, detail })
    }

    fn apply(&self, words: &[Word], message: &Place<'_>, at: &Place<'_>) {
        for (n, word) in words.iter().enumerate() {
            match word {
                Word::If { holds, path, values } if is_set(message.at(path), values) != *holds => return,
                Word::New if at.report.is_update => return,
                Word::Nonempty if at.str().is_empty() => return,
                Word::Required if is_empty(at) => return at.required(&self.detail),
                Word::Immutable => at.immutable(),
                Word::Frozen if at.is_changed() => at.forbidden(&self.detail),
                Word::If { .. } | Word::New | Word::Nonempty | Word::Required | Word::Frozen => {}
                _ if at.is_null() => {}
                Word::Each => return at.each("").for_each(|item| self.apply(&words[n + 1..], message, &item)),
                Word::At(path) => return self.apply(&words[n + 1..], message, &message.field(path).showing(at.value)),
                Word::Forbidden => at.forbidden(&self.detail),
                Word::Invalid => at.invalid(&self.detail),
                Word::Enum(known) => at.one_of(known),
                Word::Range(least, most) => formats::range(at, *least, *most),
                Word::Items(most) if at.items("").len() > *most => {
                    return at.fail(|path| FieldError::too_many(path, at.items("").len(), *most));
                }
                Word::Bytes(most) if at.str().len() > *most => at.fail(|path| FieldError::too_long(path, *most)),
                Word::AtMost(path) if at.int("") > message.int(path) => {
                    at.invalid(&format!("cannot be greater than {path}"))
                }
                Word::Items(_) | Word::Bytes(_) | Word::AtMost(_) => {}
                Word::Unique(fields) => unique(at, fields),
                Word::One(fields) => exactly_one(at, fields, &self.detail),
                Word::Function(check) => check(at),
            }
        }
    }
}

impl Word {
    fn parse(word: &'static str, field: Option<Field>) -> Option<Self> {
        let names = |list: &'static str| list.split(',').collect::<Names>();
        Some(match word.split_once('=') {
            Some((name @ ("if" | "unless"), condition)) => {
                let (path, values) =
                    condition.split_once(':').map_or((condition, Names::new()), |(path, list)| (path, names(list)));
                Self::If { holds: name == "if", path, values }
            }
            Some(("", list)) => Self::Enum(names(list)),
            Some(("items<", most)) => Self::Items(most.parse().ok()?),
            Some(("bytes<", most)) => Self::Bytes(most.parse().ok()?),
            Some(("at", path)) => Self::At(path),
            Some(("<", path)) => Self::AtMost(path),
            Some(("unique", list)) => Self::Unique(names(list)),
            Some(("one", list)) => Self::One(names(list)),
            Some(_) => return None,
            None => match (word, word.split_once("..")) {
                (_, Some((least, ""))) => Self::Range(least.parse().ok()?, None),
                (_, Some((least, most))) => Self::Range(least.parse().ok()?, Some(most.parse().ok()?)),
                ("new", _) => Self::New,
                ("nonempty", _) => Self::Nonempty,
                ("each", _) => Self::Each,
                ("required", _) => Self::Required,
                ("forbidden", _) => Self::Forbidden,
                ("invalid", _) => Self::Invalid,
                ("enum", _) => Self::Enum(names(field?.attribute("enum")?)),
                ("unique", _) => Self::Unique(vec![""]),
                ("immutable", _) => Self::Immutable,
                ("frozen", _) => Self::Frozen,
                _ => Self::Function(CHECKS.into_iter().flatten().find(|(name, _)| *name == word)?.1),
            },
        })
    }

    /// A condition in words.
    fn condition(&self) -> Option<String> {
        let Self::If { holds, path, values } = self else { return None };
        let state = if values.is_empty() { "set".to_owned() } else { format!("'{}'", values.join("' or '")) };
        Some(format!("`{path}` is {}{state}", if *holds { "" } else { "not " }))
    }
}

fn is_set(value: &Value, values: &[&str]) -> bool {
    match value {
        _ if values.is_empty() => !value.is_null(),
        Value::Bool(value) => values.contains(&if *value { "true" } else { "false" }),
        _ => values.contains(&value.text("")),
    }
}

fn is_empty(value: &Value) -> bool {
    value.is_null() || value == "" || value == 0 || value.as_array().is_some_and(Vec::is_empty)
}

fn unique(list: &Place<'_>, fields: &[&str]) {
    let mut seen = HashSet::new();
    for item in list.each("").filter(|item| !is_empty(item.at(fields[0]))) {
        let key: Vec<&Value> = fields.iter().map(|field| item.value.at(field)).collect();
        item.field(if let [only] = fields { only } else { "" }).once(&mut seen, key);
    }
}

fn exactly_one(message: &Place<'_>, fields: &[&str], what: &str) {
    let is_choice = |name: &str| if fields == ["*"] { name != "name" } else { fields.contains(&name) };
    let mut set = message.entries("").filter(|(name, value)| is_choice(name) && !value.is_null());
    if set.next().is_none() {
        message.required(&format!("must specify a {what}"));
    }
    set.for_each(|(name, _)| message.field(name).forbidden(&format!("may not specify more than 1 {what}")));
}
