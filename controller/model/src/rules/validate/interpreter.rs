//! Parses the small language of the validation tables `pods.txt` and `kinds.txt`, and applies their rules to an object.
//!
//! A rule belongs to a field of a *message*, an API type such as `v1.Container`. It is a list of words, optionally
//! followed by an error detail in quotes. The words are applied from left to right, and "the rest" below means the
//! words that follow. An absent value passes every word except `required`, `immutable` and `frozen`.
//!
//! | word | meaning |
//! | --- | --- |
//! | `if=PATH`, `unless=PATH` | the rest applies only if another field of the message is set, or is not |
//! | `if=PATH:A,B` | the same for a field that has one of these values |
//! | `new` | the rest applies only when an object is created |
//! | `nonempty` | the rest applies only to a non-empty string |
//! | `each` | the rest applies to each item of a list |
//! | `at=PATH` | the rest reports its errors at another field of the message, to match Kubernetes |
//! | `required` | the value must not be absent, empty or zero |
//! | `forbidden`, `invalid` | the value must be absent; the two words report different types of error |
//! | `enum`, `=A,B` | one of the values that the schema lists, or of these |
//! | `0..`, `1..100` | a number in this range |
//! | `items<=N`, `bytes<=N` | a list or a text of at most this size |
//! | `<=PATH` | a number that does not exceed the field at PATH |
//! | `unique`, `unique=A,B` | no two items are equal, or are equal in these fields |
//! | `one=A,B`, `one=*` | exactly one of these fields is set; `*` means all fields except `name` |
//! | `immutable`, `frozen` | an update must not change the value; the error is Invalid or Forbidden, respectively |
//! | any other | a function of that name |

use super::place::{Check, Place};
use super::{certificates, cluster, containers, cron, devices, events, formats, metadata, network, pod_updates, pods};
use super::{requests, roles, scheduling, secrets, volumes, webhooks, workloads};
use crate::json::Json;
use crate::rules::FieldError;
use crate::rules::table::{Row, Step, Table};
use mechi_kubernetes::Field;
use serde_json::Value;
use std::collections::HashSet;
use std::sync::LazyLock;

static TABLE: LazyLock<Table<Rule>> =
    LazyLock::new(|| Table::new(&[include_str!("pods.txt"), include_str!("kinds.txt")], Rule::parse));

/// The functions that the tables may name.
const FUNCTIONS: &[&[(&str, Check)]] = &[
    formats::CHECKS,
    metadata::CHECKS,
    pods::CHECKS,
    pod_updates::CHECKS,
    containers::CHECKS,
    requests::CHECKS,
    scheduling::CHECKS,
    volumes::CHECKS,
    workloads::CHECKS,
    cron::CHECKS,
    network::CHECKS,
    secrets::CHECKS,
    roles::CHECKS,
    webhooks::CHECKS,
    events::CHECKS,
    certificates::CHECKS,
    devices::CHECKS,
    cluster::CHECKS,
];

type Names = Vec<&'static str>;

struct Rule {
    words: Vec<Word>,
    /// The error detail, used by words that have no fixed message.
    detail: String,
}

