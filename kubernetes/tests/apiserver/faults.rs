//! Injected faults: each is something that Kubernetes can do, and none reaches another user.

use crate::fixture::{Client, MAPS};
use axum::body::{Body, BodyDataStream};
use axum::http::Request;
use futures_util::StreamExt as _;
use mechi_apiserver::Options;
use mechi_apiserver::faults::{Fault, Faults, Kind, Plan, Program};
use mechi_controller::json::Json;
use mechi_controller::kv::{Kv as _, Local, Txn};
use serde_json::{Value, json};
use std::collections::VecDeque;

const MAP: &str = "/api/v1/namespaces/default/configmaps/a";
const VERSION: &str = "metadata.resourceVersion";

/// The tested user, and the observer.
async fn start(plan: Plan) -> (Client, Client) {
    start_for(Program::Command, plan).await
}

async fn start_for(program: Program, plan: Plan) -> (Client, Client) {
    let mut options = Options::default();
    options.faults = Faults::of(program, Some(plan));
    let tested = Client::start_on(Local::new(1), options).await;
    (tested.clone(), Client { token: tested.api.administrator_token("observer"), ..tested })
}

fn listed(fault: Kind, object: &str, nth: u64) -> Plan {
    Plan::Listed(vec![Fault { fault, object: object.to_owned(), nth }])
}

struct Watch {
    body: BodyDataStream,
    events: VecDeque<Value>,
}

impl Watch {
    async fn of_maps(client: &Client, version: &str) -> Self {
        let request = Request::get(format!("{MAPS}?watch=1&timeoutSeconds=60&resourceVersion={version}"));
        let request = request.header("authorization", format!("Bearer {}", client.token));
        let body = client.api.handle(request.body(Body::empty()).unwrap()).await.into_body();
        Self { body: body.into_data_stream(), events: VecDeque::new() }
    }

    /// The next event; `None` at the end of the watch.
    async fn next(&mut self) -> Option<Value> {
        while self.events.is_empty() {
            let lines = self.body.next().await?.unwrap();
            self.events.extend(serde_json::Deserializer::from_slice(&lines).into_iter::<Value>().map(Result::unwrap));
        }
        self.events.pop_front()
    }

    async fn rest(mut self) -> Vec<Value> {
        let mut events = Vec::new();
        while let Some(event) = self.next().await {
            events.push(event);
        }
        events
    }
}

async fn create_map(client: &Client) -> Value {
    client.create(MAPS, json!({"metadata": {"name": "a"}, "data": {"n": "0"}})).await
}

#[tokio::test]
async fn a_conflict_follows_a_write_that_changes_only_the_version_and_whose_event_arrives() {
    for (method, media_type) in [
        ("PUT", "application/json"),
        ("PATCH", "application/merge-patch+json"),
        ("PATCH", "application/apply-patch+yaml"),
        ("DELETE", "application/json"),
    ] {
        let (tested, observer) = start(listed(Kind::Conflict, "configmaps/default/a", 1)).await;
        let mut map = create_map(&observer).await;
        let version = map.text(VERSION).to_owned();
        let watches = [Watch::of_maps(&tested, &version).await, Watch::of_maps(&observer, &version).await];
        let write = async |version: &str| {
            let metadata = json!({"name": "a", "resourceVersion": version});
            let body = match method {
                "DELETE" => json!({"preconditions": {"resourceVersion": version}}),
                _ => json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"m": "1"}}),
            };
            tested.send(method, &format!("{MAP}?fieldManager=test"), media_type, body.to_string()).await.0
        };
        assert_eq!(write(&version).await, 409, "{method} {media_type}");
        let (_, stored) = observer.get(MAP).await;
        assert_ne!(stored.text(VERSION), version);
        map.copy(VERSION, &stored);
        assert_eq!(stored, map);
        for mut watch in watches {
            assert_eq!(watch.next().await, Some(json!({"type": "MODIFIED", "object": stored})));
        }
        assert_eq!(write(stored.text(VERSION)).await, 200, "{method} {media_type}");
    }
}

