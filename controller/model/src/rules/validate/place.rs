//! A value within the object that is validated. Its path becomes a text only if it has an error.

use crate::json::{Json, shown};
use crate::limits::VALIDATION_ERRORS_MAX;
use crate::rules::FieldError;
use serde_json::Value;
use std::cell::RefCell;
use std::collections::HashSet;
use std::hash::Hash;
use std::ops::Deref;

/// A function that a table names.
pub(super) type Check = fn(&Place<'_>);

/// The validation of one object.
pub(super) struct Report<'a> {
    pub(super) kind: &'a str,
    pub(super) subresource: &'a str,
    pub(super) is_update: bool,
    errors: RefCell<Vec<FieldError>>,
}

impl Report<'_> {
    /// The errors that a function finds in an object, at most [`VALIDATION_ERRORS_MAX`].
    pub(super) fn of(
        kind: &str,
        subresource: &str,
        new: &Value,
        old: Option<&Value>,
        check: impl Fn(&Place<'_>),
    ) -> Vec<FieldError> {
        let report = Report { kind, subresource, is_update: old.is_some(), errors: RefCell::default() };
        check(&Place {
            value: new,
            old: old.unwrap_or(new),
            report: &report,
            parent: None,
            name: "",
            index: Index::None,
        });
        report.errors.into_inner()
    }
}

#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    pub(super) value: &'a Value,
    /// The value before an update. In a new object, and within a list or a map, it is the value itself.
    pub(super) old: &'a Value,
    pub(super) report: &'a Report<'a>,
    parent: Option<&'a Place<'a>>,
    name: &'a str,
    index: Index<'a>,
}

#[derive(Clone, Copy)]
enum Index<'a> {
    None,
    Item(usize),
    Key(&'a str),
}

impl Deref for Place<'_> {
    type Target = Value;

    fn deref(&self) -> &Value {
        self.value
    }
}

impl<'a> Place<'a> {
    pub(super) fn field(&'a self, name: &'a str) -> Self {
        Self { old: self.old.at(name), ..self.child(name, Index::None, self.value.at(name)) }
    }

    /// The items of a list.
    pub(super) fn each(&'a self, name: &'a str) -> impl Iterator<Item = Self> {
        self.value.items(name).iter().enumerate().map(move |(n, item)| self.child(name, Index::Item(n), item))
    }

    /// The keys and values of a map.
    pub(super) fn pairs(&'a self, name: &'a str) -> impl Iterator<Item = (&'a str, Self)> {
        self.value.entries(name).map(move |(key, value)| (&**key, self.child(name, Index::Key(key), value)))
    }

    /// A value of a map.
    pub(super) fn key(&'a self, name: &'a str, key: &'a str) -> Self {
        self.child(name, Index::Key(key), &self.value.at(name)[key])
    }

    /// Another value under the same path.
    pub(super) fn showing(&self, value: &'a Value) -> Self {
        Self { value, ..*self }
    }

    fn child(&'a self, name: &'a str, index: Index<'a>, value: &'a Value) -> Self {
        Self { value, old: value, report: self.report, parent: Some(self), name, index }
    }

    /// The whole object.
    pub(super) fn root(&self) -> &'a Value {
        self.parent.map_or(self.value, Place::root)
    }

    /// The value as a text; empty if it is none.
    pub(super) fn str(&self) -> &'a str {
        self.value.as_str().unwrap_or_default()
    }

    pub(super) fn is_changed(&self) -> bool {
        self.report.is_update && self.value != self.old
    }

    fn path(&self) -> String {
        let above = self.parent.map(Place::path).unwrap_or_default();
        let dot = if above.is_empty() || self.name.is_empty() { "" } else { "." };
        match self.index {
            Index::None => format!("{above}{dot}{}", self.name),
            Index::Item(n) => format!("{above}{dot}{}[{n}]", self.name),
            Index::Key(key) => format!("{above}{dot}{}[{key}]", self.name),
        }
    }

    /// Reports the error that a function makes of the path.
    pub(super) fn fail(&self, error: impl FnOnce(String) -> FieldError) {
        let mut errors = self.report.errors.borrow_mut();
        if errors.len() < VALIDATION_ERRORS_MAX {
            errors.push(error(self.path()));
        }
    }

    /// Reports what a function of `names` finds in a text.
    pub(super) fn check(&self, text: &str, check: impl FnOnce(&str, &str, &mut Vec<FieldError>)) {
        let mut found = Vec::new();
        check("", text, &mut found);
        for mut error in found {
            self.fail(|path| {
                error.path = path;
                error
            });
        }
    }

    pub(super) fn required(&self, detail: &str) {
        self.fail(|path| FieldError::required(path, detail));
    }

    pub(super) fn invalid(&self, detail: &str) {
        self.fail(|path| FieldError::invalid(path, self.value, detail));
    }

    /// The value is invalid unless the condition holds.
    pub(super) fn must(&self, holds: bool, detail: &str) {
        if !holds {
            self.invalid(detail);
        }
    }

    pub(super) fn forbidden(&self, detail: &str) {
        self.fail(|path| FieldError::forbidden(path, detail));
    }

    pub(super) fn not_found(&self) {
        self.fail(|path| FieldError::not_found(path, self.value));
    }

    pub(super) fn one_of(&self, known: &[&str]) {
        if !known.contains(&self.str()) {
            self.fail(|path| FieldError::unsupported(path, self.str(), known));
        }
    }

    pub(super) fn immutable(&self) {
        self.must(!self.is_changed(), "field is immutable");
    }

    /// The value is a duplicate if its key was seen before.
    pub(super) fn once<T: Eq + Hash>(&self, seen: &mut HashSet<T>, key: T) {
        if !seen.insert(key) {
            self.fail(|path| FieldError::duplicate(path, &shown(self.value)));
        }
    }
}

/// A copy of a value without some of its fields.
pub(super) fn except(value: &Value, paths: &[&str]) -> Value {
    let mut rest = value.clone();
    paths.iter().for_each(|path| rest.set(path, Value::Null));
    rest
}
