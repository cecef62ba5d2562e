//! The same simulation with users of Jobs, CronJobs, StatefulSets, DaemonSets, Services and volumes.

use super::http::under;
use super::simulation::{Fixture, Setting, Simulation, run, run_seeds};
use super::{Controllers, nodes};
use mechi_controller::json::Json;
use mechi_controller::types::node::Node;
use mechi_controller::types::pod::Pod;
use serde_json::{Value, json};
use std::collections::BTreeSet;

const JOBS: &str = "/apis/batch/v1/namespaces/a/jobs";
const CRON_JOBS: &str = "/apis/batch/v1/namespaces/a/cronjobs";
const SETS: &str = "/apis/apps/v1/namespaces/a/statefulsets";
const DAEMONS: &str = "/apis/apps/v1/namespaces/a/daemonsets";
const SERVICES: &str = "/api/v1/namespaces/a/services";
const VOLUMES: &str = "/api/v1/persistentvolumes";

pub(crate) struct Workloads(Controllers);

fn stored(fixture: &Fixture, resource: &str) -> Vec<Value> {
    under(&fixture.store, &format!("{resource}/")).into_iter().map(|(_, object)| object).collect()
}

fn template(app: &str, image: u64, restart: &str) -> Value {
    let spec = json!({"restartPolicy": restart, "containers": [{"name": "c", "image": image.to_string()}]});
    json!({"metadata": {"labels": {"app": app}}, "spec": spec})
}

/// Creates an object, or changes the fields of `spec` that are named.
fn apply(world: &mut Controllers, collection: &str, resource: &str, spec: Value, mutable: &[&str]) {
    if stored(&world.fixture, resource).iter().any(|object| object.name() == "x") {
        let mut patch = json!({});
        let path = format!("spec.{}", mutable[world.fixture.rng.below(mutable.len() as u64) as usize]);
        patch.copy(&path, &json!({"spec": spec}));
        return world.kubectl.send(&mut world.fixture, "PATCH", &format!("{collection}/x"), &patch);
    }
    world.kubectl.send(&mut world.fixture, "POST", collection, &json!({"metadata": {"name": "x"}, "spec": spec}));
}

/// Lets 40 s pass. Now and then a user deletes the CronJob just as its controller writes it.
fn wait_for_schedule(world: &mut Controllers) {
    let end_ms = world.fixture.ms + 40_000;
    while world.fixture.ms < end_ms {
        world.fixture.wait_for_race(&mut world.cluster);
        world.machines.renew_leases(&mut world.fixture);

        let is_planned = world.fixture.probes.last_author() == Some("cronjob");
        if is_planned && world.fixture.rng.below(16) == 0 {
            let options = json!({"propagationPolicy": "Foreground"});
            return world.kubectl.send(&mut world.fixture, "DELETE", &format!("{CRON_JOBS}/x"), &options);
        }
    }
}

