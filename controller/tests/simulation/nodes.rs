//! Simulated machines with agents. They register nodes, keep heartbeats, run pods and write journals; they also crash,
//! lose their connection, return, and find their node deleted.

use super::simulation::Fixture;
use mechi_controller::api::change::{Deletion, UpdateScope};
use mechi_controller::audit::journals::{Journals, Line};
use mechi_controller::controllers::node::{Brake, Disruption, zone_of};
use mechi_controller::keys::{self, ObjectKey};
use mechi_controller::kv::{Error, Guard, LeaseId, Revision, Txn};
use mechi_controller::limits::HEARTBEAT_MS;
use mechi_controller::scheduler::filter::keeps_out;
use mechi_controller::types::meta::{Condition, set_condition};
use mechi_controller::types::node::{Node, Taint};
use mechi_controller::types::pod::Pod;
use mechi_controller::types::resource::{Resource as _, Stored};
use serde_json::json;
use std::collections::BTreeSet;

/// A user's taint that evicts pods.
pub(crate) const LEAVE: &str = "example.com/leave";

/// The number of machines. The first three are in one zone, the others in another.
pub(crate) const MACHINES: usize = 5;

/// The state of a machine.
#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Well,
    /// It runs, but has no connection to the store.
    CutOff,
    Dead,
}

struct Machine {
    name: String,
    zone: &'static str,
    state: State,
    lease: Option<LeaseId>,
    renewed_ms: u64,
    /// The pods that it runs, by name and uid.
    runs: BTreeSet<String>,
    /// The revision at which the agent had nothing to do.
    idle_at: Revision,
}

/// All machines and their journals.
pub(crate) struct Machines {
    all: Vec<Machine>,
    journals: Journals,
}

impl Machines {
    pub(crate) fn new() -> Self {
        let machine = |n: usize| Machine {
            name: format!("n{n}"),
            zone: if n < 3 { "x" } else { "y" },
            state: State::Well,
            lease: None,
            renewed_ms: 0,
            runs: BTreeSet::new(),
            idle_at: 0,
        };
        Self { all: (0..MACHINES).map(machine).collect(), journals: Journals::default() }
    }

    fn write_down(fixture: &mut Fixture, journals: &mut Journals, node: &str, line: &Line) {
        fixture.log(|| format!("journal of {node}: {line:?}"));
        let found = journals.line(node, line);
        fixture.found.extend(found);
    }

    /// Runs an agent, which does at most `most` things for its pods.
    pub(crate) fn agent(&mut self, fixture: &mut Fixture, n: usize, most: usize) {
        if self.all[n].state != State::Well {
            return;
        }
        self.beat(fixture, n);
        let machine = &mut self.all[n];
        if machine.idle_at == fixture.store.revision() {
            return;
        }
        let before = fixture.store.revision();
        let name = machine.name.clone();
        let mut is_idle = true;
        let Some(node) = fixture.stored::<Node>("", &name) else {
            fixture.log(|| format!("{name} registers"));
            return fixture.make::<Node>(json!({
                "metadata": {"name": name, "labels": {"topology.kubernetes.io/zone": machine.zone}},
                "status": {"capacity": {"cpu": "64", "memory": "64Gi", "pods": "1000"}},
            }));
        };
        if !node.is_ready() {
            report(fixture, &node, "True");
            is_idle = false;
        }
        let pods: Vec<Stored<Pod>> =
            fixture.all::<Pod>().into_iter().filter(|pod| pod.spec.node_name == name).collect();
        let is_to_run = |uid: &String| pods.iter().any(|pod| identity(pod) == *uid && pod.is_active());
        for uid in machine.runs.clone().into_iter().filter(|uid| !is_to_run(uid)) {
            machine.runs.remove(&uid);
            let (pod, container) = (uid, "c".to_owned());
            Self::write_down(fixture, &mut self.journals, &name, &Line::Stopped { pod, container });
        }
        let mut done = 0;
        for pod in &pods {
            if done == most {
                break;
            }
            done += 1;
            if pod.metadata.is_terminating() {
                fixture.delete(pod, &Deletion { grace: Some(0), ..Deletion::default() });
            } else if pod.has_ended() {
                done -= 1;
            } else if machine.runs.insert(identity(pod)) {
                let line = Line::Started { pod: identity(pod), container: "c".to_owned() };
                Self::write_down(fixture, &mut self.journals, &name, &line);
                state(fixture, pod, "Running", "True");
            } else if !pod.is_ready() {
                state(fixture, pod, "Running", "True");
            } else {
                done -= 1;
            }
        }
        // Its writes may still be delayed or refused.
        if is_idle && done == 0 && fixture.store.revision() == before {
            machine.idle_at = before;
        }
    }

