//! The rules of mounts, volumes and claims that concern several fields.

use super::formats::{self, consists_of};
use super::place::{Check, Place, except};
use super::pods::all_containers;
use crate::json::Json;
use crate::rules::table::by_name;
use crate::rules::{names, quantities};
use serde_json::Value;
use std::collections::{HashMap, HashSet};

pub(super) const CHECKS: &[(&str, Check)] = by_name! {
    mounts projections only_labels_and_annotations driver_name secret_reference iscsi_name flex_options no_slash
    azure_disk host_and_port_pairs access_modes claim_size data_source data_sources claim_update volume_source capacity
    inline_volume kept_drivers
};

/// Mounts, devices and files of variables name volumes of the pod, and do not collide.
fn mounts(spec: &Place<'_>) {
    let source = |volume: &Value| match volume {
        _ if volume.has("persistentVolumeClaim") || volume.has("ephemeral") => "claim",
        _ if volume.has("emptyDir") => "emptyDir",
        _ => "",
    };
    let own = spec.items("volumes").iter().map(|volume| (volume.text("name"), source(volume)));
    // A StatefulSet's pods also get a volume for each of its templates of claims.
    let claimed = spec.root().items("spec.volumeClaimTemplates").iter().map(|claim| (claim.name(), "claim"));
    let volumes: HashMap<&str, &str> = own.chain(claimed).collect();
    for container in all_containers(spec) {
        let find = |name: &Place<'_>| {
            let found = volumes.get(name.str()).copied();
            if found.is_none() && !name.str().is_empty() {
                name.not_found();
            }
            found
        };
        let (mut paths, mut mounted) = (HashSet::new(), HashSet::new());
        for mount in container.each("volumeMounts") {
            find(&mount.field("name"));
            mounted.insert(mount.value.text("name"));
            mount.field("mountPath").must(paths.insert(mount.value.text("mountPath")), "must be unique");
            if mount["mountPropagation"] == "Bidirectional" && !container.is("securityContext.privileged") {
                let detail = "Bidirectional mount propagation is available only to privileged containers";
                mount.field("mountPropagation").forbidden(detail);
            }
        }
        for device in container.each("volumeDevices") {
            let name = device.field("name");
            let detail = "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode";
            name.must(find(&name).is_none_or(|source| source == "claim"), detail);
            name.must(!mounted.contains(name.str()), "must not already exist in volumeMounts");
            let detail = "must be unique, and not a path in volumeMounts";
            device.field("devicePath").must(paths.insert(device.value.text("devicePath")), detail);
        }
        for variable in container.each("env") {
            let name = variable.field("valueFrom.fileKeyRef.volumeName");
            name.must(
                find(&name).is_none_or(|source| source == "emptyDir"),
                "referenced volume must be of type emptyDir",
            );
        }
    }
}

fn projections(sources: &Place<'_>) {
    let mut paths = HashSet::new();
    for source in sources.each("") {
        if source.entries("").count() > 1 {
            source.forbidden("may not specify more than 1 volume type per source");
        }
        let files = ["secret.items", "configMap.items", "downwardAPI.items"].map(|list| source.value.items(list));
        let files = files.into_iter().flatten().chain(source.value.get("clusterTrustBundle"));
        for path in files.map(|file| &file["path"]).filter(|path| !path.text("").is_empty()) {
            sources.showing(path).must(paths.insert(path), "conflicting duplicate paths");
        }
    }
}

fn only_labels_and_annotations(meta: &Place<'_>) {
    let is_set = |(name, value): &(&String, &Value)| !value.is_null() && *name != "labels" && *name != "annotations";
    meta.entries("").filter(is_set).for_each(|(name, _)| meta.field(name).forbidden("cannot be set"));
}

fn driver_name(at: &Place<'_>) {
    at.check(&at.str().to_lowercase(), names::subdomain);
}

fn secret_reference(reference: &Place<'_>) {
    for (field, check) in [("name", formats::subdomain as Check), ("namespace", formats::label)] {
        let field = reference.field(field);
        if field.is_null() { field.required("") } else { check(&field) }
    }
}

fn iscsi_name(at: &Place<'_>) {
    let is_qualified = |rest: &str| {
        let (date, rest) = rest.split_once('.')?;
        let ((year, month), (domain, name)) = (date.split_once('-')?, rest.split_once(':')?);
        let is_date = (year.len(), month.len()) == (4, 2) && date.bytes().all(|at| at.is_ascii_digit() || at == b'-');
        let is_name = !name.is_empty() && !name.contains(|at: char| ",;*&$|".contains(at) || at.is_whitespace());
        Some(is_date && consists_of(domain, "-.") && is_name)
    };
    let is_valid = match at.str().split_at_checked(4) {
        Some(("iqn.", rest)) => is_qualified(rest) == Some(true),
        Some(("eui.", rest)) => rest.len() == 16 && consists_of(rest, ""),
        Some(("naa.", rest)) => rest.len() == 32 && consists_of(rest, ""),
        _ => false,
    };
    at.must(is_valid, "must be valid format starting with iqn, eui, or naa");
}

