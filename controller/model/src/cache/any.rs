//! The cache's lookups that work for every kind. `resource` is as in the store's keys.

use super::{Any, AnyChange, Cache, Changes, Entry, View};
use crate::keys::{Kind, ObjectKey};
use crate::rules::resources::{BUILTIN, DEFINITIONS};
use crate::types::meta::OwnerReference;

#[doc(hidden)]
impl Cache {
    pub fn any(&self, key: &ObjectKey) -> Option<Any<'_>> {
        self.entries.get(key).map(|entry| entry.any())
    }

    /// `None` also if the object cannot be parsed.
    pub fn view(&self, key: &ObjectKey) -> Option<View<'_>> {
        self.entries.get_key_value(key).and_then(|(key, entry)| entry.view(key))
    }

    pub fn view_named(&self, resource: &str, namespace: &str, name: &str) -> Option<View<'_>> {
        self.view(&ObjectKey::of_resource(resource, namespace, name))
    }

    /// The objects of a kind in a namespace, which is empty if the kind has none.
    pub fn views<'a>(&'a self, resource: &'a str, namespace: &'a str) -> impl Iterator<Item = View<'a>> {
        self.entries_in(resource, namespace).filter_map(|(key, entry)| entry.view(key))
    }

    /// Like [`Cache::views`], without parsing them.
    pub fn any_in<'a>(
        &'a self,
        resource: &'a str,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a ObjectKey, Any<'a>)> {
        self.entries_in(resource, namespace).map(|(key, entry)| (key, entry.any()))
    }

    fn entries_in<'a>(
        &'a self,
        resource: &'a str,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Entry)> {
        let from = self.entries.range(ObjectKey::of_resource(resource, namespace, "")..);
        let within = from.take_while(move |(key, _)| key.resource() == resource && key.namespace() == namespace);
        within.map(|(key, entry)| (key, &**entry))
    }

    /// The keys of a kind in all namespaces.
    pub fn keys_of<'a>(&'a self, resource: &str) -> impl Iterator<Item = &'a ObjectKey> + use<'a> {
        let neighbours = Kind::of_resource(resource).into_iter().flat_map(|kind| self.keys(kind));
        neighbours.map(|(key, _)| key).chain(self.by_resource.get(resource).into_iter().flatten())
    }

    pub fn everything(&self) -> impl Iterator<Item = (&ObjectKey, Any<'_>)> {
        self.entries.iter().map(|(key, entry)| (key, entry.any()))
    }

    /// All objects in a namespace.
    pub fn contents<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = (&'a ObjectKey, Any<'a>)> {
        let kinds = Kind::ALL.into_iter().filter(|kind| kind.is_namespaced());
        let others = self.entries.range(ObjectKey::below_others(namespace)..);
        let others = others.take_while(move |(key, _)| key.is_other() && key.namespace() == namespace);
        let others = others.map(|(key, entry)| (key, entry.any()));
        kinds.flat_map(move |kind| self.any_in(kind.resource(), namespace)).chain(others)
    }

    /// The keys of all objects whose owner references have this uid.
    pub fn any_dependents<'a>(&'a self, uid: &str) -> impl Iterator<Item = &'a ObjectKey> + use<'a> {
        self.by_owner.get(uid).into_iter().flatten()
    }

    /// What the last update changed: its `changes`, and the objects that those cannot name.
    pub fn any_changes<'a>(&'a self, changes: &'a Changes) -> impl Iterator<Item = AnyChange<'a>> {
        let named = changes.objects.iter().map(|change| AnyChange {
            key: &change.key,
            old: change.old.as_ref().map(Any::of),
            new: change.new.as_ref().map(Any::of),
        });
        named.chain(self.unnamed_changes.iter().map(|(key, [old, new])| AnyChange {
            key,
            old: old.as_deref().map(Entry::any),
            new: new.as_deref().map(Entry::any),
        }))
    }

    /// The key of the owner that an object in this namespace names. `None` if its kind or version is not served,
    /// or has namespaces while the object has none.
    pub fn owner_key(&self, owner: &OwnerReference, namespace: &str) -> Option<ObjectKey> {
        // The typed API allows an owner without a version.
        let (group, version) = (owner.group(), owner.api_version.rsplit('/').next().unwrap_or_default());
        let key = |resource: &str, is_namespaced: bool| {
            let namespace = if is_namespaced { Some(namespace).filter(|name| !name.is_empty())? } else { "" };
            Some(ObjectKey::of_resource(resource, namespace, &owner.name))
        };
        if let Some(kind) = owner.known_kind().filter(|_| matches!(version, "" | "v1")) {
            return key(kind.resource(), kind.is_namespaced());
        }
        if let Some(builtin) =
            BUILTIN.iter().find(|one| one.kind == owner.kind && one.group == group && one.version == version)
        {
            // Events are not in the cache.
            return key(&builtin.qualified(), builtin.is_namespaced).filter(|_| builtin.kind != "Event");
        }
        self.entries_in(DEFINITIONS, "").find_map(|(name, crd)| {
            let defined = crd.defines().filter(|one| one.kind == owner.kind && one.group == group)?;
            key(name.name(), defined.is_namespaced).filter(|_| defined.versions.iter().any(|one| one == version))
        })
    }
}
