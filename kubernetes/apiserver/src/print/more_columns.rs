//! The columns of Jobs, CronJobs, DaemonSets, budgets, endpoints, storage and certificate requests.

use super::cells::{AroundAge, abridged, cells, joined, nonempty_or, selector_or_none, template};
use super::{age, duration, seconds_since};
use mechi_model::json::{Json, shown};
use serde_json::Value;

/// Returns the cells other than Name and Age, or `None` for a kind that this file does not cover.
pub(super) fn of(kind: &str, object: &Value) -> Option<AroundAge> {
    let around_age = match kind {
        "Job" => job(object),
        "CronJob" => cron_job(object),
        "DaemonSet" => daemon_set(object),
        "PodDisruptionBudget" => budget(object),
        "Endpoints" => endpoints(object),
        "EndpointSlice" => endpoint_slice(object),
        "PersistentVolumeClaim" => claim(object),
        "PersistentVolume" => volume(object),
        "CertificateSigningRequest" => signing_request(object),
        _ => return None,
    };
    Some(around_age)
}

fn job(job: &Value) -> AroundAge {
    let wanted = match (job.at("spec.completions").as_i64(), job.int("spec.parallelism")) {
        (Some(completions), _) => completions.to_string(),
        (None, parallelism @ 2..) => format!("1 of {parallelism}"),
        (None, _) => "1".to_owned(),
    };

    let seconds_since_end = seconds_since(job.at("status.completionTime")).unwrap_or(0);
    let run_time = match seconds_since(job.at("status.startTime")) {
        Some(seconds_since_start) => duration((seconds_since_start - seconds_since_end).max(0)),
        None => String::new(),
    };

    let before = cells![
        ("Status", job_status(job)),
        ("Completions", format!("{}/{wanted}", job.int("status.succeeded"))),
        ("Duration", run_time),
    ];
    AroundAge { before, after: template(job) }
}

fn job_status(job: &Value) -> &'static str {
    let holds = |condition: &&str| job.condition(condition)["status"] == "True";
    if let Some(verdict) = ["Complete", "Failed"].into_iter().find(holds) {
        return verdict;
    }
    if job.is_terminating() {
        return "Terminating";
    }
    ["Suspended", "FailureTarget", "SuccessCriteriaMet"].into_iter().find(holds).unwrap_or("Running")
}

fn cron_job(cron_job: &Value) -> AroundAge {
    let last = cron_job.at("status.lastScheduleTime");
    let before = cells![
        ("Schedule", cron_job.text("spec.schedule")),
        ("Timezone", nonempty_or(cron_job.text("spec.timeZone"), "<none>")),
        ("Suspend", if cron_job.is("spec.suspend") { "True" } else { "False" }),
        ("Active", cron_job.items("status.active").len()),
        ("Last Schedule", if last.is_null() { "<none>".to_owned() } else { age(last) }),
    ];
    AroundAge { before, after: template(cron_job.at("spec.jobTemplate")) }
}

fn daemon_set(set: &Value) -> AroundAge {
    let before = cells![
        ("Desired", set.int("status.desiredNumberScheduled")),
        ("Current", set.int("status.currentNumberScheduled")),
        ("Ready", set.int("status.numberReady")),
        ("Up-to-date", set.int("status.updatedNumberScheduled")),
        ("Available", set.int("status.numberAvailable")),
        ("Node Selector", selector_or_none(set.at("spec.template.spec.nodeSelector"))),
    ];
    AroundAge { before, after: template(set) }
}

fn budget(budget: &Value) -> AroundAge {
    AroundAge::before(cells![
        ("Min Available", nonempty_or(&shown(budget.at("spec.minAvailable")), "N/A")),
        ("Max Unavailable", nonempty_or(&shown(budget.at("spec.maxUnavailable")), "N/A")),
        ("Allowed Disruptions", budget.int("status.disruptionsAllowed")),
    ])
}

fn endpoints(endpoints: &Value) -> AroundAge {
    let subsets = endpoints.items("subsets");
    let count = subsets.iter().map(|subset| subset.items("addresses").len() * subset.items("ports").len().max(1)).sum();

    let addresses = subsets.iter().flat_map(addresses_of_subset);
    AroundAge::before(cells![("Endpoints", abridged(addresses, count, "<none>"))])
}

