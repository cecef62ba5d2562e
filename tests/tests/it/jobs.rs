//! The example `jobs` as processes: three replicas on three members, under kills, pauses and partitions. No revision
//! may have an overbooked worker or a surplus job.

use mechi_controller::kv::{Etcd, Kv as _, Revision, Watch as _, WatchEvent};
use mechi_controller::{Error, Object, Objects};
use mechi_harness::fixtures::three;
use mechi_harness::process::{Kind, Server};
use mechi_harness::rng::Rng;
use mechi_harness::wait::until;
use mechi_harness::{on_both, oracle, size};
use mechi_jobs::{Batch, Job, PREFIX};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

const WORKER_CPUS: usize = 2;
const BATCH_SIZE: usize = 30;

/// Longer than the replicas' lease.
const FAULT_TIME: Duration = Duration::from_secs(4);

on_both!(no_revision_is_overbooked_under_faults);

async fn no_revision_is_overbooked_under_faults(kind: Kind) {
    let (cluster, client) = three(kind).await;
    let start = |name: &str, words: &[&str]| {
        let home = cluster.home().join(name);
        std::fs::create_dir(&home).expect("a folder");
        let mut process = Server::at(Kind::Mechi, &home, &[]);
        process.program = Some(oracle::jobs());
        process.command_line =
            Some(["--endpoints", &cluster.endpoints()].iter().chain(words).map(ToString::to_string).collect());
        process.spawn_only().expect("it starts");
        process
    };
    let replicas = ["one", "two", "three"].map(|name| start(name, &["control"]));
    let _workers = ["a", "b"].map(|name| start(name, &["worker", name, &WORKER_CPUS.to_string()]));
    let objects = Objects::new(client.clone(), PREFIX);

    let mut rng = Rng::new(size::chosen_seed().unwrap_or(0));
    let round_count = size::fixed(4, 120);
    for round in 0..round_count {
        let job = Job { cpus: 1, command: vec!["sleep".to_owned(), "0.05".to_owned()] };
        let batch = Object::new(format!("b{round}"), Batch { count: BATCH_SIZE, job });
        until("a new batch", async || {
            matches!(objects.create(&batch).await, Ok(()) | Err(Error::Exists(_))).then_some(())
        })
        .await;
        let leader = until("a leading replica", async || {
            let election = client.get(format!("{PREFIX}_leader/main")).await.ok()??;
            let is_named = |pid: u32| election.value.ends_with(format!("-{pid}").as_bytes());
            replicas.iter().find(|replica| replica.pid().is_some_and(is_named))
        })
        .await;
        tokio::time::sleep(Duration::from_millis(rng.below(200))).await;

        let member = cluster.leader().await.expect("a member leads");
        match round % 4 {
            0 => {
                leader.must_kill();
                leader.spawn_only().expect("it starts");
            }
            1 => {
                leader.freeze().expect("it runs");
                tokio::time::sleep(FAULT_TIME).await;
                leader.thaw().expect("it runs");
            }
            2 => {
                cluster.isolate(member);
                tokio::time::sleep(FAULT_TIME).await;
                cluster.heal();
            }
            _ => {
                cluster.kill(member).expect("it runs");
                cluster.spawn(member).expect("it starts");
            }
        }

        until("the end of the batch", async || {
            let batch = objects.get::<Batch>(&batch.name).await.ok()??;
            (batch.status.succeeded == BATCH_SIZE).then_some(())
        })
        .await;
        until("its deletion", async || {
            matches!(objects.delete::<Batch>(&batch.name).await, Err(Error::NotFound(_))).then_some(())
        })
        .await;
    }

    assert!(objects.list::<Job>().await.expect("a list").is_empty());
    for replica in &replicas {
        replica.must_stop();
    }
    assert!(client.get(format!("{PREFIX}_leader/main")).await.expect("it answers").is_none());

    let end = client.put(format!("{PREFIX}_end"), "").await.expect("it writes").header.expect("a header").revision;
    assert_eq!(audit(Etcd::new(client), end).await, round_count as usize * BATCH_SIZE);
}

/// Checks every revision up to `end`, and returns the number of jobs that were created.
async fn audit(store: Etcd, end: Revision) -> usize {
    let mut watch = store.watch(PREFIX.into(), "/jobs0".into(), 1).await.expect("a watch");
    let mut jobs = BTreeMap::new();
    let mut created_count = 0;

    loop {
        let batch = watch.next().await.expect("the history");
        for events in batch.events.chunk_by(|one, other| one.revision() == other.revision()) {
            for event in events.iter().filter(|event| event.key().starts_with(b"/jobs/jobs/")) {
                match event {
                    WatchEvent::Put(item) => {
                        created_count += usize::from(item.version == 1);
                        jobs.insert(item.key.clone(), serde_json::from_slice::<Value>(&item.value).expect("JSON"))
                    }
                    WatchEvent::Delete { key, .. } => jobs.remove(key),
                };
            }

            let revision = events[0].revision();
            assert!(jobs.len() <= BATCH_SIZE, "a surplus job at revision {revision}");
            for worker in ["a", "b"] {
                let placed = jobs.values().filter(|job| job["labels"]["worker"] == worker).count();
                assert!(placed <= WORKER_CPUS, "{worker} has {placed} jobs at revision {revision}");
            }
        }
        if batch.through >= end {
            return created_count;
        }
    }
}
