//! After interruptions and compactions the cache equals the store.

use super::*;
use crate::kv::memory::Memory;
use crate::kv::{Error, Txn};
use crate::types::meta::{ObjectMeta, OwnerReference};
use crate::types::node::Node;
use crate::types::resource::Resource;
use crate::{keys, kv};

const CLUSTER: u64 = 0xfeed_beef_0123_4567;

fn pod(namespace: &str, name: &str, node: &str, owner: Option<&str>) -> Pod {
    let owner = owner.map(|uid| OwnerReference {
        kind: Kind::ReplicaSet.name().to_owned(),
        name: "web".to_owned(),
        uid: uid.to_owned(),
        controller: true,
        ..Default::default()
    });
    let mut pod = Pod {
        metadata: ObjectMeta {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            owner_references: owner.into_iter().collect(),
            ..Default::default()
        },
        ..Default::default()
    };
    node.clone_into(&mut pod.spec.node_name);
    pod
}

fn put(store: &mut Memory, object: &impl Resource) {
    let txn = Txn::new().put(object.key().to_string(), object.to_stored());
    assert!(matches!(store.txn(&txn), Ok(kv::Outcome::Committed(_))));
}

/// Answers the reflector's next request. Returns the changes.
fn turn(store: &Memory, reflector: &mut Reflector<Cache>, cache: &mut Cache) -> Result<Changes, Error> {
    match reflector.next_request(cache) {
        Request::List(range) => reflector.listed(cache, store.range(&range)).map(Option::unwrap_or_default),
        Request::Watch(from) => {
            let (key, end) = (keys::ROOT.into(), keys::prefix_end(keys::ROOT).into());
            reflector.watched(cache, store.events(&key, &end, from, 1))
        }
    }
}

fn until_equal(store: &Memory, reflector: &mut Reflector<Cache>, cache: &mut Cache) {
    for _ in 0..10_000 {
        if reflector.is_watching() && cache.at() == store.revision() {
            return assert_equal(store, cache);
        }
        let _ = turn(store, reflector, cache);
    }
    panic!("the cache is at {}, the store at {}", cache.at(), store.revision());
}

/// The cache equals one that was filled by a new list, including its indexes.
fn assert_equal(store: &Memory, cache: &Cache) {
    let range = kv::Range { key: keys::ROOT.into(), end: keys::prefix_end(keys::ROOT).into(), limit: 0, revision: 0 };
    let page = store.range(&range).expect("now is never compacted");
    let (mut fresh, mut staged) = (Cache::default(), Staged::default());
    fresh.stage(&mut staged, page.cluster_id, page.items);
    fresh.replace(staged, page.cluster_id, page.revision);
    assert_eq!(format!("{cache:?}"), format!("{fresh:?}"));
}

#[test]
fn indexes_follow_updates_and_deletions() {
    let mut store = Memory::new(CLUSTER);
    let (mut reflector, mut cache) = (Reflector::default(), Cache::default());
    put(&mut store, &pod("a", "one", "", Some("web-1")));
    put(&mut store, &pod("a", "two", "n1", Some("web-1")));
    put(&mut store, &pod("b", "one", "n1", None));
    until_equal(&store, &mut reflector, &mut cache);
    let names = |pods: &mut dyn Iterator<Item = &Stored<Pod>>| -> Vec<String> {
        pods.map(|pod| format!("{}/{}", pod.metadata.namespace, pod.metadata.name)).collect()
    };
    assert_eq!(names(&mut cache.owned_by::<Pod>("web-1")), ["a/one", "a/two"]);
    assert_eq!(names(&mut cache.on_node("n1")), ["a/two", "b/one"]);
    assert_eq!(names(&mut cache.in_namespace::<Pod>("a")), ["a/one", "a/two"]);
    assert_eq!((cache.all::<Pod>().count(), cache.all::<Node>().count()), (3, 0));
    let one = cache.get::<Pod>("a", "one").expect("is there");
    assert_eq!((one.created, one.metadata.resource_version.as_str()), (2, "2"));
    assert_eq!(
        one.metadata.uid,
        crate::identity::assumed(b"/mechi-control/pods/a/one", 2),
        "it was stored without one"
    );

    put(&mut store, &pod("a", "one", "n2", None));
    store.txn(&Txn::new().delete("/mechi-control/pods/a/two")).expect("written");
    until_equal(&store, &mut reflector, &mut cache);
    assert_eq!(names(&mut cache.owned_by::<Pod>("web-1")), Vec::<String>::new());
    assert_eq!(
        (names(&mut cache.on_node("n1")), names(&mut cache.on_node("n2"))),
        (vec!["b/one".to_owned()], vec!["a/one".to_owned()])
    );
}

