//! The columns of the less common kinds: classes, quotas, admission, flow control, CSI drivers and devices.

use super::age;
use super::cells::{AroundAge, Cells, cells, joined, nonempty_or, selector_or_none, with_group};
use mechi_model::json::{Json, shown};
use serde_json::Value;

/// Returns the cells other than Name and Age, or `None` for a kind that this file does not cover.
pub(super) fn of(kind: &str, object: &Value) -> Option<AroundAge> {
    let before = match kind {
        // These kinds also have columns after Age.
        "PriorityClass" => return Some(priority_class(object)),
        "FlowSchema" => return Some(flow_schema(object)),

        "ControllerRevision" => cells![("Controller", controller(object)), ("Revision", object.int("revision"))],
        "ResourceQuota" => quota(object),
        "RuntimeClass" => cells![("Handler", object.text("handler"))],
        "PriorityLevelConfiguration" => priority_level(object),

        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => {
            cells![("Webhooks", object.items("webhooks").len())]
        }
        "MutatingAdmissionPolicy" => {
            cells![("Mutations", object.items("spec.mutations").len()), ("ParamKind", parameter_kind(object))]
        }
        "ValidatingAdmissionPolicy" => {
            cells![("Validations", object.items("spec.validations").len()), ("ParamKind", parameter_kind(object))]
        }
        "MutatingAdmissionPolicyBinding" | "ValidatingAdmissionPolicyBinding" => {
            cells![("PolicyName", object.text("spec.policyName")), ("ParamRef", parameter_reference(object))]
        }

        "CSIDriver" => csi_driver(object),
        "CSINode" => cells![("Drivers", object.items("spec.drivers").len())],
        "VolumeAttachment" => attachment(object),
        "VolumeAttributesClass" => cells![("DriverName", object.text("driverName"))],

        "DeviceTaintRule" => device_taint(object.at("spec.taint")),
        "ResourceClaim" => cells![("State", claim_state(object))],
        "ResourceSlice" => resource_slice(object),
        _ => return None,
    };
    Some(AroundAge::before(before))
}

fn priority_class(class: &Value) -> AroundAge {
    AroundAge {
        before: cells![("Value", class.int("value")), ("Global-Default", class.is("globalDefault"))],
        after: cells![("PreemptionPolicy", class.text("preemptionPolicy"))],
    }
}

fn flow_schema(schema: &Value) -> AroundAge {
    let before = cells![
        ("PriorityLevel", schema.text("spec.priorityLevelConfiguration.name")),
        ("MatchingPrecedence", schema.int("spec.matchingPrecedence")),
        ("DistinguisherMethod", nonempty_or(schema.text("spec.distinguisherMethod.type"), "<none>")),
    ];
    AroundAge { before, after: cells![("MissingPL", nonempty_or(schema.condition("Dangling").text("status"), "?"))] }
}

/// Names the owner that controls an object, for example as `daemonset.apps/web`.
fn controller(object: &Value) -> String {
    let owners = object.items("metadata.ownerReferences");
    let Some(owner) = owners.iter().find(|owner| owner.is("controller")) else { return "<none>".to_owned() };

    let group = owner.text("apiVersion").split_once('/').map_or("", |(group, _)| group);
    format!("{}/{}", with_group(owner.text("kind"), group).to_lowercase(), owner.text("name"))
}

fn quota(quota: &Value) -> Cells {
    let mut hard_limits: Vec<(&String, &Value)> = quota.entries("status.hard").collect();
    hard_limits.sort_by_key(|(resource, _)| *resource);

    let mut requests = Vec::new();
    let mut limits = Vec::new();
    for (resource, hard) in hard_limits {
        let used = shown(&quota.at("status.used")[resource]);
        let column = if resource.starts_with("limits.") { &mut limits } else { &mut requests };
        column.push(format!("{resource}: {}/{}", nonempty_or(&used, "0"), shown(hard)));
    }
    cells![("Request", requests.join(", ")), ("Limit", limits.join(", "))]
}

fn priority_level(level: &Value) -> Cells {
    let setting = |path: &str| match level.at("spec.limited").at(path) {
        Value::Null => Value::from("<none>"),
        number => number.clone(),
    };

    vec![
        ("Type", level.text("spec.type").into()),
        ("NominalConcurrencyShares", setting("nominalConcurrencyShares")),
        ("Queues", setting("limitResponse.queuing.queues")),
        ("HandSize", setting("limitResponse.queuing.handSize")),
        ("QueueLengthLimit", setting("limitResponse.queuing.queueLengthLimit")),
    ]
}

