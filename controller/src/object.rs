//! Objects of a program's own types.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A type whose values are the desired part of objects. [`resource!`](crate::resource) implements it.
pub trait Resource: Serialize + DeserializeOwned + Clone + Send + Sync + 'static {
    /// The name of the kind in keys, such as `pools`.
    const KIND: &'static str;

    /// The observed part, or `()` for none. A new object has the default value.
    type Status: Serialize + DeserializeOwned + Default + Clone + Send + Sync + 'static;
}

/// Makes a type a [`Resource`], with the name of its kind and optionally the type of its status:
/// `resource!(Pool, "pools")` or `resource!(Job, "jobs", Progress)`.
#[macro_export]
macro_rules! resource {
    ($spec:ty, $kind:expr) => {
        $crate::resource!($spec, $kind, ());
    };
    ($spec:ty, $kind:expr, $status:ty) => {
        impl $crate::Resource for $spec {
            const KIND: &'static str = $kind;
            type Status = $status;
        }
    };
}

/// An object: its name, what is desired, and what is observed.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Object<T: Resource, S = <T as Resource>::Status> {
    /// Unique in its kind: letters, digits, `-`, `_`, `.` and `:`. It cannot be changed.
    pub name: String,
    /// Each label puts the object on a list, which [`Step::labelled`](crate::Step::labelled) reads.
    pub labels: BTreeMap<String, String>,
    /// The object is deleted with its owner. The owner cannot be changed.
    pub owner: Option<Owner>,
    /// A deleted object stays until all of these are removed.
    pub finalizers: BTreeSet<String>,
    /// Whether it was deleted, and waits for its finalizers or for the removal of its dependents.
    pub is_deleting: bool,
    /// What is desired.
    pub spec: T,
    /// What is observed.
    pub status: S,
}

/// An object without its status. Whoever reads only this is not disturbed by changes of the status.
pub type Desired<T> = Object<T, Unread>;

/// Stands for a status that was not read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Unread;

/// The owner of an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// Its kind.
    pub kind: String,
    /// Its name.
    pub name: String,
}

impl<T: Resource> Object<T> {
    /// An object that is yet to be created.
    pub fn new(name: impl Into<String>, spec: T) -> Self {
        Self {
            name: name.into(),
            labels: BTreeMap::new(),
            owner: None,
            finalizers: BTreeSet::new(),
            is_deleting: false,
            spec,
            status: T::Status::default(),
        }
    }

    /// Adds a label.
    #[must_use]
    pub fn with_label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.labels.insert(key.into(), value.into());
        self
    }

    /// Sets the owner.
    #[must_use]
    pub fn with_owner<O: Resource, S>(self, owner: &Object<O, S>) -> Self {
        Self { owner: Some(Owner { kind: O::KIND.to_owned(), name: owner.name.clone() }), ..self }
    }
}
