//! Measures the other operations of `mechi-controller`: the typed client, the scheduler and the collector. The library
//! runs in the benchmark's own process.

use super::limits::WINDOW_MAX;
use super::pods::connect;
use super::scenario::sample;
use super::widget::{self, Observer, PREFIX, Widget};
use crate::scenario::Sample;
use crate::servers::Servers;
use anyhow::{Result, anyhow, bail, ensure};
use mechi_controller::kv::{Etcd, WatchEvent};
use mechi_controller::{ControlPlane, Event, Object, Objects, Scheduler, resource};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::time::Instant;
use tokio::task::JoinSet;

/// Tasks that share the typed client.
const WRITERS: usize = 64;

/// Each worker has room for this many jobs, and all of that room is needed.
const JOBS_PER_WORKER: usize = 20;

#[derive(Clone, Serialize, Deserialize)]
struct Job {
    cpus: i64,
    input: usize,
}
resource!(Job, "jobs");

#[derive(Clone, Serialize, Deserialize)]
struct Worker {
    cpus: i64,
}
resource!(Worker, "workers");

/// Creates, updates, lists and watches `count` widgets with the typed client.
pub(super) async fn client(servers: &Servers, count: usize) -> Result<Vec<Sample>> {
    let objects = Objects::new(connect(servers.endpoints()).await?, PREFIX);
    let rate_since = |name: &str, begun: Instant| sample(name, count as f64 / begun.elapsed().as_secs_f64());

    let begun = Instant::now();
    write_all(&objects, count, |objects, name| async move {
        Ok(objects.create(&Object::new(name, Widget::default())).await?)
    })
    .await?;
    let creates = rate_since("create", begun);

    let mut watch = objects.watch::<Widget>().await?;
    let follow = async {
        // The watch reports each widget once as it was, and once as it has become.
        let mut changed_count = 0;
        for _ in 0..2 * count {
            changed_count += usize::from(matches!(watch.next().await?, Event::Put(widget) if widget.spec.serial == 2));
        }
        ensure!(changed_count == count, "the watch has reported {changed_count} of {count} updates");
        Ok(())
    };
    let begun = Instant::now();
    let update_all = write_all(&objects, count, |objects, name| async move {
        Ok(objects.update::<Widget>(&name, |widget| widget.spec.serial += 1).await?)
    });
    tokio::try_join!(update_all, follow)?;
    let updates = rate_since("update", begun);

    let begun = Instant::now();
    let listed = objects.list::<Widget>().await?;
    ensure!(listed.len() == count, "{} of {count} widgets were listed", listed.len());
    Ok(vec![creates, updates, rate_since("list", begun)])
}

async fn write_all<F: Future<Output = Result<()>> + Send + 'static>(
    objects: &Objects,
    count: usize,
    write: fn(Objects, String) -> F,
) -> Result<()> {
    let mut writers = JoinSet::new();
    for first in 0..WRITERS {
        let objects = objects.clone();
        writers.spawn(async move {
            for n in (first..count).step_by(WRITERS) {
                write(objects.clone(), widget::name(n)).await?;
            }
            Ok(())
        });
    }
    writers.join_all().await.into_iter().collect()
}

/// Places `count` jobs, each on the worker with the most room. `input` gives each job's spec a number.
pub(super) async fn place(
    servers: &Servers,
    name: &str,
    count: usize,
    input: fn(usize) -> usize,
) -> Result<Vec<Sample>> {
    let kv = Etcd::new(connect(servers.endpoints()).await?);
    let jobs = format!("{PREFIX}jobs/");
    let worker = json!({"spec": Worker { cpus: JOBS_PER_WORKER as i64 }}).to_string();
    widget::fill(&kv, &format!("{PREFIX}workers/"), count.div_ceil(JOBS_PER_WORKER), |_| worker.clone()).await?;
    widget::fill(&kv, &jobs, count, |n| json!({"spec": Job { cpus: 1, input: input(n) }}).to_string()).await?;

    fn room(worker: &Object<Worker>, placed: &[Job]) -> i64 {
        worker.spec.cpus - placed.iter().map(|job| job.cpus).sum::<i64>()
    }
    let scheduler = Scheduler::new("worker", |job: &Job, worker, placed| room(worker, placed) >= job.cpus)
        .prefer(|_, worker, placed| room(worker, placed));
    let is_placed = |event: &WatchEvent| match event {
        WatchEvent::Put(job) => str::from_utf8(&job.value).is_ok_and(|text| text.contains("\"worker\":")),
        WatchEvent::Delete { .. } => false,
    };
    let rate = rate_of(ControlPlane::new(PREFIX).scheduler(scheduler), kv, &jobs, count, is_placed).await?;
    Ok(vec![sample(name, rate)])
}

/// Removes the `count` dependents of a deleted owner.
pub(super) async fn collect(servers: &Servers, count: usize) -> Result<Vec<Sample>> {
    let kv = Etcd::new(connect(servers.endpoints()).await?);
    let widgets = format!("{PREFIX}widgets/");
    let owner = json!({"deleting": true, "spec": Worker { cpus: 1 }}).to_string();
    widget::fill(&kv, &format!("{PREFIX}workers/"), 1, |_| owner.clone()).await?;
    let dependent = json!({"owner": {"kind": "workers", "name": widget::name(0)}, "spec": Widget::default()});
    widget::fill(&kv, &widgets, count, |_| dependent.to_string()).await?;

    let is_removed = |event: &WatchEvent| matches!(event, WatchEvent::Delete { .. });
    Ok(vec![sample("collect", rate_of(ControlPlane::new(PREFIX), kv, &widgets, count, is_removed).await?)])
}

/// Runs a control plane until `count` objects under `prefix` are done, or for [`WINDOW_MAX`]. Returns the objects a
/// second after its first transaction.
async fn rate_of(
    plane: ControlPlane,
    kv: Etcd,
    prefix: &str,
    count: usize,
    is_done: impl Fn(&WatchEvent) -> bool,
) -> Result<f64> {
    let mut observer = Observer::new(&kv, prefix).await?;
    let mut running = JoinSet::new();
    running.spawn(plane.run_until(kv, std::future::pending()));

    tokio::select! {
        counted = observer.count(count, WINDOW_MAX, is_done) => {
            let (first, last) = counted?;
            Ok(last.rate_since(first))
        }
        Some(ended) = running.join_next() => {
            ended?.map_err(|error| anyhow!(error))?;
            bail!("the control plane has ended")
        }
    }
}
