//! Tests of the generator. `benches/objects.py --check` compares it with a real kube-apiserver.

use super::generator::{Generator, TICKS, Write};
use super::inventory::{Version, check_page};
use super::{EVENTS, PODS};
use crate::load::wire::{Fields, bytes};
use bytes::Bytes;
use mechi_proto::{etcdserverpb as pb, mvccpb};
use prost::Message;
use std::collections::{HashMap, HashSet};

fn writes(pods: u64) -> Vec<Write> {
    let mut generator = Generator::new(pods).unwrap();
    (1..=TICKS).flat_map(|tick| generator.jobs(tick)).flatten().collect()
}

fn live_keys(writes: &[Write], prefix: &str) -> usize {
    let is_live: HashMap<_, _> = writes.iter().map(|write| (&write.key, write.value.is_some())).collect();
    is_live.into_iter().filter(|(key, is_live)| *is_live && key.starts_with(prefix.as_bytes())).count()
}

/// The `ObjectMeta` in a stored value.
fn metadata(value: &[u8]) -> &[u8] {
    let envelope = value.strip_prefix(b"k8s\0").unwrap();
    let object = bytes(envelope, 2).unwrap();
    assert!(Fields(envelope).chain(Fields(object)).all(|field| field.is_ok()));
    bytes(object, 1).unwrap()
}

#[test]
fn a_cluster_ends_with_exactly_its_pods_and_their_owners_and_nodes() {
    for (pods, apps, nodes) in [(1, 1, 1), (95, 10, 4), (1_200, 120, 40)] {
        let writes = writes(pods as u64);
        let resources = ["pods", "deployments", "replicasets", "minions", "leases"];
        let counts = resources.map(|resource| live_keys(&writes, &format!("/registry/{resource}/")));
        assert_eq!(counts, [pods, apps, apps, nodes, nodes]);
    }
}

#[test]
fn every_run_makes_the_same_writes() {
    assert_eq!(writes(30), writes(30));
}

#[test]
fn pods_are_rewritten_and_events_are_not() {
    let writes = writes(30);
    let count = |prefix: &str| writes.iter().filter(|write| write.key.starts_with(prefix.as_bytes())).count();

    // Each of the three apps starts eleven pods, and deletes one.
    assert_eq!(count(PODS), 11 * (4 + 5 + 5) + 3);
    assert_eq!(count(EVENTS), 11 * (5 + 5 + 8) + 3);
    assert_eq!(count(EVENTS), live_keys(&writes, EVENTS));
    assert_eq!(count("/registry/leases/"), TICKS as usize);
}

#[test]
fn each_object_has_managed_fields_the_name_in_its_key_and_a_uid_of_its_own() {
    let mut uids = HashMap::new();
    for Write { key, value } in writes(120) {
        let Some(value) = value else { continue };
        let [name, uid, managed_fields] = [1, 5, 17].map(|tag| bytes(metadata(&value), tag).unwrap());

        assert!(key.ends_with(&[b"/", name].concat()), "{key:?}");
        assert!(!managed_fields.is_empty(), "{key:?}");
        assert_eq!(uids.entry(key).or_insert_with(|| uid.to_vec()), uid, "a rewrite keeps the UID");
    }
    assert_eq!(uids.values().collect::<HashSet<_>>().len(), uids.len());
}

#[test]
fn a_list_with_a_wrong_key_revision_or_size_fails() {
    let accepts = |key: &'static str, mod_revision, value: &'static str| {
        let record = mvccpb::KeyValue { key: key.into(), mod_revision, value: value.into(), ..Default::default() };
        let page = pb::RangeResponse { kvs: vec![record], ..Default::default() }.encode_to_vec();
        let expected = HashMap::from([(Bytes::from("a"), Version { revision: 2, value_bytes: 1 })]);
        check_page(&page, &mut expected.iter(), &mut pb::RangeRequest::default()).is_ok()
    };

    assert!(accepts("a", 2, "x"));
    assert_eq!([accepts("b", 2, "x"), accepts("a", 1, "x"), accepts("a", 2, "")], [false; 3]);
}
