//! Amounts of resources: fields for the common ones, a map for the others.

use mechi_model::json::Json;
use mechi_model::types::pod::{Container, PodSpec, Resources};
use serde::Deserialize as _;
use std::collections::BTreeMap;
use std::sync::Arc;

/// For the score of a node, a pod without a CPU request counts with so many thousandths of a core, as in Kubernetes.
const CPU_UNSAID: i64 = 100;

/// The same for memory, in bytes.
const MEMORY_UNSAID: i64 = 200 << 20;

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
    /// Converts a node's allocatable resources.
    pub fn of_node(resources: &Resources) -> Self {
        let mut amounts = Self::default();
        let mut others = BTreeMap::new();
        for (name, quantity) in resources {
            match name.as_str() {
                "cpu" => amounts.cpu = quantity.milli(),
                "memory" => amounts.memory = quantity.units(),
                "ephemeral-storage" => amounts.storage = quantity.units(),
                "pods" => amounts.pods = quantity.units(),
                other => {
                    others.insert(other.to_owned(), quantity.units());
                }
            }
        }
        amounts.others = (!others.is_empty()).then(|| Arc::new(others));
        amounts
    }

    /// A pod's requests: the sum over its containers, or the largest init container if that is more. A sidecar, an
    /// init container that is always restarted, runs beside all containers that start after it. The resources of
    /// the whole pod replace those of its containers, and its overhead is added.
    pub fn of_pod(spec: &PodSpec) -> Self {
        let of = |container: &Container| Self::of_node(&container.resources.requests);
        let (mut sidecars, mut during_init) = (Self::default(), Self::default());
        for container in &spec.init_containers {
            let running = sidecars.plus(&of(container));
            during_init = during_init.or_more(&running);
            if container.extra.get("restartPolicy").is_some_and(|policy| policy == "Always") {
                sidecars = running;
            }
        }
        let together = spec.containers.iter().map(of).fold(sidecars, |sum, one| sum.plus(&one));
        let read = |name: &str, path: &str| Resources::deserialize(spec.extra.get(name)?.at(path)).ok();
        let mut all = together.or_more(&during_init);
        for (name, quantity) in read("resources", "requests").unwrap_or_default() {
            match name.as_str() {
                "cpu" => all.cpu = quantity.milli(),
                "memory" => all.memory = quantity.units(),
                _ => drop(Arc::make_mut(all.others.get_or_insert_default()).insert(name, quantity.units())),
            }
        }
        Self { pods: 1, ..all.plus(&Self::of_node(&read("overhead", "").unwrap_or_default())) }
    }

    /// The CPU and memory with which a pod counts in a node's score.
    pub fn weight(&self) -> (i64, i64) {
        let or = |amount, unsaid| if amount == 0 { unsaid } else { amount };
        (or(self.cpu, CPU_UNSAID), or(self.memory, MEMORY_UNSAID))
    }

    fn merge(&self, other: &Self, merge: fn(i64, i64) -> i64) -> Self {
        let others = match (&self.others, &other.others) {
            (None, None) => None,
            (one, another) => {
                let mut merged: BTreeMap<String, i64> = one.as_deref().cloned().unwrap_or_default();
                for (name, amount) in another.iter().flat_map(|another| another.iter()) {
                    let at = merged.entry(name.clone()).or_default();
                    *at = merge(*at, *amount);
                }
                Some(Arc::new(merged))
            }
        };
        Self {
            cpu: merge(self.cpu, other.cpu),
            memory: merge(self.memory, other.memory),
            storage: merge(self.storage, other.storage),
            pods: merge(self.pods, other.pods),
            others,
        }
    }

    /// The sum.
    pub fn plus(&self, other: &Self) -> Self {
        self.merge(other, i64::saturating_add)
    }

    /// The difference.
    pub fn minus(&self, other: &Self) -> Self {
        self.merge(other, i64::saturating_sub)
    }

    fn or_more(&self, other: &Self) -> Self {
        self.merge(other, i64::max)
    }

    /// The amount of a resource without a field of its own.
    pub fn other(&self, name: &str) -> i64 {
        self.others.as_ref().and_then(|others| others.get(name).copied()).unwrap_or(0)
    }

    /// The names of the resources of which `needed` is more than this amount. Requests of 0 always fit.
    pub fn lacks(&self, needed: &Self) -> Vec<String> {
        let usual = [
            ("cpu", self.cpu, needed.cpu),
            ("memory", self.memory, needed.memory),
            ("ephemeral-storage", self.storage, needed.storage),
        ];
        let is_short = |have: i64, need: i64| need > 0 && have < need;
        let mut lacking: Vec<String> = usual
            .iter()
            .filter(|(_, have, need)| is_short(*have, *need))
            .map(|(name, ..)| (*name).to_owned())
            .collect();
        for (name, need) in needed.others.iter().flat_map(|others| others.iter()) {
            if is_short(self.other(name), *need) {
                lacking.push(name.clone());
            }
        }
        lacking
    }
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
