//! Creates, reads, lists, updates and deletes objects under Kubernetes' rules and with its error messages.
//!
//! In reading order: `status` (errors), `names`, `defaults`, `validate`, `change` (builds the transactions), and here
//! the calls, which read, write, and retry after conflicts.

pub mod status;
pub mod defaults;
pub mod validate;
pub mod change;

pub use crate::rules::names;

use crate::identity;
use crate::keys::{Kind, ObjectKey, prefix_end};
use crate::kv::{Error, Guard, KeyValue, Kv, Outcome, Range, Txn};
use crate::limits::{API_PAGE, TRIES_MAX, UNREADABLE_NAMED_MAX};
use crate::types::fields;
use crate::types::meta::ObjectMeta;
use crate::types::node::Namespace;
use crate::types::resource::Stored;
use crate::types::time::Time;
use change::{Deletion, Owner, Rules, UpdateScope};
use status::Status;

/// The objects in a store.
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
/// let (api, now) = (Api::new(Local::new(1)), Time(1_800_000_000));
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

/// The response to a read of one key.
struct Found {
    item: Option<KeyValue>,
    cluster_id: u64,
}

fn refused(error: Error) -> Status {
    match error {
        Error::Refused(why) => Status::too_large(why),
        other => Status::unavailable(&other.to_string()),
    }
}

/// Parses an object.
///
/// - Errors: a field is not of Kubernetes' type, even if the control plane ignores it; with `strict`, Kubernetes does
///   not know a field.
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
    let value: serde_json::Value = serde_json::from_slice(json).unwrap_or_default();
    if let Some(why) = fields::type_error::<T>(&value) {
        return Err(Status::unreadable(T::KIND, &why));
    }
    if strict {
        let unknown = fields::ineffective_fields::<T>(&value).into_iter().filter(|field| field.is_unknown);
        let unknown: Vec<String> = unknown.map(|field| field.path).collect();
        if !unknown.is_empty() {
            return Err(Status::unknown_fields(T::KIND, &unknown));
        }
    }
    Ok(object)
}

impl<K: Kv> Api<K> {
    /// Works on this store.
    pub fn new(kv: K) -> Self {
        Self { kv }
    }

    async fn find(&self, key: &ObjectKey) -> Result<Found, Status> {
        let key = key.to_string();
        let range = Range { end: [key.as_bytes(), &[0]].concat().into(), key: key.into(), ..Range::default() };
        let page = self.kv.range(range).await.map_err(refused)?;
        Ok(Found { item: page.items.into_iter().next(), cluster_id: page.cluster_id })
    }

    /// Reads an object.
    ///
    /// - Errors: it does not exist.
    pub async fn get<T: Rules>(&self, namespace: &str, name: &str) -> Result<Stored<T>, Status> {
        let key = ObjectKey::new(T::KIND, namespace, name);
        let found = self.find(&key).await?;
        let item = found.item.ok_or_else(|| Status::not_found(&key))?;
        Stored::read(found.cluster_id, &item).map_err(|why| Status::corrupt(&key, &why))
    }

    /// Lists the objects of a kind at one revision, in one namespace, or in all if `namespace` is empty. Entries that
    /// cannot be parsed are skipped and logged; [`Api::list_all`] returns them.
    pub async fn list<T: Rules>(&self, namespace: &str) -> Result<Vec<Stored<T>>, Status> {
        let Listing { objects, unreadable } = self.list_all(namespace).await?;
        for Unreadable { key, why } in unreadable.iter().take(UNREADABLE_NAMED_MAX) {
            tracing::warn!(key, why, "skipped an object that cannot be parsed");
        }
        if let Some(more) = unreadable.len().checked_sub(UNREADABLE_NAMED_MAX).filter(|more| *more > 0) {
            tracing::warn!(more, "skipped more objects that cannot be parsed");
        }
        Ok(objects)
    }

