//! Creates and updates objects.
//!
//! A write goes through these steps: decoding, defaults, field ownership, mutating webhooks, kind-specific preparation
//! (`kinds`), the rules in `mechi_model::rules`, validating webhooks, and a guarded transaction.
//!
//! No lock is held during these steps, and other servers may write to the same store. A conflicting write makes the
//! transaction's guards fail. The server then reads again and repeats the steps that depend on what it read, up to
//! [`WRITE_TRIES_MAX`] times.

use super::call::Call;
use super::limits::{JSON_DEPTH_MAX, WRITE_TRIES_MAX};
use super::patch::{Patch, ownership};
use super::storage::LATEST;
use super::webhooks::admission::Phase;
use super::{ApiServer, clock, scale};
use mechi_model::client::change::generated;
use mechi_model::identity;
use mechi_model::json::{Json, depth};
use mechi_model::rules::delete::check_precondition;
use mechi_model::rules::resources::{self, Resource};
use mechi_model::rules::schema::{decode, growth};
use mechi_model::rules::status::{Result, Status};
use mechi_model::rules::write::{self, Namespace, Stored};
use mechi_model::rules::{self, FieldError};
use serde_json::{Value, json};
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

/// The result of an update.
pub(crate) struct Updated {
    pub(crate) object: Value,
    /// Whether the object was missing, and a server-side apply has created it.
    pub(crate) is_created: bool,
}

impl ApiServer {
    /// Creates an object, and returns it as a read would.
    pub(crate) async fn create(&self, call: &Call, mut object: Value) -> Result<Value> {
        accept(call, &mut object)?;

        // Discard the client's status. A Node is the exception, because it registers with its capacity in the status.
        let blank = blank(&call.resource);
        if call.resource.has("status") && call.resource.builtin_kind() != "Node" {
            object.copy("status", &blank);
        }

        rules::complete(&call.resource, &mut object);
        ownership::record_update(call, &blank, &mut object);
        self.insert(call, object).await
    }

    /// Admits and stores a new object. The caller must already have recorded its field managers.
    async fn insert(&self, call: &Call, mut given: Value) -> Result<Value> {
        let resource = &call.resource;
        if given.has("metadata.resourceVersion") && !call.is_dry_run() {
            return Err(Status::bad_request("resourceVersion should not be set on objects to be created"));
        }

        if resource.builtin_kind() == "Pod" {
            // Apply the service account first, so that webhooks see it. A missing account is not an error yet, because
            // a webhook may still choose a different one.
            self.admit_account(&mut given).await?;
        }
        self.admit(call, Phase::Mutating, &mut given, &Value::Null).await?;

        for _ in 0..WRITE_TRIES_MAX {
            if let Some(created) = self.try_insert(call, given.clone()).await? {
                return self.as_read(resource, created).await;
            }
        }
        Err(Status::modified(resource, given.name()))
    }

    /// Makes one attempt to store a new object. Returns `None` if a guard failed, or if the generated name is taken.
    async fn try_insert(&self, call: &Call, mut object: Value) -> Result<Option<Value>> {
        let resource = &call.resource;
        let generates_name = object.name().is_empty() && object.has("metadata.generateName");
        if generates_name {
            let random = RandomState::new().hash_one(0);
            let name = generated(object.text("metadata.generateName"), random);
            object.set("metadata.name", name);
        }

        let current = self.with_current_crd(resource).await?;
        let namespace = self.namespace_of(call).await?;
        let side_effects = self.prepare(call, &mut object, None).await?;

        let more_rules = |new: &Value, old: Option<&Value>| self.more_rules(resource, new, old);
        let uid = identity::random_uid();
        let change = write::create(&current, &mut object, &uid, clock::now(), namespace, &more_rules)?;
        self.admit(call, Phase::Validating, &mut object, &Value::Null).await?;

        let key = resource.key(&call.namespace, object.name());
        if self.read_key(&key, LATEST).await?.is_some() {
            return if generates_name { Ok(None) } else { Err(Status::already_exists(resource, object.name())) };
        }

        if resource.builtin_kind() == "Namespace" && !call.is_dry_run() {
            // Remove leftover Events, which controllers may have written while deleting an earlier namespace of this
            // name.
            let still_absent = write::unchanged(resource.key("", object.name()), 0);
            self.drop_events(object.name(), still_absent).await?;
        }

        let is_committed = self.commit(call, change, side_effects, &mut object).await?;
        Ok(is_committed.then_some(object))
    }

