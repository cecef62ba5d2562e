//! The rules of mounts, volumes and claims that concern several fields.

use super::formats::{self, consists_of};
use super::place::{Check, Place, without_fields};
use super::pods::all_containers;
use crate::json::Json;
use crate::rules::table::by_name;
use crate::rules::{names, quantities};
use serde_json::Value;
use std::collections::{HashMap, HashSet};

/// The functions that the rule tables (`pods.txt`, `kinds.txt`) can call by name. Each validates one field, given as a
/// [`Place`]: a JSON value together with its path.
pub(super) const CHECKS: &[(&str, Check)] = by_name! {
    mounts projections only_labels_and_annotations driver_name secret_reference iscsi_name flex_options no_slash
    azure_disk host_and_port_pairs access_modes claim_size data_source data_sources claim_update volume_source capacity
    inline_volume kept_drivers
};

/// The type of a pod's volume. Only the types that matter for validating containers are distinguished.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Claim,
    EmptyDir,
    Other,
}

/// The volumes of a pod by their names.
type Volumes<'a> = HashMap<&'a str, Source>;

/// Volume mounts, devices and `fileKeyRef` variables must refer to volumes of the pod, and their paths must not
/// collide.
fn mounts(spec: &Place<'_>) {
    let volumes = volumes_of(spec);
    for container in all_containers(spec) {
        mounts_and_devices(&container, &volumes);

        for variable in container.each("env") {
            let name = variable.field("valueFrom.fileKeyRef.volumeName");
            if let Some(source) = resolve_volume(&name, &volumes) {
                name.must(source == Source::EmptyDir, "referenced volume must be of type emptyDir");
            }
        }
    }
}

fn volumes_of<'a>(spec: &Place<'a>) -> Volumes<'a> {
    let mut volumes = Volumes::new();
    for volume in spec.value.items("volumes") {
        let source = if volume.has("persistentVolumeClaim") || volume.has("ephemeral") {
            Source::Claim
        } else if volume.has("emptyDir") {
            Source::EmptyDir
        } else {
            Source::Other
        };
        volumes.insert(volume.text("name"), source);
    }

    // A StatefulSet's pods also get a volume for each of its claim templates.
    for claim in spec.root().items("spec.volumeClaimTemplates") {
        volumes.insert(claim.name(), Source::Claim);
    }
    volumes
}

/// Looks up the volume that a field names, and reports a name that is not found.
fn resolve_volume(name: &Place<'_>, volumes: &Volumes<'_>) -> Option<Source> {
    let source = volumes.get(name.str()).copied();
    if source.is_none() && !name.str().is_empty() {
        name.not_found();
    }
    source
}

fn mounts_and_devices(container: &Place<'_>, volumes: &Volumes<'_>) {
    let mut paths = HashSet::new();
    let mut mounted_names = HashSet::new();

    for mount in container.each("volumeMounts") {
        resolve_volume(&mount.field("name"), volumes);
        mounted_names.insert(mount.value.text("name"));

        let is_new_path = paths.insert(mount.value.text("mountPath"));
        mount.field("mountPath").must(is_new_path, "must be unique");

        if mount["mountPropagation"] == "Bidirectional" && !container.is("securityContext.privileged") {
            let detail = "Bidirectional mount propagation is available only to privileged containers";
            mount.field("mountPropagation").forbidden(detail);
        }
    }

    for device in container.each("volumeDevices") {
        let name = device.field("name");
        if let Some(source) = resolve_volume(&name, volumes) {
            let detail = "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode";
            name.must(source == Source::Claim, detail);
        }
        name.must(!mounted_names.contains(name.str()), "must not already exist in volumeMounts");

        let is_new_path = paths.insert(device.value.text("devicePath"));
        device.field("devicePath").must(is_new_path, "must be unique, and not a path in volumeMounts");
    }
}

/// Each source of a projected volume has one type, and no two sources write the same file.
fn projections(sources: &Place<'_>) {
    let mut paths = HashSet::new();
    for source in sources.each_item() {
        if source.as_entries().count() > 1 {
            source.forbidden("may not specify more than 1 volume type per source");
        }

        let lists = ["secret.items", "configMap.items", "downwardAPI.items"].map(|list| source.value.items(list));
        for file in lists.into_iter().flatten().chain(source.value.get("clusterTrustBundle")) {
            let path = file.text("path");
            if !path.is_empty() && !paths.insert(path) {
                sources.with_value(&file["path"]).invalid("conflicting duplicate paths");
            }
        }
    }
}

