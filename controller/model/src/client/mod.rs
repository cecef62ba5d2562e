//! The typed client: creates, reads, lists, updates and deletes objects directly in the store, under Kubernetes' rules
//! and with its error messages.
//!
//! Each write of an [`Api`] reads the current state, lets [`change`] build a guarded transaction from it, and sends
//! that. If a guard fails, the call starts again from the read. If the response is lost, the call sends the same
//! transaction again: the guards ensure that the store applies it at most once.

pub mod status;
pub mod defaults;
pub mod validate;
pub mod change;

pub use crate::rules::names;

use crate::identity;
use crate::keys::{Kind, ObjectKey};
use crate::kv::{self, Error, Guard, KeyValue, Kv, Outcome, Pages, Revision, Txn, Write};
use crate::limits::{TRIES_MAX, UNREADABLE_NAMED_MAX};
use crate::types::fields;
use crate::types::meta::ObjectMeta;
use crate::types::node::Namespace;
use crate::types::resource::Stored;
use crate::types::time::Time;
use change::{Deletion, Owner, Rules, UpdateScope};
use status::Status;

/// A client for the objects in a store.
///
/// # Examples
///
/// ```
/// # use mechi_model as mechi_controller;
/// use mechi_controller::api::change::{Deletion, UpdateScope};
/// use mechi_controller::api::{Api, read};
/// use mechi_controller::kv::Local;
/// use mechi_controller::types::{node::Namespace, pod::Pod, time::Time};
///
/// # tokio::runtime::Runtime::new()?.block_on(async {
/// // On a real store: `Api::new(kv::Etcd::new(client))`.
/// let api = Api::new(Local::new(1));
/// let now = Time(1_800_000_000);
///
/// api.create(read::<Namespace>(br#"{"metadata": {"name": "shop"}}"#, true)?, now).await?;
/// let pod = br#"{
///     "metadata": {"namespace": "shop", "name": "web"},
///     "spec": {"containers": [{"name": "web", "image": "web:1"}]}
/// }"#;
/// api.create(read::<Pod>(pod, true)?, now).await?;
///
/// let label = |pod: &mut Pod| {
///     pod.metadata.labels.insert("tier".into(), "front".into());
///     Ok(())
/// };
/// api.modify("shop", "web", UpdateScope::Spec, label).await?;
/// assert_eq!(api.list::<Pod>("shop").await?[0].metadata.labels["tier"], "front");
///
/// api.delete::<Pod>("shop", "web", &Deletion::default(), now).await?;
/// assert_eq!(api.get::<Pod>("shop", "web").await.unwrap_err().code, 404);
/// # anyhow::Ok(()) })?;
/// # anyhow::Ok(())
/// ```
#[derive(Clone)]
pub struct Api<K> {
    kv: K,
}

/// The result of a list.
#[derive(Clone, Debug)]
pub struct Listing<T> {
    /// The objects in the order of their keys.
    pub objects: Vec<Stored<T>>,
    /// Entries under the kind's prefix that are not valid objects of the kind. [`Api::delete`] deletes them.
    pub unreadable: Vec<Unreadable>,
}

/// An entry in the store that cannot be parsed as an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unreadable {
    /// Its key.
    pub key: String,
    /// What is wrong, with the field's path.
    pub why: String,
}

/// The known outcome of a transaction.
enum Commit {
    Written(Revision),
    Refused { failed_guards: Vec<Guard> },
}

/// Parses an object.
///
/// # Errors
///
/// Fails if a field is not of Kubernetes' type, even if the control plane ignores that field. With `strict`, it also
/// fails on a field that Kubernetes does not know.
///
/// # Examples
///
/// ```
/// # use mechi_model as mechi_controller;
/// use mechi_controller::{api::read, types::pod::Pod};
///
/// let typo = br#"{"spec": {"nodeNme": "node-0"}}"#;
/// assert!(read::<Pod>(typo, false).is_ok());
/// assert!(read::<Pod>(typo, true).unwrap_err().message.contains("spec.nodeNme"));
/// ```
pub fn read<T: Rules>(json: &[u8], strict: bool) -> Result<T, Status> {
    let object: T = fields::read(json).map_err(|why| Status::unreadable(T::KIND, &why))?;

    // Parsing does not check fields that the struct does not declare, so check their types in the raw JSON.
    let value: serde_json::Value = serde_json::from_slice(json).unwrap_or_default();
    if let Some(why) = fields::type_error::<T>(&value) {
        return Err(Status::unreadable(T::KIND, &why));
    }

    if strict {
        let unknown = fields::ineffective_fields::<T>(&value).into_iter().filter(|field| field.is_unknown);
        let unknown_paths: Vec<String> = unknown.map(|field| field.path).collect();
        if !unknown_paths.is_empty() {
            return Err(Status::unknown_fields(T::KIND, &unknown_paths));
        }
    }
    Ok(object)
}

impl<K: Kv> Api<K> {
    /// A client for this store.
    pub fn new(kv: K) -> Self {
        Self { kv }
    }

