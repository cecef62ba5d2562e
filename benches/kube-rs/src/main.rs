//! The controller of `benches/src/bin/widgets.rs` on kube-rs, with the same commands. `KUBECONFIG` names the cluster.

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::StreamExt as _;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{ListParams, Patch};
use kube::runtime::controller::{Action, Config};
use kube::runtime::{Controller, watcher};
use kube::{Api, Client, CustomResource, ResourceExt as _};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::sync::{Arc, Once};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Reconciles at a time. Each takes a connection, so without a limit there would be one for each widget.
const CONCURRENCY: u16 = 256;

/// Time for kube-apiserver to start, and to read all widgets.
const START_MAX: Duration = Duration::from_secs(300);

#[derive(CustomResource, Clone, Debug, Deserialize, Serialize)]
#[kube(group = "bench.example", version = "v1", kind = "Widget", namespaced, status = "Status", schema = "disabled")]
struct Spec {
    serial: u64,
    text: String,
}

#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
struct Status {
    observed: u64,
}

async fn reconcile(widget: Arc<Widget>, widgets: Arc<Api<Widget>>) -> kube::Result<Action> {
    await_start();

    let status = Some(Status { observed: widget.spec.serial });
    if widget.status != status {
        // A patch would take kube-apiserver more CPU time.
        let changed = Widget { status, ..Widget::clone(&widget) };
        widgets.replace_status(&widget.name_any(), &Default::default(), &changed).await?;
    }
    Ok(Action::await_change())
}

/// Holds the first reconcile until the benchmark has started its clocks.
fn await_start() {
    static START: Once = Once::new();
    START.call_once(|| {
        println!("loaded");
        std::io::stdin().lines().next();
    });
}

async fn control(widgets: Api<Widget>) {
    let retry = |_, error: &kube::Error, _| {
        eprintln!("a reconcile has failed: {error}");
        Action::requeue(Duration::from_millis(5))
    };
    Controller::new(widgets.clone(), watcher::Config::default())
        .with_config(Config::default().concurrency(CONCURRENCY))
        .run(reconcile, retry, Arc::new(widgets))
        .for_each(|_| async {})
        .await;
}

/// Waits for kube-apiserver, defines the kind, and waits until kube-apiserver's cache has all stored widgets.
async fn install(client: Client) -> Result<()> {
    let object = |properties| json!({"type": "object", "properties": properties});
    let schema = object(json!({
        "spec": object(json!({"serial": {"type": "integer"}, "text": {"type": "string"}})),
        "status": object(json!({"observed": {"type": "integer"}})),
    }));
    let definition: CustomResourceDefinition = serde_json::from_value(json!({
        "metadata": {"name": "widgets.bench.example"},
        "spec": {
            "group": "bench.example", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{
                "name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": schema}, "subresources": {"status": {}},
            }],
        },
    }))?;

    let namespaces = Api::<Namespace>::all(client.clone());
    retry(async || namespaces.get("default").await).await?;
    Api::all(client.clone()).create(&Default::default(), &definition).await?;

    // Only the cache answers a list with a selector and without a limit.
    let cached = ListParams::default().fields("metadata.name=w-0").match_any();
    let widgets = Api::<Widget>::default_namespaced(client);
    let found = retry(async || widgets.list(&cached).await).await?;
    ensure!(found.items.len() == 1, "kube-apiserver does not find the stored widgets");
    Ok(())
}

async fn retry<T>(request: impl AsyncFn() -> kube::Result<T>) -> Result<T> {
    let begun = Instant::now();
    loop {
        match request().await {
            Err(_) if begun.elapsed() < START_MAX => tokio::time::sleep(Duration::from_millis(100)).await,
            result => return Ok(result?),
        }
    }
}

/// Changes every `stride`-th widget in an open loop. The new serial is the time at which the change was due.
async fn change(widgets: Api<Widget>, count: u32, stride: u32, pause: Duration) -> Result<()> {
    let begun = SystemTime::now();
    let mut requests = Vec::new();
    for n in 0..count {
        let due = begun + pause * n;
        // Tokio's timer would add up to a millisecond.
        std::thread::sleep(due.duration_since(SystemTime::now()).unwrap_or_default());

        let (widgets, name) = (widgets.clone(), format!("w-{}", n * stride));
        let patch = Patch::Merge(json!({"spec": {"serial": due.duration_since(UNIX_EPOCH)?.as_micros() as u64}}));
        requests.push(tokio::spawn(async move { widgets.patch(&name, &Default::default(), &patch).await }));
    }
    for request in requests {
        request.await??;
    }
    Ok(())
}

fn kube_version() -> Option<&'static str> {
    include_str!("../Cargo.lock").split_once("name = \"kube\"\nversion = \"")?.1.split('"').next()
}

#[tokio::main]
async fn main() -> Result<()> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    if words == ["--version"] {
        println!("kube {}", kube_version().context("Cargo.lock names kube")?);
        return Ok(());
    }

    let client = Client::try_default().await?;
    let widgets = Api::default_namespaced(client.clone());
    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["install"] => install(client).await,
        ["control"] => {
            control(widgets).await;
            bail!("the controller has ended")
        }
        ["change", count, stride, pause_us] => {
            change(widgets, count.parse()?, stride.parse()?, Duration::from_micros(pause_us.parse()?)).await
        }
        _ => bail!("usage: install | control | change COUNT STRIDE PAUSE_MICROSECONDS"),
    }
}