fn only_labels_and_annotations(meta: &Place<'_>) {
    for (name, value) in meta.as_entries() {
        if !value.is_null() && name != "labels" && name != "annotations" {
            meta.field(name).forbidden("cannot be set");
        }
    }
}

fn driver_name(place: &Place<'_>) {
    place.check(&place.str().to_lowercase(), names::subdomain);
}

fn secret_reference(reference: &Place<'_>) {
    let check_required = |name: &str, check: Check| {
        let field = reference.field(name);
        if field.is_null() { field.report_missing() } else { check(&field) }
    };
    check_required("name", formats::subdomain);
    check_required("namespace", formats::label);
}

fn iscsi_name(name: &Place<'_>) {
    let is_valid = match name.str().split_once('.') {
        Some(("iqn", rest)) => is_iscsi_qualified_name(rest),
        Some(("eui", rest)) => rest.len() == 16 && consists_of(rest, ""),
        Some(("naa", rest)) => rest.len() == 32 && consists_of(rest, ""),
        _ => false,
    };
    name.must(is_valid, "must be valid format starting with iqn, eui, or naa");
}

/// Whether a text has the form `2001-04.com.example:disk`.
fn is_iscsi_qualified_name(text: &str) -> bool {
    let Some((date, rest)) = text.split_once('.') else { return false };
    let Some((year, month)) = date.split_once('-') else { return false };
    let Some((domain, name)) = rest.split_once(':') else { return false };

    let is_date = year.len() == 4 && month.len() == 2 && date.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
    let is_name = !name.is_empty() && !name.contains(|c: char| ",;*&$|".contains(c) || c.is_whitespace());
    is_date && consists_of(domain, "-.") && is_name
}

fn flex_options(options: &Place<'_>) {
    for (key, option) in options.each_map_entry() {
        // The leading dot lets one comparison match a domain and its subdomains.
        let domain = format!(".{}", key.split('/').next().unwrap_or_default().to_lowercase());
        if domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io") {
            option.with_value(&key.into()).invalid("kubernetes.io and k8s.io namespaces are reserved");
        }
    }
}

fn no_slash(place: &Place<'_>) {
    place.must(!place.str().contains('/'), "must not contain '/'");
}

fn azure_disk(disk: &Place<'_>) {
    let prefix = if disk["kind"] == "Managed" { "/subscriptions/" } else { "https://" };
    let uri = disk.field("diskURI");
    if !uri.str().starts_with(prefix) {
        uri.invalid(&format!("must begin with {prefix} for this kind of disk"));
    }
}

fn host_and_port_pairs(place: &Place<'_>) {
    let is_pair =
        |pair: &str| pair.rsplit_once(':').is_some_and(|(host, _)| !host.contains(':') || host.starts_with('['));
    place.must(place.str().split(',').all(is_pair), "must be a host:port pair or multiple pairs separated by commas");
}

fn access_modes(modes: &Place<'_>) {
    let all = modes.as_texts();
    if all.contains(&"ReadWriteOncePod") && all.iter().any(|mode| *mode != "ReadWriteOncePod") {
        modes.forbidden("may not use ReadWriteOncePod with other access modes");
    }
}

fn claim_size(resources: &Place<'_>) {
    // Errors have the path `resources[storage]`, although the value is in `resources.requests`.
    let size = resources.map_entry("storage");
    match resources.at("requests.storage") {
        Value::Null => size.report_missing(),
        amount => formats::positive_amount(&size.with_value(amount)),
    }
}

fn data_source(source: &Place<'_>) {
    for field in ["name", "kind"] {
        if source.text(field).is_empty() {
            source.field(field).report_missing();
        }
    }

    if source.text("apiGroup").is_empty() {
        let detail = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
        source.with_value(&source["kind"]).must(source["kind"] == "PersistentVolumeClaim", detail);
    } else {
        formats::subdomain(&source.field("apiGroup"));
    }
}

/// If a claim sets both `dataSource` and `dataSourceRef`, they must refer to the same object.
fn data_sources(spec: &Place<'_>) {
    let older = spec.field("dataSource");
    let newer = &spec["dataSourceRef"];
    if older.is_null() || newer.is_null() {
        return;
    }

    let is_same_object = ["apiGroup", "kind", "name"].iter().all(|field| older[field] == newer[field]);
    older.must(newer.text("namespace").is_empty(), "may not be specified when dataSourceRef.namespace is specified");
    older.must(is_same_object, "must match dataSourceRef");
}

