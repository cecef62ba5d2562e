//! Preemption selects as few victims as possible, with the lowest priorities, and only where it helps.

use super::super::fixture::{Bench, at, node, pod};
use super::*;
use serde_json::{Value, json};

fn select_for(bench: &Bench, pod: &Value) -> Choice {
    let pod: Pod = serde_json::from_value(pod.clone()).expect("a pod");
    select(&bench.cache, &pod, &Needs::of(&pod.spec), &Constraints::default(), 1)
}

/// The node and the victims for a pod with this priority and CPU request.
fn selected(bench: &Bench, priority: i32, cpu: &str) -> Option<(String, Vec<String>)> {
    let Choice::Victims(index, victims) = select_for(bench, &pod("new", priority, cpu, "")) else { return None };
    let mut names: Vec<String> = victims.into_iter().map(|victim| victim.key.name().to_owned()).collect();
    names.sort();
    Some((bench.cache.table.node(index).metadata.name.clone(), names))
}

fn on(node: &str, victims: &[&str]) -> Option<(String, Vec<String>)> {
    Some((node.to_owned(), victims.iter().map(|name| (*name).to_owned()).collect()))
}

fn since(mut pod: Value, time: &str) -> Value {
    pod["status"] = json!({"startTime": time});
    pod
}

fn terminating(mut pod: Value) -> Value {
    pod["metadata"]["deletionTimestamp"] = json!("2026-11-22T00:00:00Z");
    pod
}

fn message(choice: Choice) -> String {
    match choice {
        Choice::Nothing { message, nomination: Nomination::Remove } => message,
        other => panic!("{other:?}"),
    }
}

#[test]
fn preemption_selects_the_fewest_victims_with_the_lowest_priorities() {
    let bench = Bench::new(&[
        node("n1", "4"),
        pod("low", 1, "1", "n1"),
        pod("lower", 0, "1", "n1"),
        pod("middle", 5, "2", "n1"),
    ]);
    assert_eq!(selected(&bench, 10, "1"), on("n1", &["lower"]));
    assert_eq!(selected(&bench, 10, "2"), on("n1", &["low", "lower"]));
    assert_eq!(selected(&bench, 10, "3"), on("n1", &["lower", "middle"]));
    assert_eq!(selected(&bench, 5, "3"), None);
    assert_eq!(selected(&bench, 0, "1"), None);
}

#[test]
fn preemption_selects_the_node_with_the_least_important_victims() {
    let mut objects = vec![
        node("n1", "2"),
        pod("one", 3, "2", "n1"),
        node("n2", "2"),
        pod("two", 2, "1", "n2"),
        pod("three", 2, "1", "n2"),
    ];
    assert_eq!(selected(&Bench::new(&objects), 9, "2"), on("n2", &["three", "two"]), "the most urgent one first");
    // Of equal pods the newest is the victim.
    assert_eq!(selected(&Bench::new(&objects), 3, "1"), on("n2", &["three"]));
    objects.extend([node("n3", "2"), pod("four", 2, "2", "n3")]);
    assert_eq!(selected(&Bench::new(&objects), 9, "2"), on("n3", &["four"]), "then how many there are");
}

#[test]
fn two_victims_with_negative_priority_cost_more_than_one() {
    let bench = Bench::new(&[
        node("n1", "2"),
        pod("one", -5, "1", "n1"),
        pod("two", -5, "1", "n1"),
        node("n2", "2"),
        pod("three", -5, "2", "n2"),
    ]);
    assert_eq!(selected(&bench, 0, "2"), on("n2", &["three"]));
}

#[test]
fn the_victim_that_started_last_is_preempted() {
    let (early, late) = ("2026-11-22T00:00:00Z", "2026-11-22T01:00:00Z");
    let bench = Bench::new(&[
        node("n1", "2"),
        since(pod("one", 1, "1", "n1"), late),
        since(pod("two", 1, "1", "n1"), early),
        node("n2", "2"),
        since(pod("three", 1, "2", "n2"), early),
    ]);
    assert_eq!(selected(&bench, 9, "1"), on("n1", &["one"]), "of one node and of all");
    assert_eq!(selected(&bench, 9, "2"), on("n2", &["three"]), "but one is less than two");
}

