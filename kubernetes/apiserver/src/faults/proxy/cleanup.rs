//! Deletes the objects that a run has created on a real cluster, and names those that it has to leave.
//!
//! Each run must start from the same state, but the cluster may hold other people's objects. So the cleanup deletes an
//! object only by a uid that the run has created, and only after a census has shown that no foreign object would go
//! with it. Kubernetes has no precondition on dependents, so one that appears after the census is not protected.
//!
//! The operator has stopped by then, so the cleanup removes the finalizers that the run has added. It waits for all
//! others, except for the controller manager's on a cluster that has none.

use super::cluster::RealCluster;
use super::inventory::{Entry, FINALIZERS, UID};
use crate::faults::inject::VERSION;
use crate::limits::{REPLAY_CLEANUP_MAX, REPLAY_CLEANUP_POLL};
use anyhow::ensure;
use mechi_model::json::Json;
use mechi_model::rules::status::Result;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// The controller manager creates this ServiceAccount, so we assume that a cluster without it has no controllers.
const DEFAULT_ACCOUNT: &str = "/api/v1/namespaces/default/serviceaccounts/default";

/// The API server adds these finalizers, and the controller manager removes them.
const MANAGER_FINALIZERS: [&str; 4] =
    ["kubernetes.io/pvc-protection", "kubernetes.io/pv-protection", "foregroundDeletion", "orphan"];

enum Deletion {
    Done,
    Pending { reason: String },
    Refused { reason: String },
}

impl RealCluster {
    /// Deletes the objects that the run has created, and waits until they are gone.
    ///
    /// # Errors
    ///
    /// Names the objects that are left, each with the reason.
    pub async fn clean_up(&self) -> anyhow::Result<()> {
        let _no_writes = self.in_flight.write().await;
        let created = self.created_entries();
        if created.is_empty() && self.inventory().ownership.maybe_created.is_empty() {
            return Ok(());
        }

        let census = match self.census().await {
            Ok(census) => census,
            Err(status) => {
                let names: Vec<String> = created.into_values().map(|entry| entry.name).collect();
                return report_left(&[format!("{} (the cluster cannot be listed: {status})", names.join(", "))]);
            }
        };
        let protected = self.inventory().ownership.protected(&census);
        let mut left = self.delete_all(created, &protected).await;

        for object in &census {
            if self.inventory().ownership.is_doubtful(object) {
                left.push(format!("{} (may be foreign: the response to a creation was lost)", object.full_name()));
            }
        }
        report_left(&left)
    }

    /// Deletes the objects with these keys that the run has created, unless a foreign object depends on them.
    pub(super) async fn delete_if_created(&self, keys: &BTreeSet<String>) -> Result<()> {
        let mut entries = self.created_entries();
        entries.retain(|key, _| keys.contains(key));
        if entries.is_empty() {
            return Ok(());
        }

        let census = self.census().await?;
        let protected = self.inventory().ownership.protected(&census);
        for entry in entries.values() {
            if let Some(object) = self.get_if_created(entry).await?
                && !protected.contains_key(object.text(UID))
            {
                self.delete(&entry.path, object.text(UID)).await?;
            }
        }
        Ok(())
    }

    /// Returns the objects that are left, each with the reason.
    async fn delete_all(
        &self,
        mut pending: BTreeMap<String, Entry>,
        protected: &BTreeMap<String, String>,
    ) -> Vec<String> {
        let has_controllers = !matches!(self.get(DEFAULT_ACCOUNT).await, Ok(None));
        let deadline = Instant::now() + REPLAY_CLEANUP_MAX;

        let mut reasons = BTreeMap::new();
        loop {
            for (key, entry) in pending.clone() {
                if Instant::now() >= deadline {
                    break;
                }

                // An error is not final: a webhook of the run may refuse deletions until it is deleted itself.
                let deletion = self.advance_deletion(&entry, protected, has_controllers).await;
                match deletion.unwrap_or_else(|status| Deletion::Pending { reason: status.message }) {
                    Deletion::Done => {
                        pending.remove(&key);
                        self.inventory().entries.remove(&key);
                    }
                    Deletion::Pending { reason } => {
                        reasons.insert(key, reason);
                    }
                    Deletion::Refused { reason } => {
                        pending.remove(&key);
                        reasons.insert(key, reason);
                    }
                }
            }

            if pending.is_empty() || Instant::now() >= deadline {
                break;
            }
            tokio::time::sleep(REPLAY_CLEANUP_POLL).await;
        }

        let mut left = Vec::new();
        for (key, entry) in self.created_entries() {
            left.push(format!("{} ({})", entry.name, reasons.get(&key).map_or("out of time", String::as_str)));
        }
        left
    }