/// An update may set a claim's volume name and storage class if they were unset. A bound claim may also be resized.
fn claim_update(spec: &Place<'_>) {
    const SIZE: &str = "resources.requests.storage";
    if !spec.is_changed() {
        return;
    }

    let status = &spec.root()["status"];
    let mut mutable: Vec<&str> =
        ["volumeName", "storageClassName"].into_iter().filter(|field| !spec.old.has(field)).collect();
    if status["phase"] == "Bound" {
        mutable.extend([SIZE, "volumeAttributesClassName"]);
    }

    let new_size = quantities::parse(spec.at(SIZE));
    let old_size = quantities::parse(spec.old.at(SIZE));
    let capacity = quantities::parse(status.at("capacity.storage"));
    if new_size == old_size {
        // The same size may be written in another way.
        mutable.push(SIZE);
    } else if new_size < old_size && new_size <= capacity {
        spec.field(SIZE).forbidden("field can not be less than status.capacity");
    }

    if without_fields(spec, &mutable) != without_fields(spec.old, &mutable) {
        spec.forbidden(
            "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims",
        );
    }
}

/// Every field of a persistent volume's spec is a volume source, such as `nfs` or `csi`, except for these.
const NON_SOURCE_FIELDS: [&str; 9] = [
    "capacity",
    "accessModes",
    "claimRef",
    "persistentVolumeReclaimPolicy",
    "storageClassName",
    "mountOptions",
    "volumeMode",
    "nodeAffinity",
    "volumeAttributesClassName",
];

/// A persistent volume must have exactly one source, which an update must not change.
fn volume_source(spec: &Place<'_>) {
    let mut sources = spec.as_entries().filter(|(name, _)| !NON_SOURCE_FIELDS.contains(&name.as_str()));
    if sources.next().is_none() {
        spec.required("must specify a volume type");
    }
    for (name, _) in sources {
        spec.field(name).forbidden("may not specify more than 1 volume type");
    }

    // Recycling deletes all files of the volume.
    let reclaim_policy = spec.field("persistentVolumeReclaimPolicy");
    if reclaim_policy.str() == "Recycle" && spec.at("hostPath.path") == "/" {
        reclaim_policy.forbidden("may not be 'recycle' for a hostPath mount of '/'");
    }

    if spec.is_changed() {
        volume_update(spec);
    }
}

fn volume_update(spec: &Place<'_>) {
    const EXPAND_SECRET: &str = "csi.controllerExpandSecretRef";

    let mut mutable = NON_SOURCE_FIELDS.to_vec();
    if !spec.old.has(EXPAND_SECRET) {
        mutable.push(EXPAND_SECRET);
    }
    if without_fields(spec, &mutable) != without_fields(spec.old, &mutable) {
        spec.field("persistentvolumesource").forbidden("spec.persistentvolumesource is immutable after creation");
    }

    if spec.old.has("nodeAffinity") {
        spec.field("nodeAffinity").immutable();
    }
    if spec.old.has("volumeAttributesClassName") && !spec.has("volumeAttributesClassName") {
        spec.field("volumeAttributesClassName").forbidden("update from non-nil value to nil is forbidden");
    }
}

fn capacity(capacity: &Place<'_>) {
    for (name, amount) in capacity.each_map_entry() {
        capacity.with_value(&name.into()).one_of(&["storage"]);
        formats::positive_amount(&amount);
    }
}

/// The volume within a VolumeAttachment.
fn inline_volume(spec: &Place<'_>) {
    for field in ["claimRef", "capacity", "nodeAffinity", "storageClassName"] {
        if spec.has(field) {
            spec.field(field).forbidden("may not be specified in the context of inline volumes");
        }
    }
    for (field, only) in [("persistentVolumeReclaimPolicy", "Retain"), ("volumeMode", "Filesystem")] {
        if spec.has(field) && spec[field] != only {
            spec.field(field).forbidden(&format!("may only be {only} in the context of inline volumes"));
        }
    }
    if !spec.has("csi") {
        spec.field("csi").required("has to be specified in the context of inline volumes");
    }

    volume_source(spec);
}

/// An update of a CSINode may add and remove drivers. In an existing driver, only `allocatable` may change.
fn kept_drivers(drivers: &Place<'_>) {
    if !drivers.is_changed() {
        return;
    }

    let old_drivers: HashMap<&str, &Value> = drivers.old.as_items().iter().map(|old| (old.text("name"), old)).collect();
    for driver in drivers.as_items() {
        if let Some(old) = old_drivers.get(driver.text("name")) {
            let is_kept = without_fields(old, &["allocatable"]) == without_fields(driver, &["allocatable"]);
            drivers.with_value(driver).must(is_kept, "field is immutable");
        }
    }
}
