//! Records which objects a replay writes on a real cluster, reads them for the comparison, and cleans up.
//!
//! Each run must start from the same state, but the cluster may hold other people's objects. So the cleanup sends a
//! delete only for an object whose creation the cluster confirmed to the run with 201, and only if its uid is
//! unchanged. Kubernetes may then delete more: the contents of a namespace, the objects of a CRD, and dependents. The
//! operator has stopped by then, so the cleanup removes the finalizers that the run added. It waits for other
//! finalizers to be removed, unless the cluster has no controller manager.

use super::cluster::{RealCluster, outcome, path_of};
use crate::call::Call;
use crate::faults::inject::{VERSION, is_change, object_name};
use crate::limits::{REPLAY_CLEANUP_MAX, REPLAY_CLEANUP_POLL, REPLAY_OBJECTS_MAX};
use anyhow::bail;
use axum::body::Body;
use axum::http::{Request, Response};
use bytes::Bytes;
use mechi_model::json::Json;
use mechi_model::rules::status::{Result, Status};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;
use tokio::sync::RwLock;

const FINALIZERS: &str = "metadata.finalizers";

/// The controller manager creates this ServiceAccount, so we assume that a cluster without it has no controllers.
const DEFAULT_ACCOUNT: &str = "/api/v1/namespaces/default/serviceaccounts/default";

#[derive(Default)]
pub(super) struct Inventory {
    /// By the key that Mechi would store them under, which is the same for all versions of a resource.
    entries: Mutex<BTreeMap<String, Entry>>,
    /// Writes in flight share this lock, so the cleanup can wait until they are recorded.
    in_flight: RwLock<()>,
}

#[derive(Clone)]
struct Entry {
    /// Resource, namespace and name.
    name: String,
    path: String,
    /// Set if the run has created the object.
    created_uid: Option<String>,
    added_finalizers: BTreeSet<String>,
}

impl Inventory {
    /// Records a successful write, which has turned `stored` into `written`.
    fn record(&self, call: &Call, code: u16, stored: &Value, written: &Value) {
        let name = object_name(call, written);
        if name.is_empty() || call.is_dry_run() || !is_change(stored, written) {
            return;
        }

        let mut entries = self.entries();
        let entry = entries.entry(call.resource.key(&call.namespace, name)).or_insert_with(|| Entry {
            name: format!("{}/{}/{name}", call.resource.qualified(), call.namespace),
            path: path_of(call, name),
            created_uid: None,
            added_finalizers: BTreeSet::new(),
        });

        // A subresource answers with 201, too, as for a token or an eviction.
        if code == 201 && call.subresource.is_empty() {
            entry.created_uid = written.at("metadata.uid").as_str().map(str::to_owned);
        }
        for finalizer in written.texts(FINALIZERS) {
            // Kubernetes itself adds finalizers during a write, such as the protection of volumes.
            if !finalizer.starts_with("kubernetes.io/") && !stored.texts(FINALIZERS).contains(&finalizer) {
                entry.added_finalizers.insert(finalizer.to_owned());
            }
        }
    }

    fn snapshot(&self) -> BTreeMap<String, Entry> {
        self.entries().clone()
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        self.entries.lock().expect("no thread panics while it has the lock")
    }
}

impl RealCluster {
    /// Passes on a write to the object `stored`, which is null for a creation.
    pub(super) async fn write_and_record(
        self: Arc<Self>,
        call: Call,
        stored: Value,
        request: Request<Body>,
    ) -> Result<Response<Bytes>> {
        let Ok(_in_flight) = self.inventory.in_flight.try_read() else {
            return Err(Status::bad_request("the run has ended"));
        };
        if self.inventory.entries().len() >= REPLAY_OBJECTS_MAX {
            return Err(Status::bad_request(format!("a replay may write {REPLAY_OBJECTS_MAX} objects at most")));
        }

        let response = self.exchange(request).await?;
        if let Ok((code, written)) = outcome(&response) {
            self.inventory.record(&call, code, &stored, &written);
        }
        Ok(response)
    }

    /// Reads the written objects that still exist, by their keys in Mechi's store.
    pub async fn written_objects(&self) -> anyhow::Result<BTreeMap<String, Value>> {
        let mut objects = BTreeMap::new();
        for (key, entry) in self.inventory.snapshot() {
            if let Some(object) = self.get(&entry.path).await? {
                objects.insert(key, object);
            }
        }
        Ok(objects)
    }

