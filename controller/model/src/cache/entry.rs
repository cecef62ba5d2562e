//! An object in the cache, with one interface for all kinds.
//!
//! The five kinds that have a struct are parsed when they arrive. Every other object is kept as its bytes, with only
//! the metadata that the garbage collector needs, because no controller ever reads most of them. [`Any`] gives the
//! metadata and revisions of both forms. A [`View`] gives the whole object as JSON, which is built on first use.

use super::{Cached, Object};
use crate::json::Json;
use crate::keys::ObjectKey;
use crate::kv::{KeyValue, Revision};
use crate::rules::resources::{DEFINITIONS, Resource};
use crate::rules::write::Stored;
use crate::types::meta::{ObjectMeta, OwnerReference};
use crate::types::resource;
use crate::types::time::Time;
use crate::{identity, rules};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;
use std::sync::{Arc, OnceLock};

/// An object in the cache.
#[derive(Debug)]
pub(super) struct Entry {
    form: Form<Object, Box<Unparsed>>,
    /// The object's size in the store.
    bytes: usize,
    /// The whole object with its defaults, built for the first [`View`]. Holds `None` if the object cannot be parsed.
    json: OnceLock<Option<Value>>,
}

/// Whether an object is kept as a struct or as bytes. It is private, which forces other modules to use the methods that
/// handle both forms.
#[derive(Clone, Copy, Debug)]
enum Form<S, U> {
    Struct(S),
    Unparsed(U),
}

/// An object's bytes, and the parts of it that the garbage collector reads.
#[derive(Debug)]
struct Unparsed {
    item: KeyValue,
    /// Only the fields of [`LifecycleMeta`] are set. `None` if they cannot be parsed.
    meta: Option<ObjectMeta>,
    /// Set if the object is a CRD.
    definition: Option<Definition>,
}

/// The kind that a CRD defines.
#[derive(Debug)]
pub(super) struct Definition {
    group: String,
    kind: String,
    served_versions: Vec<String>,
    pub(super) is_namespaced: bool,
}

/// The metadata that decides when an object is deleted.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct LifecycleMeta {
    uid: String,
    deletion_timestamp: Option<Time>,
    owner_references: Option<Vec<OwnerReference>>,
    finalizers: Option<Vec<String>>,
}

impl Entry {
    pub(super) fn read(key: &ObjectKey, item: &KeyValue) -> Arc<Self> {
        let form = if key.is_other() {
            Form::Unparsed(Box::new(Unparsed::read(key, item)))
        } else {
            Form::Struct(Object::read(key.kind, item))
        };
        Arc::new(Self { form, bytes: item.value.len(), json: OnceLock::new() })
    }

    pub(super) fn any(&self) -> Any<'_> {
        match &self.form {
            Form::Struct(object) => Any(Form::Struct(object)),
            Form::Unparsed(unparsed) => Any(Form::Unparsed(unparsed)),
        }
    }

    /// The object's struct, if its kind has one.
    pub(super) fn object(&self) -> Option<&Object> {
        match &self.form {
            Form::Struct(object) => Some(object),
            Form::Unparsed(_) => None,
        }
    }

    /// The kind that the object defines, if it is a CRD.
    pub(super) fn definition(&self) -> Option<&Definition> {
        match &self.form {
            Form::Struct(_) => None,
            Form::Unparsed(unparsed) => unparsed.definition.as_ref(),
        }
    }

    /// The whole object as JSON; `None` if it cannot be parsed.
    pub(super) fn view<'a>(&'a self, key: &'a ObjectKey) -> Option<View<'a>> {
        let meta = self.any().meta()?;
        let object = self.json.get_or_init(|| self.build_json(key, meta)).as_ref()?;
        Some(View { key, object, meta, modified: self.any().modified(), bytes: self.bytes })
    }

    fn build_json(&self, key: &ObjectKey, meta: &ObjectMeta) -> Option<Value> {
        let mut object = self.any().to_stored(key)?.object;
        object.set("metadata.uid", meta.uid.as_str());

        // The defaults of a custom resource are in its CRD, and no controller needs them.
        let resource = Resource::of_key(key);
        if !resource.builtin_kind().is_empty() {
            rules::complete(&resource, &mut object);
        }
        Some(object)
    }
}

impl Unparsed {
    fn read(key: &ObjectKey, item: &KeyValue) -> Self {
        let meta = read_lifecycle_meta(item);
        let definition = if key.resource() == DEFINITIONS { Definition::read(&item.value) } else { None };

        // The value is a slice of the store's response, and would keep the whole response in memory.
        let item = KeyValue { key: Bytes::new(), value: Bytes::copy_from_slice(&item.value), ..item.clone() };
        Self { item, meta, definition }
    }
}