#[test]
fn terminating_pods_make_room_without_further_victims() {
    let less = terminating(pod("terminating", 1, "2", "n1"));
    let bench = Bench::new(&[node("n1", "4"), less.clone(), pod("low", 0, "2", "n1")]);
    assert_eq!(selected(&bench, 5, "2"), on("n1", &[]));
    assert_eq!(selected(&bench, 5, "4"), on("n1", &["low"]));
    assert_eq!(selected(&bench, 1, "2"), on("n1", &["low"]), "it is as urgent, and still there");
    // A pod that is nominated for the room waits for it, and does not preempt on another node.
    let mut nominated = pod("new", 5, "2", "");
    nominated["status"] = json!({"nominatedNodeName": "n1"});
    let bench =
        Bench::new(&[node("n1", "4"), less, pod("low", 0, "2", "n1"), node("n2", "2"), pod("lower", 0, "2", "n2")]);
    let message = " preemption: not eligible due to a terminating pod on the nominated node.".to_owned();
    assert_eq!(select_for(&bench, &nominated), Choice::Nothing { message, nomination: Nomination::Keep });
}

#[test]
fn preemption_waits_for_a_node_with_a_transaction_in_flight() {
    let mut bench = Bench::new(&[node("n1", "2"), pod("low", 0, "2", "n1")]);
    let index = bench.cache.table.index_of("n1").expect("it is there");
    bench.cache.table.set_version(index, None);
    assert_eq!(select_for(&bench, &pod("new", 1, "2", "")), Choice::AfterResponse);
    bench.put(&node("n2", "2"));
    bench.put(&pod("lower", 0, "2", "n2"));
    bench.update_cache(at(0));
    let index = bench.cache.table.index_of("n1").expect("it is there");
    bench.cache.table.set_version(index, None);
    assert_eq!(selected(&bench, 1, "2"), on("n2", &["lower"]));
}

#[test]
fn failed_preemptions_have_kubernetes_messages() {
    let mut tainted = node("n1", "8");
    tainted["spec"] = json!({"taints": [{"key": "k", "effect": "NoSchedule"}]});
    let bench = Bench::new(&[
        tainted,
        node("n2", "2"),
        pod("high", 9, "2", "n2"),
        node("n3", "2"),
        pod("high-too", 9, "1", "n3"),
        pod("low", 0, "1", "n3"),
    ]);
    let mut new = pod("new", 5, "2", "");
    assert_eq!(
        message(select_for(&bench, &new)),
        " preemption: 0/3 nodes are available: 1 Insufficient cpu, 1 No preemption victims found for incoming pod, \
         1 Preemption is not helpful for scheduling."
    );
    new["spec"]["preemptionPolicy"] = json!("Never");
    assert_eq!(message(select_for(&bench, &new)), " preemption: not eligible due to preemptionPolicy=Never.");
    assert_eq!(message(select_for(&Bench::new(&[]), &new)), "");
}

#[test]
fn preemption_is_limited_to_the_victims_of_one_transaction() {
    let mut large = node("n1", "200");
    large["status"]["allocatable"]["pods"] = json!("200");
    let mut objects = vec![large];
    objects.extend((0..=VICTIMS_MAX).map(|n| pod(&format!("p{n}"), 0, "1", "n1")));
    let bench = Bench::new(&objects);
    let left = 200 - VICTIMS_MAX - 1;
    let fits = selected(&bench, 1, &(left + VICTIMS_MAX).to_string()).expect("all but one go");
    assert_eq!(fits.1.len(), VICTIMS_MAX);
    assert_eq!(selected(&bench, 1, "200"), None);
}
