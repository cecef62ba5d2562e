//! The whole control plane in one process, on the store in memory: everything but the network.

use crate::clock;
use crate::metrics::Metrics;
use crate::replica::{Controllers, Scheduler};
use crate::{audit, nodes, replica};
use mechi_builtin::controllers::reconciler::Reconciler;
use mechi_builtin::simulated_nodes::{Fleet, NodeTemplate};
use mechi_model::cache::{Cache, Changes};
use mechi_model::client::change::{Deletion, UpdateScope};
use mechi_model::client::{Api, read};
use mechi_model::keys;
use mechi_model::kv::{Error, Guard, KeyValue, Kv, Local, Outcome, Range, Revision, Txn};
use mechi_model::types::node::{Namespace, Node};
use mechi_model::types::pod::Pod;
use mechi_model::types::quantity::Quantity;
use mechi_model::types::workload::Deployment;
use mechi_runtime::host::Moment;
use mechi_runtime::role::{Next, Role, TxnRequest};
use serde_json::json;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Timeout for everything, generous for busy machines.
const COMES_MAX: Duration = Duration::from_secs(120);

struct Replica {
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<()>>,
    metrics: Arc<Metrics>,
}

impl Replica {
    fn start(kv: &Local, identity: &str) -> Self {
        let (stop, stopped) = watch::channel(false);
        let metrics = Arc::new(Metrics::default());
        let (kv, name, election) = (kv.clone(), identity.to_owned(), crate::election::Election::default());
        let (one, other) = (metrics.clone(), metrics.clone());
        let scheduler = move || Scheduler::new(Box::new(|_, _| {}), one.clone()).auditing(true);
        let controllers = move || Controllers::new(Reconciler::ALL.to_vec(), Box::new(|_, _| {}), other.clone());
        let scheduler = replica::run(kv.clone(), scheduler, name.clone(), election, metrics.clone(), stopped.clone());
        let controllers = replica::run(kv, controllers, name, election, metrics.clone(), stopped);
        Self { stop, tasks: vec![tokio::spawn(scheduler), tokio::spawn(controllers)], metrics }
    }

    fn kill(&self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }

    async fn stop(self) {
        self.stop.send_replace(true);
        for task in self.tasks {
            task.await.expect("it ends in order");
        }
    }
}

async fn comes<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + COMES_MAX;
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(Instant::now() < deadline, "{what} does not come");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn stored(kv: &Local, key: &str) -> Option<KeyValue> {
    let range = Range { key: key.to_owned().into(), end: format!("{key}\0").into(), limit: 1, revision: 0 };
    kv.range(range).await.expect("it answers").items.into_iter().next()
}

fn fleet(kv: &Local, count: usize) -> (watch::Sender<bool>, JoinHandle<()>) {
    let capacity = [("cpu", "8"), ("memory", "32Gi"), ("pods", "110")];
    let capacity =
        capacity.map(|(name, amount)| (name.to_owned(), amount.parse::<Quantity>().expect("an amount"))).into();
    let script = "start=5ms,ready=5ms,stop=5ms".parse().expect("a script");
    let template = NodeTemplate { capacity, script, ..NodeTemplate::default() };
    let fleet = move || Fleet::new(template.clone(), (0..count).map(|n| format!("node-{n}")));
    let (stop, stopped) = watch::channel(false);
    let task = tokio::spawn(nodes::run(kv.clone(), fleet, None, None, Arc::new(Metrics::default()), stopped));
    (stop, task)
}

fn deployment(replicas: i32) -> Deployment {
    let text = json!({
        "metadata": {"name": "web", "namespace": "default"},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": {"app": "web"}},
            "template": {
                "metadata": {"labels": {"app": "web"}},
                "spec": {"containers": [{"name": "c", "image": "i", "resources": {"requests": {"cpu": "100m"}}}]},
            },
        },
    });
    read(text.to_string().as_bytes(), true).expect("a deployment")
}

