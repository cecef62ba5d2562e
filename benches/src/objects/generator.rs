//! Decides which objects are written when.
//!
//! The cluster grows in [`TICKS`] ticks, each of which stands for ten seconds. A tick adds an equal share of the apps
//! and of the nodes, and renews the lease of every node. An app is a Deployment with its ReplicaSet and pods. The
//! number of ticks is fixed, so a small cluster has the same mix of writes as a large one.

use super::PODS;
use super::template::{self, Identity, Recorded};
use anyhow::Result;
use bytes::Bytes;
use mechi_harness::rng::Rng;

pub(super) const TICKS: u64 = 100;
const TICK_SECONDS: u64 = 10;

/// kube-apiserver compacts, and a kubelet reports an unchanged node, every five minutes.
pub(super) const FIVE_MINUTES_TICKS: u64 = 300 / TICK_SECONDS;

const PODS_PER_APP: u64 = 10;
const PODS_PER_NODE: u64 = 30;
const APPS_PER_NAMESPACE: u64 = 10;

/// The status of a ReplicaSet and of its Deployment is rewritten whenever this many further pods are ready.
const PODS_PER_PROGRESS: u64 = 2;

/// The kinds of apps in `templates.txt`.
const WORKLOADS: [&str; 3] = ["worker", "service", "frontend"];

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Write {
    pub key: Bytes,
    /// `None` deletes the key.
    pub value: Option<Bytes>,
}

/// Writes that must be sent in order. The jobs of one tick have no key in common.
pub(super) type Job = Vec<Write>;

pub(super) struct Generator {
    recorded: Vec<Recorded>,
    pods: u64,
    rng: Rng,
}

impl Generator {
    /// A cluster that ends with exactly `pods` pods.
    pub(super) fn new(pods: u64) -> Result<Self> {
        Ok(Self { recorded: template::recorded()?, pods, rng: Rng::new(6) })
    }

    /// The jobs of a tick, which counts from 1 to [`TICKS`].
    pub(super) fn jobs(&mut self, tick: u64) -> Vec<Job> {
        let old_nodes = self.count_after(tick - 1, PODS_PER_NODE);
        let nodes = self.count_after(tick, PODS_PER_NODE);
        let mut jobs = Vec::new();

        for app in self.count_after(tick - 1, PODS_PER_APP)..self.count_after(tick, PODS_PER_APP) {
            jobs.push(self.deploy(app, nodes, tick));
        }

        for node in 0..nodes {
            let identity = Identity { node, seconds: tick * TICK_SECONDS + node % TICK_SECONDS, ..Identity::default() };
            if node >= old_nodes || (node + tick).is_multiple_of(FIVE_MINUTES_TICKS) {
                jobs.push(self.step("node", identity));
            }
            jobs.push(self.step("lease", identity));
        }
        jobs
    }

    /// How many apps or nodes with `pods_each` pods exist after a tick.
    fn count_after(&self, tick: u64, pods_each: u64) -> u64 {
        (self.pods * tick).div_ceil(TICKS * pods_each)
    }

    /// Creates an app and starts its pods. Its first pod is deleted and replaced.
    fn deploy(&mut self, app: u64, nodes: u64, tick: u64) -> Job {
        let workload = WORKLOADS[app as usize % WORKLOADS.len()];
        let replicas = PODS_PER_APP.min(self.pods - app * PODS_PER_APP);
        let namespace = app / APPS_PER_NAMESPACE;
        let mut identity = Identity { namespace, app, seconds: tick * TICK_SECONDS, ..Identity::default() };
        let mut job = self.step(&format!("{workload}/create"), identity);

        for replica in 0..=replicas {
            identity.pod = app * (PODS_PER_APP + 1) + replica;
            identity.node = self.rng.below(nodes);
            identity.seconds += 1;
            job.extend(self.step(&format!("{workload}/pod"), identity));

            if replica == 0 {
                let pod = job.iter().find(|write| write.key.starts_with(PODS.as_bytes())).expect("the step has a pod");
                job.push(Write { key: pod.key.clone(), value: None });
            }
            if replica.is_multiple_of(PODS_PER_PROGRESS) {
                job.extend(self.step(&format!("{workload}/progress"), identity));
            }
        }
        job
    }

    fn step(&mut self, step: &str, mut identity: Identity) -> Job {
        let mut job = Vec::new();
        for recorded in self.recorded.iter().filter(|recorded| recorded.step == step) {
            identity.write = self.rng.next_u64();
            job.push(Write { key: recorded.key.fill(&identity), value: Some(recorded.value.fill(&identity)) });
        }

        assert!(!job.is_empty(), "templates.txt lacks the step {step}");
        job
    }
}
