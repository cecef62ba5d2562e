//! Migrated objects keep their uids, wherever a migration is interrupted.

use crate::controllers::fixture::{cache_of, pods, settle};
use crate::controllers::replica_set;
use bytes::Bytes;
use mechi_model::cache::{Cache, Object};
use mechi_model::format::{self, Refusal};
use mechi_model::identity::computed;
use mechi_model::keys::{self, Kind};
use mechi_model::kv::{Batch, KeyValue, LeaseId, Local, Page, Range, Watch};
use mechi_model::kv::{Error, Kv, Outcome, Revision, Txn};
use mechi_model::limits::MIGRATE_BATCH_MAX;
use mechi_model::migrate::*;
use mechi_model::types::pod::Pod;
use mechi_model::types::workload::ReplicaSet;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const CLUSTER: u64 = 0xfeed_beef_0123_4567;

/// The uid that version 0.1.0 computed for the object at a key.
fn old_uid(kv: &Local, key: &str) -> String {
    kv.with(|store| {
        computed(store.cluster_id(), key.as_bytes(), store.get(key.as_bytes()).expect("it is there").created)
    })
}

async fn put(kv: &Local, key: &str, value: Value) {
    kv.txn(&Txn::new().put(key.to_owned(), value.to_string())).await.expect("written");
}

fn owner(kind: &str, name: &str, uid: &str) -> Value {
    json!([{"apiVersion": "apps/v1", "kind": kind, "name": name, "uid": uid, "controller": true, "blockOwnerDeletion": true}])
}

/// A store of version 0.1.0 with a Deployment of running pods, which were stored without defaults.
async fn old_store(pods: usize) -> Local {
    let kv = Local::new(CLUSTER);
    let named = |name: &str| json!({"name": name, "namespace": "shop", "generation": 1});
    let status = json!({"phase": "Active"});
    put(&kv, "/registry/namespaces/shop", json!({"kind": "Namespace", "metadata": {"name": "shop"}, "status": status}))
        .await;
    let lease = kv.grant(Duration::from_secs(600)).await.expect("a lease");
    let node = json!({"kind": "Node", "metadata": {"name": "n1"}, "status": {
        "allocatable": {"cpu": "8", "pods": "110"}, "conditions": [{"type": "Ready", "status": "True"}],
    }});
    let node = Txn::new().put("/registry/nodes/n1", node.to_string()).put("/registry/_coord/alloc/n1", "{}");
    kv.txn(&node.put_leased("/registry/_coord/node/n1", "", lease)).await.expect("written");
    let template =
        |labels: Value| json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let deployment = json!({"kind": "Deployment", "metadata": named("web"), "spec": {
        "replicas": pods, "selector": {"matchLabels": {"app": "web"}}, "template": template(json!({"app": "web"})),
    }});
    put(&kv, "/registry/deployments/shop/web", deployment).await;
    let labels = json!({"app": "web", "pod-template-hash": "abc"});
    let mut meta = named("web-abc");
    meta["annotations"] = json!({"deployment.kubernetes.io/revision": "1"});
    meta["ownerReferences"] = owner("Deployment", "web", &old_uid(&kv, "/registry/deployments/shop/web"));
    let set = json!({"kind": "ReplicaSet", "metadata": meta, "spec": {
        "replicas": pods, "selector": {"matchLabels": labels}, "template": template(labels.clone()),
    }});
    put(&kv, "/registry/replicasets/shop/web-abc", set).await;
    for n in 1..=pods {
        let mut meta = named(&format!("web-abc-{n}"));
        meta["labels"] = labels.clone();
        meta["ownerReferences"] = owner("ReplicaSet", "web-abc", &old_uid(&kv, "/registry/replicasets/shop/web-abc"));
        let pod = json!({
            "kind": "Pod", "metadata": meta, "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "i"}]},
            "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]},
        });
        put(&kv, &format!("/registry/pods/shop/web-abc-{n}"), pod).await;
    }
    kv
}

/// Adds Kubernetes' objects to the store: protobuf, JSON and encrypted ones.
async fn add_kubernetes(kv: &Local) -> Vec<KeyValue> {
    let text = json!({"kind": "Pod", "apiVersion": "v1", "metadata": {
        "name": "b", "namespace": "real", "uid": "0b2f1f0e-5a2c-4d0e-9d5e-0c6f9a1b2c3d",
    }, "spec": {"nodeName": "real-1"}});
    let keys = ["/registry/pods/real/a", "/registry/pods/real/b", "/registry/pods/real/c"];
    let binary = Bytes::from_static(b"k8s\0\n\t\n\x02v1\x12\x03Pod");
    let values = [binary, text.to_string().into(), Bytes::from_static(b"k8s:enc:aescbc:v1:key1:\xff")];
    let mut items = Vec::new();
    for (key, value) in keys.into_iter().zip(values) {
        kv.txn(&Txn::new().put(key, value)).await.expect("written");
        items.push(kv.with(|store| store.get(key.as_bytes()).cloned()).expect("it was written"));
    }
    items
}