async fn available(api: &Api<Local>, replicas: i32) {
    comes(&format!("{replicas} pods"), async || {
        let status = api.get::<Deployment>("default", "web").await.expect("is there").status.clone();
        let pods = api.list::<Pod>("default").await.expect("a list");
        let is_so = status.available_replicas == replicas
            && pods.len() == replicas as usize
            && pods.iter().all(|pod| pod.is_ready());
        is_so.then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deployment_is_created_scaled_and_deleted_across_changes_of_the_leader() {
    let kv = Local::new(7);
    let api = Api::new(kv.clone());
    let namespace = json!({"metadata": {"name": "default"}}).to_string();
    api.create(read::<Namespace>(namespace.as_bytes(), true).expect("a namespace"), clock::now()).await.expect("made");
    let (one, two) = (Replica::start(&kv, "one"), Replica::start(&kv, "two"));
    let (stop_nodes, nodes) = fleet(&kv, 10);
    api.create(deployment(40), clock::now()).await.expect("made");
    available(&api, 40).await;

    // After the leader was killed, the other replica takes over when the lease has expired.
    let scheduler = stored(&kv, &keys::election("scheduler")).await.expect("there is a leader");
    let (killed, left) = if scheduler.value == "one" { (one, two) } else { (two, one) };
    killed.kill();
    let scale = |replicas| {
        let api = api.clone();
        async move {
            let change = |new: &mut Deployment| {
                new.spec.replicas = Some(replicas);
                Ok(())
            };
            api.modify("default", "web", UpdateScope::Spec, change).await.expect("scaled");
        }
    };
    scale(60).await;
    available(&api, 60).await;
    let now = stored(&kv, &keys::election("scheduler")).await.expect("there is a leader");
    assert!(now.created > scheduler.created && now.value != scheduler.value, "{now:?}");

    // A leader that is stopped gives up its lease, and a third replica takes over at once.
    let three = Replica::start(&kv, "three");
    left.stop().await;
    scale(5).await;
    available(&api, 5).await;
    assert!(stored(&kv, &keys::election("controllers")).await.is_some_and(|stored| stored.value == "three"));

    // History is compacted, and a key outside the watch changes.
    kv.with(|store| store.compact(store.revision()));
    kv.txn(&Txn::new().guard(Guard::Absent { key: "/other".into() }).put("/other", "x")).await.expect("written");
    api.delete::<Deployment>("default", "web", &Deletion::default(), clock::now()).await.expect("deleted");
    comes("the end", async || api.list::<Pod>("default").await.expect("a list").is_empty().then_some(())).await;
    let ready = api.list::<Node>("").await.expect("a list").iter().filter(|node| node.is_ready()).count();
    assert_eq!(ready, 10);

    for metric in [
        "leader_election_master_status{name=\"controllers\"} 1",
        "mechi_control_queue_audits_total ",
        "mechi_control_txns_total{component=\"controllers\",result=\"committed\"} ",
        "mechi_control_reconcile_duration_seconds_count{controller=\"deployment\"} ",
    ] {
        comes(metric, async || three.metrics.text().contains(metric).then_some(())).await;
    }
    assert!(!three.metrics.text().contains("mechi_control_queue_findings_total "), "S11 does not hold");
    three.stop().await;
    assert_eq!(stored(&kv, &keys::election("scheduler")).await, None, "its lease is over");
    stop_nodes.send_replace(true);
    nodes.await.expect("they end in order");

    // The history is audited from the compaction on.
    let (_keep, mut never) = watch::channel(false);
    let mut output = Vec::new();
    let report = audit::run(&kv, false, &mut never, &mut output).await.expect("an audit");
    let output = String::from_utf8(output).expect("text");
    assert_eq!(report.violations, 0, "{output}");
    assert!(report.from > 1 && report.revisions > 5 && report.objects > 5, "{report:?}");
}

/// A role that panics at its first list, unless it has a file to create.
struct Fragile(Option<std::path::PathBuf>);

impl replica::Component for Fragile {
    const NAME: &'static str = "fragile";
}

impl Role for Fragile {
    type Cache = Cache;

    fn new_cache(&self) -> Cache {
        Cache::default()
    }

    fn election<'a>(_: &'a Cache, _: &str) -> Option<&'a KeyValue> {
        None
    }

    fn cache_updated(&mut self, _: &mut Cache, _: Changes, _: bool, _: Moment) {
        std::fs::write(self.0.as_ref().expect("an odd object"), "").expect("written");
    }

    fn begin(&mut self, _: &mut Cache, _: Revision) {}

    fn end(&mut self, _: &mut Cache) {}

    fn plan(&mut self, _: &mut Cache, _: Moment) -> Option<TxnRequest> {
        None
    }

    fn answered(&mut self, _: &mut Cache, _: &TxnRequest, _: Result<Outcome, Error>, _: Moment) -> Next {
        Next::Nothing
    }

    fn due_ms(&self) -> Option<u64> {
        None
    }

    fn measure(&self, _: &Metrics) {}
}

#[tokio::test]
async fn a_role_that_panics_starts_again_and_fails_a_test_whose_command_succeeds() {
    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        test: crate::explore::Test,
    }
    crate::panics::record();
    let (folder, (_keep, never)) = (tempfile::tempdir().expect("a folder"), watch::channel(false));
    let restarted = folder.path().join("restarted");
    let wait = r#"for _ in $(seq 1200); do [ -e "$0" ] && exit; sleep 0.1; done"#;
    let words = ["test", "--", "sh", "-c", wait, restarted.to_str().expect("text")];
    let (mut starts, file) = (0, restarted.clone());
    let role = move || {
        starts += 1;
        Fragile((starts > 1).then(|| file.clone()))
    };
    tokio::spawn(replica::run(Local::new(1), role, "one".into(), Default::default(), Arc::default(), never.clone()));
    let ran = <Line as clap::Parser>::parse_from(words).test.run(never).await;
    assert!(ran.expect_err("it fails").to_string().contains("an odd object") && restarted.exists());
}

