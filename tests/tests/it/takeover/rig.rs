//! Members of a real etcd whose program is exchanged, and what must be the same afterwards.

use mechi_harness::client::Client;
use mechi_harness::oracle;
use mechi_harness::process::{Kind, Server, http_get};
use mechi_proto::etcdserverpb as pb;
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// How long anything may take.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(90);

/// The members of one cluster.
pub(crate) struct Site {
    pub(crate) members: Vec<Server>,
    pub(crate) etcd: PathBuf,
    pub(crate) home: TempDir,
}

impl Site {
    /// Describes members that do not run yet. `{home}` in a flag is the member's folder.
    pub(crate) fn new(etcd: PathBuf, count: usize, flags: &[&str]) -> Self {
        let mut site = Self { members: Vec::new(), etcd, home: tempfile::tempdir().expect("a folder") };
        (0..count).for_each(|_| site.describe_member(flags));
        let cluster = site.initial_cluster();
        site.members.iter_mut().for_each(|member| member.initial_cluster = Some(cluster.clone()));
        site
    }

    pub(crate) fn describe_member(&mut self, flags: &[&str]) {
        let name = format!("m{}", self.members.len() + 1);
        let home = self.home.path().join(&name);
        std::fs::create_dir(&home).expect("a folder");
        let mut server = Server::at(Kind::Etcd, &home, &["--bcrypt-cost=4"]);
        server.flags.extend(flags.iter().map(|flag| flag.replace("{home}", &home.display().to_string())));
        if flags.iter().any(|flag| flag.starts_with("--peer-")) {
            let url = format!("https://127.0.0.1:{}", server.peer_port);
            server.flags.push(format!("--listen-peer-urls={url}"));
            server.advertised_peer_url = Some(url);
        }
        server.name = name;
        self.members.push(server);
    }

    pub(crate) fn peer_url(&self, place: usize) -> String {
        let member = &self.members[place];
        member.advertised_peer_url.clone().unwrap_or_else(|| format!("http://127.0.0.1:{}", member.peer_port))
    }

    pub(crate) fn initial_cluster(&self) -> String {
        let pair = |place: usize| format!("{}={}", self.members[place].name, self.peer_url(place));
        (0..self.members.len()).map(pair).collect::<Vec<_>>().join(",")
    }

    /// Starts etcd on all members, and writes a key that all have applied.
    pub(crate) async fn found(mut self) -> Self {
        (0..self.members.len()).for_each(|place| self.run_etcd(place));
        self.put(0, "k", "v").await;
        for place in 0..self.members.len() {
            assert_eq!(self.value(place, "k").await.as_deref(), Some("v"));
        }
        self
    }

    /// Kills what runs on a member, and starts a program there.
    pub(crate) fn run(&mut self, place: usize, program: PathBuf, env: &[(&str, &str)]) {
        let member = &mut self.members[place];
        member.kill().expect("it ends");
        member.program = Some(program);
        member.spawn_with(env).expect("it starts");
    }

    pub(crate) fn run_etcd(&mut self, place: usize) {
        self.run(place, self.etcd.clone(), &[]);
    }

    pub(crate) fn run_mechi(&mut self, place: usize) {
        self.run(place, oracle::mechi(), &[]);
    }

    /// Waits until a member has failed; returns its log.
    pub(crate) fn failure(&self, place: usize) -> String {
        let member = &self.members[place];
        let status = member.wait_exit(WAIT_MAX).unwrap_or_else(|error| panic!("{error}:\n{}", member.log()));
        assert!(!status.success(), "{}", member.log());
        member.log()
    }

    /// Waits until `/readyz` of a member fails with this text.
    pub(crate) async fn waits(&self, place: usize, text: &str) {
        let ready = async || match http_get(&self.members[place].endpoint(), "/readyz") {
            Ok((503, body)) if body.contains(text) => Ok(()),
            other => Err(other),
        };
        self.eventually(ready).await;
    }

    /// Repeats an attempt until it succeeds.
    pub(crate) async fn eventually<T, E: Debug>(&self, attempt: impl AsyncFn() -> Result<T, E>) -> T {
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            match tokio::time::timeout(Duration::from_secs(10), attempt()).await {
                Ok(Ok(done)) => return done,
                failed if Instant::now() > deadline => {
                    let logs: Vec<_> = self.members.iter().map(Server::log).collect();
                    panic!("{}\n{:?}", logs.join("\n\n"), failed.map(Result::err))
                }
                _ => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    }

    /// Repeats a call to a member, each time on a new connection, until it succeeds.
    pub(crate) async fn call<T>(&self, place: usize, call: impl AsyncFn(Client) -> Result<T, tonic::Status>) -> T {
        let endpoint = self.members[place].endpoint();
        self.eventually(async || anyhow::Ok(call(Client::connect(&endpoint).await?).await?)).await
    }

    pub(crate) async fn put(&self, place: usize, key: &'static str, value: &'static str) {
        self.call(place, async |mut client| client.put(key, value).await).await;
    }

    pub(crate) async fn value(&self, place: usize, key: &'static str) -> Option<String> {
        let found = self.call(place, async |mut client| client.get(key).await).await.kvs.pop();
        found.map(|found| String::from_utf8_lossy(&found.value).into_owned())
    }

    pub(crate) async fn status(&self, place: usize) -> pb::StatusResponse {
        self.call(place, async |mut client| client.maintenance.status(pb::StatusRequest {}).await).await.into_inner()
    }

    /// What a takeover must keep, as one member has it.
    pub(crate) async fn facts(&self, place: usize) -> Facts {
        let read = async |mut client: Client| {
            let all = client.all().await?;
            let header = all.header.unwrap_or_default();
            let hash = client.maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await?.into_inner();
            let list = pb::MemberListRequest { linearizable: true };
            let mut members = client.cluster.member_list(list).await?.into_inner().members;
            members.sort_by_key(|member| member.id);
            let leases = client.lease.lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner().leases;
            Ok(Facts {
                cluster: header.cluster_id,
                revisions: (hash.compact_revision, header.revision),
                hash: hash.hash,
                keys: all.kvs,
                members,
                leases: leases.iter().map(|lease| lease.id).collect(),
                users: client.auth.user_list(pb::AuthUserListRequest {}).await?.into_inner().users,
                alarms: client.maintenance.alarm(pb::AlarmRequest::default()).await?.into_inner().alarms,
            })
        };
        self.call(place, read).await
    }
}

/// See [`Site::facts`].
#[derive(Debug, PartialEq)]
pub(crate) struct Facts {
    pub(crate) cluster: u64,
    /// The compacted and the newest one.
    pub(crate) revisions: (i64, i64),
    pub(crate) hash: u32,
    pub(crate) keys: Vec<mechi_proto::mvccpb::KeyValue>,
    pub(crate) members: Vec<pb::Member>,
    pub(crate) leases: Vec<i64>,
    pub(crate) users: Vec<String>,
    pub(crate) alarms: Vec<pb::AlarmMember>,
}

/// The paths below a folder, each with its size and the time of its last change.
pub(crate) fn listing(folder: &Path) -> Vec<(PathBuf, u64, std::time::SystemTime)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).expect("a folder") {
        let (path, facts) = entry.and_then(|entry| Ok((entry.path(), entry.metadata()?))).expect("an entry");
        found.extend(if facts.is_dir() { listing(&path) } else { Vec::new() });
        found.push((path, facts.len(), facts.modified().expect("a time")));
    }
    found.sort();
    found
}