async fn migrate<K: Kv>(kv: &K, mode: Mode) -> (Result<Report, Refusal>, Vec<String>) {
    let mut lines = Vec::new();
    let report = run(kv, mode, &mut |line| lines.push(line)).await;
    (report, lines)
}

#[tokio::test]
async fn migrated_objects_keep_their_uids_and_pods_are_not_replaced() {
    let kv = old_store(2).await;
    let expected: Vec<(String, String)> = ["web-abc-1", "web-abc-2"]
        .map(|name| (name.to_owned(), old_uid(&kv, &format!("/registry/pods/shop/{name}"))))
        .into();
    let set = old_uid(&kv, "/registry/replicasets/shop/web-abc");
    let kubernetes = add_kubernetes(&kv).await;

    let revision = kv.with(|store| store.revision());
    let (report, lines) = migrate(&kv, Mode::DryRun).await;
    assert_eq!(report, Ok(Report { moved: 6, foreign: 3, left: BTreeMap::new() }));
    let line =
        format!("would move /registry/replicasets/shop/web-abc to /mechi-control/replicasets/shop/web-abc, uid {set}");
    assert!(lines.len() == 6 && lines.contains(&line), "{lines:#?}");
    assert_eq!(kv.with(|store| store.revision()), revision, "a dry run writes nothing");

    let refused = format::claim(&kv).await.expect_err("there is old data");
    assert!(
        refused.to_string().contains("/registry/namespaces/shop for example")
            && refused.to_string().contains("--dry-run")
    );
    assert_eq!(kv.with(|store| store.revision()), revision, "a refusal writes nothing");

    let (report, _) = migrate(&kv, Mode::Move).await;
    assert_eq!(report, Ok(Report { moved: 6, foreign: 3, left: BTreeMap::new() }));
    assert_eq!(format::claim(&kv).await, Ok(()));
    let before = kv.with(|store| cache_of(store));
    assert_eq!(pods(&before), expected);
    assert!(
        before.coord(&keys::heartbeat("n1")).is_some_and(|beat| beat.lease != 0),
        "its agent still renews the lease"
    );
    let after = settle(&kv);
    let changed = |cache: &Cache| -> Vec<i64> { cache.all::<Pod>().map(|pod| pod.modified).collect() };
    assert_eq!((pods(&after), changed(&after)), (expected, changed(&before)), "no pod was written");
    assert_eq!(after.all::<ReplicaSet>().map(|set| replica_set::owned(&after, set).count()).collect::<Vec<_>>(), [2]);

    for item in kubernetes {
        assert_eq!(kv.with(|store| store.get(&item.key).cloned()), Some(item), "Kubernetes' objects are never written");
    }
    let left = Range { key: "/registry/".into(), end: "/registry0".into(), limit: 0, revision: 0 };
    let left = kv.range(left).await.expect("now").items;
    let left: Vec<&str> = left.iter().map(|item| std::str::from_utf8(&item.key).expect("text")).collect();
    assert_eq!(left.len(), 3, "only Kubernetes' objects are left: {left:?}");
}

#[tokio::test]
async fn a_migration_after_a_restore_keeps_owner_references() {
    let old = old_store(2).await;
    let expected =
        ["deployments/shop/web", "replicasets/shop/web-abc"].map(|key| old_uid(&old, &format!("/registry/{key}")));
    let kv = Local::new(0);
    // The restored cluster has another id, so the computed uids are other ones.
    kv.with(|store| *store = old.with(|store| store.clone()).restored(CLUSTER + 1));
    assert_ne!(old_uid(&kv, "/registry/deployments/shop/web"), expected[0]);
    migrate(&kv, Mode::Move).await.0.expect("migrated");
    let before = kv.with(|store| cache_of(store));
    let uids = [Kind::Deployment, Kind::ReplicaSet].map(|kind| {
        let (_, object) = before.keys(kind).next().expect("it was moved");
        object.meta().expect("it can be read").uid.clone()
    });
    assert_eq!(uids, expected);
    assert_eq!(pods(&settle(&kv)), pods(&before));
}

/// A store whose connection breaks after so many transactions; the last one may still be committed.
#[derive(Clone)]
struct Breaking {
    kv: Local,
    left: Arc<AtomicUsize>,
    last_arrives: bool,
}

impl Kv for Breaking {
    type Watch = Never;

    async fn range(&self, range: Range) -> Result<Page, Error> {
        match self.left.load(Ordering::Relaxed) {
            0 => Err(Error::Unavailable("broken".to_owned())),
            _ => self.kv.range(range).await,
        }
    }

    async fn txn(&self, txn: &Txn) -> Result<Outcome, Error> {
        let left = self.left.load(Ordering::Relaxed);
        self.left.store(left.saturating_sub(1), Ordering::Relaxed);
        if left > 1 {
            return self.kv.txn(txn).await;
        }
        if left == 1 && self.last_arrives {
            drop(self.kv.txn(txn).await);
        }
        Err(Error::Unavailable("broken".to_owned()))
    }