    /// Returns the resource as its CRD defines it now.
    async fn with_current_crd(&self, resource: &Arc<Resource>) -> Result<Arc<Resource>> {
        if resource.custom.is_none() {
            return Ok(resource.clone());
        }

        let versions = self.versions(&resource.qualified()).await?;
        versions.into_iter().find(|current| current.version == resource.version).ok_or_else(Status::no_such_path)
    }

    /// Reads the call's namespace. Returns `None` if it does not exist, or if the resource has no namespaces.
    pub(crate) async fn namespace_of(&self, call: &Call) -> Result<Option<Namespace>> {
        if !call.resource.is_namespaced {
            return Ok(None);
        }

        let stored = self.read(&resources::named("namespaces"), "", &call.namespace).await?;
        Ok(stored.map(|stored| Namespace { modified: stored.modified, is_active: !stored.object.is_terminating() }))
    }

    /// Updates an object. After a conflict with another write, it applies the patch again to the newer state.
    pub(crate) async fn update(&self, call: &Call, patch: &Patch) -> Result<Updated> {
        for _ in 0..WRITE_TRIES_MAX {
            let Some(old) = self.read(&call.resource, &call.namespace, &call.name).await? else {
                match self.create_missing(call, patch).await {
                    Ok(object) => return Ok(Updated { object, is_created: true }),
                    Err(status) if status.reason == "AlreadyExists" => continue,
                    Err(status) => return Err(status),
                }
            };

            if let Some(new) = self.try_update(call, patch, &old).await? {
                let object = self.as_read(&call.resource, new).await?;
                return Ok(Updated { object, is_created: false });
            }
        }
        Err(Status::modified(&call.resource, &call.name))
    }

    /// Creates the missing object of a server-side apply. Every other update needs an existing object.
    async fn create_missing(&self, call: &Call, patch: &Patch) -> Result<Value> {
        let may_create = matches!(patch, Patch::Apply(_)) && call.subresource.is_empty();
        if !may_create {
            return Err(Status::not_found(&call.resource, &call.name));
        }

        let object = patched(call, &blank(&call.resource), patch)?;
        self.authorize_creation(call).await?;
        self.insert(call, object).await
    }

    /// Makes one attempt to update an object. Returns its new state, or `None` if a guard failed.
    async fn try_update(&self, call: &Call, patch: &Patch, old: &Stored) -> Result<Option<Value>> {
        let mut new = patched(call, &old.object, patch)?;
        check_preconditions(call, patch, &old.object, &new)?;

        // Like the client, a webhook may change only the fields that belong to the call's subresource.
        self.admit(call, Phase::Mutating, &mut new, &old.object).await?;
        restrict_to_subresource(call, &old.object, &mut new);

        let side_effects = self.prepare(call, &mut new, Some(&old.object)).await?;
        let more_rules = |new: &Value, old: Option<&Value>| self.more_rules(&call.resource, new, old);
        let change = write::update(&call.resource, &call.subresource, old, &mut new, &more_rules)?;
        self.admit(call, Phase::Validating, &mut new, &old.object).await?;

        // An update that changes nothing is not written.
        let Some(change) = change else { return Ok(Some(new)) };
        let is_committed = self.commit(call, change, side_effects, &mut new).await?;
        Ok(is_committed.then_some(new))
    }
}

