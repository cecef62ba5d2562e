//! What the server adds to a new pod, and the subresources `binding` and `eviction`.

use crate::apiserver::call::Call;
use crate::apiserver::patch::Patch;
use crate::apiserver::status::{Result, Status};
use crate::apiserver::storage::change_allocation;
use crate::apiserver::{ApiServer, resources, selector};
use crate::clock;
use crate::json::Json;
use mechi_controller::api::defaults::{NOT_READY, TOLERATION_SECONDS, UNREACHABLE};
use mechi_controller::kv::Txn;
use mechi_controller::types::percent::IntOrPercent;
use serde::Deserialize;
use serde_json::{Value, json};

impl ApiServer {
    pub(super) async fn prepare_pod(&self, call: &Call, pod: &mut Value, old: Option<&Value>) -> Result<Txn> {
        if old.is_none() {
            self.set_priority(call, pod).await?;
            tolerate_lost_nodes(pod);
            pod.set("status.qosClass", quality_of_service(pod));
        }
        if !pod.has("spec.nodeName") || old.is_some_and(|old| old.has("spec.nodeName")) {
            return Ok(Txn::new());
        }
        if old.is_some() && call.subresource != "binding" {
            return Err(Status::forbidden(
                &call.resource,
                pod.name(),
                "only a binding sets spec.nodeName of an existing pod",
            ));
        }
        Ok(change_allocation(Txn::new(), pod.text("spec.nodeName")))
    }

    async fn set_priority(&self, call: &Call, pod: &mut Value) -> Result<()> {
        let classes = self.read_all(&resources::named("priorityclasses.scheduling.k8s.io"), "").await?;
        let name = pod.text("spec.priorityClassName");
        match classes.iter().find(|class| class.name() == name || name.is_empty() && class.is("globalDefault")) {
            Some(class) => {
                pod.set("spec.priorityClassName", class.name());
                pod.set("spec.priority", class.int("value"));
                pod.set("spec.preemptionPolicy", class.text("preemptionPolicy"));
            }
            None if name.is_empty() => {
                pod.fill("spec.priority", 0);
                pod.fill("spec.preemptionPolicy", "PreemptLowerPriority");
            }
            None => {
                let why = format!("no PriorityClass with name {name} was found");
                return Err(Status::forbidden(&call.resource, pod.name(), &why));
            }
        }
        Ok(())
    }

    /// Binds a pod to the node that a `Binding` names.
    pub(crate) async fn bind(&self, call: &Call, binding: &Value) -> Result<()> {
        let (pod, node) = (self.get(call).await?.object, binding.text("target.name"));
        if node.is_empty() {
            return Err(Status::bad_request("target.name of the Binding is required"));
        }
        if pod.has("spec.nodeName") {
            let why = format!("pod {} is already assigned to node {:?}", call.name, pod.text("spec.nodeName"));
            return Err(Status::conflict(&call.resource, &call.name, &why));
        }
        let now = clock::now().to_string();
        let scheduled = json!({"type": "PodScheduled", "status": "True", "lastTransitionTime": now, "reason": null, "message": null});
        let mut patch = json!({"spec": {"nodeName": node}, "status": {"conditions": [scheduled]}});
        patch.copy("metadata.resourceVersion", &pod);
        self.update(call, &Patch::Strategic(patch)).await.map(drop)
    }

    /// Deletes a pod, unless that violates a disruption budget. No controller counts a budget's pods, so this does.
    pub(crate) async fn evict(&self, call: &Call, eviction: &Value) -> Result<()> {
        let _one_at_a_time = self.evictions.lock().await;
        let pod = self.get(call).await?.object;
        let is_healthy = |pod: &&Value| pod.condition("Ready")["status"] == "True" && !pod.is_terminating();
        for budget in self.read_all(&resources::named("poddisruptionbudgets.policy"), &call.namespace).await? {
            let covers =
                |pod: &Value| budget.has("spec.selector") && selector::selects(budget.at("spec.selector"), pod);
            if !covers(&pod) || !is_healthy(&&pod) {
                continue;
            }
            let pods: Vec<Value> =
                self.read_all(&call.resource, &call.namespace).await?.into_iter().filter(covers).collect();
            let (all, healthy) = (pods.len() as i32, pods.iter().filter(is_healthy).count() as i32);
            let share = |path| IntOrPercent::deserialize(budget.at(path)).ok().and_then(|share| share.of(all, true));
            let needed =
                share("spec.minAvailable").or(share("spec.maxUnavailable").map(|missing| all.saturating_sub(missing)));
            if let Some(needed) = needed.filter(|needed| healthy <= *needed) {
                let why = format!(
                    "The disruption budget {} needs {needed} healthy pods and has {healthy} currently",
                    budget.name()
                );
                let status = Status::new(
                    429,
                    "TooManyRequests",
                    "Cannot evict pod as it would violate the pod's disruption budget.",
                );
                return Err(status.with_causes(vec![json!({"reason": "DisruptionBudget", "message": why})]));
            }
        }
        let mut call = Call { subresource: String::new(), ..call.clone() };
        if !eviction.items("deleteOptions.dryRun").is_empty() {
            call.query.set("dryRun", "All");
        }
        self.delete(&call, &eviction["deleteOptions"]).await.map(drop)
    }
}

/// Adds the fields that the built-in controllers and nodes do not write.
pub(super) fn complete_stored(pod: &mut Value) {
    pod.fill("spec.preemptionPolicy", "PreemptLowerPriority");
    pod.fill("status.qosClass", quality_of_service(pod));
    for (one, all) in [("status.podIP", "status.podIPs"), ("status.hostIP", "status.hostIPs")] {
        if pod.has(one) && pod.items(all).first().is_none_or(|first| first["ip"] != *pod.at(one)) {
            pod.set(all, json!([{"ip": pod.at(one)}]));
        }
    }
}

fn tolerate_lost_nodes(pod: &mut Value) {
    for key in [NOT_READY, UNREACHABLE] {
        let covers =
            |one: &Value| ["", key].contains(&one.text("key")) && ["", "NoExecute"].contains(&one.text("effect"));
        if !pod.items("spec.tolerations").iter().any(covers) {
            let toleration = json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": TOLERATION_SECONDS});
            pod.push("spec.tolerations", toleration);
        }
    }
}

fn quality_of_service(pod: &Value) -> &'static str {
    let containers = pod.items("spec.containers").iter().chain(pod.items("spec.initContainers"));
    let amounts = containers.flat_map(|container| {
        ["cpu", "memory"]
            .map(|name| (container.at("resources.requests").get(name), container.at("resources.limits").get(name)))
    });
    if amounts.clone().all(|amounts| amounts == (None, None)) {
        "BestEffort"
    } else if amounts.clone().all(|(request, limit)| limit.is_some() && request == limit) {
        "Guaranteed"
    } else {
        "Burstable"
    }
}
