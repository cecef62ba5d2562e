//! Objects are validated, changed and refused as in Kubernetes, with its messages.

use super::*;
use crate::keys;
use crate::kv::Local;
use crate::types::node::Node;
use crate::types::pod::Pod;
use crate::types::resource::Resource as _;
use crate::types::workload::Deployment;
use serde_json::{Value, json};

const CLUSTER: u64 = 0xfeed_beef_0123_4567;
const NOW: Time = Time(1_800_000_000);

async fn store() -> (Local, Api<Local>) {
    let kv = Local::new(CLUSTER);
    let api = Api::new(kv.clone());
    let namespace = read::<Namespace>(br#"{"metadata": {"name": "default"}}"#, true).expect("a namespace");
    api.create(namespace, NOW).await.expect("made");
    (kv, api)
}

fn object<T: Rules>(value: Value) -> T {
    read(value.to_string().as_bytes(), true).expect("an object")
}

fn pod(name: &str) -> Pod {
    object(json!({
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"containers": [{"name": "c", "image": "i"}]},
    }))
}

fn deployment(labels: &Value) -> Value {
    json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {
            "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}},
        },
    })
}

/// Whether nothing was written after revision `since`.
fn untouched(kv: &Local, since: i64) -> bool {
    kv.with(|store| store.revision()) == since
}