    async fn watch(&self, _: Bytes, _: Bytes, _: Revision) -> Result<Never, Error> {
        Ok(Never)
    }

    async fn grant(&self, ttl: Duration) -> Result<LeaseId, Error> {
        self.kv.grant(ttl).await
    }

    async fn keep_alive(&self, lease: LeaseId) -> Result<(), Error> {
        self.kv.keep_alive(lease).await
    }

    async fn revoke(&self, lease: LeaseId) -> Result<(), Error> {
        self.kv.revoke(lease).await
    }
}

struct Never;

impl Watch for Never {
    async fn next(&mut self) -> Result<Batch, Error> {
        std::future::pending().await
    }
}

#[tokio::test]
async fn an_interrupted_migration_is_finished_by_the_next_one() {
    // Enough pods for several batches.
    let first = old_store(2 * MIGRATE_BATCH_MAX).await;
    let beginning = first.with(|store| store.clone());
    migrate(&first, Mode::Move).await.0.expect("migrated");
    let expected = pods(&first.with(|store| cache_of(store)));
    for last_arrives in [false, true] {
        for transactions in 1.. {
            let kv = Local::new(0);
            kv.with(|store| *store = beginning.clone());
            let breaking = Breaking { kv: kv.clone(), left: Arc::new(AtomicUsize::new(transactions)), last_arrives };
            if migrate(&breaking, Mode::Move).await.0.is_ok() {
                assert!(transactions > 5, "it has more steps than {transactions}");
                break;
            }
            if format::claim(&kv).await.is_err() {
                // No replica can become the leader before the migration is finished, and a restored store can be
                // migrated, too.
                kv.with(|store| *store = store.clone().restored(CLUSTER + 1));
            }
            migrate(&kv, Mode::Move).await.0.expect("migrated");
            assert_eq!(format::claim(&kv).await, Ok(()));
            let after = settle(&kv);
            let names = |pods: &[(String, String)]| pods.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>();
            assert_eq!(names(&pods(&after)), names(&expected), "after {transactions} transactions");
            assert!(after.keys(Kind::Pod).all(|(_, object)| !matches!(object, Object::Broken { .. })));
        }
    }
}

#[tokio::test]
async fn a_migration_is_refused_while_a_replica_leads() {
    for (key, whose) in
        [("/registry/_coord/election/scheduler", "an older"), ("/mechi-control/_coord/election/controllers", "this")]
    {
        let kv = old_store(2).await;
        let lease = kv.grant(Duration::from_secs(60)).await.expect("a lease");
        kv.txn(&Txn::new().put_leased(key, "one", lease)).await.expect("written");
        let revision = kv.with(|store| store.revision());
        let refused = migrate(&kv, Mode::Move).await.0.expect_err("a replica leads");
        assert!(
            refused.to_string().starts_with(&format!("replica \"one\" of {whose} mechi-control leads")),
            "{refused}"
        );
        assert_eq!(kv.with(|store| store.revision()), revision);
    }
}

#[tokio::test]
async fn objects_that_cannot_be_moved_stay_and_are_reported() {
    let kv = old_store(2).await;
    for (key, value) in
        [("/registry/pods/shop/text", "no JSON"), ("/registry/pods/shop/list", "[]"), ("/registry/nodes/a/b", "{}")]
    {
        kv.txn(&Txn::new().put(key, value)).await.expect("written");
    }
    // An object that cannot be parsed, but has no uid, is the control plane's and is moved as it is.
    put(&kv, "/registry/pods/shop/broken", json!({"spec": {"nodeName": 7}})).await;
    kv.txn(&Txn::new().put("/mechi-control/pods/shop/web-abc-1", "{}")).await.expect("written");
    let (dry, _) = migrate(&kv, Mode::DryRun).await;
    let (report, _) = migrate(&kv, Mode::Move).await;
    assert_eq!(dry, report);
    let report = report.expect("migrated");
    let left: Vec<&str> = report.left.keys().map(String::as_str).collect();
    assert_eq!(
        left,
        [
            "/registry/nodes/a/b",
            "/registry/pods/shop/list",
            "/registry/pods/shop/text",
            "/registry/pods/shop/web-abc-1",
        ]
    );
    assert_eq!(
        report.left["/registry/pods/shop/web-abc-1"],
        "there is another object at /mechi-control/pods/shop/web-abc-1"
    );
    assert_eq!(report.moved, 6);
    assert!(kv.with(|store| store.get(b"/mechi-control/pods/shop/broken").is_some()));
}

#[tokio::test]
async fn a_control_plane_can_start_without_the_old_objects() {
    let kv = old_store(2).await;
    let (report, _) = migrate(&kv, Mode::StartEmpty).await;
    assert_eq!(report, Ok(Report::default()));
    assert_eq!(format::claim(&kv).await, Ok(()));
    assert!(kv.with(|store| store.get(b"/registry/pods/shop/web-abc-1").is_some()));
    assert_eq!(pods(&kv.with(|store| cache_of(store))), []);
}
