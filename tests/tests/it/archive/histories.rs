//! Seeded histories of keys, leases and users, with faults of the cluster and of its bucket. Every moment that `list`
//! reports as proven must restore to the state that a client saw then.

use super::forks::clone_of;
use super::mock::Mock;
use super::*;
use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::size;
use mechi_proto::etcdserverpb as pb;
use std::sync::Mutex;
use std::time::{SystemTime, UNIX_EPOCH};

/// Histories that run at once; each waits most of its time.
const AT_ONCE: usize = 4;

#[derive(Clone, Debug, PartialEq)]
struct State {
    keys: Vec<KeyValue>,
    leases: BTreeSet<i64>,
    users: BTreeSet<String>,
}

/// A state that a client has read, with a time at which it held.
struct Seen {
    state: State,
    revision: i64,
    time: String,
}

impl State {
    fn of(file: &Path) -> Self {
        let (database, _) = snapshot::open(file).expect("a snapshot");
        let names = |name| {
            let bucket = database.bucket(name).expect("readable").expect("a bucket");
            let (mut entries, mut seen) = (database.entries(&bucket), super::Seen::default());
            std::iter::from_fn(|| Some(entries.next(&mut seen).expect("readable")?.key.to_vec())).collect::<Vec<_>>()
        };
        let leases = names(schema::LEASE).into_iter().map(|id| i64::from_be_bytes(id.try_into().expect("an id")));
        let users = names(schema::AUTH_USERS).into_iter().map(|name| String::from_utf8(name).expect("a name"));
        Self { keys: keys_of(file), leases: leases.collect(), users: users.collect() }
    }
}

/// Now, in the form of `list`, which sorts as time does.
fn now() -> String {
    mechi_text::moment::time(SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as i64)
}

async fn see(server: &Server) -> Seen {
    let read = async |mut client: Client| {
        let all = client.all().await?;
        let leases = client.lease.lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner().leases;
        let users = client.auth.user_list(pb::AuthUserListRequest {}).await?.into_inner().users;
        let (leases, users) = (leases.iter().map(|lease| lease.id).collect(), users.into_iter().collect());
        Ok((State { keys: all.kvs, leases, users }, all.header.expect("a header").revision))
    };
    let ((state, revision), time) = (server.call(read).await, now());
    until("the next millisecond", async || now() > time).await;
    Seen { state, revision, time }
}

/// Sends a request; whatever it has done, the next read shows.
async fn change(client: &mut Client, rng: &mut Rng) {
    let (key, id, name) = (format!("k{}", rng.below(6)), 1 + rng.below(3) as i64, format!("u{}", rng.below(3)));
    let put = pb::PutRequest { key: key.clone().into(), value: rng.bytes(20).into(), ..Default::default() };
    let options = Some(mechi_proto::authpb::UserAddOptions { no_password: true });
    match rng.below(10) {
        0..3 => drop(client.kv.put(put).await),
        3 => drop(client.kv.put(pb::PutRequest { lease: id, ..put }).await),
        4 => drop(client.delete(key).await),
        5 => drop(client.lease.lease_grant(pb::LeaseGrantRequest { id, ttl: 3600 }).await),
        6 => drop(client.lease.lease_revoke(pb::LeaseRevokeRequest { id }).await),
        7 => drop(client.auth.user_add(pb::AuthUserAddRequest { name, options, ..Default::default() }).await),
        8 => drop(client.auth.user_delete(pb::AuthUserDeleteRequest { name }).await),
        _ => {
            let revision = client.get(key).await.map_or(1, |read| read.header.unwrap_or_default().revision);
            drop(client.kv.compact(pb::CompactionRequest { revision, physical: false }).await);
        }
    }
}

