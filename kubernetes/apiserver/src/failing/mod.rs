//! Finds the objects that are not in their desired state: why, since when, and what to do next.
//!
//! This file scans all objects and diagnoses the simple kinds. `containers` diagnoses pods on real nodes, and
//! `workloads` diagnoses workloads and volume claims.

mod containers;
mod workloads;

use super::ApiServer;
use super::auth::User;
use super::auth::rules::Access;
use super::kinds::nodes::is_simulated;
use super::limits::FAILING_LOGS_MAX;
use super::print::{pod_status, seconds_since};
use futures_util::future::join_all;
use mechi_model::json::Json;
use mechi_model::rules::resources::{self, Resource};
use mechi_model::rules::status::Result;
use mechi_model::rules::{FINALIZERS, GRACE};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

/// Why an object is not in its desired state.
struct Problem {
    reason: String,
    /// When the problem began. Null means that it has existed since the object's creation.
    since: Value,
    /// Advice on what the user should do next. The placeholder `OBJECT` is replaced by the object's name for kubectl.
    advice: String,
    log: Option<containers::Log>,
}

impl Problem {
    /// Makes a problem that has lasted since the object's creation.
    fn new(reason: String, advice: &str) -> Self {
        Self { reason, since: Value::Null, advice: advice.to_owned(), log: None }
    }

    fn since(self, timestamp: &Value) -> Self {
        Self { since: timestamp.clone(), ..self }
    }
}

const DESCRIBE: &str = "kubectl describe OBJECT";

/// The state of the cluster that is needed to diagnose individual objects.
struct Evidence<'a> {
    has_controllers: bool,
    nodes: HashMap<&'a str, &'a Value>,
    classes: &'a [Value],
    /// The events of the type Warning by the uid of their object, the newest first.
    warnings: HashMap<&'a str, Vec<&'a Value>>,
    /// The uids of the Jobs that have succeeded.
    complete_jobs: HashSet<&'a str>,
}

impl ApiServer {
    /// Returns a report item for each object that is not in its desired state. The items of crashed pods include the
    /// tail of the container's log, if the user is allowed to read it.
    pub(super) async fn failing(&self, user: &User) -> Result<Vec<Value>> {
        let nodes = self.read_all(&resources::named("nodes"), "").await?;
        let jobs = self.read_all(&resources::named(resources::JOBS), "").await?;
        let mut events = self.read_all(&resources::named("events"), "").await?;
        let classes = self.read_all(&resources::named(resources::STORAGE_CLASSES), "").await?;

        events.sort_by_cached_key(|event| Reverse(event.text("lastTimestamp").max(event.text("eventTime")).to_owned()));
        let evidence = Evidence {
            has_controllers: self.has_controllers,
            nodes: nodes.iter().map(|node| (node.name(), node)).collect(),
            classes: &classes,
            warnings: warnings_by_uid(&events),
            complete_jobs: uids_of_complete(&jobs),
        };

        // Each resource is read in one version only.
        let mut served = self.resources().await?;
        served.retain(|resource| resource.api_version() == resource.stored_version());

        let mut items = Vec::new();
        let mut log_reads = Vec::new();
        for resource in &served {
            for object in self.read_all(resource, "").await? {
                let Some(problem) = evidence.problem(resource, &object) else { continue };
                let index = items.len();
                items.push(item(resource, &object, &problem));

                if let Some(log) = problem.log
                    && let Some(&node) = evidence.nodes.get(object.text("spec.nodeName"))
                    && log_reads.len() < FAILING_LOGS_MAX
                    && self.may_read_log(user, &object).await?
                {
                    log_reads.push(async move { (index, self.last_lines(node, &object, &log).await) });
                }
            }
        }

        for (index, lines) in join_all(log_reads).await {
            items[index].set("log", lines);
        }
        Ok(items)
    }

    async fn may_read_log(&self, user: &User, pod: &Value) -> Result<bool> {
        let access = Access {
            verb: "get",
            resource: "pods",
            subresource: "log",
            namespace: pod.namespace(),
            name: pod.name(),
            ..Access::default()
        };
        Ok(self.decide(user, &access).await?.is_allowed)
    }
}

fn warnings_by_uid(events: &[Value]) -> HashMap<&str, Vec<&Value>> {
    let mut warnings: HashMap<&str, Vec<&Value>> = HashMap::new();
    for event in events.iter().filter(|event| event["type"] == "Warning") {
        warnings.entry(event.text("involvedObject.uid")).or_default().push(event);
    }
    warnings
}

fn uids_of_complete(jobs: &[Value]) -> HashSet<&str> {
    jobs.iter().filter(|job| holds(job, "Complete")).map(|job| job.text("metadata.uid")).collect()
}

/// Whether an object's condition of this type is true.
fn holds(object: &Value, condition: &str) -> bool {
    object.condition(condition)["status"] == "True"
}