#[tokio::test]
async fn an_audit_prints_each_violation_with_its_writes() {
    let kv = Local::new(7);
    let (_keep, mut never) = watch::channel(false);
    let mut output = Vec::new();
    let report = audit::run(&kv, false, &mut never, &mut output).await.expect("an audit of nothing");
    assert_eq!((report.revisions, report.violations), (0, 0));

    let pod = |node: &str| {
        json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "gone"},
            "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}]},
        })
        .to_string()
    };
    for value in [pod("one"), pod("two")] {
        kv.txn(&Txn::new().put("/mechi-control/pods/gone/p", value)).await.expect("written");
    }
    kv.txn(&Txn::new().put("/other", "x")).await.expect("written");
    let report = audit::run(&kv, false, &mut never, &mut output).await.expect("an audit");
    let output = String::from_utf8(output).expect("text");
    // Created with a node, no namespace, no such node, a changed node, again no such node.
    assert_eq!((report.from, report.through, report.revisions, report.violations), (1, 4, 3, 5), "{output}");
    for line in [
        "S1 at revision 3: /mechi-control/pods/gone/p: nodeName changes from \"one\" to \"two\"",
        "  before: /mechi-control/pods/gone/p {\"apiVersion\":\"v1\"",
        "  revision 3 put /mechi-control/pods/gone/p (created 2, version 2) {",
        "S2 at revision 2: /mechi-control/nodes/one: ",
        "S4 at revision 2: /mechi-control/pods/gone/p: it is made in namespace \"gone\"",
        "looked at 3 revisions, from 1 to 4, with 2 changes of objects: 5 violations",
    ] {
        assert!(output.lines().any(|other| other.starts_with(line)), "{line} is not in\n{output}");
    }
}