    /// Lists the objects of a kind at one revision, in one namespace, or in all if `namespace` is empty, and the
    /// entries that cannot be parsed.
    pub async fn list_all<T: Rules>(&self, namespace: &str) -> Result<Listing<T>, Status> {
        let prefix = match namespace {
            "" => T::KIND.prefix(),
            namespace => format!("{}{namespace}/", T::KIND.prefix()),
        };
        let mut range = Range { end: prefix_end(&prefix).into(), key: prefix.into(), limit: API_PAGE, revision: 0 };
        let mut listing = Listing { objects: Vec::new(), unreadable: Vec::new() };
        loop {
            let page = self.kv.range(range.clone()).await.map_err(refused)?;
            if range.revision == 0 {
                range.revision = page.revision;
            }
            if let Some(last) = page.items.last() {
                range.key = [&last.key[..], &[0]].concat().into();
            }
            for item in &page.items {
                match Stored::read(page.cluster_id, item) {
                    Ok(object) => listing.objects.push(object),
                    Err(why) => {
                        let key = String::from_utf8_lossy(&item.key).into_owned();
                        listing.unreadable.push(Unreadable { key, why });
                    }
                }
            }
            if !page.more {
                return Ok(listing);
            }
        }
    }

    /// Creates an object.
    ///
    /// - Errors: it is invalid, or exists already; its namespace or an owner does not exist; its namespace is
    ///   terminating.
    pub async fn create<T: Rules>(&self, object: T, now: Time) -> Result<Stored<T>, Status> {
        let room = ObjectKey::new(Kind::Namespace, "", &object.meta().namespace);
        // All attempts use one uid: it tells whether an attempt whose response was lost has created the object.
        let uid = identity::random_uid();
        for _ in 0..TRIES_MAX {
            let found = self.find(&room).await?;
            let namespace: Option<Stored<Namespace>> = match &found.item {
                Some(item) => Some(Stored::read(found.cluster_id, item).map_err(|why| Status::corrupt(&room, &why))?),
                None => None,
            };
            let owners = self.owners(object.meta()).await?;
            let (made, txn) = change::make(object.clone_object(), uid.clone(), namespace.as_ref(), &owners, now)?;
            let key = made.key();
            match self.commit(&txn).await? {
                Done::Written(revision) => {
                    let (value, created) = (made.to_stored(), revision);
                    let key = key.to_string().into();
                    let item = KeyValue { key, value, created, modified: revision, version: 1, lease: 0 };
                    return Stored::read(found.cluster_id, &item).map_err(|why| Status::unreadable(T::KIND, &why));
                }
                Done::Refused(guards) => {
                    let is_there = guards.iter().any(|guard| matches!(guard, Guard::Absent { .. }));
                    // An earlier attempt whose response was lost may have created it.
                    let own = self.find(&key).await?.item.filter(|item| fields::uid_of(item) == uid);
                    if let Some(own) = own.filter(|_| is_there) {
                        return Stored::read(found.cluster_id, &own).map_err(|why| Status::unreadable(T::KIND, &why));
                    }
                    if is_there {
                        return Err(Status::already_exists(&key));
                    }
                    if guards.iter().any(|guard| matches!(guard, Guard::Alive { .. })) {
                        return Err(Status::conflict(&key));
                    }
                    // The namespace changed: read it again.
                }
            }
        }
        Err(Status::conflict(&ObjectKey::new(T::KIND, &object.meta().namespace, &object.meta().name)))
    }

    /// Reads the owners that an object names; those that do not exist are left out.
    async fn owners(&self, meta: &ObjectMeta) -> Result<Vec<Owner>, Status> {
        let mut owners = Vec::new();
        for key in meta.owner_references.iter().filter_map(|owner| owner.key(&meta.namespace)) {
            if let Some(item) = self.find(&key).await?.item {
                owners.push(Owner { uid: fields::uid_of(&item), created: item.created, key });
            }
        }
        Ok(owners)
    }

    /// Reads an object, lets `change` edit it, and writes it; after a conflict all of it again.
    ///
    /// - Errors: it does not exist; the new object is invalid; the error that `change` returned.
    pub async fn modify<T: Rules>(
        &self,
        namespace: &str,
        name: &str,
        scope: UpdateScope,
        mut change: impl FnMut(&mut T) -> Result<(), Status>,
    ) -> Result<Stored<T>, Status> {
        for _ in 0..TRIES_MAX {
            let old: Stored<T> = self.get(namespace, name).await?;
            let mut new = old.to_object();
            change(&mut new)?;
            let Some(txn) = change::update(&old, new, scope)? else {
                return Ok(old);
            };
            if let Done::Written(_) = self.commit(&txn).await? {
                return match self.get(namespace, name).await {
                    // The update removed the last finalizer.
                    Err(gone) if gone.reason == "NotFound" => Ok(old),
                    read => read,
                };
            }
        }
        Err(Status::conflict(&ObjectKey::new(T::KIND, namespace, name)))
    }

