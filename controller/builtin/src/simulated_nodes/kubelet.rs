//! The work of a kubelet: decides what one simulated node, one of its pods, or its Lease object needs next.

use super::script::{self, FullScript, Malformed};
use super::stage::{self, NextStage, Stage};
use super::{Fleet, SIMULATED, lease, node, pod};
use crate::controllers::Now;
use mechi_model::cache::{Cache, ReflectorCache as _};
use mechi_model::keys::{self, Kind, ObjectKey};
use mechi_model::kv::{Guard, Revision, Txn};
use mechi_model::queue::Priority;
use mechi_model::types::node::{Namespace, Node};
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Stored;

/// What an object needs next.
pub(super) enum NextStep {
    Nothing,
    /// Reconcile the object again at this time, in milliseconds.
    WaitUntil(u64),
    Write(Txn),
}

impl From<Option<Txn>> for NextStep {
    fn from(txn: Option<Txn>) -> Self {
        txn.map_or(Self::Nothing, Self::Write)
    }
}

/// When a pod's next stage is due.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timer {
    /// Distinguishes the pod from a later one of the same name.
    pod_created: Revision,
    stage: Stage,
    due_ms: u64,
}

impl Fleet {
    pub(super) fn reconcile(&mut self, cache: &Cache, key: &ObjectKey, now: Now) -> NextStep {
        match key.kind {
            Kind::Node => self.reconcile_node(cache, key.name(), now).into(),
            Kind::Pod => self.reconcile_pod(cache, key, now),
            _ => self.reconcile_lease(cache, key.name(), now),
        }
    }

    /// Takes the first action that is needed: registering the node, writing its heartbeat, adopting it by adding its
    /// labels and address, tainting it, or reporting it as ready.
    fn reconcile_node(&mut self, cache: &Cache, name: &str, now: Now) -> Option<Txn> {
        let stored = cache.get::<Node>("", name);
        if stored.is_some_and(|stored| node::is_real(stored)) {
            return self.withdraw_heartbeat(cache, name);
        }
        let needs_taint = self.has_real_node();
        let state = self.nodes.get_mut(name)?;
        let lease = self.leases[state.group]?;

        let Some(stored) = stored else {
            // Before its first list, the cache cannot tell whether the node exists.
            let has_listed = cache.at() != 0;
            if state.is_registered || !has_listed {
                return None;
            }
            return node::register(cache, name, &self.template, needs_taint, &mut self.addresses, lease, now.time);
        };
        if !state.is_registered {
            state.is_registered = true;
            self.counters.registered += 1;
        }

        // The heartbeat comes before the condition Ready, which the node controller would otherwise overwrite.
        if let Some(txn) = node::write_heartbeat(cache, stored, lease) {
            return Some(txn);
        }
        if !state.is_adopted {
            if let Some(txn) = node::adopt(stored, &self.template, &mut self.addresses) {
                return Some(txn);
            }
            state.is_adopted = true;
        }
        if needs_taint && let Some(txn) = node::add_taint(stored) {
            return Some(txn);
        }

        self.queue.add(lease::key(name), Priority::Review);
        node::report_status(stored, &mut self.addresses, now.time)
    }

    /// Deletes this fleet's heartbeat for a name that a real node has taken. Left in place, the heartbeat would hide
    /// the real node's death.
    fn withdraw_heartbeat(&self, cache: &Cache, name: &str) -> Option<Txn> {
        let key = keys::heartbeat(name);
        let heartbeat = cache.coord(&key).filter(|heartbeat| self.leases.contains(&Some(heartbeat.lease)))?;
        Some(Txn::new().guard(Guard::Seen { key: key.clone().into(), modified: heartbeat.modified }).delete(key))
    }

    fn reconcile_lease(&self, cache: &Cache, name: &str, now: Now) -> NextStep {
        let Some(state) = self.nodes.get(name) else { return NextStep::Nothing };
        let Some(node) = cache.get::<Node>("", name) else { return NextStep::Nothing };
        let Some(namespace) = cache.get::<Namespace>("", lease::NAMESPACE) else { return NextStep::Nothing };

        match lease::renew(cache, node, namespace, state.renewals, now.time) {
            Some(txn) => NextStep::Write(txn),
            None => NextStep::WaitUntil(now.ms + state.renewals.wait_ms(now.time)),
        }
    }

