//! Records what a replay writes on a real cluster, for the comparison, the cleanup and the report to the user.
//!
//! Objects are told apart by uid, since a name can pass from a foreign object to one of the run, and back. A write
//! without a clear response may have been applied, so it is recorded as uncertain.

use super::cluster::{RealCluster, outcome, path_of};
use super::ownership::Ownership;
use crate::call::Call;
use crate::faults::inject::{is_change, object_name};
use crate::limits::REPLAY_OBJECTS_MAX;
use crate::verbs::Write;
use axum::body::Body;
use axum::http::{Method, Request, Response};
use bytes::Bytes;
use mechi_model::json::Json;
use mechi_model::rules::status::{Result, Status};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(super) const FINALIZERS: &str = "metadata.finalizers";
pub(super) const UID: &str = "metadata.uid";
const OWNERS: &str = "metadata.ownerReferences";

/// Kubernetes cuts a `generateName` to this length before it appends the suffix.
const GENERATED_PREFIX_CHARS: usize = 58;

#[derive(Default)]
pub(super) struct Inventory {
    /// By the key that Mechi would store them under, which is the same for all versions of a resource.
    pub(super) entries: BTreeMap<String, Entry>,
    pub(super) ownership: Ownership,
    /// The finalizers that the runs' requests have added, by the uid of their object.
    pub(super) added_finalizers: BTreeMap<String, BTreeSet<String>>,
    changed: BTreeSet<Identity>,
    uncertain: BTreeSet<Identity>,
}

/// A written object.
#[derive(Clone)]
pub(super) struct Entry {
    /// Resource, namespace and name.
    pub(super) name: String,
    pub(super) path: String,
    /// Whether the run has created an object of this name.
    pub(super) is_created: bool,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Identity {
    name: String,
    /// Empty if it is unknown.
    uid: String,
}

/// A write on its way to the cluster.
pub(super) struct Attempt {
    call: Call,
    /// The object before the write; null if there was none, or if it could not be read.
    stored: Value,
    /// The object that the client asks for; null for a deletion, and if the request cannot be decoded.
    requested: Value,
}

impl Attempt {
    pub(super) fn new(call: Call, stored: Value, write: &Write) -> Self {
        let requested = match write {
            Write::Create(object) => object.clone(),
            Write::Update(patch) => patch.applied_to(&call.resource, stored.clone()).unwrap_or_default(),
            Write::Delete(_) => Value::Null,
        };
        Self { call, stored, requested }
    }
}

impl Inventory {
    fn record(&mut self, method: &Method, attempt: &Attempt, outcome: &Result<(u16, Value)>) {
        let call = &attempt.call;
        if call.is_dry_run() {
            return;
        }

        let is_deletion = *method == Method::DELETE;
        let deletes_collection = is_deletion && call.name.is_empty();
        match outcome {
            Ok((_, deleted)) if deletes_collection && deleted.get("items").is_some() => {
                for object in deleted.items("items") {
                    self.record_change(call, object);
                }
            }
            // The server may have deleted a part of the collection before it refused the rest.
            _ if deletes_collection => self.record_uncertain(attempt, is_deletion),
            // A response in the form of a table does not identify its object.
            Ok((code, written)) if written.is_object() && !written.has("columnDefinitions") => {
                self.record_success(attempt, *code, written);
            }
            Err(status) if status.code < 500 => {}
            _ => self.record_uncertain(attempt, is_deletion),
        }
    }

    fn record_success(&mut self, attempt: &Attempt, code: u16, written: &Value) {
        let Attempt { call, stored, .. } = attempt;
        let name = object_name(call, written);
        if name.is_empty() || !is_change(stored, written) {
            return;
        }

        let entry = self.entries.entry(call.resource.key(&call.namespace, name)).or_insert_with(|| Entry {
            name: full_name(call, name),
            path: path_of(call, name),
            is_created: false,
        });

        // A subresource answers with 201, too, as for a token or an eviction. A deletion may return only a status.
        let returns_object = matches!(call.subresource.as_str(), "" | "status") && written.has(UID);
        let object = if returns_object { written } else { stored };
        let uid = object.text(UID);
        if code == 201 && returns_object {
            entry.is_created = true;
            self.ownership.created.insert(uid.to_owned(), full_name(call, name));
            self.record_finalizers(attempt, uid);
            return;
        }

        self.record_change(call, object);
        self.record_finalizers(attempt, stored.text(UID));
        if object.at(OWNERS) != stored.at(OWNERS) {
            self.ownership.adopted.insert(uid.to_owned());
        }
    }

    fn record_uncertain(&mut self, attempt: &Attempt, is_deletion: bool) {
        let Attempt { call, stored, requested } = attempt;
        let mut name = object_name(call, requested).to_owned();
        if name.is_empty() {
            name = requested.text("metadata.generateName").chars().take(GENERATED_PREFIX_CHARS).collect();
            name.push('*');
        }
        let uid = stored.text(UID);
        self.uncertain.insert(Identity { name: full_name(call, &name), uid: uid.to_owned() });

        if is_deletion {
            return;
        }
        if stored.is_null() {
            self.ownership.maybe_created.insert(full_name(call, &name));
        } else if requested.at(OWNERS) != stored.at(OWNERS) {
            self.ownership.adopted.insert(uid.to_owned());
        }
        self.record_finalizers(attempt, uid);
    }

