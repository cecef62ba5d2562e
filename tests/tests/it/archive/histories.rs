//! Seeded histories of keys, leases and users, with faults of the cluster, of its clocks and of its bucket.
//!
//! Every moment that `list` reports as proven must restore to the state that a client saw then. After a clock has
//! jumped, a time may be refused, but must not give another state. No proven backup may be deleted, since all are
//! within the retention.

use super::clocks::{DAY_NS, HOUR_NS};
use super::forks::clone_of;
use super::mock::{Mock, Provider, WRONG_READS};
use super::*;
use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::size;
use mechi_proto::etcdserverpb as pb;
use std::sync::Mutex;

/// Histories that run at once; each waits most of its time.
const AT_ONCE: usize = 4;

/// How far a clock jumps. The jumps are far longer than a history, whose own duration would otherwise hide them.
const JUMPS_NS: [i64; 4] = [-30 * DAY_NS, -HOUR_NS, HOUR_NS, 30 * DAY_NS];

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

async fn see(server: &Server) -> Seen {
    let read = async |mut client: Client| {
        let all = client.all().await?;
        let leases = client.lease.lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner().leases;
        let users = client.auth.user_list(pb::AuthUserListRequest {}).await?.into_inner().users;
        let (leases, users) = (leases.iter().map(|lease| lease.id).collect(), users.into_iter().collect());
        Ok((State { keys: all.kvs, leases, users }, all.header.expect("a header").revision))
    };
    let (state, revision) = server.call(read).await;
    Seen { state, revision, time: between_requests().await }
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
    let key = rng.pick(&keys);
    let how = *rng.pick(&["slow", "full", "lost", "damaged", "foreign", "wrong", "throttled", "healed"]);
    harmed.push_str(key);
    match how {
        "slow" => mock.state().delay = Duration::from_millis(30),
        "full" => mock.fill(),
        "wrong" => respond_wrongly(mock, rng),
        "throttled" => mock.state().throttles = 4,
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

/// Lets the bucket give one wrong response.
fn respond_wrongly(mock: &Mock, rng: &mut Rng) {
    let (request, wrong) = *rng.pick(&WRONG_READS);
    mock.state().wrong.push((request.into(), wrong));
}

/// Plans an undo to the time of `wanted`. It may be refused, but must not go back to other keys than were seen then.
fn check_undo(server: &Server, source: &Source, from: &[String], seen: &[Seen], wanted: &Seen) -> Result<(), String> {
    let mut undo = Command::new(oracle::mechictl());
    undo.args(["undo", "--prefix=k", "--dry-run", "-w", "json", "--to", &wanted.time]).args(from);
    let ran = command::output(undo.arg(format!("--endpoints={}", server.endpoint())).envs(source.env.clone()));
    if !ran.is_done {
        return if ran.code == Some(1) { Ok(()) } else { Err(ran.said) };
    }

    let plan: Value = serde_json::from_str(ran.out.lines().next_back().expect("a plan")).expect("JSON");
    let revision = plan["plan"]["to"].as_i64().expect("a revision");
    let keys = |seen: &Seen| Vec::from_iter(seen.state.keys.iter().filter(|kv| kv.key.starts_with(b"k")).cloned());
    match seen.iter().rfind(|seen| seen.revision <= revision).map(keys) {
        Some(found) if found == keys(wanted) => Ok(()),
        _ => Err(format!("undo {from:?} goes to revision {revision}, not to {} of {}", wanted.revision, wanted.time)),
    }
}

/// The manifests that were deleted from backups with a proof.
fn deleted_backups(mock: &Mock) -> Vec<String> {
    let state = mock.state();
    let was_proven = |folder: &str| state.written.iter().any(|key| key.starts_with(&format!("{folder}/proven-")));
    let is_manifest = |key: &&String| key.rsplit_once("/full-").is_some_and(|(folder, _)| was_proven(folder));
    state.deleted.iter().filter(is_manifest).cloned().collect()
}

/// Returns the number of moments that it has restored.
async fn run(seed: u64) -> usize {
    let (mut rng, mut source) =
        (Rng::new(seed), if seed.is_multiple_of(2) { Source::new() } else { Source::new().encrypted() });
    let (mock, members) = (Mock::serve(&mut source), if seed % 3 == 1 { 3 } else { 1 });
    let full_interval = *rng.pick(&["--backup-full-interval=1s", "--backup-full-interval=24h"]);
    let flags = source.flags(&["--backup-interval=10ms", full_interval, "--memory-limit=64MiB", "--unsafe-no-fsync"]);
    mock.state().provider = *rng.pick(&[Provider::Aws, Provider::Google]);
    mock.state().ignores_dates = rng.chance(75);

    let has_jumps = matches!(seed % 4, 1 | 2);
    let setup = Setup { flags, shim: has_jumps, ..Setup::new(Kind::Mechi, members, &[]) };
    let mut cluster = Cluster::prepare(&setup).expect("prepared");
    for member in &mut cluster.members {
        member.env.extend(source.env.clone());
    }
    let cluster = cluster.started().expect("they serve");
    let (first, mut clone, mut steps) = (&cluster.members[0], None::<Server>, Vec::new());
    source.proven(1).await;
    let (mut seen, mut common, mut harmed) = (vec![see(first).await], 0, String::new());
    let mut jumps = Vec::new();
    for step in 0..8 {
        if has_jumps && (step == 2 || rng.chance(25)) {
            let member = rng.below(members as u64) as usize;
            let offset_ns = if step == 2 || rng.chance(50) { *rng.pick(&JUMPS_NS) } else { 0 };
            cluster.shim(member).and_then(|clock| clock.shift_clock(offset_ns)).expect("ours");
            jumps.push((step, member, offset_ns / HOUR_NS));
            // The leader needs a round to act on its new time.
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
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
    println!("seed {seed}: {members} members, {steps:?}, jumps by (step, member, hours): {jumps:?}");
    (mock.state().capacity, mock.state().delay) = Default::default();
    mock.state().throttles = 0;
    if has_jumps {
        for member in 0..members {
            cluster.shim(member).and_then(|clock| clock.heal()).expect("ours");
        }
        // A proof with a wrong date may seem to be of the last state, but it cannot have this revision.
        first.call(async |mut client: Client| client.put("healed", "").await).await;
        seen.push(see(first).await);
    }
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
    let current = until("the list is true", async || {
        let backups: Vec<_> = own().collect();
        let has_last = |proven: &Value| text(&proven["time"]) > last.time && proven["revision"] == last.revision;
        let is_current =
            |backup: &&Value| backup["damage"].is_null() && !is_clones(backup) && has_last(&backup["proven"]);
        let current = backups.iter().rfind(is_current).ok_or("the last state is not proven")?;
        for backup in backups.iter().filter(|backup| harmed.contains(&name(backup))) {
            let span = (name(backup), backup["to"]["revision"].as_i64());
            if !checked.contains(&span) {
                restore(backup, &format!("--at={}", backup["to"]["revision"]))?;
                checked.insert(span);
            }
        }
        Ok::<_, String>(current.clone())
    })
    .await;

    let key_file = source.key_file.iter().map(|file| format!("--key-file={file}"));
    let from = Vec::from_iter(key_file.chain([format!("--from={}", source.location)]));
    let mut undone = Ok(());
    // Only earlier dates show that a clock was behind, and the first backup may have had the only ones.
    let was_behind = jumps.iter().any(|(_, _, hours)| *hours < 0);
    let are_times_judged = clone.is_none() && !(was_behind && harmed.contains("/000001-"));
    if are_times_judged {
        undone = undone.and(check_undo(first, &source, &from, &seen, rng.pick(&seen)));
    }
    // In the cluster's history, a compaction discards those dates.
    if !was_behind {
        undone = undone.and(check_undo(first, &source, &[], &seen, rng.pick(&seen)));
    }
    assert_eq!(undone, Ok(()), "seed {seed}");

    cluster.members.iter().for_each(Server::must_kill);
    assert_eq!(deleted_backups(&mock), [""; 0], "seed {seed}");
    mock.state().wrong.clear();

    let (backups, mut moments) = (own().collect::<Vec<_>>(), Vec::new());
    for backup in &backups {
        let [from, to, proven] =
            ["from", "to", "proven"].map(|it| (backup[it]["revision"].as_i64(), text(&backup[it]["time"])));
        // A backup that the clone has written to has the original's states only up to the copy.
        let seen = if is_clones(backup) { &seen[..common] } else { &seen[..] };
        for (it, next) in seen.iter().zip(seen.iter().skip(1).map(Some).chain([None])) {
            if !has_jumps && from.1 <= it.time && it.time <= to.1.clone().min(proven.1.clone()) {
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
    moments.truncate(if has_jumps { 2 } else { 5 });
    // Whatever the faults have taken, each history has this moment.
    moments.push((&current, format!("--at={}", last.revision), &last.state));
    for (backup, at, state) in &moments {
        if rng.chance(50) {
            respond_wrongly(&mock, &mut rng);
        }
        let restored = restore(backup, at).unwrap_or_else(|why| panic!("seed {seed}, {at} of {backup}: {why}"));
        assert!(restored.1 == **state, "seed {seed}, {at} of {backup}: another state, at revision {}", restored.0);
    }
    mock.state().wrong.clear();

    // The dates in `list` may be wrong, so any time is tried, with the dates of all backups.
    for _ in 0..if has_jumps && are_times_judged { 3 } else { 0 } {
        let Seen { state, time, .. } = rng.pick(&seen);
        if let Ok((revision, restored)) = source.restore_with(&["--at", time], State::of) {
            assert!(restored == *state, "seed {seed}, {time}: another state, at revision {revision}");
        }
    }
    match source.restore_with(&[], State::of) {
        Err(why) if has_jumps && why.contains("has a later time") => {}
        Ok((_, state)) => assert!(clone.is_none() && state == last.state, "seed {seed}: another newest state"),
        Err(why) => assert!(clone.is_some() && why.contains("history has forked"), "seed {seed}: {why}"),
    }
    println!("seed {seed} has passed");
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
}