fn user(world: &mut Controllers) {
    let [a, b, c, d] = [(); 4].map(|()| world.fixture.rng.below(12));
    let either = |number: u64, one: &str, other: &str| json!(if number.is_multiple_of(2) { one } else { other });
    let storage = json!({"storage": "1Gi"});
    // A run has mostly one kind of workload, so that its controller gets far.
    match if world.fixture.rng.below(2) == 0 { world.focus } else { world.fixture.rng.below(12) } {
        0 => {
            let mut spec = json!({
                "parallelism": 1 + a % 3, "completions": 1 + b % 4, "backoffLimit": 2, "suspend": c == 0,
                "completionMode": either(d, "Indexed", "NonIndexed"), "template": template("job", 0, "Never"),
                "podReplacementPolicy": either(c, "Failed", "TerminatingOrFailed"),
            });
            spec.set("backoffLimitPerIndex", (d % 4 == 0).then_some(1));
            apply(world, JOBS, "jobs.batch", spec, &["parallelism", "suspend"]);
        }
        1 => {
            let spec = json!({
                "schedule": "* * * * *", "concurrencyPolicy": either(a, "Forbid", "Replace"), "suspend": b == 0,
                "successfulJobsHistoryLimit": c % 2,
                "jobTemplate": {"spec": {"backoffLimit": 1, "template": template("cron", 0, "Never")}},
            });
            apply(world, CRON_JOBS, "cronjobs.batch", spec, &["concurrencyPolicy", "suspend"]);
            wait_for_schedule(world);
        }
        2 => {
            let claim = json!({"metadata": {"name": "data"}, "spec": {
                "accessModes": ["ReadWriteOnce"], "storageClassName": either(d, "simulated", "manual"),
                "resources": {"requests": storage},
            }});
            let retention =
                json!({"whenDeleted": either(c, "Retain", "Delete"), "whenScaled": either(c / 2, "Retain", "Delete")});
            let spec = json!({
                "replicas": a % 4, "selector": {"matchLabels": {"app": "set"}}, "template": template("set", b % 3, "Always"),
                "podManagementPolicy": either(d / 2, "OrderedReady", "Parallel"), "revisionHistoryLimit": 1,
                "volumeClaimTemplates": [claim], "persistentVolumeClaimRetentionPolicy": retention,
            });
            apply(
                world,
                SETS,
                "statefulsets.apps",
                spec,
                &["replicas", "template", "persistentVolumeClaimRetentionPolicy"],
            );
        }
        3 => {
            let spec = json!({
                "selector": {"matchLabels": {"app": "daemon"}}, "template": template("daemon", a % 3, "Always"),
                "updateStrategy": {"rollingUpdate": {"maxSurge": b % 2, "maxUnavailable": 1 - b % 2}},
                "revisionHistoryLimit": 1,
            });
            apply(world, DAEMONS, "daemonsets.apps", spec, &["template", "updateStrategy"]);
        }
        4 => {
            let spec = json!({"clusterIP": "None", "selector": {"app": either(a, "set", "daemon")}, "ports": [{"port": 1 + b % 2}]});
            apply(world, SERVICES, "services", spec, &["selector", "ports"]);
        }
        5 => {
            let spec = json!({
                "storageClassName": "manual", "accessModes": ["ReadWriteOnce"], "capacity": storage, "hostPath": {"path": "/v"},
            });
            let volume = json!({"metadata": {"name": format!("v{}", a % 2)}, "spec": spec});
            world.kubectl.send(&mut world.fixture, "POST", VOLUMES, &volume);
        }
        6 => {
            let collection = [JOBS, CRON_JOBS, SETS, DAEMONS, SERVICES][a as usize % 5];
            let options = json!({"propagationPolicy": (["Background", "Foreground", "Orphan"][b as usize % 3])});
            world.kubectl.send(&mut world.fixture, "DELETE", &format!("{collection}/x"), &options);
        }
        7..9 => succeed(&mut world.fixture),
        // A pod with the name and the labels of a member, which the set has to adopt instead of creating its own.
        9 => {
            let mut pod = template("set", b % 3, "Always");
            pod.set("metadata.name", format!("x-{}", a % 3));
            pod.set("metadata.namespace", "a");
            world.fixture.make::<Pod>(pod);
        }
        _ => world.user(),
    }
}

/// A running pod of a Job succeeds.
fn succeed(fixture: &mut Fixture) {
    let is_due = |pod: &Pod| pod.spec.restart_policy == "Never" && pod.is_active() && pod.is_ready();
    if let Some(pod) = fixture.all::<Pod>().iter().find(|pod| is_due(pod)) {
        nodes::state(fixture, pod, "Succeeded", "False");
    }
}

impl Simulation for Workloads {
    const STEPS: usize = 290;
    const IDLE_ROUNDS: usize = Controllers::IDLE_ROUNDS;

    fn new(setting: Setting) -> Self {
        let mut world = Controllers { user, focus: setting.seed % 4, ..Controllers::new(setting) };
        let class = json!({"metadata": {"name": "simulated"}, "provisioner": "simulated.mechi.dev"});
        world.fixture.quiet = true;
        world.kubectl.send(&mut world.fixture, "POST", "/apis/storage.k8s.io/v1/storageclasses", &class);
        world.fixture.quiet = false;
        Self(world)
    }

    fn fixture(&mut self) -> &mut Fixture {
        &mut self.0.fixture
    }

    fn step(&mut self) {
        self.0.step();
    }

    fn heal(&mut self) {
        let world = &mut self.0;
        for (collection, is_suspended) in [(JOBS, false), (CRON_JOBS, true)] {
            let patch = json!({"spec": {"suspend": is_suspended}});
            world.kubectl.send(&mut world.fixture, "PATCH", &format!("{collection}/x"), &patch);
        }
        world.heal();
    }

    fn round(&mut self, idle: usize) -> bool {
        if idle % 16 == 1 {
            succeed(&mut self.0.fixture);
            nodes::bind(&mut self.0.fixture);
        }
        self.0.round(idle)
    }