    /// Takes the next step in deleting an object: requests the deletion, or removes finalizers that would block it
    /// forever.
    async fn advance_deletion(
        &self,
        entry: &Entry,
        protected: &BTreeMap<String, String>,
        has_controllers: bool,
    ) -> Result<Deletion> {
        let Some(object) = self.get_if_created(entry).await? else { return Ok(Deletion::Done) };
        let uid = object.text(UID);
        if let Some(foreign) = protected.get(uid) {
            return Ok(Deletion::Refused { reason: format!("{foreign} depends on it") });
        }

        let added = self.inventory().added_finalizers.get(uid).cloned().unwrap_or_default();
        let awaited = awaited_finalizers(&object, &added, has_controllers);
        if !object.is_terminating() {
            self.delete(&entry.path, uid).await?;
        } else if awaited.len() < object.items(FINALIZERS).len() {
            let patch = json!({"metadata": {"resourceVersion": object.text(VERSION), "finalizers": awaited}});
            self.call_guarded("PATCH", &entry.path, &patch).await?;
        } else if !has_controllers && entry.name.starts_with("namespaces/") {
            self.finalize_if_emptied(&entry.path, &object).await?;
        }

        let obstacle = if awaited.is_empty() { "Kubernetes".to_owned() } else { awaited.join(" and ") };
        Ok(Deletion::Pending { reason: format!("its deletion waits for {obstacle}") })
    }

    /// Removes the controller manager's finalizer from a namespace, once the run's objects in it are gone.
    async fn finalize_if_emptied(&self, path: &str, namespace: &Value) -> Result<()> {
        if self.created_entries().values().any(|entry| entry.name.split('/').nth(1) == Some(namespace.name())) {
            return Ok(());
        }

        let mut awaited = namespace.texts("spec.finalizers");
        awaited.retain(|finalizer| *finalizer != "kubernetes");
        let mut finalized = namespace.clone();
        finalized.set("spec.finalizers", awaited);
        self.call_guarded("PUT", &format!("{path}/finalize"), &finalized).await.map(drop)
    }

    fn created_entries(&self) -> BTreeMap<String, Entry> {
        let mut entries = self.inventory().entries.clone();
        entries.retain(|_, entry| entry.is_created);
        entries
    }

    /// Returns `None` if the object is gone, or if a foreign one has taken its name.
    async fn get_if_created(&self, entry: &Entry) -> Result<Option<Value>> {
        let object = self.get(&entry.path).await?;
        Ok(object.filter(|object| self.inventory().ownership.created.contains_key(object.text(UID))))
    }

    async fn delete(&self, path: &str, uid: &str) -> Result<()> {
        // A pod with a grace period would wait for a kubelet, which the cluster may lack.
        let options =
            json!({"preconditions": {"uid": uid}, "propagationPolicy": "Background", "gracePeriodSeconds": 0});
        self.call_guarded("DELETE", path, &options).await.map(drop)
    }
}

/// Returns the finalizers of an object that the cleanup must leave to their controllers.
fn awaited_finalizers<'a>(object: &'a Value, added: &BTreeSet<String>, has_controllers: bool) -> Vec<&'a str> {
    let mut awaited = object.texts(FINALIZERS);
    awaited.retain(
        |&finalizer| {
            if MANAGER_FINALIZERS.contains(&finalizer) { has_controllers } else { !added.contains(finalizer) }
        },
    );
    awaited
}

fn report_left(left: &[String]) -> anyhow::Result<()> {
    // Some kinds allow control characters in names, which could inject terminal escape sequences.
    let list = left.join(", ").replace(char::is_control, " ");
    ensure!(left.is_empty(), "these objects of the replay are left in the cluster: {list}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_finalizer_of_another_controller_stays_even_without_a_controller_manager() {
        let object = json!({"metadata": {"finalizers": ["example.com/own", "example.com/other", "orphan"]}});
        let added = BTreeSet::from(["example.com/own".to_owned(), "orphan".to_owned()]);

        assert_eq!(awaited_finalizers(&object, &added, true), ["example.com/other", "orphan"]);
        assert_eq!(awaited_finalizers(&object, &added, false), ["example.com/other"]);
    }
}