/// Loses, damages or adds an object, or changes what the bucket takes. Adds the object's key to `harmed`.
fn harm(mock: &Mock, rng: &mut Rng, harmed: &mut String) -> &'static str {
    let keys: Vec<_> = ["/chunk-", "/full-", "/changes-"].iter().flat_map(|kind| mock.keys(kind)).collect();
    let (key, how) = (rng.pick(&keys), *rng.pick(&["slow", "full", "lost", "damaged", "foreign", "healed"]));
    harmed.push_str(key);
    match how {
        "slow" => mock.state().delay = Duration::from_millis(30),
        "full" => mock.fill(),
        "lost" => drop(mock.state().objects.remove(key)),
        "damaged" => mock.state().objects.get_mut(key).into_iter().for_each(|bytes| bytes[20] ^= 1),
        "foreign" => {
            let names =
                ["b/p//x".to_owned(), format!("{key}.copy"), format!("{}/..", key.rsplit_once('/').expect("a path").0)];
            mock.state().objects.insert(rng.pick(&names).clone(), vec![0; 40]);
        }
        _ => mock.state().capacity = None,
    }
    how
}

/// Returns the number of moments that it has restored.
async fn run(seed: u64) -> usize {
    let (mut rng, mut source) =
        (Rng::new(seed), if seed.is_multiple_of(2) { Source::new() } else { Source::new().encrypted() });
    let (mock, members) = (Mock::serve(&mut source), if seed % 3 == 1 { 3 } else { 1 });
    let full_interval = *rng.pick(&["--backup-full-interval=1s", "--backup-full-interval=24h"]);
    let flags = source.flags(&["--backup-interval=10ms", full_interval, "--memory-limit=64MiB", "--unsafe-no-fsync"]);
    let mut cluster = Cluster::prepare(&Setup { flags, ..Setup::new(Kind::Mechi, members, &[]) }).expect("prepared");
    cluster.members.iter_mut().for_each(|member| member.env.clone_from(&source.env));
    let cluster = cluster.started().expect("they serve");
    let (first, mut clone, mut steps) = (&cluster.members[0], None::<Server>, Vec::new());
    source.proven(1).await;
    let (mut seen, mut common, mut harmed) = (vec![see(first).await], 0, String::new());
    for _ in 0..8 {
        steps.push(match rng.below(10) {
            0 if !steps.contains(&"burst") => {
                // It exceeds the member's queue in memory. The snapshots of later moments stay small.
                let mut client = first.client().await;
                for _ in 0..9 {
                    let _ = client.put("burst", vec![0; 1 << 20]).await;
                }
                let revision = client.delete("burst").await.unwrap_or(1);
                let _ = client.kv.compact(pb::CompactionRequest { revision, physical: false }).await;
                "burst"
            }
            1..3 if members > 1 => {
                cluster.move_leader(rng.below(3) as usize).await.map_or("same leader", |()| "leader")
            }
            1 if clone.is_none() => {
                let (started, mut client) = clone_of(first).connected().await;
                first.spawn().expect("it starts");
                client.put("clone", "1").await.expect("put");
                first.client().await.put("original", "1").await.expect("put");
                common = seen.len();
                clone = Some(started);
                "clone"
            }
            1..6 => harm(&mock, &mut rng, &mut harmed),
            6 if !steps.contains(&"trickle") && rng.chance(30) => {
                // It makes enough objects for the leader to combine them.
                let mut client = first.client().await;
                for _ in 0..220 {
                    let _ = client.put("trickle", "").await;
                    tokio::time::sleep(Duration::from_millis(15)).await;
                }
                "trickle"
            }
            _ => "none",
        });
        seen.push(see(first).await);
        let mut client = cluster.members[rng.below(members as u64) as usize].client().await;
        for _ in 0..4 {
            change(&mut client, &mut rng).await;
            seen.push(see(first).await);
        }
    }
    println!("seed {seed}: {members} members, {steps:?}");
    (mock.state().capacity, mock.state().delay) = Default::default();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let name = |backup: &Value| text(&backup["folder"]).rsplit('/').next().expect("a name").to_owned();
    let own = || source.list().into_iter().filter(|it| it["restorable"] == true && !it["proven"].is_null());
    // The cluster finds all damage by itself, and has a proven backup of its last state.
    let last = seen.last().expect("a state");
    if let Some(clone) = &clone {
        until("a fork", async || source.list().iter().any(|backup| backup["forked"] == true)).await;
        clone.must_kill();
    }
    let log = clone.as_ref().map(Server::log).unwrap_or_default();
    let is_clones = |it: &Value| {
        log.lines().any(|line| (line.contains("full copy") || line.contains("continues")) && line.contains(&name(it)))
    };
    let restore =
        |backup: &Value, at: &str| source.restore_with(&[&format!("--backup={}", name(backup)), at], State::of);
    let mut checked = BTreeSet::new();
    until("the list is true", async || {
        let backups: Vec<_> = own().collect();
        let is_current =
            |it: &Value| it["damage"].is_null() && !is_clones(it) && text(&it["proven"]["time"]) > last.time;
        backups.iter().any(is_current).then_some(()).ok_or("the last state is not proven")?;
        for backup in backups.iter().filter(|backup| harmed.contains(&name(backup))) {
            let span = (name(backup), backup["to"]["revision"].as_i64());
            if !checked.contains(&span) {
                restore(backup, &format!("--at={}", backup["to"]["revision"]))?;
                checked.insert(span);
            }
        }
        Ok::<_, String>(())
    })
    .await;
    cluster.members.iter().for_each(Server::must_kill);

    let (backups, mut moments) = (own().collect::<Vec<_>>(), Vec::new());
    for backup in &backups {
        let [from, to, proven] =
            ["from", "to", "proven"].map(|it| (backup[it]["revision"].as_i64(), text(&backup[it]["time"])));
        // A backup that the clone has written to has the original's states only up to the copy.
        let seen = if is_clones(backup) { &seen[..common] } else { &seen[..] };
        for (it, next) in seen.iter().zip(seen.iter().skip(1).map(Some).chain([None])) {
            if from.1 <= it.time && it.time <= to.1.clone().min(proven.1.clone()) {
                moments.push((backup, format!("--at={}", it.time), &it.state));
            }
            // A revision names the last state that has it.
            let is_last = next.is_some_and(|next| next.revision > it.revision);
            if is_last && (from.0..to.0.min(proven.0)).contains(&Some(it.revision)) {
                moments.push((backup, format!("--at={}", it.revision), &it.state));
            }
        }
    }
    moments.sort_by_cached_key(|_| rng.next_u64());
    moments.truncate(6);
    for (backup, at, state) in &moments {
        let restored = restore(backup, at).unwrap_or_else(|why| panic!("seed {seed}, {at} of {backup}: {why}"));
        assert!(restored.1 == **state, "seed {seed}, {at} of {backup}: another state, at revision {}", restored.0);
    }
    match source.restore_with(&[], State::of) {
        Ok((_, state)) => assert!(clone.is_none() && state == last.state, "seed {seed}: another newest state"),
        Err(why) => assert!(clone.is_some() && why.contains("history has forked"), "seed {seed}: {why}"),
    }
    moments.len() + 1
}

#[test]
fn every_proven_moment_restores_to_the_recorded_keys_leases_and_users() {
    let (seeds, results) = (Mutex::new(size::seeds(4, 30)), Mutex::new(BTreeMap::new()));
    let next = || seeds.lock().expect("no panic").next();
    std::thread::scope(|scope| {
        for _ in 0..AT_ONCE {
            scope.spawn(|| {
                while let Some(seed) = next() {
                    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
                    let moments = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                        runtime.expect("a runtime").block_on(run(seed))
                    }));
                    results.lock().expect("no panic").insert(seed, moments.ok());
                }
            });
        }
    });
    let results = results.into_inner().expect("no panic");
    let failed: Vec<_> = results.iter().filter(|(_, moments)| moments.is_none()).map(|(seed, _)| seed).collect();
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    let moments: usize = results.values().flatten().sum();
    println!("{} histories, {moments} moments restored", results.len());
    assert!(results.len() == 1 || moments > 3 * results.len(), "too few moments were proven");
}
