//! A preemption is applied as a whole, and not at all if anything has changed.

use super::super::fixture::{Bench, CLUSTER, at, key, node, pod};
use super::*;
use mechi_model::kv::{Outcome, Write};
use mechi_model::limits::TXN_BYTES_MAX;
use serde_json::json;

/// `high` preempts `low` on `n1`.
fn preemption(bench: &Bench) -> Preemption {
    let created = |name: &str| bench.item(&key(name)).expect("it is there").created;
    Preemption {
        pod: PodId { key: key("high"), created: created("high") },
        priority: 10,
        node: "n1".to_owned(),
        version: 0,
        victims: vec![PodId { key: key("low"), created: created("low") }],
        condition: Condition { r#type: "PodScheduled".to_owned(), ..Condition::default() },
    }
}

fn bench() -> Bench {
    Bench::new(&[node("n1", "2"), pod("low", 0, "2", "n1"), pod("high", 10, "2", "")])
}

fn txn(bench: &Bench, preemption: &Preemption, read: &[KeyValue]) -> Result<(Txn, Vec<Event>), Abandoned> {
    preemption.txn(CLUSTER, &bench.item(&preemption.pod.key).expect("it is there"), read, at(0))
}

#[test]
fn a_preemption_nominates_the_pod_and_deletes_victims_with_a_reason() {
    let mut bench = bench();
    let low = bench.item(&key("low")).expect("it is there");
    let (preemption_txn, events) = txn(&bench, &preemption(&bench), &[low]).expect("all is as it was");
    assert!(matches!(bench.store.txn(&preemption_txn), Ok(Outcome::Committed(_))));
    let (low, high) = (bench.pod("low"), bench.pod("high"));
    assert!(low.metadata.is_terminating() && low.metadata.deletion_grace_period_seconds == Some(30));
    let why = low
        .status
        .conditions
        .iter()
        .find(|condition| condition.r#type == "DisruptionTarget")
        .expect("it has the condition");
    assert_eq!((why.status.as_str(), why.reason.as_str()), ("True", BY_SCHEDULER));
    assert_eq!(why.message, "default-scheduler: preempting to accommodate a higher priority pod");
    assert_eq!(high.status.nominated_node_name, "n1");
    let uid = mechi_model::identity::assumed(key("high").to_string().as_bytes(), preemption(&bench).pod.created);
    let written: Vec<_> = events.iter().map(|event| (event.reason, event.message.clone())).collect();
    assert_eq!(written, [("Preempted", format!("Preempted by pod {uid} on node n1"))]);
}

#[test]
fn a_victim_without_a_grace_period_is_deleted() {
    let mut low = pod("low", 0, "2", "n1");
    low["spec"]["terminationGracePeriodSeconds"] = json!(0);
    let bench = Bench::new(&[node("n1", "2"), low, pod("high", 10, "2", "")]);
    let item = bench.item(&key("low")).expect("it is there");
    let (preemption_txn, _) = txn(&bench, &preemption(&bench), &[item]).expect("all is as it was");
    assert!(preemption_txn.writes().contains(&Write::Delete { key: key("low").to_string().into() }));
}

#[test]
fn a_changed_victim_is_not_preempted() {
    let mut bench = bench();
    let low = bench.item(&key("low")).expect("it is there");
    let stale =
        |preemption: &Preemption, read: &[KeyValue]| assert_eq!(txn(&bench, preemption, read), Err(Abandoned::Stale));
    stale(&preemption(&bench), &[]);
    let victims = vec![PodId { key: key("low"), created: low.created + 1 }];
    stale(&Preemption { victims, ..preemption(&bench) }, std::slice::from_ref(&low));
    stale(&Preemption { priority: 0, ..preemption(&bench) }, std::slice::from_ref(&low));
    stale(&Preemption { node: "n2".to_owned(), ..preemption(&bench) }, std::slice::from_ref(&low));
    // A guard finds a change between read and write.
    for change in [pod("low", 0, "1", "n1"), pod("high", 10, "1", "")] {
        let low = bench.item(&key("low")).expect("it is there");
        let (preemption_txn, _) = txn(&bench, &preemption(&bench), &[low]).expect("all is as it was");
        bench.put(&change);
        assert!(matches!(bench.store.txn(&preemption_txn), Ok(Outcome::Refused { .. })), "{change}");
    }
    let (preemption_txn, _) =
        txn(&bench, &preemption(&bench), &[bench.item(&key("low")).expect("it is there")]).expect("it is");
    bench.store.txn(&Txn::new().put(keys::alloc("n1"), "{}")).expect("written");
    assert!(matches!(bench.store.txn(&preemption_txn), Ok(Outcome::Refused { .. })), "another pod was placed there");
}

#[test]
fn a_preemption_that_exceeds_the_stores_limits_is_abandoned() {
    let mut low = pod("low", 0, "2", "n1");
    low["metadata"]["annotations"] = json!({"large": "x".repeat(TXN_BYTES_MAX)});
    let bench = Bench::new(&[node("n1", "2"), pod("high", 10, "2", "")]);
    let item = KeyValue {
        key: key("low").to_string().into(),
        value: low.to_string().into(),
        created: 9,
        modified: 9,
        ..KeyValue::default()
    };
    let preemption = Preemption {
        pod: PodId { key: key("high"), created: bench.item(&key("high")).expect("it is there").created },
        priority: 10,
        node: "n1".to_owned(),
        version: 0,
        victims: vec![PodId { key: key("low"), created: 9 }],
        condition: Condition::default(),
    };
    assert_eq!(txn(&bench, &preemption, &[item]), Err(Abandoned::TooLarge));
}
