//! Finds the objects that are not in their desired state: why, since when, and what to do next.
//!
//! In reading order: the search and the simple kinds here, `containers` (real pods), `workloads`.

mod containers;
mod workloads;

use super::ApiServer;
use super::auth::User;
use super::auth::rules::Access;
use super::kinds::nodes::is_simulated;
use super::limits::FAILING_LOGS_MAX;
use super::print::columns::pod_status;
use super::print::seconds_since;
use crate::json::Json;
use crate::objects::FINALIZERS;
use crate::objects::resources::{self, Resource};
use crate::objects::status::Result;
use futures_util::future::join_all;
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

struct Problem {
    reason: String,
    /// A timestamp; null for the object's creation.
    since: Value,
    /// The next step. `OBJECT` stands for the object as kubectl names it.
    next: String,
    log: Option<containers::Log>,
}

impl Problem {
    fn new(reason: String, since: &Value, next: &str) -> Self {
        Self { reason, since: since.clone(), next: next.to_owned(), log: None }
    }
}

const DESCRIBE: &str = "kubectl describe OBJECT";

/// The objects that explain others.
struct Evidence<'a> {
    has_controllers: bool,
    nodes: HashMap<&'a str, &'a Value>,
    classes: &'a [Value],
    /// The events of the type Warning by the uid of their object, the newest first.
    warnings: HashMap<&'a str, Vec<&'a Value>>,
    /// The uids of the Jobs that have succeeded.
    complete: HashSet<&'a str>,
}

impl ApiServer {
    pub(super) async fn failing(&self, user: &User) -> Result<Vec<Value>> {
        let all = |name| async move { self.read_all(&resources::named(name), "").await };
        let (nodes, jobs, mut events) = (all("nodes").await?, all("jobs.batch").await?, all("events").await?);
        events.sort_by_cached_key(|event| Reverse(event.text("lastTimestamp").max(event.text("eventTime")).to_owned()));
        let complete = jobs.iter().filter(|job| job.condition("Complete")["status"] == "True");
        let mut evidence = Evidence {
            has_controllers: self.has_controllers,
            nodes: nodes.iter().map(|node| (node.name(), node)).collect(),
            classes: &all("storageclasses.storage.k8s.io").await?,
            warnings: HashMap::new(),
            complete: complete.map(|job| job.text("metadata.uid")).collect(),
        };
        for event in events.iter().filter(|event| event["type"] == "Warning") {
            evidence.warnings.entry(event.text("involvedObject.uid")).or_default().push(event);
        }
        let (mut found, mut logs) = (Vec::new(), Vec::new());
        for resource in self.resources().await?.iter().filter(|one| one.api_version() == one.stored_version()) {
            for object in self.read_all(resource, "").await? {
                let Some(problem) = evidence.problem(resource, &object) else { continue };
                found.push(item(resource, &object, &problem));
                if let (Some(log), Some(&node)) = (problem.log, evidence.nodes.get(object.text("spec.nodeName")))
                    && logs.len() < FAILING_LOGS_MAX
                    && self.may_read_log(user, &object).await?
                {
                    let index = found.len() - 1;
                    logs.push(async move { (index, self.last_lines(node, &object, &log).await) });
                }
            }
        }
        for (index, lines) in join_all(logs).await {
            found[index].set("log", lines);
        }
        Ok(found)
    }

    async fn may_read_log(&self, user: &User, pod: &Value) -> Result<bool> {
        let (namespace, name) = (pod.namespace(), pod.name());
        let access = Access { verb: "get", resource: "pods", subresource: "log", namespace, name, ..Access::default() };
        Ok(self.decide(user, &access).await?.is_allowed)
    }
}

fn item(resource: &Resource, object: &Value, problem: &Problem) -> Value {
    let name = format!("{}/{}", resource.singular, object.name());
    let place = if resource.is_namespaced { format!(" -n {}", object.namespace()) } else { String::new() };
    let since = if problem.since.is_null() { object.at("metadata.creationTimestamp") } else { &problem.since };
    json!({
        "namespace": object.namespace(), "object": name, "reason": problem.reason, "since": since,
        "seconds": seconds_since(since), "next": problem.next.replace("OBJECT", &(name.clone() + &place)),
    })
}

