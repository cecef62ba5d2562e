//! The typed client, the stored values, and other programs that write them.

use crate::shop::{self, Job, Outside, PREFIX, Pool, Worker};
use mechi_controller::kv::{Kv as _, Local, Range, Txn};
use mechi_controller::{ControlPlane, Error, Event, Object, Objects, Resource, Result};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::time::Duration;

fn store() -> (Local, Objects<Local>) {
    let store = Local::new(1);
    (store.clone(), Objects::on(store, PREFIX))
}

fn start(store: &Local) {
    tokio::spawn(shop::plane(&Outside::default()).run_until(store.clone(), std::future::pending()));
}

fn stored(store: &Local, key: &str) -> Value {
    let value = store.with(|memory| memory.get(key.as_bytes()).expect("it exists").value.clone());
    serde_json::from_slice(&value).expect("it is JSON")
}

fn keys(store: &Local) -> Vec<String> {
    let all = store.with(|memory| memory.range(&Range { key: "/".into(), end: "0".into(), ..Range::default() }));
    all.expect("it reads").items.iter().map(|item| item.key.escape_ascii().to_string()).collect()
}

async fn until(mut holds: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait).await.expect("it comes about");
}

async fn until_jobs(objects: &Objects<Local>, count: usize) {
    until(async || objects.list::<Job>().await.is_ok_and(|jobs| jobs.len() == count)).await;
}

#[tokio::test]
async fn the_client_creates_updates_lists_watches_and_deletes() -> Result {
    let (store, objects) = store();
    let web = Object::new("web", Pool { size: 1 }).with_label("tier", "front");
    objects.create(&web).await?;
    let mut watch = objects.watch::<Pool>().await?;

    assert_eq!(objects.create(&web).await, Err(Error::Exists("pools/web".into())));
    assert_eq!(objects.list::<Pool>().await?, [web]);
    objects.update::<Pool>("web", |pool| pool.spec.size = 2).await?;
    assert_eq!(
        stored(&store, "/shop/pools/web"),
        json!({"labels": {"tier": "front"}, "spec": {"size": 2}, "status": 0})
    );
    objects.delete::<Pool>("web").await?;
    assert_eq!(objects.delete::<Pool>("web").await, Err(Error::NotFound("pools/web".into())));

    assert!(matches!(watch.next().await?, Event::Put(pool) if pool.spec.size == 1));
    assert!(matches!(watch.next().await?, Event::Put(pool) if pool.spec.size == 2));
    assert!(matches!(watch.next().await?, Event::Removed(name) if name == "web"));
    Ok(())
}

#[tokio::test]
async fn bad_input_is_refused_and_writes_nothing() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Ratio(f64);
    impl Resource for Ratio {
        const KIND: &str = "ratios";
        type Status = ();
    }

    let (store, objects) = store();
    let pool = |name: &str| Object::new(name, Pool { size: 1 });
    let many_labels = (0..33).fold(pool("web"), |pool, number| pool.with_label(number.to_string(), ""));
    let cases = [
        (pool(""), "cannot be a name"),
        (pool("a/b"), "\"a/b\" cannot be a name"),
        (pool(&"x".repeat(254)), "1 to 253"),
        (many_labels, "33 labels, and may have 32"),
        (pool("web").with_owner(&pool("gone")), "pools/gone does not exist"),
    ];
    for (object, message) in cases {
        let error = objects.create(&object).await.expect_err(message).to_string();
        assert!(error.contains(message), "{error}");
    }

    assert!(matches!(objects.create(&Object::new("nan", Ratio(f64::NAN))).await, Err(Error::Invalid(_))));
    assert!(matches!(Objects::on(store.clone(), "/shop").create(&pool("web")).await, Err(Error::Invalid(_))));
    assert!(ControlPlane::new("/").run_until(store.clone(), async {}).await.is_err());
    assert_eq!(keys(&store), [""; 0]);
}