    /// Renews an agent's lease and writes its heartbeat.
    fn beat(&mut self, fixture: &mut Fixture, n: usize) {
        let machine = &mut self.all[n];
        let now = fixture.ms;
        if let Some(lease) = machine.lease
            && now >= machine.renewed_ms + 3_000
        {
            match fixture.store.keep_alive(lease, now) {
                Ok(()) => machine.renewed_ms = now,
                Err(_) => machine.lease = None,
            }
        }
        let lease = *machine.lease.get_or_insert_with(|| fixture.store.grant(HEARTBEAT_MS, now));
        let key = keys::heartbeat(&machine.name);
        let held = fixture.store.get(key.as_bytes()).map(|held| (held.modified, held.lease));
        if held.is_some_and(|(_, held)| held == lease) {
            return;
        }
        machine.renewed_ms = now;
        let guard = Guard::Seen { key: key.clone().into(), modified: held.map_or(0, |(modified, _)| modified) };
        let txn = Txn::new().guard(guard).put_leased(key, "{}", lease);
        if matches!(fixture.write("agent", &txn), Err(Error::LeaseNotFound)) {
            machine.lease = None;
        }
    }

    /// A random fault of a machine or of a pod on it.
    pub(crate) fn inject_fault(&mut self, fixture: &mut Fixture) {
        let n = fixture.rng.below(MACHINES as u64) as usize;
        let what = fixture.rng.below(10);
        let machine = &mut self.all[n];
        let name = machine.name.clone();
        match (what, machine.state) {
            (0..3, State::Well) => {
                fixture.log(|| format!("{name} is cut off"));
                machine.state = State::CutOff;
            }
            (3..5, State::Well | State::CutOff) => self.die(fixture, n),
            (0..5, _) => self.come_back(fixture, n),
            (5 | 6, _) => {
                if let Some(node) = fixture.stored::<Node>("", &name) {
                    fixture.log(|| format!("somebody deletes node {name}"));
                    fixture.delete(&node, &Deletion::default());
                }
            }
            (7, State::Well) => {
                if let Some(node) = fixture.stored::<Node>("", &name) {
                    fixture.log(|| format!("{name} says that it is not ready"));
                    report(fixture, &node, "False");
                }
            }
            (_, State::Well) => self.fail(fixture, n),
            _ => {}
        }
    }

    /// A machine crashes, and with it its containers.
    pub(crate) fn die(&mut self, fixture: &Fixture, n: usize) {
        let machine = &mut self.all[n];
        fixture.log(|| format!("{} dies", machine.name));
        machine.state = State::Dead;
        machine.runs.clear();
    }

    /// A machine boots again, or has its connection back.
    pub(crate) fn come_back(&mut self, fixture: &mut Fixture, n: usize) {
        let machine = &mut self.all[n];
        fixture.log(|| format!("{} is back", machine.name));
        if machine.state == State::Dead {
            // The new agent does not know the old lease.
            machine.lease = None;
            Self::write_down(fixture, &mut self.journals, &machine.name, &Line::Booted);
        }
        machine.state = State::Well;
    }

    /// A pod fails.
    fn fail(&mut self, fixture: &mut Fixture, n: usize) {
        let machine = &mut self.all[n];
        let pods = fixture.all::<Pod>();
        if let Some(pod) = pods.iter().find(|pod| pod.is_active() && machine.runs.contains(&identity(pod))) {
            fixture.log(|| format!("{} fails", pod.metadata.name));
            machine.runs.remove(&identity(pod));
            let line = Line::Stopped { pod: identity(pod), container: "c".to_owned() };
            Self::write_down(fixture, &mut self.journals, &machine.name, &line);
            state(fixture, pod, "Failed", "False");
        }
    }

    /// Ends all faults: machines return, or their nodes are deleted. The first two machines accept all pods.
    pub(crate) fn heal(&mut self, fixture: &mut Fixture) {
        for machine in &self.all[..2] {
            let node = fixture.stored::<Node>("", &machine.name);
            if let Some(node) = node.filter(|node| user_taint(node).is_some()) {
                taint(fixture, &node);
            }
        }
        for n in 0..MACHINES {
            let is_lost = self.all[n].state == State::Dead && n > 1 && fixture.rng.below(2) == 0;
            if is_lost {
                if let Some(node) = fixture.stored::<Node>("", &self.all[n].name) {
                    fixture.delete(&node, &Deletion::default());
                }
            } else if self.all[n].state != State::Well {
                self.come_back(fixture, n);
            }
        }
    }

    /// Runs all agents.
    pub(crate) fn all(&mut self, fixture: &mut Fixture) {
        for n in 0..MACHINES {
            self.agent(fixture, n, usize::MAX);
        }
    }

    /// Lets the agents renew their leases, and do nothing else.
    pub(crate) fn renew_leases(&mut self, fixture: &mut Fixture) {
        for n in (0..MACHINES).filter(|n| self.all[*n].state == State::Well).collect::<Vec<_>>() {
            self.beat(fixture, n);
        }
    }

