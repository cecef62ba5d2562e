//! Parses and applies updates: full replacements, and the four kinds of patches.
//!
//! In reading order: [`Patch`] here, `strategic` (strategic merge patches), `fields` (sets of fields), `ownership`
//! (which manager owns which field, and server-side apply).

mod strategic;
mod fields;
pub(crate) mod ownership;

use crate::limits::{BODY_BYTES_MAX, JSON_DEPTH_MAX, PATCH_OPERATIONS_MAX};
use json_patch::PatchOperation;
use mechi_model::json::{Json as _, depth};
use mechi_model::rules::resources::Resource;
use mechi_model::rules::status::{Result, Status};
use serde_json::Value;

const JSON: &str = "application/json-patch+json";
const MERGE: &str = "application/merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";
const STRATEGIC: &str = "application/strategic-merge-patch+json";

/// What a request wants to change in an object.
pub(crate) enum Patch {
    /// The whole object, as in a PUT.
    Replace(Value),
    /// A list of operations (RFC 6902).
    Json(json_patch::Patch),
    /// A merge patch (RFC 7386).
    Merge(Value),
    /// A merge patch that also merges lists, by the schema of a built-in kind.
    Strategic(Value),
    /// The configuration of a server-side apply.
    Apply(Value),
}

/// The media types of the patches that a resource takes.
pub(crate) fn media_types(resource: &Resource) -> &'static [&'static str] {
    if resource.custom.is_some() { &[JSON, MERGE, APPLY] } else { &[JSON, MERGE, APPLY, STRATEGIC] }
}

impl Patch {
    pub(crate) fn parse(resource: &Resource, media_type: &str, body: &[u8]) -> Result<Self> {
        if !media_types(resource).contains(&media_type) {
            return Err(Status::unknown_format(media_types(resource)));
        }

        let malformed = |why: String| Status::bad_request(format!("error decoding patch: {why}"));
        if media_type == JSON {
            return serde_json::from_slice(body).map(Self::Json).map_err(|error| malformed(error.to_string()));
        }

        let patch: Value = match media_type {
            APPLY => crate::yaml::to_json(body).map_err(malformed)?,
            _ => serde_json::from_slice(body).map_err(|_| Status::bad_request("invalid JSON patch"))?,
        };
        if !patch.is_object() {
            return Err(malformed("it is not an object".to_owned()));
        }

        Ok(match media_type {
            APPLY => Self::Apply(patch),
            MERGE => Self::Merge(patch),
            _ => Self::Strategic(patch),
        })
    }

    /// Returns the patched object. `Apply` is treated as a plain merge patch here; [`ownership::apply`] implements real
    /// server-side apply.
    pub(crate) fn applied_to(&self, resource: &Resource, mut object: Value) -> Result<Value> {
        match self {
            Self::Replace(new) => return Ok(new.clone()),
            Self::Json(patch) => apply_operations(&mut object, patch)?,
            Self::Merge(patch) | Self::Apply(patch) => json_patch::merge(&mut object, patch),
            Self::Strategic(patch) => {
                strategic::merge(resource.schema(), &mut object, patch).map_err(Status::bad_request)?;
            }
        }
        Ok(object)
    }

    /// The resource version that the patch requires the object to have; empty if there is no such precondition.
    pub(crate) fn resource_version(&self) -> &str {
        match self {
            Self::Replace(new) | Self::Merge(new) | Self::Strategic(new) | Self::Apply(new) => {
                new.text("metadata.resourceVersion")
            }
            Self::Json(_) => "",
        }
    }
}

/// Applies a JSON patch. Size and depth are checked before each operation, because repeated copies and moves let a
/// small patch build a huge object.
fn apply_operations(object: &mut Value, patch: &json_patch::Patch) -> Result<()> {
    if patch.len() > PATCH_OPERATIONS_MAX {
        let message = format!("the patch has {} operations, and may have {PATCH_OPERATIONS_MAX} at most", patch.len());
        return Err(Status::too_large(message));
    }

    let mut written_bytes = 0;
    for operation in patch.iter() {
        // Kubernetes lets a test for null pass on a missing field. kube-rs relies on that when it adds a finalizer.
        if let PatchOperation::Test(test) = operation
            && test.value.is_null()
            && object.pointer(test.path.as_str()).is_none()
        {
            continue;
        }

        let written = written_value(operation, object);
        written_bytes += written.map_or(0, |value| value.to_string().len());
        let written_depth = operation.path().count() + written.map_or(0, depth);
        if written_bytes > BODY_BYTES_MAX || written_depth > JSON_DEPTH_MAX {
            let message = format!("a patch may write {BODY_BYTES_MAX} bytes at most, {JSON_DEPTH_MAX} levels deep");
            return Err(Status::too_large(message));
        }

        json_patch::patch(object, std::slice::from_ref(operation)).map_err(|error| {
            Status::new(422, "Invalid", format!("the patch does not apply at {}: {}", error.path, error.kind))
        })?;
    }
    Ok(())
}

/// Returns the value that an operation would write into an object.
fn written_value<'a>(operation: &'a PatchOperation, object: &'a Value) -> Option<&'a Value> {
    match operation {
        PatchOperation::Add(add) => Some(&add.value),
        PatchOperation::Replace(replace) => Some(&replace.value),
        PatchOperation::Copy(copy) => object.pointer(copy.from.as_str()),
        PatchOperation::Move(moved) => object.pointer(moved.from.as_str()),
        PatchOperation::Remove(_) | PatchOperation::Test(_) => None,
    }
}
