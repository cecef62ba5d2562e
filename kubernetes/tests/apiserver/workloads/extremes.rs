//! No object that the API accepts panics a controller, the auditor or `failing`, or is one that they cannot parse.

use super::{CRON_JOBS, DAEMONS, DEPLOYMENTS, JOBS, Plane, REPLICA_SETS, SETS, job, set, template};
use crate::fixture::{CRDS, Client, MAPS, PODS, named, with};
use mechi_controller::audit::Auditor;
use mechi_controller::json::Json;
use mechi_controller::keys::{ROOT, prefix_end};
use mechi_controller::kv::Range;
use serde_json::{Value, json};

const REVISIONS: &str = "/apis/apps/v1/namespaces/default/controllerrevisions";

/// Counts that a status omits while they are 0.
const COUNTS: [&str; 7] =
    ["replicas", "readyReplicas", "availableReplicas", "updatedReplicas", "collisionCount", "succeeded", "failed"];

impl Plane {
    /// Makes a change, lets the controllers react, audits all of it, and goes back. Returns whether it was accepted.
    async fn survives(&mut self, change: impl AsyncFnOnce(&Client) -> u16) -> bool {
        let (before, end) = (self.client.kv.with(|store| store.clone()), prefix_end(ROOT));
        if change(&self.client).await >= 300 {
            return false;
        }
        // A set of two billion pods never comes to rest.
        (0..3).any(|_| self.step());
        let page = before.range(&Range { key: ROOT.into(), end: end.clone().into(), ..Range::default() }).unwrap();
        let mut auditor = Auditor::begin(1, page.items, page.revision);
        let since = self.client.kv.with(|store| store.events(&ROOT.into(), &end.into(), page.revision + 1, usize::MAX));
        auditor.see(since.unwrap());
        assert_eq!(auditor.findings().iter().find(|finding| finding.rule == "S0"), None);
        assert_eq!(self.client.get("/mechi/failing").await.0, 200);
        self.client.kv.with(|store| *store = before);
        true
    }
}

/// The JSON pointers of all numbers, also of those in strings.
fn numbers(value: &Value, pointer: &str) -> Vec<String> {
    let within = |(name, part): (String, &Value)| numbers(part, &format!("{pointer}/{}", name.replace('/', "~1")));
    match value {
        Value::Object(fields) => fields.iter().map(|(name, part)| (name.clone(), part)).flat_map(within).collect(),
        Value::Array(items) => {
            items.iter().enumerate().map(|(n, part)| (n.to_string(), part)).flat_map(within).collect()
        }
        _ if value.is_i64() || value.text("").parse::<i64>().is_ok() => vec![pointer.to_owned()],
        _ => Vec::new(),
    }
}

#[tokio::test]
async fn extreme_numbers_in_the_middle_of_a_rollout_panic_nothing() {
    let rolling = json!({"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}});
    let indexed = json!({"completionMode": "Indexed", "completions": 2, "backoffLimitPerIndex": 1});
    let timed = json!({"schedule": "@every 1s", "startingDeadlineSeconds": 9, "jobTemplate": {"spec": job(json!({}))}});
    let mut accepted = 0;
    for (spec, collections) in [
        (set(json!({"replicas": 3, "minReadySeconds": 1, "strategy": rolling})), &[DEPLOYMENTS, REPLICA_SETS][..]),
        (set(json!({"replicas": 2, "minReadySeconds": 1, "ordinals": {"start": 1}})), &[SETS, REVISIONS]),
        (set(json!({"minReadySeconds": 1})), &[DAEMONS]),
        (job(with(indexed, json!({"activeDeadlineSeconds": 99, "ttlSecondsAfterFinished": 9}))), &[JOBS]),
        (timed, &[CRON_JOBS]),
    ] {
        let mut plane = Plane::start().await;
        plane.add_node("a", json!({}), json!([])).await;
        plane.create(collections[0], spec.clone()).await;
        plane.start_pods().await;
        plane.wait(2);
        if spec.has("selector") {
            plane.change(collections[0], json!({"template": template("2")})).await;
        }
        for collection in collections {
            for mut object in plane.list(collection).await {
                object.set("metadata.resourceVersion", Value::Null);
                object.set("metadata.managedFields", Value::Null);
                COUNTS.iter().for_each(|count| object.fill(&format!("status.{count}"), 0));
                for pointer in numbers(&object, "").into_iter().filter(|pointer| !pointer.contains("/template/")) {
                    let part = if pointer.starts_with("/status") { "/status" } else { "" };
                    let path = format!("{collection}/{}{part}", object.name());
                    for number in [i32::MAX.into(), i32::MIN.into(), i64::MAX] {
                        let mut changed = object.clone();
                        let old = changed.pointer_mut(&pointer).unwrap();
                        *old = if old.is_string() { number.to_string().into() } else { number.into() };
                        println!("{path}: {pointer} = {number}");
                        let send = async |client: &Client| client.patch(&path, changed).await.0;
                        accepted += usize::from(plane.survives(send).await);
                    }
                }
            }
        }
    }
    assert!(accepted > 50, "{accepted}");
}

#[tokio::test]
async fn a_revision_with_any_data_panics_nothing() {
    let mut plane = Plane::start().await;
    plane.create(SETS, set(json!({}))).await;
    for part in [json!(7), json!("text"), json!([[], 7, null]), json!([{"ports": [7], "resources": {"limits": 7}}])] {
        for path in ["spec", "spec.template", "spec.template.metadata", "spec.template.spec.containers"] {
            let mut revision = json!({"metadata": {"name": "odd", "labels": {"app": "x"}}, "revision": i64::MAX});
            revision.set(&format!("data.{path}"), part.clone());
            assert!(plane.survives(async |client: &Client| client.post(REVISIONS, revision).await.0).await, "{path}");
        }
    }
}

#[tokio::test]
async fn a_custom_resource_that_controls_another_object_panics_nothing() {
    let mut plane = Plane::start().await;
    for kind in ["Widget", "Job", "ReplicaSet"] {
        let (plural, schema) = (format!("{}s", kind.to_lowercase()), json!({"openAPIV3Schema": {"type": "object"}}));
        let spec = json!({
            "group": "example.com", "scope": "Namespaced", "names": {"plural": plural, "kind": kind},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        });
        plane.client.create(CRDS, with(named(&format!("{plural}.example.com")), json!({"spec": spec}))).await;
        let custom = format!("/apis/example.com/v1/namespaces/default/{plural}");
        let uid = plane.client.create(&custom, named("x")).await["metadata"]["uid"].take();
        let owner = json!({"apiVersion": "example.com/v1", "kind": kind, "name": "x", "uid": uid, "controller": true});
        for (collection, object) in [(&*custom, json!({})), (MAPS, json!({})), (PODS, template("1"))] {
            let object = with(object, json!({"metadata": {"name": "child", "ownerReferences": [owner]}}));
            assert!(plane.survives(async |client: &Client| client.post(collection, object).await.0).await);
        }
    }
}
