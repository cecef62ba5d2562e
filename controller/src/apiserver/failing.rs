//! Finds the objects that are not in their desired state: why, since when, and what to do next.

use super::ApiServer;
use super::print::columns::pod_status;
use super::print::seconds_since;
use crate::json::Json;
use crate::objects::FINALIZERS;
use crate::objects::resources::Resource;
use crate::objects::status::Result;
use serde_json::{Value, json};

/// A reason, a timestamp, and the next step. In the step, `OBJECT` stands for the object as kubectl names it.
type Problem<'a> = (String, &'a Value, &'static str);

const DESCRIBE: &str = "kubectl describe OBJECT";

impl ApiServer {
    pub(super) async fn failing(&self) -> Result<Vec<Value>> {
        let mut found = Vec::new();
        for resource in self.resources().await?.iter().filter(|one| one.api_version() == one.stored_version()) {
            for object in self.read_all(resource, "").await? {
                let Some((reason, since, next)) = problem(resource, &object) else { continue };
                let name = format!("{}/{}", resource.singular, object.name());
                let place = if resource.is_namespaced { format!(" -n {}", object.namespace()) } else { String::new() };
                let since = if since.is_null() { object.at("metadata.creationTimestamp") } else { since };
                found.push(json!({
                    "namespace": object.namespace(), "object": name, "reason": reason, "since": since,
                    "seconds": seconds_since(since), "next": next.replace("OBJECT", &(name.clone() + &place)),
                }));
            }
        }
        Ok(found)
    }
}

fn problem<'a>(resource: &Resource, object: &'a Value) -> Option<Problem<'a>> {
    if object.is_terminating() {
        return Some(terminating(object));
    }
    match resource.builtin_kind() {
        "Pod" => pod(object),
        "Deployment" => replicas(object),
        "ReplicaSet" if object.items("metadata.ownerReferences").is_empty() => replicas(object),
        "Node" if object.condition("Ready")["status"] != "True" => {
            Some(of_condition("NotReady", object.condition("Ready"), DESCRIBE))
        }
        kind @ ("DaemonSet" | "StatefulSet" | "Job" | "CronJob" | "ReplicationController")
            if !object.has("status.observedGeneration") && !object.has("status.conditions") =>
        {
            Some((
                format!("no controller for a {kind} runs here"),
                &Value::Null,
                "write its status from the test, or use a Deployment",
            ))
        }
        "" => custom(object),
        _ => None,
    }
}

fn of_condition<'a>(state: &str, condition: &'a Value, next: &'static str) -> Problem<'a> {
    let why = [condition.text("message"), condition.text("reason")].into_iter().find(|why| !why.is_empty());
    (why.map_or(state.to_owned(), |why| format!("{state}: {why}")), &condition["lastTransitionTime"], next)
}

fn terminating(object: &Value) -> Problem<'_> {
    let (since, finalizers) = (object.at("metadata.deletionTimestamp"), object.texts(FINALIZERS).join(", "));
    let remaining = ["NamespaceContentRemaining", "NamespaceFinalizersRemaining"]
        .map(|name| object.condition(name)["message"].as_str());
    if !finalizers.is_empty() {
        (
            format!("Terminating: held by the finalizers {finalizers}"),
            since,
            "run their controller, or remove them: kubectl edit OBJECT",
        )
    } else if object["kind"] == "Pod" {
        let reason = format!("Terminating: node {} has not stopped it", object.text("spec.nodeName"));
        (reason, since, "if the node is dead: kubectl delete --force OBJECT")
    } else {
        (format!("Terminating: {}", remaining.into_iter().flatten().collect::<Vec<_>>().join("; ")), since, DESCRIBE)
    }
}

fn pod(pod: &Value) -> Option<Problem<'_>> {
    let (ready, state) = (pod.condition("Ready"), pod_status(pod));
    let restarts: i64 = pod.items("status.containerStatuses").iter().map(|one| one.int("restartCount")).sum();
    let since = &ready["lastTransitionTime"];
    Some(match pod.text("status.phase") {
        "Succeeded" => return None,
        "Failed" => (format!("{state}: {}", pod.text("status.message")), since, "kubectl delete OBJECT"),
        _ if state == "SchedulingGated" => {
            (state.to_owned(), since, "remove spec.schedulingGates: kubectl edit OBJECT")
        }
        _ if !pod.has("spec.nodeName") => of_condition(
            "Pending",
            pod.condition("PodScheduled"),
            "compare its requests, selectors and tolerations with: kubectl describe nodes",
        ),
        _ if ready["status"] == "True" => return None,
        _ if restarts > 0 => (format!("{state}, {restarts} restarts"), since, DESCRIBE),
        _ => (format!("{state}, not ready on node {}", pod.text("spec.nodeName")), since, DESCRIBE),
    })
}

fn replicas(object: &Value) -> Option<Problem<'_>> {
    let (desired, available) = (object.int("spec.replicas"), object.int("status.availableReplicas"));
    let outdated = if object["kind"] == "Deployment" {
        object.int("status.replicas") - object.int("status.updatedReplicas")
    } else {
        0
    };
    let state = match outdated {
        0 if available >= desired => return None,
        0 => format!("{available} of {desired} pods are available"),
        _ => format!("{available} of {desired} pods are available, {outdated} are outdated"),
    };
    Some(match (object.condition("ReplicaFailure"), object.condition("Progressing")) {
        (failure, _) if failure["status"] == "True" => of_condition(&state, failure, DESCRIBE),
        (_, progress) if progress["status"] == "False" => of_condition(&state, progress, "kubectl rollout undo OBJECT"),
        _ => (state, &object.condition("Available")["lastTransitionTime"], "see its pods in this list"),
    })
}

/// Judges a custom resource by the conventions for its status.
fn custom(object: &Value) -> Option<Problem<'_>> {
    const NEXT: &str = "read the log of its controller";
    let generation = object.int("metadata.generation");
    if object.at("status.observedGeneration").as_i64().is_some_and(|observed| observed < generation) {
        return Some((format!("its controller has not observed generation {generation}"), &Value::Null, NEXT));
    }
    let is_false = |name: &&str| object.condition(name).get("status").is_some_and(|status| status != "True");
    ["Ready", "Available"]
        .into_iter()
        .find(is_false)
        .map(|name| of_condition(&format!("Not{name}"), object.condition(name), NEXT))
}