#[tokio::test]
async fn an_object_is_created_read_updated_and_deleted() {
    let (kv, api) = store().await;
    let made = api.create(object::<Deployment>(deployment(&json!({"app": "web"}))), NOW).await.expect("made");
    assert_eq!(
        (made.metadata.generation, made.spec.replicas, made.spec.strategy.r#type.as_str()),
        (1, Some(1), "RollingUpdate")
    );
    assert_eq!(made.metadata.uid.len(), 36);
    let read: Stored<Deployment> = api.get("default", "web").await.expect("read");
    assert_eq!((&*read, read.modified), (&*made, made.modified));

    let scaled = api.modify("default", "web", UpdateScope::Spec, |web: &mut Deployment| {
        web.spec.replicas = Some(3);
        Ok(())
    });
    let scaled = scaled.await.expect("changed");
    assert_eq!((scaled.metadata.generation, scaled.metadata.uid == made.metadata.uid), (2, true));
    let at = kv.with(|store| store.revision());
    let again = api.modify("default", "web", UpdateScope::Spec, |web: &mut Deployment| {
        web.spec.replicas = Some(3);
        web.status.replicas = 9;
        Ok(())
    });
    assert_eq!((again.await.expect("nothing to do").metadata.generation, untouched(&kv, at)), (2, true));
    let told = api.modify("default", "web", UpdateScope::Status, |web: &mut Deployment| {
        (web.status.replicas, web.spec.replicas) = (2, Some(7));
        Ok(())
    });
    let told = told.await.expect("changed");
    assert_eq!((told.status.replicas, told.spec.replicas, told.metadata.generation), (2, Some(3), 2));

    assert_eq!(api.list::<Deployment>("default").await.expect("listed").len(), 1);
    assert_eq!(api.delete::<Deployment>("default", "web", &Deletion::default(), NOW).await, Ok(true));
    let gone = api.get::<Deployment>("default", "web").await.expect_err("gone");
    assert_eq!((gone.code, gone.message.as_str()), (404, "deployments.apps \"web\" not found"));
}

#[tokio::test]
async fn invalid_objects_are_refused_with_kubernetes_messages_and_not_written() {
    let (kv, api) = store().await;
    api.create(pod("one"), NOW).await.expect("made");
    let at = kv.with(|store| store.revision());

    let mut typed = deployment(&json!({"app": "web"}));
    typed["spec"]["replicas"] = json!("three");
    let wrong = read::<Deployment>(typed.to_string().as_bytes(), true).expect_err("a wrong type");
    assert_eq!(
        (wrong.code, wrong.message.as_str()),
        (
            400,
            "Deployment in version \"v1\" cannot be handled as a Deployment: json: cannot unmarshal string into Go struct field \
             DeploymentSpec.spec.replicas of type int32"
        )
    );

    let unknown = read::<Pod>(br#"{"spec": {"containres": []}}"#, true).expect_err("an unknown field");
    assert!(unknown.message.ends_with("strict decoding error: unknown field \"spec.containres\""), "{unknown}");
    assert!(read::<Pod>(br#"{"spec": {"containres": []}}"#, false).is_ok());

    let mismatch =
        api.create(object::<Deployment>(deployment(&json!({"app": "db"}))), NOW).await.expect_err("does not match");
    assert_eq!(
        (mismatch.code, mismatch.message.as_str()),
        (
            422,
            "Deployment.apps \"web\" is invalid: spec.template.metadata.labels: Invalid value: {\"app\":\"db\"}: \
             `selector` does not match template `labels`"
        )
    );

    let twice = api.create(pod("one"), Time(NOW.0 + 1)).await.expect_err("is there");
    assert_eq!((twice.code, twice.message.as_str()), (409, "pods \"one\" already exists"));

    let mut elsewhere = pod("two");
    "nowhere".clone_into(&mut elsewhere.metadata.namespace);
    let elsewhere = api.create(elsewhere, NOW).await.expect_err("no namespace");
    assert_eq!((elsewhere.code, elsewhere.message.as_str()), (404, "namespaces \"nowhere\" not found"));

    let quantity = json!({"metadata": {"name": "q", "namespace": "default"}, "spec": {"containers": [
        {"name": "c", "image": "i", "resources": {"requests": {"cpu": "lots"}}}]}});
    let quantity = read::<Pod>(quantity.to_string().as_bytes(), true).expect_err("no amount");
    assert!(quantity.message.contains("quantities must match the regular expression"), "{quantity}");

    let many = json!({"metadata": {"name": "Bad_Name", "namespace": "default"}, "spec": {
        "preemptionPolicy": "Sometimes", "containers": [{"name": "c", "image": "i"}, {"name": "c"}]}});
    let many = api.create(object::<Pod>(many), NOW).await.expect_err("several errors");
    for part in [
        "Pod \"Bad_Name\" is invalid: [metadata.name: Invalid value",
        "spec.containers[1].image: Required value",
        "spec.containers[1].name: Duplicate value: \"c\"",
        "spec.preemptionPolicy: Unsupported value: \"Sometimes\": supported values: \"PreemptLowerPriority\", \"Never\"",
    ] {
        assert!(many.message.contains(part), "{many}");
    }
    let mut bound = pod("three");
    "n1".clone_into(&mut bound.spec.node_name);
    assert_eq!(api.create(bound, NOW).await.expect_err("only a bind").code, 422);
    assert!(untouched(&kv, at), "something was written");
}

#[tokio::test]
async fn a_field_without_effect_must_have_kubernetes_type() {
    let (kv, api) = store().await;
    let json = br#"{"metadata": {"name": "p", "namespace": "default"}, "spec": {"volumes": "not a list"}}"#;
    for strict in [true, false] {
        let wrong = read::<Pod>(json, strict).expect_err("a later version could not read it");
        assert_eq!(
            (wrong.code, wrong.message.as_str()),
            (
                400,
                "Pod in version \"v1\" cannot be handled as a Pod: json: cannot unmarshal string into Go struct field \
                 PodSpec.spec.volumes of type []"
            )
        );
    }
    // An object that is stored like this can still be read.
    kv.txn(&Txn::new().put("/mechi-control/pods/default/p", &json[..])).await.expect("written");
    assert_eq!(api.get::<Pod>("default", "p").await.expect("read").spec.extra["volumes"], "not a list");
}

#[tokio::test]
async fn an_unparsable_object_is_skipped_reported_and_can_be_deleted() {
    let (kv, api) = store().await;
    api.create(pod("good"), NOW).await.expect("made");
    let bad = r#"{"metadata": {"uid": "u"}, "spec": {"containers": [{"name": 7}]}}"#;
    let txn = Txn::new().put("/mechi-control/pods/other/bad", bad).put("/mechi-control/nodes/bad", "no JSON");
    kv.txn(&txn).await.expect("written");
    assert_eq!(api.list::<Pod>("").await.expect("listed").len(), 1);
    let listing = api.list_all::<Pod>("").await.expect("listed");
    assert_eq!((listing.objects.len(), listing.unreadable.len()), (1, 1));
    let Unreadable { key, why } = &listing.unreadable[0];
    assert_eq!(key, "/mechi-control/pods/other/bad");
    assert!(why.contains("Container.spec.containers.name of type string"), "{why}");
    let read = api.get::<Pod>("other", "bad").await.expect_err("it cannot be read");
    assert!(
        read.code == 500 && read.message.starts_with("pods \"bad\" cannot be read from /mechi-control/pods/other/bad"),
        "{read}"
    );

    let meant = |uid: &str| Deletion { uid: Some(uid.to_owned()), ..Deletion::default() };
    assert_eq!(api.delete::<Pod>("other", "bad", &meant("another"), NOW).await.expect_err("another one").code, 409);
    assert_eq!(api.delete::<Pod>("other", "bad", &meant("u"), NOW).await, Ok(true));
    assert_eq!(api.delete::<Node>("", "bad", &Deletion::default(), NOW).await, Ok(true));
    assert_eq!(api.list_all::<Node>("").await.expect("listed").unreadable, []);
    assert!(kv.with(|store| store.get(keys::alloc("bad").as_bytes()).is_some()), "placements on it are refused");
}

#[tokio::test]
async fn a_pod_that_was_stored_without_defaults_can_be_labelled() {
    let (kv, api) = store().await;
    let bare = json!({"metadata": {"name": "bare", "namespace": "default"}, "spec": {"containers": [
        {"name": "c", "image": "i", "ports": [{"containerPort": 80}]}]}});
    kv.txn(&Txn::new().put("/mechi-control/pods/default/bare", bare.to_string())).await.expect("written");
    let labelled = api.modify("default", "bare", UpdateScope::Spec, |pod: &mut Pod| {
        pod.metadata.labels.insert("a".to_owned(), "b".to_owned());
        Ok(())
    });
    assert_eq!(labelled.await.expect("only a label changes").metadata.labels["a"], "b");
}

#[tokio::test]
async fn an_object_with_a_missing_owner_is_refused() {
    let (_, api) = store().await;
    let web = api.create(object::<Deployment>(deployment(&json!({"app": "web"}))), NOW).await.expect("made");
    let owned = |uid: &str| {
        let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web", "uid": uid});
        object::<Pod>(json!({
            "metadata": {"name": "owned", "namespace": "default", "ownerReferences": [owner]},
            "spec": {"containers": [{"name": "c", "image": "i"}]},
        }))
    };
    let refused = api.create(owned("of-another"), NOW).await.expect_err("no such owner");
    assert!(refused.message.contains("metadata.ownerReferences[0].uid: Invalid value: \"of-another\""), "{refused}");
    assert!(api.create(owned(&web.metadata.uid), NOW).await.is_ok());
}

#[tokio::test]
async fn a_terminating_namespace_accepts_no_new_objects() {
    let (kv, api) = store().await;
    assert_eq!(api.delete::<Namespace>("", "default", &Deletion::default(), NOW).await, Ok(false));
    let at = kv.with(|store| store.revision());
    let late = api.create(pod("late"), NOW).await.expect_err("the namespace goes");
    assert_eq!(
        (late.code, late.message.as_str()),
        (
            403,
            "pods \"late\" is forbidden: unable to create new content in namespace default because it is being terminated"
        )
    );
    assert!(untouched(&kv, at));
    // The namespace goes when its finalizers are removed.
    let emptied = api.modify("", "default", UpdateScope::Spec, |namespace: &mut Namespace| {
        namespace.spec.finalizers.clear();
        Ok(())
    });
    emptied.await.expect("changed");
}

#[tokio::test]
async fn a_bound_pod_terminates_gracefully_and_an_unbound_one_is_deleted_at_once() {
    let (kv, api) = store().await;
    api.create(pod("free"), NOW).await.expect("made");
    assert_eq!(api.delete::<Pod>("default", "free", &Deletion::default(), NOW).await, Ok(true));

    api.create(pod("bound"), NOW).await.expect("made");
    let held: Stored<Pod> = api.get("default", "bound").await.expect("read");
    let mut bound = held.to_object();
    "n1".clone_into(&mut bound.spec.node_name);
    let bind = Txn::new().guard(change::seen(&held)).put(bound.key().to_string(), bound.to_stored());
    kv.txn(&bind).await.expect("bound");
    assert_eq!(api.delete::<Pod>("default", "bound", &Deletion::default(), NOW).await, Ok(false));
    let going: Stored<Pod> = api.get("default", "bound").await.expect("still there");
    assert_eq!(
        (going.metadata.deletion_timestamp, going.metadata.deletion_grace_period_seconds),
        (Some(Time(NOW.0 + 30)), Some(30))
    );
    // A second deletion changes nothing; one without a grace period deletes the pod at once.
    let at = kv.with(|store| store.revision());
    assert_eq!(api.delete::<Pod>("default", "bound", &Deletion::default(), Time(NOW.0 + 5)).await, Ok(false));
    assert!(untouched(&kv, at));
    let now = Deletion { grace: Some(0), ..Deletion::default() };
    assert_eq!(api.delete::<Pod>("default", "bound", &now, NOW).await, Ok(true));
}

#[tokio::test]
async fn a_deletion_with_a_uid_spares_a_new_object_of_the_same_name() {
    let (_, api) = store().await;
    let first = api.create(pod("one"), NOW).await.expect("made");
    api.delete::<Pod>("default", "one", &Deletion::default(), NOW).await.expect("deleted");
    let second = api.create(pod("one"), NOW).await.expect("made again");
    assert_ne!(first.metadata.uid, second.metadata.uid);
    let old = Deletion { uid: Some(first.metadata.uid.clone()), ..Deletion::default() };
    assert_eq!(api.delete::<Pod>("default", "one", &old, NOW).await.expect_err("another one").code, 409);
}

#[tokio::test]
async fn changes_of_a_nodes_resources_rewrite_its_allocation_key() {
    let (kv, api) = store().await;
    let node = json!({"metadata": {"name": "n1"}, "status": {"capacity": {"cpu": "4", "pods": "10"}}});
    api.create(object::<Node>(node), NOW).await.expect("made");
    let version = || kv.with(|store| store.get(keys::alloc("n1").as_bytes()).map(|now| now.version));
    assert_eq!(version(), Some(1));
    let cordon = api.modify("", "n1", UpdateScope::Spec, |node: &mut Node| {
        node.spec.unschedulable = true;
        Ok(())
    });
    cordon.await.expect("changed");
    assert_eq!(version(), Some(2));
    let state = |cpu: &'static str, reason: &'static str| {
        api.modify("", "n1", UpdateScope::Status, move |node: &mut Node| {
            node.status.allocatable.insert("cpu".to_owned(), cpu.parse().expect("an amount"));
            let ready = crate::types::meta::Condition {
                r#type: "Ready".to_owned(),
                reason: reason.to_owned(),
                ..Default::default()
            };
            crate::types::meta::set_condition(&mut node.status.conditions, ready, NOW);
            Ok(())
        })
    };
    state("4", "one").await.expect("changed");
    assert_eq!(version(), Some(2));
    state("2", "two").await.expect("changed");
    assert_eq!(version(), Some(3));
    api.delete::<Node>("", "n1", &Deletion::default(), NOW).await.expect("deleted");
    assert_eq!(version(), Some(4));
}
