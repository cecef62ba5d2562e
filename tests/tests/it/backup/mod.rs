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
use mechi_harness::wait::{self, SOON, until};
use mechi_harness::{command, files, size};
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
        let hash = client.hash_kv(0).await.expect("a hash").hash;
        Self { hash, keys: client.all().await.expect("keys").kvs, leases, users, roles }
    }
}

/// Begins a server of one member with the data of `source`.
fn restored(kind: Kind, source: &Path, with: &[&str]) -> Server {
    let mut server =
        Server::temporary(kind, if kind == Kind::Etcd { &["--unsafe-no-fsync"] } else { &[] }).expect("a folder");
    let (program, words) = match kind {
        Kind::Mechi => (oracle::mechi(), "import"),
        // Its databases need an etcd of the same version.
        Kind::Etcd if with.contains(&"3.7") => {
            server.program = Some(oracle::etcd_3_7("etcd"));
            (oracle::etcd_3_7("etcdutl"), "snapshot restore")
        }
        Kind::Etcd => (oracle::etcdctl_3_5(), "snapshot restore"),
    };
    let with = with.iter().filter(|word| word.starts_with('-'));
    command::output(Command::new(program).args(words.split(' ')).arg(source).args(server.identity_flags()).args(with))
        .ok();
    server.started()
}
