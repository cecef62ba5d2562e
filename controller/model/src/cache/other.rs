//! Objects of the kinds that have no struct, such as Secrets and custom resources, and one view of objects of all kinds.

use super::{Cache, Object};
use crate::json::Json;
use crate::keys::{Kind, ObjectKey};
use crate::kv::{KeyValue, Revision};
use crate::objects;
use crate::objects::resources::{BUILTIN, DEFINITIONS, Resource};
use crate::objects::write::Stored;
use crate::types::meta::{ObjectMeta, OwnerReference};
use crate::types::time::Time;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;
use std::sync::{Arc, OnceLock};

/// An object whose kind has no struct: its bytes, and what the garbage collector reads of them.
#[derive(Debug)]
pub struct Other {
    item: KeyValue,
    /// `None` if it cannot be parsed.
    meta: Option<ObjectMeta>,
    /// What a CRD defines.
    defines: Option<Definition>,
    /// The whole object with its defaults, once a controller has read it.
    parsed: OnceLock<Option<Value>>,
}

/// A built-in object whose kind has no struct, with its name, its uid and its defaults.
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

#[derive(Debug)]
struct Definition {
    group: String,
    kind: String,
    is_namespaced: bool,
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
    owner_references: Vec<OwnerReference>,
    finalizers: Vec<String>,
}

impl Other {
    pub(super) fn read(key: &ObjectKey, item: &KeyValue) -> Arc<Self> {
        let meta = serde_json::from_slice::<Head>(&item.value).ok().map(|Head { metadata }| {
            let Life { mut uid, deletion_timestamp, owner_references, finalizers } = metadata;
            if uid.is_empty() {
                uid = crate::identity::assumed(&item.key, item.created);
            }
            ObjectMeta { uid, deletion_timestamp, owner_references, finalizers, ..Default::default() }
        });
        let crd = (key.resource() == DEFINITIONS).then(|| serde_json::from_slice::<Value>(&item.value).ok());
        let defines = crd.flatten().map(|crd| Definition {
            group: crd.text("spec.group").to_owned(),
            kind: crd.text("spec.names.kind").to_owned(),
            is_namespaced: crd.text("spec.scope") == "Namespaced",
        });
        // A slice would keep the whole response alive.
        let item = KeyValue { key: Bytes::new(), value: Bytes::copy_from_slice(&item.value), ..item.clone() };
        Arc::new(Self { item, meta, defines, parsed: OnceLock::new() })
    }

    fn view<'a>(&'a self, key: &'a ObjectKey) -> Option<View<'a>> {
        let meta = self.meta.as_ref()?;
        let parse = || {
            let mut object = Any::Other(self).to_stored(key)?.object;
            object.set("metadata.uid", &*meta.uid);
            objects::complete(&Resource::of_key(key), &mut object);
            Some(object)
        };
        let object = self.parsed.get_or_init(parse).as_ref()?;
        Some(View { key, object, meta, modified: self.item.modified, bytes: self.item.value.len() })
    }
}

/// A changed object whose kind has no struct.
#[derive(Clone, Debug)]
pub(crate) struct OtherChange {
    pub key: ObjectKey,
    pub(super) old: Option<Arc<Other>>,
    pub(super) new: Option<Arc<Other>>,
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
pub enum Any<'a> {
    Typed(&'a Object),
    Other(&'a Other),
}

impl<'a> Any<'a> {
    /// Its uid, owners, finalizers and deletion timestamp; `None` if it cannot be parsed.
    pub fn meta(self) -> Option<&'a ObjectMeta> {
        match self {
            Self::Typed(object) => object.meta(),
            Self::Other(other) => other.meta.as_ref(),
        }
    }

    pub fn created(self) -> Revision {
        match self {
            Self::Typed(object) => object.created(),
            Self::Other(other) => other.item.created,
        }
    }

    pub fn modified(self) -> Revision {
        match self {
            Self::Typed(object) => object.modified(),
            Self::Other(other) => other.item.modified,
        }
    }

    /// The whole object, for a write; `None` if it cannot be parsed.
    pub fn to_stored(self, key: &ObjectKey) -> Option<Stored> {
        let (mut object, lease) = match self {
            Self::Typed(object) => (object.to_json()?, 0),
            Self::Other(other) => {
                (serde_json::from_slice(&other.item.value).ok().filter(|_| other.meta.is_some())?, other.item.lease)
            }
        };
        // The key decides, also for an object that another program wrote.
        object.set("metadata.name", key.name());
        object.set("metadata.namespace", Some(key.namespace()).filter(|namespace| !namespace.is_empty()));
        Some(Stored { object, modified: self.modified(), lease })
    }
}

#[doc(hidden)]
impl Cache {
    pub fn any(&self, key: &ObjectKey) -> Option<Any<'_>> {
        match key.is_other() {
            true => self.others.get(key).map(|other| Any::Other(other)),
            false => self.objects.get(key).map(Any::Typed),
        }
    }

    /// All objects whose kinds have no struct.
    pub fn others(&self) -> impl Iterator<Item = (&ObjectKey, Any<'_>)> {
        self.others.iter().map(|(key, other)| (key, Any::Other(other)))
    }

