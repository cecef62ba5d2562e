//! The rules that all controllers of pods share: admission and ownership.

use crate::limits::REPLACE_AFTER_SECONDS;
use mechi_model::cache::{Cache, View};
use mechi_model::json::Json;
use mechi_model::rules::resources::{ACCOUNTS, PRIORITIES};
use mechi_model::rules::{account, pod_security, priority};
use mechi_model::types::node::Namespace;
use mechi_model::types::percent::IntOrPercent;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Stored;
use mechi_model::types::time::Time;
use serde::Deserialize;
use serde_json::Value;

/// The namespace of this name, if objects may be created in it.
pub(super) fn active_namespace<'a>(cache: &'a Cache, name: &str) -> Option<&'a Stored<Namespace>> {
    cache.get::<Namespace>("", name).filter(|namespace| namespace.is_active())
}

/// Admits a new pod as the API server does, except for its webhooks.
///
/// # Errors
///
/// The API server's message, if the pod is forbidden.
pub(super) fn admit(cache: &Cache, pod: &mut Value) -> Result<(), String> {
    run_admission(cache, pod).map_err(|cause| format!("pods {:?} is forbidden: {cause}", pod.name()))
}

fn run_admission(cache: &Cache, pod: &mut Value) -> Result<(), String> {
    let namespace = cache.get::<Namespace>("", pod.namespace());
    let security_level = namespace.and_then(|namespace| namespace.metadata.labels.get(pod_security::ENFORCE));
    pod_security::enforce(security_level.map(String::as_str), pod)?;

    priority::admit(pod, cache.views(PRIORITIES, "").map(|class| class.object))?;

    admit_service_account(cache, pod)
}

fn admit_service_account(cache: &Cache, pod: &mut Value) -> Result<(), String> {
    let namespace = pod.namespace();
    let name = account::name(pod);
    let service_account = cache.view_named(ACCOUNTS, namespace, name);

    // The account `default` may be missing, since it is created shortly after its namespace. Any account may be missing
    // if no API server has ever run, since users then had no way to create it. An API server creates the priority
    // classes, so their presence shows that one has run.
    let has_api_server = cache.keys_of(PRIORITIES).next().is_some();
    if service_account.is_none() && name != "default" && has_api_server {
        return Err(format!("error looking up service account {namespace}/{name}: serviceaccount {name:?} not found"));
    }

    account::admit(pod, service_account.map(|view| view.object));
    Ok(())
}

/// The pods that an owner controls, including terminating ones.
pub(crate) fn controlled<'a>(cache: &'a Cache, owner: View<'a>) -> impl Iterator<Item = &'a Stored<Pod>> {
    cache.owned_by::<Pod>(&owner.meta.uid).filter(move |pod| {
        let is_controlled = pod.metadata.controller().is_some_and(|controller| controller.uid == owner.meta.uid);
        is_controlled && pod.metadata.namespace == owner.key.namespace()
    })
}

/// Reads a field such as `maxUnavailable`: a number of pods, or a percentage of `total` that is rounded up. Any other
/// value counts as 0.
pub(super) fn count_or_percentage(field: &Value, total: i64) -> i64 {
    let amount = IntOrPercent::deserialize(field).unwrap_or_default();
    let total = i32::try_from(total).unwrap_or(i32::MAX);
    let round_up = true;
    amount.of(total, round_up).unwrap_or(0).into()
}

/// When a pod that has ended may be replaced.
pub(super) fn replaceable_from(pod: &Pod) -> Time {
    Time(pod.metadata.creation_timestamp.unwrap_or_default().0 + REPLACE_AFTER_SECONDS)
}

/// The value of a pod's label; empty without it.
pub(crate) fn label<'a>(pod: &'a Pod, name: &str) -> &'a str {
    pod.metadata.labels.get(name).map_or("", String::as_str)
}
