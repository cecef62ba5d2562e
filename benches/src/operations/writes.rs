//! Writes of keys, maintenance, leases and users, through gRPC.

use super::data::FOLDERS;
use super::reads::{expect, get};
use super::{Bench, CALLS};
use anyhow::{Context, Result, ensure};
use mechi_harness::client::revision;
use mechi_harness::wire::put_op;
use mechi_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;

/// Seconds that no lease reaches in a run.
const TTL: i64 = 3_000;

/// Logins of one figure. Each takes a password's hash.
const LOGINS: usize = 5;

impl Bench<'_> {
    /// Writes that change no number of keys.
    pub(super) async fn write_some(&mut self) -> Result<()> {
        let Self { client, watch, data, .. } = self;
        for (title, prev_kv) in [("puts", false), ("puts with `prev_kv`", true)] {
            let part = data.take(1);
            let put = |key: &bytes::Bytes| pb::PutRequest {
                key: key.clone(),
                value: data.value(),
                prev_kv,
                ..Default::default()
            };
            let requests: Vec<_> = part.some(CALLS).iter().map(put).collect();
            let puts = async {
                for request in requests {
                    ensure!(client.kv.put(request).await?.get_ref().prev_kv.is_some() == prev_kv, "a wrong response");
                }
                Ok(())
            };
            watch.time(title, puts).await?;
        }

        let (part, value) = (data.take(1), data.value());
        let txns = async {
            for key in part.some(CALLS) {
                let compare = vec![pb::Compare {
                    key: key.clone(),
                    target: CompareTarget::Version.into(),
                    result: CompareResult::Equal.into(),
                    target_union: Some(TargetUnion::Version(2)),
                    ..Default::default()
                }];
                let success = vec![put_op(key.clone(), value.clone())];
                let failure = vec![pb::RequestOp { request: Some(Request::RequestRange(get(key))) }];
                let response = client.kv.txn(pb::TxnRequest { compare, success, failure }).await?;
                ensure!(response.get_ref().succeeded, "a guard has failed");
            }
            Ok(())
        };
        watch.time("guarded txns", txns).await
    }

    /// Deletes most keys, and frees their space.
    pub(super) async fn shrink(&mut self) -> Result<()> {
        let Self { client, watch, data, .. } = self;
        let part = data.take(1);
        let deletes = async {
            for key in part.some(CALLS) {
                let request = pb::DeleteRangeRequest { key: key.clone(), ..Default::default() };
                expect(client.kv.delete_range(request).await?.get_ref().deleted as usize, 1)?;
            }
            Ok(())
        };
        watch.time("deletes", deletes).await?;

        let mut newest = 0;
        let ranges = [("delete of a tenth with `prev_kv`", FOLDERS / 10, true), ("delete of half", FOLDERS / 2, false)];
        for (title, folders, prev_kv) in ranges {
            let part = data.take(folders);
            let request = pb::DeleteRangeRequest { key: part.key, range_end: part.range_end, prev_kv };
            let response = watch.time(title, async { Ok(client.kv.delete_range(request).await?.into_inner()) }).await?;
            expect(response.deleted as usize, part.keys.len())?;
            newest = revision(response.header);
        }

        let compaction = pb::CompactionRequest { revision: newest, physical: true };
        let compact = async {
            client.kv.compact(compaction).await?;
            Ok(client.maintenance.defragment(pb::DefragmentRequest {}).await?)
        };
        watch.time("compaction and defragmentation", compact).await.map(drop)
    }

    pub(super) async fn use_leases(&mut self) -> Result<()> {
        let Self { client, watch, data, .. } = self;
        let grants = async {
            let mut ids = Vec::new();
            for _ in 0..CALLS {
                ids.push(client.lease.lease_grant(pb::LeaseGrantRequest { ttl: TTL, id: 0 }).await?.get_ref().id);
            }
            Ok(ids)
        };
        let ids = watch.time("grants of leases", grants).await?;

        let renewals = async {
            let requests: Vec<_> = ids.iter().map(|id| pb::LeaseKeepAliveRequest { id: *id }).collect();
            let requests = tonic::codegen::tokio_stream::iter(requests);
            let mut responses = client.lease.lease_keep_alive(requests).await?.into_inner();
            for _ in &ids {
                ensure!(responses.message().await?.context("the stream has ended")?.ttl == TTL, "a lease is lost");
            }
            Ok(())
        };
        watch.time("renewals", renewals).await?;

        let lists = async {
            for _ in 0..CALLS {
                let listed = client.lease.lease_leases(pb::LeaseLeasesRequest {}).await?;
                ensure!(listed.get_ref().leases.len() >= ids.len(), "a lease is lost");
            }
            Ok(())
        };
        watch.time("lists of leases", lists).await?;

        let (id, attached) = (ids[0], data.keys() / 4);
        for numbers in Vec::from_iter(0..attached).chunks(FOLDERS) {
            let put =
                |number| pb::PutRequest { key: format!("/session/{number}").into(), lease: id, ..Default::default() };
            let success =
                numbers.iter().map(|number| pb::RequestOp { request: Some(Request::RequestPut(put(number))) });
            client.kv.txn(pb::TxnRequest { success: success.collect(), ..Default::default() }).await?;
        }
        let keys = async {
            let response = client.lease.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true }).await?;
            expect(response.get_ref().keys.len(), attached)
        };
        watch.time("keys of a lease that has a quarter", keys).await?;
        let revoke = async { Ok(client.lease.lease_revoke(pb::LeaseRevokeRequest { id }).await?) };
        watch.time("revoke of that lease", revoke).await.map(drop)
    }

    /// Enables authentication, and so comes last.
    pub(super) async fn use_users(&mut self) -> Result<()> {
        let (auth, watch) = (&mut self.client.auth, &mut self.watch);
        let (name, password) = ("root", "a long password");

        let roles = async {
            for number in 0..CALLS {
                let role = if number == 0 { name.to_owned() } else { format!("role-{number}") };
                auth.role_add(pb::AuthRoleAddRequest { name: role.clone() }).await?;
                auth.role_get(pb::AuthRoleGetRequest { role }).await?;
            }
            Ok(())
        };
        watch.time("new roles", roles).await?;

        let enable = async {
            let user = pb::AuthUserAddRequest { name: name.into(), password: password.into(), ..Default::default() };
            auth.user_add(user).await?;
            auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() }).await?;
            Ok(auth.auth_enable(pb::AuthEnableRequest {}).await?)
        };
        watch.time("new user, and enabling authentication", enable).await?;

        let logins = async {
            for _ in 0..LOGINS {
                auth.authenticate(pb::AuthenticateRequest { name: name.into(), password: password.into() }).await?;
            }
            Ok(())
        };
        watch.time("logins", logins).await
    }
}