#[tokio::test]
async fn no_conflict_is_injected_into_a_write_that_would_leave_the_object_as_it_is() {
    for (query, version, data, code) in
        [("", None, "0", 200), ("?dryRun=All", None, "1", 200), ("", Some("1"), "1", 409), ("", Some(""), "0", 200)]
    {
        let (tested, observer) = start(listed(Kind::Conflict, "configmaps/default/a", 1)).await;
        let map = create_map(&observer).await;
        let patch = json!({"metadata": {"resourceVersion": version.unwrap_or(map.text(VERSION))}, "data": {"n": data}});
        assert_eq!(tested.patch(&format!("{MAP}{query}"), patch).await.0, code, "{query} {version:?}");
        assert_eq!((observer.get(MAP).await.1, tested.api.faults.injected()), (map, Vec::new()));
    }
    let (tested, _) = start(listed(Kind::Conflict, "configmaps/default/a", 1)).await;
    assert_eq!(tested.patch(MAP, json!({"metadata": {"resourceVersion": "5"}})).await.0, 404);
}

#[tokio::test]
async fn a_close_ends_the_watch_once_and_sends_no_event_twice() {
    let (tested, observer) = start(listed(Kind::Close, "configmaps/default/a", 1)).await;
    let before = observer.get(MAPS).await.1;
    let watch = Watch::of_maps(&tested, before.text(VERSION)).await;
    let added = json!({"type": "ADDED", "object": create_map(&observer).await});
    assert_eq!(watch.rest().await, std::slice::from_ref(&added));
    let mut again = Watch::of_maps(&tested, before.text(VERSION)).await;
    assert_eq!(again.next().await, Some(added));
    observer.delete(MAP).await;
    assert_eq!(again.next().await.unwrap()["type"], "DELETED");
}

#[tokio::test]
async fn a_fault_never_ends_a_watch_between_the_events_of_one_revision() {
    for (fault, types) in [
        (Kind::Close, &["ADDED", "ADDED", "ADDED"][..]),
        (Kind::Compact, &["ADDED", "ADDED", "ADDED", "ERROR"]),
        (Kind::Lose, &["ERROR"]),
    ] {
        let (tested, observer) = start(listed(fault, "configmaps/default/m-*", 2)).await;
        let watch = Watch::of_maps(&tested, observer.get(MAPS).await.1.text(VERSION)).await;
        // The built-in controllers and nodes write several objects in one transaction.
        let put = |txn: Txn, name| {
            let metadata = json!({"name": name, "generateName": "m-", "namespace": "default", "uid": name});
            let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
            txn.put(format!("/mechi-control/configmaps/default/{name}"), map.to_string())
        };
        tested.kv.txn(&["m-1", "m-2", "m-3"].into_iter().fold(Txn::new(), put)).await.unwrap();
        assert_eq!(watch.rest().await.iter().map(|event| event.text("type")).collect::<Vec<_>>(), types);
        assert_eq!(tested.api.faults.injected().len(), 1);
    }
}

#[tokio::test]
async fn under_any_seed_a_client_that_resumes_sees_rising_versions_and_the_observer_sees_every_event() {
    let kinds = [Kind::Delay, Kind::Lose, Kind::Close, Kind::Compact];
    let run = async |seed| {
        let (tested, observer) = start(Plan::Seeded { seed, kinds: kinds.to_vec() }).await;
        let mut versions = vec![create_map(&observer).await.text(VERSION).to_owned()];
        for n in 1..=8 {
            versions.push(observer.patch(MAP, json!({"data": {"n": n.to_string()}})).await.1.text(VERSION).to_owned());
        }
        // The index of the version that the client has.
        let (mut at, mut watch) = (0, Watch::of_maps(&tested, &versions[0]).await);
        while at < 8 {
            match watch.next().await {
                Some(event) if event["type"] == "MODIFIED" => {
                    at += 1;
                    assert_eq!(event["object"].text(VERSION), versions[at], "seed {seed}");
                    continue;
                }
                // A list would have shown at least the next version.
                Some(event) => {
                    assert_eq!(event.int("object.code"), 410, "seed {seed}");
                    at += 1;
                }
                None => {}
            }
            watch = Watch::of_maps(&tested, &versions[at]).await;
        }
        let mut observed = Watch::of_maps(&observer, &versions[0]).await;
        for version in &versions[1..] {
            assert_eq!(observed.next().await.unwrap()["object"].text(VERSION), version, "seed {seed}");
        }
        tested.api.faults.injected()
    };
    let injected = futures_util::future::join_all((1..=20).map(run)).await.concat();
    for kind in kinds {
        assert!(injected.iter().any(|one| one.fault.fault == kind), "{kind:?}");
    }
}

