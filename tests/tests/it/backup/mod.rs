//! Snapshots and imports: data goes from etcd to Mechi and back, and each step keeps revisions, hashes, leases and users.

mod always;
mod authors;
mod directories;
mod killed;
mod members;
mod outcomes;
mod restore;
mod rig;
mod round_trip;
mod save;
mod wal;

use mechi_harness::arguments::from_env;
use mechi_harness::client::Client;
use mechi_harness::fill::fill;
use mechi_harness::generate::{self, Known};
use mechi_harness::oracle;
use mechi_harness::process::{Kind, Server};
use mechi_harness::rng::Rng;
use mechi_proto::{authpb, etcdserverpb as pb};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// Everything that must survive.
#[derive(Clone, Debug, PartialEq)]
struct Facts {
    hash: u32,
    keys: Vec<mechi_proto::mvccpb::KeyValue>,
    /// Id, granted TTL and keys.
    leases: Vec<(i64, i64, Vec<bytes::Bytes>)>,
    users: Vec<(String, Vec<String>)>,
    roles: Vec<(String, Vec<authpb::Permission>)>,
}

impl Facts {
    async fn of(client: &mut Client) -> Self {
        let mut leases = Vec::new();
        for lease in client.lease.lease_leases(pb::LeaseLeasesRequest {}).await.expect("leases").into_inner().leases {
            let request = pb::LeaseTimeToLiveRequest { id: lease.id, keys: true };
            let found = client.lease.lease_time_to_live(request).await.expect("a lease").into_inner();
            leases.push((lease.id, found.granted_ttl, found.keys));
        }
        leases.sort();
        leases.iter_mut().for_each(|(.., keys)| keys.sort());
        let (mut users, mut roles) = (Vec::new(), Vec::new());
        for name in client.auth.user_list(pb::AuthUserListRequest {}).await.expect("users").into_inner().users {
            let request = pb::AuthUserGetRequest { name: name.clone() };
            users.push((name, client.auth.user_get(request).await.expect("a user").into_inner().roles));
        }
        for role in client.auth.role_list(pb::AuthRoleListRequest {}).await.expect("roles").into_inner().roles {
            let request = pb::AuthRoleGetRequest { role: role.clone() };
            roles.push((role, client.auth.role_get(request).await.expect("a role").into_inner().perm));
        }
        let hash =
            client.maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await.expect("a hash").into_inner().hash;
        Self { hash, keys: client.all().await.expect("keys").kvs, leases, users, roles }
    }
}

/// Runs a program that must succeed; returns its output.
fn ran(program: &Path, words: &[&str]) -> String {
    let done = Command::new(program).args(words).env("ETCDCTL_API", "3").output().expect("it starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(done.status.success(), "{} {words:?}: {}{}", program.display(), text(&done.stdout), text(&done.stderr));
    text(&done.stdout)
}

/// Begins a server of one member with the data of `source`.
fn restored(kind: Kind, source: &Path, with: &[&str]) -> (tempfile::TempDir, Server) {
    let home = tempfile::tempdir().expect("a folder");
    let mut server = Server::at(kind, home.path(), if kind == Kind::Etcd { &["--unsafe-no-fsync"] } else { &[] });
    let peer = format!("http://127.0.0.1:{}", server.peer_port);
    let flags = [
        "--name=m1".to_owned(),
        format!("--initial-cluster=m1={peer}"),
        format!("--initial-advertise-peer-urls={peer}"),
        format!("--data-dir={}", server.data_dir().display()),
    ];
    let (program, words): (PathBuf, Vec<&str>) = match kind {
        Kind::Mechi => (oracle::mechi(), vec!["import"]),
        // Its databases need an etcd of the same version.
        Kind::Etcd if with.contains(&"3.7") => {
            server.program = Some(oracle::etcd_3_7("etcd"));
            (oracle::etcd_3_7("etcdutl"), vec!["snapshot", "restore"])
        }
        Kind::Etcd => (oracle::etcdctl_3_5(), vec!["snapshot", "restore"]),
    };
    let with = with.iter().copied().filter(|word| word.starts_with('-'));
    let source = source.to_str().expect("text");
    let words: Vec<&str> =
        words.into_iter().chain([source]).chain(flags.iter().map(String::as_str)).chain(with).collect();
    ran(&program, &words);
    server.spawn().unwrap_or_else(|error| panic!("{error:#}\n{}", server.log()));
    (home, server)
}

async fn connect(server: &Server) -> Client {
    Client::connect(&server.endpoint()).await.expect("it answers")
}
