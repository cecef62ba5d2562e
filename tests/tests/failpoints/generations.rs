//! The database under readers, watchers, compactions and kills: nothing is lost, wrong or stuck.
//!
//! One writer makes key and value a function of the revision, so every response can be checked by itself.

use crate::{start, wait_for_end};
use mechi_core::store::checkpoint::Checkpoint;
use mechi_harness::client::{Client, revision};
use mechi_harness::process::Server;
use mechi_harness::rng::Rng;
use mechi_harness::wait::SOON;
use mechi_harness::{files, size};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::KeyValue;
use mechi_server::storage::disk::RealDisk;
use mechi_server::storage::recovery::folder::STORE_DIR;
use mechi_server::storage::store::SledStore;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::time::Duration;
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

const READERS: u64 = 8;
const WATCHERS: u64 = 10;

/// Each fourth put goes to one of the rare keys, so that generations die only in part. They exceed the memory budget.
const RARE_KEYS: i64 = 600;
const HOT_KEYS: i64 = 21;
const VALUE_BYTES: usize = 64 << 10;

/// Revisions between two compactions, and those that each keeps.
const HISTORY: i64 = 200;

/// The manual's formula for this load: 250 MiB + 1.25 × half of `--memory-limit`.
const MEMORY_MIB_MAX: u64 = 290;

/// The places where the member is ended. At `open` it is killed while it starts, and at `any` at a random time.
const ENDS: [&str; 9] = [
    "any",
    "store_before_seal",
    "ckpt_after_flush_before_fsync",
    "store_before_checkpoint",
    "store_after_checkpoint",
    "ckpt_before_trim",
    "store_mid_merge",
    "engine_after_commit",
    "open",
];

fn key(revision: i64) -> String {
    match revision % 4 {
        0 => format!("rare/{}", revision / 4 % RARE_KEYS),
        _ => format!("hot/{}", revision % HOT_KEYS),
    }
}

/// Each third value compresses, and each other one fits into a block.
fn value(revision: i64) -> Vec<u8> {
    let bytes = if revision % 2 == 0 { VALUE_BYTES } else { VALUE_BYTES / 16 };
    let mut rng = Rng::new(revision as u64);
    if revision % 3 == 0 { rng.bytes(64).repeat(bytes / 64) } else { rng.bytes(bytes) }
}

/// Panics unless `found` is the version of `name` at revision `at`.
fn check(name: &str, at: i64, found: Option<&KeyValue>) {
    let wanted = (2..=at).rev().take(4 * RARE_KEYS as usize).find(|revision| key(*revision) == name);
    assert_eq!(found.map(|kv| kv.mod_revision), wanted, "{name} at {at}");
    assert!(found.is_none_or(|kv| kv.value == value(kv.mod_revision)), "{name} at {at} has a wrong value");
}

#[derive(Clone, Copy, Debug)]
enum Role {
    Writer,
    Reader,
    Watcher,
}

#[derive(Default)]
struct Shared {
    acknowledged: AtomicI64,
    stop: AtomicBool,
}

/// Plays a role until the stop; returns its number of checked rounds. An error ends a round, as after a kill.
async fn play(role: Role, seed: u64, endpoint: String, shared: Arc<Shared>) -> u64 {
    let (mut rng, mut rounds) = (Rng::new(seed), 0);
    while !shared.stop.load(SeqCst) {
        let (before, mut last_event) = (shared.acknowledged.load(SeqCst), None);
        let round = async {
            let mut client = Client::connect(&endpoint).await?;
            let acknowledged = shared.acknowledged.load(SeqCst);
            let now = revision(client.get("none").await?.header);
            assert!(now >= acknowledged, "revision {acknowledged} was acknowledged, and {now} is left");
            let old = (now - rng.below(HISTORY as u64) as i64).max(2);
            match role {
                Role::Writer => write(&mut client, now, &shared).await,
                Role::Reader => read(&mut client, now, old, &mut rng).await,
                Role::Watcher => watch(&mut client, old, &shared, &mut last_event).await,
            }
        };
        let Ok(played) = timeout(SOON, round).await else {
            let after = shared.acknowledged.load(SeqCst);
            panic!("a {role:?} is stuck while the writer went from {before} to {after}; last event: {last_event:?}");
        };
        rounds += u64::from(played.is_ok());
        sleep(Duration::from_millis(if matches!(role, Role::Writer) { 10 } else { 200 })).await;
    }
    rounds
}

async fn write(client: &mut Client, now: i64, shared: &Shared) -> anyhow::Result<()> {
    for next in now + 1..=now + 20 {
        assert_eq!(client.put(key(next), value(next)).await?, next);
        shared.acknowledged.store(next, SeqCst);
        if next % HISTORY == 0 && next > HISTORY {
            client.kv.compact(pb::CompactionRequest { revision: next - HISTORY, physical: false }).await?;
        }
        sleep(Duration::from_millis(3)).await;
    }
    Ok(())
}

async fn read(client: &mut Client, now: i64, old: i64, rng: &mut Rng) -> anyhow::Result<()> {
    for at in [now, old].repeat(4) {
        let name = key(rng.below(4 * RARE_KEYS as u64) as i64);
        let request = pb::RangeRequest { key: name.clone().into(), revision: at, ..Default::default() };
        check(&name, at, client.kv.range(request).await?.get_ref().kvs.first());
    }
    Ok(())
}

