//! An object as it is stored: JSON that any version of a program can index without knowing the object's type.

use crate::error::Error;
use crate::limits::{LABELS_MAX, NAME_BYTES_MAX, VALUE_BYTES_MAX};
use crate::object::{Desired, Object, Owner, Resource, Unread};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};

/// The value of an object's key.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Document {
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) labels: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) owner: Option<Owner>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) finalizers: BTreeSet<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) deleting: bool,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) effects: BTreeMap<String, Intent>,
    pub(crate) spec: Value,
    #[serde(skip_serializing_if = "Value::is_null")]
    pub(crate) status: Value,
    #[serde(flatten)]
    pub(crate) unknown: Map<String, Value>,
}

/// The record that an effect is to be applied to one version of an object's spec.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Intent {
    /// The revision of the object from which the intent was written. No other intent of the object has the same.
    pub(crate) revision: i64,
    /// The digest of the spec.
    pub(crate) digest: String,
    pub(crate) done: bool,
}

impl Document {
    pub(crate) fn of<T: Resource>(object: &Object<T>) -> serde_json::Result<Self> {
        Ok(Self {
            labels: object.labels.clone(),
            owner: object.owner.clone(),
            finalizers: object.finalizers.clone(),
            spec: serde_json::to_value(&object.spec)?,
            status: serde_json::to_value(&object.status)?,
            ..Self::default()
        })
    }

    pub(crate) fn object<T: Resource>(&self, name: &str) -> serde_json::Result<Object<T>> {
        // A newer program may store a status for a kind that has none here.
        let has_none = self.status.is_null() || size_of::<T::Status>() == 0;
        let status = if has_none { T::Status::default() } else { T::Status::deserialize(&self.status)? };
        self.with_status(name, status)
    }

    pub(crate) fn desired<T: Resource>(&self, name: &str) -> serde_json::Result<Desired<T>> {
        self.with_status(name, Unread)
    }

    fn with_status<T: Resource, S>(&self, name: &str, status: S) -> serde_json::Result<Object<T, S>> {
        Ok(Object {
            name: name.to_owned(),
            labels: self.labels.clone(),
            owner: self.owner.clone(),
            finalizers: self.finalizers.clone(),
            is_deleting: self.deleting,
            spec: T::deserialize(&self.spec)?,
            status,
        })
    }

    /// Applies the difference between two views of this document. Fields that their type does not know are kept.
    pub(crate) fn edited(&self, old: &Self, new: Self) -> Self {
        Self {
            labels: new.labels,
            owner: self.owner.clone(),
            finalizers: new.finalizers,
            deleting: self.deleting,
            effects: self.effects.clone(),
            spec: merge(&self.spec, &old.spec, new.spec),
            status: merge(&self.status, &old.status, new.status),
            unknown: self.unknown.clone(),
        }
    }

    /// Whether all that [`Desired`] shows is equal.
    pub(crate) fn desires_the_same(&self, other: &Self) -> bool {
        (&self.labels, &self.owner, &self.finalizers, self.deleting, &self.spec)
            == (&other.labels, &other.owner, &other.finalizers, other.deleting, &other.spec)
    }

    /// Checks the limits, and returns the value to store.
    pub(crate) fn encode(&self, id: &str) -> Result<Bytes, Error> {
        let invalid = |why: String| Error::Invalid(format!("{id}: {why}"));
        if self.labels.len() > LABELS_MAX {
            return Err(invalid(format!("it has {} labels, and may have {LABELS_MAX}", self.labels.len())));
        }
        if self.labels.iter().any(|(key, value)| key.len().max(value.len()) > NAME_BYTES_MAX) {
            return Err(invalid(format!("the key and the value of a label may each have {NAME_BYTES_MAX} bytes")));
        }

        let value = serde_json::to_vec(self).expect("a document has only texts as keys");
        if value.len() > VALUE_BYTES_MAX {
            return Err(invalid(format!("it has {} bytes, and may have {VALUE_BYTES_MAX}", value.len())));
        }
        Ok(value.into())
    }
}

/// Returns `new`, with those parts of `stored` that `old`, a type's view of it, does not show.
fn merge(stored: &Value, old: &Value, new: Value) -> Value {
    if *old == new {
        return stored.clone();
    }

    match (stored, old, new) {
        (Value::Object(stored), Value::Object(old), Value::Object(new)) => {
            let unknown = stored.iter().filter(|(key, _)| !old.contains_key(*key));
            let mut merged: Map<String, Value> = unknown.map(|(key, value)| (key.clone(), value.clone())).collect();
            for (key, value) in new {
                let value = match stored.get(&key).zip(old.get(&key)) {
                    Some((stored, old)) => merge(stored, old, value),
                    None => value,
                };
                merged.insert(key, value);
            }
            merged.into()
        }
        // The items of a list have no identity. Only one that has not changed can be matched with its stored form.
        (Value::Array(stored), Value::Array(old), Value::Array(new)) if stored != old && stored.len() == old.len() => {
            let mut unmatched: Vec<(&Value, &Value)> = old.iter().zip(stored).collect();
            let kept = new.into_iter().map(|item| match unmatched.iter().position(|(old, _)| **old == item) {
                Some(position) => unmatched.remove(position).1.clone(),
                None => item,
            });
            kept.collect()
        }
        (_, _, new) => new,
    }
}

/// FNV-1a. It is stored, so it must not change with the version of Rust.
pub(crate) fn digest(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}
