//! Users of kubectl: their requests go through the real API server. It reads the simulated store, and its transactions
//! are held back, so the simulation can delay them or remove their guards.
#![allow(clippy::unwrap_used, reason = "a failed call is a failed test")]

use super::simulation::{Fixture, HOLD};
use axum::body::Body;
use axum::http::Request;
use bytes::Bytes;
use mechi_apiserver::{ApiServer, Options};
use mechi_controller::keys::{ROOT, prefix_end};
use mechi_controller::kv::memory::Memory;
use mechi_controller::kv::{Error, Kv, LeaseId, Local, Outcome, Page, Range, Revision, Txn, Write};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const STAMPS: &str = "/mechi-control/_coord/stamp/";
const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// The kinds that these users write: each with the path of its collection.
const KINDS: [[&str; 2]; 3] = [
    ["Secret", "/api/v1/namespaces/a/secrets"],
    ["Widget", "/apis/example.com/v1/namespaces/a/widgets"],
    ["Deployment", "/apis/apps/v1/namespaces/a/deployments"],
];

/// A store that keeps transactions instead of executing them, once `held` is set.
#[derive(Clone)]
struct Holding {
    store: Local,
    held: Arc<Mutex<Option<Vec<Txn>>>>,
}

impl Kv for Holding {
    type Watch = <Local as Kv>::Watch;

    async fn range(&self, range: Range) -> Result<Page, Error> {
        // Not through the trait: that would expire leases by the real clock.
        self.store.with(|store| store.range(&range))
    }

    async fn txn(&self, txn: &Txn) -> Result<Outcome, Error> {
        let Some(held) = &mut *self.held.lock().unwrap() else { return self.store.with(|store| store.txn(txn)) };
        held.push(txn.clone());
        Ok(Outcome::Committed(1))
    }

    async fn watch(&self, _: Bytes, _: Bytes, _: Revision) -> Result<Self::Watch, Error> {
        unreachable!("these users watch nothing")
    }

    async fn grant(&self, _: Duration) -> Result<LeaseId, Error> {
        unreachable!("these users write no events")
    }

    async fn keep_alive(&self, _: LeaseId) -> Result<(), Error> {
        unreachable!("the API server renews no lease")
    }

    async fn revoke(&self, _: LeaseId) -> Result<(), Error> {
        unreachable!("the API server revokes no lease")
    }
}

struct Server {
    runtime: tokio::runtime::Runtime,
    kv: Holding,
}

thread_local! {
    static SERVER: Server = Server {
        runtime: tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap(),
        kv: Holding { store: Local::new(1), held: Arc::default() },
    };
}

/// One API server for each run, since it caches by revision.
pub(crate) struct Users {
    api: Arc<ApiServer>,
}

impl Users {
    pub(crate) fn new() -> Self {
        SERVER.with(|Server { runtime, kv }| {
            // It starts on a store of its own, where all but the first find their objects.
            *kv.held.lock().unwrap() = None;
            let mut options = Options::default();
            options.has_controllers = true;
            Self { api: runtime.block_on(ApiServer::start(kv.clone(), options)).unwrap() }
        })
    }

    pub(crate) fn send(&self, fixture: &mut Fixture, method: &str, path: &str, body: &Value) {
        let media_type = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let request = Request::builder().method(method).uri(path).header("content-type", media_type);
        let request = request.header("authorization", format!("Bearer {}", self.api.administrator_token("user")));
        let (code, held) = SERVER.with(|Server { runtime, kv }| {
            let mut swap = || kv.store.with(|store| std::mem::swap(store, &mut fixture.store));
            *kv.held.lock().unwrap() = Some(Vec::new());
            swap();
            let response = runtime.block_on(self.api.handle(request.body(Body::from(body.to_string())).unwrap()));
            swap();
            (response.status().as_u16(), kv.held.lock().unwrap().take().unwrap())
        });
        fixture.log(|| format!("kubectl: {method} {path} {body}: {code}"));
        assert!(matches!(code, 200 | 201 | 403 | 404 | 409 | 422), "{method} {path}: {code}");
        for txn in held {
            let txn = if method == "POST" { repeatable(&txn, fixture) } else { txn };
            fixture.send(txn);
        }
    }

    /// A random action.
    pub(crate) fn act(&self, fixture: &mut Fixture) {
        let mut all: Vec<Value> = objects(&fixture.store).into_values().filter(|one| path_of(one).is_some()).collect();
        let mut pick = |fixture: &mut Fixture| {
            (!all.is_empty()).then(|| all.swap_remove(fixture.rng.below(all.len() as u64) as usize))
        };
        match fixture.rng.below(12) {
            0..2 => self.send(fixture, "POST", CRDS, &crd()),
            2..7 => {
                let [kind, path] = KINDS[fixture.rng.below(2) as usize];
                let owners: Vec<Value> = (0..fixture.rng.below(3)).filter_map(|_| pick(fixture)).collect();
                let blocks = fixture.rng.below(2) == 0;
                let owners: Vec<Value> = owners.iter().map(|owner| reference(owner, blocks)).collect();
                let finalizers = if fixture.rng.below(4) == 0 { vec![HOLD] } else { vec![] };
                let name = format!("{}-{}", kind.to_lowercase(), fixture.rng.below(3));
                let metadata = json!({"name": name, "ownerReferences": owners, "finalizers": finalizers});
                self.send(fixture, "POST", path, &json!({"metadata": metadata}));
            }
            7..10 => {
                let policy = ["Background", "Foreground", "Orphan"][fixture.rng.below(3) as usize];
                if let Some(path) = pick(fixture).as_ref().and_then(path_of) {
                    self.send(fixture, "DELETE", &path, &json!({"propagationPolicy": policy}));
                }
            }
            10 if fixture.rng.below(2) == 0 => {
                self.send(fixture, "DELETE", &format!("{CRDS}/widgets.example.com"), &json!({}));
            }
            _ => {
                if let Some(path) = pick(fixture).as_ref().and_then(path_of) {
                    let patch = json!({"metadata": {"labels": {"changed": fixture.ms.to_string()}}});
                    self.send(fixture, "PATCH", &path, &patch);
                }
            }
        }
    }