/// Follows all keys from `start` on, until it has caught up and seen some new events.
async fn watch(client: &mut Client, start: i64, shared: &Shared, last_event: &mut Option<i64>) -> anyhow::Result<()> {
    let (key_from, range_end) = ("hot/".into(), "rare0".into());
    let create =
        pb::WatchCreateRequest { key: key_from, range_end, start_revision: start, prev_kv: true, ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    // tonic resets a dropped call only if its requests have ended; otherwise the watch would stay open, and unread.
    let requests = tokio_stream::once(pb::WatchRequest { request_union });
    let mut responses = client.watch.watch(requests).await?.into_inner();
    let (mut next, end) = (start, shared.acknowledged.load(SeqCst) + HISTORY);
    while next < end && !shared.stop.load(SeqCst) {
        let response = responses.message().await?.filter(|response| !response.canceled);
        for event in response.ok_or_else(|| anyhow::anyhow!("canceled"))?.events {
            check(&key(next), next, event.kv.as_ref());
            // An event at the compact revision has no previous version.
            if event.prev_kv.is_some() || next % HISTORY != 0 {
                check(&key(next), next - 1, event.prev_kv.as_ref());
            }
            *last_event = Some(next);
            next += 1;
        }
    }
    anyhow::ensure!(next > start, "no event was checked");
    Ok(())
}

/// Does the worst that a power cut can do to the generations without a checkpoint, which had no fsync.
fn cut_power(server: &Server, rng: &mut Rng) {
    let store = SledStore::new(RealDisk::new(server.data_dir()), STORE_DIR);
    let sealed = Checkpoint::load(&store).expect("it is intact").map(|found| found.generations).unwrap_or_default();
    for id in store.list().expect("readable").into_iter().filter(|id| sealed.iter().all(|one| one.id() != *id)) {
        for path in files::named(&server.data_dir().join(format!("{STORE_DIR}/{id:08}")), "") {
            let length = rng.below(5_000) as usize;
            if path.is_file() {
                std::fs::write(path, rng.bytes(length)).expect("writable");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kills_and_power_cuts_under_readers_and_watchers_lose_nothing_and_need_no_rebuild() {
    let cluster = start(1, &["--memory-limit=64MiB", "--snapshot-log-bytes=8MiB", "--store-flush-interval=100ms"]);
    let (server, shared, mut rng) =
        (&cluster.members[0], Arc::new(Shared::default()), Rng::new(size::chosen_seed().unwrap_or(35)));
    let spawn = |(role, seed)| tokio::spawn(play(role, seed, server.endpoint(), shared.clone()));
    let writer = spawn((Role::Writer, 0));
    let others = (0..READERS + WATCHERS).map(|n| (if n < READERS { Role::Reader } else { Role::Watcher }, n));
    let others: Vec<_> = others.map(spawn).collect();
    let kills = size::scaled(ENDS.len() as u64, 3 * ENDS.len() as u64);
    let assert_clients_run = |phase: &str| {
        let has_failed = writer.is_finished() || others.iter().any(|other| other.is_finished());
        assert!(!has_failed, "a client failed {phase}");
    };
    for site in ENDS.iter().cycle().take(kills as usize) {
        assert_clients_run("between kills");
        if ["any", "open"].contains(site) {
            sleep(Duration::from_millis(rng.below(1_500))).await;
            server.must_kill();
        } else {
            crate::set(server, site, "panic");
            wait_for_end(server, &format!("failpoint {site} panic"));
        }
        if *site == "open" {
            server.spawn_only().expect("it starts");
            sleep(Duration::from_millis(rng.below(150))).await;
            server.must_kill();
        }
        if rng.chance(50) {
            cut_power(server, &mut rng);
        }
        block_in_place(|| server.spawn()).expect("it serves again");
    }
    for second in 0..size::scaled(5, 60) {
        assert_clients_run(&format!("{second} s after the last kill"));
        sleep(Duration::from_secs(1)).await;
    }
    // Watchers notice the stop at their next event.
    let last = shared.acknowledged.load(SeqCst);
    shared.stop.store(true, SeqCst);
    writer.await.expect("the writer has found nothing wrong");
    let mut client = server.client().await;
    let now = revision(client.get("none").await.expect("reads").header);
    write(&mut client, now, &shared).await.expect("writes");
    let rounds =
        futures_util::future::try_join_all(others).await.expect("no reader or watcher has found anything wrong");
    let (reads, watches) = rounds.split_at(READERS as usize);
    let [reads, watches] = [reads, watches].map(|rounds| rounds.iter().sum::<u64>());
    assert!(reads > 0 && watches > 0, "{reads} rounds of readers and {watches} of watchers were checked");
    for kv in client.all().await.expect("lists").kvs {
        check(std::str::from_utf8(&kv.key).expect("text"), now + 20, Some(&kv));
    }
    let memory = server.memory_mib("VmHWM");
    server.stop().expect("it stops");
    ["rebuilt", "damaged", "has failed"].iter().for_each(|text| server.never_logged(text));
    println!("{kills} kills, {last} revisions, {reads} reads, {watches} watches, at most {memory} MiB");
    assert!(memory <= MEMORY_MIB_MAX, "the member took {memory} MiB");
}
