//! Placements are feasible, optimal and deterministic.

use super::*;
use mechi_model::kv::KeyValue;
use mechi_model::types::resource::Resource as _;
use serde_json::json;

fn node(name: &str, created: i64, cpu: &str, memory: &str, pods: u32) -> Stored<Node> {
    let node = json!({"metadata": {"name": name}, "status": {"allocatable": {"cpu": cpu, "memory": memory, "pods": pods.to_string()}}});
    let node: Node = serde_json::from_value(node).expect("a node");
    let from = KeyValue { value: node.to_stored(), created, modified: created, ..KeyValue::default() };
    Stored::read(1, &from).expect("a node")
}

fn spec(cpu: &str, memory: &str) -> PodSpec {
    let spec = json!({"containers": [{"resources": {"requests": {"cpu": cpu, "memory": memory}}}]});
    serde_json::from_value(spec).expect("a spec")
}

fn table(nodes: &[Stored<Node>]) -> Table {
    let mut table = Table::default();
    for node in nodes {
        let index = table.enter(node.clone());
        table.set_version(index, Some(1));
    }
    table
}

/// Places a pod. Returns the node's name.
fn put(table: &mut Table, spec: &PodSpec, seed: u64) -> Option<String> {
    let needs = Needs::of(spec);
    let index = table.best(spec, &needs, seed)?;
    table.take(index, &needs);
    Some(table.node(index).metadata.name.clone())
}

#[test]
fn pods_go_to_the_emptiest_node_until_all_are_full() {
    let mut table = table(&[node("small", 1, "2", "2Gi", 10), node("large", 2, "4", "4Gi", 10)]);
    let one = spec("1", "1Gi");
    let placed: Vec<_> = (0..7).map(|seed| put(&mut table, &one, seed)).collect();
    let count = |name: &str| placed.iter().flatten().filter(|other| *other == name).count();
    assert_eq!(
        (placed[0].as_deref(), count("small"), count("large"), placed[6].as_deref()),
        (Some("large"), 2, 4, None)
    );
    let reasons = table.reasons(&one, &Needs::of(&one));
    assert_eq!(
        filter::sentence(table.len(), &reasons),
        "0/2 nodes are available: 2 Insufficient cpu, 2 Insufficient memory."
    );
}

#[test]
fn ports_pod_count_and_extended_resources_limit_a_node() {
    let mut table = table(&[node("n1", 1, "4", "4Gi", 2)]);
    let mut web = spec("1", "1Gi");
    web.containers[0].ports =
        serde_json::from_value(json!([{"containerPort": 80, "hostPort": 80, "protocol": "TCP"}])).expect("ports");
    assert_eq!(put(&mut table, &web, 0).as_deref(), Some("n1"));
    assert_eq!(put(&mut table, &web, 0), None);
    assert_eq!(table.reasons(&web, &Needs::of(&web)).into_keys().collect::<Vec<_>>(), [Reason::Ports]);
    let mut gpu = spec("1", "1Gi");
    gpu.containers[0]
        .resources
        .requests
        .insert("example.com/gpu".to_owned(), mechi_model::types::quantity::Quantity::whole(1));
    assert_eq!(put(&mut table, &gpu, 0), None);
    assert_eq!(put(&mut table, &spec("1", "1Gi"), 0).as_deref(), Some("n1"));
    assert_eq!(put(&mut table, &spec("1", "1Gi"), 0), None);
    let any = spec("1", "1Gi");
    assert_eq!(table.reasons(&any, &Needs::of(&any)).into_keys().collect::<Vec<_>>(), [Reason::TooManyPods]);
}

#[test]
fn a_node_with_an_unknown_version_gets_no_pod() {
    let mut table = table(&[node("n1", 1, "4", "4Gi", 10)]);
    let index = table.index_of("n1").expect("is there");
    table.set_version(index, None);
    assert_eq!(put(&mut table, &spec("1", "1Gi"), 0), None);
    table.set_version(index, Some(7));
    assert_eq!(put(&mut table, &spec("1", "1Gi"), 0).as_deref(), Some("n1"));
}

#[test]
fn kept_scores_choose_as_new_ones_do() {
    let nodes: Vec<_> = (1..=6).map(|n| node(&format!("n{n}"), n, &n.to_string(), "4Gi", 5)).collect();
    let (mut kept, mut rescored) = (table(&nodes), table(&nodes));
    let (pod, other) = (spec("500m", "512Mi"), spec("1", "1Mi"));

    for seed in 0..40 {
        if seed == 10 {
            for table in [&mut kept, &mut rescored] {
                table.leave("n6");
                table.enter(node("n1", 1, "8", "8Gi", 9));
            }
        }
        rescored.best(&other, &Needs::of(&other), seed);
        assert_eq!(put(&mut kept, &pod, seed), put(&mut rescored, &pod, seed));
    }
}

#[test]
fn placements_are_feasible_optimal_and_independent_of_node_order() {
    use proptest::prelude::*;
    let nodes = proptest::collection::vec((1..8_i64, 1..8_i64, 1..6_u32), 1..12);
    let pods = proptest::collection::vec((0..30_i64, 0..30_i64, any::<u64>()), 0..40);
    proptest!(|(nodes in nodes, pods in pods, turn in 0..12_usize)| {
        let nodes: Vec<Stored<Node>> = nodes
            .iter()
            .enumerate()
            .map(|(n, (cpu, memory, pods))| node(&format!("n{n}"), n as i64 + 1, &cpu.to_string(), &format!("{memory}Gi"), *pods))
            .collect();
        let mut turned = nodes.clone();
        turned.rotate_left(turn % nodes.len());
        let (mut one, mut other) = (table(&nodes), table(&turned));
        for (cpu, memory, seed) in pods {
            let spec = spec(&format!("{}m", cpu * 100), &format!("{}Mi", memory * 100));
            let needs = Needs::of(&spec);
            let before = one.clone();
            let placed = put(&mut one, &spec, seed);
            prop_assert_eq!(&placed, &put(&mut other, &spec, seed));
            let fits = |name: &String| {
                let row = before.row(before.index_of(name).expect("is there"));
                row.reasons_against(&spec, &needs).is_empty()
            };
            match &placed {
                Some(name) => prop_assert!(fits(name)),
                None => prop_assert!(before.indexes.keys().all(|name| !fits(name))),
            }
            // Removing the pod restores the former state.
            if let Some(index) = placed.and_then(|name| one.index_of(&name)) {
                let mut again = one.clone();
                again.release(index, &needs);
                prop_assert_eq!(again.used(index), before.used(index));
            }
        }
    });
}