fn item(resource: &Resource, object: &Value, problem: &Problem) -> Value {
    let name = format!("{}/{}", resource.singular, object.name());
    let for_kubectl = if resource.is_namespaced { format!("{name} -n {}", object.namespace()) } else { name.clone() };
    let since = if problem.since.is_null() { object.at("metadata.creationTimestamp") } else { &problem.since };

    json!({
        "namespace": object.namespace(),
        "object": name,
        "reason": problem.reason,
        "since": since,
        "seconds": seconds_since(since),
        "next": problem.advice.replace("OBJECT", &for_kubectl),
    })
}

impl Evidence<'_> {
    fn problem(&self, resource: &Resource, object: &Value) -> Option<Problem> {
        if object.is_terminating() {
            return Some(self.terminating(object));
        }

        let kind = resource.builtin_kind();
        let has_no_status = !object.has("status.observedGeneration") && !object.has("status.conditions");
        if has_no_status && self.lacks_controller(kind) {
            let advice = "write its status from the test, or use a Deployment";
            return Some(Problem::new(format!("no controller for a {kind} runs here"), advice));
        }

        let warnings = self.warnings.get(object.text("metadata.uid")).map_or(&[][..], Vec::as_slice);
        match kind {
            "Pod" => self.pod(object, warnings),
            "Deployment" => workloads::deployment_or_replica_set(object),
            "ReplicaSet" if object.items("metadata.ownerReferences").is_empty() => {
                workloads::deployment_or_replica_set(object)
            }
            "Node" if !holds(object, "Ready") => Some(of_condition("NotReady", object.condition("Ready"), DESCRIBE)),
            "DaemonSet" | "StatefulSet" => workloads::stateful_or_daemon_set(object, warnings),
            "Job" => workloads::job(object, warnings),
            "CronJob" => workloads::cron_job(object),
            "PersistentVolumeClaim" if self.has_controllers => workloads::claim(object, self.classes, warnings),
            "APIService" if object.condition("Available")["status"] == "False" => {
                Some(of_condition("NotAvailable", object.condition("Available"), DESCRIBE))
            }
            // A custom resource has no built-in kind.
            "" => custom(object),
            _ => None,
        }
    }

    fn lacks_controller(&self, kind: &str) -> bool {
        match kind {
            "DaemonSet" | "StatefulSet" | "Job" | "CronJob" => !self.has_controllers,
            "ReplicationController" => true,
            _ => false,
        }
    }

    /// Explains why a terminating object has not been removed yet.
    fn terminating(&self, object: &Value) -> Problem {
        let finalizers = object.texts(FINALIZERS);
        let (why, advice) = if self.has_controllers && finalizers.contains(&"kubernetes.io/pvc-protection") {
            ("a pod still uses it".to_owned(), "it goes once no pod uses it; see Used By: kubectl describe OBJECT")
        } else if self.has_controllers && finalizers.contains(&"kubernetes.io/pv-protection") {
            let claim = object.at("spec.claimRef");
            let why = format!("it is bound to the claim {}/{}", claim.text("namespace"), claim.text("name"));
            (why, "it goes, with its data, once that claim is deleted")
        } else if object["kind"] == "Pod" && object.int(GRACE) > 0 {
            let node = object.text("spec.nodeName");
            (format!("node {node} has not stopped it"), self.advice_for_unstopped_pod(node))
        } else if self.has_controllers && finalizers == ["foregroundDeletion"] {
            ("it waits for the deletion of its dependents".to_owned(), "see the terminating objects in this list")
        } else if !finalizers.is_empty() {
            let why = format!("held by the finalizers {}", finalizers.join(", "));
            (why, "run their controller, or remove them: kubectl edit OBJECT")
        } else {
            (remaining_content(object), DESCRIBE)
        };

        Problem::new(format!("Terminating: {why}"), advice).since(object.at("metadata.deletionTimestamp"))
    }

    fn advice_for_unstopped_pod(&self, node: &str) -> &'static str {
        if self.nodes.get(node).is_some_and(|node| holds(node, "Ready")) {
            "wait for its grace period; its node is ready"
        } else {
            "only if that machine is switched off: kubectl delete --force OBJECT"
        }
    }

    fn pod(&self, pod: &Value, warnings: &[&Value]) -> Option<Problem> {
        // A successful Job keeps the pods of its failed attempts, and those are no longer a problem.
        let owners = pod.items("metadata.ownerReferences");
        let is_of_complete_job = owners.iter().any(|owner| self.complete_jobs.contains(owner.text("uid")));
        if is_of_complete_job || pod.text("status.phase") == "Succeeded" {
            return None;
        }

        // If `status.reason` is set, as after an eviction, it explains the pod better than the containers do.
        let is_on_real_node = self.nodes.get(pod.text("spec.nodeName")).is_some_and(|node| !is_simulated(node));
        if is_on_real_node
            && !pod.has("status.reason")
            && let Some(problem) = containers::explain(pod, warnings)
        {
            return Some(problem);
        }
        pod_by_phase(pod)
    }
}

