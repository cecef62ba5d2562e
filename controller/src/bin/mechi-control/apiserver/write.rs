//! Creates and updates objects. A write passes: decoding, defaults, field ownership, mutating webhooks, the rules of its
//! kind, validation, validating webhooks, and a transaction that guards all that it was computed from.

use super::call::Call;
use super::patch::{Patch, ownership};
use super::resources::{self, DEFINITIONS, Resource};
use super::schema::decode;
use super::status::{Result, Status};
use super::storage::{Stored, unchanged};
use super::webhooks::admission::Phase;
use super::{ApiServer, delete, kinds, scale};
use crate::clock;
use crate::json::{Json, depth};
use crate::limits::{FIELD_ERRORS_MAX, JSON_DEPTH_MAX, WRITE_TRIES_MAX};
use mechi_controller::api::change::generated;
use mechi_controller::api::status::FieldError;
use mechi_controller::identity;
use mechi_controller::kv::Txn;
use serde_json::{Value, json};
use std::hash::{BuildHasher as _, RandomState};

/// The metadata that only the server writes.
const OF_SERVER: [&str; 6] = [
    "metadata.uid",
    "metadata.generation",
    "metadata.resourceVersion",
    "metadata.creationTimestamp",
    "metadata.deletionTimestamp",
    "metadata.deletionGracePeriodSeconds",
];

impl ApiServer {
    pub(crate) async fn create(&self, call: &Call, mut object: Value) -> Result<Value> {
        accept(call, &mut object)?;
        let blank = blank(&call.resource);
        // Only a node is created with a status: it has its capacity there.
        if call.resource.has("status") && call.resource.builtin_kind() != "Node" {
            object.copy("status", &blank);
        }
        kinds::complete(&call.resource, &mut object);
        ownership::record_update(call, &blank, &mut object);
        self.insert(call, object).await
    }

    /// Stores a new object whose managers are recorded.
    async fn insert(&self, call: &Call, mut given: Value) -> Result<Value> {
        let resource = &call.resource;
        if given.has("metadata.resourceVersion") && !call.is_dry_run() {
            return Err(Status::bad_request("resourceVersion should not be set on objects to be created"));
        }
        self.admit(call, Phase::Mutating, &mut given, &Value::Null).await?;
        let is_generated = given.name().is_empty() && given.has("metadata.generateName");
        for _ in 0..WRITE_TRIES_MAX {
            let mut object = given.clone();
            OF_SERVER.iter().for_each(|path| object.set(path, Value::Null));
            if is_generated {
                let name = generated(given.text("metadata.generateName"), RandomState::new().hash_one(0));
                object.set("metadata.name", name);
            }
            object.set("metadata.uid", identity::random_uid());
            object.set("metadata.creationTimestamp", clock::now().to_string());
            object.set("metadata.generation", kinds::has_generation(resource).then_some(1));
            let (name, key) = (object.name().to_owned(), resource.key(&call.namespace, object.name()));
            let txn = self.guard_place(call, &name).await?;
            let txn = txn.and(self.prepare(call, &mut object, None).await?).and(unchanged(key.clone(), 0));
            self.validate(call, &object, None)?;
            self.admit(call, Phase::Validating, &mut object, &Value::Null).await?;
            match self.read_key(&key, 0).await? {
                Some(_) if is_generated => continue,
                Some(_) => return Err(Status::already_exists(resource, &name)),
                None => {}
            }
            let txn = self.put(call, txn, &object, 0).await?;
            if self.commit(call, &txn, &mut object).await? {
                return self.as_read(resource, object).await;
            }
        }
        Err(Status::modified(resource, given.name()))
    }

    /// Guards that a new object's namespace and definition exist and are not terminating.
    async fn guard_place(&self, call: &Call, name: &str) -> Result<Txn> {
        let mut txn = Txn::new();
        if call.resource.is_namespaced {
            let namespace = Call::own(resources::named("namespaces"), "", &call.namespace);
            let Stored { object, modified, .. } = self.get(&namespace).await?;
            if object.is_terminating() {
                let why = format!(
                    "unable to create new content in namespace {} because it is being terminated",
                    call.namespace
                );
                let message = format!("namespace {} is being terminated", call.namespace);
                let cause =
                    json!({"reason": "NamespaceTerminating", "message": message, "field": "metadata.namespace"});
                return Err(Status::forbidden(&call.resource, name, &why).with_causes(vec![cause]));
            }
            txn = unchanged(namespace.key(), modified);
        }
        if call.resource.custom.is_some() {
            let versions = self.versions(&call.resource.qualified()).await?;
            let custom =
                versions.first().and_then(|version| version.custom.as_ref()).ok_or_else(Status::no_such_path)?;
            if custom.definition.is_terminating() {
                let why = "create not allowed while custom resource definition is terminating";
                return Err(Status::forbidden(&call.resource, name, why));
            }
            txn = txn.and(unchanged(resources::named(DEFINITIONS).key("", custom.definition.name()), custom.modified));
        }
        Ok(txn)
    }

