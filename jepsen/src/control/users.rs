//! Users: they create, scale, roll out, pause and delete Deployments, delete pods and nodes, and cordon nodes.
//!
//! Each user has its own Deployments, so that the last acknowledged request decides their final state. A request without an
//! answer is repeated before the state is checked.

use super::plane::NODE_CPU;
use super::record::Record;
use crate::limits::{
    CORDONED_PER_USER_MAX, DEPLOYMENTS_PER_USER_MAX, NODES_PER_DELETION, NODES_PER_URGENT, REPLICAS_MAX, REQUEST_MAX,
    URGENT_USERS_MAX,
};
use anyhow::{Context, Result, ensure};
use mechi_controller::api::change::{Deletion, UpdateScope};
use mechi_controller::api::defaults::{NOT_READY, UNREACHABLE};
use mechi_controller::api::status::Status;
use mechi_controller::api::{Api, read};
use mechi_controller::kv::Etcd;
use mechi_controller::types::node::{Namespace, Node};
use mechi_controller::types::pod::Pod;
use mechi_controller::types::time::Time;
use mechi_controller::types::workload::Deployment;
use mechi_harness::rng::Rng;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The namespace of all Deployments.
pub(super) const NAMESPACE: &str = "default";

/// A Deployment whose pods fit on no node. They must stay pending, with a reason.
pub(super) const GIANT: &str = "giant";

/// Its number of pods.
const GIANT_REPLICAS: i32 = 2;

/// Suffix of Deployments whose pods need a whole node and preempt others.
const URGENT: &str = "-urgent";

/// Their priority.
const URGENT_PRIORITY: i32 = 1_000;

/// Between two requests of one user, in milliseconds.
const PAUSE_MS: Range<u64> = 100..600;

/// Between two tries of a request that must succeed.
const AGAIN: Duration = Duration::from_millis(200);

/// The desired state of a Deployment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Desired {
    /// Number of pods.
    pub(super) replicas: i32,
    /// Version of their template.
    pub(super) version: u64,
    /// Whether the rollout is paused.
    pub(super) is_paused: bool,
}

/// The last request for a Deployment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Requested {
    /// `None` if the Deployment was deleted.
    pub(super) desired: Option<Desired>,
    /// Whether the request was acknowledged.
    pub(super) is_acknowledged: bool,
}

/// Outcomes of requests, over all users.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) done: AtomicU64,
    pub(super) refused: AtomicU64,
    pub(super) unknown: AtomicU64,
    nodes_deleted: AtomicU64,
}

/// The outcome of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answer {
    Done,
    NotFound,
    AlreadyExists,
    /// Refused for another reason, without an effect.
    Refused,
    /// It may have taken effect.
    Unknown,
}

/// One user.
pub(super) struct User {
    number: usize,
    api: Api<Etcd>,
    record: Arc<Record>,
    counts: Arc<Counts>,
    rng: Rng,
    nodes: u64,
    requested: BTreeMap<String, Requested>,
    cordoned: BTreeSet<String>,
    /// Deployments that were acknowledged and later not found.
    lost: Vec<String>,
}

/// The wall clock's time.
pub(super) fn now() -> Time {
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    Time(i64::try_from(seconds).unwrap_or(0))
}

/// Creates the namespace, and the Deployment that fits on no node.
///
/// - Errors: the store refuses them.
pub(super) async fn prepare(api: &Api<Etcd>) -> Result<()> {
    let namespace = json!({"metadata": {"name": NAMESPACE}}).to_string();
    let namespace: Namespace = read(namespace.as_bytes(), true)?;
    api.create(namespace, now()).await.context("create the namespace")?;
    let desired = Desired { replicas: GIANT_REPLICAS, version: 1, is_paused: false };
    let giant = deployment(GIANT, &desired, "1000", 0, "RollingUpdate")?;
    api.create(giant, now()).await.context("create the Deployment that fits on no node")?;
    Ok(())
}

fn image(version: u64) -> String {
    format!("app:{version}")
}

fn deployment(name: &str, desired: &Desired, cpu: &str, priority: i32, strategy: &str) -> Result<Deployment, Status> {
    // With the default of five minutes, no fault would last until an eviction.
    let tolerations = [NOT_READY, UNREACHABLE]
        .map(|key| json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 30}));
    let text = json!({
        "metadata": {"name": name, "namespace": NAMESPACE},
        "spec": {
            "replicas": desired.replicas,
            "paused": desired.is_paused,
            "selector": {"matchLabels": {"app": name}},
            "strategy": {"type": strategy},
            "template": {
                "metadata": {"labels": {"app": name}},
                "spec": {"priority": priority, "tolerations": tolerations, "containers": [{
                    "name": "app",
                    "image": image(desired.version),
                    "resources": {"requests": {"cpu": cpu, "memory": "64Mi"}},
                }]},
            },
        },
    });
    read(text.to_string().as_bytes(), true)
}

impl Desired {
    /// Writes it into a Deployment.
    fn write(&self, deployment: &mut Deployment) {
        deployment.spec.replicas = Some(self.replicas);
        deployment.spec.paused = self.is_paused;
        for container in &mut deployment.spec.template.spec.containers {
            container.image = image(self.version);
        }
    }