fn flex_options(options: &Place<'_>) {
    for (key, option) in options.pairs("") {
        let domain = format!(".{}", key.split('/').next().unwrap_or_default().to_lowercase());
        let is_free = !domain.ends_with(".kubernetes.io") && !domain.ends_with(".k8s.io");
        option.showing(&key.into()).must(is_free, "kubernetes.io and k8s.io namespaces are reserved");
    }
}

fn no_slash(at: &Place<'_>) {
    at.must(!at.str().contains('/'), "must not contain '/'");
}

fn azure_disk(disk: &Place<'_>) {
    let (uri, prefix) = (disk.field("diskURI"), if disk["kind"] == "Managed" { "/subscriptions/" } else { "https://" });
    if !uri.str().starts_with(prefix) {
        uri.invalid(&format!("must begin with {prefix} for this kind of disk"));
    }
}

fn host_and_port_pairs(at: &Place<'_>) {
    let is_pair =
        |pair: &str| pair.rsplit_once(':').is_some_and(|(host, _)| !host.contains(':') || host.starts_with('['));
    at.must(at.str().split(',').all(is_pair), "must be a host:port pair or multiple pairs separated by commas");
}

fn access_modes(modes: &Place<'_>) {
    let all = modes.texts("");
    if all.contains(&"ReadWriteOncePod") && all.iter().any(|mode| *mode != "ReadWriteOncePod") {
        modes.forbidden("may not use ReadWriteOncePod with other access modes");
    }
}

fn claim_size(resources: &Place<'_>) {
    let size = resources.key("", "storage");
    match resources.at("requests.storage") {
        Value::Null => size.required(""),
        amount => formats::positive_amount(&size.showing(amount)),
    }
}

fn data_source(source: &Place<'_>) {
    for field in ["name", "kind"].into_iter().filter(|field| source.text(field).is_empty()) {
        source.field(field).required("");
    }
    if source.text("apiGroup").is_empty() {
        let detail = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
        source.showing(&source["kind"]).must(source["kind"] == "PersistentVolumeClaim", detail);
    } else {
        formats::subdomain(&source.field("apiGroup"));
    }
}

fn data_sources(spec: &Place<'_>) {
    let (older, newer) = (spec.field("dataSource"), &spec["dataSourceRef"]);
    if !older.is_null() && !newer.is_null() {
        older
            .must(newer.text("namespace").is_empty(), "may not be specified when dataSourceRef.namespace is specified");
        older.must(
            ["apiGroup", "kind", "name"].iter().all(|field| older[field] == newer[field]),
            "must match dataSourceRef",
        );
    }
}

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
    let (size, before) = (quantities::parse(spec.at(SIZE)), quantities::parse(spec.old.at(SIZE)));
    if size == before {
        mutable.push(SIZE);
    } else if size < before && size <= quantities::parse(status.at("capacity.storage")) {
        spec.field(SIZE).forbidden("field can not be less than status.capacity");
    }
    if except(spec, &mutable) != except(spec.old, &mutable) {
        spec.forbidden(
            "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims",
        );
    }
}

/// A persistent volume has one source, and keeps it.
fn volume_source(spec: &Place<'_>) {
    const OTHERS: [&str; 9] = [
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
    let mut sources = spec.entries("").filter(|(name, _)| !OTHERS.contains(&name.as_str()));
    if sources.next().is_none() {
        spec.required("must specify a volume type");
    }
    sources.for_each(|(name, _)| spec.field(name).forbidden("may not specify more than 1 volume type"));
    if spec["persistentVolumeReclaimPolicy"] == "Recycle" && spec.at("hostPath.path") == "/" {
        let detail = "may not be 'recycle' for a hostPath mount of '/'";
        spec.field("persistentVolumeReclaimPolicy").forbidden(detail);
    }
    if !spec.is_changed() {
        return;
    }
    let mut mutable = OTHERS.to_vec();
    mutable.extend(Some("csi.controllerExpandSecretRef").filter(|path| !spec.old.has(path)));
    if except(spec, &mutable) != except(spec.old, &mutable) {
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
    for (name, amount) in capacity.pairs("") {
        capacity.showing(&name.into()).one_of(&["storage"]);
        formats::positive_amount(&amount);
    }
}

/// The volume within a VolumeAttachment.
fn inline_volume(spec: &Place<'_>) {
    for field in ["claimRef", "capacity", "nodeAffinity", "storageClassName"].into_iter().filter(|name| spec.has(name))
    {
        spec.field(field).forbidden("may not be specified in the context of inline volumes");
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

/// An update of a CSINode changes only the number of volumes of a driver that stays.
fn kept_drivers(drivers: &Place<'_>) {
    let fixed = |driver| except(driver, &["allocatable"]);
    let before: HashMap<&str, &Value> = drivers.old.items("").iter().map(|old| (old.text("name"), old)).collect();
    for driver in drivers.items("").iter().filter(|_| drivers.is_changed()) {
        let is_kept = before.get(driver.text("name")).is_none_or(|old| fixed(old) == fixed(driver));
        drivers.showing(driver).must(is_kept, "field is immutable");
    }
}