    /// Updates an object; after a conflict with another write, from the beginning. Returns the object, and whether it
    /// was created: an apply creates a missing object.
    pub(crate) async fn update(&self, call: &Call, patch: &Patch) -> Result<(Value, bool)> {
        for _ in 0..WRITE_TRIES_MAX {
            let Some(old) = self.read(&call.resource, &call.namespace, &call.name).await? else {
                match self.create_missing(call, patch).await {
                    Err(status) if status.reason == "AlreadyExists" => continue,
                    created => return created.map(|object| (object, true)),
                }
            };
            let mut new = patched(call, &old.object, patch)?;
            check_preconditions(call, patch, &old.object, &new)?;
            if let Some(txn) = self.change(call, &old, &mut new).await?
                && !self.commit(call, &txn, &mut new).await?
            {
                continue;
            }
            return Ok((self.as_read(&call.resource, new).await?, false));
        }
        Err(Status::modified(&call.resource, &call.name))
    }

    async fn create_missing(&self, call: &Call, patch: &Patch) -> Result<Value> {
        let object = match patch {
            Patch::Apply(_) if call.subresource.is_empty() => patched(call, &blank(&call.resource), patch)?,
            _ => return Err(Status::not_found(&call.resource, &call.name)),
        };
        self.authorize_creation(call).await?;
        self.insert(call, object).await
    }

    /// Admits a new state of an object, and returns its transaction; `None` if nothing changes.
    async fn change(&self, call: &Call, old: &Stored, new: &mut Value) -> Result<Option<Txn>> {
        let (resource, Stored { object: old, modified, lease }) = (&call.resource, old);
        self.admit(call, Phase::Mutating, new, old).await?;
        restrict(call, old, new);
        OF_SERVER.iter().for_each(|path| new.copy(path, old));
        let txn = self.prepare(call, new, Some(old)).await?.and(unchanged(call.key(), *modified));
        if kinds::has_generation(resource) && desired_state(resource, new) != desired_state(resource, old) {
            new.set("metadata.generation", old.int("metadata.generation") + 1);
        }
        self.validate(call, new, Some(old))?;
        self.admit(call, Phase::Validating, new, old).await?;
        if new.is_terminating() && !delete::is_held(resource, new) {
            return Ok(Some(delete::remove(call, txn)));
        }
        Ok(if new == old { None } else { Some(self.put(call, txn, new, *lease).await?) })
    }

    fn validate(&self, call: &Call, new: &Value, old: Option<&Value>) -> Result<()> {
        let mut errors = kinds::validate(&call.resource, new, old, self.has_controllers);
        errors.truncate(FIELD_ERRORS_MAX);
        if errors.is_empty() { Ok(()) } else { Err(Status::invalid(&call.resource, new.name(), &errors)) }
    }
}

/// An object to which nothing was written yet.
fn blank(resource: &Resource) -> Value {
    let mut object = json!({"apiVersion": resource.api_version(), "kind": resource.kind, "metadata": {}});
    if resource.custom.is_none() {
        decode::complete(resource.schema(), &mut object);
    }
    object
}

/// Checks that an object from a client belongs to the call and has the right types, and drops its unknown fields.
pub(crate) fn accept(call: &Call, object: &mut Value) -> Result<()> {
    let Resource { kind, version, .. } = &*call.resource;
    let unreadable =
        |why| Status::bad_request(format!("{kind} in version {version:?} cannot be handled as a {kind}: {why}"));
    if !object.is_object() || depth(object) > JSON_DEPTH_MAX {
        return Err(unreadable(format!("it must be an object, at most {JSON_DEPTH_MAX} levels deep")));
    }
    let unknown = decode::prune(call.resource.schema(), object).map_err(unreadable)?;
    let unknown = unknown.iter().take(FIELD_ERRORS_MAX).map(|path| format!("unknown field {path:?}"));
    match call.query.get("fieldValidation") {
        "Strict" if unknown.len() > 0 => {
            return Err(unreadable(format!("strict decoding error: {}", unknown.collect::<Vec<_>>().join(", "))));
        }
        "Strict" | "Ignore" => {}
        _ => unknown.for_each(|warning| call.warn(warning)),
    }
    if !call.resource.is_namespaced {
        object.set("metadata.namespace", Value::Null);
    }
    let api_version = call.resource.api_version();
    let identity = [
        ("apiVersion", &api_version),
        ("kind", kind),
        ("metadata.namespace", &call.namespace),
        ("metadata.name", &call.name),
    ];
    for (path, expected) in identity.into_iter().filter(|(_, expected)| !expected.is_empty()) {
        match object.text(path) {
            "" => object.set(path, &**expected),
            given if given == expected => {}
            given => {
                return Err(Status::bad_request(format!(
                    "{path} is {given:?} in the object, and {expected:?} in the URL"
                )));
            }
        }
    }
    Ok(())
}

