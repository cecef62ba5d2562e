//! Cache lookups that work for every kind of object, whether or not the kind has a Rust struct in [`crate::types`].
//!
//! The lookups identify a kind by its `resource`, as it appears in the store's keys: `pods` or `jobs.batch`. The
//! `namespace` is empty for a cluster-scoped kind.

use super::{Any, AnyChange, Cache, Cached, Changes, Entry, Label, Scope, View};
use crate::keys::{Kind, ObjectKey};
use crate::rules::resources::{BUILTIN, DEFINITIONS};
use crate::stamps;
use crate::types::meta::OwnerReference;
use crate::types::resource::Stored;

#[doc(hidden)]
impl Cache {
    /// Looks up an object of any kind, without parsing it.
    pub fn any(&self, key: &ObjectKey) -> Option<Any<'_>> {
        self.entry(key).map(|(_, entry)| entry.any())
    }

    /// Like [`Cache::any`], for a caller that reads only the uid, the finalizers and the deletion timestamp. It guards
    /// nothing, and no other change of the object runs the reconcile again.
    pub fn lifecycle(&self, key: &ObjectKey) -> Option<Any<'_>> {
        self.note(Scope::Lifecycle(key));
        self.contents.entries.get(key).map(|entry| entry.any())
    }

    /// An object as JSON; `None` also if it cannot be parsed.
    pub fn view(&self, key: &ObjectKey) -> Option<View<'_>> {
        let (key, entry) = self.entry(key)?;
        entry.view(key)
    }

    /// Like [`Cache::view`], by the parts of the key.
    pub fn view_named(&self, resource: &str, namespace: &str, name: &str) -> Option<View<'_>> {
        self.view(&ObjectKey::of_resource(resource, namespace, name))
    }

    /// The objects of a kind in a namespace, as JSON.
    pub fn views<'a>(&'a self, resource: &'a str, namespace: &'a str) -> impl Iterator<Item = View<'a>> {
        self.listed(resource, namespace, None).filter_map(|(key, entry)| entry.view(key))
    }

    /// The objects of a kind in a namespace, without parsing them.
    pub fn any_in<'a>(
        &'a self,
        resource: &'a str,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a ObjectKey, Any<'a>)> {
        self.listed(resource, namespace, None).map(|(key, entry)| (key, entry.any()))
    }

    /// The objects of a kind in a namespace that have a label; without one, all of them.
    pub fn labelled<'a, 'l, T: Cached>(
        &'a self,
        namespace: &str,
        label: Option<Label<'l>>,
    ) -> impl Iterator<Item = &'a Stored<T>> + use<'a, 'l, T> {
        let listed = self.listed(T::KIND.resource(), namespace, label);
        listed.filter_map(|(_, entry)| entry.any().typed()).filter(move |object| has_label(object, label))
    }

    /// Like [`Cache::labelled`], but only those without a controller.
    pub fn orphans<'a, 'l, T: Cached>(
        &'a self,
        namespace: &str,
        label: Option<Label<'l>>,
    ) -> impl Iterator<Item = &'a Stored<T>> + use<'a, 'l, T> {
        let listed = self.listed_orphans(T::KIND.resource(), namespace, label);
        listed.filter_map(|(_, entry)| entry.any().typed()).filter(move |object| has_label(object, label))
    }

    /// The objects of a kind in a namespace that have no controller, as JSON.
    pub fn orphan_views<'a>(&'a self, resource: &str, namespace: &str) -> impl Iterator<Item = View<'a>> + use<'a> {
        self.listed_orphans(resource, namespace, None).filter_map(|(key, entry)| entry.view(key))
    }

    /// The objects of a kind in a namespace. The caller skips those without the label.
    pub(super) fn listed<'a>(
        &'a self,
        resource: &'a str,
        namespace: &str,
        label: Option<Label<'_>>,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Entry)> + use<'a> {
        self.note(Scope::Listed { resource, namespace, are_orphans: false, label });

        let first = ObjectKey::of_resource(resource, namespace, "");
        (self.contents.entries.range(&first..))
            .take_while(move |(key, _)| key.resource() == resource && key.namespace() == first.namespace())
            .map(|(key, entry)| (key, entry.as_ref()))
    }

    fn listed_orphans<'a>(
        &'a self,
        resource: &str,
        namespace: &str,
        label: Option<Label<'_>>,
    ) -> impl Iterator<Item = (&'a ObjectKey, &'a Entry)> + use<'a> {
        self.note(Scope::Listed { resource, namespace, are_orphans: true, label });
        self.indexed(&self.contents.orphans, &format!("{resource}/{namespace}"))
    }

    /// The keys of a kind in all namespaces.
    pub fn keys_of<'a>(&'a self, resource: &str) -> impl Iterator<Item = &'a ObjectKey> + use<'a> {
        self.of_resource(resource).map(|(key, _)| key)
    }

    /// The objects of a kind in all namespaces.
    pub fn of_resource<'a>(&'a self, resource: &str) -> impl Iterator<Item = (&'a ObjectKey, Any<'a>)> + use<'a> {
        self.note(Scope::Resource(resource));

        // Only kinds without a struct are indexed in `by_resource`, so at most one of these iterators yields objects.
        let with_struct = Kind::of_resource(resource).into_iter().flat_map(|kind| self.keys(kind));
        let without_struct = self.indexed(&self.contents.by_resource, resource).map(|(key, entry)| (key, entry.any()));
        with_struct.map(|(key, object)| (key, Any::of(object))).chain(without_struct)
    }

    /// All objects.
    pub fn everything(&self) -> impl Iterator<Item = (&ObjectKey, Any<'_>)> {
        self.note(Scope::Everything);
        self.contents.entries.iter().map(|(key, entry)| (key, entry.any()))
    }

    /// All objects in a namespace.
    pub fn contents<'a>(&'a self, namespace: &'a str) -> impl Iterator<Item = (&'a ObjectKey, Any<'a>)> {
        self.note(Scope::Namespace(namespace));

        let with_struct = Kind::ALL
            .into_iter()
            .filter(|kind| kind.is_namespaced())
            .flat_map(move |kind| self.any_in(kind.resource(), namespace));
        let without_struct = (self.contents.entries.range(ObjectKey::start_of_others(namespace)..))
            .take_while(move |(key, _)| key.is_other() && key.namespace() == namespace)
            .map(|(key, entry)| (key, entry.any()));
        with_struct.chain(without_struct)
    }

    /// All objects whose owner references have this uid.
    pub fn any_dependents<'a>(&'a self, uid: &str) -> impl Iterator<Item = (&'a ObjectKey, Any<'a>)> + use<'a> {
        self.dependent_entries(uid).map(|(key, entry)| (key, entry.any()))
    }

    /// Those of them that are of one kind, as JSON.
    pub fn dependent_views<'a>(&'a self, uid: &str, resource: &'a str) -> impl Iterator<Item = View<'a>> + use<'a> {
        let of_resource = self.dependent_entries(uid).filter(move |(key, _)| key.resource() == resource);
        of_resource.filter_map(|(key, entry)| entry.view(key))
    }

    fn dependent_entries<'a>(&'a self, uid: &str) -> impl Iterator<Item = (&'a ObjectKey, &'a Entry)> + use<'a> {
        self.note(Scope::Dependents(uid));
        if self.recorder.is_some() && self.has_workload(uid) {
            self.stamp(&stamps::members(uid));
        }
        self.indexed(&self.contents.by_owner, uid)
    }

    /// The objects of all kinds that the last update has changed. `changes` is the result of that update.
    pub fn any_changes<'a>(&'a self, changes: &'a Changes) -> impl Iterator<Item = AnyChange<'a>> {
        let with_struct = changes.objects.iter().map(|change| AnyChange {
            key: &change.key,
            old: change.old.as_ref().map(Any::of),
            new: change.new.as_ref().map(Any::of),
        });
        let without_struct = self.contents.other_changes.iter().map(|change| AnyChange {
            key: &change.key,
            old: change.old.as_deref().map(Entry::any),
            new: change.new.as_deref().map(Entry::any),
        });
        with_struct.chain(without_struct)
    }

    /// Resolves an owner reference to the owner's key. `namespace` is the namespace of the dependent object.
    ///
    /// Returns `None` if the owner's kind or version is not served, or if the owner needs a namespace and the object
    /// has none.
    pub fn owner_key(&self, owner: &OwnerReference, namespace: &str) -> Option<ObjectKey> {
        let group = owner.group();
        let version = owner.api_version.rsplit('/').next().unwrap_or_default();
        let key_in = |resource: &str, is_namespaced: bool| {
            if !is_namespaced {
                return Some(ObjectKey::of_resource(resource, "", &owner.name));
            }
            (!namespace.is_empty()).then(|| ObjectKey::of_resource(resource, namespace, &owner.name))
        };

        // The typed API allows an owner without a version.
        if let Some(kind) = owner.known_kind()
            && matches!(version, "" | "v1")
        {
            return key_in(kind.resource(), kind.is_namespaced());
        }

        for builtin in BUILTIN.iter() {
            if builtin.kind == owner.kind && builtin.group == group && builtin.version == version {
                // Events are not in the cache.
                return if builtin.kind == "Event" {
                    None
                } else {
                    key_in(&builtin.qualified(), builtin.is_namespaced)
                };
            }
        }

        // The name of a CRD is the resource that it defines.
        self.listed(DEFINITIONS, "", None).find_map(|(crd_key, crd)| {
            let definition = crd.definition().filter(|definition| definition.serves(group, version, &owner.kind))?;
            key_in(crd_key.name(), definition.is_namespaced)
        })
    }
}

fn has_label<T: Cached>(object: &Stored<T>, label: Option<Label<'_>>) -> bool {
    label.is_none_or(|(key, value)| object.meta().labels.get(key).is_some_and(|own| own == value))
}