impl Evidence<'_> {
    fn problem(&self, resource: &Resource, object: &Value) -> Option<Problem> {
        if object.is_terminating() {
            return Some(terminating(object));
        }
        let warnings = self.warnings.get(object.text("metadata.uid")).map_or(&[][..], Vec::as_slice);
        let is_untouched = !object.has("status.observedGeneration") && !object.has("status.conditions");
        match resource.builtin_kind() {
            "Pod" => self.pod(object, warnings),
            "Deployment" => workloads::replicas(object),
            "ReplicaSet" if object.items("metadata.ownerReferences").is_empty() => workloads::replicas(object),
            "Node" if object.condition("Ready")["status"] != "True" => {
                Some(of_condition("NotReady", object.condition("Ready"), DESCRIBE))
            }
            kind @ ("DaemonSet" | "StatefulSet" | "Job" | "CronJob" | "ReplicationController")
                if is_untouched && (!self.has_controllers || kind == "ReplicationController") =>
            {
                let next = "write its status from the test, or use a Deployment";
                Some(Problem::new(format!("no controller for a {kind} runs here"), &Value::Null, next))
            }
            "DaemonSet" | "StatefulSet" => workloads::set(object, warnings),
            "Job" => workloads::job(object, warnings),
            "CronJob" => workloads::cron_job(object),
            "PersistentVolumeClaim" if self.has_controllers => workloads::claim(object, self.classes, warnings),
            "APIService" if object.condition("Available")["status"] == "False" => {
                Some(of_condition("NotAvailable", object.condition("Available"), DESCRIBE))
            }
            "" => custom(object),
            _ => None,
        }
    }

    fn pod(&self, object: &Value, warnings: &[&Value]) -> Option<Problem> {
        // A Job that has succeeded keeps the pods of its failed attempts.
        let is_done = |owner: &Value| self.complete.contains(owner.text("uid"));
        if object.text("status.phase") == "Succeeded" || object.items("metadata.ownerReferences").iter().any(is_done) {
            return None;
        }
        let is_real = self.nodes.get(object.text("spec.nodeName")).is_some_and(|node| !is_simulated(node));
        // A pod that was evicted or has passed its deadline has a reason of its own.
        let explained = (is_real && !object.has("status.reason")).then(|| containers::explain(object, warnings));
        explained.flatten().or_else(|| pod(object))
    }
}

fn of_condition(state: &str, condition: &Value, next: &str) -> Problem {
    let why = [condition.text("message"), condition.text("reason")].into_iter().find(|why| !why.is_empty());
    Problem::new(why.map_or(state.to_owned(), |why| format!("{state}: {why}")), &condition["lastTransitionTime"], next)
}

fn terminating(object: &Value) -> Problem {
    let (since, finalizers) = (object.at("metadata.deletionTimestamp"), object.texts(FINALIZERS).join(", "));
    let remaining = ["NamespaceContentRemaining", "NamespaceFinalizersRemaining"]
        .map(|name| object.condition(name)["message"].as_str());
    let (why, next) = if !finalizers.is_empty() {
        (format!("held by the finalizers {finalizers}"), "run their controller, or remove them: kubectl edit OBJECT")
    } else if object["kind"] == "Pod" {
        let why = format!("node {} has not stopped it", object.text("spec.nodeName"));
        (why, "if the node is dead: kubectl delete --force OBJECT")
    } else {
        (remaining.into_iter().flatten().collect::<Vec<_>>().join("; "), DESCRIBE)
    };
    Problem::new(format!("Terminating: {why}"), since, next)
}

fn pod(pod: &Value) -> Option<Problem> {
    let (ready, state) = (pod.condition("Ready"), pod_status(pod));
    let restarts: i64 = pod.items("status.containerStatuses").iter().map(|one| one.int("restartCount")).sum();
    let (reason, next) = match pod.text("status.phase") {
        "Failed" => (format!("{state}: {}", pod.text("status.message")), "kubectl delete OBJECT"),
        _ if state == "SchedulingGated" => (state, "remove spec.schedulingGates: kubectl edit OBJECT"),
        _ if !pod.has("spec.nodeName") => {
            let next = "compare its requests, selectors and tolerations with: kubectl describe nodes";
            return Some(of_condition("Pending", pod.condition("PodScheduled"), next));
        }
        _ if ready["status"] == "True" => return None,
        _ if restarts > 0 => (format!("{state}, {restarts} restarts"), DESCRIBE),
        _ => (format!("{state}, not ready on node {}", pod.text("spec.nodeName")), DESCRIBE),
    };
    Some(Problem::new(reason, &ready["lastTransitionTime"], next))
}

/// Judges a custom resource by the conventions for its status.
fn custom(object: &Value) -> Option<Problem> {
    const NEXT: &str = "read the log of its controller";
    let generation = object.int("metadata.generation");
    if object.at("status.observedGeneration").as_i64().is_some_and(|observed| observed < generation) {
        return Some(Problem::new(
            format!("its controller has not observed generation {generation}"),
            &Value::Null,
            NEXT,
        ));
    }
    let is_false = |name: &&str| object.condition(name).get("status").is_some_and(|status| status != "True");
    ["Ready", "Available"]
        .into_iter()
        .find(is_false)
        .map(|name| of_condition(&format!("Not{name}"), object.condition(name), NEXT))
}
