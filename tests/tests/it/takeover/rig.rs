//! Members of a real etcd whose program is exchanged, and what must be the same afterwards.

use mechi_harness::client::Client;
use mechi_harness::process::{Kind, Server, http_get};
use mechi_harness::wait::until;
use mechi_harness::{files, oracle};
use mechi_proto::etcdserverpb as pb;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Describes a member. `{home}` in a flag is its folder.
pub(crate) fn member(flags: &[&str]) -> Server {
    let mut server = Server::temporary(Kind::Etcd, &["--bcrypt-cost=4"]).expect("a folder");
    let home = server.home.display().to_string();
    server.flags.extend(flags.iter().map(|flag| flag.replace("{home}", &home)));
    server.has_peer_tls = flags.iter().any(|flag| flag.starts_with("--peer-"));
    server
}

/// The members of one cluster.
pub(crate) struct Site {
    pub(crate) members: Vec<Server>,
    pub(crate) etcd: PathBuf,
}

impl Site {
    /// Describes members that do not run yet.
    pub(crate) fn new(etcd: PathBuf, count: usize, flags: &[&str]) -> Self {
        Self { members: Server::group(count, |_| member(flags)), etcd }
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

    pub(crate) fn run_etcd(&mut self, place: usize) {
        self.members[place].swap(&self.etcd);
    }

    pub(crate) fn run_mechi(&mut self, place: usize) {
        self.members[place].swap(&oracle::mechi());
    }

    /// Waits until `/readyz` of a member fails with this text.
    pub(crate) async fn waits(&self, place: usize, text: &str) {
        let ready = async || match http_get(&self.members[place].endpoint(), "/readyz") {
            Ok((503, body)) if body.contains(text) => Ok(()),
            other => Err(other),
        };
        until(text, ready).await;
    }

    pub(crate) async fn put(&self, place: usize, key: &'static str, value: &'static str) {
        self.members[place].call(async |mut client| client.put(key, value).await).await;
    }

    pub(crate) async fn value(&self, place: usize, key: &'static str) -> Option<String> {
        let found = self.members[place].call(async |mut client| client.get(key).await).await.kvs.pop();
        found.map(|found| String::from_utf8_lossy(&found.value).into_owned())
    }

    /// What a takeover must keep, as one member has it.
    pub(crate) async fn facts(&self, place: usize) -> Facts {
        let read = async |mut client: Client| {
            let all = client.all().await?;
            let header = all.header.unwrap_or_default();
            let hash = client.hash_kv(0).await?;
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
                alarms: client.alarms().await?,
            })
        };
        self.members[place].call(read).await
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
pub(crate) fn listing(folder: &Path) -> BTreeMap<PathBuf, (u64, std::time::SystemTime)> {
    files::walk(folder, |_, facts| (facts.len(), facts.modified().expect("a time")))
}
