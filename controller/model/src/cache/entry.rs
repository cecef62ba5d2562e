//! One model for objects of all kinds: each has metadata and JSON, and a struct is one more view of five kinds.

use super::{Cached, Object};
use crate::json::Json;
use crate::keys::ObjectKey;
use crate::kv::{KeyValue, Revision};
use crate::rules;
use crate::rules::resources::{DEFINITIONS, Resource};
use crate::rules::write::Stored;
use crate::types::meta::{ObjectMeta, OwnerReference};
use crate::types::resource;
use crate::types::time::Time;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;
use std::sync::{Arc, OnceLock};

/// An object in the cache.
#[derive(Debug)]
pub(super) struct Entry {
    form: Form<Object, Box<Text>>,
    /// Its size in the store.
    bytes: usize,
    /// The whole object with its defaults, once it was read.
    json: OnceLock<Option<Value>>,
}

/// How an object is kept. Only this module can tell, so nothing else can work for one form and fail for the other.
#[derive(Clone, Copy, Debug)]
enum Form<S, T> {
    Struct(S),
    Text(T),
}

/// An object's bytes, and what the garbage collector reads of them.
#[derive(Debug)]
struct Text {
    item: KeyValue,
    /// `None` if it cannot be parsed.
    meta: Option<ObjectMeta>,
    defines: Option<Definition>,
}

/// What a CRD defines.
#[derive(Debug)]
pub(super) struct Definition {
    pub(super) group: String,
    pub(super) kind: String,
    pub(super) is_namespaced: bool,
    /// The versions that are served.
    pub(super) versions: Vec<String>,
}

#[derive(Deserialize)]
struct Head {
    metadata: Life,
}

/// The metadata that decides when an object is deleted.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Life {
    uid: String,
    deletion_timestamp: Option<Time>,
    owner_references: Option<Vec<OwnerReference>>,
    finalizers: Option<Vec<String>>,
}

impl Text {
    fn read(key: &ObjectKey, item: &KeyValue) -> Self {
        let meta = serde_json::from_slice::<Head>(&item.value).ok().map(|Head { metadata }| {
            let Life { mut uid, deletion_timestamp, owner_references, finalizers } = metadata;
            if uid.is_empty() {
                uid = crate::identity::assumed(&item.key, item.created);
            }
            let (owner_references, finalizers) = (owner_references.unwrap_or_default(), finalizers.unwrap_or_default());
            ObjectMeta { uid, deletion_timestamp, owner_references, finalizers, ..Default::default() }
        });
        let crd = (key.resource() == DEFINITIONS).then(|| serde_json::from_slice::<Value>(&item.value).ok());
        let defines = crd.flatten().map(|crd| Definition {
            group: crd.text("spec.group").to_owned(),
            kind: crd.text("spec.names.kind").to_owned(),
            is_namespaced: crd.text("spec.scope") == "Namespaced",
            versions: crd
                .items("spec.versions")
                .iter()
                .filter(|one| one.is("served"))
                .map(|one| one.text("name").to_owned())
                .collect(),
        });
        // A slice would keep the whole response alive.
        let item = KeyValue { key: Bytes::new(), value: Bytes::copy_from_slice(&item.value), ..item.clone() };
        Self { item, meta, defines }
    }
}

impl Entry {
    pub(super) fn read(key: &ObjectKey, cluster_id: u64, item: &KeyValue) -> Arc<Self> {
        let form = match key.is_other() {
            true => Form::Text(Box::new(Text::read(key, item))),
            false => Form::Struct(Object::read(key.kind, cluster_id, item)),
        };
        Arc::new(Self { form, bytes: item.value.len(), json: OnceLock::new() })
    }

    pub(super) fn any(&self) -> Any<'_> {
        Any(match &self.form {
            Form::Struct(object) => Form::Struct(object),
            Form::Text(text) => Form::Text(text),
        })
    }

    /// Its struct, if its kind has one.
    pub(super) fn object(&self) -> Option<&Object> {
        if let Form::Struct(object) = &self.form { Some(object) } else { None }
    }

    pub(super) fn defines(&self) -> Option<&Definition> {
        if let Form::Text(text) = &self.form { text.defines.as_ref() } else { None }
    }

    pub(super) fn view<'a>(&'a self, key: &'a ObjectKey) -> Option<View<'a>> {
        let (any, meta) = (self.any(), self.any().meta()?);
        let parse = || {
            let mut object = any.to_stored(key)?.object;
            object.set("metadata.uid", &*meta.uid);
            // The defaults of a custom resource are in its CRD, and no controller needs them.
            let resource = Resource::of_key(key);
            if !resource.builtin_kind().is_empty() {
                rules::complete(&resource, &mut object);
            }
            Some(object)
        };
        let object = self.json.get_or_init(parse).as_ref()?;
        Some(View { key, object, meta, modified: any.modified(), bytes: self.bytes })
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
    /// The old object, unless it lives on in the new one.
    pub fn removed(&self) -> Option<Any<'a>> {
        self.old.filter(|old| self.new.is_none_or(|new| new.created() != old.created()))
    }

    /// The new object, unless it is a later state of the old one.
    pub fn added(&self) -> Option<Any<'a>> {
        self.new.filter(|new| self.old.is_none_or(|old| old.created() != new.created()))
    }
}

/// An object of any kind.
#[derive(Clone, Copy)]
#[doc(hidden)]
pub struct Any<'a>(Form<&'a Object, &'a Text>);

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
            Form::Text(text) => text.meta.as_ref(),
        }
    }

    pub fn created(self) -> Revision {
        match self.0 {
            Form::Struct(object) => object.created(),
            Form::Text(text) => text.item.created,
        }
    }

    pub fn modified(self) -> Revision {
        match self.0 {
            Form::Struct(object) => object.modified(),
            Form::Text(text) => text.item.modified,
        }
    }

    /// The whole object, for a write; `None` if it cannot be parsed.
    pub fn to_stored(self, key: &ObjectKey) -> Option<Stored> {
        let (mut object, lease) = match self.0 {
            Form::Struct(object) => (object.to_json()?, 0),
            Form::Text(text) => {
                (serde_json::from_slice(&text.item.value).ok().filter(|_| text.meta.is_some())?, text.item.lease)
            }
        };
        // The key decides, also for an object that another program wrote.
        object.set("metadata.name", key.name());
        object.set("metadata.namespace", Some(key.namespace()).filter(|namespace| !namespace.is_empty()));
        Some(Stored { object, modified: self.modified(), lease })
    }
}