/// Returns an empty object of the resource, which serves as the previous state in a creation.
fn blank(resource: &Resource) -> Value {
    let mut object = json!({"apiVersion": resource.api_version(), "kind": resource.kind, "metadata": {}});
    if resource.custom.is_none() {
        decode::complete(resource.schema(), &mut object);
    }
    object
}

/// Checks that an object from a client belongs to the call and has the right types, and drops its unknown fields.
pub(crate) fn accept(call: &Call, object: &mut Value) -> Result<()> {
    let resource = &call.resource;
    if !object.is_object() || depth(object) > JSON_DEPTH_MAX {
        return Err(undecodable(resource, &format!("it must be an object, at most {JSON_DEPTH_MAX} levels deep")));
    }

    let unknown_paths = decode::prune(resource.schema(), object).map_err(|why| undecodable(resource, &why))?;
    growth::check(resource.schema(), object).map_err(Status::too_large)?;
    report_ignored_fields(call, &unknown_paths)?;

    complete_from_url(call, object)
}

fn undecodable(resource: &Resource, why: &str) -> Status {
    let Resource { kind, version, .. } = resource;
    Status::bad_request(format!("{kind} in version {version:?} cannot be handled as a {kind}: {why}"))
}

/// Refuses unknown and duplicate fields, warns of them or ignores them, as the parameter `fieldValidation` asks.
fn report_ignored_fields(call: &Call, unknown_paths: &[String]) -> Result<()> {
    let unknown = unknown_paths.iter().map(|path| format!("unknown field {path:?}"));
    let findings: Vec<String> = unknown.chain(call.duplicates.iter().cloned()).collect();

    match call.query.get("fieldValidation") {
        "Strict" if !findings.is_empty() => {
            return Err(undecodable(&call.resource, &format!("strict decoding error: {}", findings.join(", "))));
        }
        "Strict" | "Ignore" => {}
        _ => {
            for finding in findings {
                call.warn(finding);
            }
        }
    }
    Ok(())
}

/// Fills in an object's version, kind, namespace and name from the call's URL. Fails if the object contradicts the URL.
fn complete_from_url(call: &Call, object: &mut Value) -> Result<()> {
    if !call.resource.is_namespaced {
        object.set("metadata.namespace", Value::Null);
    }

    let api_version = call.resource.api_version();
    let in_url = [
        ("apiVersion", &api_version),
        ("kind", &call.resource.kind),
        ("metadata.namespace", &call.namespace),
        ("metadata.name", &call.name),
    ];
    for (path, expected) in in_url {
        let given = object.text(path);
        if expected.is_empty() || given == expected {
            continue;
        }
        if !given.is_empty() {
            return Err(Status::bad_request(format!("{path} is {given:?} in the object, and {expected:?} in the URL")));
        }
        object.set(path, expected.as_str());
    }
    Ok(())
}

/// Applies a patch, and records who owns the changed fields.
fn patched(call: &Call, old: &Value, patch: &Patch) -> Result<Value> {
    let resource = &call.resource;
    let is_scale = call.subresource == "scale";

    if !is_scale && let Patch::Apply(applied) = patch {
        let configuration = configuration_of(call, applied)?;
        let mut new = ownership::apply(call, old, &configuration)?;
        rules::complete(resource, &mut new);
        return Ok(new);
    }

    let mut new = if is_scale {
        let new_scale = patch.applied_to(resource, scale::of(resource, old))?;
        scale::applied(resource, old, &new_scale)?
    } else {
        patch.applied_to(resource, old.clone())?
    };
    require_name(call, &new)?;
    accept(call, &mut new)?;

    rules::complete(resource, &mut new);
    restrict_to_subresource(call, old, &mut new);
    ownership::record_update(call, old, &mut new);
    Ok(new)
}

/// Refuses an update whose object has no name.
fn require_name(call: &Call, object: &Value) -> Result<()> {
    if object.is_object() && object.name().is_empty() {
        return Err(Status::bad_request(format!("metadata.name must be provided; it is {:?} in the URL", call.name)));
    }
    Ok(())
}