#[tokio::test]
async fn a_plan_reaches_the_writes_of_an_object_whose_name_and_namespace_are_generated() {
    let (tested, observer) = start(listed(Kind::Conflict, "configmaps/test-*/map-*", 2)).await;
    let namespace = observer.create("/api/v1/namespaces", json!({"metadata": {"generateName": "test-"}})).await;
    let maps = format!("/api/v1/namespaces/{}/configmaps", namespace.name());
    let map = tested.create(&maps, json!({"metadata": {"generateName": "map-"}})).await;
    let patch = json!({"metadata": {"resourceVersion": map.text(VERSION)}, "data": {"n": "1"}});
    assert_eq!(tested.patch(&format!("{maps}/{}", map.name()), patch).await.0, 409);
    let told = tested.api.faults.injected()[0].to_string();
    assert!(told.starts_with("The 2nd write of configmaps/test-*/map-* (patch) got 409"), "{told}");
}

#[tokio::test]
async fn no_seed_injects_a_fault_into_events_and_no_trace_has_them() {
    let (tested, _) = start(Plan::Seeded { seed: 1, kinds: vec![Kind::Timeout] }).await;
    for n in 0..30 {
        let event = json!({"metadata": {"name": format!("e.{n}")}, "involvedObject": {"namespace": "default"}});
        tested.create("/api/v1/namespaces/default/events", event).await;
    }
    assert_eq!((tested.api.faults.injected(), tested.api.faults.trace()), (Vec::new(), Vec::new()));
}

#[tokio::test]
async fn a_write_in_an_envtest_suite_fails_only_if_the_suite_polls_meanwhile() {
    // A controller that reads without a cache writes between its reads.
    for (polls, writes, code) in [(false, false, 201), (true, true, 201), (true, false, 504)] {
        let (suite, _) = start_for(Program::Suite, listed(Kind::Timeout, "configmaps/default/a", 1)).await;
        let poll = async {
            loop {
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
                suite.get(MAP).await;
                if writes {
                    suite.delete(&format!("{MAPS}/other")).await;
                }
            }
        };
        let body = json!({"metadata": {"name": "a"}}).to_string();
        tokio::select! {
            answer = suite.send("POST", MAPS, "application/json", body) => assert_eq!(answer.0, code),
            () = poll, if polls => {}
        }
        assert_eq!((suite.get(MAP).await.0, suite.api.faults.injected().len()), (200, usize::from(code == 504)));
    }
}

#[tokio::test]
async fn a_refusal_hits_one_write_or_read_of_the_program_and_changes_nothing() {
    for (write, read, code) in [
        (Kind::Refuse429, Kind::RefuseRead429, 429),
        (Kind::Refuse500, Kind::RefuseRead500, 500),
        (Kind::Refuse503, Kind::RefuseRead503, 503),
    ] {
        for (object, path) in [("configmaps/default/a", MAP), ("configmaps/default/", MAPS)] {
            let faults = [write, read].map(|fault| Fault { fault, object: object.to_owned(), nth: 1 });
            let (tested, observer) = start(Plan::Listed(faults.into())).await;
            create_map(&observer).await;

            assert_eq!(tested.delete(path).await.0, code);
            assert_eq!(observer.get(MAP).await.0, 200);
            assert_eq!(tested.get(path).await.0, code);

            assert_eq!(tested.get(path).await.0, 200);
            assert_eq!(tested.delete(path).await.0, 200);
        }
    }
}

#[tokio::test]
async fn a_pattern_counts_the_writes_of_all_names_that_it_matches() {
    let (tested, _) = start(listed(Kind::Refuse503, "configmaps/default/pvc-{random}", 2)).await;
    for (name, code) in [("pvc-x7", 201), ("pvc-x7-copy", 201), ("pvc-0f8fad5b-d9cb-469f-a165-70867728950e", 503)] {
        let body = json!({"metadata": {"name": name}}).to_string();
        assert_eq!(tested.send("POST", MAPS, "application/json", body).await.0, code, "{name}");
    }
}