/// Yields every combination of a subset's hosts and ports. The iterator is lazy, because the product can be huge.
fn addresses_of_subset(subset: &Value) -> impl Iterator<Item = String> {
    let mut suffixes: Vec<String> = subset.items("ports").iter().map(|port| format!(":{}", port["port"])).collect();
    if suffixes.is_empty() {
        suffixes.push(String::new());
    }

    let hosts = subset.items("addresses");
    suffixes.into_iter().flat_map(move |suffix| hosts.iter().map(move |host| format!("{}{suffix}", host.text("ip"))))
}

fn endpoint_slice(slice: &Value) -> AroundAge {
    let ports = slice.items("ports").iter().map(|port| shown(port.get("port").unwrap_or(&port["name"])));
    let hosts = slice.items("endpoints").iter().flat_map(|endpoint| endpoint.items("addresses"));
    let host_count = hosts.clone().count();

    AroundAge::before(cells![
        ("AddressType", slice.text("addressType")),
        ("Ports", abridged(ports, slice.items("ports").len(), "<unset>")),
        ("Endpoints", abridged(hosts.map(shown), host_count, "<unset>")),
    ])
}

fn claim(claim: &Value) -> AroundAge {
    let before = cells![
        ("Status", phase(claim)),
        ("Volume", claim.text("spec.volumeName")),
        ("Capacity", claim.text("status.capacity.storage")),
        ("Access Modes", access_modes(&claim["status"])),
        ("StorageClass", claim.text("spec.storageClassName")),
        ("VolumeAttributesClass", nonempty_or(claim.text("spec.volumeAttributesClassName"), "<unset>")),
    ];
    AroundAge { before, after: cells![wide("VolumeMode", claim.text("spec.volumeMode"))] }
}

fn volume(volume: &Value) -> AroundAge {
    let claim = match volume["spec"].get("claimRef") {
        Some(claim) => format!("{}/{}", claim.text("namespace"), claim.text("name")),
        None => String::new(),
    };

    let before = cells![
        ("Capacity", volume.text("spec.capacity.storage")),
        ("Access Modes", access_modes(&volume["spec"])),
        ("Reclaim Policy", volume.text("spec.persistentVolumeReclaimPolicy")),
        ("Status", phase(volume)),
        ("Claim", claim),
        ("StorageClass", volume.text("spec.storageClassName")),
        ("VolumeAttributesClass", nonempty_or(volume.text("spec.volumeAttributesClassName"), "<unset>")),
        ("Reason", volume.text("status.reason")),
    ];
    AroundAge { before, after: cells![wide("VolumeMode", volume.text("spec.volumeMode"))] }
}

fn phase(object: &Value) -> &str {
    if object.is_terminating() { "Terminating" } else { object.text("status.phase") }
}

/// Abbreviates the access modes in a `spec` or a `status`.
fn access_modes(part: &Value) -> String {
    const ABBREVIATIONS: [(&str, &str); 4] =
        [("ReadWriteOnce", "RWO"), ("ReadOnlyMany", "ROX"), ("ReadWriteMany", "RWX"), ("ReadWriteOncePod", "RWOP")];

    let modes = part.texts("accessModes");
    let present = ABBREVIATIONS.into_iter().filter(|(mode, _)| modes.contains(mode));
    present.map(|(_, abbreviation)| abbreviation).collect::<Vec<_>>().join(",")
}

fn signing_request(request: &Value) -> AroundAge {
    let has_condition = |name: &str| !request.condition(name).is_null();
    let verdict = ["Denied", "Approved"].into_iter().find(|verdict| has_condition(verdict));

    let mut states = vec![verdict.unwrap_or("Pending")];
    if has_condition("Failed") {
        states.push("Failed");
    }
    if request.has("status.certificate") {
        states.push("Issued");
    }

    let after = cells![
        ("SignerName", request.text("spec.signerName")),
        ("Requestor", request.text("spec.username")),
        ("RequestedDuration", request.at("spec.expirationSeconds").as_i64().map_or("<none>".to_owned(), duration)),
        ("Condition", joined(states)),
    ];
    AroundAge { before: Vec::new(), after }
}
