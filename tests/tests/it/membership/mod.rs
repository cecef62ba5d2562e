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
use mechi_harness::counter::Counter;
use mechi_harness::fill::fill;
use mechi_harness::process::{Kind, Server};
use mechi_harness::rng::Rng;
use mechi_harness::wait::{self, until};
use mechi_harness::writers::{idle_p99, p99};
use mechi_harness::{command, files, oracle, size};
use mechi_proto::etcdserverpb as pb;
use mechi_tests::released;
use std::time::Instant;

/// A cluster whose members change.
struct Changing {
    members: Vec<Server>,
    named: usize,
    /// A writer that uses the current members.
    counter: Option<Counter>,
    /// Chooses a member to kill after each step of a change.
    kills: Option<Rng>,
}

impl Changing {
    /// Starts a cluster of one member.
    fn start(first: Server) -> Self {
        Self { members: vec![first.started()], named: 1, counter: None, kills: None }
    }

    async fn of_three() -> Self {
        let mut cluster = Self::start(Server::mechi(&[]));
        cluster.grow().await;
        cluster.grow().await;
        cluster
    }

    fn take_in(&mut self, server: Server) {
        self.members.push(server);
        self.counter.iter().for_each(|counter| counter.follow(&self.members));
    }

    async fn client(&self) -> Client {
        self.members[0].client().await
    }

    async fn list(&self) -> Vec<pb::Member> {
        let request = pb::MemberListRequest { linearizable: true };
        self.members[0].call(async |mut client| client.cluster.member_list(request).await).await.into_inner().members
    }

    /// Adds a member to the list; returns what to start.
    async fn add(&mut self, is_learner: bool) -> (u64, Server) {
        self.named += 1;
        let mut server = Server::mechi(&["--initial-cluster-state=existing"]);
        server.name = format!("m{}", self.named);
        let request = pb::MemberAddRequest { peer_ur_ls: vec![server.peer_url()], is_learner };
        let added = self.client().await.cluster.member_add(request).await.expect("adds").into_inner();
        let id = added.member.expect("the new member").id;
        let listed = added.members.iter().map(|member| {
            let name = if member.id == id { &server.name } else { &member.name };
            format!("{name}={}", member.peer_ur_ls[0])
        });
        server.initial_cluster = Some(listed.collect::<Vec<_>>().join(","));
        (id, server)
    }

    /// Adds a member, starts it and waits until it votes.
    async fn grow(&mut self) -> u64 {
        let (id, server) = self.add(false).await;
        self.kill_one();
        self.take_in(server.started());
        self.kill_one();
        self.wait_for_vote(id).await;
        id
    }

    fn kill_one(&mut self) {
        let Some(rng) = &mut self.kills else { return };
        rng.pick(&self.members).restart();
    }

    /// Waits until a member votes: then the leader can hand over to it.
    async fn wait_for_vote(&self, target_id: u64) {
        let mut turns = self.members.iter().cycle();
        until("the member has a vote", async || {
            let mut client = turns.next().expect("a member is left").client().await;
            client.maintenance.move_leader(pb::MoveLeaderRequest { target_id }).await
        })
        .await;
    }

    /// Removes a member, which must then stop by itself.
    async fn remove(&mut self, id: u64) {
        let at = self.position(id).await;
        let server = self.members.remove(at);
        self.counter.iter().for_each(|counter| counter.follow(&self.members));
        until("the member is removed", async || {
            let removed = self.client().await.cluster.member_remove(pb::MemberRemoveRequest { id }).await;
            // Leadership may change at the same time.
            removed.inspect_err(|refused| assert_eq!(refused.code(), tonic::Code::Unavailable, "{refused}"))
        })
        .await;
        self.kill_one();
        assert!(server.ends_with("was removed from its cluster").success());
    }