    /// Removes the user's finalizer from a terminating Secret or Widget, and owners whose CRD is gone from a Secret.
    pub(crate) fn release_held(&self, fixture: &mut Fixture) {
        let is_widget = |owner: &&Value| owner["kind"] == "Widget";
        let has_crd = objects(&fixture.store).values().any(|object| object["kind"] == "CustomResourceDefinition");
        for (_, secret) in under(&fixture.store, "secrets/").into_iter().filter(|_| !has_crd) {
            let owners = secret["metadata"]["ownerReferences"].as_array().into_iter().flatten();
            let (unknown, known): (Vec<_>, Vec<_>) = owners.partition(is_widget);
            if !unknown.is_empty() {
                self.send(
                    fixture,
                    "PATCH",
                    &path_of(&secret).unwrap(),
                    &json!({"metadata": {"ownerReferences": known}}),
                );
            }
        }
        let is_held = |object: &Value| is_terminating(object) && finalizers(object).contains(&HOLD.into());
        let held = under(&fixture.store, "secrets/").into_iter().chain(under(&fixture.store, "widgets.example.com/"));
        if let Some(object) = held.map(|(_, object)| object).find(is_held) {
            let others: Vec<_> = finalizers(&object).iter().filter(|finalizer| *finalizer != HOLD).collect();
            self.send(fixture, "PATCH", &path_of(&object).unwrap(), &json!({"metadata": {"finalizers": others}}));
        }
    }
}

/// Gives a new object a uid and a time of the simulation in place of the server's, so that a seed repeats its run.
fn repeatable(txn: &Txn, fixture: &mut Fixture) -> Txn {
    let guarded = txn.guards().iter().cloned().fold(Txn::new(), Txn::guard);
    txn.writes().iter().cloned().fold(guarded, |txn, mut write| {
        if let Write::Put { value, .. } = &mut write
            && let Ok(mut object) = serde_json::from_slice::<Value>(value)
            && let Some(uid) = object["metadata"]["uid"].as_str().map(str::to_owned)
        {
            object["metadata"]["creationTimestamp"] = json!(fixture.now().time);
            *value = object.to_string().replace(&uid, &fixture.new_uid()).into();
        }
        txn.write(write)
    })
}

/// At rest, no object of any kind is terminating, or names an owner that is gone.
pub(crate) fn check_final_state(store: &Memory) {
    let all = objects(store);
    let uids: Vec<&Value> = all.values().map(|object| &object["metadata"]["uid"]).collect();
    for (key, object) in &all {
        assert!(!is_terminating(object), "L1: {key} should be deleted");
        for owner in object["metadata"]["ownerReferences"].as_array().into_iter().flatten() {
            assert!(uids.contains(&&owner["uid"]), "L2: {key} has a deleted owner");
        }
    }
    let stamps =
        store.range(&Range { key: STAMPS.into(), end: prefix_end(STAMPS).into(), ..Range::default() }).unwrap();
    for stamp in stamps.items {
        let has_workload = uids.iter().any(|uid| stamp.key.ends_with(uid.as_str().unwrap().as_bytes()));
        assert!(has_workload, "L2: {:?} has outlived its workload", stamp.key);
    }
    let has = |key: &str| all.contains_key(&format!("{ROOT}{key}"));
    assert_eq!(has("namespaces/a"), has("serviceaccounts/a/default"), "L1: a namespace has its default account");
}

fn objects(store: &Memory) -> BTreeMap<String, Value> {
    under(store, "").into_iter().filter(|(_, object)| object["metadata"].is_object()).collect()
}

pub(crate) fn under(store: &Memory, prefix: &str) -> Vec<(String, Value)> {
    let prefix = format!("{ROOT}{prefix}");
    let page = store.range(&Range { end: prefix_end(&prefix).into(), key: prefix.into(), ..Range::default() }).unwrap();
    let parse = |key: &[u8], value| Some((String::from_utf8_lossy(key).into(), serde_json::from_slice(value).ok()?));
    page.items.iter().filter_map(|item| parse(&item.key, &item.value)).collect()
}

fn path_of(object: &Value) -> Option<String> {
    let [_, path] = KINDS.iter().find(|[kind, _]| object["kind"] == *kind)?;
    Some(format!("{path}/{}", object["metadata"]["name"].as_str()?))
}

fn is_terminating(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

fn finalizers(object: &Value) -> &[Value] {
    object["metadata"]["finalizers"].as_array().map_or(&[], Vec::as_slice)
}

fn reference(owner: &Value, blocks: bool) -> Value {
    let metadata = &owner["metadata"];
    json!({
        "apiVersion": owner["apiVersion"], "kind": owner["kind"], "name": metadata["name"], "uid": metadata["uid"],
        "blockOwnerDeletion": blocks,
    })
}

fn crd() -> Value {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    json!({"metadata": {"name": "widgets.example.com"}, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    }})
}