    fn check_final_state(&mut self) {
        self.0.check_final_state();
        let fixture = &self.0.fixture;
        let pods = fixture.all::<Pod>();
        let own = |owner: &Value| {
            let uid = owner.text("metadata.uid").to_owned();
            pods.iter().filter(move |pod| pod.metadata.controller().is_some_and(|named| named.uid == uid))
        };
        let is_current = |owner: &Value, pod: &Pod| {
            pod.is_ready() && owner.at("spec.template.spec.containers")[0]["image"] == pod.spec.containers[0].image
        };
        assert!(pods.iter().all(|pod| !pod.has_ended() || is_counted(pod)), "L1: a pod is not counted");
        for job in stored(fixture, "jobs.batch") {
            let is_complete = job.condition("Complete").is_object();
            let (succeeded, wanted) = (job.int("status.succeeded"), job.int("spec.completions"));
            assert!(is_complete || job.condition("Failed").is_object(), "L1: {job} has not finished");
            assert!(succeeded == wanted || !is_complete && succeeded < wanted, "L1: {job} has counted wrongly");
            assert!(own(&job).all(|pod| pod.has_ended()), "L1: a pod of {job} runs");
        }
        for set in stored(fixture, "statefulsets.apps") {
            let names: Vec<&str> =
                own(&set).filter(|pod| is_current(&set, pod)).map(|pod| &*pod.metadata.name).collect();
            let wanted: Vec<String> = (0..set.int("spec.replicas")).map(|n| format!("x-{n}")).collect();
            assert!(names == wanted && own(&set).count() == wanted.len(), "L1: {set} has the pods {names:?}");
            let is_reported = set["status"]["currentRevision"] == set["status"]["updateRevision"];
            assert!(is_reported && set.int("status.availableReplicas") == set.int("spec.replicas"), "L1: {set}");
        }
        for set in stored(fixture, "daemonsets.apps") {
            let mut found: Vec<&str> =
                own(&set).filter(|pod| is_current(&set, pod)).map(|pod| &*pod.spec.node_name).collect();
            found.sort_unstable();
            let nodes = fixture.all::<Node>();
            let wanted: Vec<&str> =
                nodes.iter().filter(|node| node.spec.taints.is_empty()).map(|node| &*node.metadata.name).collect();
            assert!(
                found == wanted && own(&set).count() == wanted.len(),
                "L1: {set} runs on {found:?}, not on {wanted:?}"
            );
            assert!(set.int("status.numberAvailable") == wanted.len() as i64, "L1: {set} has a wrong status");
        }
        for service in stored(fixture, "services") {
            let is_selected = |pod: &Pod| {
                pod.metadata.labels.get("app").is_some_and(|app| service["spec"]["selector"]["app"] == *app)
            };
            let wanted: BTreeSet<&str> =
                pods.iter().filter(|pod| pod.is_ready() && is_selected(pod)).map(|pod| &*pod.status.pod_ip).collect();
            let slices = stored(fixture, "endpointslices.discovery.k8s.io");
            let own = slices
                .iter()
                .filter(|slice| slice["metadata"]["ownerReferences"][0]["uid"] == service["metadata"]["uid"]);
            let ready = own.flat_map(|slice| slice.items("endpoints")).filter(|one| one.is("conditions.ready"));
            let found: BTreeSet<&str> = ready.flat_map(|one| one.texts("addresses")).collect();
            assert!(found == wanted, "L1: the endpoints are {found:?}, and the ready pods {wanted:?}");
        }
        let volumes = stored(fixture, "persistentvolumes");
        let count = |phase: &str| volumes.iter().filter(|volume| volume["status"]["phase"] == phase).count();
        let (bound, pending): (Vec<_>, Vec<_>) = stored(fixture, "persistentvolumeclaims")
            .into_iter()
            .partition(|claim| claim["status"]["phase"] == "Bound");
        assert!(bound.len() == count("Bound"), "L1: {} claims and {} volumes are bound", bound.len(), count("Bound"));
        let waits_rightly = |claim: &Value| claim["spec"]["storageClassName"] == "manual" && count("Available") == 0;
        assert!(pending.iter().all(waits_rightly), "L1: {pending:?} could be bound");
    }
}

fn is_counted(pod: &Pod) -> bool {
    pod.metadata.finalizers.iter().all(|finalizer| finalizer == super::simulation::HOLD)
}

#[test]
fn workload_controllers_converge_under_faults() {
    run_seeds(run::<Workloads>, 40, 200);
}