/// Checks an applied configuration, and returns the part of it that this call may write.
fn configuration_of(call: &Call, applied: &Value) -> Result<Value> {
    if call.query.get("fieldManager").is_empty() {
        return Err(Status::bad_request("fieldManager is required for apply requests"));
    }
    if applied.has(ownership::MANAGED_FIELDS) {
        return Err(Status::bad_request("metadata.managedFields must be nil"));
    }

    // An apply refuses unknown fields, whatever `fieldValidation` says. `accept` reports wrong types below.
    let unknown_paths = decode::prune(call.resource.schema(), &mut applied.clone()).unwrap_or_default();
    if let Some(path) = unknown_paths.first() {
        let Call { resource, namespace, name, .. } = call;
        let object = format!("{namespace}/{name}; {}, Kind={}", resource.api_version(), resource.kind);
        let message = format!("failed to create typed patch object ({object}): .{path}: field not declared in schema");
        return Err(Status::new(500, "", message));
    }

    let mut configuration = applied.clone();
    accept(call, &mut configuration)?;
    restrict_to_subresource(call, &json!({}), &mut configuration);
    Ok(configuration)
}

/// Undoes the changes that this call's subresource may not make.
fn restrict_to_subresource(call: &Call, old: &Value, new: &mut Value) {
    match &*call.subresource {
        "status" => keep_only_change_of("status", &call.resource, old, new),
        "approval" => keep_only_change_of("status.conditions", &call.resource, old, new),
        "finalize" => keep_only_change_of("spec.finalizers", &call.resource, old, new),
        "binding" => {}
        _ => {
            if call.resource.has("status") {
                new.copy("status", old);
            }
            if call.resource.has("finalize") {
                new.copy("spec.finalizers", old);
            }
        }
    }
}

/// Resets `new` to `old`, except for the field at `path` and the metadata that a subresource may write.
fn keep_only_change_of(path: &str, resource: &Resource, old: &Value, new: &mut Value) {
    let given = std::mem::replace(new, old.clone());

    // A subresource of a built-in kind may also change these metadata fields, except for a Deployment's labels and a
    // Pod's owners. A subresource of a custom resource (the empty kind) may change none of them.
    let kind = resource.builtin_kind();
    for field in ["annotations", "labels", "finalizers", "ownerReferences"] {
        let is_protected = matches!((kind, field), ("", _) | ("Deployment", "labels") | ("Pod", "ownerReferences"));
        if !is_protected {
            new.copy(&format!("metadata.{field}"), &given);
        }
    }

    for kept in [path, ownership::MANAGED_FIELDS, "metadata.resourceVersion", "metadata.uid"] {
        new.copy(kept, &given);
    }
}

/// Checks that the uid and the resource version of an update, if it has them, are those of the stored object.
fn check_preconditions(call: &Call, patch: &Patch, old: &Value, new: &Value) -> Result<()> {
    check_precondition(&call.resource, &call.name, "UID", new.text("metadata.uid"), old.text("metadata.uid"))?;

    let version = new.text("metadata.resourceVersion");
    let replaces_object = matches!(patch, Patch::Replace(_)) && call.subresource != "scale";
    if version.is_empty() && replaces_object && needs_resource_version(&call.resource) {
        let error = FieldError::invalid("metadata.resourceVersion", 0, "must be specified for an update");
        return Err(Status::invalid(&call.resource, &call.name, &[error]));
    }

    if !version.is_empty() && version != old.text("metadata.resourceVersion") {
        return Err(Status::modified(&call.resource, &call.name));
    }
    Ok(())
}

/// Whether a PUT must name the resource version that it replaces. The empty kind stands for custom resources.
fn needs_resource_version(resource: &Resource) -> bool {
    let kind = resource.builtin_kind();
    matches!(kind, "" | "Lease" | "PodDisruptionBudget" | "RuntimeClass" | "ClusterTrustBundle" | "VolumeAttachment")
        || kind.starts_with("CSI")
        || resource.group == "admissionregistration.k8s.io"
}
