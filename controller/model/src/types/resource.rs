//! What all kinds of objects have in common: metadata, a key, and how they are stored.

use super::fields;
use super::meta::ObjectMeta;
use super::node::{Namespace, Node};
use super::object::Field;
use super::pod::Pod;
use super::workload::{Deployment, ReplicaSet};
use crate::identity;
use crate::keys::{Kind, ObjectKey};
use crate::kv::{KeyValue, Revision};
use bytes::Bytes;
use std::ops::Deref;
use std::sync::Arc;

/// An object of one of the kinds.
pub trait Resource: Field + Send + Sync + 'static {
    /// The kind.
    const KIND: Kind;

    /// The metadata.
    fn meta(&self) -> &ObjectMeta;

    /// The metadata, for changes.
    fn meta_mut(&mut self) -> &mut ObjectMeta;

    /// Sets `apiVersion` and `kind`.
    fn set_type(&mut self, api_version: &str, kind: &str);

    /// The object's key.
    fn key(&self) -> ObjectKey {
        ObjectKey::new(Self::KIND, &self.meta().namespace, &self.meta().name)
    }

    /// The stored value: the object without its resource version.
    fn to_stored(&self) -> Bytes {
        let mut bare = self.clone_object();
        bare.meta_mut().resource_version.clear();
        bare.set_type(Self::KIND.api_version(), Self::KIND.name());
        serde_json::to_vec(&bare).expect("objects have text as keys").into()
    }

    /// A clone.
    fn clone_object(&self) -> Self;
}

/// An object as JSON, with `apiVersion` and `kind`.
#[doc(hidden)]
pub fn to_json<T: Resource>(object: &T) -> serde_json::Value {
    let mut json = serde_json::to_value(object).expect("objects have text as keys");
    (json["apiVersion"], json["kind"]) = (T::KIND.api_version().into(), T::KIND.name().into());
    json
}

macro_rules! resources {
    ($($type:ident),*) => {$(
        impl Resource for $type {
            const KIND: Kind = Kind::$type;

            fn meta(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn meta_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }

            fn set_type(&mut self, api_version: &str, kind: &str) {
                api_version.clone_into(&mut self.api_version);
                kind.clone_into(&mut self.kind);
            }

            fn clone_object(&self) -> Self {
                self.clone()
            }
        }
    )*};
}

resources!(Namespace, Node, Pod, ReplicaSet, Deployment);

/// An object from the store, with the revisions of its key. Cheap to clone.
#[derive(Debug)]
pub struct Stored<T> {
    object: Arc<T>,
    /// The creation revision.
    pub created: Revision,
    /// The revision of the last change.
    pub modified: Revision,
}

/// The name of [`Stored`] in version 0.1.0.
#[deprecated(note = "renamed to `Stored`")]
pub type Held<T> = Stored<T>;

impl<T> Clone for Stored<T> {
    fn clone(&self) -> Self {
        Self { object: self.object.clone(), created: self.created, modified: self.modified }
    }
}

impl<T> Deref for Stored<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.object
    }
}

impl<T: Resource> Stored<T> {
    /// Parses a stored object, and sets its resource version.
    ///
    /// - Shape: the cluster's id is not used: uids must not depend on it.
    /// - Errors: what is wrong, with the field's path.
    pub fn read(_cluster_id: u64, from: &KeyValue) -> Result<Self, String> {
        let mut object: T = fields::read(&from.value)?;
        let meta = object.meta_mut();
        if meta.uid.is_empty() {
            meta.uid = identity::assumed(&from.key, from.created);
        }
        meta.resource_version = from.modified.to_string();
        Ok(Self { object: Arc::new(object), created: from.created, modified: from.modified })
    }

    /// A clone of the object, for changes.
    pub fn to_object(&self) -> T {
        self.object.clone_object()
    }
}