    /// Names the objects that the runs have changed or deleted without having created them.
    pub fn foreign_changes(&self) -> Vec<String> {
        let entries = self.inventory.snapshot().into_values();
        entries.filter(|entry| entry.created_uid.is_none()).map(|entry| entry.name).collect()
    }

    /// Deletes the objects that the run has created, and waits until they are gone.
    ///
    /// # Errors
    ///
    /// Names the objects that are left.
    pub async fn clean_up(&self) -> anyhow::Result<()> {
        let _no_writes = self.inventory.in_flight.write().await;
        let has_controllers = !matches!(self.get(DEFAULT_ACCOUNT).await, Ok(None));

        let begun = Instant::now();
        loop {
            // An error does not end the round: a webhook of the run may refuse deletions until it is deleted itself.
            let mut left = Vec::new();
            for (key, entry) in self.inventory.snapshot() {
                let Some(uid) = &entry.created_uid else { continue };
                if begun.elapsed() >= REPLAY_CLEANUP_MAX {
                    left.push(entry.name);
                    continue;
                }

                match self.advance_deletion(&entry, uid, has_controllers).await {
                    Ok(Deletion::Done) => {
                        self.inventory.entries().remove(&key);
                    }
                    Ok(Deletion::Pending) => left.push(entry.name),
                    Err(status) => left.push(format!("{} ({})", entry.name, status.message)),
                }
            }

            if left.is_empty() {
                return Ok(());
            }
            if begun.elapsed() + REPLAY_CLEANUP_POLL >= REPLAY_CLEANUP_MAX {
                bail!("these objects of the replay are left in the cluster: {}", left.join(", "));
            }
            tokio::time::sleep(REPLAY_CLEANUP_POLL).await;
        }
    }

    pub(super) async fn delete_if_created(&self, keys: &BTreeSet<String>) -> Result<()> {
        for (key, entry) in self.inventory.snapshot() {
            if let Some(uid) = entry.created_uid.filter(|_| keys.contains(&key)) {
                self.delete(&entry.path, &uid).await?;
            }
        }
        Ok(())
    }

    /// Takes the next step in deleting an object: requests the deletion, or removes finalizers that would block it
    /// forever.
    async fn advance_deletion(&self, entry: &Entry, uid: &str, has_controllers: bool) -> Result<Deletion> {
        let object = self.get(&entry.path).await?;
        let Some(mut object) = object.filter(|object| object.text("metadata.uid") == uid) else {
            return Ok(Deletion::Done);
        };

        // The API server itself finalizes a CRD, by deleting its objects.
        let is_definition = object.text("kind") == "CustomResourceDefinition";
        let mut awaited = object.texts(FINALIZERS);
        awaited.retain(|finalizer| is_definition || (has_controllers && !entry.added_finalizers.contains(*finalizer)));

        if !object.is_terminating() {
            self.delete(&entry.path, uid).await?;
        } else if awaited.len() < object.items(FINALIZERS).len() {
            let patch = json!({"metadata": {"resourceVersion": object.text(VERSION), "finalizers": awaited}});
            self.call_guarded("PATCH", &entry.path, &patch).await?;
        } else if !has_controllers && object.text("kind") == "Namespace" && self.is_emptied(object.name()) {
            object.set("spec.finalizers", json!([]));
            self.call_guarded("PUT", &format!("{}/finalize", entry.path), &object).await?;
        }
        Ok(Deletion::Pending)
    }

    /// Whether all objects that the run has created in a namespace are gone.
    fn is_emptied(&self, namespace: &str) -> bool {
        let is_inside = |entry: &Entry| entry.name.split('/').nth(1) == Some(namespace);
        !self.inventory.entries().values().any(|entry| entry.created_uid.is_some() && is_inside(entry))
    }

    async fn delete(&self, path: &str, uid: &str) -> Result<()> {
        // A pod with a grace period would wait for a kubelet, which the cluster may lack.
        let options =
            json!({"preconditions": {"uid": uid}, "propagationPolicy": "Background", "gracePeriodSeconds": 0});
        self.call_guarded("DELETE", path, &options).await.map(drop)
    }
}

enum Deletion {
    Pending,
    Done,
}
