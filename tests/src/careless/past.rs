//! What an etcd cluster has been through before a takeover's clients begin, and what must be left of it afterwards.

use anyhow::{Result, ensure};
use mechi_harness::client::Client;
use mechi_harness::cluster::Cluster;
use mechi_harness::process::{Kind, Server};
use mechi_harness::{command, oracle};
use mechi_proto::{authpb, etcdserverpb as pb};
use std::path::{Path, PathBuf};
use std::process::Command;

/// A key with the majority's value, and one that is deleted and compacted.
const KEPT: (&str, &str) = ("past/kept", "right");
const GONE: &str = "past/gone";

/// The majority's only user, its role without permissions, and a lease that outlasts a sequence.
const USER: &str = "kept";
const ROLE: &str = "reader";
const LEASE: pb::LeaseGrantRequest = pb::LeaseGrantRequest { id: 7, ttl: 86_400 };

/// What a diverged member has of its own.
#[derive(Clone, Copy, Debug)]
pub(super) enum Difference {
    Value,
    User,
    Permission,
    MissingLease,
}

pub(super) const DIFFERENCES: [Difference; 4] =
    [Difference::Value, Difference::User, Difference::Permission, Difference::MissingLease];

/// Saves a snapshot of a member into its folder.
pub(super) fn save(member: &Server) -> Result<PathBuf, String> {
    let file = member.home.join("before.db");
    let save = format!("--command-timeout=5s snapshot save {}", file.display());
    command::ctl(oracle::mechictl(), &member.endpoint(), &save).result().map(|_| file)
}

/// Restores all members at one revision with `tool`. The `diverged` one gets a `difference`.
pub(super) async fn diverge(cluster: &Cluster, diverged: usize, difference: Difference, tool: &Path) -> Result<()> {
    for is_diverged in [false, true] {
        let source = Server::start(Kind::Etcd, &[])?;
        found(&source, is_diverged.then_some(difference)).await;
        let file = mechi_harness::wait::until("a snapshot", async || save(&source)).await;
        for (_, member) in cluster.members.iter().enumerate().filter(|(n, _)| (*n == diverged) == is_diverged) {
            let mut restore = Command::new(tool);
            command::output(restore.args(["snapshot", "restore"]).arg(&file).args(member.identity_flags())).ok();
        }
    }
    Ok(())
}

/// Writes what the majority has, or that with a `difference`.
async fn found(member: &Server, difference: Option<Difference>) {
    let value = if matches!(difference, Some(Difference::Value)) { "wrong" } else { KEPT.1 };
    member.call(async |mut client| client.put(KEPT.0, value).await).await;
    add_user(member, USER).await;
    let role = pb::AuthRoleAddRequest { name: ROLE.into() };
    member.call(async |mut client| once(client.auth.role_add(role.clone()).await)).await;

    match difference {
        Some(Difference::MissingLease) => return,
        Some(Difference::User) => add_user(member, "fired").await,
        Some(Difference::Permission) => {
            let perm = Some(authpb::Permission { key: KEPT.0.into(), ..Default::default() });
            let grant = pb::AuthRoleGrantPermissionRequest { name: ROLE.into(), perm };
            member.call(async |mut client| client.auth.role_grant_permission(grant.clone()).await).await;
        }
        Some(Difference::Value) | None => {}
    }
    member.call(async |mut client| once(client.lease.lease_grant(LEASE).await)).await;
}

async fn add_user(member: &Server, name: &str) {
    let user = pb::AuthUserAddRequest { name: name.into(), password: "secret".into(), ..Default::default() };
    member.call(async |mut client| once(client.auth.user_add(user.clone()).await)).await;
}

/// Accepts the refusal of a request that an earlier attempt has carried out.
fn once<T>(response: Result<T, tonic::Status>) -> Result<(), tonic::Status> {
    response.map(drop).or_else(|status| if status.message().contains("already exists") { Ok(()) } else { Err(status) })
}

/// Writes the keys that the first preparations have.
pub(super) async fn write(member: &Server, is_restored: bool) {
    if !is_restored {
        found(member, None).await;
    }
    member.call(async |mut client| client.put(GONE, "soon").await).await;
}

/// Makes those preparations stale: deletes a key, and compacts its tombstone. Returns the last revision.
pub(super) async fn compact(member: &Server) -> i64 {
    let compact = async |mut client: Client| {
        client.kv.delete_range(pb::DeleteRangeRequest { key: GONE.into(), ..Default::default() }).await?;
        let revision = client.put("past/last", "").await?;
        client.kv.compact(pb::CompactionRequest { revision, physical: true }).await.map(|_| revision)
    };
    member.call(compact).await
}

/// Checks that each member has the majority's past.
pub(super) async fn judge(cluster: &Cluster) -> Result<()> {
    for (n, member) in cluster.members.iter().enumerate() {
        for (key, wanted) in [(KEPT.0, Some(KEPT.1)), (GONE, None)] {
            let found = member.call(async |mut client| client.get(key).await).await.kvs.pop().map(|kv| kv.value);
            ensure!(found.as_deref() == wanted.map(str::as_bytes), "O3: machine {n} has {found:?} in {key}");
        }

        let read = async |mut client: Client| {
            let users = client.auth.user_list(pb::AuthUserListRequest {}).await?.into_inner().users;
            let role = client.auth.role_get(pb::AuthRoleGetRequest { role: ROLE.into() }).await?.into_inner();
            let leases = client.lease.lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner().leases;
            Ok((users, role.perm, leases))
        };
        let (users, permissions, leases) = member.call(read).await;
        let is_kept = users == [USER] && permissions.is_empty() && leases.iter().any(|lease| lease.id == LEASE.id);
        ensure!(is_kept, "O8: machine {n} has the users {users:?}, the permissions {permissions:?}, and {leases:?}");
    }
    Ok(())
}