    /// Replaces an object.
    ///
    /// - Errors: it does not exist; its `resourceVersion` or uid is another one, if the new object has them; the new
    ///   one is invalid.
    pub async fn replace<T: Rules>(&self, object: T, scope: UpdateScope) -> Result<Stored<T>, Status> {
        let (key, meta) = (object.key(), object.meta().clone());
        self.modify(&meta.namespace, &meta.name, scope, |now: &mut T| {
            let version = &meta.resource_version;
            let is_other = !version.is_empty() && *version != now.meta().resource_version;
            if is_other || !meta.uid.is_empty() && meta.uid != now.meta().uid {
                return Err(Status::conflict(&key));
            }
            let (created, deleted) = (now.meta().creation_timestamp, now.meta().deletion_timestamp);
            *now = object.clone_object();
            let meta = now.meta_mut();
            (meta.creation_timestamp, meta.deletion_timestamp) = (created, deleted);
            Ok(())
        })
        .await
    }

    /// Deletes an object. Returns whether it is gone; otherwise it is terminating, until its node has stopped it and
    /// its finalizers are removed. An entry that cannot be parsed is deleted at once.
    ///
    /// - Errors: it does not exist; a precondition does not hold.
    pub async fn delete<T: Rules>(
        &self,
        namespace: &str,
        name: &str,
        how: &Deletion,
        now: Time,
    ) -> Result<bool, Status> {
        let object_key = ObjectKey::new(T::KIND, namespace, name);
        let mut tried = false;
        for _ in 0..TRIES_MAX {
            let found = self.find(&object_key).await?;
            let item = match found.item {
                Some(item) => item,
                // An earlier attempt whose response was lost may have deleted it.
                None if tried => return Ok(true),
                None => return Err(Status::not_found(&object_key)),
            };
            let txn = match Stored::<T>::read(found.cluster_id, &item) {
                Ok(old) => change::delete(&old, how, now)?,
                Err(_) if !how.means(&fields::uid_of(&item), &item.modified.to_string()) => {
                    return Err(Status::conflict(&object_key));
                }
                Err(_) => Some(change::delete_unreadable::<T>(&object_key, item.modified)),
            };
            let Some(txn) = txn else {
                return Ok(false);
            };
            tried = true;
            if let Done::Written(_) = self.commit(&txn).await? {
                let key = object_key.to_string();
                return Ok(txn
                    .writes()
                    .iter()
                    .any(|write| matches!(write, crate::kv::Write::Delete { key: gone } if *gone == key.as_bytes())));
            }
        }
        Err(Status::conflict(&ObjectKey::new(T::KIND, namespace, name)))
    }

    /// Sends a transaction, and sends it again while its outcome is unknown.
    async fn commit(&self, txn: &Txn) -> Result<Done, Status> {
        let mut last = None;
        for _ in 0..TRIES_MAX {
            match self.kv.txn(txn).await {
                Ok(Outcome::Committed(revision)) => return Ok(Done::Written(revision)),
                Ok(Outcome::Refused { seen, .. }) => {
                    let failed = txn.guards().iter().zip(&seen).filter(|(guard, seen)| !guard.holds(seen));
                    return Ok(Done::Refused(failed.map(|(guard, _)| guard.clone()).collect()));
                }
                Err(error @ Error::Unknown(_)) => last = Some(error),
                Err(error) => return Err(refused(error)),
            }
        }
        Err(refused(last.unwrap_or_else(|| Error::Unavailable("no answer".to_owned()))))
    }
}

/// The known outcome of a transaction.
enum Done {
    Written(i64),
    /// With the guards that did not hold.
    Refused(Vec<Guard>),
}

#[cfg(test)]
mod tests;
