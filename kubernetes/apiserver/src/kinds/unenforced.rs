//! Refuses the objects that would restrict something in Kubernetes, and would restrict nothing here.
//!
//! A stored rule that has no effect lets its author believe in a protection that does not exist. So such an object is
//! refused, unless [`Options::accepts_unenforced`](crate::Options::accepts_unenforced) is set. An update of only the
//! metadata or the status always passes, so that an object that is already stored can lose its finalizers.

use crate::ApiServer;
use crate::call::Call;
use crate::webhooks::admission::{lists, lists_resource};
use mechi_model::json::Json;
use mechi_model::rules::resources;
use mechi_model::rules::status::{Result, Status};
use serde_json::Value;

/// The end of each refusal.
pub(crate) const ADVICE: &str =
    "start mechi-control with --accept-unenforced (under envtest, set MECHI_ACCEPT_UNENFORCED=true)";

/// The kinds that restrict nothing, and only lack their controller. They get a warning if our controllers run, since
/// otherwise clients do not expect any object to be acted on.
const WITHOUT_CONTROLLER: [&str; 5] = [
    "HorizontalPodAutoscaler",
    "ReplicationController",
    "ResourceClaim",
    "ResourceClaimTemplate",
    "StorageVersionMigration",
];

/// An operation of a webhook's rule, and the resources on which the built-in controllers, the scheduler and the
/// simulated nodes perform it. They write to the store directly, so no webhook sees them.
///
/// The garbage collector also deletes objects of every kind. Its removal of an owner reference or a finalizer does not
/// count as an update here, or no webhook could validate the updates of any kind.
const DIRECT_WRITES: [(&str, &str); 2] = [
    (
        "CREATE",
        "pods pods/binding replicasets.apps controllerrevisions.apps jobs.batch persistentvolumeclaims \
         persistentvolumes storageclasses.storage.k8s.io endpoints endpointslices.discovery.k8s.io configmaps \
         serviceaccounts nodes leases.coordination.k8s.io events events.events.k8s.io",
    ),
    (
        "UPDATE",
        "pods pods/status deployments.apps deployments.apps/status replicasets.apps replicasets.apps/status \
         statefulsets.apps/status daemonsets.apps/status controllerrevisions.apps jobs.batch/status \
         cronjobs.batch/status persistentvolumeclaims persistentvolumeclaims/status persistentvolumes \
         persistentvolumes/status endpoints endpointslices.discovery.k8s.io services/status configmaps nodes \
         nodes/status namespaces/status namespaces/finalize poddisruptionbudgets.policy/status \
         leases.coordination.k8s.io events events.events.k8s.io",
    ),
];

impl ApiServer {
    /// Refuses the write of an object that is not enforced, or warns if such objects are accepted.
    pub(super) fn refuse_unenforced(&self, call: &Call, new: &Value, old: Option<&Value>) -> Result<()> {
        if !call.subresource.is_empty() {
            return Ok(());
        }

        let kind = call.resource.builtin_kind();
        if self.has_controllers && WITHOUT_CONTROLLER.contains(&kind) {
            call.warn(format!("mechi-control stores this {kind}, and does not enforce it"));
        }

        let Some(reason) = self.why_unenforced(kind, new) else { return Ok(()) };
        let keeps_rules = old.is_some_and(|old| ["spec", "webhooks"].iter().all(|field| old[field] == new[field]));
        if self.accepts_unenforced || keeps_rules {
            call.warn(format!("mechi-control stores this {kind}, and does not enforce it: {reason}"));
            return Ok(());
        }

        let why = format!("mechi-control would not enforce this {kind}: {reason}; to store it anyway, {ADVICE}");
        Err(Status::forbidden(&call.resource, new.name(), &why))
    }

    /// Returns why an object restricts less than in Kubernetes, or `None` if it does not.
    fn why_unenforced(&self, kind: &str, object: &Value) -> Option<String> {
        let reason = match kind {
            "ValidatingAdmissionPolicy"
            | "ValidatingAdmissionPolicyBinding"
            | "MutatingAdmissionPolicy"
            | "MutatingAdmissionPolicyBinding" => "no admission policy is evaluated",
            "ResourceQuota" => "no usage is counted",
            "LimitRange" => "no pod or claim is checked against it",
            "FlowSchema" | "PriorityLevelConfiguration" => "all requests share one limit",
            "ServiceCIDR" | "IPAddress" => "Services get any free address of the cluster's one network",

            // Without controllers no pod runs, and every write passes the webhooks, as under envtest.
            _ if !self.has_controllers => return None,
            "NetworkPolicy" => "no node filters the traffic of pods",
            "DeviceTaintRule" => "no device is allocated, and no pod is evicted for one",
            "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => return why_bypassed(object),
            _ => return None,
        };
        Some(reason.to_owned())
    }
}

/// Names a write that would bypass one of a configuration's webhooks.
///
/// A webhook with the policy `Ignore` does not count, since it allows that a write passes it unseen. Selectors and
/// match conditions are not considered, since any object may come to match them.
fn why_bypassed(configuration: &Value) -> Option<String> {
    for hook in configuration.items("webhooks").iter().filter(|hook| hook["failurePolicy"] != "Ignore") {
        if let Some(write) = hook.items("rules").iter().find_map(covered_direct_write) {
            let name = hook.text("name");
            return Some(format!("the webhook {name} covers {write}, which the built-in controllers do without it"));
        }
    }
    None
}

/// Returns a direct write that a webhook's rule covers, such as `CREATE of pods`.
fn covered_direct_write(rule: &Value) -> Option<String> {
    for (operation, targets) in DIRECT_WRITES {
        if lists(rule, "operations", operation)
            && let Some(target) = targets.split_whitespace().find(|target| lists_target(rule, target))
        {
            return Some(format!("{operation} of {target}"));
        }
    }

    // Only whole objects are deleted.
    let is_whole = |listed: &&str| listed.split_once('/').is_none_or(|(_, subresource)| subresource == "*");
    let deleted = rule.texts("resources").into_iter().find(is_whole)?;
    lists(rule, "operations", "DELETE").then(|| format!("DELETE of {deleted}"))
}

fn lists_target(rule: &Value, target: &str) -> bool {
    let (qualified, subresource) = target.split_once('/').unwrap_or((target, ""));
    let resource = resources::named(qualified);
    lists(rule, "apiGroups", &resource.group) && lists_resource(rule, &resource, subresource)
}