#[tokio::test]
async fn fields_of_a_newer_program_are_kept() -> Result {
    let (store, objects) = store();
    let newer =
        json!({"note": 1, "spec": {"cpus": 1, "gpus": 2}, "status": {"beats": 0, "is_done": false, "log": "x"}});
    store.txn(&Txn::new().put("/shop/jobs/a", newer.to_string())).await?;

    objects.update::<Job>("a", |job| (job.spec.cpus, job.status.beats) = (3, 4)).await?;
    let kept = json!({"note": 1, "spec": {"cpus": 3, "gpus": 2}, "status": {"beats": 4, "is_done": false, "log": "x"}});
    assert_eq!(stored(&store, "/shop/jobs/a"), kept);

    store.txn(&Txn::new().put("/shop/workers/a", r#"{"spec": {"cpus": 1}, "status": {"load": 1}}"#)).await?;
    objects.update::<Worker>("a", |worker| worker.spec.cpus = 2).await?;
    assert_eq!(stored(&store, "/shop/workers/a"), json!({"spec": {"cpus": 2}, "status": {"load": 1}}));
    Ok(())
}

/// Otherwise a reconcile that sets the same number again would write for ever.
#[tokio::test]
async fn a_fraction_is_read_as_it_was_written() -> Result {
    #[derive(Clone, Serialize, Deserialize)]
    struct Shares(Vec<f64>);
    mechi_controller::resource!(Shares, "shares");

    let (_, objects) = store();
    let shares: Vec<f64> = (1..1_000).map(|number| 1.0 / f64::from(number)).collect();
    objects.create(&Object::new("all", Shares(shares.clone()))).await?;
    assert!(objects.list::<Shares>().await?[0].spec.0 == shares);
    Ok(())
}

#[tokio::test]
async fn writes_without_stamps_are_reconciled_and_nothing_is_left_behind() -> Result {
    let (store, objects) = store();
    start(&store);
    store.txn(&Txn::new().put("/shop/pools/web", r#"{"spec": {"size": 2}}"#)).await?;
    until_jobs(&objects, 2).await;

    let first = objects.list::<Job>().await?.remove(0);
    store.txn(&Txn::new().delete(format!("/shop/jobs/{}", first.name))).await?;
    until_jobs(&objects, 2).await;

    store.txn(&Txn::new().delete("/shop/pools/web")).await?;
    until(async || keys(&store) == ["/shop/_leader/main"]).await;
    Ok(())
}

#[tokio::test]
async fn an_object_that_does_not_parse_never_counts_as_absent() -> Result {
    let (store, objects) = store();
    objects.create(&Object::new("web", Pool { size: 1 })).await?;
    store.txn(&Txn::new().put("/shop/jobs/broken", "{")).await?;
    assert!(matches!(objects.list::<Job>().await, Err(Error::Unreadable { object, .. }) if object == "jobs/broken"));

    // The collector's work on an orphan shows that the leader has reviewed everything.
    let orphan = r#"{"owner": {"kind": "pools", "name": "gone"}, "spec": {"cpus": 1}}"#;
    store.txn(&Txn::new().put("/shop/workers/orphan", orphan)).await?;
    start(&store);
    until(async || objects.get::<Worker>("orphan").await == Ok(None)).await;
    assert_eq!(keys(&store).iter().filter(|key| key.starts_with("/shop/jobs/")).count(), 1);

    store.txn(&Txn::new().delete("/shop/jobs/broken")).await?;
    until_jobs(&objects, 1).await;
    Ok(())
}

#[tokio::test]
async fn a_heartbeat_touches_no_stamp_that_a_placement_compares() -> Result {
    let (store, objects) = store();
    objects.create(&Object::new("a", Job { cpus: 1 }).with_label("worker", "w")).await?;
    let before = store.with(|memory| memory.revision());

    objects.update::<Job>("a", |job| job.status.beats += 1).await?;
    let batch = store.with(|memory| memory.events(&"/".into(), &"0".into(), before + 1, 1))?;
    let written: Vec<_> = batch.events.iter().map(|event| event.key()).collect();
    assert_eq!(written, ["/shop/_status/kind/jobs", "/shop/_status/label/jobs/6/worker=w", "/shop/jobs/a"]);
    Ok(())
}

#[tokio::test]
async fn a_replica_goes_on_in_a_replaced_cluster() -> Result {
    let (store, objects) = store();
    let plane = shop::plane(&Outside::default()).lease(Duration::from_secs(2));
    tokio::spawn(plane.run_until(store.clone(), std::future::pending()));
    for name in ["a", "b", "c"] {
        objects.create(&Object::new(name, Pool { size: 1 })).await?;
    }
    until_jobs(&objects, 3).await;

    // It has the same id, and a lower revision.
    store.with(|memory| *memory = mechi_controller::kv::memory::Memory::new(1));
    objects.create(&Object::new("web", Pool { size: 2 })).await?;
    until_jobs(&objects, 2).await;
    Ok(())
}

#[tokio::test]
async fn a_watch_fails_in_a_replaced_cluster_and_outlasts_a_quiet_one() -> Result {
    let [(rewound, in_rewound), (other, in_other), (_, in_quiet)] = [store(), store(), store()];
    let web = Object::new("web", Pool { size: 1 });
    let mut quiet_watch = in_quiet.watch::<Pool>().await?;
    let mut other_watch = in_other.watch::<Pool>().await?;
    let mut rewound_watch = in_rewound.watch::<Pool>().await?;
    in_rewound.create(&web).await?;
    rewound_watch.next().await?;

    // One has the same id and a lower revision, and one another id and the same revision.
    rewound.with(|memory| *memory = mechi_controller::kv::memory::Memory::new(1));
    other.with(|memory| *memory = mechi_controller::kv::memory::Memory::new(2));
    let both = async { tokio::join!(rewound_watch.next(), other_watch.next()) };
    let ends = tokio::select! {
        biased;
        _ = quiet_watch.next() => panic!("the quiet watch has ended"),
        ends = tokio::time::timeout(Duration::from_secs(60), both) => ends?,
    };
    for end in <[_; 2]>::from(ends) {
        assert!(matches!(end, Err(Error::Store(error)) if error.to_string().contains("replaced")));
    }

    in_quiet.create(&web).await?;
    assert!(matches!(quiet_watch.next().await?, Event::Put(pool) if pool == web));
    Ok(())
}
