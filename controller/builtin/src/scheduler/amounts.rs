//! Amounts of resources: fields for the common ones, a map for the others.

use mechi_model::json::Json;
use mechi_model::types::pod::{Container, PodSpec, Resources};
use serde::Deserialize as _;
use std::collections::BTreeMap;
use std::sync::Arc;

/// When nodes are scored, a pod without a CPU request is assumed to use this many thousandths of a core, as in
/// Kubernetes. Otherwise all such pods would go to the same node.
const DEFAULT_CPU_WEIGHT: i64 = 100;

/// When nodes are scored, a pod without a memory request is assumed to use this many bytes.
const DEFAULT_MEMORY_WEIGHT: i64 = 200 << 20;

/// An amount of each resource.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Amounts {
    /// Thousandths of a core.
    pub cpu: i64,
    /// Bytes of memory.
    pub memory: i64,
    /// Bytes of ephemeral storage.
    pub storage: i64,
    /// Number of pods.
    pub pods: i64,
    /// Other resources by name; most pods request none.
    pub others: Option<Arc<BTreeMap<String, i64>>>,
}

impl Amounts {
    /// Converts a list of resources, such as a node's allocatable ones.
    pub fn of_node(resources: &Resources) -> Self {
        let mut amounts = Self::default();
        for (name, quantity) in resources {
            match name.as_str() {
                "cpu" => amounts.cpu = quantity.milli(),
                "memory" => amounts.memory = quantity.units(),
                "ephemeral-storage" => amounts.storage = quantity.units(),
                "pods" => amounts.pods = quantity.units(),
                _ => amounts.set_other(name.clone(), quantity.units()),
            }
        }
        amounts
    }

    /// A pod's requests: those of its containers, unless it states requests for the whole pod, plus its overhead.
    pub fn of_pod(spec: &PodSpec) -> Self {
        let mut requests = Self::of_containers(spec);

        for (name, quantity) in read_resources(spec, "resources", "requests") {
            match name.as_str() {
                "cpu" => requests.cpu = quantity.milli(),
                "memory" => requests.memory = quantity.units(),
                _ => requests.set_other(name, quantity.units()),
            }
        }

        let overhead = Self::of_node(&read_resources(spec, "overhead", ""));
        Self { pods: 1, ..requests.plus(&overhead) }
    }

    /// The most that a pod's containers request at any one time.
    fn of_containers(spec: &PodSpec) -> Self {
        let requests = |container: &Container| Self::of_node(&container.resources.requests);

        // Init containers run one after the other. But a sidecar keeps running beside all containers after it.
        let mut sidecars = Self::default();
        let mut init_peak = Self::default();
        for container in &spec.init_containers {
            let running = sidecars.plus(&requests(container));
            init_peak = init_peak.max_each(&running);

            let is_sidecar = container.extra.get("restartPolicy").is_some_and(|policy| policy == "Always");
            if is_sidecar {
                sidecars = running;
            }
        }

        let after_init = spec.containers.iter().fold(sidecars, |sum, container| sum.plus(&requests(container)));
        after_init.max_each(&init_peak)
    }

    /// The CPU and memory that a pod is assumed to use when nodes are scored: its requests, or else the defaults.
    pub fn weight(&self) -> (i64, i64) {
        let cpu = if self.cpu == 0 { DEFAULT_CPU_WEIGHT } else { self.cpu };
        let memory = if self.memory == 0 { DEFAULT_MEMORY_WEIGHT } else { self.memory };
        (cpu, memory)
    }

    /// The sum.
    pub fn plus(&self, other: &Self) -> Self {
        self.combine(other, i64::saturating_add)
    }

    /// The difference.
    pub fn minus(&self, other: &Self) -> Self {
        self.combine(other, i64::saturating_sub)
    }

    /// The larger amount of each resource.
    fn max_each(&self, other: &Self) -> Self {
        self.combine(other, i64::max)
    }