    /// Reads an object.
    ///
    /// # Errors
    ///
    /// Fails if the object does not exist, or cannot be parsed.
    pub async fn get<T: Rules>(&self, namespace: &str, name: &str) -> Result<Stored<T>, Status> {
        let key = ObjectKey::new(T::KIND, namespace, name);
        self.find(&key).await?.ok_or_else(|| Status::not_found(&key))
    }

    /// Lists the objects of a kind at one revision, in one namespace, or in all if `namespace` is empty. Entries that
    /// cannot be parsed are skipped and logged; [`Api::list_all`] returns them.
    pub async fn list<T: Rules>(&self, namespace: &str) -> Result<Vec<Stored<T>>, Status> {
        let Listing { objects, unreadable } = self.list_all(namespace).await?;

        for Unreadable { key, why } in unreadable.iter().take(UNREADABLE_NAMED_MAX) {
            tracing::warn!(key, why, "skipped an object that cannot be parsed");
        }
        let more = unreadable.len().saturating_sub(UNREADABLE_NAMED_MAX);
        if more > 0 {
            tracing::warn!(more, "skipped more objects that cannot be parsed");
        }
        Ok(objects)
    }

    /// Lists like [`Api::list`], and also returns the entries that cannot be parsed.
    pub async fn list_all<T: Rules>(&self, namespace: &str) -> Result<Listing<T>, Status> {
        let prefix = match namespace {
            "" => T::KIND.prefix(),
            namespace => format!("{}{namespace}/", T::KIND.prefix()),
        };

        let mut listing = Listing { objects: Vec::new(), unreadable: Vec::new() };
        let mut pages = Pages::new(&self.kv, &prefix);
        while let Some(page) = pages.next().await.map_err(store_failed)? {
            for item in &page.items {
                match Stored::parse(item) {
                    Ok(object) => listing.objects.push(object),
                    Err(why) => {
                        let key = String::from_utf8_lossy(&item.key).into_owned();
                        listing.unreadable.push(Unreadable { key, why });
                    }
                }
            }
        }
        Ok(listing)
    }

    /// Creates an object, and returns it as it is stored.
    ///
    /// Create its namespace first: a new store has none, not even `default`.
    ///
    /// # Errors
    ///
    /// Fails if the object is invalid or exists already, if its namespace or an owner does not exist, or if its
    /// namespace is terminating.
    pub async fn create<T: Rules>(&self, object: T, now: Time) -> Result<Stored<T>, Status> {
        let namespace_key = ObjectKey::new(Kind::Namespace, "", &object.meta().namespace);
        let parse = |item: &KeyValue| Stored::parse(item).map_err(|why| Status::unreadable(T::KIND, &why));

        // All attempts use the same uid. If a response is lost, the uid lets us recognize the object that we created.
        let uid = identity::random_uid();
        for _ in 0..TRIES_MAX {
            let namespace = self.find::<Namespace>(&namespace_key).await?;
            let owners = self.find_owners(object.meta()).await?;
            let (new, txn) = change::make(object.clone_object(), uid.clone(), namespace.as_ref(), &owners, now)?;
            let key = new.key();

            let failed_guards = match self.commit(&txn).await? {
                Commit::Written(revision) => return parse(&first_version(&new, revision)),
                Commit::Refused { failed_guards } => failed_guards,
            };

            let existing = self.find_item(&key).await?;
            if failed_guards.iter().any(|guard| matches!(guard, Guard::Absent { .. })) {
                return match existing {
                    Some(item) if fields::uid_of(&item) == uid => parse(&item),
                    _ => Err(Status::already_exists(&key)),
                };
            }
            let is_owner_gone = failed_guards.iter().any(|guard| matches!(guard, Guard::Alive { .. }));
            if is_owner_gone {
                return Err(Status::conflict(&key));
            }
            // Only the namespace has changed. The next attempt reads it again.
        }
        Err(Status::conflict(&object.key()))
    }

    /// Reads an object, lets `change` edit it, and writes it. After a conflict it repeats all three steps.
    ///
    /// # Errors
    ///
    /// Fails if the object does not exist, if the new object is invalid, or with the error that `change` returns.
    pub async fn modify<T: Rules>(
        &self,
        namespace: &str,
        name: &str,
        scope: UpdateScope,
        mut change: impl FnMut(&mut T) -> Result<(), Status>,
    ) -> Result<Stored<T>, Status> {
        let key = ObjectKey::new(T::KIND, namespace, name);
        for _ in 0..TRIES_MAX {
            let old: Stored<T> = self.get(namespace, name).await?;
            let mut new = old.to_object();
            change(&mut new)?;

            let Some(txn) = change::update(&old, new, scope)? else {
                return Ok(old);
            };
            if let Commit::Written(_) = self.commit(&txn).await? {
                // The object is gone if the update has removed its last finalizer.
                return Ok(self.find(&key).await?.unwrap_or(old));
            }
        }
        Err(Status::conflict(&key))
    }

