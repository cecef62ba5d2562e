//! [`Place`], a value within the object that is validated.
//!
//! A validation rule navigates from a place to its fields and items, and reports an error on the place that is invalid.
//! Each place links to its parent, and its path is only formatted for an error, so a valid object allocates no paths.

use crate::json::{Json, shown};
use crate::limits::VALIDATION_ERRORS_MAX;
use crate::rules::FieldError;
use serde_json::Value;
use std::cell::RefCell;
use std::collections::HashSet;
use std::hash::Hash;
use std::ops::Deref;

/// A validation function, which the rule tables refer to by name.
pub(super) type Check = fn(&Place<'_>);

/// The context and the collected errors of one object's validation.
pub(super) struct Report<'a> {
    pub(super) kind: &'a str,
    pub(super) subresource: &'a str,
    pub(super) is_update: bool,
    errors: RefCell<Vec<FieldError>>,
}

/// A value with its path. It dereferences to the value, which is null if the field is missing.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    pub(super) value: &'a Value,
    /// The value before the update. Equal to `value` for a new object, and inside list items and map entries, which are
    /// not matched with their old versions.
    pub(super) old: &'a Value,
    pub(super) report: &'a Report<'a>,
    parent: Option<&'a Place<'a>>,
    /// The path from the parent to this value, or to the list or map that holds it.
    path: &'a str,
    subscript: Subscript<'a>,
}

/// What a path shows in brackets.
#[derive(Clone, Copy)]
enum Subscript<'a> {
    None,
    Index(usize),
    Key(&'a str),
}

impl Report<'_> {
    /// Runs a check on an object, and returns its first [`VALIDATION_ERRORS_MAX`] errors.
    pub(super) fn collect(
        kind: &str,
        subresource: &str,
        new: &Value,
        old: Option<&Value>,
        check: impl Fn(&Place<'_>),
    ) -> Vec<FieldError> {
        let report = Report { kind, subresource, is_update: old.is_some(), errors: RefCell::default() };
        let old = old.unwrap_or(new);
        check(&Place { value: new, old, report: &report, parent: None, path: "", subscript: Subscript::None });
        report.errors.into_inner()
    }
}

impl Deref for Place<'_> {
    type Target = Value;

    fn deref(&self) -> &Value {
        self.value
    }
}

/// Navigation to other places. As in [`Json`], the empty path refers to this place's own value.
impl<'a> Place<'a> {
    /// The field at a path.
    pub(super) fn field(&'a self, path: &'a str) -> Self {
        Self { old: self.old.at(path), ..self.child(path, Subscript::None, self.value.at(path)) }
    }

    /// The items of the list at a path.
    pub(super) fn each(&'a self, path: &'a str) -> impl Iterator<Item = Self> {
        let items = self.value.items(path).iter().enumerate();
        items.map(move |(index, item)| self.child(path, Subscript::Index(index), item))
    }

    /// The keys and values of the map at a path.
    pub(super) fn each_entry(&'a self, path: &'a str) -> impl Iterator<Item = (&'a str, Self)> {
        self.value.entries(path).map(move |(key, value)| (key.as_str(), self.child(path, Subscript::Key(key), value)))
    }

    /// One value of the map at a path.
    pub(super) fn key(&'a self, path: &'a str, key: &'a str) -> Self {
        self.child(path, Subscript::Key(key), &self.value.at(path)[key])
    }

    /// The items of this list.
    pub(super) fn each_item(&'a self) -> impl Iterator<Item = Self> {
        self.each("")
    }

    /// The keys and values of this map.
    pub(super) fn each_map_entry(&'a self) -> impl Iterator<Item = (&'a str, Self)> {
        self.each_entry("")
    }

    /// One value of this map.
    pub(super) fn map_entry(&'a self, key: &'a str) -> Self {
        self.key("", key)
    }