/// Applies a patch, and records who owns the changed fields.
fn patched(call: &Call, old: &Value, patch: &Patch) -> Result<Value> {
    let resource = &call.resource;
    if let (Patch::Apply(configuration), false) = (patch, call.subresource == "scale") {
        let mut new = ownership::apply(call, old, &configuration_of(call, configuration)?)?;
        kinds::complete(resource, &mut new);
        return Ok(new);
    }
    let mut new = match &*call.subresource {
        "scale" => scale::applied(resource, old, &patch.applied_to(resource, scale::of(resource, old))?)?,
        _ => patch.applied_to(resource, old.clone())?,
    };
    accept(call, &mut new)?;
    kinds::complete(resource, &mut new);
    restrict(call, old, &mut new);
    ownership::record_update(call, old, &mut new);
    Ok(new)
}

/// The part of an applied configuration that this call may write.
fn configuration_of(call: &Call, applied: &Value) -> Result<Value> {
    if call.query.get("fieldManager").is_empty() {
        return Err(Status::bad_request("fieldManager is required for apply requests"));
    }
    if applied.has(ownership::MANAGED_FIELDS) {
        return Err(Status::bad_request("metadata.managedFields must be nil"));
    }
    let mut configuration = applied.clone();
    if let Some(path) = decode::prune(call.resource.schema(), &mut configuration.clone()).unwrap_or_default().first() {
        let Call { resource, namespace, name, .. } = call;
        let object = format!("{namespace}/{name}; {}, Kind={}", resource.api_version(), resource.kind);
        let message = format!("failed to create typed patch object ({object}): .{path}: field not declared in schema");
        return Err(Status::new(500, "", message));
    }
    accept(call, &mut configuration)?;
    restrict(call, &json!({}), &mut configuration);
    Ok(configuration)
}

/// Undoes the changes that this call's subresource may not make.
fn restrict(call: &Call, old: &Value, new: &mut Value) {
    let path = match &*call.subresource {
        "status" => "status",
        "approval" => "status.conditions",
        "finalize" => "spec.finalizers",
        "binding" => return,
        _ => {
            for (subresource, path) in [("status", "status"), ("finalize", "spec.finalizers")] {
                if call.resource.has(subresource) {
                    new.copy(path, old);
                }
            }
            return;
        }
    };
    let given = std::mem::replace(new, old.clone());
    if call.resource.custom.is_none() {
        new.copy("metadata.annotations", &given);
    }
    [path, ownership::MANAGED_FIELDS, "metadata.resourceVersion", "metadata.uid"]
        .iter()
        .for_each(|path| new.copy(path, &given));
}

fn check_preconditions(call: &Call, patch: &Patch, old: &Value, new: &Value) -> Result<()> {
    delete::check_precondition(call, "UID", new.text("metadata.uid"), old.text("metadata.uid"))?;
    let needs_version =
        call.resource.custom.is_some() && matches!(patch, Patch::Replace(_)) && call.subresource != "scale";
    match new.text("metadata.resourceVersion") {
        "" if needs_version => {
            let error = FieldError::invalid("metadata.resourceVersion", 0, "must be specified for an update");
            Err(Status::invalid(&call.resource, &call.name, &[error]))
        }
        version if version.is_empty() || version == old.text("metadata.resourceVersion") => Ok(()),
        _ => Err(Status::modified(&call.resource, &call.name)),
    }
}

/// The fields whose change makes a new generation.
fn desired_state<'a>(resource: &Resource, object: &'a Value) -> Vec<(&'a String, &'a Value)> {
    object
        .entries("")
        .filter(|(name, _)| *name != "metadata" && !(*name == "status" && resource.has("status")))
        .collect()
}