/// Returns what the conditions of a terminating namespace say about the objects that remain in it.
fn remaining_content(namespace: &Value) -> String {
    let messages: Vec<&str> = ["NamespaceContentRemaining", "NamespaceFinalizersRemaining"]
        .into_iter()
        .filter(|condition| holds(namespace, condition))
        .filter_map(|condition| namespace.condition(condition)["message"].as_str())
        .collect();
    messages.join("; ")
}

/// Makes a problem that a condition explains, and that has lasted since the condition's last transition.
fn of_condition(state: &str, condition: &Value, advice: &str) -> Problem {
    let reason = match (condition.text("message"), condition.text("reason")) {
        ("", "") => state.to_owned(),
        ("", reason) => format!("{state}: {reason}"),
        (message, _) => format!("{state}: {message}"),
    };
    Problem::new(reason, advice).since(&condition["lastTransitionTime"])
}

/// Advice for an unschedulable pod, keyed by a substring of the scheduler's message. The first matching row wins.
const UNSCHEDULABLE_ADVICE: [(&str, &str); 6] = [
    // This matches both `claim` and `Claim`.
    ("laim", "see its claims in this list, or create them: kubectl get pvc,pv,sc"),
    ("RuntimeClass", "correct runtimeClassName in the pod or its template"),
    ("does not implement", "remove that from the pod or its template"),
    ("pod affinity", "compare its affinity with the other pods: kubectl get pods -A -o wide --show-labels"),
    ("anti-affinity", "compare its affinity with the other pods: kubectl get pods -A -o wide --show-labels"),
    ("", "compare its requests, selectors and tolerations with: kubectl describe nodes"),
];

/// Judges a pod by its phase and its conditions.
fn pod_by_phase(pod: &Value) -> Option<Problem> {
    let state = pod_status(pod);
    let problem = if pod.text("status.phase") == "Failed" {
        failed_pod(pod, &state)
    } else if state == "SchedulingGated" {
        Problem::new(state, "remove spec.schedulingGates: kubectl edit OBJECT")
    } else if !pod.has("spec.nodeName") {
        return Some(unscheduled_pod(pod));
    } else if holds(pod, "Ready") {
        return None;
    } else {
        unready_pod(pod, &state)
    };

    Some(problem.since(&pod.condition("Ready")["lastTransitionTime"]))
}

fn failed_pod(pod: &Value, state: &str) -> Problem {
    let controller = pod.items("metadata.ownerReferences").iter().find(|owner| owner.is("controller"));
    let advice = if controller.is_some_and(|controller| controller["kind"] == "Job") {
        "find the cause, then correct its Job: kubectl logs OBJECT"
    } else {
        "kubectl delete OBJECT"
    };
    Problem::new(format!("{state}: {}", pod.text("status.message")), advice)
}

fn unscheduled_pod(pod: &Value) -> Problem {
    let scheduled = pod.condition("PodScheduled");
    if scheduled.is_null() {
        let reason = format!("Pending: the scheduler {} has not looked at it", pod.text("spec.schedulerName"));
        let advice = "if that stays so, start that scheduler or correct spec.schedulerName";
        return Problem::new(reason, advice).since(&pod.condition("Ready")["lastTransitionTime"]);
    }

    let message = scheduled.text("message");
    let (_, advice) =
        UNSCHEDULABLE_ADVICE.into_iter().find(|(part, _)| message.contains(*part)).expect("the last row fits all");
    of_condition("Pending", scheduled, advice)
}

fn unready_pod(pod: &Value, state: &str) -> Problem {
    let restarts: i64 = pod.items("status.containerStatuses").iter().map(|status| status.int("restartCount")).sum();
    let reason = if restarts > 0 {
        format!("{state}, {restarts} restarts")
    } else {
        format!("{state}, not ready on node {}", pod.text("spec.nodeName"))
    };
    Problem::new(reason, DESCRIBE)
}

/// Judges a custom resource by the conventions for its status.
fn custom(object: &Value) -> Option<Problem> {
    const ADVICE: &str = "read the log of its controller";

    let generation = object.int("metadata.generation");
    if object.at("status.observedGeneration").as_i64().is_some_and(|observed| observed < generation) {
        return Some(Problem::new(format!("its controller has not observed generation {generation}"), ADVICE));
    }

    for name in ["Ready", "Available"] {
        let condition = object.condition(name);
        if condition.get("status").is_some_and(|status| status != "True") {
            return Some(of_condition(&format!("Not{name}"), condition, ADVICE));
        }
    }
    None
}