    /// Reads it from a Deployment; `None` if no user wrote that.
    pub(super) fn of(deployment: &Deployment) -> Option<Self> {
        let container = deployment.spec.template.spec.containers.first()?;
        let version = container.image.strip_prefix("app:")?.parse().ok()?;
        Some(Self { replicas: deployment.desired_replicas(), version, is_paused: deployment.spec.paused })
    }
}

impl User {
    /// A user that has sent nothing yet; `nodes` is the number of fake nodes.
    pub(super) fn new(
        number: usize,
        api: Api<Etcd>,
        record: &Arc<Record>,
        counts: &Arc<Counts>,
        nodes: u32,
        seed: u64,
    ) -> Self {
        let rng = Rng::new(seed ^ (number as u64 + 1) << 24);
        let (record, counts, nodes) = (record.clone(), counts.clone(), u64::from(nodes));
        let (requested, cordoned, lost) = (BTreeMap::new(), BTreeSet::new(), Vec::new());
        Self { number, api, record, counts, rng, nodes, requested, cordoned, lost }
    }

    /// Sends requests until `stop` is true.
    pub(super) async fn run(mut self, stop: watch::Receiver<bool>) -> Self {
        while !*stop.borrow() {
            self.act().await;
            sleep(Duration::from_millis(PAUSE_MS.start + self.rng.below(PAUSE_MS.end - PAUSE_MS.start))).await;
        }
        self
    }

    /// Its last requests, by the Deployment's name.
    pub(super) fn requested(&self) -> &BTreeMap<String, Requested> {
        &self.requested
    }

    /// Deployments that were acknowledged and later not found.
    pub(super) fn lost(&self) -> &[String] {
        &self.lost
    }

    async fn act(&mut self) {
        match self.rng.below(100) {
            0..15 => self.create_one().await,
            15..40 => self.change(|rng, desired, most| desired.replicas = rng.below(most + 1) as i32).await,
            40..55 => self.change(|_, desired, _| desired.version += 1).await,
            55..63 => self.change(|_, desired, _| desired.is_paused = !desired.is_paused).await,
            63..70 => self.delete().await,
            70..88 => self.delete_pod().await,
            88..97 => self.cordon().await,
            _ => self.delete_node().await,
        }
    }

    /// Waits for an answer, and counts it.
    async fn answer<T>(&self, asked: impl Future<Output = Result<T, Status>>) -> Answer {
        let (answer, count) = match timeout(REQUEST_MAX, asked).await {
            Ok(Ok(_)) => (Answer::Done, &self.counts.done),
            Ok(Err(status)) if status.code < 500 => {
                let answer = match status.reason {
                    "NotFound" => Answer::NotFound,
                    "AlreadyExists" => Answer::AlreadyExists,
                    _ => Answer::Refused,
                };
                (answer, &self.counts.refused)
            }
            _ => (Answer::Unknown, &self.counts.unknown),
        };
        count.fetch_add(1, Ordering::Relaxed);
        answer
    }

    /// Sets or deletes a Deployment, whatever its state is now.
    async fn request(&mut self, name: &str, mut desired: Option<Desired>) -> Answer {
        // An earlier request without an answer may still take effect; a new version makes its guard fail.
        let before = self.requested.get(name);
        let is_clear = before.is_none_or(|before| before.is_acknowledged);
        let is_there = before.is_some_and(|before| before.is_acknowledged && before.desired.is_some());
        if let Some(desired) = desired.as_mut().filter(|_| !is_clear) {
            desired.version += 1;
        }
        let mut answer = match &desired {
            Some(desired) => self.set(name, desired).await,
            None => self.remove(name).await,
        };
        if let (Answer::NotFound, Some(desired)) = (answer, &desired) {
            if is_there {
                self.lost.push(name.to_owned());
            }
            answer = self.create(name, desired).await;
        }
        let is_acknowledged = answer == Answer::Done && (is_clear || desired.is_some());
        self.requested.insert(name.to_owned(), Requested { desired, is_acknowledged });
        answer
    }

    async fn set(&self, name: &str, desired: &Desired) -> Answer {
        let change = |new: &mut Deployment| {
            desired.write(new);
            Ok(())
        };
        self.answer(self.api.modify(NAMESPACE, name, UpdateScope::Spec, change)).await
    }

    async fn create(&self, name: &str, desired: &Desired) -> Answer {
        // One in three stops all old pods before the first new one.
        let strategy = if name.ends_with('0') { "Recreate" } else { "RollingUpdate" };
        let (cpu, priority) = if name.ends_with(URGENT) { (NODE_CPU, URGENT_PRIORITY) } else { ("100m", 0) };
        match deployment(name, desired, cpu, priority, strategy) {
            Ok(new) => self.answer(self.api.create(new, now())).await,
            Err(_) => Answer::Refused,
        }
    }