fn parameter_kind(policy: &Value) -> String {
    match policy.at("spec.paramKind") {
        Value::Null => "<unset>".to_owned(),
        kind => format!("{}/{}", kind.text("apiVersion"), kind.text("kind")),
    }
}

fn parameter_reference(binding: &Value) -> String {
    let reference = binding.at("spec.paramRef");
    match reference.text("name") {
        "" if reference.has("selector") => selector_or_none(reference.at("selector")),
        "" => "<unset>".to_owned(),
        name => format!("{}/{name}", nonempty_or(reference.text("namespace"), "*")),
    }
}

fn csi_driver(driver: &Value) -> Cells {
    let spec = driver.at("spec");
    let audiences: Vec<&str> = spec.items("tokenRequests").iter().map(|request| request.text("audience")).collect();

    cells![
        ("AttachRequired", spec["attachRequired"].as_bool().unwrap_or(true)),
        ("PodInfoOnMount", spec.is("podInfoOnMount")),
        ("StorageCapacity", spec.is("storageCapacity")),
        ("TokenRequests", if audiences.is_empty() { "<unset>".to_owned() } else { audiences.join(",") }),
        ("RequiresRepublish", spec.is("requiresRepublish")),
        ("Modes", joined(spec.texts("volumeLifecycleModes"))),
    ]
}

fn attachment(attachment: &Value) -> Cells {
    cells![
        ("Attacher", attachment.text("spec.attacher")),
        ("PV", attachment.text("spec.source.persistentVolumeName")),
        ("Node", attachment.text("spec.nodeName")),
        ("Attached", attachment.is("status.attached")),
    ]
}

fn device_taint(taint: &Value) -> Cells {
    cells![
        ("Key", taint.text("key")),
        ("Value", taint.text("value")),
        ("Effect", taint.text("effect")),
        ("TimeAdded", if taint.has("timeAdded") { age(taint.at("timeAdded")) } else { String::new() }),
    ]
}

fn claim_state(claim: &Value) -> String {
    let mut states = Vec::new();
    if claim.is_terminating() {
        states.push("deleted");
    }
    if claim.has("status.allocation") {
        states.push("allocated");
        if !claim.items("status.reservedFor").is_empty() {
            states.push("reserved");
        }
    }
    nonempty_or(&states.join(","), "pending").to_owned()
}

fn resource_slice(slice: &Value) -> Cells {
    cells![
        ("Node", slice.text("spec.nodeName")),
        ("Driver", slice.text("spec.driver")),
        ("Pool", slice.text("spec.pool.name")),
    ]
}

// The following kinds have no column Age, so each function returns the whole row.

pub(super) fn pod_template(template: &Value) -> Cells {
    let containers = template.items("template.spec.containers");
    cells![
        ("Name", template.name()),
        ("Containers", joined(containers.iter().map(|container| container.text("name")))),
        ("Images", joined(containers.iter().map(|container| container.text("image")))),
        ("Pod Labels", selector_or_none(template.at("template.metadata.labels"))),
    ]
}

pub(super) fn trust_bundle(bundle: &Value) -> Cells {
    cells![("Name", bundle.name()), ("SignerName", nonempty_or(bundle.text("spec.signerName"), "<none>"))]
}

pub(super) fn pod_certificate_request(request: &Value) -> Cells {
    cells![
        ("Name", request.name()),
        ("PodName", request.text("spec.podName")),
        ("ServiceAccountName", request.text("spec.serviceAccountName")),
        ("NodeName", request.text("spec.nodeName")),
        ("SignerName", request.text("spec.signerName")),
        ("State", last_true_condition(request, ["Issued", "Denied", "Failed"]).unwrap_or("Pending")),
        ("UnverifiedUserAnnotations", selector_or_none(request.at("spec.unverifiedUserAnnotations"))),
    ]
}

pub(super) fn storage_capacity(capacity: &Value) -> Cells {
    cells![
        ("Name", capacity.name()),
        ("StorageClassName", capacity.text("storageClassName")),
        ("Capacity", nonempty_or(capacity.text("capacity"), "<unset>")),
    ]
}

pub(super) fn migration(migration: &Value) -> Cells {
    let resource = migration.at("spec.resource");
    cells![
        ("Name", migration.name()),
        ("Resource", with_group(resource.text("resource"), resource.text("group"))),
        ("Status", last_true_condition(migration, ["Running", "Succeeded", "Failed"]).unwrap_or("Unknown")),
    ]
}

/// Returns the type of the last true condition whose type is in `types`.
fn last_true_condition<'a>(object: &'a Value, types: [&'a str; 3]) -> Option<&'a str> {
    let holding = object.items("status.conditions").iter().filter(|condition| condition["status"] == "True");
    holding.map(|condition| condition.text("type")).rfind(|name| types.contains(name))
}
