//! The subresource `eviction`: deletes a pod if the status of its PodDisruptionBudget allows that.
//!
//! A single transaction decrements the budget's `disruptionsAllowed` and deletes the pod. So two evictions can never
//! use the same allowance. The transaction also changes the budget's revision, so a controller that has not yet seen
//! the deletion cannot overwrite the status with a stale count.

use crate::call::Call;
use crate::limits::{BUDGET_RETRY_SECONDS, DISRUPTED_PODS_MAX, WRITE_TRIES_MAX};
use crate::webhooks::admission::Phase;
use crate::{ApiServer, clock, selector};
use mechi_model::json::Json;
use mechi_model::kv::Txn;
use mechi_model::rules::conditions;
use mechi_model::rules::delete::delete;
use mechi_model::rules::resources::{self, BUDGETS, Resource};
use mechi_model::rules::status::{Result, Status};
use mechi_model::rules::write::{Change, Stored};
use serde_json::{Value, json};

impl ApiServer {
    pub(crate) async fn evict(&self, call: &Call, body: &Value) -> Result<()> {
        if !body.name().is_empty() && body.name() != call.name {
            return Err(Status::bad_request("name in URL does not match name in Eviction object"));
        }

        let mut call = call.clone();
        let options = &body["deleteOptions"];
        if !options.items("dryRun").is_empty() {
            call.query.set("dryRun", "All");
        }

        let metadata = json!({"name": call.name, "namespace": call.namespace});
        let mut eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": metadata});
        eviction.copy("deleteOptions", body);
        for phase in [Phase::Mutating, Phase::Validating] {
            self.admit(&call, phase, &mut eviction, &Value::Null).await?;
        }

        // From here on, the call is a deletion of the pod itself.
        call.subresource.clear();
        for _ in 0..WRITE_TRIES_MAX {
            if self.try_evict(&call, options).await? {
                return Ok(());
            }
        }
        Err(Status::new(429, "TooManyRequests", "other writes keep overtaking this eviction"))
    }

    /// Makes one attempt. Returns false if a guard failed.
    async fn try_evict(&self, call: &Call, options: &Value) -> Result<bool> {
        let old = self.get(call).await?;
        self.restrict_node(call, &Value::Null, &old.object).await?;

        let (mut pod, change) = delete(&call.resource, &old, options, clock::now())?;
        let Some(change) = change else { return Ok(true) };
        let budget_write = self.charge_budget(&old.object).await?;

        let condition = json!({
            "type": "DisruptionTarget",
            "status": "True",
            "reason": "EvictionByEvictionAPI",
            "message": "Eviction API: evicting",
        });
        conditions::set(&mut pod, condition, clock::now());
        self.commit(call, change, budget_write, &mut pod).await
    }

    /// Returns the write that charges the eviction to the pod's budget, or an empty transaction if no charge is needed.
    async fn charge_budget(&self, pod: &Value) -> Result<Txn> {
        if pod.is_terminating() || matches!(pod.text("status.phase"), "Pending" | "Succeeded" | "Failed") {
            return Ok(Txn::new());
        }

        let resource = resources::named(BUDGETS);
        let Some(budget) = self.budget_of(&resource, pod).await? else { return Ok(Txn::new()) };

        let is_ready = pod.condition("Ready")["status"] == "True";
        if !is_ready && lets_unhealthy_pods_go(&budget.object) {
            return Ok(Txn::new());
        }

        let new = charged(&resource, &budget.object, pod.name())?;
        Change::of(&resource, &budget, &new).txn(&resource, new)
    }

    /// Returns the budget that selects a pod, and fails if several do.
    async fn budget_of(&self, budgets: &Resource, pod: &Value) -> Result<Option<Stored>> {
        let items = self.read_prefix(&budgets.prefix(pod.namespace())).await?;
        let objects = self.decode_all(budgets, &items).await?;

        let mut found = None;
        for (object, item) in objects.into_iter().zip(&items) {
            if !object.has("spec.selector") || !selector::selects(object.at("spec.selector"), pod) {
                continue;
            }
            if found.is_some() {
                let why =
                    "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
                return Err(Status::new(500, "", why));
            }
            found = Some(Stored { object, modified: item.modified, lease: item.lease });
        }
        Ok(found)
    }
}

/// Whether a pod that is not ready may be evicted without taking a disruption from this budget.
fn lets_unhealthy_pods_go(budget: &Value) -> bool {
    let desired = budget.int("status.desiredHealthy");
    let is_satisfied = desired > 0 && budget.int("status.currentHealthy") >= desired;
    is_satisfied || budget.text("spec.unhealthyPodEvictionPolicy") == "AlwaysAllow"
}

/// Returns the budget with `disruptionsAllowed` decremented and the pod added to `disruptedPods`. Fails if the budget
/// does not allow the eviction.
fn charged(resource: &Resource, budget: &Value, pod: &str) -> Result<Value> {
    let status = &budget["status"];
    if status.int("observedGeneration") < budget.int("metadata.generation") {
        let mut refusal = violation(budget, "is still being processed by the server.");
        refusal.details.set("retryAfterSeconds", BUDGET_RETRY_SECONDS);
        return Err(refusal);
    }
    if status.entries("disruptedPods").count() > DISRUPTED_PODS_MAX {
        let why = format!("its controller has not confirmed more than {DISRUPTED_PODS_MAX} evictions");
        return Err(Status::forbidden(resource, budget.name(), &why));
    }

    let allowed = status.int("disruptionsAllowed");
    if allowed <= 0 {
        let desired = status.int("desiredHealthy");
        let current = status.int("currentHealthy");
        return Err(violation(budget, &format!("needs {desired} healthy pods and has {current} currently")));
    }

    let now = clock::now();
    let mut new = budget.clone();
    conditions::allow_disruptions(&mut new, allowed - 1, None, now);
    new["status"]["disruptedPods"][pod] = now.to_string().into();
    Ok(new)
}

fn violation(budget: &Value, why: &str) -> Status {
    let cause = format!("The disruption budget {} {why}", budget.name());
    Status::new(429, "TooManyRequests", "Cannot evict pod as it would violate the pod's disruption budget.")
        .with_causes(vec![json!({"reason": "DisruptionBudget", "message": cause})])
}