    /// Returns a place with the same path but a different value. Rules use this to validate a map key, or to control
    /// the value that an error shows: to hide a secret, or to match Kubernetes' message.
    pub(super) fn with_value(&self, value: &'a Value) -> Self {
        Self { value, ..*self }
    }

    fn child(&'a self, path: &'a str, subscript: Subscript<'a>, value: &'a Value) -> Self {
        Self { value, old: value, report: self.report, parent: Some(self), path, subscript }
    }

    /// The whole object.
    pub(super) fn root(&self) -> &'a Value {
        self.parent.map_or(self.value, Place::root)
    }

    /// The value as a string. Empty if it is not a string.
    pub(super) fn str(&self) -> &'a str {
        self.value.as_str().unwrap_or_default()
    }

    /// Whether an update changes the value.
    pub(super) fn is_changed(&self) -> bool {
        self.report.is_update && self.value != self.old
    }
}

/// Error reporting. Most methods are named after the type of Kubernetes error that they report.
impl Place<'_> {
    /// Reports an error. The function receives this place's path.
    pub(super) fn fail(&self, error: impl FnOnce(String) -> FieldError) {
        let mut errors = self.report.errors.borrow_mut();
        if errors.len() < VALIDATION_ERRORS_MAX {
            errors.push(error(self.full_path()));
        }
    }

    /// Validates a text with a function of `names`, and reports its errors at this place.
    pub(super) fn check(&self, text: &str, check: impl FnOnce(&str, &str, &mut Vec<FieldError>)) {
        let mut errors = Vec::new();
        check("", text, &mut errors);
        for mut error in errors {
            self.fail(|path| {
                error.path = path;
                error
            });
        }
    }

    pub(super) fn required(&self, detail: &str) {
        self.fail(|path| FieldError::required(path, detail));
    }

    /// Reports that a required value is missing, without further detail.
    pub(super) fn report_missing(&self) {
        self.required("");
    }

    pub(super) fn invalid(&self, detail: &str) {
        self.fail(|path| FieldError::invalid(path, self.value, detail));
    }

    pub(super) fn forbidden(&self, detail: &str) {
        self.fail(|path| FieldError::forbidden(path, detail));
    }

    pub(super) fn not_found(&self) {
        self.fail(|path| FieldError::not_found(path, self.value));
    }

    /// Reports the value as invalid unless the condition holds.
    pub(super) fn must(&self, holds: bool, detail: &str) {
        if !holds {
            self.invalid(detail);
        }
    }

    /// Reports the value as unsupported unless it is one of these.
    pub(super) fn one_of(&self, supported: &[&str]) {
        if !supported.contains(&self.str()) {
            self.fail(|path| FieldError::unsupported(path, self.str(), supported));
        }
    }

    /// Reports the value as invalid if an update changes it.
    pub(super) fn immutable(&self) {
        self.must(!self.is_changed(), "field is immutable");
    }

    /// Adds a key to `seen`, and reports the value as a duplicate if the key was there already.
    pub(super) fn must_be_unique<T: Eq + Hash>(&self, seen: &mut HashSet<T>, key: T) {
        if !seen.insert(key) {
            self.fail(|path| FieldError::duplicate(path, &shown(self.value)));
        }
    }

    /// The path from the root, such as `spec.containers[0].name`.
    fn full_path(&self) -> String {
        let parent = self.parent.map(Place::full_path).unwrap_or_default();
        let dot = if parent.is_empty() || self.path.is_empty() { "" } else { "." };
        match self.subscript {
            Subscript::None => format!("{parent}{dot}{}", self.path),
            Subscript::Index(index) => format!("{parent}{dot}{}[{index}]", self.path),
            Subscript::Key(key) => format!("{parent}{dot}{}[{key}]", self.path),
        }
    }
}

/// A copy of a value without some of its fields. Rules compare such copies to tell whether the rest has changed.
pub(super) fn without_fields(value: &Value, paths: &[&str]) -> Value {
    let mut rest = value.clone();
    for path in paths {
        rest.set(path, Value::Null);
    }
    rest
}
