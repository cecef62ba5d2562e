//! Members are added, promoted, replaced and removed while clients write.

mod accidents;
mod auto_join;
mod careless;
mod quorum;
mod recovery;
mod restore;
mod starts;

use mechi_harness::arguments::from_env;
use mechi_harness::client::Client;
use mechi_harness::cluster::Cluster;
use mechi_harness::fill::fill;
use mechi_harness::oracle;
use mechi_harness::process::{Kind, Server};
use mechi_harness::rng::Rng;
use mechi_harness::writers::{idle_p99, p99};
use mechi_proto::etcdserverpb as pb;
use mechi_tests::released;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::{JoinHandle, block_in_place};

/// How long a change may take to show on a busy machine.
const CHANGE_MAX: Duration = Duration::from_secs(60);

/// The time limit of one write; a member that stops or was removed does not answer.
const WRITE_MAX: Duration = Duration::from_secs(10);

/// Where clients find the cluster now.
type Endpoints = Arc<Mutex<Vec<String>>>;

/// A cluster whose members change.
struct Changing {
    home: PathBuf,
    members: Vec<Server>,
    endpoints: Endpoints,
    named: usize,
    /// Chooses a member to kill after each step of a change.
    kills: Option<Rng>,
}

impl Changing {
    /// Starts a cluster of one member.
    fn start(home: &Path) -> Self {
        let mut changing =
            Self { home: home.to_owned(), members: Vec::new(), endpoints: Endpoints::default(), named: 0, kills: None };
        let first = changing.describe();
        first.spawn().expect("the first member starts");
        changing.take_in(first);
        changing
    }

    async fn of_three(home: &Path) -> Self {
        let mut cluster = Self::start(home);
        cluster.grow().await;
        cluster.grow().await;
        cluster
    }

    fn describe(&mut self) -> Server {
        self.named += 1;
        let name = format!("m{}", self.named);
        let mut server = Server::at(Kind::Mechi, &self.home.join(&name), &[]);
        std::fs::create_dir_all(&server.home).expect("a folder");
        server.name = name;
        server
    }

    fn take_in(&mut self, server: Server) {
        self.endpoints.lock().expect("no panic").push(server.endpoint());
        self.members.push(server);
    }

    async fn client(&self) -> Client {
        Client::connect(&self.members[0].endpoint()).await.expect("the first member answers")
    }

    async fn list(&self) -> Vec<pb::Member> {
        let request = pb::MemberListRequest { linearizable: true };
        self.client().await.cluster.member_list(request).await.expect("lists").into_inner().members
    }

    /// Adds a member to the list; returns what to start.
    async fn add(&mut self, is_learner: bool) -> (u64, Server) {
        let mut server = self.describe();
        let url = format!("http://127.0.0.1:{}", server.peer_port);
        let request = pb::MemberAddRequest { peer_ur_ls: vec![url.clone()], is_learner };
        let added = self.client().await.cluster.member_add(request).await.expect("adds").into_inner();
        let id = added.member.expect("the new member").id;
        let listed = added.members.iter().map(|member| {
            let name = if member.id == id { &server.name } else { &member.name };
            format!("{name}={}", member.peer_ur_ls[0])
        });
        server.initial_cluster = Some(listed.collect::<Vec<_>>().join(","));
        server.flags.push("--initial-cluster-state=existing".into());
        (id, server)
    }

    /// Adds a member, starts it and waits until it votes.
    async fn grow(&mut self) -> u64 {
        let (id, server) = self.add(false).await;
        self.kill_one();
        block_in_place(|| server.spawn()).expect("the new member starts");
        self.take_in(server);
        self.kill_one();
        self.wait_for_vote(id).await;
        id
    }

    fn kill_one(&mut self) {
        let Some(rng) = &mut self.kills else { return };
        let member = rng.pick(&self.members);
        block_in_place(|| member.kill().and_then(|_| member.spawn())).expect("it starts again");
    }