    pub(super) fn record_change(&mut self, call: &Call, object: &Value) {
        let name = full_name(call, object_name(call, object));
        self.changed.insert(Identity { name, uid: object.text(UID).to_owned() });
    }

    /// Looks at the request, because the response also has the finalizers of webhooks and of concurrent writers.
    fn record_finalizers(&mut self, attempt: &Attempt, uid: &str) {
        let before = attempt.stored.texts(FINALIZERS);
        for finalizer in attempt.requested.texts(FINALIZERS) {
            if !uid.is_empty() && !before.contains(&finalizer) {
                self.added_finalizers.entry(uid.to_owned()).or_default().insert(finalizer.to_owned());
            }
        }
    }

    fn is_full(&self) -> bool {
        let counts = [self.entries.len(), self.ownership.created.len(), self.changed.len(), self.uncertain.len()];
        counts.iter().any(|count| *count >= REPLAY_OBJECTS_MAX)
    }

    fn not_created(&self, objects: &BTreeSet<Identity>) -> Vec<String> {
        let foreign = objects.iter().filter(|object| !self.ownership.created.contains_key(&object.uid));
        let mut names: Vec<String> = foreign.map(|object| object.name.clone()).collect();
        names.dedup();
        names
    }
}

impl RealCluster {
    pub(super) async fn write_and_record(
        self: Arc<Self>,
        attempt: Attempt,
        request: Request<Body>,
    ) -> Result<Response<Bytes>> {
        let Ok(_in_flight) = self.in_flight.try_read() else {
            return Err(Status::bad_request("the run has ended"));
        };
        if self.inventory().is_full() {
            return Err(Status::bad_request(format!("a replay may write {REPLAY_OBJECTS_MAX} objects at most")));
        }

        let method = request.method().clone();
        let response = self.exchange(request).await;
        let result = response.as_ref().map_err(Status::clone).and_then(outcome);
        self.inventory().record(&method, &attempt, &result);
        response
    }

    /// Reads the written objects that still exist, by their keys in Mechi's store.
    pub async fn written_objects(&self) -> anyhow::Result<BTreeMap<String, Value>> {
        let entries = self.inventory().entries.clone();
        let mut objects = BTreeMap::new();
        for (key, entry) in entries {
            if let Some(object) = self.get(&entry.path).await? {
                objects.insert(key, object);
            }
        }
        Ok(objects)
    }

    /// Names the objects that the runs have changed or deleted without having created them.
    pub fn foreign_changes(&self) -> Vec<String> {
        let inventory = self.inventory();
        inventory.not_created(&inventory.changed)
    }

    /// Names the objects that writes with an unknown outcome may have created, changed or deleted. Omits those that the
    /// runs had created before.
    pub fn uncertain_changes(&self) -> Vec<String> {
        let inventory = self.inventory();
        inventory.not_created(&inventory.uncertain)
    }
}

fn full_name(call: &Call, name: &str) -> String {
    format!("{}/{}/{name}", call.resource.qualified(), call.namespace)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::proxy::census::Listed;
    use mechi_model::rules::resources;
    use serde_json::json;

    fn attempt(name: &str, stored: Value, requested: Value) -> Attempt {
        Attempt { call: Call::own(resources::named("secrets"), "n", name), stored, requested }
    }

    fn secret(name: &str, uid: &str, finalizers: &[&str]) -> Value {
        json!({"metadata": {"namespace": "n", "name": name, "uid": uid, "finalizers": finalizers}})
    }

    #[test]
    fn a_lost_creation_makes_new_objects_of_its_name_doubtful_and_a_refused_one_does_not() {
        let mut inventory = Inventory::default();
        inventory.ownership.preexisting.insert("b-old".to_owned());
        for (field, name, code) in [("name", "a", 502), ("generateName", "b-", 504), ("name", "c", 409)] {
            let creation = attempt("", Value::Null, json!({"metadata": {field: name}}));
            inventory.record(&Method::POST, &creation, &Err(Status::new(code, "", "")));
        }

        let mut names = vec!["a", "ab", "b-new", "b-old", "c"];
        names.retain(|name| inventory.ownership.is_doubtful(&Listed::new("secrets", &secret(name, name, &[]))));
        assert_eq!(names, ["a", "b-new"]);
        assert_eq!(inventory.not_created(&inventory.uncertain), ["secrets/n/a", "secrets/n/b-*"]);
        assert!(inventory.ownership.created.is_empty());
    }

    #[test]
    fn only_a_finalizer_that_a_request_has_added_is_the_runs() {
        let mut inventory = Inventory::default();
        let update = attempt("a", secret("a", "1", &["old"]), secret("a", "1", &["old", "own"]));
        inventory.record(&Method::PUT, &update, &Ok((200, secret("a", "1", &["old", "own", "webhook"]))));
        let unread = attempt("a", Value::Null, secret("a", "1", &["old"]));
        inventory.record(&Method::PUT, &unread, &Ok((200, secret("a", "1", &["old"]))));

        assert_eq!(inventory.added_finalizers["1"], BTreeSet::from(["own".to_owned()]));
    }

    #[test]
    fn a_refused_deletion_of_a_collection_is_uncertain() {
        let mut inventory = Inventory::default();
        inventory.record(&Method::DELETE, &attempt("", Value::Null, Value::Null), &Err(Status::new(403, "", "")));

        assert_eq!(inventory.not_created(&inventory.uncertain), ["secrets/n/*"]);
        assert!(inventory.ownership.maybe_created.is_empty());
    }
}