    /// Applies an operation to the two amounts of each resource.
    fn combine(&self, other: &Self, operation: fn(i64, i64) -> i64) -> Self {
        let mut result = Self {
            cpu: operation(self.cpu, other.cpu),
            memory: operation(self.memory, other.memory),
            storage: operation(self.storage, other.storage),
            pods: operation(self.pods, other.pods),
            others: self.others.clone(),
        };
        for (name, &amount) in other.all_others() {
            result.set_other(name.clone(), operation(self.other(name), amount));
        }
        result
    }

    /// The amount of a resource without a field of its own.
    pub fn other(&self, name: &str) -> i64 {
        self.others.as_ref().and_then(|others| others.get(name).copied()).unwrap_or(0)
    }

    fn all_others(&self) -> impl Iterator<Item = (&String, &i64)> {
        self.others.iter().flat_map(|others| others.iter())
    }

    fn set_other(&mut self, name: String, amount: i64) {
        Arc::make_mut(self.others.get_or_insert_default()).insert(name, amount);
    }

    /// The names of the resources for which `needed` exceeds the amount in `self`. Requests of 0 always fit.
    pub fn lacks(&self, needed: &Self) -> Vec<String> {
        let mut lacking = Vec::new();
        let mut compare = |name: &str, available: i64, requested: i64| {
            if requested > 0 && available < requested {
                lacking.push(name.to_owned());
            }
        };

        compare("cpu", self.cpu, needed.cpu);
        compare("memory", self.memory, needed.memory);
        compare("ephemeral-storage", self.storage, needed.storage);
        for (name, &requested) in needed.all_others() {
            compare(name, self.other(name), requested);
        }
        lacking
    }
}

/// Reads a list of resources from a field that [`PodSpec`] keeps as raw JSON. `path` leads into the field, and is empty
/// for the field itself. A list that cannot be parsed is returned empty.
fn read_resources(spec: &PodSpec, field: &str, path: &str) -> Resources {
    let list = spec.extra.get(field).and_then(|value| Resources::deserialize(value.at(path)).ok());
    list.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_model::types::quantity::Quantity;

    fn container(cpu: &str, gpus: i64) -> Container {
        let mut container = Container::default();
        let requests = &mut container.resources.requests;
        requests.insert("cpu".to_owned(), cpu.parse().expect("an amount"));
        if gpus > 0 {
            requests.insert("example.com/gpu".to_owned(), Quantity::whole(gpus));
        }
        container
    }

    #[test]
    fn the_resources_of_a_whole_pod_replace_its_containers_and_its_overhead_is_added() {
        let of = |more: serde_json::Value| {
            let mut spec: PodSpec = serde_json::from_value(more).expect("a spec");
            spec.containers = vec![container("1", 0)];
            let amounts = Amounts::of_pod(&spec);
            (amounts.cpu, amounts.memory, amounts.other("hugepages-2Mi"))
        };
        let requests = serde_json::json!({"cpu": "3", "hugepages-2Mi": "4"});
        assert_eq!(of(serde_json::json!({"resources": {"requests": requests}})), (3_000, 0, 4));
        assert_eq!(of(serde_json::json!({"overhead": {"cpu": "250m", "memory": "5"}})), (1_250, 5, 0));
    }

    #[test]
    fn a_pod_requests_the_sum_of_its_containers_or_the_largest_init_container() {
        let spec = PodSpec {
            init_containers: vec![container("3", 0), container("1", 1)],
            containers: vec![container("500m", 1), container("1", 1)],
            ..Default::default()
        };
        let needed = Amounts::of_pod(&spec);
        assert_eq!((needed.cpu, needed.other("example.com/gpu"), needed.pods), (3_000, 2, 1));
        let node = Amounts { cpu: 2_000, pods: 5, ..Amounts::default() };
        assert_eq!(node.lacks(&needed), ["cpu", "example.com/gpu"]);
        assert_eq!(needed.plus(&needed).minus(&needed), needed);
        assert!(Amounts::default().lacks(&Amounts { pods: 1, ..Amounts::default() }).is_empty());
    }
}
