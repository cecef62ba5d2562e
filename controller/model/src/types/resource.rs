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

    /// A mutable reference to the metadata.
    fn meta_mut(&mut self) -> &mut ObjectMeta;

    /// Sets `apiVersion` and `kind`.
    fn set_type(&mut self, api_version: &str, kind: &str);

    /// The object's key.
    fn key(&self) -> ObjectKey {
        ObjectKey::new(Self::KIND, &self.meta().namespace, &self.meta().name)
    }

    /// The stored value: the object without its resource version, which is the revision of its key.
    fn to_stored(&self) -> Bytes {
        let mut object = self.clone_object();
        object.meta_mut().resource_version.clear();
        object.set_type(Self::KIND.api_version(), Self::KIND.name());
        serde_json::to_vec(&object).expect("objects have text as keys").into()
    }

    /// A clone.
    fn clone_object(&self) -> Self;
}

/// An object as JSON, with `apiVersion` and `kind`.
#[doc(hidden)]
pub fn to_json<T: Resource>(object: &T) -> serde_json::Value {
    let mut json = serde_json::to_value(object).expect("objects have text as keys");
    json["apiVersion"] = T::KIND.api_version().into();
    json["kind"] = T::KIND.name().into();
    json
}

/// Implements [`Resource`] for structs that have the name of their [`Kind`].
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

/// An object from the store, with the revisions of its key. It dereferences to the object, and is cheap to clone.
///
/// # Examples
///
/// ```
/// # use mechi_model as mechi_controller;
/// use mechi_controller::api::{Api, change, read};
/// use mechi_controller::kv::{Kv, Local, Outcome, Txn};
/// use mechi_controller::types::{node::Node, resource::Resource, time::Time};
///
/// # tokio::runtime::Runtime::new()?.block_on(async {
/// let store = Local::new(1);
/// let node = read::<Node>(br#"{"metadata": {"name": "node-0"}}"#, true)?;
/// let stored = Api::new(store.clone()).create(node, Time(1_800_000_000)).await?;
///
/// // A controller changes a copy, and guards its write with the revision that it has read.
/// let mut annotated = stored.to_object();
/// annotated.metadata.annotations.insert("rack".into(), "7".into());
/// let txn = Txn::new().guard(change::seen(&stored)).put(stored.key().to_string(), annotated.to_stored());
/// assert_eq!(store.txn(&txn).await?, Outcome::Committed(stored.modified + 1));
/// # anyhow::Ok(()) })?;
/// # anyhow::Ok(())
/// ```
#[derive(Debug)]
pub struct Stored<T> {
    object: Arc<T>,
    /// The creation revision.
    pub created: Revision,
    /// The revision of the last change.
    pub modified: Revision,
}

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
    /// Parses a stored object, and sets its resource version. `_cluster_id` is unused, and kept for compatibility.
    ///
    /// # Errors
    ///
    /// Returns what is wrong, with the field's path.
    pub fn read(_cluster_id: u64, from: &KeyValue) -> Result<Self, String> {
        Self::parse(from)
    }

    /// Like [`Stored::read`], without the unused argument.
    pub(crate) fn parse(item: &KeyValue) -> Result<Self, String> {
        let mut object: T = fields::read(&item.value)?;

        let meta = object.meta_mut();
        if meta.uid.is_empty() {
            meta.uid = identity::assumed(&item.key, item.created);
        }
        meta.resource_version = item.modified.to_string();

        Ok(Self { object: Arc::new(object), created: item.created, modified: item.modified })
    }

    /// An owned copy of the object, which the caller can modify.
    pub fn to_object(&self) -> T {
        self.object.clone_object()
    }
}