#[test]
fn an_unparsable_object_is_kept_with_the_reason() {
    let mut store = Memory::new(CLUSTER);
    let (mut reflector, mut cache) = (Reflector::default(), Cache::default());
    let broken = Txn::new()
        .put("/mechi-control/pods/a/bad", r#"{"spec": {"nodeName": 7}}"#)
        .put("/mechi-control/_coord/alloc/n1", "");
    store.txn(&broken).expect("written");
    until_equal(&store, &mut reflector, &mut cache);
    let Some(Object::Broken { why, .. }) = cache.object(&ObjectKey::new(Kind::Pod, "a", "bad")) else {
        panic!("it is broken");
    };
    assert!(why.contains("PodSpec.spec.nodeName of type string"), "{why}");
    assert!(cache.get::<Pod>("a", "bad").is_none() && cache.coord(&keys::alloc("n1")).is_some());
}

#[test]
fn a_relist_after_a_compaction_reports_only_changes() {
    let mut store = Memory::new(CLUSTER);
    let (mut reflector, mut cache) = (Reflector::default(), Cache::default());
    for name in ["one", "two", "three"] {
        put(&mut store, &pod("a", name, "", None));
    }
    until_equal(&store, &mut reflector, &mut cache);
    put(&mut store, &pod("a", "two", "n1", None));
    store.txn(&Txn::new().delete("/mechi-control/pods/a/three")).expect("written");
    store.compact(store.revision());
    assert!(matches!(turn(&store, &mut reflector, &mut cache), Err(Error::Compacted(_))));
    assert_eq!((reflector.is_watching(), reflector.relists(), cache.all::<Pod>().count()), (false, 1, 3));
    let changes = loop {
        let changes = turn(&store, &mut reflector, &mut cache).expect("answered");
        if reflector.is_watching() {
            break changes;
        }
    };
    let mut names_changed: Vec<_> = changes.objects.iter().map(|change| change.key.name()).collect();
    names_changed.sort_unstable();
    assert_eq!((names_changed, cache.at()), (vec!["three", "two"], store.revision()));
    assert_equal(&store, &cache);
}

#[test]
fn a_list_from_a_lagging_member_is_refused() {
    let mut store = Memory::new(CLUSTER);
    put(&mut store, &pod("a", "one", "", None));
    let lagging = store.clone();
    put(&mut store, &pod("a", "two", "", None));
    let (mut reflector, mut cache) = (Reflector::default(), Cache::default());
    until_equal(&store, &mut reflector, &mut cache);
    reflector.relist();
    assert!(matches!(turn(&lagging, &mut reflector, &mut cache), Err(Error::Unavailable(_))));
    until_equal(&store, &mut reflector, &mut cache);
}

#[test]
fn another_cluster_at_the_same_address_replaces_the_cache() {
    let mut store = Memory::new(CLUSTER);
    put(&mut store, &pod("a", "one", "", None));
    put(&mut store, &pod("a", "one", "", None));
    let (mut reflector, mut cache) = (Reflector::default(), Cache::default());
    until_equal(&store, &mut reflector, &mut cache);
    let other = Memory::new(CLUSTER + 0x1_0000);
    reflector.relist();
    until_equal(&other, &mut reflector, &mut cache);
    assert_eq!((cache.all::<Pod>().count(), cache.at()), (0, 1));
}

#[test]
fn the_cache_converges_to_the_store_under_faults() {
    use proptest::prelude::*;
    let step = (0..8_u8, 0..6_u8, 0..3_u8);
    proptest!(|(steps in proptest::collection::vec(step, 0..120))| {
        let mut store = Memory::new(CLUSTER);
        let (mut reflector, mut cache) = (Reflector::default(), Cache::default());
        for (what, name, node) in steps {
            let name = format!("p{name}");
            match what {
                0..3 => put(&mut store, &pod("a", &name, ["", "n1", "n2"][node as usize], Some(["w0", "w1", "w2"][node as usize]))),
                3 => drop(store.txn(&Txn::new().delete(format!("/mechi-control/pods/a/{name}")))),
                4 => store.compact(store.revision() - i64::from(node)),
                5 => reflector.relist(),
                _ => drop(turn(&store, &mut reflector, &mut cache)),
            }
        }
        until_equal(&store, &mut reflector, &mut cache);
    });
}