    fn reconcile_pod(&mut self, cache: &Cache, key: &ObjectKey, now: Now) -> NextStep {
        let Some(pod) = self.own_pod(cache, key) else {
            self.forget_pod(key);
            return NextStep::Nothing;
        };
        if self.must_reject(cache, pod) {
            let rejection = pod::reject(pod, now.time);
            self.forget_pod(key);
            return rejection.into();
        }
        if let Some(txn) = pod::replace_duplicate_address(pod, cache, &mut self.addresses) {
            return NextStep::Write(txn);
        }

        match self.script_of(pod) {
            Ok(script) => self.follow_script(cache, key, pod, &script, now),
            // An invalid script must not keep a pod from being deleted.
            Err(_) if pod.metadata.is_terminating() => {
                let script = self.script;
                self.follow_script(cache, key, pod, &script, now)
            }
            Err(_) if pod.has_ended() => NextStep::Nothing,
            Err(malformed) => {
                self.journal.record_stop(key);
                pod::fail_for_invalid_script(pod, &malformed.to_string(), now.time).into()
            }
        }
    }

    fn must_reject(&self, cache: &Cache, pod: &Pod) -> bool {
        if pod.has_ended() || pod.metadata.is_terminating() || asks_for_simulation(pod) {
            return false;
        }

        let is_node_tainted = cache.get::<Node>("", &pod.spec.node_name).is_some_and(|node| node::has_taint(node));
        self.has_real_node() || is_node_tainted || pod.status.reason == pod::NOT_SIMULATED
    }

    /// The fleet's script, with the parts that the pod's annotation overrides.
    fn script_of(&self, pod: &Pod) -> Result<FullScript, Malformed> {
        match pod.metadata.annotations.get(script::ANNOTATION) {
            Some(text) => self.script.amended(text),
            None => Ok(self.script),
        }
    }

    /// Writes a pod's next stage once it is due.
    fn follow_script(
        &mut self,
        cache: &Cache,
        key: &ObjectKey,
        pod: &Stored<Pod>,
        script: &FullScript,
        now: Now,
    ) -> NextStep {
        // An earlier process may have started the containers, so record them as running in this process's journal.
        if pod.is_running() && !self.timers.contains_key(key) {
            self.journal.record_start(key, pod);
        }

        let Some(next) = stage::next(pod, script) else {
            self.timers.remove(key);
            if pod.has_ended() {
                self.journal.record_stop(key);
            }
            return NextStep::Nothing;
        };
        let due_ms = self.start_timer(key, pod, next, now);
        if now.ms < due_ms {
            return NextStep::WaitUntil(due_ms);
        }

        if next.stage.runs_containers() {
            self.journal.record_start(key, pod);
        } else {
            self.journal.record_stop(key);
        }
        pod::enter_stage(next.stage, pod, script, cache, &mut self.addresses, now.time).into()
    }

    /// Starts the timer of a pod's next stage, unless it runs already. Returns when it ends.
    fn start_timer(&mut self, key: &ObjectKey, pod: &Stored<Pod>, next: NextStage, now: Now) -> u64 {
        if let Some(timer) = self.timers.get(key)
            && timer.pod_created == pod.created
            && timer.stage == next.stage
        {
            return timer.due_ms;
        }

        let due_ms = now.ms + next.delay_ms;
        self.timers.insert(key.clone(), Timer { pod_created: pod.created, stage: next.stage, due_ms });
        due_ms
    }
}

/// Whether a pod tolerates the taint of simulated nodes by its key. A toleration of all taints does not count.
fn asks_for_simulation(pod: &Pod) -> bool {
    pod.spec.tolerations.iter().any(|toleration| toleration.key == SIMULATED && toleration.tolerates(&node::taint()))
}