    /// Waits until a member votes: then the leader can hand over to it.
    async fn wait_for_vote(&self, id: u64) {
        let deadline = Instant::now() + CHANGE_MAX;
        loop {
            if self.lead(id).await {
                return;
            }
            assert!(Instant::now() < deadline, "member {id:x} has no vote:\n{}", self.logs());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Lets a member lead; returns whether it does.
    async fn lead(&self, target_id: u64) -> bool {
        for member in &self.members {
            let Ok(mut client) = Client::connect(&member.endpoint()).await else { continue };
            if client.maintenance.move_leader(pb::MoveLeaderRequest { target_id }).await.is_ok() {
                return true;
            }
        }
        false
    }

    /// Removes a member, which must then stop by itself.
    async fn remove(&mut self, id: u64) {
        let at = self.position(id).await;
        let server = self.members.remove(at);
        self.endpoints.lock().expect("no panic").retain(|endpoint| *endpoint != server.endpoint());
        let deadline = Instant::now() + CHANGE_MAX;
        while let Err(refused) = self.client().await.cluster.member_remove(pb::MemberRemoveRequest { id }).await {
            // Leadership may change at the same time.
            assert!(Instant::now() < deadline && refused.code() == tonic::Code::Unavailable, "{refused}");
        }
        self.kill_one();
        let ended = block_in_place(|| server.wait_exit(CHANGE_MAX));
        let ended = ended.unwrap_or_else(|why| panic!("{why}:\n{}\n{}", server.log(), self.logs()));
        let log = server.log();
        assert!(ended.success() && log.contains("was removed from its cluster"), "{ended}:\n{log}");
    }

    async fn position(&self, id: u64) -> usize {
        for (at, member) in self.members.iter().enumerate() {
            let mut client = Client::connect(&member.endpoint()).await.expect("answers");
            let status = client.maintenance.status(pb::StatusRequest {}).await.expect("answers").into_inner();
            if status.header.expect("a header").member_id == id {
                return at;
            }
        }
        panic!("member {id:x} does not run");
    }

    fn logs(&self) -> String {
        self.members.iter().map(|member| format!("{}:\n{}\n", member.name, member.log())).collect()
    }
}

/// Puts `n/N` = N, one after the other, through any member; returns how many were acknowledged.
fn write(endpoints: Endpoints, stop: Arc<AtomicBool>) -> JoinHandle<u64> {
    tokio::spawn(async move {
        let mut written = 0;
        for turn in 0.. {
            let endpoint = {
                let endpoints = endpoints.lock().expect("no panic");
                endpoints[turn % endpoints.len()].clone()
            };
            let Ok(mut client) = Client::connect(&endpoint).await else { continue };
            while !stop.load(Relaxed) {
                let next = written + 1;
                let put = client.put(format!("n/{next:08}"), next.to_string());
                if !matches!(tokio::time::timeout(WRITE_MAX, put).await, Ok(Ok(_))) {
                    break;
                }
                written = next;
            }
            if stop.load(Relaxed) {
                break;
            }
        }
        written
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_the_first_release_grows_shrinks_and_is_replaced_with_a_kill_at_each_step() {
    let home = tempfile::tempdir().expect("a folder");
    std::fs::create_dir(home.path().join("m1")).expect("a folder");
    released::DIRECTORIES[0].unpack(&home.path().join("m1/data")).expect("unpacks");
    let mut cluster = Changing::start(home.path());
    let mut ids = vec![cluster.list().await[0].id];
    let stop = Arc::new(AtomicBool::new(false));
    let writer = write(cluster.endpoints.clone(), stop.clone());

    cluster.kills = Some(Rng::new(from_env("MECHI_SEED", 1)));
    for _ in 0..4 {
        ids.push(cluster.grow().await);
    }
    assert_eq!(cluster.list().await.len(), 5);
    // Each one leaves while it leads, and the last three are replaced.
    for (n, id) in ids.into_iter().enumerate() {
        cluster.wait_for_vote(id).await;
        cluster.remove(id).await;
        if n >= 2 {
            cluster.grow().await;
        }
    }
    assert_eq!(cluster.list().await.len(), 3);

    stop.store(true, Relaxed);
    let written = writer.await.expect("no panic");
    println!("membership: {written} writes");
    let mut hashes = Vec::new();
    for member in &cluster.members {
        let mut client = Client::connect(&member.endpoint()).await.expect("answers");
        let range = pb::RangeRequest { key: "n/".into(), range_end: "n0".into(), ..Default::default() };
        let found = client.kv.range(range).await.expect("reads").into_inner();
        for n in 1..=written {
            assert_eq!(found.kvs[n as usize - 1].value, n.to_string().as_bytes());
        }
        let revision = found.header.expect("a header").revision;
        let hash = client.maintenance.hash_kv(pb::HashKvRequest { revision }).await.expect("answers").into_inner();
        hashes.push((revision, hash.hash));
    }
    assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "{hashes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_serves_and_is_promoted_on_request() {
    let home = tempfile::tempdir().expect("a folder");
    let mut cluster = Changing::start(home.path());
    cluster.client().await.put("a", "1").await.expect("puts");
    let (id, server) = cluster.add(true).await;
    block_in_place(|| server.spawn()).expect("the learner starts");
    let mut learner = Client::connect(&server.endpoint()).await.expect("answers");
    assert_eq!(&learner.get("a").await.expect("reads").kvs[0].value[..], b"1");
    assert!(learner.maintenance.status(pb::StatusRequest {}).await.expect("answers").into_inner().is_learner);
    cluster.take_in(server);
    // A follower has to ask the leader.
    learner.cluster.member_promote(pb::MemberPromoteRequest { id }).await.expect("it is in sync");
    cluster.wait_for_vote(id).await;
    assert!(cluster.list().await.iter().all(|member| !member.is_learner));
}

/// `MECHI_JOIN_MIB` sets how much data the new member has to fetch.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_answers_reads_from_its_own_data() {
    let mib = from_env("MECHI_JOIN_MIB", 32);
    let home = tempfile::tempdir().expect("a folder");
    let mut cluster = Changing::start(home.path());
    let first = cluster.members[0].endpoint();
    fill(&first, 1, mib << 8, 4 << 10, |n| format!("data/{n:08}")).await;
    let (id, server) = cluster.add(false).await;
    let before = idle_p99(&first, 1 + mib / 100).await;
    let (joined, has_joined) = tokio::sync::oneshot::channel::<()>();
    let meanwhile = tokio::spawn(async move { p99(&first, async { drop(has_joined.await) }).await });
    let began = Instant::now();
    block_in_place(|| server.spawn()).expect("the new member starts");
    let mut client = Client::connect(&server.endpoint()).await.expect("answers");
    let last = pb::RangeRequest {
        key: format!("data/{:08}", (mib << 8) - 1).into(),
        serializable: true,
        ..Default::default()
    };
    assert_eq!(client.kv.range(last).await.expect("reads").into_inner().count, 1);
    println!("membership: a new member had {mib} MiB after {:.1?}", began.elapsed());
    drop(joined);
    println!("membership: p99 of puts {before} before, {:.1?} meanwhile", meanwhile.await.expect("no panic"));
    cluster.take_in(server);
    cluster.wait_for_vote(id).await;
    let mut hashes = Vec::new();
    for member in &cluster.members {
        let mut client = Client::connect(&member.endpoint()).await.expect("answers");
        let request = pb::HashKvRequest { revision: 1 + (mib << 8) as i64 };
        hashes.push(client.maintenance.hash_kv(request).await.expect("answers").into_inner().hash);
    }
    assert_eq!(hashes[0], hashes[1]);
}

/// What etcdctl prints while a learner is added, promoted, updated and removed, and its successor added; sorted, and without ids
/// and ports.
fn procedures(kind: Kind, program: Option<&Path>, etcdctl: &Path) -> Vec<Vec<String>> {
    let cluster = Cluster::direct(kind, program, 1, &["--strict-reconfig-check=false"]).expect("it starts");
    let ctl = |line: &str| {
        let deadline = Instant::now() + CHANGE_MAX;
        loop {
            let ran = Command::new(etcdctl)
                .args(["--endpoints", &cluster.endpoints()])
                .args(line.split(' '))
                .output()
                .expect("it runs");
            // A promotion is refused until the learner has caught up.
            if ran.status.success() {
                return String::from_utf8(ran.stdout).expect("text");
            }
            assert!(Instant::now() < deadline, "{line}: {ran:?}");
        }
    };
    let home = tempfile::tempdir().expect("a folder");
    let mut new = Server::at(kind, home.path(), &["--initial-cluster-state=existing"]);
    let urls = format!("--peer-urls=http://127.0.0.1:{}", new.peer_port);
    let added = ctl(&format!("member add new --learner {urls}"));
    let id = added.split_whitespace().nth(1).expect("an id").to_owned();
    new.initial_cluster = added.split('"').nth(3).map(str::to_owned);
    (new.name, new.program) = ("new".into(), program.map(Path::to_owned));
    let mut said = vec![added, ctl("member list")];
    new.spawn_only().expect("it starts");
    new.log_with("ready to serve");
    let steps = ["list", "promote ID", "update ID URLS", "list", "remove ID", "list", "add new URLS"];
    said.extend(steps.map(|step| ctl(&format!("member {}", step.replace("ID", &id).replace("URLS", &urls)))));
    let words = |text: &String| {
        let is_number = |word: &&str| word.chars().all(|letter| letter.is_ascii_hexdigit());
        let words = text.split(|letter: char| !letter.is_alphanumeric()).filter(|word| !is_number(word));
        let mut words: Vec<String> = words.map(str::to_owned).collect();
        words.sort();
        words
    };
    said.iter().map(words).collect()
}

#[test]
fn etcdctl_prints_the_same_as_with_etcd_while_members_change() {
    let etcdctl = oracle::etcd_3_7("etcdctl");
    let etcd = procedures(Kind::Etcd, Some(&oracle::etcd_3_7("etcd")), &etcdctl);
    assert_eq!(procedures(Kind::Mechi, None, &etcdctl), etcd);
}