    /// The keys of all objects of a kind that has no struct.
    pub fn keys_of<'a>(&'a self, resource: &str) -> impl Iterator<Item = &'a ObjectKey> + use<'a> {
        self.by_resource.get(resource).into_iter().flatten()
    }

    /// `None` also if the object cannot be parsed.
    pub fn view(&self, key: &ObjectKey) -> Option<View<'_>> {
        self.others.get_key_value(key).and_then(|(key, other)| other.view(key))
    }

    pub fn view_named(&self, resource: &str, namespace: &str, name: &str) -> Option<View<'_>> {
        self.view(&ObjectKey::of_resource(resource, namespace, name))
    }

    /// The objects of a kind in a namespace, which is empty if the kind has none.
    pub fn views<'a>(&'a self, resource: &'a str, namespace: &'a str) -> impl Iterator<Item = View<'a>> {
        let from = self.others.range(ObjectKey::of_resource(resource, namespace, "")..);
        let within = from.take_while(move |(key, _)| key.resource() == resource && key.namespace() == namespace);
        within.filter_map(|(key, other)| other.view(key))
    }

    /// All objects of all kinds.
    pub fn everything(&self) -> impl Iterator<Item = (&ObjectKey, Any<'_>)> {
        self.objects.iter().map(|(key, object)| (key, Any::Typed(object))).chain(self.others())
    }

    /// All objects in a namespace. Owners come before the pods that they would replace.
    pub fn contents<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = (&'a ObjectKey, Any<'a>)> {
        let kinds = [Kind::Deployment, Kind::ReplicaSet, Kind::Pod].into_iter();
        let typed = kinds.flat_map(move |kind| self.keys_in_namespace(kind, namespace));
        let others = self.others.range(ObjectKey::below_others(namespace)..);
        let others = others.take_while(move |(key, _)| key.namespace() == namespace);
        typed.map(|(key, object)| (key, Any::Typed(object))).chain(others.map(|(key, one)| (key, Any::Other(one))))
    }

    /// The keys of all objects of all kinds whose owner references have this uid.
    pub fn any_dependents<'a>(&'a self, uid: &str) -> impl Iterator<Item = &'a ObjectKey> + use<'a> {
        self.by_owner.get(uid).into_iter().flatten()
    }

    /// What the last update changed: its `changes`, and the objects that those cannot name.
    pub fn any_changes<'a>(&'a self, changes: &'a super::Changes) -> impl Iterator<Item = AnyChange<'a>> {
        let typed = changes.objects.iter().map(|change| AnyChange {
            key: &change.key,
            old: change.old.as_ref().map(Any::Typed),
            new: change.new.as_ref().map(Any::Typed),
        });
        typed.chain(self.changed_others.iter().map(|change| AnyChange {
            key: &change.key,
            old: change.old.as_deref().map(Any::Other),
            new: change.new.as_deref().map(Any::Other),
        }))
    }

    pub fn crds(&self) -> impl Iterator<Item = (&ObjectKey, &Other)> {
        let from = self.others.range(ObjectKey::of_resource(DEFINITIONS, "", "")..);
        from.take_while(|(key, _)| key.resource() == DEFINITIONS).map(|(key, crd)| (key, &**crd))
    }

    /// The key of the owner that an object in this namespace names. `None` if its kind is not served, or has
    /// namespaces while the object has none.
    pub fn owner_key(&self, owner: &OwnerReference, namespace: &str) -> Option<ObjectKey> {
        let group = owner.api_version.split_once('/').map_or("", |(group, _)| group);
        let key = |resource: &str, is_namespaced: bool| {
            let namespace = if is_namespaced { Some(namespace).filter(|name| !name.is_empty())? } else { "" };
            Some(ObjectKey::of_resource(resource, namespace, &owner.name))
        };
        if let Some(kind) = Kind::of_name(&owner.kind).filter(|_| matches!(group, "" | "apps" | "extensions")) {
            return key(kind.resource(), kind.is_namespaced());
        }
        if let Some(builtin) = BUILTIN.iter().find(|one| one.kind == owner.kind && one.group == group) {
            // Events are not in the cache.
            return key(&builtin.qualified(), builtin.is_namespaced).filter(|_| builtin.kind != "Event");
        }
        self.crds().find_map(|(name, crd)| {
            let defined = crd.defines.as_ref().filter(|one| one.kind == owner.kind && one.group == group)?;
            key(name.name(), defined.is_namespaced)
        })
    }

    /// Inserts or removes an object.
    pub(super) fn set_other(&mut self, key: ObjectKey, new: Option<Arc<Other>>) {
        let old = match &new {
            Some(new) => self.others.insert(key.clone(), new.clone()),
            None => self.others.remove(&key),
        };
        for (state, enter) in [(&old, false), (&new, true)] {
            for owner in state.iter().flat_map(|other| &other.meta).flat_map(|meta| &meta.owner_references) {
                super::change(&mut self.by_owner, owner.uid.clone(), &key, enter);
            }
        }
        if old.is_some() != new.is_some() {
            super::change(&mut self.by_resource, key.resource().to_owned(), &key, new.is_some());
        }
        if old.is_some() || new.is_some() {
            self.changed_others.push(OtherChange { key, old, new });
        }
    }
}