    /// Replaces an object.
    ///
    /// # Errors
    ///
    /// Fails if the object does not exist, or if the new one is invalid. Also fails if the new object specifies a
    /// `resourceVersion` or a uid that differs from the stored object's.
    pub async fn replace<T: Rules>(&self, object: T, scope: UpdateScope) -> Result<Stored<T>, Status> {
        let given = object.meta();
        let overwrite = |current: &mut T| {
            let stored = current.meta();
            let is_other_version =
                !given.resource_version.is_empty() && given.resource_version != stored.resource_version;
            let is_other_object = !given.uid.is_empty() && given.uid != stored.uid;
            if is_other_version || is_other_object {
                return Err(Status::conflict(&object.key()));
            }

            let mut new = object.clone_object();
            new.meta_mut().creation_timestamp = stored.creation_timestamp;
            new.meta_mut().deletion_timestamp = stored.deletion_timestamp;
            *current = new;
            Ok(())
        };
        self.modify(&given.namespace, &given.name, scope, overwrite).await
    }

    /// Deletes an object, and returns whether it is gone. Otherwise it is terminating, until its node has stopped it
    /// and its finalizers are removed. An entry that cannot be parsed is deleted at once.
    ///
    /// # Errors
    ///
    /// Fails if the object does not exist, or if a precondition does not hold.
    pub async fn delete<T: Rules>(
        &self,
        namespace: &str,
        name: &str,
        how: &Deletion,
        now: Time,
    ) -> Result<bool, Status> {
        let key = ObjectKey::new(T::KIND, namespace, name);
        for attempt in 0..TRIES_MAX {
            let item = match self.find_item(&key).await? {
                Some(item) => item,
                // An earlier attempt whose response was lost may have deleted the object.
                None if attempt > 0 => return Ok(true),
                None => return Err(Status::not_found(&key)),
            };

            let Some(txn) = deletion_of::<T>(&key, &item, how, now)? else {
                return Ok(false);
            };
            if let Commit::Written(_) = self.commit(&txn).await? {
                let removal = Write::Delete { key: key.to_string().into() };
                return Ok(txn.writes().contains(&removal));
            }
        }
        Err(Status::conflict(&key))
    }

    async fn find_item(&self, key: &ObjectKey) -> Result<Option<KeyValue>, Status> {
        kv::get(&self.kv, &key.to_string()).await.map_err(store_failed)
    }

    async fn find<T: Rules>(&self, key: &ObjectKey) -> Result<Option<Stored<T>>, Status> {
        let Some(item) = self.find_item(key).await? else { return Ok(None) };
        let object = Stored::parse(&item).map_err(|why| Status::corrupt(key, &why))?;
        Ok(Some(object))
    }

    /// Reads the owners that an object names, and leaves out those that do not exist.
    async fn find_owners(&self, meta: &ObjectMeta) -> Result<Vec<Owner>, Status> {
        let mut owners = Vec::new();
        for reference in &meta.owner_references {
            let Some(key) = reference.key(&meta.namespace) else { continue };
            if let Some(item) = self.find_item(&key).await? {
                owners.push(Owner { uid: fields::uid_of(&item), created: item.created, key });
            }
        }
        Ok(owners)
    }

    /// Sends a transaction, and sends it again while its outcome is unknown.
    async fn commit(&self, txn: &Txn) -> Result<Commit, Status> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            match self.kv.txn(txn).await {
                Ok(Outcome::Committed(revision)) => return Ok(Commit::Written(revision)),
                Ok(Outcome::Refused { seen, .. }) => {
                    let failed = txn.guards().iter().zip(&seen).filter(|(guard, state)| !guard.holds(state));
                    return Ok(Commit::Refused { failed_guards: failed.map(|(guard, _)| guard.clone()).collect() });
                }
                Err(Error::Unknown(_)) if attempts < TRIES_MAX => {}
                Err(error) => return Err(store_failed(error)),
            }
        }
    }
}

/// The entry that the store holds after it has created an object at this revision.
fn first_version<T: Rules>(object: &T, revision: Revision) -> KeyValue {
    KeyValue {
        key: object.key().to_string().into(),
        value: object.to_stored(),
        created: revision,
        modified: revision,
        version: 1,
        lease: 0,
    }
}

/// Builds the deletion of an entry, whether or not it can be parsed; `None` if nothing changes.
fn deletion_of<T: Rules>(key: &ObjectKey, item: &KeyValue, how: &Deletion, now: Time) -> Result<Option<Txn>, Status> {
    if let Ok(old) = Stored::<T>::parse(item) {
        return change::delete(&old, how, now);
    }
    if !how.preconditions_hold(&fields::uid_of(item), &item.modified.to_string()) {
        return Err(Status::conflict(key));
    }
    Ok(Some(change::delete_unreadable::<T>(key, item.modified)))
}

/// Converts a store error to a status. [`Error::Refused`] is reported as "too large", because an oversized request is
/// its usual cause.
fn store_failed(error: Error) -> Status {
    match error {
        Error::Refused(why) => Status::too_large(why),
        other => Status::unavailable(&other.to_string()),
    }
}

#[cfg(test)]
mod tests;