fn read_lifecycle_meta(item: &KeyValue) -> Option<ObjectMeta> {
    #[derive(Deserialize)]
    struct OnlyMetadata {
        metadata: LifecycleMeta,
    }

    let OnlyMetadata { metadata } = serde_json::from_slice(&item.value).ok()?;
    Some(ObjectMeta {
        uid: if metadata.uid.is_empty() { identity::assumed(&item.key, item.created) } else { metadata.uid },
        deletion_timestamp: metadata.deletion_timestamp,
        owner_references: metadata.owner_references.unwrap_or_default(),
        finalizers: metadata.finalizers.unwrap_or_default(),
        ..ObjectMeta::default()
    })
}

impl Definition {
    fn read(crd: &[u8]) -> Option<Self> {
        let crd: Value = serde_json::from_slice(crd).ok()?;
        let served = crd.items("spec.versions").iter().filter(|version| version.is("served"));
        Some(Self {
            group: crd.text("spec.group").to_owned(),
            kind: crd.text("spec.names.kind").to_owned(),
            served_versions: served.map(|version| version.text("name").to_owned()).collect(),
            is_namespaced: crd.text("spec.scope") == "Namespaced",
        })
    }

    /// Whether the CRD serves this version of this kind.
    pub(super) fn serves(&self, group: &str, version: &str, kind: &str) -> bool {
        self.group == group && self.kind == kind && self.served_versions.iter().any(|served| served == version)
    }
}

/// An object as JSON, with its name, its uid, and the defaults of a built-in kind.
#[derive(Clone, Copy)]
#[doc(hidden)]
pub struct View<'a> {
    pub key: &'a ObjectKey,
    pub object: &'a Value,
    pub meta: &'a ObjectMeta,
    pub modified: Revision,
    /// Its size in the store.
    pub bytes: usize,
}

impl std::ops::Deref for View<'_> {
    type Target = Value;

    fn deref(&self) -> &Value {
        self.object
    }
}

/// A changed object of any kind.
#[derive(Clone, Copy)]
#[doc(hidden)]
pub struct AnyChange<'a> {
    pub key: &'a ObjectKey,
    pub old: Option<Any<'a>>,
    pub new: Option<Any<'a>>,
}

impl<'a> AnyChange<'a> {
    /// The old object if it was deleted, or replaced by another object of the same name. `None` for a plain update.
    pub fn removed(&self) -> Option<Any<'a>> {
        self.old.filter(|old| self.new.is_none_or(|new| new.created() != old.created()))
    }

    /// The new object if it was just created, possibly replacing an object of the same name. `None` for a plain update.
    pub fn added(&self) -> Option<Any<'a>> {
        self.new.filter(|new| self.old.is_none_or(|old| old.created() != new.created()))
    }
}

/// An object of any kind.
#[derive(Clone, Copy)]
#[doc(hidden)]
pub struct Any<'a>(Form<&'a Object, &'a Unparsed>);

impl<'a> Any<'a> {
    pub(super) fn of(object: &'a Object) -> Self {
        Self(Form::Struct(object))
    }

    /// Its struct, if it is of this kind and can be parsed.
    pub fn typed<T: Cached>(self) -> Option<&'a resource::Stored<T>> {
        if let Form::Struct(object) = self.0 { T::of(object) } else { None }
    }

    /// Its uid, owners, finalizers and deletion timestamp; `None` if it cannot be parsed.
    pub fn meta(self) -> Option<&'a ObjectMeta> {
        match self.0 {
            Form::Struct(object) => object.meta(),
            Form::Unparsed(unparsed) => unparsed.meta.as_ref(),
        }
    }

    pub fn created(self) -> Revision {
        match self.0 {
            Form::Struct(object) => object.created(),
            Form::Unparsed(unparsed) => unparsed.item.created,
        }
    }

    pub fn modified(self) -> Revision {
        match self.0 {
            Form::Struct(object) => object.modified(),
            Form::Unparsed(unparsed) => unparsed.item.modified,
        }
    }

    /// The whole object, for a write; `None` if it cannot be parsed.
    pub fn to_stored(self, key: &ObjectKey) -> Option<Stored> {
        let (mut object, lease) = match self.0 {
            Form::Struct(object) => (object.to_json()?, 0),
            Form::Unparsed(Unparsed { meta: None, .. }) => return None,
            Form::Unparsed(Unparsed { item, .. }) => (serde_json::from_slice(&item.value).ok()?, item.lease),
        };

        // Another program may have stored metadata that disagrees with the key. The key takes precedence.
        object.set("metadata.name", key.name());
        object.set("metadata.namespace", Some(key.namespace()).filter(|namespace| !namespace.is_empty()));
        Some(Stored { object, modified: self.modified(), lease })
    }
}