    async fn position(&self, id: u64) -> usize {
        for (at, member) in self.members.iter().enumerate() {
            let status = member.client().await.status().await.expect("answers");
            if status.header.expect("a header").member_id == id {
                return at;
            }
        }
        panic!("member {id:x} does not run");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_the_first_release_grows_shrinks_and_is_replaced_with_a_kill_at_each_step() {
    for seed in size::seeds(1, 4) {
        println!("seed {seed}");
        grow_shrink_and_replace(seed).await;
    }
}

async fn grow_shrink_and_replace(seed: u64) {
    let mut cluster = Changing::start(released::DIRECTORIES[0].member(&[]));
    let mut ids = vec![cluster.list().await[0].id];
    (cluster.counter, cluster.kills) = (Some(Counter::start("n", &cluster.members)), Some(Rng::new(seed)));
    for _ in 0..4 {
        ids.push(cluster.grow().await);
    }
    assert_eq!(cluster.list().await.len(), 5);
    // Each one leaves while it leads, and the last three are replaced.
    for (n, id) in ids.into_iter().enumerate() {
        cluster.wait_for_vote(id).await;
        cluster.remove(id).await;
        cluster.counter.as_ref().expect("it runs").goes_on(1).await;
        if n >= 2 {
            cluster.grow().await;
        }
    }
    assert_eq!(cluster.list().await.len(), 3);

    cluster.counter.take().expect("it runs").finish(&cluster.members).await;
    let (revision, mut hashes) = (cluster.client().await.put("last", "").await.expect("puts"), Vec::new());
    for member in &cluster.members {
        hashes.push(member.call(async |mut client| client.hash_kv(revision).await).await.hash);
    }
    assert!(hashes.windows(2).all(|pair| pair[0] == pair[1]), "{hashes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_serves_and_is_promoted_on_request() {
    let mut cluster = Changing::start(Server::mechi(&[]));
    cluster.client().await.put("a", "1").await.expect("puts");
    let (id, server) = cluster.add(true).await;
    server.spawn().expect("the learner starts");
    let mut learner = server.client().await;
    assert_eq!(&learner.get("a").await.expect("reads").kvs[0].value[..], b"1");
    assert!(learner.status().await.expect("answers").is_learner);
    cluster.take_in(server);
    // A follower has to ask the leader, which refuses until the learner's last acknowledgement has reached it.
    until("it is in sync", async || {
        let promoted = learner.cluster.member_promote(pb::MemberPromoteRequest { id }).await;
        promoted.inspect_err(|refused| assert!(refused.message().ends_with("in sync with leader"), "{refused}"))
    })
    .await;
    cluster.wait_for_vote(id).await;
    assert!(cluster.list().await.iter().all(|member| !member.is_learner));
}

/// `MECHI_JOIN_MIB` sets how much data the new member has to fetch.
#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_answers_reads_from_its_own_data() {
    let mib = from_env("MECHI_JOIN_MIB", size::fixed(32, 512));
    let mut cluster = Changing::start(Server::mechi(&[]));
    let first = cluster.members[0].endpoint();
    fill(&first, 1, mib << 8, 4 << 10, |n| format!("data/{n:08}")).await;
    let (id, server) = cluster.add(false).await;
    let before = idle_p99(&first, 1 + mib / 100).await;
    let (joined, has_joined) = tokio::sync::oneshot::channel::<()>();
    let meanwhile = tokio::spawn(async move { p99(&first, async { drop(has_joined.await) }).await });
    let began = Instant::now();
    server.spawn().expect("the new member starts");
    let mut client = server.client().await;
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
        hashes.push(member.client().await.hash_kv(1 + (mib << 8) as i64).await.expect("answers").hash);
    }
    assert_eq!(hashes[0], hashes[1]);
}

/// What etcdctl prints while a learner is added, promoted, updated and removed, and its successor added; sorted, and without ids
/// and ports.
fn procedures(kind: Kind) -> Vec<Vec<String>> {
    let (first, etcdctl) =
        (Server::newest(kind, &["--strict-reconfig-check=false"]).started(), oracle::etcd_3_7("etcdctl"));
    // A promotion is refused until the learner has caught up.
    let ctl = |line: &str| wait::blocking(line, || command::ctl(&etcdctl, &first.endpoint(), line).result());
    let mut new = Server::newest(kind, &["--initial-cluster-state=existing"]);
    let urls = format!("--peer-urls=http://127.0.0.1:{}", new.peer_port);
    let added = ctl(&format!("member add new --learner {urls}"));
    let id = added.split_whitespace().nth(1).expect("an id").to_owned();
    new.initial_cluster = added.split('"').nth(3).map(str::to_owned);
    new.name = "new".into();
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
    assert_eq!(procedures(Kind::Mechi), procedures(Kind::Etcd));
}