    /// Checks that all nodes are ready, and that the machines run exactly the pods that they should.
    pub(crate) fn check_final_state(&self, fixture: &Fixture) {
        let (nodes, pods) = (fixture.all::<Node>(), fixture.all::<Pod>());
        for node in &nodes {
            let is_well = node.is_ready() && node.spec.taints.iter().all(|taint| taint.key == LEAVE);
            assert!(is_well, "L1: {} is not well", node.metadata.name);
        }
        for node in &nodes {
            let brake = fixture.store.get(keys::brake(&zone_of(node)).as_bytes());
            let state = brake.map_or(Disruption::Normal, |held| Brake::read(&held.value).state);
            assert!(state == Disruption::Normal, "L1: the zone of {} is {state:?}", node.metadata.name);
        }
        for pod in &pods {
            assert!(!pod.metadata.is_terminating(), "L1: {} should be deleted", pod.metadata.name);
            let node = nodes.iter().find(|node| node.metadata.name == pod.spec.node_name);
            assert!(node.is_some() || pod.spec.node_name.is_empty(), "L2: {} is on a deleted node", pod.metadata.name);
            let taint = node.filter(|_| pod.is_active()).and_then(|node| user_taint(node));
            let stays = |taint: &Taint| {
                pod.spec.tolerations.iter().any(|one| one.tolerates(taint) && one.toleration_seconds.is_none())
            };
            assert!(taint.is_none_or(stays), "L1: {} stays where it may not", pod.metadata.name);
        }
        for machine in self.all.iter().filter(|machine| machine.state == State::Well) {
            let own = pods.iter().filter(|pod| pod.spec.node_name == machine.name && pod.is_active());
            let own: BTreeSet<String> = own.map(|pod| identity(pod)).collect();
            let runs: BTreeSet<String> = self.journals.runs(&machine.name).map(str::to_owned).collect();
            assert!(runs == own, "L1: {} runs {runs:?}, and should {own:?}", machine.name);
        }
    }
}

/// The user's taint of a node.
fn user_taint(node: &Node) -> Option<&Taint> {
    node.spec.taints.iter().find(|taint| taint.key == LEAVE)
}

/// Adds or removes the user's taint.
pub(crate) fn taint(fixture: &mut Fixture, node: &Stored<Node>) {
    let since = (fixture.rng.below(2) == 0).then(|| fixture.now().time);
    fixture.modify(node, UpdateScope::Spec, |new| match user_taint(new) {
        Some(_) => new.spec.taints.retain(|taint| taint.key != LEAVE),
        None => new.spec.taints.push(Taint {
            key: LEAVE.to_owned(),
            effect: "NoExecute".to_owned(),
            time_added: since,
            ..Taint::default()
        }),
    });
}

/// Identifies a pod.
fn identity(pod: &Pod) -> String {
    format!("a/{} {}", pod.metadata.name, pod.metadata.uid)
}

/// An agent reports its node's condition Ready.
fn report(fixture: &mut Fixture, node: &Stored<Node>, status: &str) {
    let now = fixture.now().time;
    let ready = Condition { r#type: "Ready".to_owned(), status: status.to_owned(), ..Default::default() };
    fixture.modify(node, UpdateScope::Status, |new| {
        set_condition(&mut new.status.conditions, ready, now);
    });
}

/// An agent reports a pod's status.
pub(crate) fn state(fixture: &mut Fixture, pod: &Stored<Pod>, phase: &str, ready: &str) {
    let now = fixture.now().time;
    let number = identity(pod).bytes().fold(0_u32, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
    fixture.log(|| format!("{} is {phase}, ready {ready}", pod.metadata.name));
    let ready = Condition { r#type: "Ready".to_owned(), status: ready.to_owned(), ..Default::default() };
    fixture.modify(pod, UpdateScope::Status, |new| {
        phase.clone_into(&mut new.status.phase);
        new.status.pod_ip = format!("10.{}.{}.{}", number >> 16 & 255, number >> 8 & 255, number & 255);
        set_condition(&mut new.status.conditions, ready, now);
    });
}

/// A simple scheduler without faults: binds a random pod to a random feasible node.
pub(crate) fn bind(fixture: &mut Fixture) {
    let waits: Vec<Stored<Pod>> =
        fixture.all::<Pod>().into_iter().filter(|pod| pod.is_active() && pod.spec.node_name.is_empty()).collect();
    if waits.is_empty() {
        return;
    }
    let pod = &waits[fixture.rng.below(waits.len() as u64) as usize];
    let nodes: Vec<Stored<Node>> =
        fixture.all::<Node>().into_iter().filter(|node| keeps_out(&pod.spec, node).is_none()).collect();
    if nodes.is_empty() {
        return;
    }
    let node = &nodes[fixture.rng.below(nodes.len() as u64) as usize];
    let name = &node.metadata.name;
    fixture.log(|| format!("{} is bound to {name}", pod.metadata.name));
    let mut new = pod.to_object();
    new.spec.node_name.clone_from(name);
    let seen = |key: ObjectKey, modified| Guard::Seen { key: key.to_string().into(), modified };
    let txn = Txn::new().guard(seen(pod.key(), pod.modified)).guard(seen(node.key(), node.modified));
    let txn = txn.put(pod.key().to_string(), new.to_stored()).put(keys::alloc(name), "{}");
    let _ = fixture.write("binder", &txn);
}