enum Word {
    /// `if=` and `unless=`.
    If(Condition),
    New,
    Nonempty,
    Each,
    At(&'static str),
    Required,
    Immutable,
    Frozen,
    /// One of the words that test a value which is present.
    Test(Test),
}

/// A condition on another field of the message.
struct Condition {
    path: &'static str,
    /// The values that satisfy the condition. If empty, the field only has to be set.
    values: Names,
    is_negated: bool,
}

enum Test {
    Forbidden,
    Invalid,
    Enum(Names),
    Range { min: i64, max: Option<i64> },
    ItemsMax(usize),
    BytesMax(usize),
    AtMostField(&'static str),
    Unique(Names),
    ExactlyOne(Names),
    Function(Check),
}

/// Applies the rules of an object's kind. An update of the status is checked only by the rules of the status.
pub(super) fn check_object(object: &Place<'_>) {
    let is_status_update = object.report.subresource == "status";
    for row in TABLE.of_kind(object.report.kind, object) {
        if !is_status_update || row.path.starts_with("status") {
            apply_row(row, object);
        }
    }
}

fn apply_row(row: &Row<Rule>, message: &Place<'_>) {
    let field = message.field(row.path);
    match (&row.step, field.value) {
        (Step::Rule(rule), _) => rule.apply(&rule.words, message, &field),
        (Step::Within(rows), Value::Array(_)) => {
            for item in field.each_item() {
                apply_rows(rows, &item);
            }
        }
        (Step::Within(rows), Value::Object(_)) => apply_rows(rows, &field),
        (Step::Within(_), _) => {}
    }
}

fn apply_rows(rows: &[Row<Rule>], message: &Place<'_>) {
    for row in rows {
        apply_row(row, message);
    }
}

impl Rule {
    fn parse(text: &'static str, field: Option<Field>) -> Option<Self> {
        let (words, quoted) = text.split_once(" \"").unwrap_or((text, ""));
        let words: Vec<Word> = words.split(' ').map(|word| Word::parse(word, field)).collect::<Option<_>>()?;
        let detail = match quoted.strip_suffix('"') {
            Some(detail) => detail.to_owned(),
            None => detail_from_conditions(&words),
        };
        Some(Self { words, detail })
    }

    /// Applies the remaining words of this rule to a place within a message.
    fn apply(&self, words: &[Word], message: &Place<'_>, place: &Place<'_>) {
        let Some((word, rest)) = words.split_first() else { return };

        let continues = match word {
            Word::If(condition) => condition.holds(message),
            Word::New => !place.report.is_update,
            Word::Nonempty => !place.str().is_empty(),
            Word::Required => {
                let is_missing = is_empty(place);
                if is_missing {
                    place.required(&self.detail);
                }
                !is_missing
            }
            Word::Immutable => {
                place.immutable();
                true
            }
            Word::Frozen => {
                if place.is_changed() {
                    place.forbidden(&self.detail);
                }
                true
            }

            // The remaining words skip an absent value.
            Word::Each | Word::At(_) | Word::Test(_) if place.is_null() => true,
            Word::Each => {
                for item in place.each_item() {
                    self.apply(rest, message, &item);
                }
                return;
            }
            Word::At(path) => {
                self.apply(rest, message, &message.field(path).with_value(place.value));
                return;
            }
            Word::Test(test) => {
                test.apply(message, place, &self.detail);
                // A list that is too long is not checked further.
                !matches!(test, Test::ItemsMax(max) if place.as_items().len() > *max)
            }
        };

        if continues {
            self.apply(rest, message, place);
        }
    }
}

/// Generates the error detail for a rule without a quoted detail, such as "must be specified when `type` is 'Local'".
fn detail_from_conditions(words: &[Word]) -> String {
    let mut conditions = Vec::new();
    for word in words {
        if let Word::If(condition) = word {
            conditions.push(condition.describe());
        }
    }
    if conditions.is_empty() {
        return String::new();
    }

    let forbids = matches!(words.last(), Some(Word::Test(Test::Forbidden | Test::Invalid)));
    let demand = if forbids { "may not be specified" } else { "must be specified" };
    format!("{demand} when {}", conditions.join(" and "))
}

impl Word {
    fn parse(word: &'static str, field: Option<Field>) -> Option<Self> {
        Some(match word.split_once('=') {
            Some(("if", condition)) => Self::If(Condition::parse(condition)),
            Some(("unless", condition)) => Self::If(Condition { is_negated: true, ..Condition::parse(condition) }),
            Some(("at", path)) => Self::At(path),
            _ => match word {
                "new" => Self::New,
                "nonempty" => Self::Nonempty,
                "each" => Self::Each,
                "required" => Self::Required,
                "immutable" => Self::Immutable,
                "frozen" => Self::Frozen,
                _ => Self::Test(Test::parse(word, field)?),
            },
        })
    }
}

impl Condition {
    /// Parses `PATH` or `PATH:A,B`.
    fn parse(text: &'static str) -> Self {
        match text.split_once(':') {
            Some((path, values)) => Self { path, values: split_names(values), is_negated: false },
            None => Self { path: text, values: Names::new(), is_negated: false },
        }
    }