    async fn remove(&self, name: &str) -> Answer {
        let how = Deletion::default();
        match self.answer(self.api.delete::<Deployment>(NAMESPACE, name, &how, now())).await {
            Answer::NotFound => Answer::Done,
            answer => answer,
        }
    }

    async fn create_one(&mut self) {
        let urgent = (self.number < URGENT_USERS_MAX).then(|| format!("p{}{URGENT}", self.number));
        let mut names = (0..DEPLOYMENTS_PER_USER_MAX).map(|n| format!("p{}-{n}", self.number)).chain(urgent);
        let free = |name: &String| self.requested.get(name).is_none_or(|requested| requested.desired.is_none());
        let Some(name) = names.find(free) else { return };
        let replicas = self.rng.below(self.most(&name) + 1) as i32;
        let desired = Desired { replicas, version: 1, is_paused: false };
        self.request(&name, Some(desired)).await;
    }

    /// The largest number of pods of a Deployment, so that all fit in the end.
    fn most(&self, name: &str) -> u64 {
        if name.ends_with(URGENT) { (self.nodes / NODES_PER_URGENT).max(1) } else { REPLICAS_MAX }
    }

    /// One of its Deployments with the desired state.
    fn any(&mut self) -> Option<(String, Desired)> {
        let own =
            self.requested.iter().filter_map(|(name, requested)| Some((name.clone(), requested.desired.clone()?)));
        let own: Vec<(String, Desired)> = own.collect();
        if own.is_empty() { None } else { Some(self.rng.pick(&own).clone()) }
    }

    async fn change(&mut self, change: impl FnOnce(&mut Rng, &mut Desired, u64)) {
        let Some((name, mut desired)) = self.any() else { return };
        let most = self.most(&name);
        change(&mut self.rng, &mut desired, most);
        self.request(&name, Some(desired)).await;
    }

    async fn delete(&mut self) {
        if let Some((name, _)) = self.any() {
            self.request(&name, None).await;
        }
    }

    async fn delete_pod(&mut self) {
        let pods: Vec<String> = self.record.with(|cache| {
            let own = cache.in_namespace::<Pod>(NAMESPACE).filter(|pod| pod.is_active());
            own.map(|pod| pod.metadata.name.clone()).collect()
        });
        if pods.is_empty() {
            return;
        }
        let name = self.rng.pick(&pods).clone();
        let how = Deletion::default();
        self.answer(self.api.delete::<Pod>(NAMESPACE, &name, &how, now())).await;
    }

    fn any_node(&mut self) -> String {
        format!("node-{}", self.rng.below(self.nodes))
    }

    async fn set_cordoned(&self, name: &str, is_cordoned: bool) -> Answer {
        let change = |node: &mut Node| {
            node.spec.unschedulable = is_cordoned;
            Ok(())
        };
        self.answer(self.api.modify("", name, UpdateScope::Spec, change)).await
    }

    async fn cordon(&mut self) {
        if self.cordoned.len() < CORDONED_PER_USER_MAX {
            let name = self.any_node();
            // Uncordoned at the end, whatever the outcome is.
            self.cordoned.insert(name.clone());
            self.set_cordoned(&name, true).await;
        } else if let Some(name) = self.cordoned.first().cloned()
            && matches!(self.set_cordoned(&name, false).await, Answer::Done | Answer::NotFound)
        {
            self.cordoned.remove(&name);
        }
    }

    async fn delete_node(&mut self) {
        let most = self.nodes / NODES_PER_DELETION;
        if self.counts.nodes_deleted.fetch_add(1, Ordering::Relaxed) >= most {
            return;
        }
        let name = self.any_node();
        let how = Deletion::default();
        self.answer(self.api.delete::<Node>("", &name, &how, now())).await;
    }

    /// After healing: uncordons its nodes, resumes rollouts, and repeats requests until they are acknowledged.
    ///
    /// - Errors: a request does not succeed until `deadline`.
    pub(super) async fn settle(&mut self, deadline: Instant) -> Result<()> {
        for name in std::mem::take(&mut self.cordoned) {
            loop {
                match self.set_cordoned(&name, false).await {
                    Answer::Done | Answer::NotFound => break,
                    other => ensure!(Instant::now() < deadline, "{name} stays cordoned: {other:?}"),
                }
                sleep(AGAIN).await;
            }
        }
        for (name, Requested { desired, .. }) in self.requested.clone() {
            let desired = desired.map(|desired| Desired { is_paused: false, ..desired });
            loop {
                match self.request(&name, desired.clone()).await {
                    Answer::Done => break,
                    other => {
                        ensure!(Instant::now() < deadline, "the last request for {name} does not succeed: {other:?}")
                    }
                }
                sleep(AGAIN).await;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_desired_state_is_read_back_from_a_deployment() {
        let desired = Desired { replicas: 3, version: 7, is_paused: true };
        let first = Desired { replicas: 1, version: 1, is_paused: false };
        let mut deployment = deployment("p0-1", &first, "100m", 0, "Recreate").expect("a Deployment");
        assert_eq!(Desired::of(&deployment), Some(first));
        desired.write(&mut deployment);
        assert_eq!(Desired::of(&deployment), Some(desired));
    }
}