    fn holds(&self, message: &Value) -> bool {
        let is_met = match message.at(self.path) {
            value if self.values.is_empty() => !value.is_null(),
            Value::Bool(true) => self.values.contains(&"true"),
            Value::Bool(false) => self.values.contains(&"false"),
            value => self.values.contains(&value.as_text()),
        };
        is_met != self.is_negated
    }

    /// The condition in words.
    fn describe(&self) -> String {
        let verb = if self.is_negated { "is not" } else { "is" };
        let state = if self.values.is_empty() { "set".to_owned() } else { format!("'{}'", self.values.join("' or '")) };
        format!("`{}` {verb} {state}", self.path)
    }
}

impl Test {
    fn parse(word: &'static str, field: Option<Field>) -> Option<Self> {
        if let Some((operator, argument)) = word.split_once('=') {
            return Some(match operator {
                "" => Self::Enum(split_names(argument)),
                "items<" => Self::ItemsMax(argument.parse().ok()?),
                "bytes<" => Self::BytesMax(argument.parse().ok()?),
                "<" => Self::AtMostField(argument),
                "unique" => Self::Unique(split_names(argument)),
                "one" => Self::ExactlyOne(split_names(argument)),
                _ => return None,
            });
        }

        if let Some((min, max)) = word.split_once("..") {
            let max = if max.is_empty() { None } else { Some(max.parse().ok()?) };
            return Some(Self::Range { min: min.parse().ok()?, max });
        }

        Some(match word {
            "forbidden" => Self::Forbidden,
            "invalid" => Self::Invalid,
            "enum" => Self::Enum(split_names(field?.attribute("enum")?)),
            // The empty path compares whole items.
            "unique" => Self::Unique(vec![""]),
            _ => {
                let (_, function) = FUNCTIONS.iter().copied().flatten().find(|(name, _)| *name == word)?;
                Self::Function(*function)
            }
        })
    }

    fn apply(&self, message: &Place<'_>, place: &Place<'_>, detail: &str) {
        match self {
            Self::Forbidden => place.forbidden(detail),
            Self::Invalid => place.invalid(detail),
            Self::Enum(supported) => place.one_of(supported),
            Self::Range { min, max } => formats::range(place, *min, *max),
            Self::ItemsMax(max) => {
                let count = place.as_items().len();
                if count > *max {
                    place.fail(|path| FieldError::too_many(path, count, *max));
                }
            }
            Self::BytesMax(max) => {
                if place.str().len() > *max {
                    place.fail(|path| FieldError::too_long(path, *max));
                }
            }
            Self::AtMostField(other) => {
                if place.as_int() > message.int(other) {
                    place.invalid(&format!("cannot be greater than {other}"));
                }
            }
            Self::Unique(fields) => unique(place, fields),
            Self::ExactlyOne(fields) => exactly_one(place, fields, detail),
            Self::Function(check) => check(place),
        }
    }
}

fn split_names(list: &'static str) -> Names {
    list.split(',').collect()
}

fn is_empty(value: &Value) -> bool {
    value.is_null() || value == "" || value == 0 || value.as_array().is_some_and(Vec::is_empty)
}

/// Reports each item that equals an earlier item in all `fields`. Skips items in which the first of `fields` is empty.
fn unique(list: &Place<'_>, fields: &[&str]) {
    // The error names the field if there is only one, and otherwise the item.
    let reported_path = if let [only] = fields { only } else { "" };

    let mut seen = HashSet::new();
    for item in list.each_item() {
        if !is_empty(item.at(fields[0])) {
            let key: Vec<&Value> = fields.iter().map(|field| item.value.at(field)).collect();
            item.field(reported_path).must_be_unique(&mut seen, key);
        }
    }
}

/// Checks that exactly one of `fields` is set. `noun` describes the fields in error messages.
fn exactly_one(message: &Place<'_>, fields: &[&str], noun: &str) {
    let is_choice = |name: &str| if fields == ["*"] { name != "name" } else { fields.contains(&name) };
    let mut chosen = message.as_entries().filter(|(name, value)| is_choice(name) && !value.is_null());

    if chosen.next().is_none() {
        message.required(&format!("must specify a {noun}"));
    }
    for (name, _) in chosen {
        message.field(name).forbidden(&format!("may not specify more than 1 {noun}"));
    }
}
